//! Sends large answers to Range, within one memory limit for all of them.
//!
//! ```text
//! length known ──> share of the budget, in order ──> window read beside ──block by block──> HTTP/2 stream
//!                       ^                                                   (as fast as the client takes)
//!                       └────────── next window, or the same one again ───────────┘
//! ```
//! An answer in key order is never in memory as a whole, unless its records are scattered in storage (see
//! `etched_mvcc`). Then one answer at a time may have a window with nearly all of it. In all cases, the memory of all
//! answers above [`LARGE_BYTES`] is at most `WINDOWS_BYTES` and [`WHOLE_BYTES`], and the memory of one request that
//! is not in key order.
//!
//! A client loses its window if it has had it for `HOLD`, has read nothing for a [`TICK`], and others wait. When it
//! continues, the window is read again as soon as there is memory. An answer that is not in key order cannot be read in
//! parts, so it ends with an error then. An old revision is kept for [`PIN`]. After that, a compaction above it ends
//! the answer with an error. Then the message is shorter than its announced length, so no client takes it for an
//! answer.

use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use etched_apply::error::Error;
use etched_mvcc::{LargeRange, Window};
use etched_proto::raw::{RangeReply, Wire};
use tokio::sync::mpsc;
use tonic::Status;

use super::blocking::on_read_pool;
use super::reply::check_length;
use crate::grpc::{ChunkSource, Framed, GzipMessage, PREFIX};
use crate::state::Api;
use crate::state::large_answers::{LargeAnswers, MemoryPool, Share, UNIT};

/// Larger answers use the memory budget.
pub(crate) const LARGE_BYTES: usize = 1 << 20;
/// Size of a window, if its records are close together in storage.
const WINDOW_BYTES: usize = 8 << 20;
/// Size of a window with scattered records. There is one such window at a time.
const WHOLE_BYTES: usize = 224 << 20;
/// Bytes of a piece, for an answer that is in memory as a whole.
const SLICE: usize = 256 << 10;
/// How long an answer can delay a compaction.
const PIN: Duration = Duration::from_secs(60);
/// Time between two checks of a client that reads nothing.
const TICK: Duration =
    Duration::from_millis(if cfg!(any(test, feature = "testing")) { 5 } else { 1000 });

/// Answers a range window by window. `revision` is for the header.
///
/// # Errors
/// The first window cannot be read, or the answer is larger than a message may be.
pub(super) async fn by_windows(
    shared: Arc<Api>,
    range: LargeRange,
    revision: i64,
) -> Result<Framed, Status> {
    let head = RangeReply { header: Some(shared.header(revision)), ..RangeReply::default() };
    let tail = range.head();
    let length = head.wire_len() + range.bytes() + tail.wire_len();
    check_length(length)?;
    let mut start = BytesMut::with_capacity(64);
    start.put_u8(0);
    start.put_u32(length as u32);
    head.write(&mut start);
    let mut end = BytesMut::with_capacity(16);
    tail.write(&mut end);
    let began = Instant::now();
    let mut answer = ByWindows { shared, range: Arc::new(range), scattered: false, began };
    sent_by(|to| async move { answer.send(&to, start.freeze(), end.freeze()).await }).await
}

/// Sends the framed message that `make` makes. Waits for its turn first, because the whole message is in memory.
///
/// # Errors
/// Those of `make`.
pub(super) async fn as_a_whole(
    shared: Arc<Api>,
    make: impl FnOnce(&Api) -> Result<Bytes, Status> + Send + 'static,
) -> Result<Framed, Status> {
    sent_by(|to| async move {
        let (mut answer, share) = hold(&shared, make).await?;
        let slices = || {
            // A copy: a piece that the client does not take must not keep the whole answer.
            let slice = Bytes::copy_from_slice(&answer[..answer.len().min(SLICE)]);
            answer.advance(slice.len());
            (!slice.is_empty()).then_some(slice)
        };
        send_held(&to, Some(&share), slices).await
    })
    .await
}

/// Runs `make` when there is memory for a whole answer. Also returns the share of the memory, to keep until the answer
/// is sent.
///
/// # Errors
/// Those of `make`.
pub(super) async fn hold<T: Send + 'static>(
    shared: &Arc<Api>,
    make: impl FnOnce(&Api) -> Result<T, Status> + Send + 'static,
) -> Result<(T, Share), Status> {
    let share = shared.large.whole.share(1).await;
    let maker = Arc::clone(shared);
    on_read_pool(move || Ok((make(&maker)?, share.filled()))).await
}

/// Sends all `pieces` of an answer that is in memory. Small answers have no share.
///
/// # Errors
/// The client has left, or reads too slowly while others wait.
pub(super) async fn send_held(
    to: &Blocks,
    share: Option<&Share>,
    mut pieces: impl FnMut() -> Option<Bytes>,
) -> Result<(), Status> {
    while let Some(piece) = pieces() {
        let Some(permit) = room(to, share, || {}).await? else {
            return Err(Status::unavailable(
                "etched: the client takes its large answer too slowly while others wait",
            ));
        };
        permit.send(Ok(piece));
    }
    Ok(())
}

