//! Implements `etcdserverpb.Maintenance.Snapshot`.
//!
//! ```text
//! thread: open a view, compute size, encode ──messages──> task: send at client's pace, or time out ──> HTTP/2 stream
//! ```

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_datadir::snapshot;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb as pb;
use etched_storage::View;
use http::{Request, Response};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tonic::Status;

use crate::state::{Api, Frontend, snapshots_max};
use crate::v3rpc::call::Call;
use etched_net::budget::Charge;
use etched_net::grpc::{self, Body, ChunkSource, GrpcRequestBody, Method, push_frame};

/// Messages are batched into chunks of this many bytes, to avoid a thread wake-up per message.
const CHUNK_BYTES: usize = 256 << 10;
/// The memory of a chunk, including the message that fills it.
const CHUNK_CAPACITY: usize = CHUNK_BYTES + CHUNK_BYTES / 4;
/// Maximum number of chunks queued for the client.
const CHANNEL_CAPACITY: usize = 2;
/// Maximum memory for computing a snapshot's size from the key index. If the database has too many records for this
/// limit, it is read twice instead: first to compute the size, and then to send the data.
const MEASURING_BYTES_MAX: usize = 64 << 20;
/// Computing a snapshot's size may use at most the memory limit divided by this number. Snapshots that start while
/// another one is running share a second budget of the same size.
const MEASURING_MEMORY_DIVISOR: usize = 16;
/// How long a client may go without reading. The database file cannot reuse pages during a snapshot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The total time for which a client may stall the snapshot. Each chunk that the client reads refills this budget (see
/// [`REFILL_BYTES_PER_SECOND`]), up to this maximum. After the budget is used up, the snapshot is aborted once free
/// disk space has shrunk by a quarter since the snapshot began.
const STALL_BUDGET: Duration = Duration::from_secs(15 * 60);
/// Reading this many bytes adds one second to the stall budget. This rate is a third of the speed of a 100 Mbit/s link.
const REFILL_BYTES_PER_SECOND: u64 = 4 << 20;

/// A chunk of framed messages, and the number of messages in it.
type Messages = Result<(Bytes, u64), Status>;

/// An empty chunk marks the successful end.
const END: (Bytes, u64) = (Bytes::new(), 0);

