//! Tracks the streams of a connection that the server no longer reads.
//!
//! h2 ignores the DATA frames of these streams, but charges each small frame to the connection's budget for small
//! frames, and never refunds the charge. The filter therefore discards these frames, and returns their flow-control
//! credit to the client in a WINDOW_UPDATE.

use std::collections::BTreeSet;

/// Minimum number of recent streams that are remembered. Frames of older streams are passed to h2.
const STREAMS_MAX: usize = 4096;
/// Frames below this size are discarded. h2 charges its budget only for payloads below 256 bytes, and padding can add
/// another 256 bytes.
const SMALL_FRAME_MAX: usize = 512;
/// Number of discarded bytes that triggers a WINDOW_UPDATE. The connection window is hundreds of times larger.
const REFUND_MIN: u32 = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct AbandonedStreams {
    latest: BTreeSet<u32>,
    earlier: BTreeSet<u32>,
    discarded_bytes: u32,
}

impl AbandonedStreams {
    pub(super) fn insert(&mut self, stream: u32) {
        if self.latest.len() == STREAMS_MAX {
            self.earlier = std::mem::take(&mut self.latest);
        }
        self.latest.insert(stream);
    }

    pub(super) fn contains(&self, stream: u32) -> bool {
        self.latest.contains(&stream) || self.earlier.contains(&stream)
    }

    /// Whether a DATA frame of this length is to be discarded.
    pub(super) fn should_discard(&self, stream: u32, length: usize) -> bool {
        length < SMALL_FRAME_MAX && self.contains(stream)
    }

    pub(super) fn record_discarded(&mut self, length: usize) {
        self.discarded_bytes = self.discarded_bytes.saturating_add(length as u32);
    }

    /// Returns the increment for a connection-level WINDOW_UPDATE, once enough bytes have been discarded.
    pub(super) fn take_refund(&mut self) -> Option<u32> {
        (self.discarded_bytes >= REFUND_MIN).then(|| std::mem::take(&mut self.discarded_bytes))
    }
}
