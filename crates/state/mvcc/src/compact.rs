//! Compaction: old revisions become unreadable at once, and are removed in small steps.

use std::sync::Arc;

use crate::error::Error;
use crate::hash::HashJob;
use crate::record::Revision;
use crate::shared::Core;

/// The persisted compaction state, which corresponds to two rows of etcd's `meta` table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CompactState {
    /// `scheduledCompactRev`: the last compact revision.
    pub scheduled: Option<i64>,
    /// `finishedCompactRev`: everything below it has been removed.
    pub finished: Option<i64>,
}

/// The result of one step of pruning, see [`Store::sweep`](crate::Store::sweep).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sweep {
    /// Revisions that are no longer readable. A key's older revisions come first, even across steps.
    ///
    /// They may be deleted from the database file in any number of commits, but each key's revisions must be deleted
    /// oldest first. Otherwise a tombstone could be deleted before the values that it hides. The caller may sort the
    /// revisions of one or more steps, provided that the revisions of all earlier steps are deleted first. A restart at
    /// any point during the deletion then sees the same keys.
    pub dropped: Vec<Revision>,
    /// Set when the compaction at this revision is complete. Write it to `finishedCompactRev` in the commit that
    /// deletes the last dropped revisions, or later.
    pub finished: Option<i64>,
}

/// The compaction state and logic used by the writer.
#[derive(Debug)]
pub(crate) struct Compaction {
    core: Arc<Core>,
    state: CompactState,
    /// Whether there was a compaction since the last [`Self::take_scheduled`].
    newly_scheduled: bool,
    /// The compact revision of the pruning in progress, and the key where it continues.
    cursor: Option<(i64, Vec<u8>)>,
}

impl CompactState {
    /// The last compacted revision, -1 before any.
    pub(crate) fn compact_revision(self) -> i64 {
        self.scheduled.max(self.finished).unwrap_or(-1)
    }
}

impl Compaction {
    /// Restores the state after a restart. An unfinished compaction is pruned again from the start.
    pub(crate) fn resume(core: Arc<Core>, state: CompactState) -> Self {
        Self { core, state, newly_scheduled: false, cursor: None }
    }

    pub(crate) fn schedule(&mut self, revision: i64) -> Result<HashJob, Error> {
        let previous_complete = self.is_complete();
        let mut shared = self.core.shared.write();
        let compact_revision = shared.compact_revision;
        if revision <= compact_revision {
            return Err(Error::Compacted);
        }
        if revision > shared.current {
            return Err(Error::FutureRevision);
        }
        shared.compact_revision = revision;
        self.state.scheduled = Some(revision);
        self.newly_scheduled = true;
        let core = Arc::clone(&self.core);
        let pin = self.core.pins.pin(compact_revision);
        Ok(HashJob { core, revision, compact_revision, previous_complete, _pin: pin })
    }

    /// Whether the last scheduled compaction has finished.
    pub(crate) fn is_complete(&self) -> bool {
        self.state.scheduled == self.state.finished
    }

    pub(crate) fn sweep(&mut self, limit: i64, budget: usize) -> Option<Sweep> {
        let scheduled = self.state.scheduled.filter(|_| !self.is_complete())?;
        if limit < scheduled && limit <= self.state.finished.unwrap_or(-1) {
            return None;
        }
        // A pass over the keys finishes before a later compaction starts its own. If each compaction restarted the pass,
        // frequent compactions would never reach the last keys.
        let compact_revision = self.cursor.as_ref().map_or(scheduled.min(limit), |(at, _)| *at);
        let mut shared = self.core.shared.write();
        assert!(compact_revision <= shared.compact_revision, "only unreadable records are pruned");
        if self.core.pins.lowest().is_some_and(|lowest| lowest < compact_revision) {
            return None;
        }
        let from = self.cursor.take().map(|(_, from)| from).unwrap_or_default();
        let mut sweep = Sweep::default();
        match shared.tree.sweep(&from, compact_revision, budget.max(1), &mut sweep.dropped) {
            Some(resume) => self.cursor = Some((compact_revision, resume)),
            None => {
                self.state.finished = Some(compact_revision);
                sweep.finished = Some(compact_revision);
            }
        }
        let newest = sweep.dropped.iter().map(|revision| revision.main).max();
        assert!(
            newest <= Some(compact_revision),
            "the compaction at {compact_revision} dropped revision {newest:?}"
        );
        Some(sweep)
    }

    /// The compact revision, if it has changed since the last call.
    pub(crate) fn take_scheduled(&mut self) -> Option<i64> {
        let newly_scheduled = std::mem::take(&mut self.newly_scheduled);
        self.state.scheduled.filter(|_| newly_scheduled)
    }
}
