//! Moves leadership away from a member whose disk hangs, whose links drop large packets, or that is starved of CPU.
//! `fitness` detects the last two conditions.
//!
//! The followers of such a leader receive its heartbeats and start no election, but proposals stall. The leader
//! therefore transfers leadership. If no member takes over within an election timeout, the leader steps down, unless
//! its problem is CPU starvation.

use std::time::Duration;

use etched_proto::MemberId;
use raft::eraftpb::{Message, MessageType};

use super::Node;
use super::fitness::{Fitness, TickInput, TransferDecision, TransferReason};
use crate::message;

/// A leader resigns if appends are pending and its disk completes none for this long.
pub const DISK_STALL_MAX: Duration = Duration::from_secs(5);
/// An append counts as late once it has been pending for this long.
pub const APPEND_LATE: Duration = Duration::from_secs(1);
/// Maximum number of election timeouts by which a leader with a slow disk postpones its quorum check.
const QUORUM_DELAY_TIMEOUTS: usize = 2;

/// The state of a leader that is stalled or resigning.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    /// Ticks since this leader asked another member to take over.
    ticks: Option<usize>,
    /// Whether the leader's entries fail to reach the other members.
    is_cut_off: bool,
    /// Number of consecutive ticks at which all of this leader's late appends were already committed by the followers.
    overtaken_ticks: usize,
    /// Whether a leadership transfer was started during the ticks counted in `overtaken_ticks`. Proposals are refused
    /// during a transfer, so the leader tries only once.
    has_tried: bool,
    /// When an append last reached the disk.
    persisted_at: Duration,
    /// Number of ticks since `persisted_at` at which the local member was the leader and had a pending append.
    sync_ticks: usize,
    /// Whether an fsync has taken more than half an election timeout since the last quorum check.
    had_slow_sync: bool,
    /// Number of ticks by which the quorum check has been postponed.
    overdue_ticks: usize,
}

impl Stall {
    pub(crate) fn on_persisted(&mut self, now: Duration) {
        self.persisted_at = now;
        self.sync_ticks = 0;
    }

    pub(crate) fn clear(&mut self) {
        self.ticks = None;
        self.is_cut_off = false;
    }
}

impl Node {
    /// Returns the age of the oldest append that is not on disk yet.
    pub fn disk_wait_time(&self) -> Duration {
        self.unsynced.front().map_or(Duration::ZERO, |append| self.now.saturating_sub(append.since))
    }

    /// Whether this leader is stalled: its disk hangs or its links drop entries, and another voter exists that could
    /// lead.
    pub(crate) fn check_stalled(&mut self) -> bool {
        // On a slow disk, an append also waits for the preceding fsync.
        let stalled_for =
            self.disk_wait_time().min(self.now.saturating_sub(self.stall.persisted_at));
        let is_stalled = (stalled_for >= DISK_STALL_MAX || self.stall.is_cut_off)
            && self.is_leader()
            && !self.raw.raft.prs().is_singleton();
        if !is_stalled {
            self.stall.clear();
        }
        is_stalled
    }

    /// Postpones a quorum check that would fail, if the leader's disk has been slow.
    ///
    /// An etcd follower does not respond to heartbeats during an fsync, and an etcd leader does not tick during one. An
    /// etcd cluster therefore keeps its leader when all disks are slow.
    pub(super) fn delay_quorum_check(&mut self) {
        let is_leader = self.is_leader();
        let timeout = self.config.election_ticks;
        self.stall.sync_ticks += usize::from(is_leader && !self.unsynced.is_empty());
        self.stall.had_slow_sync |= self.stall.sync_ticks > timeout / 2;
        if is_leader && self.raw.raft.election_elapsed + 1 < timeout {
            return;
        }
        if is_leader
            && self.stall.had_slow_sync
            && self.stall.overdue_ticks < QUORUM_DELAY_TIMEOUTS * timeout
            && !self.is_transferring_leadership()
            && !self.has_active_quorum()
        {
            self.stall.overdue_ticks += 1;
            self.raw.raft.election_elapsed = self.raw.raft.election_elapsed.saturating_sub(1);
        } else {
            self.stall.had_slow_sync = false;
            self.stall.overdue_ticks = 0;
        }
    }

    fn has_active_quorum(&self) -> bool {
        let mut voters = self.peers();
        voters.retain(|peer| !peer.is_learner);
        voters.iter().filter(|peer| peer.recent_active).count() > voters.len() / 2
    }

    /// Whether the local member is still leader despite not hearing from a quorum for an election timeout.
    pub const fn is_quorum_overdue(&self) -> bool {
        self.stall.overdue_ticks > 0
    }

    /// Transfers leadership before [`DISK_STALL_MAX`] expires if, for a whole election timeout, all of the leader's
    /// late appends were already committed by the followers. In that case only the leader's disk is slow. If the
    /// followers' disks were slow too, some late append would still be uncommitted.
    pub(super) fn transfer_if_overtaken(&mut self) {
        let late = self.unsynced.iter().take_while(|append| self.now >= append.since + APPEND_LATE);
        let newest = late.filter(|append| append.has_entries).last();
        let is_overtaken =
            self.is_leader() && newest.is_some_and(|append| append.last_index <= self.commit());
        self.stall.overtaken_ticks = if is_overtaken { self.stall.overtaken_ticks + 1 } else { 0 };
        self.stall.has_tried &= is_overtaken;
        if self.stall.overtaken_ticks > self.config.election_ticks
            && !self.stall.has_tried
            && !self.is_transferring_leadership()
            && self.successors().first().is_some_and(|peer| self.is_willing(peer.id))
        {
            self.stall.has_tried = true;
            let waited = self.disk_wait_time();
            tracing::error!(
                "the WAL disk has not responded for {waited:?}: handing leadership to another member"
            );
            self.transfer_to_successor(0);
        }
    }

