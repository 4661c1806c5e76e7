//! Counts the Lock and Campaign calls on this member that use each key, so that a call does not delete a key that
//! another call still needs.
//!
//! ```text
//! enter ──> put or find the key ──> keep (on success) ──> leave ──┬─> still in use, or kept: the key remains
//!   ^                                                             └─> otherwise: the key is deleted ──┐
//!   └───────────────── a new call for this key waits until the deletion has finished ─────────────────┘
//! ```
//! Two calls with the same name and lease share a key: the second call finds the key that the first call put. The last
//! call to finish deletes the key, unless one of the calls succeeded and asked to keep it. A call registers here before
//! it puts the key, so it never finds a key that is about to be deleted.
//!
//! Calls on other members are not tracked. Their keys are safe because the deletion is conditional on the key's
//! revisions.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Keys that are in use by calls or are being deleted. The number of keys is bounded by the number of calls and pending
/// deletions.
#[derive(Default)]
pub(crate) struct HeldKeys {
    keys: Mutex<HashMap<Bytes, Key>>,
    /// Notified when a key's deletion has finished.
    key_freed: Notify,
}

/// The create revision and mod revision of a key after its latest put.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LastPut {
    pub(crate) created: i64,
    pub(crate) modified: i64,
    /// True if it is certain that no call had acquired the lock with this key at the time of the put. This is the case
    /// if the put created the key, or if an older key for the same lock still existed after the put.
    pub(crate) precedes_win: bool,
}

#[derive(Default)]
struct Key {
    /// Number of registered calls that use the key.
    calls: usize,
    /// All zeros if no call has put the key.
    last_put: LastPut,
    /// The highest create revision that a call has asked to keep, or 0.
    kept: i64,
    /// Set from the end of the last call until the key is deleted.
    is_abandoned: bool,
}

impl HeldKeys {
    /// Registers a call that uses `key`. Waits while the key is being deleted.
    pub(crate) async fn enter(&self, key: &Bytes) {
        let mut key_freed = std::pin::pin!(self.key_freed.notified());
        loop {
            // Register for the notification before checking, so that no wake-up is missed.
            key_freed.as_mut().enable();
            if self.try_enter(key) {
                return;
            }
            key_freed.as_mut().await;
            key_freed.set(self.key_freed.notified());
        }
    }

    fn try_enter(&self, key: &Bytes) -> bool {
        let mut keys = self.keys.lock();
        let state = keys.entry(key.clone()).or_default();
        if !state.is_abandoned {
            state.calls += 1;
        }
        !state.is_abandoned
    }

    /// Called when one of the calls has put the key.
    pub(crate) fn record_put(&self, key: &Bytes, put: LastPut) {
        if let Some(state) = self.keys.lock().get_mut(key) {
            state.last_put = state.last_put.max(put);
        }
    }

    /// Prevents the key from being deleted when its last call ends, provided that its create revision is at most
    /// `created`.
    pub(crate) fn keep(&self, key: &Bytes, created: i64) {
        if let Some(state) = self.keys.lock().get_mut(key) {
            state.kept = state.kept.max(created);
        }
    }

    /// Unregisters a call. If no other call uses the key and no call has asked to keep it, returns the revisions of the
    /// key. The caller must then delete the key and call [`Self::finish_deletion`].
    pub(crate) fn leave(&self, key: &Bytes) -> Option<LastPut> {
        let mut keys = self.keys.lock();
        let state = keys.get_mut(key)?;
        state.calls -= 1;
        if state.calls > 0 {
            return None;
        }
        if state.last_put.created > state.kept {
            state.is_abandoned = true;
            return Some(state.last_put);
        }
        keys.remove(key);
        None
    }

    /// Number of keys that are in use or are being deleted.
    pub(crate) fn count(&self) -> usize {
        self.keys.lock().len()
    }

    /// Called when the deletion is applied or has failed permanently.
    pub(crate) fn finish_deletion(&self, key: &Bytes) {
        self.keys.lock().remove(key);
        self.key_freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Bytes = Bytes::from_static(b"n/1");

    fn created(revision: i64) -> LastPut {
        LastPut { created: revision, modified: revision, precedes_win: true }
    }

    fn with_calls(calls: usize) -> HeldKeys {
        let held_keys = HeldKeys::default();
        for _ in 0..calls {
            assert!(held_keys.try_enter(&KEY));
        }
        held_keys
    }

    #[test]
    fn shared_key_is_deleted_when_its_last_call_ends() {
        let held_keys = with_calls(2);
        held_keys.record_put(&KEY, created(7));
        assert_eq!(held_keys.leave(&KEY), None);
        assert_eq!(held_keys.leave(&KEY), Some(created(7)));
        assert!(!held_keys.try_enter(&KEY));
        held_keys.finish_deletion(&KEY);
        assert!(held_keys.try_enter(&KEY));
        assert_eq!(held_keys.leave(&KEY), None, "the key was never written");
        assert!(held_keys.keys.lock().is_empty());
    }

    #[test]
    fn key_kept_by_one_call_is_not_deleted() {
        let held_keys = with_calls(2);
        held_keys.keep(&KEY, 7);
        held_keys.record_put(&KEY, created(7));
        assert_eq!((held_keys.leave(&KEY), held_keys.leave(&KEY)), (None, None));
        assert!(held_keys.keys.lock().is_empty());
    }

    #[test]
    fn recreated_key_is_deleted_even_if_the_earlier_key_was_kept() {
        let held_keys = with_calls(2);
        held_keys.record_put(&KEY, created(7));
        held_keys.keep(&KEY, 7);
        held_keys.record_put(&KEY, created(9));
        assert_eq!((held_keys.leave(&KEY), held_keys.leave(&KEY)), (None, Some(created(9))));
    }
}
