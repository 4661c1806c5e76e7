//! The raft state machine of one member, including the forwarding of proposals from a follower to the leader.

mod failover;
mod fitness;
mod flow;
mod forwarded;
mod lost_wal;
mod preference;
mod removed_leader;
mod replicated;
mod retention;
mod stale_candidate;
mod stall;
mod types;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use etched_proto::MemberId;
use etched_proto::raftpb;
use etched_wal::{Entry, HardState, SnapshotMark};
use raft::eraftpb;
use raft::{RawNode, StateRole};

use crate::check::{InvalidMessage, NodeView, check};
use crate::commits::Commits;
use crate::convert::{
    ConfChange, ConfChangeKind, conf_state_from_raft, conf_state_to_raft, entry_to_raft,
    hard_state_to_raft,
};
use crate::log::Log;
use crate::reads::ReadContexts;
use crate::{Error, logger, message};

use failover::Failover;
use fitness::Fitness;
pub use fitness::{OFFERED_ROUNDS, RESIGN_COOLDOWN_ROUNDS, ROUND_MIN, WINDOW_ROUNDS};
use flow::Flow;
pub use flow::FlowLimits;
use forwarded::Forwarded;
pub use forwarded::{Binding, Proposed};
use lost_wal::LostWal;
use preference::Preference;
use removed_leader::RemovedLeader;
use retention::SnapshotHold;
use stall::Stall;
pub use stall::{APPEND_LATE, DISK_STALL_MAX};
pub use types::{Config, InitialState, Output, PeerProgress, Role, SoftState};

/// An append that was returned to the caller but is not yet known to be on disk.
#[derive(Debug)]
pub(crate) struct UnsyncedAppend {
    pub(crate) number: u64,
    /// The number that raft-rs assigned to the `Ready` to which this append belongs.
    pub(crate) ready: u64,
    /// The commit index that this append writes.
    pub(crate) commit: u64,
    /// The last index of the raft log, including this append.
    pub(crate) last_index: u64,
    pub(crate) since: Duration,
    /// The append contains a new term, a vote, a snapshot, or the commit index that removes the only other voter.
    /// Messages to peers are held until it is on disk.
    pub(crate) blocks_messages: bool,
    pub(crate) has_entries: bool,
    /// Whether this append overwrites entries of earlier appends.
    pub(crate) replaces: bool,
    pub(crate) snapshot: Option<SnapshotMark>,
}

/// Maximum number of election timeouts for which a candidate waits for its voters' fsyncs. The candidate estimates that
/// time from its own fsync, so a cap is needed in case its own disk has hung for a long time.
const VOTER_SYNC_ELECTION_TIMEOUTS: usize = 2;

/// An acknowledgement to a leader: the log of this member matches up to `index`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Acknowledgement {
    to: u64,
    term: u64,
    index: u64,
}

/// Returns the acknowledgement that `message` carries, if it is a successful append response.
pub(crate) fn acknowledgement(message: &eraftpb::Message) -> Option<Acknowledgement> {
    let eraftpb::Message { to, term, index, .. } = *message;
    let is_ack =
        message.get_msg_type() == eraftpb::MessageType::MsgAppendResponse && !message.reject;
    is_ack.then_some(Acknowledgement { to, term, index })
}

/// A member, and a term in which it was the leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Leadership {
    leader: Option<MemberId>,
    term: u64,
}

