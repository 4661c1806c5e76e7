//! Serves one client's watch stream.

use std::cell::Cell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etched_proto::etcdserverpb::watch_request::RequestUnion;
use etched_proto::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use http::HeaderMap;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::group::{EventSource, User, Watcher};
use super::hub::Hub;
use super::own_stream::{OwnStream, PendingCreate, next_response};
use super::progress::PendingProgress;
use super::refresh::open_stream;
use super::response::{NO_WATCHER, Response, encode_watch_id};
use super::shared_stream::SharedStream;
use crate::grpc::message::decode;
use crate::grpc::outlet::ResponseSender;
use crate::grpc::requests::RequestReader;
use crate::grpc::stream_key::StreamKey;
use crate::grpc::upstream::StreamEnd;

/// Maximum number of pending create requests. At the limit, no further request is read.
const REQUESTED_MAX: usize = 256;
/// Pause before a lost stream is opened again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// etcd's error message for a watch id that is already in use.
const DUPLICATE: &str = "mvcc: duplicate watch ID provided on the WatchStream";

pub(super) struct Client {
    hub: Rc<Hub>,
    headers: HeaderMap,
    stream_key: StreamKey,
    user: User,
    outlet: ResponseSender,
    watchers: HashMap<i64, Rc<Watcher>>,
    /// The next watch id to assign when the client does not choose one.
    next_id: i64,
    /// The client's dedicated stream, for watchers that do not share a watch.
    own_stream: Option<OwnStream>,
    /// The ids of watchers that have been detached from their groups.
    detached_rx: mpsc::UnboundedReceiver<i64>,
    detached_tx: mpsc::UnboundedSender<i64>,
    progress: Option<Rc<PendingProgress>>,
    generation: Rc<Cell<u64>>,
    /// The response header with the highest revision seen on the dedicated stream.
    last: ResponseHeader,
}

enum Step {
    Request(Result<Option<Bytes>, Status>),
    Response(Result<Bytes, StreamEnd>),
    Detached(i64),
    HasCapacity,
}

impl Client {
    pub(super) fn new(hub: Rc<Hub>, mut headers: HeaderMap, outlet: ResponseSender) -> Self {
        // Do not forward the timeout. The client enforces its own deadline, and other upstream streams are shared by
        // several clients.
        headers.remove("grpc-timeout");
        let (detached_tx, detached_rx) = mpsc::unbounded_channel();
        let stream_key = StreamKey::from_headers(&headers);
        Self {
            user: hub.user(&stream_key),
            stream_key,
            hub,
            headers,
            outlet,
            watchers: HashMap::new(),
            next_id: 0,
            own_stream: None,
            detached_rx,
            detached_tx,
            progress: None,
            generation: Rc::default(),
            last: ResponseHeader::default(),
        }
    }

    /// Serves the stream until the client or the server ends it.
    pub(super) async fn run(mut self, mut reader: RequestReader) {
        let outlet = self.outlet.clone();
        tokio::select! {
            () = outlet.closed() => {}
            status = self.serve(&mut reader) => outlet.end(status),
        }
        for watcher in self.watchers.values() {
            self.remove_from_group(watcher);
        }
    }

    async fn serve(&mut self, reader: &mut RequestReader) -> Status {
        let mut has_requests = true;
        let limit = self.hub.response_bytes_max;
        loop {
            let is_full = self.outlet.is_full();
            let requested =
                self.own_stream.as_ref().map_or(0, |own_stream| own_stream.pending_creates.len());
            let step = tokio::select! {
                has_capacity = self.outlet.wait_for_capacity(), if is_full => {
                    if !has_capacity { return Status::cancelled("context canceled") }
                    Step::HasCapacity
                }
                Some(id) = self.detached_rx.recv() => Step::Detached(id),
                response = next_response(&mut self.own_stream, limit), if !is_full => Step::Response(response),
                request = reader.next(), if has_requests && !is_full && requested < REQUESTED_MAX => {
                    Step::Request(request)
                }
            };
            if !matches!(step, Step::Request(_)) {
                reader.pause();
            }
            let result = match step {
                Step::HasCapacity => Ok(()),
                Step::Detached(id) => self.on_detached(id).await,
                Step::Response(Ok(message)) => self.on_response(message),
                Step::Response(Err(end)) => self.resume(end).await,
                Step::Request(Ok(Some(message))) => self.on_request(&message).await,
                // The client has half-closed, but still receives events.
                Step::Request(Ok(None)) => {
                    has_requests = false;
                    Ok(())
                }
                Step::Request(Err(status)) => Err(status),
            };
            if let Err(status) = result {
                return status;
            }
            if self.progress.as_ref().is_some_and(|call| call.is_stale()) {
                self.request_progress();
            }
        }
    }