pub(crate) async fn snapshot(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> Response<Body> {
    let open = async {
        let _: pb::SnapshotRequest = call.read_single_message(request).await?;
        call.frontend.across_restarts(|api| open(api, &credentials)).await?
    };
    let (api, view, permit) = match call.with_deadline(open).await {
        Ok(opened) => opened,
        Err(status) => return call.finish(Err(status)),
    };
    let Call { frontend, connection, encoding, deadline, guard, .. } = call;
    // The permit bounds the chunks in the channel too, so it lasts until both of its ends are done.
    let permit = Arc::new(permit);
    let thread_permit = Arc::clone(&permit);
    let (sender, chunks) = mpsc::channel(CHANNEL_CAPACITY);
    let thread_api = Arc::clone(&api);
    let is_only_snapshot = api.snapshots.available_permits() == snapshots_max(api.budgets) - 1;
    let work = move || {
        let _permit = thread_permit;
        if let Err(status) = send(&thread_api.member, &view, is_only_snapshot, &sender) {
            // The client may have disconnected.
            let _ = sender.blocking_send(Err(status));
        }
    };
    if let Err(error) = std::thread::Builder::new().name("snapshot".to_owned()).spawn(work) {
        let status = Status::unknown(error.to_string());
        guard.finish(status.code());
        return grpc::error(&status);
    }
    let (out, parts) = mpsc::channel(1);
    let member = Arc::clone(&api.member);
    let free = api.member.space.recent_available_bytes();
    let costs_space = move || member.space.recent_available_bytes() < free - free / 4;
    tokio::task::spawn_local(async move {
        forward_chunks(chunks, out, costs_space).await;
        drop(permit);
    });
    let mut charge = connection.account.queue();
    charge.resize(3 * CHUNK_CAPACITY);
    guard.stream(
        SnapshotStream { frontend, parts, ended: false, _charge: charge },
        encoding,
        deadline,
    )
}

/// Opens a view of the database that contains all acknowledged writes.
async fn open(
    api: Arc<Api>,
    credentials: &Credentials,
) -> Result<(Arc<Api>, Arc<View>, OwnedSemaphorePermit), Status> {
    super::maintenance::require_root(&api.member, credentials).await?;
    let permit = Arc::clone(&api.snapshots).acquire_owned().await;
    let permit = permit.map_err(|_| Error::Stopped)?;
    super::commit::commit(&api.member.config, &api.member.backlog, &api.member.space).await?;
    let view = api.member.store.view();
    Ok((api, view, permit))
}

/// Produces the messages. Runs on a dedicated thread, at normal priority: the database file grows for as long as the view
/// is open, and a busy host would keep a low-priority thread waiting.
fn send(
    member: &MemberState,
    view: &View,
    is_only_snapshot: bool,
    sender: &mpsc::Sender<Messages>,
) -> Result<(), Status> {
    let started = Instant::now();
    let version = member.cluster.storage_version();
    tracing::info!(storage_version = version, "sending database snapshot to client");
    let empty = || BytesMut::with_capacity(CHUNK_CAPACITY);
    let mut chunk = empty();
    let mut messages = 0;
    let broken_pipe = |_| io::Error::from(io::ErrorKind::BrokenPipe);
    let shares = if is_only_snapshot { 1 } else { snapshots_max(member.raft.budgets) };
    let memory_max = member.raft.budgets.limit.map_or(MEASURING_BYTES_MAX, |limit| {
        MEASURING_BYTES_MAX.min(limit / MEASURING_MEMORY_DIVISOR / shares)
    });
    let written = snapshot::write_with_index(view, &member.reader, memory_max, |part| {
        let remaining_bytes = part.remaining;
        let blob = part.bytes;
        let version = version.clone();
        push_frame(
            &pb::SnapshotResponse { header: None, remaining_bytes, blob, version },
            &mut chunk,
        );
        messages += 1;
        if chunk.len() >= CHUNK_BYTES {
            let full_chunk = std::mem::replace(&mut chunk, empty()).freeze();
            return sender
                .blocking_send(Ok((full_chunk, std::mem::take(&mut messages))))
                .map_err(broken_pipe);
        }
        Ok(())
    });
    let total = written.map_err(|error| Status::unknown(error.to_string()))?;
    for chunk in [(chunk.freeze(), messages), END] {
        sender.blocking_send(Ok(chunk)).map_err(|_| Error::Stopped)?;
    }
    member.metrics.backend_snapshot.observe(started.elapsed().as_secs_f64());
    tracing::info!(
        total_bytes = total,
        took = ?started.elapsed(),
        storage_version = version,
        "successfully sent database snapshot to client"
    );
    Ok(())
}

/// Forwards chunks to the client, and gives up if the client reads so slowly that the snapshot ties up too much disk
/// space. The producer thread then stops, because its channel is closed. During shutdown, forwarding continues for as
/// long as other requests may run. Only time spent waiting for the client counts as a stall, not time spent producing
/// chunks.
async fn forward_chunks(
    mut chunks: mpsc::Receiver<Messages>,
    sender: mpsc::Sender<Messages>,
    costs_space: impl Fn() -> bool,
) {
    let forward = async {
        let mut stall_budget = STALL_BUDGET;
        while let Some(chunk) = chunks.recv().await {
            let bytes = chunk.as_ref().map_or(0, |(bytes, _)| bytes.len() as u64);
            let send_started = tokio::time::Instant::now();
            let limit = if stall_budget < IDLE_TIMEOUT && costs_space() {
                stall_budget
            } else {
                IDLE_TIMEOUT
            };
            match tokio::time::timeout(limit, sender.send(chunk)).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                Err(_) => {
                    tracing::warn!(
                        "a client is reading a snapshot too slowly; aborting the snapshot"
                    );
                    return;
                }
            }
            let earned = Duration::from_micros(bytes * 1_000_000 / REFILL_BYTES_PER_SECOND);
            stall_budget =
                (stall_budget.saturating_sub(send_started.elapsed()) + earned).min(STALL_BUDGET);
        }
    };
    tokio::select! {
        () = forward => {}
        () = sender.closed() => {}
    }
}

