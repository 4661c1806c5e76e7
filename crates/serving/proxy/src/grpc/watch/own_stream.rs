//! A client's dedicated stream, for the watchers that do not share a watch.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use etched_proto::etcdserverpb::watch_request::RequestUnion;
use etched_proto::etcdserverpb::{WatchCreateRequest, WatchRequest};

use super::refresh::{Refresh, send_progress_request};
use super::response::Response;
use crate::grpc::upstream::{BidiStream, StreamEnd};

/// A stream to a server with watches of this client only.
pub(super) struct OwnStream {
    pub(super) stream: BidiStream,
    pub(super) refresh: Refresh,
    /// Maps the watch ids on this stream to the client's watch ids.
    pub(super) ids: HashMap<i64, i64>,
    /// Unanswered create requests, in the order of their responses.
    pub(super) pending_creates: VecDeque<PendingCreate>,
    /// The fragments of an incomplete response, by watch id. They are forwarded together, because the Go client drops a
    /// response for another watcher that arrives between them. A server sends one fragmented response at a time.
    pub(super) fragments: HashMap<i64, Vec<Response>>,
    /// The last watch id assigned. Ids start at 1, because 0 would let the server choose.
    last_watch_id: i64,
    /// The revision of the store when the server created the last watch.
    pub(super) created_revision: i64,
    /// Whether the client is waiting for a progress response for these watchers.
    pub(super) is_progress_pending: bool,
    /// Number of unanswered progress requests. The server never responds to some of them.
    progress_in_flight: usize,
    /// Number of in-flight progress requests that were sent before the latest watch was created. Their responses do not
    /// cover that watch.
    outdated: usize,
}

/// A create request that the server has not answered yet.
pub(super) struct PendingCreate {
    /// The watch's id on this stream.
    pub(super) upstream_id: i64,
    pub(super) client_id: i64,
    /// Whether the client awaits the response.
    pub(super) is_awaited: bool,
}

impl OwnStream {
    pub(super) fn new(stream: BidiStream) -> Self {
        Self {
            refresh: Refresh::new(&stream),
            stream,
            ids: HashMap::new(),
            pending_creates: VecDeque::new(),
            fragments: HashMap::new(),
            last_watch_id: 0,
            created_revision: 0,
            is_progress_pending: false,
            progress_in_flight: 0,
            outdated: 0,
        }
    }

    /// Requests a watch for a watcher, and returns the watch's id on this stream.
    pub(super) fn create(&mut self, id: i64, request: WatchCreateRequest, is_awaited: bool) -> i64 {
        self.last_watch_id += 1;
        let upstream_id = self.last_watch_id;
        self.ids.insert(upstream_id, id);
        self.pending_creates.push_back(PendingCreate { upstream_id, client_id: id, is_awaited });
        self.outdated = self.progress_in_flight;
        let request = WatchCreateRequest { watch_id: upstream_id, ..request };
        self.send(RequestUnion::CreateRequest(request));
        upstream_id
    }

    pub(super) fn request_progress(&mut self) {
        self.is_progress_pending = true;
        self.progress_in_flight += 1;
        send_progress_request(&mut self.stream);
    }

    /// Whether a progress response at `revision` covers all watches. If not, progress is requested again.
    pub(super) fn covers_all_watches(&mut self, revision: i64) -> bool {
        self.progress_in_flight = self.progress_in_flight.saturating_sub(1);
        if !self.pending_creates.is_empty() {
            self.outdated = self.outdated.saturating_sub(1);
            return false;
        }
        let is_outdated = self.outdated > 0 && revision <= self.created_revision;
        self.outdated = if is_outdated { self.outdated - 1 } else { 0 };
        if is_outdated && self.is_progress_pending {
            self.request_progress();
        }
        !is_outdated
    }

    pub(super) fn send(&mut self, request: RequestUnion) {
        self.stream.send(&WatchRequest { request_union: Some(request) });
    }
}

/// The next response on the client's own stream. Stays pending if there is no such stream.
pub(super) async fn next_response(
    own_stream: &mut Option<OwnStream>,
    limit: usize,
) -> Result<Bytes, StreamEnd> {
    let Some(own_stream) = own_stream else { return std::future::pending().await };
    loop {
        tokio::select! {
            response = own_stream.stream.next(limit) => return response,
            () = own_stream.refresh.due() => {}
        }
        if own_stream.refresh.request(&mut own_stream.stream) {
            own_stream.progress_in_flight += 1;
        }
    }
}
