//! Limits the memory of all large messages that arrive or wait for an answer.
//!
//! HTTP/2 limits the bytes that wait unread, but not those that the server has read. Each stream can hold a nearly
//! complete message, and each complete message waits for the raft thread. Without this limit, a client with many
//! streams could use up all memory. Small messages, which come in one piece, are not counted.

use std::cell::Cell;

use tonic::Status;

/// Bytes of all network threads together, unless `--max-request-bytes` needs more.
const TOTAL: usize = 512 << 20;

thread_local! {
    /// Bytes of this network thread; a call stays on its thread.
    static TAKEN: Cell<usize> = const { Cell::new(0) };
}

/// A share is enough for at least so many of the largest messages. In JSON, one message needs more than two of them.
const MESSAGES_MIN: usize = 4;

/// The share of one of `threads` network threads, if a message may have `limit` bytes.
pub fn share(threads: usize, limit: usize) -> usize {
    (TOTAL / threads.max(1)).max(limit.saturating_mul(MESSAGES_MIN))
}

/// A part of the budget, until this is dropped. It belongs to the thread that took it.
#[derive(Debug, Default)]
pub struct MemoryPermit(usize);

impl MemoryPermit {
    /// Raises the part to `bytes`, if that is more than before. Only received bytes count, so a client cannot reserve
    /// memory by announcing a length.
    ///
    /// # Errors
    /// The status of a call that would exceed `share`.
    pub(crate) fn grow_to(&mut self, bytes: usize, share: usize) -> Result<(), Status> {
        let more = bytes.saturating_sub(self.0);
        let taken = TAKEN.get() + more;
        if taken > share {
            return Err(Status::resource_exhausted("etcdserver: too many requests"));
        }
        TAKEN.set(taken);
        self.0 += more;
        Ok(())
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        TAKEN.set(TAKEN.get().saturating_sub(self.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_message_fits_however_many_threads_there_are() {
        let limit = 32 << 20;
        MemoryPermit::default().grow_to(3 * limit, share(64, limit)).expect("it is allowed");
        assert_eq!(share(2, 2 << 20), TOTAL / 2);
    }

    #[test]
    fn what_does_not_fit_is_refused_until_something_ends() {
        let (mut first, mut second) = (MemoryPermit::default(), MemoryPermit::default());
        first.grow_to(20, 100).expect("room");
        first.grow_to(60, 100).expect("room");
        second.grow_to(40, 100).expect("room");
        let refused = second.grow_to(41, 100).expect_err("no room");
        assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
        drop(first);
        second.grow_to(100, 100).expect("room again");
        drop(second);
        assert_eq!(TAKEN.get(), 0);
    }
}
