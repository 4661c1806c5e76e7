//! Spans of client requests for distributed tracing, with etcd's names and attributes.
//!
//! ```text
//! headers ──> Tracer::begin ──> Call: etcdserverpb.KV/Put                              (this file)
//!                                └── put                                              (operations.rs)
//!                                     └── queue, log write, fdatasync, quorum, apply  (timings.rs)
//!                       Call: etcdserverpb.KV/Range
//!                                └── range
//!                                     └── read index, in a cluster                    (this file)
//! ```
//! The first two levels of spans match etcd's. While a network thread works on a traced call, the call is stored in a
//! thread-local variable. Requests therefore carry no tracing state, and an untraced request costs only one
//! thread-local lookup.
//!
//! This module does not send spans: the processor of the tracer provider does. [`steps`] divides the time of any request
//! in a similar way, for the log.

mod operations;
pub mod steps;
mod timings;

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Instant, SystemTime};

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_proto::etcdserverpb as pb;
use http::HeaderMap;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{
    Span as _, SpanBuilder, SpanKind, Status, TraceContextExt, Tracer as _, TracerProvider,
};
use opentelemetry::{Context as Parent, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, Span};
use parking_lot::Mutex;
use pin_project_lite::pin_project;

use operations::Operation;
use steps::Wait;
pub use timings::Stages;
pub(crate) use timings::Timings;

/// The instrumentation scope names. They match etcd's, because collector rules select spans by scope.
const CALLS: &str = "go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc";
const OPERATIONS: &str = "go.etcd.io/etcd";
/// The status recorded for a call that ends without a status, because its client has disconnected.
const CANCELLED: &str = "CANCELLED";
/// Maximum length of `tracestate`. A longer value is ignored, because every span holds a copy. The standard does not
/// require support for more.
const TRACE_STATE_BYTES_MAX: usize = 512;
/// Lengths of the fields of a `traceparent`: version, trace, span, flags.
const TRACE_PARENT_LENGTHS: [usize; 4] = [2, 32, 16, 2];

thread_local! {
    /// The traced call that this thread works on at the moment.
    static CURRENT: RefCell<Option<Call>> = const { RefCell::new(None) };
}

/// Creates the spans of gRPC calls.
#[derive(Debug)]
pub struct Tracer {
    calls: SdkTracer,
    operations: SdkTracer,
    /// Whether calls without a parent may be sampled.
    samples_roots: bool,
}

impl Tracer {
    /// Makes a tracer whose spans go to the processors of `provider`. Without `samples_roots`, only calls with a
    /// sampled parent have spans.
    pub fn new(provider: &SdkTracerProvider, samples_roots: bool) -> Self {
        let [calls, operations] = [CALLS, OPERATIONS].map(|scope| provider.tracer(scope));
        Self { calls, operations, samples_roots }
    }

    /// Starts the span of a gRPC call received on `address`. Returns `None` if the call is not sampled.
    pub fn begin(
        &self,
        method: &'static str,
        headers: &HeaderMap,
        address: Option<SocketAddr>,
    ) -> Option<Call> {
        let parent =
            TraceContextPropagator::new().extract_with_context(&Parent::new(), &Headers(headers));
        let may_be_sampled = match parent.span().span_context() {
            caller if caller.is_valid() => caller.is_sampled(),
            _ => self.samples_roots,
        };
        if !may_be_sampled {
            // Return early, so that the SDK does not create ids and a span that are never exported.
            return None;
        }
        let builder = SpanBuilder::from_name(method).with_kind(SpanKind::Server);
        let mut span = self.calls.build_with_context(builder, &parent);
        if !span.is_recording() {
            return None;
        }
        span.set_attribute(KeyValue::new("rpc.method", method));
        span.set_attribute(KeyValue::new("rpc.system.name", "grpc"));
        if let Some(address) = address {
            span.set_attribute(KeyValue::new("server.address", address.ip().to_string()));
            span.set_attribute(KeyValue::new("server.port", i64::from(address.port())));
        }
        Some(Call(Arc::new(Mutex::new(Spans {
            tracer: self.operations.clone(),
            code: CANCELLED,
            operation: None,
            proposal: None,
            read_index_since: None,
            renewals: Vec::new(),
            watches: HashMap::new(),
            call: span,
        }))))
    }
}

