//! The stream of a client for the watchers that do not share a watch.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use etched_proto::etcdserverpb::watch_request::RequestUnion;
use etched_proto::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest};

use crate::grpc::upstream::{Duplex, Ended};

/// A stream to a server with watches of this client only.
pub(super) struct OwnStream {
    pub(super) stream: Duplex,
    /// The watchers by their numbers on this stream.
    pub(super) ids: HashMap<i64, i64>,
    /// Requested watches in the order of the responses: number, watcher, and whether the client waits for the response.
    pub(super) requested: VecDeque<(i64, i64, bool)>,
    /// The last number. 0 would let the server choose.
    number: i64,
    /// The revision of the store when the server created the last watch.
    pub(super) created: i64,
    /// Whether the client waits to hear how far these watchers are.
    pub(super) owes_progress: bool,
    /// Progress requests without a response. Some never get one.
    unanswered: usize,
    /// How many of them were sent before the last watch was created. Their responses do not cover that watch.
    outdated: usize,
}

impl OwnStream {
    pub(super) fn new(stream: Duplex) -> Self {
        let (ids, requested) = (HashMap::new(), VecDeque::new());
        Self {
            stream,
            ids,
            requested,
            number: 0,
            created: 0,
            owes_progress: false,
            unanswered: 0,
            outdated: 0,
        }
    }

    /// Requests a watch for a watcher, and returns its number.
    pub(super) fn create(&mut self, id: i64, request: WatchCreateRequest, is_awaited: bool) -> i64 {
        self.number += 1;
        self.ids.insert(self.number, id);
        self.requested.push_back((self.number, id, is_awaited));
        self.outdated = self.unanswered;
        let request = WatchCreateRequest { watch_id: self.number, ..request };
        self.send(RequestUnion::CreateRequest(request));
        self.number
    }

    pub(super) fn ask_progress(&mut self) {
        self.owes_progress = true;
        self.unanswered += 1;
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    /// Whether a response about the progress up to `revision` counts all watches. If not, the server is asked again.
    pub(super) fn counts_all(&mut self, revision: i64) -> bool {
        self.unanswered = self.unanswered.saturating_sub(1);
        if !self.requested.is_empty() {
            self.outdated = self.outdated.saturating_sub(1);
            return false;
        }
        let is_outdated = self.outdated > 0 && revision <= self.created;
        self.outdated = if is_outdated { self.outdated - 1 } else { 0 };
        if is_outdated && self.owes_progress {
            self.ask_progress();
        }
        !is_outdated
    }

    pub(super) fn send(&mut self, request: RequestUnion) {
        self.stream.send(&WatchRequest { request_union: Some(request) });
    }
}

/// The next response on the client's own stream. Stays pending if there is no such stream.
pub(super) async fn next_answer(
    own_stream: &mut Option<OwnStream>,
    limit: usize,
) -> Result<Bytes, Ended> {
    match own_stream {
        Some(own_stream) => own_stream.stream.next(limit).await,
        None => std::future::pending().await,
    }
}
