//! Reads the messages of a client, and limits the memory of all messages that have only partly arrived.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use bytes::Bytes;
use etched_net::grpc::MessageReader;
use tonic::Status;

/// A call whose incomplete message would pass this sum fails with `too many requests`.
const ARRIVING_BYTES_MAX: usize = 512 << 20;
/// This many bytes of each message are exempt from the limit, so that small requests always work.
const FREE_BYTES: usize = 8 << 10;

/// The bytes of all partly received messages. It is a static because a process has only one proxy.
static ARRIVING: AtomicUsize = AtomicUsize::new(0);

/// The messages of one call.
pub(super) struct Requests {
    reader: MessageReader,
    held: Held,
}

impl Requests {
    pub(super) const fn new(reader: MessageReader) -> Self {
        Self { reader, held: Held(0) }
    }

    /// See [`MessageReader::next`].
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let held = &mut self.held;
        let message =
            self.reader.next_within(|_, arrival| Poll::Ready(held.grow_to(arrival.received))).await;
        self.held = Held(0);
        message
    }

    /// See [`MessageReader::pause`].
    pub(super) fn pause(&self) {
        self.reader.pause();
    }
}

/// The part of [`ARRIVING`] that one message has.
struct Held(usize);

impl Held {
    fn grow_to(&mut self, received: usize) -> Result<(), Status> {
        let more = received.saturating_sub(FREE_BYTES + self.0);
        self.0 += more;
        if more > 0 && ARRIVING.fetch_add(more, Ordering::Relaxed) + more > ARRIVING_BYTES_MAX {
            return Err(Status::resource_exhausted("etcdserver: too many requests"));
        }
        Ok(())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        ARRIVING.fetch_sub(self.0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_messages_are_refused_and_only_while_others_hold_the_memory() {
        let mut first = Held(0);
        first.grow_to(FREE_BYTES + ARRIVING_BYTES_MAX).unwrap();
        assert!(Held(0).grow_to(FREE_BYTES).is_ok() && Held(0).grow_to(FREE_BYTES + 1).is_err());
        drop(first);
        assert!(Held(0).grow_to(ARRIVING_BYTES_MAX).is_ok());
    }
}
