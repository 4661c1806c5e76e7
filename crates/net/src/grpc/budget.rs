//! Limits the memory of all large messages that arrive or wait for an answer.
//!
//! HTTP/2 limits the bytes that wait unread, but not those that the server has read. Each stream can hold a nearly
//! complete message, and each complete message waits for its turn. Without this limit, a client with many streams could
//! use up all memory. Small messages, which come in one piece, are not counted.
//!
//! The last part of the budget is for connections that hold little. So a refusal goes to the client that causes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tonic::Status;

use crate::origin::{ConnectionMemory, Origin};

/// Bytes of all requests of the process.
static TAKEN: AtomicUsize = AtomicUsize::new(0);

/// The budget is enough for at least so many of the largest messages on each thread. In JSON, one message needs more
/// than two of them.
const MESSAGES_MIN: usize = 4;
/// This part of the budget is only for connections that hold less than [`OWN_PART`] of it.
const LAST_PART: usize = 8;
const OWN_PART: usize = 32;

/// The budget of a server with `threads` network threads, if a message may have `limit` bytes.
pub fn share(threads: usize, limit: usize) -> usize {
    etched_budgets::get().requests.max(limit.saturating_mul(MESSAGES_MIN * threads.max(1)))
}

/// A part of the budget, until this is dropped.
#[derive(Debug, Default)]
pub struct MemoryPermit {
    bytes: usize,
    /// None outside of a unary call.
    connection: Option<Arc<ConnectionMemory>>,
}

impl MemoryPermit {
    /// Raises the part to `bytes`, if that is more than before. Only received bytes count, so a client cannot reserve
    /// memory by announcing a length.
    ///
    /// # Errors
    /// The status of a call that would exceed `budget`.
    pub fn grow_to(&mut self, bytes: usize, budget: usize) -> Result<(), Status> {
        if self.bytes == 0 {
            self.connection = Origin::try_current().map(|origin| origin.memory);
        }
        let more = bytes.saturating_sub(self.bytes);
        let of_connection = self.connection.as_ref().map(|connection| &connection.requests);
        let own = of_connection.map_or(self.bytes, |own| own.load(Ordering::Relaxed));
        if !fits(TAKEN.load(Ordering::Relaxed) + more, own + more, budget) {
            return Err(Status::resource_exhausted("etcdserver: too many requests"));
        }
        for count in of_connection.into_iter().chain([&TAKEN]) {
            count.fetch_add(more, Ordering::Relaxed);
        }
        self.bytes += more;
        Ok(())
    }
}

/// Whether all requests may have `taken` bytes, if `own` of them are those of the connection that asks.
const fn fits(taken: usize, own: usize, budget: usize) -> bool {
    taken <= if own <= budget / OWN_PART { budget } else { budget - budget / LAST_PART }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        if self.bytes > 0 {
            let of_connection = self.connection.as_ref().map(|connection| &connection.requests);
            for count in of_connection.into_iter().chain([&TAKEN]) {
                count.fetch_sub(self.bytes, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::origin::Origins;

    #[test]
    fn the_largest_message_fits_however_large_it_may_be() {
        let limit = 1 << 30;
        assert!(fits(3 * limit, 3 * limit, share(1, limit)));
        assert_eq!(share(2, 2 << 20), etched_budgets::get().requests);
    }

    #[test]
    fn a_connection_that_holds_much_is_refused_before_the_others() {
        assert!(fits(56, 56, 64) && !fits(57, 57, 64));
        assert!(fits(64, 2, 64) && !fits(65, 2, 64));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_connection_holds_its_requests_until_they_end() {
        let origin = Origins::default().anonymous();
        let held = || origin.memory.requests.load(Ordering::Relaxed);
        let mut permit = MemoryPermit::default();
        origin.clone().scope(async { permit.grow_to(20, usize::MAX) }).await.expect("it fits");
        permit.grow_to(60, usize::MAX).expect("it fits");
        let refused = permit.grow_to(101, 100).expect_err("it does not fit");
        assert_eq!((refused.code(), held()), (tonic::Code::ResourceExhausted, 60));
        drop(permit);
        assert_eq!(held(), 0);
    }
}
