//! The input and output types of [`Node`].

use etched_proto::MemberId;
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
    /// The local member's id.
    pub id: MemberId,
    /// Ticks without a leader before a campaign (`--election-timeout` / `--heartbeat-interval`).
    pub election_ticks: usize,
    /// Whether a pre-vote round comes first (`--pre-vote`).
    pub pre_vote: bool,
    /// Whether to replace a leader that is down without waiting for the election timeout, and to bind forwarded
    /// proposals to a term.
    pub fast_failover: bool,
    /// Whether the local member acts as leader only while no other member can.
    pub avoids_leadership: bool,
    /// Number of applied entries to retain for slow followers (`--snapshot-catchup-entries`), within a size limit. A
    /// follower that is further behind is sent a snapshot. A single-member cluster retains no entries.
    pub catch_up_entries: usize,
    /// Limits on the messages in flight to a follower.
    pub flow: FlowLimits,
    /// A number that differs on each start of the member. It is part of every read id.
    pub boot: u64,
    /// If set, election timeouts are derived from this seed, the member id and the term instead of being random. Used
    /// by simulations.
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
/// database. In that case, the caller first opens the WAL at that snapshot record, and then replaces the database.
/// Opening the WAL also fsyncs it; otherwise a second crash could lose part of what was read. If the snapshot for a
/// record is missing, the record is older than the WAL's entries, and the caller opens the WAL at the previous snapshot
/// record.
#[derive(Debug, Clone)]
pub struct InitialState {
    /// Last hard state of the log.
    pub hard_state: HardState,
    /// The index and term of the entry that precedes `entries`.
    pub mark: EntryId,
    /// All entries of the log after the mark.
    pub entries: Vec<Entry>,
    /// Members at index `applied`; empty for a member that has yet to join.
    pub conf_state: raftpb::ConfState,
    /// The database's applied index. Entries up to this index are not returned as committed again.
    pub applied: u64,
}

/// The current leader and role, as known to the local member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SoftState {
    /// The leader, if one is known.
    pub leader: Option<MemberId>,
    /// This member's role.
    pub role: Role,
}

/// A member's role in the current term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader. Learners also have this role.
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
    /// A received snapshot that must replace the database. Its snapshot record is already in the WAL. After installing
    /// the snapshot, the caller calls [`Node::applied`] with the snapshot's index.
    pub snapshot: Option<SnapshotMark>,
    /// Entries to apply, in index order.
    pub committed: Vec<Entry>,
    /// Reads that may be answered once their index is applied.
    pub read_states: Vec<ReadState>,
    /// Followers that need a snapshot because their missing entries are no longer in the log. Repeated on each
    /// heartbeat until the caller calls [`Node::offer_snapshot`].
    pub snapshots_wanted: Vec<MemberId>,
}

/// The progress of a member, as the leader knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    /// The member's id.
    pub id: MemberId,
    /// The highest index known to match the leader's log.
    pub matched: u64,
    /// Whether the member has sent a message within the last election timeout.
    pub recent_active: bool,
    /// Whether the member is a learner.
    pub is_learner: bool,
    /// Index of the snapshot being sent to the member, or 0 if there is none.
    pub pending_snapshot: u64,
}
