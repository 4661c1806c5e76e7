//! Reads the messages of a client, and limits the memory of all messages that have only partly arrived.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use bytes::Bytes;
use etched_net::grpc::MessageReader;
use tonic::Status;

/// Maximum total size of partly received messages. A call that would exceed it fails with `too many requests`.
const PARTIAL_BYTES_MAX: usize = 512 << 20;
/// This many bytes of each message are exempt from the limit, so that small requests always work.
const EXEMPT_BYTES: usize = 8 << 10;

/// The bytes of all partly received messages. It is a static because a process has only one proxy.
static PARTIAL_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Reads the request messages of one call.
pub(super) struct RequestReader {
    reader: MessageReader,
    reservation: Reservation,
}

impl RequestReader {
    pub(super) const fn new(reader: MessageReader) -> Self {
        Self { reader, reservation: Reservation(0) }
    }

    /// See [`MessageReader::next`].
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let reservation = &mut self.reservation;
        let message = self
            .reader
            .next_with_capacity(|_, progress| Poll::Ready(reservation.grow_to(progress.received)))
            .await;
        self.reservation = Reservation(0);
        message
    }

    /// See [`MessageReader::pause`].
    pub(super) fn pause(&self) {
        self.reader.pause();
    }
}

/// One message's share of [`PARTIAL_BYTES`].
struct Reservation(usize);

impl Reservation {
    fn grow_to(&mut self, received: usize) -> Result<(), Status> {
        let additional = received.saturating_sub(EXEMPT_BYTES + self.0);
        self.0 += additional;
        if additional > 0
            && PARTIAL_BYTES.fetch_add(additional, Ordering::Relaxed) + additional
                > PARTIAL_BYTES_MAX
        {
            return Err(Status::resource_exhausted("etcdserver: too many requests"));
        }
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        PARTIAL_BYTES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_messages_are_rejected_while_the_memory_budget_is_used_up() {
        let mut first = Reservation(0);
        first.grow_to(EXEMPT_BYTES + PARTIAL_BYTES_MAX).unwrap();
        assert!(
            Reservation(0).grow_to(EXEMPT_BYTES).is_ok()
                && Reservation(0).grow_to(EXEMPT_BYTES + 1).is_err()
        );
        drop(first);
        assert!(Reservation(0).grow_to(PARTIAL_BYTES_MAX).is_ok());
    }
}
