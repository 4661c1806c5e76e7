//! An upstream stream that carries the shared watches of many groups.
//!
//! The stream is always read promptly, because slow clients are detached from their groups. When it ends, all its
//! groups dissolve, and their watchers use dedicated watches until they can coalesce again.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;

use etched_proto::etcdserverpb::watch_request::RequestUnion;
use etched_proto::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchProgressRequest, WatchRequest,
};
use tokio::sync::mpsc;
use tokio::task::yield_now;

use super::group::Group;
use super::progress::PendingProgress;
use super::refresh::{Refresh, open_stream, send_progress_request};
use super::response::{NO_WATCHER, Response};
use crate::grpc::metrics::Metrics;
use crate::grpc::namespace::Namespace;
use crate::grpc::stream_key::StreamKey;
use crate::grpc::upstream::{BidiStream, Upstream};

/// After delivering a response to at least this many clients, the task yields so that their connections can send it.
const YIELD_THRESHOLD: usize = 16;

/// The open shared streams, and the state that their tasks use.
pub(super) struct SharedStreams {
    upstream: Rc<Upstream>,
    metrics: Arc<Metrics>,
    namespace: Arc<Namespace>,
    response_bytes_max: usize,
    open: RefCell<HashMap<StreamKey, Rc<SharedStream>>>,
}

pub(super) struct SharedStream {
    pending: mpsc::UnboundedSender<PendingRequest>,
    /// The header of the last response.
    last: RefCell<ResponseHeader>,
}

enum PendingRequest {
    Start(Rc<Group>),
    Stop(Rc<Group>),
    /// A progress request for the stream's watches.
    Progress(Weak<PendingProgress>),
}

impl SharedStreams {
    pub(super) fn new(
        upstream: &Rc<Upstream>,
        metrics: &Arc<Metrics>,
        namespace: &Arc<Namespace>,
        response_bytes_max: usize,
    ) -> Rc<Self> {
        Rc::new(Self {
            upstream: Rc::clone(upstream),
            metrics: Arc::clone(metrics),
            namespace: Arc::clone(namespace),
            response_bytes_max,
            open: RefCell::default(),
        })
    }

    pub(super) fn get_or_open(self: &Rc<Self>, stream_key: &StreamKey) -> Rc<SharedStream> {
        let mut open = self.open.borrow_mut();
        let entry = open.entry(stream_key.clone());
        Rc::clone(entry.or_insert_with(|| SharedStream::new(Rc::clone(self), stream_key.clone())))
    }
}

impl SharedStream {
    fn new(streams: Rc<SharedStreams>, stream_key: StreamKey) -> Rc<Self> {
        let (pending, requests) = mpsc::unbounded_channel();
        let shared_stream = Rc::new(Self { pending, last: RefCell::default() });
        tokio::task::spawn_local(run(Rc::downgrade(&shared_stream), streams, stream_key, requests));
        shared_stream
    }

    // In these methods, sending fails only if the stream's task has ended. In that case a group whose watch was being
    // started must be dissolved, and stop and progress requests can be ignored.

    pub(super) fn start(&self, group: &Rc<Group>) {
        if self.pending.send(PendingRequest::Start(Rc::clone(group))).is_err() {
            group.dissolve();
        }
    }

    pub(super) fn stop(&self, group: &Rc<Group>) {
        let _ = self.pending.send(PendingRequest::Stop(Rc::clone(group)));
    }

    pub(super) fn request_progress(&self, call: &Rc<PendingProgress>) {
        let _ = self.pending.send(PendingRequest::Progress(Rc::downgrade(call)));
    }

    pub(super) fn last_header(&self) -> ResponseHeader {
        *self.last.borrow()
    }
}

/// The watches of a shared stream.
struct Watches {
    metrics: Arc<Metrics>,
    stream: BidiStream,
    refresh: Refresh,
    /// The groups, by the ids of their watches.
    groups: HashMap<i64, Rc<Group>>,
    /// The ids of the pending create requests, in response order.
    requested: VecDeque<i64>,
    /// The last watch id assigned. Ids start at 1, because 0 would let the server choose.
    last_watch_id: i64,
    calls: Vec<Weak<PendingProgress>>,
}

