//! Groups of watchers that want the same events.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etched_proto::etcdserverpb::WatchCreateRequest;
use http::HeaderValue;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::response::{Response, encode_watch_id};
use crate::grpc::outlet::ResponseSender;
use crate::grpc::stream_key::StreamKey;

/// How long a group waits before it restarts a lost shared watch, because the cause may persist.
const RESTART_BACKOFF: Duration = Duration::from_secs(1);

/// The user whose permissions a watcher has. Different users never share a watch, because the server cancels a watch
/// when its user loses permission.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) enum User {
    #[default]
    Anonymous,
    Named(String),
    /// A token whose login this proxy has not seen.
    Token(HeaderValue),
}

/// What the watchers of a group have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct GroupKey {
    key: Bytes,
    range_end: Bytes,
    filters: Vec<i32>,
    prev_kv: bool,
    needs_leader: bool,
    user: User,
}

/// The stream from which a watcher gets its events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventSource {
    /// The client's dedicated stream. The value is the watch's id on that stream, or 0 if the watch has not been
    /// created yet.
    Own(i64),
    /// The shared stream of its group.
    Shared,
    /// The watcher was cancelled, and receives no more events.
    Cancelled,
}

/// A watcher of a client.
pub(super) struct Watcher {
    /// The watch id that the client sees.
    pub(super) id: i64,
    pub(super) request: WatchCreateRequest,
    pub(super) source: Cell<EventSource>,
    /// The client has been sent all events before this revision.
    pub(super) next_revision: Cell<i64>,
    pub(super) outlet: ResponseSender,
    /// The watcher's group. None if the watcher requested fragmented responses, because such watches are not shared.
    pub(super) group: Option<Rc<Group>>,
    /// Tells the client's task that this watcher needs a dedicated watch.
    pub(super) detached_tx: mpsc::UnboundedSender<i64>,
    /// A counter that is incremented whenever any watcher of this client changes its event source.
    pub(super) generation: Rc<Cell<u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// There is no shared watch.
    Unshared,
    /// The shared watch has been requested but not yet created.
    Starting,
    Shared,
}

pub(super) struct Group {
    pub(super) scope: GroupKey,
    state: Cell<State>,
    /// The group's watchers have received all events before this revision.
    next_revision: Cell<i64>,
    /// Like `next_revision`, but also advances when there are no events.
    reached: Cell<i64>,
    /// The watchers that use the shared watch. Watchers that have left are removed lazily.
    members: RefCell<Vec<Rc<Watcher>>>,
    shared_count: Cell<usize>,
    unshared_count: Cell<usize>,
    /// When the last shared watch was lost.
    lost_at: Cell<Option<Instant>>,
}

impl GroupKey {
    pub(super) fn new(request: &WatchCreateRequest, stream_key: &StreamKey, user: &User) -> Self {
        Self {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            filters: request.filters.clone(),
            prev_kv: request.prev_kv,
            needs_leader: stream_key.needs_leader,
            user: user.clone(),
        }
    }
}

impl Group {
    pub(super) fn new(scope: GroupKey) -> Self {
        Self {
            scope,
            state: Cell::new(State::Unshared),
            next_revision: Cell::new(0),
            reached: Cell::new(0),
            members: RefCell::default(),
            shared_count: Cell::new(0),
            unshared_count: Cell::new(0),
            lost_at: Cell::new(None),
        }
    }

    /// Counts a new watcher, which starts with a dedicated watch.
    pub(super) fn enter(&self) {
        self.unshared_count.set(self.unshared_count.get() + 1);
    }

    /// Removes a cancelled watcher. Returns true if it was the last one.
    pub(super) fn leave(&self, watcher: &Watcher) -> bool {
        match watcher.source.replace(EventSource::Cancelled) {
            EventSource::Own(_) => self.unshared_count.set(self.unshared_count.get() - 1),
            EventSource::Cancelled => return false,
            EventSource::Shared => {
                self.shared_count.set(self.shared_count.get() - 1);
                let mut members = self.members.borrow_mut();
                if members.len() > 16 + 2 * self.shared_count.get() {
                    members.retain(|member| member.source.get() == EventSource::Shared);
                }
            }
        }
        let is_empty = self.shared_count.get() + self.unshared_count.get() == 0;
        if is_empty {
            self.members.take();
            self.state.set(State::Unshared);
        }
        is_empty
    }

    /// Returns how many server-side watches are avoided by sharing this group's watch.
    pub(super) fn saved_watches(&self) -> usize {
        self.shared_count.get().saturating_sub(1)
    }

