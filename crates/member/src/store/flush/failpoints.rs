//! The compaction failpoints. A commit triggers the failpoint of each compaction stage that it contains.

use etched_apply::applier::{FINISHED_COMPACTION, SCHEDULED_COMPACTION};
use etched_failpoints::{Failpoint, hit};
use etched_storage::{Commit, Table};

pub(super) fn before(commit: &Commit) {
    let failpoints = [
        Failpoint::CompactBeforeCommitScheduledCompact,
        Failpoint::CompactBeforeCommitBatch,
        Failpoint::CompactBeforeSetFinishedCompact,
    ];
    hit_steps(commit, failpoints);
}

pub(super) fn after(commit: &Commit) {
    let failpoints = [
        Failpoint::CompactAfterCommitScheduledCompact,
        Failpoint::CompactAfterCommitBatch,
        Failpoint::CompactAfterSetFinishedCompact,
    ];
    hit_steps(commit, failpoints);
}

fn hit_steps(commit: &Commit, [scheduled, batch, finished]: [Failpoint; 3]) {
    let has = |name: &[u8]| commit.rows.iter().any(|row| row.0 == Table::Meta && row.1 == name);
    if has(SCHEDULED_COMPACTION) {
        hit(scheduled);
    }
    if !commit.removed.is_empty() {
        hit(batch);
    }
    if has(FINISHED_COMPACTION) {
        hit(finished);
    }
}
