//! The bytes that all outboxes together may queue beyond their own limits.
//!
//! etcd queues 128 responses of any size for a stream, each with up to 1,000 revisions, and a compaction cannot take
//! those events away. The reserve gives a slow client the same grace in bounded memory. When it is used up, each outbox
//! has only its own limit.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// An outbox gets no more of the reserve if this many responses were queued since its client last read one.
const RESPONSES_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Reserve {
    size: AtomicUsize,
    used: AtomicUsize,
}

impl Reserve {
    pub(super) fn set_size(&self, bytes: usize) {
        self.size.store(bytes, Relaxed);
    }

    /// Whether an outbox with this many new responses may take another one. It leaves as much as its own `part`, so one
    /// client does not take everything.
    pub(super) fn has_capacity(&self, responses: usize, part: usize) -> bool {
        responses < RESPONSES_MAX && self.used.load(Relaxed) + part < self.size.load(Relaxed)
    }

    /// Changes the part of one outbox.
    pub(super) fn resize(&self, part: &mut usize, bytes: usize) {
        if *part != bytes {
            self.used.fetch_add(bytes.wrapping_sub(std::mem::replace(part, bytes)), Relaxed);
        }
    }
}