/// A member's raft state machine.
///
/// After an [`Error`] the caller must drop the node, because the state on the disk is unknown.
pub struct Node {
    /// Invariant: `applied <= committed <= last_index` and `applied <= persisted <= last_index`.
    pub(crate) raw: RawNode<Log>,
    pub(crate) config: Config,
    /// The hard state that raft-rs last returned. Its term and commit index never decrease, and never exceed the
    /// current values in raft-rs.
    pub(crate) hard_state: HardState,
    /// The term and vote in the last append that was handed to the caller.
    pub(crate) appended_term_vote: (u64, u64),
    pub(crate) unsynced: VecDeque<UnsyncedAppend>,
    /// Sequence number of the last append handed to the caller.
    pub(crate) appends: u64,
    /// The number that raft-rs assigned to the last `Ready`.
    pub(crate) last_ready: u64,
    pub(crate) commits: Commits,
    /// Set if this member was the leader when it was removed.
    pub(crate) own_removal: Option<RemovedLeader>,
    /// The last leader that was removed while this member followed it.
    pub(crate) removed_leader: Option<Leadership>,
    /// The last acknowledgement, which has either been sent or is waiting for a WAL sync.
    pub(crate) acknowledged: Option<Acknowledgement>,
    /// Outgoing messages, each with the number of the append that must reach the disk before it is sent.
    pub(crate) held_messages: VecDeque<(u64, eraftpb::Message)>,
    /// A snapshot whose WAL record is on disk. The next [`Self::advance`] returns it.
    pub(crate) installed: Option<SnapshotMark>,
    pub(crate) reads: ReadContexts,
    pub(crate) flow: Flow,
    pub(crate) stall: Stall,
    /// See [`Self::enable_fitness_checks`].
    fitness: Option<Fitness>,
    failover: Failover,
    forwarded: Forwarded,
    lost_wal: LostWal,
    preference: Preference,
    /// Remaining ticks for which a candidate pauses its election timeout to allow for its voters' fsyncs.
    vote_sync_ticks: usize,
    /// The entries retained for each follower that is receiving a snapshot.
    pub(crate) snapshot_holds: BTreeMap<u64, SnapshotHold>,
    /// See [`Self::set_stored`]. This index never decreases, and never exceeds the applied index.
    stored: Option<u64>,
    /// The last index replicated to all members, as reported by the leader.
    replicated: u64,
    pub(crate) now: Duration,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.config.id)
            .field("hard_state", &self.hard_state)
            .field("unsynced", &self.unsynced)
            .finish_non_exhaustive()
    }
}

impl Node {
    /// Restores the node from the state on disk.
    ///
    /// # Errors
    /// [`Error::StoreAheadOfLog`] if the store has applied entries that are missing from the log.
    pub fn new(config: &Config, start: InitialState) -> Result<Self, Error> {
        let mut hard_state = start.hard_state;
        hard_state.commit = hard_state.commit.max(start.applied);
        let mut log = Log::new(
            start.mark.index,
            start.mark.term,
            hard_state_to_raft(&hard_state),
            conf_state_to_raft(&start.conf_state),
        );
        log.append(start.entries.into_iter().map(entry_to_raft));
        if log.last() < hard_state.commit {
            return Err(Error::StoreAheadOfLog { applied: hard_state.commit, last: log.last() });
        }
        let raft_config = raft::Config {
            id: config.id.get(),
            election_tick: config.election_ticks,
            min_election_tick: config.min_election_ticks(),
            max_election_tick: config.min_election_ticks() + config.election_ticks,
            heartbeat_tick: 1,
            applied: start.applied,
            max_size_per_msg: config.flow.message_bytes,
            max_inflight_msgs: config.flow.window(0, 0),
            check_quorum: true,
            pre_vote: config.pre_vote,
            max_uncommitted_size: 1 << 30,
            ..raft::Config::default()
        };
        let raw = RawNode::new(&raft_config, log, &logger::logger(config.id))?;
        logger::started(&raw.raft);
        let mut node = Self {
            raw,
            config: config.clone(),
            hard_state,
            appended_term_vote: (hard_state.term, hard_state.vote),
            unsynced: VecDeque::new(),
            appends: 0,
            last_ready: 0,
            commits: Commits::new(hard_state.commit, start.applied),
            own_removal: None,
            removed_leader: None,
            acknowledged: None,
            held_messages: VecDeque::new(),
            installed: None,
            reads: ReadContexts::new(config.id.get(), config.boot),
            flow: Flow::new(config.flow),
            stall: Stall::default(),
            fitness: None,
            failover: Failover::default(),
            forwarded: Forwarded::default(),
            lost_wal: LostWal::default(),
            preference: Preference::default(),
            vote_sync_ticks: 0,
            snapshot_holds: BTreeMap::new(),
            stored: None,
            replicated: 0,
            now: Duration::ZERO,
        };
        node.after_step();
        Ok(node)
    }

