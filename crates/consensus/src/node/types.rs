//! The input and output types of [`Node`].

use etched_proto::raftpb;
use etched_wal::{Entry, EntryId, HardState, SnapshotMark};

use super::FlowLimits;
#[cfg(doc)]
use super::Node;
use crate::reads::ReadState;
use crate::writer::Append;

/// Timing and identity of a member.
#[derive(Debug, Clone)]
pub struct Config {
    /// Member id; not 0.
    pub id: u64,
    /// Ticks without a leader before a campaign (`--election-timeout` / `--heartbeat-interval`).
    pub election_ticks: usize,
    /// Whether a pre-vote round comes first (`--pre-vote`).
    pub pre_vote: bool,
    /// Whether a leader that is down is replaced at once, and proposals are bound to a term.
    pub fast_failover: bool,
    /// Whether this member leads only while no other can.
    pub avoids_leadership: bool,
    /// Applied entries that are kept for slow followers (`--snapshot-catchup-entries`), up to 64 MiB. A follower that
    /// is further behind gets a snapshot. A lone member keeps none.
    pub catch_up_entries: usize,
    /// Limits on the messages in flight to a follower.
    pub flow: FlowLimits,
    /// A number that differs on each start of the member. It is part of every read id.
    pub boot: u64,
    /// Computes election timeouts from seed, member and term instead of random numbers; for simulations.
    pub seed: Option<u64>,
}

impl Config {
    /// Minimum number of ticks without a leader before campaigning. A member that avoids leadership lets all others try
    /// first.
    pub(super) const fn min_election_ticks(&self) -> usize {
        if self.avoids_leadership { 2 * self.election_ticks } else { self.election_ticks }
    }
}

/// The state on disk when the member starts.
///
/// The member may have crashed after recording a received snapshot in the WAL, but before the snapshot replaced the
/// store. The caller then opens the WAL at that snapshot mark first, and replaces the store afterwards. Opening the WAL
/// also fsyncs it; otherwise a second crash could lose part of what was read. If a mark has no snapshot, it is older
/// than the WAL's entries, and the caller opens the WAL at the previous mark.
#[derive(Debug, Clone)]
pub struct InitialState {
    /// Last hard state of the log.
    pub hard_state: HardState,
    /// The entry before the first one in `entries`.
    pub mark: EntryId,
    /// All entries of the log after the mark.
    pub entries: Vec<Entry>,
    /// Members at index `applied`; empty for a member that has yet to join.
    pub conf_state: raftpb::ConfState,
    /// The store has the entries up to this index. They are not returned again.
    pub applied: u64,
}

/// The current leader and role, as known to the local member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SoftState {
    /// Leader's id; 0 when there is none.
    pub leader: u64,
    /// This member's role.
    pub role: Role,
}

/// A member's role in the current term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, also as a learner.
    Follower,
    /// Asks for votes or pre-votes.
    Candidate,
    /// Leads the cluster.
    Leader,
}

/// The results of all input since the last [`Node::advance`]. The caller must handle the fields in this order.
#[derive(Debug, Default)]
pub struct Output {
    /// Set when the leader or this member's role has changed.
    pub soft_state: Option<SoftState>,
    /// Messages to send now. Messages that wait for the disk are returned by a later call. A `MsgSnap` has only the
    /// metadata of its snapshot, and the caller must report its outcome with [`Node::report_snapshot`].
    pub messages: Vec<raftpb::Message>,
    /// A write for the WAL's [`Writer`](crate::Writer). The caller calls [`Node::persisted`] once it is on disk. Never
    /// set in a single-member cluster.
    pub append: Option<Append>,
    /// A received snapshot must replace the store. Its mark is in the log already. The caller calls [`Node::applied`]
    /// with its index afterwards.
    pub snapshot: Option<SnapshotMark>,
    /// Entries to apply, in index order.
    pub committed: Vec<Entry>,
    /// Reads that may be answered once their index is applied.
    pub read_states: Vec<ReadState>,
    /// Followers that need a snapshot because their missing entries are no longer in the log. Repeated on each
    /// heartbeat until the caller calls [`Node::offer_snapshot`].
    pub snapshots_wanted: Vec<u64>,
}

/// The progress of a member, as the leader knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// The member's id.
    pub id: u64,
    /// The highest index known to match the leader's log.
    pub matched: u64,
    /// Whether the member has sent a message within the last election timeout.
    pub recent_active: bool,
    /// Whether the member is a learner.
    pub is_learner: bool,
    /// Index of the snapshot being sent to the member, or 0 if there is none.
    pub pending_snapshot: u64,
}
