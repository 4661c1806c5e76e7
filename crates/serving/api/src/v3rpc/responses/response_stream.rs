//! A streaming response whose messages come from another task.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use etched_apply::error::Error;
use etched_proto::raw::Wire;
use tokio::sync::mpsc;
use tonic::Status;

use crate::state::Frontend;
use etched_net::grpc::{ChunkSource, Method, push_frame};

/// Maximum number of chunks queued per stream. The producer waits when the queue is full.
const WAITING_MAX: usize = 1;
/// Target size of a chunk, which equals the size of one HTTP/2 frame.
const CHUNK_BYTES: usize = 16 << 10;

/// The body of the stream: chunks, and then possibly a status that ends it.
pub(crate) struct ResponseStream {
    frontend: Arc<Frontend>,
    method: Method,
    receiver: mpsc::Receiver<Result<Chunk, Status>>,
}

/// Framed messages, and their number.
#[derive(Default)]
struct Chunk {
    framed: BytesMut,
    messages: u64,
}

/// The sending half of a stream, for the task that produces the messages.
pub(crate) struct Sender {
    sender: mpsc::Sender<Result<Chunk, Status>>,
    chunk: Chunk,
}

/// The client is gone.
pub(crate) struct Disconnected;

impl ResponseStream {
    /// Creates both ends of a stream: the sender for the producing task, and the response body.
    pub(crate) fn new(frontend: Arc<Frontend>, method: Method) -> (Sender, Self) {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        let sender = Sender { sender, chunk: Chunk::default() };
        (sender, Self { frontend, method, receiver })
    }
}

impl Sender {
    /// Adds a message. It is sent with the next [`Self::flush`], or when there are enough for a chunk.
    pub(crate) async fn push(&mut self, message: &impl Wire) -> Result<(), Disconnected> {
        push_frame(message, &mut self.chunk.framed);
        self.chunk.messages += 1;
        if self.chunk.framed.len() >= CHUNK_BYTES { self.flush().await } else { Ok(()) }
    }

    /// Sends a message that already has its gRPC length prefix.
    pub(crate) async fn send_framed(&mut self, message: Bytes) -> Result<(), Disconnected> {
        self.chunk.framed.unsplit(message.into());
        self.chunk.messages += 1;
        self.flush().await
    }

    /// Sends all added messages.
    pub(crate) async fn flush(&mut self) -> Result<(), Disconnected> {
        if self.chunk.messages == 0 {
            return Ok(());
        }
        let chunk = std::mem::take(&mut self.chunk);
        self.sender.send(Ok(chunk)).await.map_err(|_| Disconnected)
    }
}

/// Runs `work` until it finishes, the client disconnects or `stopped` completes. An error becomes the status of the
/// stream.
pub(crate) async fn run(
    work: impl AsyncFnOnce(&mut Sender) -> Result<(), Status>,
    mut responses: Sender,
    stopped: impl Future<Output = ()>,
) {
    let sender = responses.sender.clone();
    let result = tokio::select! {
        result = work(&mut responses) => result,
        // The client is gone.
        () = sender.closed() => return,
        () = stopped => Err(Error::Stopped.into()),
    };
    if let Err(status) = result {
        // If the client has disconnected, it needs no status.
        let _ = sender.send(Err(status)).await;
    }
}

impl ChunkSource for ResponseStream {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let next = ready!(self.receiver.poll_recv(cx));
        Poll::Ready(next.map(|next| {
            next.map(|chunk| {
                self.frontend.record_sent(self.method, chunk.messages, chunk.framed.len());
                chunk.framed.freeze()
            })
        }))
    }
}