    /// Sets the current time, on the same clock as [`Self::tick`]. A single-member cluster needs no ticks. A caller
    /// that does not tick must call this method before each [`Self::advance`], so that the node can compute the age of
    /// each append.
    pub fn set_time(&mut self, now: Duration) {
        self.now = now;
    }

    /// Called once for each heartbeat interval. `now` is the time of a monotonic clock.
    pub fn tick(&mut self, now: Duration) {
        self.now = now;
        self.tick_spill();
        self.commits.tick();
        self.flow.tick();
        self.send_commit_index();
        self.repeat_timeout_now();
        self.tick_failover();
        self.tick_preference();
        self.transfer_if_wal_is_lost();
        self.transfer_if_unfit();
        self.transfer_if_overtaken();
        self.delay_quorum_check();
        let is_election_paused = self.tick_vote_syncs();
        if self.check_stalled() {
            self.tick_stalled_leader();
        } else if is_election_paused {
            // This tick does not count towards the election timeout.
        } else if self.is_leader()
            || self.may_campaign() && !self.defers_campaign()
            || !self.campaign_is_due()
        {
            self.raw.tick();
        } else {
            // Advance the timer without campaigning. Raft ignores vote requests until an election timeout has passed
            // without a message from the leader.
            self.raw.raft.election_elapsed += 1;
        }
        self.after_step();
    }

    /// Handles a message from a peer. For a snapshot message, the snapshot's contents must already be durable.
    ///
    /// # Errors
    /// [`InvalidMessage`]. The message then has no effect.
    pub fn step(&mut self, mut message: raftpb::Message) -> Result<(), InvalidMessage> {
        use raftpb::MessageType as Type;
        let kind = check(&message, &self.view())?;
        if kind == Type::MsgProp && self.is_leader() {
            self.drop_last_voter_removals(&mut message.entries);
            if message.entries.is_empty() {
                return Err(InvalidMessage::Dropped);
            }
        }
        let number = kind.into();
        let mut message = message::from_wire(message).ok_or(InvalidMessage::Type(number))?;
        if !self.passes_failover(&message) {
            self.after_step();
            return Ok(());
        }
        self.read_fitness_fields(&message);
        self.read_replicated_index(&message);
        let from = message.from;
        let is_marked = message::is_marked(&message);
        match kind {
            Type::MsgProp if message.term != 0 && !self.unbind(&mut message) => return Ok(()),
            Type::MsgHeartbeat if is_marked => self.enable_binding(message.term),
            Type::MsgHeartbeatResp => {
                self.record_peer_preference(from, is_marked);
                self.record_peer_wal(&message);
            }
            Type::MsgTimeoutNow if !self.may_campaign() => return Ok(()),
            Type::MsgTimeoutNow => {
                let leader = MemberId::new(from);
                self.preference.predecessor = Leadership { leader, term: message.term };
            }
            // Drop votes while the local member may not campaign, because the deciding vote would make it leader
            // immediately.
            Type::MsgVoteResp | Type::MsgPreVoteResp if !self.may_campaign() => return Ok(()),
            Type::MsgPreVoteResp => self.accept_stale_rejection(&mut message),
            Type::MsgVote => self.reject_stale_candidate(&message),
            Type::MsgReadIndex => {
                message = self.reads.request_for_peer(message).ok_or(InvalidMessage::Dropped)?;
                if !self.committed_in_term() {
                    self.reads.postpone(message);
                    return Ok(());
                }
            }
            _ => {}
        }
        let was_leader = self.is_leader();
        let binds_proposals = self.config.fast_failover;
        let only_commits = kind == Type::MsgApp
            && message.entries.is_empty()
            && message.commit > self.raw.raft.raft_log.committed;
        let stepped = match kind {
            Type::MsgHeartbeatResp => self.step_heartbeat_response(message),
            _ => self.raw.step(message),
        };
        if only_commits {
            self.drop_duplicate_ack();
        }
        if binds_proposals && !was_leader && self.is_leader() {
            // Send a heartbeat now, so that the followers learn that this leader supports bound proposals before they
            // forward any proposal.
            self.raw.ping();
        } else if kind == Type::MsgVoteResp {
            self.on_vote_response();
        }
        self.after_step();
        match stepped {
            Ok(()) => Ok(()),
            Err(raft::Error::StepPeerNotFound) => Err(InvalidMessage::UnknownPeer(from)),
            Err(_) => Err(InvalidMessage::Dropped),
        }
    }

