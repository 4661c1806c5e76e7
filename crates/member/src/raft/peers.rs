//! The part of the raft thread that concerns other members.

use std::time::{Duration, Instant};

use etched_cluster::conf_change::Change;
use etched_failpoints::{Failpoint, hit};
use etched_proto::raftpb::{self, MessageType};
use etched_wal::disk::Disk;

use super::{FOREIGN_MEMORY_TIMES, Fatal, RaftThread};
use crate::peers::{receive_snapshot, send_snapshot};
use crate::raft::event::Event;

/// The first election timeout is shortened only within so much time after the start, as in etcd.
const SHORTEN_ELECTION_WITHIN: Duration = Duration::from_secs(5);

/// How often waiters of lost proposals are removed.
const PURGE_INTERVAL: Duration = Duration::from_secs(10);

/// A check whether a leader still leads after a pause of its process.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeadershipCheck {
    /// The leader still leads if this round of ReadIndex or a later one is confirmed.
    pub(super) round: u64,
    /// When the pause began.
    since: Instant,
}

impl<D: Disk> RaftThread<D> {
    pub(super) fn on_peer_event(&mut self, event: Event) {
        match event {
            Event::Message(message) => self.step(*message),
            Event::Matched(asked) => {
                let peers = self.node.peers().into_iter();
                let matched = peers.map(|peer| (peer.id, peer.matched)).collect();
                // The receiver may be gone.
                let _ = asked.send(self.node.is_leader().then_some(matched));
            }
            Event::Unreachable(id) => self.node.report_unreachable(id),
            Event::SnapshotSent(id, arrived) => self.node.report_snapshot(id, arrived),
            Event::SnapshotReady(peer, view) => {
                if let Some(mark) = self.snapshots.ready(peer, view)
                    && !self.node.offer_snapshot(peer, &mark)
                {
                    self.snapshots.cancel(peer);
                }
            }
            Event::Transfer(to) => self.node.transfer_leader(to),
            _ => {}
        }
    }

