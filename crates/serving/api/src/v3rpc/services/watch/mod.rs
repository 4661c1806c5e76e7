//! `etcdserverpb.Watch`.
//!
//! ```text
//! requests ──> task: create, cancel, progress ──> Stream (hub) ──poll_responses──> body of the response
//! ```
//! All responses of a stream go through one queue. While that queue is full, the task that reads requests waits, so a
//! client that sends requests without reading cannot exhaust memory.
//!
//! Python's etcd3 client notices a cancellation only if the response has a compact revision. For that client, a compact
//! revision is therefore also set when the hub cancels a watcher for lack of permission.

mod charge;
mod chunks;
mod compacted;
mod progress;
mod spilled;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_failpoints::{Failpoint, hit_without_sleeping};
use etched_member::network_thread;
use etched_member::spans;
use etched_member::watch::permissions::watch_refusal;
use etched_proto::etcdserverpb as pb;
use etched_proto::raw::RawWatchResponse;
use etched_watch::{Limits, Stream};
use http::header::USER_AGENT;
use http::{Request, Response};
use tokio::task::JoinHandle;
use tokio::time::Sleep;
use tonic::Status;

use super::watch::charge::WatcherCharge;
use super::watch::chunks::Chunks;
use super::watch::compacted::CompactedTimer;
use super::watch::progress::ProgressWindow;
use super::watch::spilled::SpillableMessage;
use crate::state::{Api, Frontend};
use crate::v3rpc::call::intake;
use crate::v3rpc::call::redirect::{self, WatchMove};
use crate::v3rpc::call::{Call, decode_streamed};
use etched_net::grpc::{
    Body, ChunkSource, GrpcRequestBody, MessageReader, Method, ORDERED_PROGRESS,
};
use etched_net::origin::{CallContext, CallerId};

use pb::watch_request::RequestUnion;

/// Once more bytes than this are queued for a slow client, its watchers catch up from the store later.
const OUTBOX_BYTES: usize = 1 << 20;
/// The minimum size of a stream's response queue (its outbox). Under a memory limit, a new stream's outbox is limited
/// to its share of the event budget, but is never smaller than this.
const OUTBOX_BYTES_MIN: usize = 8 << 10;
/// The size of a chunk handed to the connection. With many streams, chunks shrink to each stream's share of the budget,
/// down to the minimum.
const CHUNK_BYTES: usize = 64 << 10;
const CHUNK_BYTES_MIN: usize = 4 << 10;