    /// Runs instead of the normal tick while the leader is stalled. No heartbeats are sent.
    pub(crate) fn tick_stalled_leader(&mut self) {
        let ticks = self.stall.ticks.map_or(0, |ticks| ticks + 1);
        self.stall.ticks = Some(ticks);
        if ticks == 0 {
            tracing::error!(
                "the WAL disk has not responded for {DISK_STALL_MAX:?}: handing leadership to another member"
            );
            self.transfer_to_successor(0);
        } else if ticks >= self.config.election_ticks {
            self.step_down();
        }
    }

    /// Transfers leadership to the best successor. Higher values of `attempt` cycle through the other candidates.
    /// Returns false if there is no candidate.
    pub fn transfer_to_successor(&mut self, attempt: usize) -> bool {
        let others = self.successors();
        let Some(peer) = others.iter().cycle().nth(attempt) else { return false };
        self.transfer_leader(peer.id);
        true
    }

    /// Enables the fitness checks: the local member resigns if another member would be a better leader, and offers to
    /// take over from an unfit leader. `heartbeat` is the tick interval. From now on, the caller must probe the members
    /// returned by [`Self::take_probe_targets`].
    pub fn enable_fitness_checks(&mut self, heartbeat: Duration) {
        self.fitness = Some(Fitness::new(heartbeat, self.config.election_ticks));
    }

    /// Returns the members that should now be sent a probe larger than any single packet. Call this after each tick.
    pub fn take_probe_targets(&mut self) -> Vec<MemberId> {
        let targets = self.fitness.as_mut().map(Fitness::take_probes).unwrap_or_default();
        targets.into_iter().filter_map(MemberId::new).collect()
    }

    /// Reports how long a large probe to `peer` took, or `None` if it was refused. Probes that time out are not
    /// reported.
    pub fn report_probe(&mut self, peer: MemberId, round_trip: Option<Duration>) {
        if let Some(fitness) = &mut self.fitness {
            fitness.on_probe_result(peer.get(), round_trip, self.now);
        }
    }

    /// Records the offer request in a heartbeat, or the offer in a heartbeat response.
    pub(super) fn read_fitness_fields(&mut self, message: &Message) {
        let is_current = message.term == self.term();
        let Some(fitness) = self.fitness.as_mut().filter(|_| is_current) else { return };
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
            fitness.on_heartbeat_response(message.from, message::offer(message), self.now);
        } else if message.get_msg_type() == MessageType::MsgHeartbeat
            && let Some(sent_at) = message::offer_request(message)
        {
            fitness.on_offer_request(message.term, sent_at, self.now);
        }
    }

    /// Adds the offer request to a heartbeat, or the offer to a heartbeat response.
    pub(crate) fn write_fitness_fields(&self, message: &mut Message) {
        let Some(fitness) = &self.fitness else { return };
        if message.get_msg_type() == MessageType::MsgHeartbeat && fitness.requests_offers() {
            message::set_offer_request(message, self.now);
        } else if message.get_msg_type() == MessageType::MsgHeartbeatResponse
            && let Some(offer) = fitness.offer(message.term)
        {
            message::set_offer(message, offer);
        }
    }

    pub(super) fn transfer_if_unfit(&mut self) {
        if self.is_alone() || self.is_transferring_leadership() {
            return;
        }
        let input = self.tick_input();
        let decision = self.fitness.as_mut().and_then(|fitness| fitness.tick(&input));
        let Some(TransferDecision { reason, successor }) = decision else { return };
        let cause = match reason {
            TransferReason::Starved => "this member gets too little processor time",
            TransferReason::LosesLargePackets => {
                "this member's links lose large packets (check the MTU)"
            }
        };
        tracing::error!(
            "transferee-member-id" = %format!("{successor:x}"),
            "{cause}: handing leadership to another member"
        );
        self.raw.transfer_leader(successor);
        if reason == TransferReason::LosesLargePackets {
            self.stall.ticks = Some(0);
            self.stall.is_cut_off = true;
            // A normal transfer waits for the successor to catch up, which is impossible while large packets are lost.
            // Skipping that wait is safe, because raft's election rules protect committed entries.
            self.raw.raft.send_timeout_now(successor);
        }
    }

    /// Whether the local member has just resigned as leader, and must not start an election yet.
    pub(super) fn defers_campaign(&self) -> bool {
        self.fitness.as_ref().is_some_and(|fitness| fitness.defers_campaign(self.now))
    }

    fn tick_input(&self) -> TickInput {
        let raft = &self.raw.raft;
        let voters = raft.prs().conf().voters().ids();
        let others = voters.iter().filter(|id| *id != raft.id && !self.is_down(*id));
        let mut others: Vec<_> =
            others.filter_map(|id| Some((id, raft.prs().get(id)?.matched))).collect();
        others.sort_unstable();
        TickInput {
            now: self.now,
            term: raft.term,
            is_leader: self.is_leader(),
            leader: raft.leader_id,
            is_willing: raft.promotable() && !self.config.avoids_leadership && self.may_campaign(),
            disk_wait_time: self.disk_wait_time(),
            applied: raft.raft_log.applied(),
            commit: self.commit(),
            last: self.last_index(),
            peers: others,
            peers_for_quorum: voters.len() / 2,
        }
    }
}