    async fn on_request(&mut self, message: &Bytes) -> Result<(), Status> {
        self.outlet.received(message);
        match decode::<WatchRequest>(message)?.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.add(request).await,
            Some(RequestUnion::CancelRequest(request)) => {
                self.cancel(request.watch_id);
                Ok(())
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.request_progress();
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Adds a watcher with the id that the client requested, or with the next free id.
    async fn add(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        let id = match request.watch_id {
            0 => self.free_id(),
            id if self.watchers.contains_key(&id) => {
                self.refuse_duplicate();
                return Ok(());
            }
            id => id,
        };
        self.hub.namespace.prefix_watch(&mut request);
        let group = self.hub.group(&request, &self.stream_key, &self.user);
        if let Some(group) = &group {
            group.enter();
        }
        let watcher = Watcher {
            id,
            request,
            source: Cell::new(EventSource::Own(0)),
            next_revision: Cell::new(0),
            outlet: self.outlet.clone(),
            group,
            detached_tx: self.detached_tx.clone(),
            generation: Rc::clone(&self.generation),
        };
        self.watchers.insert(id, Rc::new(watcher));
        self.create(id, true).await
    }

    /// Returns the next unused watch id.
    fn free_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn refuse_duplicate(&self) {
        let response = WatchResponse {
            header: Some(self.last_header()),
            watch_id: NO_WATCHER,
            created: true,
            canceled: true,
            cancel_reason: DUPLICATE.to_owned(),
            ..Default::default()
        };
        self.outlet.push(&[], &response.encode_to_vec().into());
    }

    /// Creates a dedicated watch for a watcher. `is_awaited` is true if the client is waiting for the create response.
    /// If it is false, the watch replaces an earlier watch, and resumes after the last event that was sent.
    async fn create(&mut self, id: i64, is_awaited: bool) -> Result<(), Status> {
        let Some(watcher) = self.watchers.get(&id).cloned() else { return Ok(()) };
        self.generation.set(self.generation.get() + 1);
        let mut request = watcher.request.clone();
        // Progress notifications advance the watcher's revision when there are no events.
        request.progress_notify = true;
        if !is_awaited {
            request.start_revision = watcher.next_revision.get();
        }
        if self.own_stream.is_none() {
            let stream = open_stream(&self.hub.upstream, self.headers.clone()).await;
            self.own_stream = Some(OwnStream::new(stream));
        }
        let own_stream = self.own_stream.as_mut().expect("the stream was just opened");
        watcher.source.set(EventSource::Own(own_stream.create(id, request, is_awaited)));
        Ok(())
    }

    /// Creates a watch for a watcher that has left its group.
    async fn on_detached(&mut self, id: i64) -> Result<(), Status> {
        // The watcher may have been cancelled, and its id may now belong to another watcher.
        self.generation.set(self.generation.get() + 1);
        let is_detached = |watcher: &Rc<Watcher>| watcher.source.get() == EventSource::Own(0);
        match self.watchers.get(&id).is_some_and(is_detached) {
            true => self.create(id, false).await,
            false => Ok(()),
        }
    }

    fn cancel(&mut self, id: i64) {
        let Some(watcher) = self.watchers.get(&id).cloned() else { return };
        if let (EventSource::Own(watch_id @ 1..), Some(own_stream)) =
            (watcher.source.get(), &mut self.own_stream)
        {
            // The server's response is forwarded to confirm the cancellation. Remove the watcher now, because the
            // client may reuse its id immediately.
            own_stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        } else {
            self.confirm_cancel(id);
        }
        self.remove(id);
    }

    fn confirm_cancel(&self, id: i64) {
        let header = Some(self.last_header());
        let response = WatchResponse { header, watch_id: id, canceled: true, ..Default::default() };
        self.outlet.push(&[], &response.encode_to_vec().into());
    }

    fn remove(&mut self, id: i64) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.remove_from_group(&watcher);
        }
    }

    fn remove_from_group(&self, watcher: &Watcher) {
        match &watcher.group {
            Some(group) => self.hub.leave(group, watcher),
            None => watcher.source.set(EventSource::Cancelled),
        }
    }

