//! Handles packet loss between members: makes TCP retransmit sooner, and counts the lost segments of each stream.
//!
//! A raft stream often has only one segment in flight. If it is lost, no later segment reveals the loss, and all
//! requests wait for a retransmission timeout. The socket options and counters exist only on Linux. See
//! `docs/decisions/0190-packet-loss.md`.

#[cfg(target_os = "linux")]
mod linux;

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::metrics::PeerMetrics;

#[cfg(target_os = "linux")]
pub use linux::shorten_retransmission_timeouts;

/// Minimum interval between two samples of a socket's counters.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Does nothing on this system.
#[cfg(not(target_os = "linux"))]
pub const fn shorten_retransmission_timeouts(_: BorrowedFd<'_>) {}

/// Adds one connection's sent and lost TCP segments to its peer's metrics. Holds a duplicate descriptor, which keeps
/// the socket open.
#[derive(Clone)]
pub(crate) struct SegmentCounter {
    socket: Arc<OwnedFd>,
    next_sample: Instant,
    sent: u32,
    lost: u32,
}

impl SegmentCounter {
    /// Returns `None` if the process is out of file descriptors.
    pub(crate) fn new(socket: BorrowedFd<'_>) -> Option<Self> {
        let socket = Arc::new(socket.try_clone_to_owned().ok()?);
        Some(Self { socket, next_sample: Instant::now(), sent: 0, lost: 0 })
    }

    pub(crate) fn sample(&mut self, metrics: &PeerMetrics) {
        let now = Instant::now();
        if now < self.next_sample {
            return;
        }
        self.next_sample = now + SAMPLE_INTERVAL;
        if let Some((sent, lost)) = sent_and_lost_segments(self.socket.as_fd()) {
            metrics.count_segments(advance(&mut self.sent, sent), advance(&mut self.lost, lost));
        }
    }
}

#[cfg(target_os = "linux")]
use linux::sent_and_lost_segments;

#[cfg(not(target_os = "linux"))]
const fn sent_and_lost_segments(_: BorrowedFd<'_>) -> Option<(u32, u32)> {
    None
}

/// Advances `counted` to the kernel's `count`, and returns the increase. The kernel's count wraps around, and decreases
/// when a retransmission turns out to be spurious.
fn advance(counted: &mut u32, count: u32) -> usize {
    let growth = count.wrapping_sub(*counted).cast_signed().max(0).cast_unsigned();
    *counted = counted.wrapping_add(growth);
    growth as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_counter_increases_are_counted_even_across_a_wraparound() {
        let mut counted = u32::MAX - 3;
        let counts = [u32::MAX, 1, 0, 1, 3];
        assert_eq!(counts.map(|count| advance(&mut counted, count)), [3, 2, 0, 0, 2]);
    }
}