    fn step(&mut self, message: raftpb::Message) {
        self.shared.incoming.remove(&message);
        if message.r#type() == MessageType::MsgProp && self.log.drops_forwarded_proposals() {
            tracing::warn!(
                "dropped what another member's clients propose: the log's disk is behind"
            );
            return;
        }
        let has_writes = matches!(message.r#type(), MessageType::MsgApp | MessageType::MsgProp)
            && !message.entries.is_empty();
        if has_writes && self.applier.memory_bytes() >= self.foreign_memory_bytes_max() {
            tracing::debug!("dropped entries of another member: the store's disk is behind");
            return;
        }
        if message.r#type() == MessageType::MsgProp && !self.takes_proposals() {
            // After a pause, the message may have waited since the pause began.
            self.forwarded.hold(
                message,
                self.leadership_check
                    .map_or_else(Instant::now, |leadership_check| leadership_check.since),
            );
            return;
        }
        if message.r#type() == MessageType::MsgProp {
            return self.step_proposal(message);
        }
        let announced =
            send_snapshot::is_snapshot(&message).then(|| send_snapshot::announced_mark(&message));
        let installs = self.node.is_installing();
        if let Err(refused) = self.node.step(message) {
            tracing::debug!(reason = %refused, "ignored a message of another member");
        }
        if let Some(mark) = announced
            && (installs || !self.node.is_installing())
        {
            receive_snapshot::discard(&self.shared, mark.unwrap_or_default().index);
        }
    }

    fn foreign_memory_bytes_max(&self) -> usize {
        FOREIGN_MEMORY_TIMES * self.shared.flush.waiting_bytes_max()
    }

    /// Whether this member knows the leader.
    pub(super) fn has_leader(&self) -> bool {
        self.node.leader() != 0 && self.leadership_check.is_none()
    }

    pub(super) fn takes_proposals(&self) -> bool {
        self.has_leader() && self.node.takes_proposals()
    }

    /// Passes on the proposals that other members forwarded while there was no leader.
    pub(super) fn propose_forwarded(&mut self) {
        if !self.takes_proposals() {
            return;
        }
        let timeout = self.shared.config.request_timeout();
        for message in self.forwarded.take(Instant::now(), timeout) {
            self.step_proposal(message);
        }
    }

    pub(super) fn step_proposal(&mut self, message: raftpb::Message) {
        let changes = |entry: &raftpb::Entry| entry.r#type() == raftpb::EntryType::EntryConfChange;
        if !self.node.takes_changes() && message.entries.iter().any(changes) {
            return self.forwarded_changes.hold(message, Instant::now());
        }
        if let Err(refused) = self.node.step(message) {
            tracing::debug!(reason = %refused, "dropped a proposal of another member");
        }
    }

    /// After a pause, this leader may have been replaced without knowing it, and would lose the proposals that it
    /// takes. So it takes none until a quorum has confirmed it. The other members elect a new leader after an election
    /// timeout. This checks after half of that time to be on the safe side, because a check costs little.
    pub(super) fn check_leadership_after_pause(&mut self) {
        if !self.node.is_leader() || self.node.is_sole_leader() {
            return;
        }
        let (since, before) = (self.next_tick, self.leadership_check);
        if since.elapsed() >= self.shared.config.election_timeout / 2 {
            let since = before.map_or(since, |leadership_check| leadership_check.since);
            self.leadership_check =
                self.node.read_index().map(|round| LeadershipCheck { round, since });
        }
    }

    /// Advances raft until nothing more follows. The log thread writes the appends. Everything that has to wait for an
    /// append comes in the output after its [`Event::Persisted`].
    pub(super) fn advance_with_others(&mut self) -> Result<(), Fatal> {
        loop {
            if self.node.syncs_inline() {
                // The last other member was removed.
                let output = self.log.advance_inline(&mut self.node)?;
                return self.handle_output(output);
            }
            let mut output = self.node.advance();
            self.send(std::mem::take(&mut output.messages));
            if let Some(append) = output.append.take() {
                self.log.append(append);
            }
            if output.snapshot.is_some() {
                // The log has the snapshot's mark, and its store is complete. So the state in memory is out of date.
                hit(Failpoint::RaftBeforeApplySnap);
                self.stopping = true;
                self.shared.restart_on_snapshot.send_replace(true);
                return Ok(());
            }
            for peer in std::mem::take(&mut output.snapshots_wanted) {
                if let Some(mark) = self.snapshots.prepare(&self.shared, peer)
                    && !self.node.offer_snapshot(peer, &mark)
                {
                    self.snapshots.cancel(peer);
                }
            }
            let goes_on = !output.committed.is_empty();
            self.handle_output(output)?;
            if !goes_on {
                return Ok(());
            }
        }
    }

    pub(super) fn send(&mut self, messages: Vec<raftpb::Message>) {
        hit(match self.node.is_leader() {
            true => Failpoint::RaftBeforeLeaderSend,
            false => Failpoint::RaftBeforeFollowerSend,
        });
        let Some(transport) = self.shared.transport.get().filter(|_| !messages.is_empty()) else {
            return;
        };
        let (snapshots, messages): (Vec<_>, Vec<_>) =
            messages.into_iter().partition(send_snapshot::is_snapshot);
        transport.send(messages);
        for message in snapshots {
            let to = message.to();
            if !self.snapshots.send(&self.shared, message) {
                self.node.report_snapshot(to, false);
            }
        }
    }

    pub(super) fn begin_reads(&mut self, now: Instant) {
        if self.node.is_sole_leader() {
            self.reads.answer_all();
        } else {
            let node = &mut self.node;
            self.reads.begin(now, || node.read_index());
        }
    }

    pub(super) fn tick(&mut self, now: Instant) {
        // The process may have been paused since the events were handled.
        self.check_leadership_after_pause();
        let interval = self.shared.config.heartbeat_interval;
        let late = now.saturating_duration_since(self.next_tick);
        if late > interval && self.node.is_leader() {
            self.shared.metrics.heartbeat_send_failures.inc();
            tracing::warn!(
                "heartbeat-interval" = ?interval,
                "expected-duration" = ?(interval * 2),
                "exceeded-duration" = ?(late - interval),
                "leader failed to send out heartbeat on time; took too long, leader is overloaded likely from slow disk"
            );
        }
        let since = self.shared.started;
        self.node.tick(now.duration_since(since));
        self.next_tick = now + interval;
        self.delay_lease_expiry(now);
        if self.leadership_check.is_some() {
            // The messages of a round can be lost, so there is another one.
            self.node.read_index();
        }
        self.finish_own_removal();
        self.snapshots.drop_unsent(now);
        if now >= self.next_purge {
            self.drop_abandoned();
            // Proposals that were lost on the way to a former leader never get an answer.
            self.waiters.retain(|_, waiter| !waiter.sender.is_closed());
            self.reads.purge();
            self.next_purge = now + PURGE_INTERVAL;
        }
        if self.shortens_election {
            self.shorten_election(now);
        }
    }

    /// Shortens the first election timeout: as soon as another member is connected, all ticks but the last ones pass at
    /// once.
    fn shorten_election(&mut self, now: Instant) {
        let is_late = now.duration_since(self.shared.started) > SHORTEN_ELECTION_WITHIN;
        if is_late || self.node.leader() != 0 {
            self.shortens_election = false;
        } else if self.shared.transport.get().is_some_and(|peers| peers.active_peers() > 0) {
            self.shortens_election = false;
            for _ in 2..self.shared.config.election_ticks() {
                self.node.tick(now.duration_since(self.shared.started));
            }
        }
    }

    /// Updates the connections to other members after a change.
    pub(super) fn update_connections(&mut self, change: &Change) {
        let own = self.shared.member_id;
        self.shared.update_is_learner();
        if let Change::Remove(id) = change {
            self.snapshots.cancel(*id);
        }
        let Some(transport) = self.shared.transport.get() else { return };
        let connected = match change {
            Change::Add(member) if member.id != own => {
                transport.add_peer(member.id, &member.peer_urls)
            }
            Change::PeerUrls(id, urls) if *id != own => transport.update_peer(*id, urls),
            Change::Remove(id) if *id != own => {
                transport.remove_peer(*id);
                Ok(())
            }
            _ => Ok(()),
        };
        if let Err(error) = connected {
            tracing::error!(error = %error, "a member has peer URLs that are none");
        }
    }
}