    /// Handles a response on the dedicated stream.
    fn on_response(&mut self, message: Bytes) -> Result<(), Status> {
        let response = Response::parse(message, &self.hub.namespace)?;
        if response.revision() >= self.last.revision {
            self.last = response.decode_header();
        }
        if response.created {
            return self.on_created(&response);
        }
        if response.watch_id == NO_WATCHER && response.is_progress() {
            self.on_progress(&response);
            return Ok(());
        }
        let Some(own_stream) = &mut self.own_stream else { return Ok(()) };
        if response.fragment {
            own_stream.fragments.entry(response.watch_id).or_default().push(response);
            return Ok(());
        }
        let fragments = own_stream.fragments.remove(&response.watch_id).unwrap_or_default();
        // An unknown id belongs to a dedicated watch that was cancelled when its watcher joined a group.
        let Some(&id) = own_stream.ids.get(&response.watch_id) else { return Ok(()) };
        if response.canceled {
            own_stream.ids.remove(&response.watch_id);
            // A compacted watch blocks the stream's progress responses until it is cancelled, so cancel it. The server
            // ignores the request if the watch no longer exists.
            let watch_id = response.watch_id;
            own_stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            self.push(id, &response);
            // If the server cancelled the watch, its id stays in use until the client cancels it too, as in etcd.
            if let Some(watcher) = self.watcher_at(response.watch_id, id) {
                self.remove_from_group(&watcher);
            }
            self.close_unused();
            return Ok(());
        }
        let Some(watcher) = self.watcher_at(response.watch_id, id) else { return Ok(()) };
        match response.events {
            Some((_, last)) => {
                watcher.next_revision.set(last + 1);
                fragments.iter().for_each(|fragment| self.push(id, fragment));
                self.push(id, &response);
            }
            None => {
                watcher.next_revision.set(watcher.next_revision.get().max(response.revision() + 1));
                if watcher.request.progress_notify {
                    self.push(id, &response);
                }
            }
        }
        self.try_coalesce(&watcher);
        Ok(())
    }

    /// Returns the watcher that has the client-side id `id` and `upstream_id` on the dedicated stream. Returns `None`
    /// if the client has cancelled that watcher, even if a new watcher now has the same `id`.
    fn watcher_at(&self, upstream_id: i64, id: i64) -> Option<Rc<Watcher>> {
        let watcher = self.watchers.get(&id)?;
        (watcher.source.get() == EventSource::Own(upstream_id)).then(|| Rc::clone(watcher))
    }

    fn on_created(&mut self, response: &Response) -> Result<(), Status> {
        let Some(own_stream) = &mut self.own_stream else { return Ok(()) };
        let Some(PendingCreate { upstream_id, client_id: id, is_awaited }) =
            own_stream.pending_creates.pop_front()
        else {
            return Ok(());
        };
        own_stream.created_revision = response.revision();
        if response.canceled {
            own_stream.ids.remove(&upstream_id);
            if !is_awaited {
                // Return Unavailable, because the client is not at fault. It will reconnect, perhaps with a new token.
                return Err(Status::unavailable("the watch was lost and cannot be created again"));
            }
            let client_watch_id =
                if response.watch_id == upstream_id { id } else { response.watch_id };
            self.push(client_watch_id, response);
            if let Some(watcher) = self.watcher_at(upstream_id, id) {
                self.remove(id);
                // As in etcd, the next watcher reuses this id.
                if watcher.request.watch_id == 0 && self.next_id == id + 1 {
                    self.next_id = id;
                }
            }
            self.close_unused();
            return Ok(());
        }
        if is_awaited {
            self.push(id, response);
        }
        if let Some(watcher) = self.watcher_at(upstream_id, id) {
            if is_awaited {
                let start = watcher.request.start_revision;
                watcher.next_revision.set(if start == 0 { response.revision() + 1 } else { start });
            }
            self.try_coalesce(&watcher);
        }
        if let Some(own_stream) = &mut self.own_stream
            && own_stream.is_progress_pending
            && own_stream.pending_creates.is_empty()
        {
            own_stream.request_progress();
        }
        Ok(())
    }

    /// Tries to move a watcher to its group's shared watch. If that succeeds, cancels the watcher's dedicated watch.
    fn try_coalesce(&mut self, watcher: &Rc<Watcher>) {
        let EventSource::Own(watch_id) = watcher.source.get() else { return };
        self.hub.try_coalesce(watcher, &self.stream_key);
        if watcher.source.get() == EventSource::Shared
            && let Some(own_stream) = &mut self.own_stream
        {
            own_stream.ids.remove(&watch_id);
            own_stream.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
            self.close_unused();
        }
    }