pub(super) type Blocks = mpsc::Sender<Result<Bytes, Status>>;

/// Makes a message from the pieces that `sending` sends. An error before the first piece becomes the status of the
/// call. A later error cuts the message short. Ends when the client leaves.
async fn sent_by<F>(sending: impl FnOnce(Blocks) -> F) -> Result<Framed, Status>
where
    F: Future<Output = Result<(), Status>> + 'static,
{
    let (to, mut pieces) = mpsc::channel(1);
    let sending = sending(to.clone());
    tokio::task::spawn_local(async move {
        tokio::select! {
            sent = sending => if let Err(status) = sent {
                // The client may be gone.
                let _ = to.send(Err(status)).await;
            },
            () = to.closed() => {}
        }
    });
    match pieces.recv().await {
        Some(first) => first.map(|first| Framed::pieces(first, |left| Pieces { pieces, left })),
        None => Err(Error::Stopped.into()),
    }
}

/// The pieces of a message after the first.
struct Pieces {
    pieces: mpsc::Receiver<Result<Bytes, Status>>,
    /// Bytes that are not sent yet. If the stream ends before, it ends with an error.
    left: usize,
}

impl ChunkSource for Pieces {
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

struct ByWindows {
    shared: Arc<Api>,
    range: Arc<LargeRange>,
    /// Whether a window has shown that the records are scattered.
    scattered: bool,
    began: Instant,
}

impl ByWindows {
    async fn send(&mut self, to: &Blocks, start: Bytes, end: Bytes) -> Result<(), Status> {
        let shared = Arc::clone(&self.shared);
        let (mut start, mut sent) = (Some(start), 0);
        while !self.range.is_done() {
            let (mut window, share) = self.read(&shared.large).await?;
            if let Some(start) = start.take() {
                to.send(Ok(start)).await.map_err(|_| gone())?;
            }
            let blocks = std::mem::take(&mut window.blocks);
            let all = blocks.len();
            for block in blocks.into_iter().skip(sent) {
                let Some(permit) = self.room(to, Some(&share)).await? else { break };
                permit.send(Ok(block));
                sent += 1;
            }
            drop(share);
            if sent == all {
                self.range_mut().pass(&window);
                sent = 0;
            } else {
                // The window is read again only when the client continues to read.
                self.room(to, None).await?;
            }
        }
        to.send(Ok(end)).await.map_err(|_| gone())
    }

    /// Reads the next window. Also returns its share of the memory.
    async fn read(&mut self, budget: &LargeAnswers) -> Result<(Window, Share), Status> {
        if !self.scattered {
            let bytes = self.range.bytes().min(WINDOW_BYTES);
            let share = self.share(&budget.windows, bytes.div_ceil(UNIT)).await;
            // A larger window would not help for such a small answer.
            let whole = self.range.bytes() <= WINDOW_BYTES;
            if let (Some(window), share) = self.window(WINDOW_BYTES, whole, share).await? {
                return Ok((window, share));
            }
            self.scattered = true;
        }
        let share = self.share(&budget.whole, 1).await;
        let (window, share) = self.window(WHOLE_BYTES, true, share).await?;
        Ok((window.expect("scattered windows were asked for"), share))
    }

    /// Waits for a share of the memory. The revision is not kept longer during this wait than for a slow client.
    async fn share(&mut self, room: &MemoryPool, units: usize) -> Share {
        let mut share = pin!(room.share(units));
        loop {
            self.unpin_in_time();
            if let Ok(share) = tokio::time::timeout(TICK, share.as_mut()).await {
                return share;
            }
        }
    }

    async fn window(
        &self,
        bytes: usize,
        scattered: bool,
        share: Share,
    ) -> Result<(Option<Window>, Share), Status> {
        let (shared, range) = (Arc::clone(&self.shared), Arc::clone(&self.range));
        on_read_pool(move || {
            let window = range.window(bytes, scattered).map_err(|error| shared.failed(&error))?;
            // Dropped before the answer is returned, because the caller expects to be its only owner.
            drop(range);
            Ok((window, share.filled()))
        })
        .await
    }

    fn unpin_in_time(&mut self) {
        if self.began.elapsed() >= PIN {
            self.range_mut().unpin();
        }
    }

    async fn room<'t>(
        &mut self,
        to: &'t Blocks,
        share: Option<&Share>,
    ) -> Result<Option<Permit<'t>>, Status> {
        room(to, share, || self.unpin_in_time()).await
    }

    fn range_mut(&mut self) -> &mut LargeRange {
        Arc::get_mut(&mut self.range).expect("nobody reads while a window is sent")
    }
}

