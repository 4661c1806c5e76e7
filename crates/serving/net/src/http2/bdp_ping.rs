//! Delays the acknowledgement of the ping that grpc-go uses to measure a connection's bandwidth-delay product (BDP).
//!
//! grpc-go sends this ping whenever it receives data, unless the previous ping is still unacknowledged. At low request
//! rates, each request would therefore wake the server a second time
//! (`docs/decisions/0088-what-a-write-costs-at-low-rates.md`). The client has no timeout for this ping. It uses the
//! acknowledgement only to enlarge its window when the window is nearly full.
//!
//! Invariants: all other pings are acknowledged immediately, and all pings are acknowledged in order. At most one ping
//! is deferred.

/// The complete frame of grpc-go's BDP ping.
pub(super) const FRAME: &[u8] = &[0, 0, 8, 6, 0, 0, 0, 0, 0, 2, 4, 16, 16, 9, 14, 7, 7];

/// A deferred ping is acknowledged once the server has written this many bytes since the last acknowledgement. The
/// value is a quarter of the client's initial window, so a client that needs a larger window is not delayed.
pub(super) const WRITTEN_BYTES_MIN: usize = 16 << 10;

/// The state of one connection.
#[derive(Debug, Default)]
pub(super) struct BdpPing {
    is_deferred: bool,
    /// Bytes written since the last acknowledgement.
    written: usize,
}

impl BdpPing {
    /// Counts bytes that were written to the client.
    pub(super) fn on_write(&mut self, bytes: usize) {
        self.written = self.written.saturating_add(bytes);
    }

    /// Whether the deferred ping must be passed on before the next frame. `is_ping` says whether that frame is a ping.
    pub(super) fn try_release(&mut self, is_ping: bool) -> bool {
        let releases = self.is_deferred && (is_ping || self.written >= WRITTEN_BYTES_MIN);
        if releases {
            *self = Self::default();
        }
        releases
    }

    /// Defers the ping at the start of `bytes` if possible, and returns whether it did.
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
