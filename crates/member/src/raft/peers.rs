//! The raft thread's handling of peers: messages, ticks, leadership checks and connections.

use std::time::{Duration, Instant};

use etched_cluster::conf_change::Change;
use etched_consensus::InvalidMessage;
use etched_failpoints::{Failpoint, hit};
use etched_proto::MemberId;
use etched_proto::raftpb::{self, MessageType};
use etched_wal::disk::Disk;

use super::dropped::Reason;
use super::{Fatal, RaftThread};
use crate::lifecycle::{StopReason, Transition};
use crate::peers::{receive_snapshot, send_snapshot};
use crate::raft::interface::lost_entries;
use crate::repair::evidence::damage::DataFault;
use crate::repair::protocol::survey::Survey;
use crate::state::clock;

/// As in etcd, the first election timeout can be shortened only within this time after startup.
const SHORTEN_ELECTION_WITHIN: Duration = Duration::from_secs(5);

/// How often waiters of lost proposals are removed.
const PURGE_INTERVAL: Duration = Duration::from_secs(10);

/// A pending check that the leader is still the leader after its process was paused.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeadershipCheck {
    /// Leadership is confirmed once this ReadIndex round, or any later round, completes.
    pub(super) round: u64,
    /// When the pause began.
    pub(super) since: Instant,
}

