//! Moves the hub to a newer copy of its store, such as a snapshot from the leader, while its streams stay open.
//!
//! ```text
//! pause ──> the caller ends apply and the catch-up thread, and opens the new store ──> resume
//! ```
//! The hub is never notified of the revisions between the two stores. Every watcher that needs one of them becomes
//! unsynced under the same lock that advances the hub's revision, so no progress notification can overtake an event.

use super::{CatchUp, Hub, Inner};
use crate::outbox::WakeList;
use crate::slab::Id;
use crate::watcher::{Cursor, State};

impl Hub {
    /// Stops the catch-up thread after its current round. Streams stay open, and keep their watchers.
    pub fn pause(&self) {
        self.shared.signal.lock().is_stopped = true;
        self.shared.signaled.notify_all();
    }

    pub(super) fn is_paused(&self) -> bool {
        self.shared.signal.lock().is_stopped
    }

    /// Continues with a store at revision `current`, whose compact revision is `compacted`. Watchers catch up from that
    /// store, or are canceled if it has compacted their next revision. The previous [`CatchUp`] must no longer run.
    ///
    /// Returns `None` if the hub is closed. Also closes the hub and returns `None` if the store is behind the hub,
    /// because the store then has another history than the one that the watchers have seen.
    pub fn resume(&self, current: i64, compacted: i64) -> Option<CatchUp> {
        let mut wakes = WakeList::default();
        let mut inner = self.lock();
        if inner.closed || current < inner.current {
            drop(inner);
            self.close();
            return None;
        }
        inner.skip_to(current, &mut wakes);
        inner.raise_compact_revision(compacted, &mut wakes);
        self.shared.signal.lock().is_stopped = false;
        self.signal_if_ready(&inner);
        drop(inner);
        wakes.wake_all();
        Some(CatchUp::new(self.clone()))
    }
}

impl Inner {
    /// Advances the hub's revision without delivering events.
    fn skip_to(&mut self, current: i64, wakes: &mut WakeList) {
        let first_missed = self.current + 1;
        let synced = self.watchers.iter().filter(|(_, watcher)| watcher.state == State::Synced);
        let lagging: Vec<(Id, i64)> = synced
            .map(|(id, watcher)| (id, first_missed.max(watcher.start).max(watcher.seen + 1)))
            .filter(|(_, next)| *next <= current)
            .collect();
        self.current = current;
        for (id, next) in lagging {
            self.leave_synced(id);
            let ticket = self.ready.next_ticket();
            self.enqueue_unsynced(id, Cursor { next, ticket });
        }
        self.wake_revision_waiters(wakes);
    }
}
