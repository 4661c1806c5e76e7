//! Answers a client's requests for the progress of its watchers.
//!
//! The watchers of a client can be on several streams to the servers. Each stream is asked, and the lowest revision counts. As
//! in etcd, there is no response while a watcher has to catch up, and the client asks again. A watcher that has later events
//! already is left out of the response, because its client would go back and get them twice.
//!
//! A watcher may be added during the call, or move to another stream. It may still miss events that the responses count. Then the
//! call has no response, and the proxy asks the streams again.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use etched_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use prost::Message as _;

use super::group::{EventSource, Watcher};
use super::response::NO_WATCHER;
use crate::grpc::outlet::ResponseSender;

pub(super) struct PendingProgress {
    /// Streams that have not answered.
    remaining: Cell<usize>,
    lowest: RefCell<Option<ResponseHeader>>,
    outlet: ResponseSender,
    /// All of this client.
    watchers: Vec<Rc<Watcher>>,
    /// How often watchers of this client have come or changed their streams, now and when the call began.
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

    /// Whether the client still waits, and the streams have to be asked again.
    pub(super) fn is_stale(&self) -> bool {
        self.remaining.get() > 0 && self.generation.get() != self.start_generation
    }

    /// Takes the response of one stream. The last one completes the response to the client.
    pub(super) fn on_response(&self, header: ResponseHeader) {
        // One of them is between two streams. When it arrives, the streams are asked again.
        let is_between = |watcher: &Rc<Watcher>| watcher.source.get() == EventSource::Own(0);
        if self.remaining.get() == 0 || self.is_stale() || self.watchers.iter().any(is_between) {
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
            // A quiet watch resumes here, because its last event may be compacted. A server would answer no request for
            // progress while a watch waits for the next revision.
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