impl<D: Disk> RaftThread<D> {
    /// Handles a message of another member.
    pub(super) fn step(&mut self, message: raftpb::Message) -> Result<(), Fatal> {
        self.member.peers.incoming.remove(&message);
        match message.r#type() {
            kind if kind != MessageType::MsgSnap
                && self.member.repair.forks.is_forked(message.from()) => {}
            MessageType::MsgHeartbeat => {
                self.member.lifecycle.record_leader_contact();
                self.step_node(message)?;
            }
            MessageType::MsgProp => self.on_forwarded(message),
            MessageType::MsgApp if !self.accepts_entries(&message) => {
                // The leader resends the dropped entries.
                self.dropped.count(Reason::StoreIsBehind);
            }
            MessageType::MsgSnap => {
                let mark = send_snapshot::announced_mark(&message).unwrap_or_default();
                let was_installing = self.node.is_installing();
                self.step_node(message)?;
                if was_installing || !self.node.is_installing() {
                    receive_snapshot::discard(&self.member, self.disk.clone(), mark.index);
                }
            }
            _ => self.step_node(message)?,
        }
        Ok(())
    }

    /// Checks before startup that the local log reaches the index that peers have seen this member apply.
    ///
    /// # Errors
    /// Fails if the local log ends before that index, which means that the data is a stale copy.
    pub fn check_no_lost_entries(&self, survey: &Survey) -> Result<(), Fatal> {
        let history = self.member.identity.history();
        let applied = survey.applied_by(self.member.identity.as_caller(), &history);
        let last = self.node.last_index();
        if applied <= last || history.restored.is_some() {
            Ok(())
        } else {
            Err(self.lost_entries_error(applied, last))
        }
    }

    fn lost_entries_error(&self, commit: u64, last: u64) -> Fatal {
        let member = &self.member;
        let history = self.member.identity.history();
        let fault = if history.restored.is_none() {
            DataFault::OlderCopy(lost_entries::record(
                &self.disk,
                &member.config,
                member.member_id,
                commit,
                last,
            ))
        } else {
            // The local member was just restored and has acknowledged nothing. The peer has not been restored yet.
            DataFault::OtherHistory { history, others: Vec::new() }
        };
        Fatal::Unfit(member.repair.fault.get_or_init(|| fault).to_string())
    }

    fn step_node(&mut self, message: raftpb::Message) -> Result<(), Fatal> {
        match self.node.step(message) {
            Ok(()) => {}
            Err(InvalidMessage::CommitBeyondLog { commit, last }) => {
                return Err(self.lost_entries_error(commit, last));
            }
            // These errors are normal after a leader change or a membership change, and the sender retries.
            Err(
                error @ (InvalidMessage::UnknownPeer(_)
                | InvalidMessage::NotLeader
                | InvalidMessage::Busy
                | InvalidMessage::UnsolicitedVote),
            ) => tracing::debug!(reason = %error, "ignored a message of another member"),
            Err(error) => _ = self.dropped.count(Reason::Invalid(error)),
        }
        Ok(())
    }

    /// Transfers leadership because the local member is leaving.
    pub(super) fn resign(&mut self, preferred: MemberId) {
        // A follower would forward the request, and so depose the new leader.
        if !self.node.is_leader() {
            return;
        }
        let is_connected = |id: MemberId| self.member.peers.active_since(id.get()).is_some();
        let to = self.node.successor(preferred, is_connected);
        self.node.transfer_leader(to);
    }

    /// Starts a leadership check after a process pause. The leader may have been deposed during the pause, and would
    /// lose any proposals it accepted. It therefore accepts none until a quorum confirms it. Peers elect a new leader
    /// after an election timeout; the check is cheap, so it already runs after half that time.
    pub(super) fn check_leadership_after_pause(&mut self) {
        if !self.node.is_leader() || self.node.is_sole_leader() {
            return;
        }
        let since = self.next_tick;
        let previous_check = self.leadership_check;
        if clock::since(since) >= self.member.config.election_timeout / 2 {
            let since = previous_check.map_or(since, |leadership_check| leadership_check.since);
            self.leadership_check =
                self.node.read_index().map(|round| LeadershipCheck { round, since });
        }
    }

    /// Advances raft until it has no more output. The log thread writes the appends. Output that depends on an append
    /// is produced after its `Event::Persisted`.
    pub(super) fn advance_clustered(&mut self) -> Result<(), Fatal> {
        loop {
            if self.node.syncs_inline() {
                // The last other member was removed.
                let output = self.log.advance_inline(&mut self.node)?;
                return self.handle_output(output).map(drop);
            }
            let mut output = self.node.advance();
            self.send(std::mem::take(&mut output.messages));
            if let Some(append) = output.append.take() {
                self.log.append(append);
            }
            if output.snapshot.is_some() {
                // The WAL contains the snapshot's mark, and the snapshot's store is complete. The in-memory state is
                // now out of date, so restart.
                hit(Failpoint::RaftBeforeApplySnap);
                self.stopping = true;
                self.leave_waiters_to_next_run();
                self.member.lifecycle.advance(Transition::Stop(StopReason::Snapshot));
                return Ok(());
            }
            for peer in std::mem::take(&mut output.snapshots_wanted) {
                self.snapshots.offer(&self.member.store, &mut self.node, peer);
            }
            if !self.handle_output(output)? {
                return Ok(());
            }
        }
    }

    pub(super) fn send(&mut self, mut messages: Vec<raftpb::Message>) {
        hit(match self.node.is_leader() {
            true => Failpoint::RaftBeforeLeaderSend,
            false => Failpoint::RaftBeforeFollowerSend,
        });
        if messages.is_empty() {
            return;
        }
        let network = &self.member.peers.network;
        let snapshots: Vec<_> =
            messages.extract_if(.., |message| send_snapshot::is_snapshot(message)).collect();
        messages.retain(|message| !self.member.repair.forks.is_forked(message.to()));
        network.send(messages);
        for message in snapshots {
            let Some(to) = MemberId::new(message.to()) else { continue };
            let view = self.snapshots.take(to, &message);
            if !view.is_some_and(|view| network.send_snapshot(message, view)) {
                self.node.report_snapshot(to, false);
            }
        }
    }

    pub(super) fn tick(&mut self, now: Instant) {
        // The process may have been paused since the events were handled.
        self.check_leadership_after_pause();
        let interval = self.member.config.heartbeat_interval;
        let delay = now.saturating_duration_since(self.next_tick);
        self.member.metrics.tick_delays.observe(now, delay);
        if delay > interval && self.node.is_leader() {
            self.member.metrics.heartbeat_send_failures.inc();
            tracing::warn!(
                "heartbeat-interval" = ?interval,
                "expected-duration" = ?(interval * 2),
                "exceeded-duration" = ?(delay - interval),
                "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
            );
        }
        let since = self.member.lifecycle.started;
        self.node.tick(now.duration_since(since));
        self.next_tick = now + interval;
        for peer in self.node.take_probe_targets() {
            self.member.peers.network.probe_large(peer);
        }
        if self.node.is_leader() {
            self.transfer_if_store_stalls(now);
        }
        self.tick_impairments();
        self.delay_lease_expiry(now);
        if self.leadership_check.is_some() {
            // Start another round, because the messages of the previous one may have been lost.
            self.node.read_index();
        }
        self.finish_own_removal();
        self.snapshots.drop_expired(now);
        if now >= self.next_purge {
            self.drop_abandoned();
            self.drop_abandoned_changes();
            // Do not purge waiters while proposals are waiting for a leader. A client may have just canceled, and if
            // its waiter were purged while the proposal is still queued, the proposal would be sent to the next leader.
            if self.has_leader() || self.waiting.is_empty() {
                self.waiters.purge();
            }
            self.reads.purge();
            self.next_purge = now + PURGE_INTERVAL;
        }
        if self.shortens_election {
            self.shorten_election(now);
        }
    }

    /// Shortens the first election timeout by fast-forwarding all but the last two ticks once a peer is connected.
    fn shorten_election(&mut self, now: Instant) {
        let is_late = now.duration_since(self.member.lifecycle.started) > SHORTEN_ELECTION_WITHIN;
        if is_late || self.node.leader().is_some() {
            self.shortens_election = false;
        } else if self.member.peers.transport().is_some_and(|peers| peers.active_peers() > 0) {
            self.shortens_election = false;
            for _ in 2..self.member.config.election_ticks() {
                self.node.tick(now.duration_since(self.member.lifecycle.started));
            }
        }
    }

    /// Updates the peer connections after a membership change.
    pub(super) fn update_connections(&mut self, change: &Change) {
        let local_id = self.member.member_id.get();
        self.member.raft.update_is_learner(&self.member.cluster.read());
        if let Change::Remove(id) = change
            && let Some(id) = MemberId::new(*id)
        {
            self.snapshots.cancel(id);
        }
        let Some(transport) = self.member.peers.transport() else { return };
        match change {
            Change::Add(member) if member.id != local_id => {
                transport.add_peer(member.id, &member.peer_urls);
            }
            Change::PeerUrls(id, urls) if *id != local_id => transport.update_peer(*id, urls),
            Change::Remove(id) if *id != local_id => transport.remove_peer(*id),
            _ => {}
        }
    }
}