    /// Drops the response to an empty append if it repeats the previous acknowledgement. Empty appends only carry a
    /// commit index, and under a light write load half of all responses would be duplicates. The next duplicate is
    /// sent, in case the leader missed the original.
    fn drop_duplicate_ack(&mut self) {
        let Some(last_ack) = self.acknowledged else { return };
        let is_duplicate =
            |response: &mut eraftpb::Message| acknowledgement(response) == Some(last_ack);
        if self.raw.raft.msgs.pop_if(is_duplicate).is_some() {
            self.acknowledged = None;
        }
    }

    /// Starts an election. A sole voter becomes leader as soon as its vote is on disk.
    ///
    /// # Errors
    /// Errors of raft-rs.
    pub fn campaign(&mut self) -> Result<(), Error> {
        if self.raw.raft.promotable() && self.may_campaign() {
            self.raw.campaign()?;
        }
        self.after_step();
        Ok(())
    }

    /// Proposes a batch as consecutive entries. A follower forwards the batch to the leader. Returns false if no leader
    /// can accept the batch. Even if the result is true, the proposal can still be lost in transit.
    ///
    /// # Errors
    /// Other errors of raft-rs.
    pub fn propose(&mut self, batch: impl IntoIterator<Item = Bytes>) -> Result<bool, Error> {
        let entry = |data| eraftpb::Entry { data, ..eraftpb::Entry::default() };
        self.propose_entries(batch.into_iter().map(entry).collect())
    }

    /// Proposes a membership change like [`Self::propose`]. Also returns false if it [leaves no
    /// voter](Self::leaves_no_voter).
    ///
    /// # Errors
    /// As [`Self::propose`].
    pub fn propose_conf_change(&mut self, change: &ConfChange) -> Result<bool, Error> {
        if self.leaves_no_voter(change) {
            return Ok(false);
        }
        let kind = etched_wal::EntryKind::ConfChange;
        let entry = Entry { kind, data: change.encode(), ..Entry::default() };
        self.propose_entries(vec![entry_to_raft(entry)])
    }

    /// Whether a membership change may be proposed now. A leader accepts a change only after it has applied the
    /// previous change. Otherwise raft-rs, like etcd's raft, silently replaces the new change with an empty entry. A
    /// leader accepts no changes during a leadership transfer.
    pub fn accepts_conf_changes(&self) -> bool {
        let raft = &self.raw.raft;
        !self.is_leader() || !raft.has_pending_conf() && raft.lead_transferee.is_none()
    }

    /// Whether this change would remove the only voter. Applying such a change terminates the process, with both
    /// raft-rs and etcd's raft.
    pub fn leaves_no_voter(&self, change: &ConfChange) -> bool {
        let voters = self.raw.raft.prs().conf().voters().ids();
        change.kind == ConfChangeKind::RemoveNode
            && voters.len() == 1
            && voters.contains(change.node_id)
    }

    /// Removes changes that [leave no voter](Self::leaves_no_voter) from another member's proposal. The sender may not
    /// know yet which members have left. Changes that are not applied yet need no check, because raft accepts only one
    /// at a time.
    fn drop_last_voter_removals(&self, entries: &mut Vec<raftpb::Entry>) {
        entries.retain(|entry| {
            let is_change = entry.r#type() == raftpb::EntryType::EntryConfChange;
            let change =
                is_change.then(|| ConfChange::decode(entry.data.clone().unwrap_or_default()));
            let removes_last = matches!(&change, Some(Ok(change)) if self.leaves_no_voter(change));
            if removes_last {
                tracing::warn!(
                    "dropped a change proposed by another member: no voter would be left"
                );
            }
            !removes_last
        });
    }

