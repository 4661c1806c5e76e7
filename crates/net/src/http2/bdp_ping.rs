//! Delays the response to the ping with which gRPC for Go measures the bandwidth-delay product (BDP) of a connection.
//!
//! Such a client sends this ping whenever it gets data, unless its last one has no response yet. So at low rates, each
//! request would wake the server once more (`docs/decisions/0088-what-a-write-costs-at-low-rates.md`). The client has
//! no timeout for this ping. It uses the response only to enlarge its window, when the window is nearly full.
//!
//! Invariants: all other pings are answered at once, and all pings in their order. At most one ping is kept.

/// The whole frame.
pub(super) const FRAME: &[u8] = &[0, 0, 8, 6, 0, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];

/// A ping is acknowledged once the server has written this many bytes since the last acknowledgement. This is a quarter
/// of the client's initial window, so a client that needs a larger window is not delayed.
pub(super) const WRITTEN_BYTES_MIN: usize = 16 << 10;

/// The state of one connection.
#[derive(Debug, Default)]
pub(super) struct BdpPing {
    is_deferred: bool,
    /// Bytes that were written since the last response.
    written: usize,
}

impl BdpPing {
    /// Counts bytes that were written to the client.
    pub(super) fn on_write(&mut self, bytes: usize) {
        self.written = self.written.saturating_add(bytes);
    }

    /// Whether the kept ping has to be passed on now, before the next frame. `is_ping` describes that frame.
    pub(super) fn try_release(&mut self, is_ping: bool) -> bool {
        let releases = self.is_deferred && (is_ping || self.written >= WRITTEN_BYTES_MIN);
        if releases {
            *self = Self::default();
        }
        releases
    }

    /// Whether the ping at the beginning of `bytes` is kept.
    pub(super) fn try_defer(&mut self, bytes: &[u8]) -> bool {
        if !bytes.starts_with(FRAME) {
            return false;
        }
        if self.written >= WRITTEN_BYTES_MIN {
            self.written = 0;
        } else {
            self.is_deferred = true;
        }
        self.is_deferred
    }
}
