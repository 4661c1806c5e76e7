//! Handles a client's progress requests.
//!
//! A client's watchers can be spread over several upstream streams. Progress is requested on each stream, and the
//! lowest revision is reported. As in etcd, there is no response while a watcher is catching up, and the client must
//! repeat its request. A watcher that has already received events after the reported revision is not notified, because
//! its client would resume from the older revision and receive those events twice.
//!
//! A watcher may be added, or move to another stream, while the request is pending. That watcher may not yet have
//! received all events up to the revisions in the responses. In that case the responses are discarded, and the proxy
//! requests progress again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use etched_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use prost::Message as _;

use super::group::{EventSource, Watcher};
use super::response::NO_WATCHER;
use crate::grpc::outlet::ResponseSender;

pub(super) struct PendingProgress {
    /// Number of streams that have not responded yet.
    remaining: Cell<usize>,
    lowest: RefCell<Option<ResponseHeader>>,
    outlet: ResponseSender,
    /// All watchers of this client.
    watchers: Vec<Rc<Watcher>>,
    /// Counts how often this client's watchers were added or changed streams. `start_generation` is its value when the
    /// request began.
    generation: Rc<Cell<u64>>,
    start_generation: u64,
}

impl PendingProgress {
    pub(super) fn new(
        streams: usize,
        outlet: ResponseSender,
        watchers: Vec<Rc<Watcher>>,
        generation: &Rc<Cell<u64>>,
    ) -> Self {
        Self {
            remaining: Cell::new(streams),
            lowest: RefCell::default(),
            outlet,
            watchers,
            generation: Rc::clone(generation),
            start_generation: generation.get(),
        }
    }

    /// Whether the request is still pending but a watcher was added or moved, so that progress must be requested again.
    pub(super) fn is_stale(&self) -> bool {
        self.remaining.get() > 0 && self.generation.get() != self.start_generation
    }

    /// Handles the response of one stream. After the last one, responds to the client.
    pub(super) fn on_response(&self, header: ResponseHeader) {
        // Ignore the response if a watcher is moving between streams. Progress is requested again after the move.
        let is_moving = |watcher: &Rc<Watcher>| watcher.source.get() == EventSource::Own(0);
        if self.remaining.get() == 0 || self.is_stale() || self.watchers.iter().any(is_moving) {
            return;
        }
        let mut lowest = self.lowest.borrow_mut();
        if lowest.as_ref().is_none_or(|lowest| header.revision < lowest.revision) {
            *lowest = Some(header);
        }
        self.remaining.set(self.remaining.get() - 1);
        if self.remaining.get() == 0
            && let Some(header) = lowest.take()
        {
            self.respond(header);
        }
    }

    fn respond(&self, header: ResponseHeader) {
        let watchers =
            self.watchers.iter().filter(|watcher| watcher.source.get() != EventSource::Cancelled);
        let (ready, ahead): (Vec<&Rc<Watcher>>, Vec<_>) =
            watchers.partition(|watcher| watcher.next_revision.get() <= header.revision + 1);
        for watcher in &ready {
            // Advance the resume revision, because the last event of a quiet watch may be compacted. Do not advance it
            // past this revision: a watch that starts at a future revision would block the server's progress responses
            // until the next write.
            watcher.next_revision.set(watcher.next_revision.get().max(header.revision));
        }
        let ids = match ahead.is_empty() {
            true => vec![NO_WATCHER],
            false => ready.iter().map(|watcher| watcher.id).collect(),
        };
        for watch_id in ids {
            let response = WatchResponse { header: Some(header), watch_id, ..Default::default() };
            self.outlet.push(&[], &response.encode_to_vec().into());
        }
    }
}