    /// Whether the local member or its leader currently accepts proposals. A leader accepts no proposals during a
    /// leadership transfer.
    pub fn accepts_proposals(&self) -> bool {
        let raft = &self.raw.raft;
        raft.leader_id != raft::INVALID_ID && raft.lead_transferee.is_none()
    }

    fn propose_entries(&mut self, entries: Vec<eraftpb::Entry>) -> Result<bool, Error> {
        if entries.is_empty() {
            return Ok(true);
        }
        let mut message = eraftpb::Message::default();
        message.set_msg_type(eraftpb::MessageType::MsgPropose);
        message.from = self.config.id.get();
        message.entries = entries.into();
        match self.raw.raft.step(message) {
            Ok(()) => Ok(true),
            Err(raft::Error::ProposalDropped) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts a ReadIndex round and returns its id, or `None` if there is no leader. The round covers all reads that
    /// were requested before this call, and ends with a `ReadState` that has the same id. A round can be lost, so the
    /// caller starts a new round after a timeout.
    pub fn read_index(&mut self) -> Option<u64> {
        if self.raw.raft.leader_id == raft::INVALID_ID {
            return None;
        }
        let (id, message) = self.reads.new_request();
        if self.is_leader() && !self.committed_in_term() {
            self.reads.postpone(message);
        } else {
            // raft-rs never returns an error from this call. If the message cannot be sent, it is dropped.
            let _ = self.raw.raft.step(message);
        }
        Some(id)
    }

    /// Applies a committed membership change, and returns the new membership.
    ///
    /// A leader that is no longer a voter steps down and tells the other members that its removal is committed. Its
    /// process should keep running until one of them has received that message. Followers that apply the removal forget
    /// their leader.
    ///
    /// # Errors
    /// If raft-rs rejects the change as invalid in the current configuration.
    pub fn apply_conf_change(&mut self, change: &ConfChange) -> Result<raftpb::ConfState, Error> {
        if let Some(change) = change.for_raft() {
            let state = self.raw.apply_conf_change(&change)?;
            logger::configuration(self.config.id, &state);
        }
        if self.is_leader() && !self.raw.raft.promotable() {
            self.step_down_after_removal();
        } else if change.kind == ConfChangeKind::RemoveNode
            && MemberId::new(change.node_id) == self.leader()
        {
            self.removed_leader = Some(Leadership { leader: self.leader(), term: self.term() });
        }
        self.after_step();
        Ok(self.conf_state())
    }

    /// Transfers the leadership to `to`.
    pub fn transfer_leader(&mut self, to: MemberId) {
        self.raw.transfer_leader(to.get());
        self.after_step();
    }

    /// Resends `MsgTimeoutNow` to the transferee, which ignores that message until it has applied all membership
    /// changes.
    fn repeat_timeout_now(&mut self) {
        let last = self.last_index();
        let raft = &mut self.raw.raft;
        if let Some(to) = raft.lead_transferee
            && raft.prs().get(to).is_some_and(|progress| progress.matched == last)
        {
            raft.send_timeout_now(to);
        }
    }

    /// Reports that messages to `peer` do not arrive.
    pub fn report_unreachable(&mut self, peer: MemberId) {
        self.raw.report_unreachable(peer.get());
    }

    /// Whether this leader is transferring its leadership. It accepts no proposals during that time.
    pub fn is_transferring_leadership(&self) -> bool {
        self.is_leader() && self.raw.raft.lead_transferee.is_some()
    }

    /// Returns the membership after the last applied change.
    pub fn conf_state(&self) -> raftpb::ConfState {
        conf_state_from_raft(&self.raw.raft.prs().conf().to_conf_state())
    }

    /// Returns the replication progress of all members, ordered by id. The result is empty if the local member is not
    /// the leader.
    pub fn peers(&self) -> Vec<PeerProgress> {
        if !self.is_leader() {
            return Vec::new();
        }
        let progress = self.raw.raft.prs();
        let peer = |(id, peer_progress): (&u64, &raft::Progress)| {
            Some(PeerProgress {
                // Raft ignores a change that adds ID 0, so no member is skipped.
                id: MemberId::new(*id)?,
                matched: peer_progress.matched,
                recent_active: peer_progress.recent_active || *id == self.config.id.get(),
                is_learner: progress.conf().learners().contains(id),
                pending_snapshot: peer_progress.pending_snapshot,
            })
        };
        let mut peers: Vec<PeerProgress> = progress.iter().filter_map(peer).collect();
        peers.sort_unstable_by_key(|peer| peer.id);
        peers
    }

    /// Whether the local member leads a cluster without other voters or learners, and has committed an entry in its
    /// term. If so, no other member can have acknowledged a write, so the local state is complete.
    pub fn is_sole_leader(&self) -> bool {
        self.is_leader() && self.is_alone() && self.committed_in_term()
    }

    /// Whether this member is the only voter. There may be learners.
    pub fn is_sole_voter(&self) -> bool {
        self.raw.raft.promotable() && self.raw.raft.prs().is_singleton()
    }

    /// Whether this member is the leader, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Whether an entry of the current term is committed. Until then, a leader answers no reads.
    pub fn committed_in_term(&self) -> bool {
        self.raw.raft.commit_to_current_term()
    }

    /// Whether the cluster consists of the local member only, with no learners.
    pub(crate) fn is_alone(&self) -> bool {
        self.is_sole_voter() && self.raw.raft.prs().iter().count() == 1
    }

    /// Current term.
    pub fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Whether this member has voted for itself in the current term, and has not won yet.
    pub fn is_candidate(&self) -> bool {
        self.raw.raft.state == StateRole::Candidate
    }

    /// The leader, if one is known.
    pub fn leader(&self) -> Option<MemberId> {
        MemberId::new(self.raw.raft.leader_id)
    }

    /// Index of the last committed entry.
    pub fn commit(&self) -> u64 {
        self.raw.raft.raft_log.committed
    }

    /// The index of the last entry, whether or not that entry is on disk yet.
    pub fn last_index(&self) -> u64 {
        self.raw.raft.raft_log.last_index()
    }

    /// The data of all requests in the log that are not applied yet, in order.
    pub fn unapplied(&self) -> impl Iterator<Item = Bytes> + use<> {
        let log = &self.raw.raft.raft_log;
        let entries = log.entries(log.applied() + 1, None, raft::GetEntriesContext::empty(false));
        // The entries are unavailable only while a snapshot is being installed.
        let entries = entries.unwrap_or_default().into_iter();
        let requests =
            entries.filter(|entry| entry.get_entry_type() == eraftpb::EntryType::EntryNormal);
        requests.map(|entry| entry.data)
    }

    /// Returns the term of the entry at `index`, or `None` if the log no longer has that information.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        // raft-rs returns 0 for an unknown term.
        self.raw.raft.raft_log.term(index).ok().filter(|term| *term != 0)
    }

    pub(crate) fn role(&self) -> Role {
        role(self.raw.raft.state)
    }

    /// Whether a snapshot has been received but has not yet replaced the store.
    pub fn is_installing(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        log.first_index() > log.applied() + 1
    }

    fn is_unsynced(&self) -> bool {
        let raft = &self.raw.raft;
        !self.unsynced.is_empty()
            || !raft.raft_log.unstable_entries().is_empty()
            || self.appended_term_vote != (raft.term, raft.vote)
    }

    /// Like [`Self::is_unsynced`], but ignores appends that contain only a commit index.
    fn has_unsynced_promises(&self) -> bool {
        let raft = &self.raw.raft;
        self.unsynced.iter().any(|append| append.blocks_messages || append.has_entries)
            || !raft.raft_log.unstable_entries().is_empty()
            || self.appended_term_vote != (raft.term, raft.vote)
    }

    /// Whether the local member may start an election.
    ///
    /// A member may not campaign while a snapshot is being installed, because raft-rs reads all unapplied entries when
    /// it campaigns. A sole voter becomes leader immediately, so its whole log must be on disk. In a larger cluster,
    /// the member's previous vote must be on disk: while the disk hangs, further elections would only raise the
    /// cluster's term.
    fn may_campaign(&self) -> bool {
        let raft = &self.raw.raft;
        let waits_for_disk = if raft.prs().is_singleton() {
            self.is_unsynced()
        } else {
            self.appended_term_vote != (raft.term, raft.vote)
                || self.unsynced.iter().any(|append| append.blocks_messages)
        };
        !self.is_installing() && !waits_for_disk && !self.lacks_wal()
    }

    /// Returns whether this tick is spent waiting for a vote's fsync, and so does not count towards the election
    /// timeout.
    ///
    /// An election needs two consecutive fsyncs: first the candidate's, then the voters'. If that time counted, every
    /// election on slow disks would time out before the votes arrive. A candidate assumes that its voters' fsyncs take
    /// as long as its own did.
    fn tick_vote_syncs(&mut self) -> bool {
        let ticks = std::mem::take(&mut self.vote_sync_ticks);
        if self.leader().is_some() {
            return false;
        }
        if self.unsynced.iter().any(|append| append.blocks_messages) {
            let max_ticks = VOTER_SYNC_ELECTION_TIMEOUTS * self.config.election_ticks;
            self.vote_sync_ticks = max_ticks.min(ticks + 1);
            return true;
        }
        let waits_for_voters = ticks > 0 && self.raw.raft.state == StateRole::Candidate;
        if waits_for_voters {
            self.vote_sync_ticks = ticks - 1;
        }
        waits_for_voters
    }

    fn campaign_is_due(&self) -> bool {
        let raft = &self.raw.raft;
        raft.election_elapsed + 1 >= raft.randomized_election_timeout()
    }

    pub(crate) fn step_down(&mut self) {
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, raft::INVALID_ID);
    }

