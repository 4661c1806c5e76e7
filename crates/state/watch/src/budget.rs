//! Limits the memory of all watchers together.
//!
//! The more a stream holds, the earlier it is refused. A client that leaks watchers on one stream therefore leaves room
//! for the others. Existing watchers are never canceled to free memory.

use super::index::Span;

/// Memory of a watcher without its keys: its slot, and its entries in its stream and in the index. Among a million,
/// each takes 430 to 510 bytes.
pub const WATCHER_BYTES: usize = 512;
/// A stream must leave its own bytes divided by this value free.
const HEADROOM_DIVISOR: usize = 4;

#[derive(Debug)]
pub(super) struct WatcherBudget {
    pub(super) size: usize,
    used: usize,
}

impl WatcherBudget {
    pub(super) const UNLIMITED: Self = Self { size: usize::MAX, used: 0 };

    /// Whether a stream whose watchers take `stream_bytes` may add a watcher of `span`.
    pub(super) fn admits(&self, stream_bytes: usize, span: &Span) -> bool {
        self.used + cost(span) + stream_bytes / HEADROOM_DIVISOR <= self.size
    }

    pub(super) fn add(&mut self, stream_bytes: &mut usize, span: &Span) {
        self.used += cost(span);
        *stream_bytes += cost(span);
    }

    pub(super) fn remove(&mut self, stream_bytes: &mut usize, span: &Span) {
        self.used -= cost(span);
        *stream_bytes -= cost(span);
    }
}

fn cost(span: &Span) -> usize {
    let (key, range_end) = span.as_slices();
    WATCHER_BYTES + key.len() + range_end.len()
}
