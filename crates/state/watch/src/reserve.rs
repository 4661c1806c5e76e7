//! A shared byte budget that lets outboxes exceed their individual limits.
//!
//! etcd queues 128 responses of any size per stream, each with up to 1,000 revisions, and a compaction does not affect
//! those events. This budget, called the reserve, gives a slow client the same slack in bounded memory. Once the
//! reserve is exhausted, each outbox is held to its individual limit.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// An outbox cannot use more of the reserve once this many responses have been queued since its client last read one.
const RESPONSES_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Reserve {
    size: AtomicUsize,
    /// The sum of all outboxes' shares. Each outbox returns its share when it is dropped.
    used: AtomicUsize,
}

impl Reserve {
    pub(super) fn set_size(&self, bytes: usize) {
        self.size.store(bytes, Relaxed);
    }

    /// Returns whether an outbox may queue another response in the reserve. `responses` is the number queued since its
    /// client last read one, and `part` is its current share of the reserve. More than `part` bytes must still be free,
    /// so that one client cannot take the whole reserve.
    pub(super) fn has_capacity(&self, responses: usize, part: usize) -> bool {
        responses < RESPONSES_MAX && self.used.load(Relaxed) + part < self.size.load(Relaxed)
    }

    /// Sets one outbox's share of the reserve to `bytes`.
    pub(super) fn resize(&self, part: &mut usize, bytes: usize) {
        if *part != bytes {
            let before = std::mem::replace(part, bytes);
            let used = self.used.fetch_add(bytes.wrapping_sub(before), Relaxed);
            debug_assert!(used >= before, "a share of {before} bytes exceeds the total of {used}");
        }
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        debug_assert_eq!(
            *self.used.get_mut(),
            0,
            "an outbox did not release its share of the reserve"
        );
    }
}