/// Metadata of a call as the propagator reads it.
struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let value = self.0.get(key)?.to_str().ok()?;
        let is_valid = match key {
            "tracestate" => value.len() <= TRACE_STATE_BYTES_MAX,
            // The SDK does not validate the field lengths.
            _ => value.split('-').map(str::len).take(4).eq(TRACE_PARENT_LENGTHS),
        };
        is_valid.then_some(value)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}

/// A traced gRPC call. Its span ends when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Call(Arc<Mutex<Spans>>);

/// The open spans of a call.
#[derive(Debug)]
struct Spans {
    tracer: SdkTracer,
    /// The gRPC name of the status code that is returned to the client.
    code: &'static str,
    /// The current operation. A call to Lock has several operations, one after the other.
    operation: Option<Span>,
    proposal: Option<Proposal>,
    /// The time at which the call started to wait for the read index.
    read_index_since: Option<Instant>,
    /// The spans of the lease renewals in progress.
    renewals: Vec<Span>,
    /// The spans of the watchers, keyed by watch id.
    watches: HashMap<i64, Span>,
    /// Declared last, so that this span ends after its children.
    call: Span,
}

/// A proposal without a response yet.
#[derive(Debug)]
struct Proposal {
    id: u64,
    sent: Instant,
    timings: Arc<Timings>,
}

impl Call {
    /// Runs `work` as part of this call.
    pub fn scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let previous = CURRENT.replace(Some(self.clone()));
        let output = work();
        // Drop the replaced call only after the thread-local is no longer borrowed.
        drop(CURRENT.replace(previous));
        output
    }

    /// Polls `future` as part of this call.
    pub const fn instrument<F: Future>(self, future: F) -> InSpan<F> {
        InSpan { future, call: self }
    }

    /// Ends the current operation. Records the status of the call, and the error if the server is at fault.
    pub fn record_outcome(&self, code: &'static str, error: Option<String>) {
        let mut spans = self.0.lock();
        spans.operation = None;
        spans.code = code;
        if let Some(error) = error {
            spans.call.set_status(Status::error(error));
        }
    }
}

pin_project! {
    /// See [`Call::instrument`].
    pub struct InSpan<F> {
        #[pin]
        future: F,
        call: Call,
    }
}

impl<F: Future> Future for InSpan<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.call.scope(|| this.future.poll(cx))
    }
}

/// Spawns a task on this thread that is part of the current call.
pub fn spawn_local<F>(future: F) -> tokio::task::JoinHandle<F::Output>
where
    F: Future + 'static,
    F::Output: 'static,
{
    match CURRENT.with_borrow(Clone::clone) {
        Some(call) => tokio::task::spawn_local(call.instrument(future)),
        None => tokio::task::spawn_local(future),
    }
}

/// Runs `work` on the spans of the current call, if it is traced.
fn with_current(work: impl FnOnce(&mut Spans)) {
    CURRENT.with_borrow(|call| {
        if let Some(Call(spans)) = call {
            work(&mut spans.lock());
        }
    });
}

/// Starts the span of a Range request.
pub fn range(request: &pb::RangeRequest) {
    with_current(|spans| spans.begin(operations::range(request)));
}

/// Starts the span of a streamed Range request.
pub fn range_stream(request: &pb::RangeRequest) {
    with_current(|spans| spans.begin(operations::range_stream(request)));
}

/// Starts the span of a read-only transaction, which is not proposed.
pub fn read_only_txn(request: &pb::TxnRequest) {
    with_current(|spans| spans.begin(operations::txn(request, true)));
}

/// Records that a linearizable read starts to wait for the read index. [`read_index_done`] ends the wait.
pub(crate) fn read_index() {
    Wait::Quorum.begin();
    with_current(|spans| spans.read_index_since = Some(Instant::now()));
}

/// Ends the wait that [`read_index`] started.
pub(crate) fn read_index_done() {
    Wait::end();
    with_current(|spans| {
        if let Some(began) = spans.read_index_since.take() {
            spans.add_children([("read index", began, Instant::now())]);
        }
    });
}

/// Starts a span for each lease renewal. [`renewed`] ends them.
pub fn renew(leases: &[i64]) {
    with_current(|spans| {
        spans.renewals =
            leases.iter().map(|lease| spans.start(operations::lease_renew(*lease))).collect();
    });
}