/// The response body. If the channel closes before [`END`] arrives, the stream ends with an error.
struct SnapshotStream {
    frontend: Arc<Frontend>,
    parts: mpsc::Receiver<Messages>,
    ended: bool,
    /// Counts the chunks that outlast the permit: one in `parts`, and two in the connection.
    _charge: Charge,
}

impl SnapshotStream {
    fn end(&mut self, status: Option<Status>) -> Poll<Option<Result<Bytes, Status>>> {
        self.ended = true;
        Poll::Ready(status.map(Err))
    }
}

impl ChunkSource for SnapshotStream {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        match std::task::ready!(self.parts.poll_recv(cx)) {
            Some(Ok((_, 0))) => self.end(None),
            Some(Ok((chunk, messages))) => {
                self.frontend.record_sent(Method::Snapshot, messages, chunk.len());
                Poll::Ready(Some(Ok(chunk)))
            }
            Some(Err(status)) => self.end(Some(status)),
            None => self.end(Some(Error::Stopped.into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::LocalSet;

    use super::*;

    /// The number of chunks in 8 GiB.
    const TOTAL_CHUNKS: usize = (8 << 30) / CHUNK_BYTES;

    /// Returns how many chunks a client receives if it reads one after each `pause`, and how long that takes.
    async fn download(pause: impl Fn(usize) -> Duration) -> (usize, Duration) {
        download_with(true, pause).await
    }

    async fn download_with(
        costs_space: bool,
        pause: impl Fn(usize) -> Duration,
    ) -> (usize, Duration) {
        let (source, chunks) = mpsc::channel(CHANNEL_CAPACITY);
        let (sender, mut parts) = mpsc::channel(1);
        let chunk = Bytes::from(vec![0; CHUNK_BYTES]);
        tokio::task::spawn_local(forward_chunks(chunks, sender, move || costs_space));
        tokio::task::spawn_local(async move {
            for _ in 0..TOTAL_CHUNKS {
                if source.send(Ok((chunk.clone(), 8))).await.is_err() {
                    break;
                }
            }
        });
        let began = tokio::time::Instant::now();
        let mut count = 0;
        while parts.recv().await.is_some() {
            count += 1;
            tokio::time::sleep(pause(count)).await;
        }
        (count, began.elapsed())
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn client_that_reads_too_slowly_is_disconnected() {
        let local = LocalSet::new();
        let rare_reads = local.run_until(download(|_| IDLE_TIMEOUT - Duration::from_secs(1)));
        let (count, elapsed) = rare_reads.await;
        assert!(
            count < 20 && elapsed < STALL_BUDGET + 3 * IDLE_TIMEOUT,
            "{count} chunks in {elapsed:?}"
        );
        let slow = local.run_until(download(|_| Duration::from_millis(500)));
        let (count, elapsed) = slow.await;
        assert!(
            count < TOTAL_CHUNKS && elapsed < STALL_BUDGET * 5 / 4,
            "{count} chunks in {elapsed:?}"
        );
        // A client that has already read a lot of data.
        let late = local.run_until(download(|count| {
            if count < TOTAL_CHUNKS / 2 { Duration::ZERO } else { IDLE_TIMEOUT / 2 }
        }));
        let (count, elapsed) = late.await;
        assert!(
            count < TOTAL_CHUNKS && elapsed < STALL_BUDGET + 3 * IDLE_TIMEOUT,
            "{count} chunks in {elapsed:?}"
        );
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn client_on_a_slow_link_receives_the_whole_snapshot() {
        let local = LocalSet::new();
        // Clients that average 10 MB/s, either evenly or in bursts with long pauses.
        let steady = local.run_until(download(|_| Duration::from_millis(26)));
        assert_eq!(steady.await.0, TOTAL_CHUNKS);
        let burst =
            |count| if count % 1500 == 0 { Duration::from_secs(39) } else { Duration::ZERO };
        assert_eq!(local.run_until(download(burst)).await.0, TOTAL_CHUNKS);
        // While the disk has space, 250 kB/s is enough. A client that stops reading is still cut off.
        assert_eq!(
            local.run_until(download_with(false, |_| Duration::from_secs(1))).await.0,
            TOTAL_CHUNKS
        );
        assert!(local.run_until(download_with(false, |_| 2 * IDLE_TIMEOUT)).await.0 < 5);
    }
}
