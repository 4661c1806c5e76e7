//! Groups of watchers that want the same events.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_proto::etcdserverpb::WatchCreateRequest;
use http::HeaderValue;
use tokio::sync::mpsc;

use super::response::{Response, encode_watch_id};
use super::shared_stream::SharedStream;
use crate::grpc::metrics::Metrics;
use crate::grpc::namespace::Namespace;
use crate::grpc::outlet::ResponseSender;
use crate::grpc::stream_key::StreamKey;
use crate::grpc::upstream::Upstream;

/// How long a group waits after it has lost its shared watch. The reason may last.
const RESTART_BACKOFF: Duration = Duration::from_secs(1);
/// Most logins that are remembered. With more, all are forgotten, and new streams with their tokens share less.
const LOGINS_MAX: usize = 16_384;

/// All groups.
pub(in crate::grpc) struct Hub {
    pub(super) upstream: Rc<Upstream>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) namespace: Arc<Namespace>,
    /// Longest response of a server.
    pub(super) response_bytes_max: usize,
    groups: RefCell<HashMap<GroupKey, Rc<Group>>>,
    shared_streams: RefCell<HashMap<StreamKey, Rc<SharedStream>>>,
    /// The names of users by their tokens.
    logins: RefCell<HashMap<Vec<u8>, String>>,
}

/// Whose rights a watcher has. Users share no watch, because the server ends a watch when its user loses the permission.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) enum User {
    #[default]
    Anonymous,
    Named(String),
    /// This proxy does not know the login of this token.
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
    /// The stream of its client, where its watch has this number; 0 if the watch has to be created.
    Own(i64),
    /// The shared stream of its group.
    Shared,
    /// None: the watcher was cancelled.
    Cancelled,
}

/// A watcher of a client.
pub(super) struct Watcher {
    /// Its number for the client.
    pub(super) id: i64,
    pub(super) request: WatchCreateRequest,
    pub(super) source: Cell<EventSource>,
    /// The client has all events before this revision.
    pub(super) next_revision: Cell<i64>,
    pub(super) outlet: ResponseSender,
    /// None for a watcher that does not share, because it wants large responses in fragments.
    pub(super) group: Option<Rc<Group>>,
    /// Tells the client that this watcher needs a watch of its own.
    pub(super) detached_tx: mpsc::UnboundedSender<i64>,
    /// How often a watcher of this client changed its source.
    pub(super) generation: Rc<Cell<u64>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// There is no shared watch.
    Unshared,
    /// It was requested.
    Starting,
    Shared,
}

pub(super) struct Group {
    scope: GroupKey,
    state: Cell<State>,
    /// The members have all events before this revision.
    next_revision: Cell<i64>,
    /// The same, but it also moves on when there are no events.
    reached: Cell<i64>,
    /// May contain watchers that have left.
    members: RefCell<Vec<Rc<Watcher>>>,
    shared_count: Cell<usize>,
    unshared_count: Cell<usize>,
    shared_stream: RefCell<Option<Rc<SharedStream>>>,
    /// When the last shared watch was lost.
    lost_at: Cell<Option<Instant>>,
}

