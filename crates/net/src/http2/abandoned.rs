//! The streams of a connection that the server no longer reads.
//!
//! The library ignores their DATA frames. But it charges each small one to the budget of the connection, and never gives
//! that back. So the filter discards these frames, and the client gets their bytes back in a WINDOW_UPDATE.

use std::collections::BTreeSet;

/// At least this many of the latest streams are remembered. The frames of earlier streams go to the library.
const STREAMS_MAX: usize = 4096;
/// The library charges only for payloads below 256 bytes. Padding can add as much again.
const SMALL_FRAME_MAX: usize = 512;
/// Discarded bytes that are worth a WINDOW_UPDATE. The window of a connection is hundreds of times as large.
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

    /// The increment for the window of the connection, if one is due.
    pub(super) fn take_refund(&mut self) -> Option<u32> {
        (self.discarded_bytes >= REFUND_MIN).then(|| std::mem::take(&mut self.discarded_bytes))
    }
}