    /// Closes the dedicated stream if it has no watchers.
    fn close_unused(&mut self) {
        let is_unused = |own_stream: &mut OwnStream| {
            own_stream.ids.is_empty() && own_stream.pending_creates.is_empty()
        };
        if self
            .own_stream
            .take_if(is_unused)
            .is_some_and(|own_stream| own_stream.is_progress_pending)
        {
            // Only the shared streams can report progress now.
            self.request_progress();
        }
    }

    fn push(&self, id: i64, response: &Response) {
        let mut field = Vec::new();
        encode_watch_id(id, &mut field);
        self.outlet.push(&field, &response.rest);
    }

    /// Requests progress on every stream that serves a watcher of this client.
    fn request_progress(&mut self) {
        let mut shared_streams: Vec<Rc<SharedStream>> = Vec::new();
        for watcher in
            self.watchers.values().filter(|watcher| watcher.source.get() == EventSource::Shared)
        {
            let shared_stream =
                watcher.group.as_ref().and_then(|group| self.hub.shared_stream(group));
            if let Some(shared_stream) = shared_stream.filter(|shared_stream| {
                !shared_streams.iter().any(|other| Rc::ptr_eq(other, shared_stream))
            }) {
                shared_streams.push(shared_stream);
            }
        }
        let streams = shared_streams.len() + usize::from(self.own_stream.is_some());
        let watchers = self.watchers.values().cloned().collect();
        let call =
            Rc::new(PendingProgress::new(streams, self.outlet.clone(), watchers, &self.generation));
        shared_streams.iter().for_each(|shared_stream| shared_stream.request_progress(&call));
        if let Some(own_stream) = &mut self.own_stream {
            own_stream.request_progress();
        }
        self.progress = Some(call);
    }

    fn on_progress(&mut self, response: &Response) {
        let Some(own_stream) = &mut self.own_stream else { return };
        let is_refresh = own_stream.refresh.takes_response();
        let revision = response.revision();
        if !own_stream.covers_all_watches(revision) {
            return;
        }
        if is_refresh {
            for watcher in self.watchers.values() {
                if matches!(watcher.source.get(), EventSource::Own(1..)) {
                    // Resume at this revision rather than the next. A watch that starts at a future revision would
                    // block the server's progress responses until the next write.
                    watcher.next_revision.set(watcher.next_revision.get().max(revision));
                }
            }
            if own_stream.is_progress_pending {
                own_stream.request_progress();
            }
        } else if std::mem::take(&mut own_stream.is_progress_pending)
            && let Some(call) = &self.progress
        {
            call.on_response(response.decode_header());
        }
    }

    /// Resumes the watchers after the dedicated stream has ended, unless the server's error must be passed on to the
    /// client.
    async fn resume(&mut self, end: StreamEnd) -> Result<(), Status> {
        if let StreamEnd::Status(status) = end
            && !is_transient(&status)
        {
            return Err(status);
        }
        let Some(own_stream) = self.own_stream.take() else { return Ok(()) };
        sleep(RETRY_INTERVAL).await;
        let is_create_awaited = |upstream_id: i64| {
            let mut pending = own_stream.pending_creates.iter();
            pending.any(|create| create.upstream_id == upstream_id && create.is_awaited)
        };
        let mut watches: Vec<(i64, i64)> =
            own_stream.ids.iter().map(|(upstream_id, id)| (*upstream_id, *id)).collect();
        watches.sort_unstable();
        for (upstream_id, id) in watches {
            match self.watcher_at(upstream_id, id) {
                Some(_) => self.create(id, is_create_awaited(upstream_id)).await?,
                None => self.confirm_cancel(id),
            }
        }
        Ok(())
    }

    fn last_header(&self) -> ResponseHeader {
        let groups = self.watchers.values().filter_map(|watcher| watcher.group.as_ref());
        let headers = groups.filter_map(|group| Some(self.hub.shared_stream(group)?.last_header()));
        headers.chain([self.last]).max_by_key(|header| header.revision).unwrap_or_default()
    }
}

/// Whether the watch can be resumed, at another server or later. A "no leader" error is not transient, because a client
/// that requires a leader must see it.
fn is_transient(status: &Status) -> bool {
    let code = status.code();
    matches!(code, Code::Ok | Code::Unavailable | Code::Cancelled)
        && !status.message().contains("no leader")
}
