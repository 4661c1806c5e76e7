//! Bugs that etcd had, or that a server like it could have. A run can switch one on. Then the checks must find it.

use std::ops::ControlFlow;

use bytes::Bytes;
use etched_apply::raft_request::Request;
use etched_mvcc::{Reader, Record, RecordsError, Revision};
use etched_proto::etcdserverpb as pb;
use etched_proto::etcdserverpb::request_op::Request as Op;
use etched_watch::History;

/// A bug that a run switches on. Numbers are those of etcd's issues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// 13766: the file gets the applied index before the data.
    IndexBeforeData,
    /// 14370: a write is answered before it is on disk.
    AnswerBeforeSync,
    /// 14571: after a start, a member does not know the permissions of roles.
    RolesNotLoaded,
    /// 14685: after a defragmentation, the file says that it has the newest writes, and it does not.
    DefragmentationLosesWrites,
    /// 15220: a progress notification comes before the events that it covers.
    EarlyProgress,
    /// 15247: a former leader revokes leases that clients have renewed with the next one.
    FormerLeaderRevokes,
    /// 15271 and 20221: a watch from a later revision gets older events.
    FutureWatchGetsPast,
    /// 17247: a watch gets an event twice.
    DuplicateEvent,
    /// 17529: a slow watch misses events.
    SlowWatchMissesEvents,
    /// 17780: after a crash, a member does not know to which revision it is compacted.
    CompactionNotStored,
    /// 18089 and 19179: a watch that begins at the compact revision misses a deletion at that revision.
    DeletionAtCompactionMissed,
    /// 18667: a transaction that reads a compacted revision still writes, on members that have not removed the old
    /// records yet.
    CompactedTxnWrites,
    /// 20271: a member takes a snapshot, and its store cannot be read.
    SnapshotLost,
    /// 20418: a former leader answers linearizable reads.
    StaleRead,
    /// After a start, a member applies an entry that its file has already.
    AppliedTwice,
}

impl Bug {
    /// Each bug, and the first seed that finds it.
    pub(crate) const ALL: [(Self, u64); 15] = [
        (Self::IndexBeforeData, 2),
        (Self::AnswerBeforeSync, 2),
        (Self::RolesNotLoaded, 2),
        (Self::DefragmentationLosesWrites, 4),
        (Self::EarlyProgress, 1),
        (Self::FormerLeaderRevokes, 11),
        (Self::FutureWatchGetsPast, 4),
        (Self::DuplicateEvent, 4),
        (Self::SlowWatchMissesEvents, 4),
        (Self::CompactionNotStored, 3),
        (Self::DeletionAtCompactionMissed, 6),
        (Self::CompactedTxnWrites, 4),
        (Self::SnapshotLost, 1),
        (Self::StaleRead, 4),
        (Self::AppliedTwice, 4),
    ];
}

/// Removes the reads of old revisions from a transaction.
pub(crate) fn without_old_reads(request: &mut Request) {
    let Request::Txn(txn) = request else { return };
    let is_old = |op: &pb::RequestOp| match &op.request {
        Some(Op::RequestRange(range)) => range.revision > 0,
        _ => false,
    };
    txn.success.retain(|op| !is_old(op));
    txn.failure.retain(|op| !is_old(op));
}

/// The history of a store, as a server with a bug reads it for slow watchers.
pub(crate) struct Forgetful {
    pub(crate) reader: Reader,
    pub(crate) bug: Option<Bug>,
}

impl History for Forgetful {
    fn compact_revision(&self) -> i64 {
        self.reader.compact_revision()
    }

    fn scan(
        &self,
        from: i64,
        until: i64,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        let compacted = self.reader.compact_revision();
        let mut seen = 0;
        self.reader.scan(from, until, &mut |revision, record| {
            seen += 1;
            let is_missed = match self.bug {
                Some(Bug::DeletionAtCompactionMissed) => {
                    record.tombstone && revision.main == compacted
                }
                Some(Bug::SlowWatchMissesEvents) => seen == 10,
                _ => false,
            };
            if self.bug == Some(Bug::DuplicateEvent)
                && seen == 10
                && visit(revision, record.clone()).is_break()
            {
                return ControlFlow::Break(());
            }
            if is_missed { ControlFlow::Continue(()) } else { visit(revision, record) }
        })
    }

    fn kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, RecordsError> {
        History::kv_at(&self.reader, key, revision)
    }
}