impl Hub {
    pub(in crate::grpc) fn new(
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
            groups: RefCell::default(),
            shared_streams: RefCell::default(),
            logins: RefCell::default(),
        })
    }

    /// Records that a server has given `token` to the user `name`.
    pub(in crate::grpc) fn record_login(&self, token: String, name: String) {
        let mut logins = self.logins.borrow_mut();
        if logins.len() >= LOGINS_MAX {
            logins.clear();
        }
        logins.insert(token.into_bytes(), name);
    }

    pub(super) fn user(&self, rights: &StreamKey) -> User {
        let Some(token) = &rights.token else { return User::Anonymous };
        let name = self.logins.borrow().get(token.as_bytes()).cloned();
        name.map_or_else(|| User::Token(token.clone()), User::Named)
    }

    /// The group for a new watcher.
    pub(super) fn group(
        &self,
        request: &WatchCreateRequest,
        rights: &StreamKey,
        user: &User,
    ) -> Option<Rc<Group>> {
        if request.fragment {
            return None;
        }
        let scope = GroupKey {
            key: request.key.clone(),
            range_end: request.range_end.clone(),
            filters: request.filters.clone(),
            prev_kv: request.prev_kv,
            needs_leader: rights.needs_leader,
            user: user.clone(),
        };
        let mut groups = self.groups.borrow_mut();
        let group = groups.entry(scope.clone()).or_insert_with(|| Rc::new(Group::new(scope)));
        Some(Rc::clone(group))
    }

    /// Lets a watcher join its group if it has all events that the group has. Two watchers without a shared watch get one.
    pub(super) fn try_coalesce(self: &Rc<Self>, watcher: &Rc<Watcher>, rights: &StreamKey) {
        let Some(group) = &watcher.group else { return };
        match group.state.get() {
            State::Shared if group.next_revision.get() <= watcher.next_revision.get() => {
                group.join(watcher)
            }
            State::Unshared if group.unshared_count.get() > 1 && group.may_start() => {
                group.state.set(State::Starting);
                let shared_stream = self.shared_stream(rights);
                *group.shared_stream.borrow_mut() = Some(Rc::clone(&shared_stream));
                shared_stream.start(group);
            }
            _ => {}
        }
    }

    fn shared_stream(self: &Rc<Self>, rights: &StreamKey) -> Rc<SharedStream> {
        let mut shared_streams = self.shared_streams.borrow_mut();
        let shared_stream = shared_streams.entry(rights.clone());
        Rc::clone(
            shared_stream.or_insert_with(|| SharedStream::new(Rc::clone(self), rights.clone())),
        )
    }

    pub(super) fn remove_shared_stream(&self, rights: &StreamKey) {
        self.shared_streams.borrow_mut().remove(rights);
    }

    /// Removes the group if it has no watchers.
    pub(super) fn remove_if_empty(&self, group: &Group) {
        let mut groups = self.groups.borrow_mut();
        let is_current = groups.get(&group.scope).is_some_and(|one| std::ptr::eq(&**one, group));
        if is_current && group.is_empty() {
            groups.remove(&group.scope);
        }
    }

    /// How many watches the servers do not have thanks to the groups.
    pub(in crate::grpc) fn coalesced_watchers(&self) -> usize {
        let groups = self.groups.borrow();
        groups.values().map(|group| group.shared_count.get().saturating_sub(1)).sum()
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
            shared_stream: RefCell::default(),
            lost_at: Cell::new(None),
        }
    }

    /// A new watcher begins with a stream of its own.
    pub(super) fn enter(&self) {
        self.unshared_count.set(self.unshared_count.get() + 1);
    }

    /// A watcher was cancelled. The shared watch ends with the last one.
    pub(super) fn leave(self: &Rc<Self>, watcher: &Watcher) {
        match watcher.source.replace(EventSource::Cancelled) {
            EventSource::Own(_) => self.unshared_count.set(self.unshared_count.get() - 1),
            EventSource::Cancelled => return,
            EventSource::Shared => {
                self.shared_count.set(self.shared_count.get() - 1);
                let mut members = self.members.borrow_mut();
                if members.len() > 16 + 2 * self.shared_count.get() {
                    members.retain(|member| member.source.get() == EventSource::Shared);
                }
            }
        }
        if self.is_empty() {
            self.members.take();
            self.state.set(State::Unshared);
            if let Some(shared_stream) = self.shared_stream.take() {
                shared_stream.stop(self);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shared_count.get() + self.unshared_count.get() == 0
    }

    pub(super) fn join(&self, watcher: &Rc<Watcher>) {
        watcher.source.set(EventSource::Shared);
        watcher.generation.set(watcher.generation.get() + 1);
        self.unshared_count.set(self.unshared_count.get() - 1);
        self.shared_count.set(self.shared_count.get() + 1);
        self.members.borrow_mut().push(Rc::clone(watcher));
    }

    /// Detaches a watcher from the group. Its own watch resumes after the last event that its client has.
    fn detach(&self, watcher: &Watcher) {
        watcher.source.set(EventSource::Own(0));
        watcher.generation.set(watcher.generation.get() + 1);
        watcher.next_revision.set(watcher.next_revision.get().max(self.reached.get()));
        self.shared_count.set(self.shared_count.get() - 1);
        self.unshared_count.set(self.unshared_count.get() + 1);
        // A client that is gone has no use for it.
        let _ = watcher.detached_tx.send(watcher.id);
    }

    /// The stream with the shared watch, if the watcher is on it.
    pub(super) fn shared_stream(&self) -> Option<Rc<SharedStream>> {
        self.shared_stream.borrow().clone()
    }

    /// What the server is asked for.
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

    /// The shared watch is there, and begins behind `revision`. Watchers join when they are offered again.
    pub(super) fn started(&self, revision: i64) {
        self.next_revision.set(revision + 1);
        self.reached.set(revision + 1);
        self.state.set(State::Shared);
    }

    fn may_start(&self) -> bool {
        self.lost_at.get().is_none_or(|lost| lost.elapsed() > RESTART_BACKOFF)
    }

    /// The shared watch was lost.
    pub(super) fn dissolve(&self) {
        self.lost_at.set(Some(Instant::now()));
        self.state.set(State::Unshared);
        *self.shared_stream.borrow_mut() = None;
        for member in self.members.take() {
            if member.source.get() == EventSource::Shared {
                self.detach(&member);
            }
        }
    }

    /// Gives the members a response of the shared watch. Returns how many got it.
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

    /// The members have all events up to this revision.
    pub(super) fn advance_to(&self, revision: i64) {
        self.reached.set(self.reached.get().max(revision + 1));
    }

    fn notify_progress(&self, response: &Response) -> usize {
        let mut field = Vec::new();
        let mut count = 0;
        for member in self.members.borrow().iter() {
            let is_asked =
                member.request.progress_notify && member.source.get() == EventSource::Shared;
            // The member that served this watcher before may have been further. A client must not go back.
            if is_asked && member.next_revision.get() <= response.revision() + 1 {
                encode_watch_id(member.id, &mut field);
                // A client with a full outlet learns it from the events.
                count += usize::from(member.outlet.try_push(&field, &response.rest));
            }
        }
        count
    }
}