async fn run(
    shared_stream: Weak<SharedStream>,
    streams: Rc<SharedStreams>,
    stream_key: StreamKey,
    mut pending: mpsc::UnboundedReceiver<PendingRequest>,
) {
    let stream = open_stream(&streams.upstream, stream_key.headers()).await;
    let mut watches = Watches {
        metrics: Arc::clone(&streams.metrics),
        refresh: Refresh::new(&stream),
        stream,
        groups: HashMap::new(),
        requested: VecDeque::new(),
        last_watch_id: 0,
        calls: Vec::new(),
    };
    loop {
        let response = tokio::select! {
            request = pending.recv() => match request {
                Some(request) => {
                    watches.on_request(request);
                    // Close the stream once its last group has stopped.
                    if watches.groups.is_empty() { break } else { continue }
                }
                None => break,
            },
            response = watches.stream.next(streams.response_bytes_max) => response,
            () = watches.refresh.due() => {
                watches.refresh.request(&mut watches.stream);
                continue;
            }
        };
        let read = response.map(|message| Response::parse(message, &streams.namespace));
        let Ok(Ok(response)) = read else { break };
        if let Some(shared_stream) = shared_stream.upgrade() {
            *shared_stream.last.borrow_mut() = response.decode_header();
        }
        if watches.on_response(&response) >= YIELD_THRESHOLD {
            yield_now().await;
        }
        // The server has cancelled the last watch.
        if watches.groups.is_empty() {
            break;
        }
    }
    // Unregister this stream, so that later groups open a new one.
    streams.open.borrow_mut().remove(&stream_key);
    watches.dissolve(pending).await;
}

impl Watches {
    /// Dissolves the groups, including those whose start is still queued.
    async fn dissolve(self, mut pending: mpsc::UnboundedReceiver<PendingRequest>) {
        pending.close();
        while let Some(request) = pending.recv().await {
            if let PendingRequest::Start(group) = request {
                group.dissolve();
            }
        }
        self.groups.into_values().for_each(|group| group.dissolve());
    }

    fn on_request(&mut self, pending: PendingRequest) {
        let request = match pending {
            PendingRequest::Start(group) => {
                self.last_watch_id += 1;
                let mut request = group.request();
                request.watch_id = self.last_watch_id;
                self.groups.insert(self.last_watch_id, group);
                self.requested.push_back(self.last_watch_id);
                RequestUnion::CreateRequest(request)
            }
            PendingRequest::Stop(group) => {
                let found = self.groups.iter().find(|(_, other)| Rc::ptr_eq(other, &group));
                let Some(watch_id) = found.map(|(number, _)| *number) else { return };
                self.groups.remove(&watch_id);
                RequestUnion::CancelRequest(WatchCancelRequest { watch_id })
            }
            PendingRequest::Progress(call) => {
                self.calls.retain(|call| call.strong_count() > 0);
                self.calls.push(call);
                RequestUnion::ProgressRequest(WatchProgressRequest {})
            }
        };
        self.stream.send(&WatchRequest { request_union: Some(request) });
    }

    /// Delivers a response to the clients that it concerns, and returns their number.
    fn on_response(&mut self, response: &Response) -> usize {
        let number = match response.created {
            true => self.requested.pop_front().unwrap_or_default(),
            false => response.watch_id,
        };
        if response.canceled {
            // The watch was rejected, or its revision is compacted. The watchers learn the reason from their dedicated
            // watches.
            if let Some(group) = self.groups.remove(&number) {
                // A compacted watch blocks the stream's progress responses until it is cancelled.
                let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id: number });
                self.stream.send(&WatchRequest { request_union: Some(cancel) });
                group.dissolve();
            }
            return 0;
        }
        if response.created {
            if let Some(group) = self.groups.get(&number) {
                group.started(response.revision());
            }
            return 0;
        }
        if response.watch_id == NO_WATCHER {
            return self.on_progress(response);
        }
        let Some(group) = self.groups.get(&response.watch_id) else { return 0 };
        let clients = group.deliver(response);
        self.metrics.record_coalesced(clients);
        clients
    }

    /// Handles a progress response for the whole stream, and returns how many clients receive it.
    fn on_progress(&mut self, response: &Response) -> usize {
        let revision = response.revision();
        if self.refresh.takes_response() {
            // Resume at this revision rather than the next. A watch that starts at a future revision would block the
            // server's progress responses until the next write.
            self.groups.values().for_each(|group| group.advance_to(revision - 1));
            if !self.calls.is_empty() {
                send_progress_request(&mut self.stream);
            }
            return 0;
        }
        self.groups.values().for_each(|group| group.advance_to(revision));
        let calls = std::mem::take(&mut self.calls);
        let calls = calls.iter().filter_map(Weak::upgrade);
        calls.map(|call| call.on_response(response.decode_header())).count()
    }
}
