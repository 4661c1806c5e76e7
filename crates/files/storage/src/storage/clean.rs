//! Decides how many dead bytes the file may hold, and commits the steps of the cleaner.

use std::sync::{Arc, MutexGuard, PoisonError, Weak};

use super::{COMMIT_BYTES, Storage, space};
use crate::blocks::{CleaningPlan, SpanWriter};
use crate::error::Result;
use crate::file::put_state;
use crate::types::{Durability, Margin};
use crate::view::View;

/// The dead records may take this many tenths of the size of the live ones. Under random updates, half of this limit
/// would make the database write 40 % more, and twice this limit would make the file a fifth larger.
const DEAD_TENTHS: u64 = 3;
/// Together with the live bytes, they may take this share of the quota. etcd's alert fires when the file reaches 95 %.
const QUOTA_PERCENT: u64 = 85;
/// While a reader keeps the old blocks, cleaning only makes the file grow. It may then write 1/n of the free space, and
/// 1/n of the live bytes or [`PINNED_BYTES_MIN`].
const PINNED_DIVISOR: u64 = 8;
const PINNED_BYTES_MIN: u64 = 16 << 20;

/// The replaced views that readers may still hold, from the oldest on, each with its
/// [`cleaned_bytes`](crate::Activity::cleaned_bytes).
pub(super) type OldViews = Vec<(Weak<View>, u64)>;

impl Storage {
    /// Returns the bound on the dead bytes. It falls to a tenth of the live bytes near the quota, and to zero as the
    /// volume fills up.
    fn dead_bytes_max(&self) -> u64 {
        let view = self.view();
        let tenth = view.state().record_bytes / 10;
        let quota = self.options.quota_bytes.unwrap_or(u64::MAX);
        let below_quota = (quota / 100 * QUOTA_PERCENT).saturating_sub(view.state().live_bytes());
        below_quota.clamp(tenth, DEAD_TENTHS * tenth).min(space::for_dead_records(&self.space()))
    }

    /// Returns the views that readers still hold.
    pub(super) fn old_views(&self) -> MutexGuard<'_, OldViews> {
        let mut views = self.old_views.lock().unwrap_or_else(PoisonError::into_inner);
        views.retain(|(view, _)| view.strong_count() > 0);
        views
    }

    /// Returns whether the cleaner has written too much since the oldest reader began.
    fn is_held_up_by_reader(&self) -> bool {
        let Some(&(_, before)) = self.old_views().first() else { return false };
        let view = self.view();
        let by_size = PINNED_BYTES_MIN.max(view.state().record_bytes / PINNED_DIVISOR);
        let bytes_max = by_size.min(self.space().available / PINNED_DIVISOR);
        view.state().activity.cleaned_bytes - before > bytes_max
    }

    /// Returns whether the dead records exceed their bound.
    pub fn needs_cleaning(&self) -> bool {
        let dead_bytes = self.view().state().spans.dead_bytes;
        dead_bytes > 0 && dead_bytes > self.dead_bytes_max()
    }

    /// If the dead records exceed their bound, rewrites about `budget` bytes of live records in a buffered commit at the
    /// current applied index. Returns false if there was nothing to do, if the step would not leave `margin` free, or if
    /// it must wait for a slow reader.
    ///
    /// The freed pages can be reused after two more checkpoints. Until then, the file grows.
    ///
    /// # Errors
    /// As [`commit`](Self::commit).
    pub fn clean(&self, budget: u64, margin: Margin) -> Result<bool> {
        let writer = &mut *self.writer();
        if !self.needs_cleaning() || self.is_held_up_by_reader() {
            return Ok(false);
        }
        let fixed = COMMIT_BYTES + CleaningPlan::OVERSHOOT_BYTES;
        let spare = space::spare_bytes(self, writer, fixed + budget, margin, Durability::Buffered)?;
        let Some(room) = spare.and_then(|spare| spare.checked_sub(fixed)) else { return Ok(false) };
        let dead_bytes_max = self.dead_bytes_max();
        let file = Arc::clone(&writer.file);
        let mut state = writer.state.clone();
        let written = file.guard.run(|| {
            file.write(Durability::Buffered, |write_txn| {
                let mut spans = SpanWriter::open(write_txn, &mut state)?;
                // Half of the room allows for padding and for redb's own pages.
                let written = writer.plan.step(&mut spans, dead_bytes_max, budget.min(room / 2))?;
                drop(spans);
                state.activity.changed_bytes += written;
                state.activity.cleaned_bytes += written;
                put_state(write_txn, &state).map(|()| written)
            })
        })?;
        assert_eq!(state.counts, writer.state.counts, "cleaning changes no live record");
        writer.committed(state, written, Durability::Buffered);
        self.publish(writer)?;
        space::SpaceManager { storage: self, writer }.drain_backlog().map(|_| true)
    }
}