pub(crate) fn watch(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> Response<Body> {
    let frontend = Arc::clone(&call.frontend);
    let streams = frontend.watch_streams.fetch_add(1, Ordering::Relaxed) + 1;
    let memory = &frontend.memory;
    let outbox_bytes = memory.limit.map_or(OUTBOX_BYTES, |_| memory.events / streams);
    let stream = Arc::new(frontend.latest().member.hub.open_stream_with_spill(Limits {
        outbox_bytes: outbox_bytes.clamp(OUTBOX_BYTES_MIN, OUTBOX_BYTES),
        fragment_bytes: frontend.config.message_limit(),
        group: network_thread::current(),
    }));
    let redirect_due = redirect::watch_move(&call, &stream);
    let agent = request.headers().get(USER_AGENT).and_then(|agent| agent.to_str().ok());
    let ignores_cancellations = agent.is_some_and(|agent| agent.contains("grpc-python/"));
    let ordered_progress = request.headers().get(ORDERED_PROGRESS).cloned();
    let reader = call.reader(request);
    let audit = call.guard.on_watch_stream(&stream);
    let request_stream = Arc::clone(&stream);
    let window = ProgressWindow::new(&frontend, ordered_progress.is_some());
    let requester = Requester { context: call.context, credentials, audit };
    let charge = WatcherCharge::new(&call.connection.account);
    let requests =
        handle_requests(Arc::clone(&frontend), requester, reader, request_stream, window, charge);
    let ticker = tick(Arc::clone(&frontend), Arc::clone(&stream));
    let encoding = call.encoding;
    let deadline = call.deadline;
    let guard = call.guard;
    let replies = WatchResponses {
        frontend,
        stream,
        requests: spans::spawn_local(requests),
        ticker: tokio::task::spawn_local(ticker),
        final_charge: None,
        ignores_cancellations,
        chunks: Chunks::default(),
        spillable: None,
        caller: call.context.caller,
        delay: None,
        redirect_due,
    };
    let mut response = guard.stream(replies, encoding, deadline);
    if let Some(value) = ordered_progress {
        response.headers_mut().insert(ORDERED_PROGRESS, value);
    }
    response
}

/// The client that sends the requests of a stream.
struct Requester {
    context: CallContext,
    credentials: Credentials,
    audit: crate::v3rpc::call::call_guard::WatchAudit,
}

/// Handles the client's requests. The watchers continue after the client has half-closed the stream, so this returns
/// their charge.
async fn handle_requests(
    frontend: Arc<Frontend>,
    requester: Requester,
    mut reader: MessageReader,
    stream: Arc<Stream>,
    mut window: ProgressWindow,
    mut charge: WatcherCharge,
) -> Result<WatcherCharge, Status> {
    let Requester { context, credentials, audit } = &requester;
    let mut has_caught_up = false;
    let mut compacted = CompactedTimer::new(&stream);
    while let Some(body) = intake::next(&frontend, *context, &mut reader).await? {
        frontend.record_received(Method::Watch, body.len());
        frontend.activity.windows.received(&audit.party, body.len());
        let request: pb::WatchRequest = decode_streamed(Method::Watch, body)?;
        poll_fn(|cx| stream.poll_capacity(cx)).await;
        match request.request_union {
            Some(RequestUnion::CreateRequest(create))
                if let Err(refusal) = charge.admit(&stream, &create) =>
            {
                stream.refuse(&refusal.to_string());
            }
            Some(RequestUnion::CreateRequest(create)) => {
                // Catch up only for an explicit start revision. A watch that starts at the current revision must not
                // wait, because it would miss the events that occur during the wait.
                if create.start_revision > 0 && !has_caught_up {
                    // Boxed to keep idle streams small.
                    Box::pin(frontend.across_restarts(catch_up)).await?;
                    has_caught_up = true;
                }
                let (api, result) = loop {
                    let api = frontend.serving().await?;
                    let revision = api.member.reader.current_revision();
                    match api.member.authorizer.create_watch(
                        &stream,
                        credentials,
                        revision,
                        &create,
                    ) {
                        Err(Error::Stopped) => {}
                        result => break (api, result),
                    }
                };
                match result {
                    Ok(Ok(id)) => spans::watch(id, &create),
                    // The error response is already queued on the stream.
                    Ok(Err(_)) => {}
                    Err(error) => {
                        audit.log_refusal(&api.member, credentials, create, error);
                        stream.refuse(&watch_refusal(error));
                    }
                }
                compacted.start_if_needed(&stream, api.member.lifecycle.now());
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                stream.cancel(cancel.watch_id);
                spans::watch_canceled(cancel.watch_id);
            }
            Some(RequestUnion::ProgressRequest(_)) => window.on_request(&frontend, &stream),
            None => {}
        }
        charge.settle(&stream);
    }
    Ok(charge)
}

/// Waits for a read index if there is a quorum. Timeouts are retried, so a lagging member delays events but never fails
/// the watch.
async fn catch_up(api: Arc<Api>) {
    while api.member.authorizer.catch_up_if_quorum().await == Err(Error::Timeout) {}
}

/// Sends periodic progress notifications. The interval is lengthened by up to 10% of jitter, so that streams do not all
/// send at the same time.
async fn tick(frontend: Arc<Frontend>, stream: Arc<Stream>) {
    let interval = frontend.config.watch_progress_interval;
    let jitter = interval / 10 * (frontend.latest().member.raft.next_id() % 11) as u32 / 10;
    let mut ticker = tokio::time::interval(interval + jitter);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticker.tick().await;
    loop {
        ticker.tick().await;
        let started = Instant::now();
        stream.progress_tick();
        frontend.latest().member.metrics.watch_progress.observe(started.elapsed().as_secs_f64());
    }
}

/// Whether `reply` cancels a watcher for lack of permission, or because its response is too large. No other
/// cancellation of an existing watcher has a reason.
const fn is_denial(reply: &RawWatchResponse) -> bool {
    reply.head.canceled && !reply.head.created && !reply.head.cancel_reason.is_empty()
}

struct WatchResponses {
    frontend: Arc<Frontend>,
    stream: Arc<Stream>,
    requests: JoinHandle<Result<WatcherCharge, Status>>,
    ticker: JoinHandle<()>,
    /// Set once the requests have ended.
    final_charge: Option<WatcherCharge>,
    ignores_cancellations: bool,
    chunks: Chunks,
    /// A response that is sent after `chunks`, and whose events may be spilled to disk. Boxed to keep an idle stream
    /// small.
    spillable: Option<Box<SpillableMessage>>,
    caller: CallerId,
    /// Set while a failpoint holds `chunks` back.
    delay: Option<Pin<Box<Sleep>>>,
    redirect_due: Option<WatchMove>,
}

impl ChunkSource for WatchResponses {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let this = &mut *self;
        if !this.is_inside_message()
            && let Some(status) = this.poll_requests(cx)
        {
            this.frontend.latest().member.metrics.stream_failed("receive", "watch");
            return Poll::Ready(Some(Err(status)));
        }
        if this.chunks.is_empty() && this.spillable.is_none() {
            let header = this.frontend.header(0);
            let out = &mut this.chunks.replies;
            let mut last = None;
            let is_open = this.stream.poll_with_spill(cx, &header, CHUNK_BYTES, out, &mut last);
            if is_open.is_pending()
                && this
                    .redirect_due
                    .take_if(|redirect_due| redirect_due.as_mut().poll(cx).is_ready())
                    .is_some()
            {
                return Poll::Ready(Some(Err(Error::Redirect.into())));
            }
            if !ready!(is_open) {
                // The server stops, or authentication was enabled. Either way, the client has to open another stream.
                return Poll::Ready(Some(Err(Error::Stopped.into())));
            }
            if this.ignores_cancellations {
                for reply in out.iter_mut().filter(|reply| is_denial(reply)) {
                    reply.head.compact_revision =
                        this.frontend.latest().member.reader.current_revision();
                }
            }
            let message = |reply| SpillableMessage::new(reply, Arc::clone(&this.frontend));
            this.spillable = last.map(message).map(Box::new);
            let delay = hit_without_sleeping(Failpoint::BeforeSendWatchResponse);
            this.delay = delay.map(|time| Box::pin(tokio::time::sleep(time)));
        }
        if let Some(delay) = &mut this.delay {
            ready!(delay.as_mut().poll(cx));
            this.delay = None;
        }
        this.poll_encode(cx).map(Some)
    }

    fn is_inside_message(&self) -> bool {
        self.chunks.is_inside_message()
            || self.spillable.as_ref().is_some_and(|message| message.is_begun())
    }

    fn rest_of_message(&self) -> Option<Pin<Box<dyn ChunkSource>>> {
        Some(Box::pin(RestOfResponse {
            chunks: self.chunks.rest_of_message(),
            spillable: self.spillable.as_ref().and_then(|message| message.rest()),
            caller: self.caller,
        }))
    }

    fn reserve(&self, bytes: usize) -> Option<Box<dyn Send>> {
        let pool = &self.frontend.memory.unsent;
        if bytes > pool.permit_bytes_max() {
            return None;
        }
        Some(Box::new(pool.try_acquire(self.caller, bytes)?))
    }
}

