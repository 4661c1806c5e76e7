//! Decides which HTTP/1 connections get a fixed receive buffer under a memory limit.
//!
//! With a fixed buffer, a large request needs many round trips, which slows down a client with a high latency. Fixing
//! the size also permanently disables the kernel's auto-tuning. A connection's buffer is therefore fixed only when the
//! client sends a lot of data. The first few connections that send large requests are exempt, and each holds a permit.

use std::cell::OnceCell;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::Request;
use http::header::UPGRADE;
use hyper::body::Body;

/// A body of this size fits into the smallest fixed buffer.
const SMALL_BODY_MAX: u64 = 64 << 10;
/// The buffer is always fixed for a body above this size. With default settings, the largest request is half this size
/// when encoded as JSON.
const LARGE_BODY_MAX: u64 = 4 << 20;
/// The number of permits is the memory limit divided by this value. A connection with a permit keeps its auto-tuned
/// buffer for large requests. A connection that cannot acquire a permit gets a fixed buffer.
const LIMIT_PER_PERMIT: usize = 16 << 20;

/// The number of permits that the connections of this process hold.
static PERMITS: AtomicUsize = AtomicUsize::new(0);

struct Permit(&'static AtomicUsize);

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The state of one connection.
pub(crate) struct ReceiveBuffer {
    permits: &'static AtomicUsize,
    /// The result of the attempt to acquire a permit, which is made once, at the first large request.
    permit: OnceCell<Option<Permit>>,
}

impl ReceiveBuffer {
    pub(crate) fn new() -> Self {
        Self { permits: &PERMITS, permit: OnceCell::new() }
    }

    /// Whether the buffer must be fixed before the body of this request is read.
    pub(crate) fn must_be_fixed(&self, request: &Request<impl Body>, limit: usize) -> bool {
        // A WebSocket can send any amount.
        match request
            .body()
            .size_hint()
            .exact()
            .filter(|_| !request.headers().contains_key(UPGRADE))
        {
            Some(bytes) if bytes <= SMALL_BODY_MAX => false,
            Some(bytes) if bytes <= LARGE_BODY_MAX => {
                self.permit.get_or_init(|| self.acquire(limit)).is_none()
            }
            _ => true,
        }
    }

    fn acquire(&self, limit: usize) -> Option<Permit> {
        let held = self.permits.fetch_add(1, Ordering::Relaxed);
        let permit = Permit(self.permits);
        (held < limit / LIMIT_PER_PERMIT).then_some(permit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_auto_tuned_receive_buffers_is_limited() {
        static HELD: AtomicUsize = AtomicUsize::new(0);
        let connect = || ReceiveBuffer { permits: &HELD, permit: OnceCell::new() };
        let is_fixed = |buffer: &ReceiveBuffer, bytes| {
            buffer.must_be_fixed(&Request::new(" ".repeat(bytes)), 32 << 20)
        };
        let small = connect();
        let senders = [connect(), connect(), connect()];
        for _ in 0..2 {
            assert!(!is_fixed(&small, 100));
            assert_eq!(
                senders.each_ref().map(|sender| is_fixed(sender, 1 << 20)),
                [false, false, true]
            );
        }
        drop(senders);
        assert!(!is_fixed(&small, 1 << 20) && is_fixed(&small, 5 << 20));
        let upgrade = Request::builder().header(UPGRADE, "websocket").body(String::new()).unwrap();
        assert!(connect().must_be_fixed(&upgrade, 32 << 20));
    }
}