    /// Whether the shared watch is running, and the watcher has caught up with it.
    pub(super) fn may_join(&self, watcher: &Watcher) -> bool {
        self.state.get() == State::Shared && self.next_revision.get() <= watcher.next_revision.get()
    }

    pub(super) fn join(&self, watcher: &Rc<Watcher>) {
        watcher.source.set(EventSource::Shared);
        watcher.generation.set(watcher.generation.get() + 1);
        self.unshared_count.set(self.unshared_count.get() - 1);
        self.shared_count.set(self.shared_count.get() + 1);
        self.members.borrow_mut().push(Rc::clone(watcher));
    }

    /// Detaches a watcher from the group. Its dedicated watch will resume after the last event sent to its client.
    fn detach(&self, watcher: &Watcher) {
        watcher.source.set(EventSource::Own(0));
        watcher.generation.set(watcher.generation.get() + 1);
        watcher.next_revision.set(watcher.next_revision.get().max(self.reached.get()));
        self.shared_count.set(self.shared_count.get() - 1);
        self.unshared_count.set(self.unshared_count.get() + 1);
        // Sending fails only if the client is gone.
        let _ = watcher.detached_tx.send(watcher.id);
    }

    /// Whether a shared watch has been requested, and has not ended since.
    pub(super) fn has_shared_watch(&self) -> bool {
        self.state.get() != State::Unshared
    }

    /// Whether a shared watch should be started now.
    pub(super) fn may_start(&self) -> bool {
        !self.has_shared_watch()
            && self.unshared_count.get() > 1
            && self.lost_at.get().is_none_or(|lost_at| lost_at.elapsed() > RESTART_BACKOFF)
    }

    /// Records that the shared watch is being requested.
    pub(super) fn starting(&self) {
        self.state.set(State::Starting);
    }

    /// Builds the create request for the shared watch.
    pub(super) fn request(&self) -> WatchCreateRequest {
        let GroupKey { key, range_end, filters, prev_kv, .. } = self.scope.clone();
        // The watch starts at the current revision, so every progress response of the stream is valid for the group.
        WatchCreateRequest {
            key,
            range_end,
            progress_notify: true,
            filters,
            prev_kv,
            ..Default::default()
        }
    }

    /// Records that the shared watch was created and starts after `revision`. Each watcher joins it the next time the
    /// watcher tries to coalesce.
    pub(super) fn started(&self, revision: i64) {
        self.next_revision.set(revision + 1);
        self.reached.set(revision + 1);
        self.state.set(State::Shared);
    }

    /// Detaches all watchers after the shared watch was lost.
    pub(super) fn dissolve(&self) {
        self.lost_at.set(Some(Instant::now()));
        self.state.set(State::Unshared);
        for member in self.members.take() {
            if member.source.get() == EventSource::Shared {
                self.detach(&member);
            }
        }
    }

    /// Delivers a response of the shared watch to the group's watchers. Returns how many received it.
    pub(super) fn deliver(&self, response: &Response) -> usize {
        let Some((first, last)) = response.events else {
            self.advance_to(response.revision());
            return self.notify_progress(response);
        };
        let mut field = Vec::new();
        let mut count = 0;
        self.members.borrow_mut().retain(|member| {
            if member.source.get() != EventSource::Shared {
                return false;
            }
            let next = member.next_revision.get();
            if next > last {
                return true;
            }
            let part = (next > first).then(|| response.since(next));
            encode_watch_id(member.id, &mut field);
            if !member.outlet.try_push(&field, part.as_ref().unwrap_or(&response.rest)) {
                self.detach(member);
                return false;
            }
            member.next_revision.set(last + 1);
            count += 1;
            true
        });
        self.next_revision.set(last + 1);
        self.reached.set(self.reached.get().max(last + 1));
        count
    }

    /// Records that the group's watchers have received all events up to this revision.
    pub(super) fn advance_to(&self, revision: i64) {
        self.reached.set(self.reached.get().max(revision + 1));
    }

    fn notify_progress(&self, response: &Response) -> usize {
        let mut field = Vec::new();
        let mut count = 0;
        for member in self.members.borrow().iter() {
            let wants_progress =
                member.request.progress_notify && member.source.get() == EventSource::Shared;
            // Skip a watcher that is ahead of this notification, which can happen if its previous server was further
            // ahead. The revision that a client sees must never decrease.
            if wants_progress && member.next_revision.get() <= response.revision() + 1 {
                encode_watch_id(member.id, &mut field);
                // If the client's queue is full, skip the notification. The queued events tell the client the revision.
                count += usize::from(member.outlet.try_push(&field, &response.rest));
            }
        }
        count
    }
}