/// Ends the spans that [`renew`] started.
pub fn renewed() {
    with_current(|spans| spans.renewals.clear());
}

/// Starts the span of a new watcher.
pub fn watch(id: i64, request: &pb::WatchCreateRequest) {
    with_current(|spans| {
        let span = spans.start(operations::watch(request));
        spans.watches.insert(id, span);
    });
}

/// Ends the span of a watcher that its client canceled.
pub fn watch_canceled(id: i64) {
    with_current(|spans| drop(spans.watches.remove(&id)));
}

/// Starts the span of a request that will be proposed.
pub(crate) fn proposing(kind: RequestKind, body: &[u8]) {
    with_current(|spans| {
        if let Some(operation) = operations::proposed(kind, body) {
            spans.begin(operation);
        }
    });
}

/// Records that the request's entry is being sent to the raft thread. Its proposal began at `started`.
pub(crate) fn proposed(id: u64, started: Instant, timings: &Arc<Timings>) {
    steps::proposed(id, started);
    with_current(|spans| {
        spans.current().add_event("Send raft proposal", Vec::new());
        let timings = Arc::clone(timings);
        spans.proposal = Some(Proposal { id, sent: Instant::now(), timings });
    });
}

/// Records that the request was applied or has failed.
pub(crate) fn record_outcome<T>(outcome: &Result<T, Error>) {
    with_current(|spans| {
        match outcome {
            Ok(_) => {
                spans.current().add_event("Receive raft result", Vec::new());
                spans.add_stages();
            }
            Err(error) => {
                let message = KeyValue::new("exception.message", error.status().1);
                spans.current().add_event("exception", vec![message]);
            }
        }
        spans.proposal = None;
        spans.operation = None;
    });
}

impl Drop for Spans {
    fn drop(&mut self) {
        self.call.set_attribute(KeyValue::new("rpc.response.status_code", self.code));
    }
}

impl Spans {
    fn begin(&mut self, operation: Operation) {
        self.operation = Some(self.start(operation));
    }

    /// Starts a child span of the call.
    fn start(&self, Operation { name, attributes }: Operation) -> Span {
        let builder = SpanBuilder::from_name(name).with_attributes(attributes);
        self.tracer.build_with_context(builder, &parent_context(&self.call))
    }

    /// Returns the span to which events are added.
    fn current(&mut self) -> &mut Span {
        self.operation.as_mut().unwrap_or(&mut self.call)
    }

    /// Adds a child span to the current operation for each stage of the proposal.
    fn add_stages(&mut self) {
        let Some(proposal) = self.proposal.take() else { return };
        let Some(stages) = proposal.timings.stages(proposal.id) else { return };
        self.add_children(stages.since(proposal.sent));
    }

    /// Adds a child span to the current operation for each completed stage, given as name, start and end.
    fn add_children(&self, parts: impl IntoIterator<Item = (&'static str, Instant, Instant)>) {
        let parent = parent_context(self.operation.as_ref().unwrap_or(&self.call));
        let now = Instant::now();
        let wall_clock = SystemTime::now();
        let to_wall_clock = |moment: Instant| wall_clock - now.saturating_duration_since(moment);
        for (name, began, ended) in parts {
            let builder = SpanBuilder::from_name(name).with_start_time(to_wall_clock(began));
            self.tracer
                .build_with_context(builder, &parent)
                .end_with_timestamp(to_wall_clock(ended));
        }
    }
}

/// Returns the parent context for a child of `span`.
fn parent_context(span: &Span) -> Parent {
    Parent::new().with_remote_span_context(span.span_context().clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_headers_of_a_wrong_length_are_ignored() {
        let parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let later_version = format!("cc{}-more", &parent[2..]);
        let long = "a".repeat(512);
        let too_long = "a".repeat(513);
        for (name, value, is_read) in [
            ("traceparent", parent, true),
            ("traceparent", &later_version, true),
            ("traceparent", "00-1-1-01", false),
            ("tracestate", &long, true),
            ("tracestate", &too_long, false),
        ] {
            let headers = HeaderMap::from_iter([(
                http::HeaderName::from_static(name),
                http::HeaderValue::from_str(value).unwrap(),
            )]);
            assert_eq!(Headers(&headers).get(name).is_some(), is_read, "{name}: {value}");
        }
    }
}