type Permit<'t> = mpsc::Permit<'t, Result<Bytes, Status>>;

/// Waits until the client takes the next piece, and calls `tick` from time to time. None if the share has to be given
/// up first.
async fn room<'t>(
    to: &'t Blocks,
    share: Option<&Share>,
    mut tick: impl FnMut(),
) -> Result<Option<Permit<'t>>, Status> {
    let mut reserve = pin!(to.reserve());
    loop {
        tick();
        // A client that is ready keeps its window, even if it was slow before.
        match tokio::time::timeout(TICK, reserve.as_mut()).await {
            Ok(permit) => return permit.map(Some).map_err(|_| gone()),
            Err(_) if share.is_some_and(Share::is_due) => return Ok(None),
            Err(_) => {}
        }
    }
}

fn gone() -> Status {
    Status::cancelled("context canceled")
}

/// Compresses a message piece by piece, on the read pool.
///
/// # Errors
/// The error of the source. Nothing of the message has been sent then.
pub(super) async fn gzip(message: Framed) -> Result<Framed, Status> {
    let (first, mut rest) = message.into_parts();
    let mut gzip = GzipMessage::default().push(&first[PREFIX..])?;
    while let Some(source) = &mut rest {
        let piece = std::future::poll_fn(|cx| source.as_mut().poll_chunk(cx)).await;
        let Some(piece) = piece.transpose()? else { break };
        gzip = on_read_pool(move || gzip.push(&piece)).await?;
    }
    gzip.finish()
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::sync::atomic::Ordering;

    use tokio::task::LocalSet;

    use super::*;
    use crate::state::large_answers::MemoryPool;

    fn run(test: impl Future<Output = ()>) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        LocalSet::new().block_on(&runtime.expect("a runtime"), test);
    }

    /// Whether a share is to be had now.
    async fn is_free(mut share: Pin<&mut impl Future>) -> bool {
        poll_fn(|cx| Poll::Ready(share.as_mut().poll(cx).is_ready())).await
    }

    fn prefix(length: u8) -> Bytes {
        vec![0, 0, 0, 0, length].into()
    }

    async fn next(source: &mut Pin<Box<dyn ChunkSource>>) -> Option<Result<Bytes, Status>> {
        poll_fn(|cx| source.as_mut().poll_chunk(cx)).await
    }

    #[test]
    fn shares_are_given_in_order_and_one_who_goes_away_is_passed_over() {
        run(async {
            let room = MemoryPool::new(8);
            let all = room.share(8).await;
            let mut first = Box::pin(room.share(5));
            let mut second = pin!(room.share(8));
            assert!(!is_free(first.as_mut()).await);
            assert!(!is_free(second.as_mut()).await);
            drop(first);
            assert!(!is_free(second.as_mut()).await);
            drop(all);
            assert!(is_free(second.as_mut()).await);
            assert_eq!(room.waiting.load(Ordering::Relaxed), 0);
        });
    }

    #[test]
    fn who_does_not_read_gives_its_share_up_when_another_waits() {
        run(async {
            let (rooms, (to, mut from)) = (MemoryPool::new(1), mpsc::channel(1));
            let share = rooms.share(1).await;
            let mut other = pin!(rooms.share(1));
            assert!(!is_free(other.as_mut()).await);
            let permit = room(&to, Some(&share), || {}).await.expect("a client");
            permit.expect("a client that is ready is served").send(Ok(prefix(0)));
            assert!(room(&to, Some(&share), || {}).await.expect("a client").is_none());
            drop(share);
            assert!(is_free(other.as_mut()).await);
            from.recv().await.expect("sent before").expect("a piece");
            drop(from);
            assert!(room(&to, None, || {}).await.is_err(), "the client has gone");
        });
    }

    #[test]
    fn a_message_that_ends_too_soon_is_an_error() {
        run(async {
            let answer = sent_by(|to| async move {
                to.send(Ok(prefix(3))).await.map_err(|_| gone())?;
                to.send(Ok(Bytes::from_static(&[1, 2]))).await.map_err(|_| gone())
            });
            let (_, rest) = answer.await.expect("it begins well").into_parts();
            let mut rest = rest.expect("more to come");
            assert_eq!(next(&mut rest).await.expect("two bytes").expect("two bytes").len(), 2);
            assert!(next(&mut rest).await.expect("not the end").is_err());
            let refused = sent_by(|_| async { Err(Status::data_loss("broken")) }).await;
            assert_eq!(refused.err().map(|status| status.code()), Some(tonic::Code::DataLoss));
        });
    }

    #[test]
    fn what_sends_ends_with_the_client() {
        run(async {
            let alive = Arc::new(());
            let held = Arc::clone(&alive);
            let answer = sent_by(|to| async move {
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
