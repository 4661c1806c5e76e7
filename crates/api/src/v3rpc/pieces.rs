//! Sends an answer piece by piece, from a task of its own and as fast as the client takes it.

use std::future::Future;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use tokio::sync::mpsc;
use tonic::Status;

use crate::state::large_answers::Share;
use etched_net::grpc::{ChunkSource, Framed};
use etched_net::origin::Origin;

/// Time between two checks of a client that reads nothing.
pub(super) const TICK: Duration = Duration::from_millis(100);

pub(super) type Sender = mpsc::Sender<Result<Bytes, Status>>;
pub(super) type Receiver = mpsc::Receiver<Result<Bytes, Status>>;
pub(super) type Permit<'t> = mpsc::Permit<'t, Result<Bytes, Status>>;

/// Runs `sending` as a part of this call, until the client leaves. Its error comes after its pieces.
pub(super) fn spawn<F>(sending: impl FnOnce(Sender) -> F) -> Receiver
where
    F: Future<Output = Result<(), Status>> + 'static,
{
    let (to, pieces) = mpsc::channel(1);
    let sending = Origin::current().scope(sending(to.clone()));
    tokio::task::spawn_local(async move {
        tokio::select! {
            sent = sending => if let Err(status) = sent {
                // The client may be gone.
                let _ = to.send(Err(status)).await;
            },
            () = to.closed() => {}
        }
    });
    pieces
}

/// Makes a message from the pieces that `sending` sends. An error before the first piece becomes the status of the
/// call. A later error cuts the message short. Then it is shorter than its announced length, so no client takes it for
/// an answer.
pub(super) async fn message<F>(sending: impl FnOnce(Sender) -> F) -> Result<Framed, Status>
where
    F: Future<Output = Result<(), Status>> + 'static,
{
    let mut pieces = spawn(sending);
    match pieces.recv().await {
        Some(first) => first.map(|first| Framed::pieces(first, |left| Rest { pieces, left })),
        None => Err(Error::Stopped.into()),
    }
}

/// The pieces of a message after the first.
struct Rest {
    pieces: Receiver,
    /// Bytes that are not sent yet. If the stream ends before, it ends with an error.
    left: usize,
}

impl ChunkSource for Rest {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }
        let piece = std::task::ready!(self.pieces.poll_recv(cx));
        let piece = piece.unwrap_or_else(|| Err(Error::Stopped.into()));
        self.left = self.left.saturating_sub(piece.as_ref().map_or(0, Bytes::len));
        Poll::Ready(Some(piece))
    }
}

/// Waits until the client takes the next piece, and calls `tick` from time to time. None if the share has to be given
/// up first. That does not depend on whether the client reads: one that reads a little all the time is slow too.
pub(super) async fn next_permit<'t>(
    to: &'t Sender,
    share: Option<&Share>,
    mut tick: impl FnMut(),
) -> Result<Option<Permit<'t>>, Status> {
    let mut reserve = pin!(to.reserve());
    loop {
        tick();
        if share.is_some_and(Share::is_due) {
            return Ok(None);
        }
        if let Ok(permit) = tokio::time::timeout(TICK, reserve.as_mut()).await {
            return permit.map(Some).map_err(|_| gone());
        }
    }
}

/// The status if the client has left.
pub(super) fn gone() -> Status {
    Status::cancelled("context canceled")
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::Arc;

    use tokio::task::LocalSet;

    use super::*;
    use crate::state::large_answers::{HOLD, MemoryPool};

    fn run(test: impl Future<Output = ()>) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build();
        LocalSet::new().block_on(&runtime.expect("a runtime"), test);
    }

    fn prefix(length: u8) -> Bytes {
        vec![0, 0, 0, 0, length].into()
    }

    async fn next(source: &mut Pin<Box<dyn ChunkSource>>) -> Option<Result<Bytes, Status>> {
        poll_fn(|cx| source.as_mut().poll_chunk(cx)).await
    }

    #[test]
    fn a_slow_client_keeps_its_share_only_while_nobody_waits() {
        run(async {
            let (pool, (to, mut from)) = (MemoryPool::new(1), mpsc::channel(1));
            let share = pool.share(1).await;
            tokio::time::sleep(2 * HOLD).await;
            let permit = next_permit(&to, Some(&share), || {}).await.expect("a client");
            permit.expect("nobody waits").send(Ok(prefix(0)));
            from.recv().await.expect("sent before").expect("a piece");
            let mut other = pin!(pool.share(1));
            assert!(tokio::time::timeout(TICK, other.as_mut()).await.is_err());
            assert!(next_permit(&to, Some(&share), || {}).await.expect("a client").is_none());
            drop(share);
            other.await;
            drop(from);
            assert!(next_permit(&to, None, || {}).await.is_err(), "the client has gone");
        });
    }

    #[test]
    fn a_message_that_ends_too_soon_is_an_error() {
        run(async {
            let answer = message(|to| async move {
                to.send(Ok(prefix(3))).await.map_err(|_| gone())?;
                to.send(Ok(Bytes::from_static(&[1, 2]))).await.map_err(|_| gone())
            });
            let (_, rest) = answer.await.expect("it begins well").into_parts();
            let mut rest = rest.expect("more to come");
            assert_eq!(next(&mut rest).await.expect("two bytes").expect("two bytes").len(), 2);
            assert!(next(&mut rest).await.expect("not the end").is_err());
            let refused = message(|_| async { Err(Status::data_loss("broken")) }).await;
            assert_eq!(refused.err().map(|status| status.code()), Some(tonic::Code::DataLoss));
        });
    }

    #[test]
    fn what_sends_ends_with_the_client() {
        run(async {
            let alive = Arc::new(());
            let held = Arc::clone(&alive);
            let answer = message(|to| async move {
                let _held = held;
                to.send(Ok(prefix(9))).await.map_err(|_| gone())?;
                std::future::pending().await
            });
            drop(answer.await.expect("it begins well"));
            while Arc::strong_count(&alive) > 1 {
                tokio::task::yield_now().await;
            }
        });
    }
}