impl WatchResponses {
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Option<Status> {
        if self.final_charge.is_some() {
            return None;
        }
        match Pin::new(&mut self.requests).poll(cx) {
            Poll::Pending => None,
            Poll::Ready(Ok(Ok(charge))) => {
                self.final_charge = Some(charge);
                None
            }
            Poll::Ready(Ok(Err(status))) => Some(status),
            Poll::Ready(Err(_)) => Some(Error::Stopped.into()),
        }
    }

    fn poll_encode(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        let started = Instant::now();
        let share =
            self.frontend.memory.events / self.frontend.watch_streams.load(Ordering::Relaxed);
        let bytes = share.clamp(CHUNK_BYTES_MIN, CHUNK_BYTES);
        let spillable = self.spillable.as_mut().filter(|_| self.chunks.is_empty());
        let (chunk, replies, events) = match spillable {
            Some(message) => {
                let replies = usize::from(!message.is_begun());
                (ready!(message.poll_chunk(cx, self.caller, bytes))?, replies, message.events.count)
            }
            None => self.chunks.next(bytes),
        };
        self.spillable.take_if(|message| message.events.remaining() == 0);
        let api = self.frontend.latest();
        if replies > 0 {
            observe_duration(&api, started.elapsed().as_secs_f64(), events);
        }
        api.record_sent(Method::Watch, replies as u64, chunk.len());
        Poll::Ready(Ok(chunk))
    }
}

/// The unsent bytes of one response, which are either in `chunks` or in `spillable`.
struct RestOfResponse {
    chunks: Chunks,
    spillable: Option<SpillableMessage>,
    caller: CallerId,
}

impl ChunkSource for RestOfResponse {
    fn poll_chunk(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let this = self.get_mut();
        match this.spillable.as_mut().filter(|message| message.events.remaining() > 0) {
            Some(message) => message.poll_chunk(cx, this.caller, CHUNK_BYTES).map(Some),
            None if this.chunks.is_empty() => Poll::Ready(None),
            None => Poll::Ready(Some(Ok(this.chunks.next(CHUNK_BYTES).0))),
        }
    }
}

/// Records the time that it took to encode a chunk with `events` events.
fn observe_duration(api: &Api, seconds: f64, events: usize) {
    let metrics = &api.member.metrics;
    if events == 0 {
        metrics.watch_control.observe(seconds);
    } else {
        metrics.watch_events.observe(seconds);
        metrics.watch_per_event.observe(seconds / events as f64);
    }
}

impl Drop for WatchResponses {
    fn drop(&mut self) {
        self.frontend.watch_streams.fetch_sub(1, Ordering::Relaxed);
        self.requests.abort();
        self.ticker.abort();
    }
}