    /// Called after every step that may have changed the term or the role.
    pub(crate) fn after_step(&mut self) {
        self.debug_assert_index_order();
        self.forget_removed_leader();
        let raft = &mut self.raw.raft;
        if let Some(seed) = self.config.seed {
            let ticks = self.config.election_ticks;
            let jitter = mix_hash([seed, raft.id, raft.term]) as usize % ticks;
            raft.set_randomized_election_timeout(self.config.min_election_ticks() + jitter);
        }
        if raft.state == StateRole::Leader {
            self.reads.set_leader_term(raft.term);
        } else {
            self.reads.set_leader_term(0);
            self.flow.clear(raft.mut_prs());
            self.stall.clear();
            raft.mut_store().clear_snapshots();
            self.snapshot_holds.clear();
        }
    }

    /// Checks the invariants of `raw` and `hard_state`.
    fn debug_assert_index_order(&self) {
        let log = &self.raw.raft.raft_log;
        debug_assert!(
            log.applied() <= log.committed,
            "an uncommitted entry is applied: {}",
            log.to_string()
        );
        debug_assert!(
            log.applied() <= log.persisted,
            "an unsynced entry is applied: {}",
            log.to_string()
        );
        debug_assert!(
            log.committed <= log.last_index(),
            "the log lacks a committed entry: {}",
            log.to_string()
        );
        debug_assert!(
            log.persisted <= log.last_index(),
            "the log lacks a synced entry: {}",
            log.to_string()
        );
        debug_assert!(
            self.hard_state.commit <= log.committed,
            "the commit index went back: {self:?}"
        );
        debug_assert!(self.hard_state.term <= self.term(), "the term went back: {self:?}");
    }

    fn view(&self) -> NodeView {
        NodeView {
            id: self.config.id.get(),
            term: self.term(),
            role: self.role(),
            last: self.last_index(),
            commit: self.commit(),
            commit_term: self.term_of(self.commit()).unwrap_or_default(),
            is_installing: self.is_installing(),
            is_unsynced: self.has_unsynced_promises(),
        }
    }
}

/// Hashes `numbers` to derive an election timeout. The bits must be well mixed: if the timeouts of two members differed
/// by the same amount in every term, the members could split the vote forever.
fn mix_hash(numbers: [u64; 3]) -> u64 {
    numbers.into_iter().fold(0, |sum: u64, number| {
        let mut mixed = (sum ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    })
}

pub(crate) fn role(state: StateRole) -> Role {
    match state {
        StateRole::Follower => Role::Follower,
        StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
        StateRole::Leader => Role::Leader,
    }
}
