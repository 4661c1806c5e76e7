//! A watch stream, which handles one client's requests and responses.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;

use etched_proto::etcdserverpb::watch_create_request::FilterType;
use etched_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use etched_proto::raw::RawWatchResponse;

use super::{Hub, Inner};
use crate::index::Span;
use crate::interval::Interval;
use crate::outbox::{Item, NO_WATCH_ID, Outbox, SpillableResponse, WakeList};
use crate::slab::Id;
use crate::watcher::{Cursor, State, WatchOptions, Watcher};

/// A watch stream. Dropping it cancels all its watches.
///
/// The receiving half of a connection submits requests ([`Stream::create`], [`Stream::cancel`], [`Stream::progress`]),
/// and the sending half polls for responses ([`Stream::poll_responses`]). They can share the stream through an `Arc`.
#[derive(Debug)]
pub struct Stream {
    hub: Hub,
    id: Id,
    outbox: Arc<Outbox>,
}

/// How far a stream is behind the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Backlog {
    /// Watchers that are not in sync.
    pub slow_watchers: usize,
    /// Number of revisions by which the slowest watcher lags.
    pub revisions: i64,
    /// Events that wait in the outbox.
    pub pending_events: usize,
}

/// How far one watcher is behind the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lag {
    /// The watcher's key, as in its request.
    pub key: Bytes,
    /// The watcher's range end, as in its request.
    pub range_end: Bytes,
    /// Number of revisions since the first one that has not been sent to it.
    pub revisions: i64,
    /// Its events that wait in the outbox.
    pub pending_events: usize,
}

/// The reason why a watch was not created. The `Display` output is sent to the client as the cancel reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchCreateError {
    /// The start revision is below zero.
    Compacted,
    /// The range ends at or before its key.
    EmptyRange,
    /// The stream has a watcher with this id.
    DuplicateId,
    /// The watcher does not fit into the budget for watchers, which has this many bytes.
    OverBudget(usize),
}

impl fmt::Display for WatchCreateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Compacted => "etcdserver: mvcc: required revision has been compacted",
            Self::EmptyRange => "mvcc: watcher range is empty",
            Self::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream",
            Self::OverBudget(bytes) => {
                return write!(
                    f,
                    "etched: too many watchers for the server's budget of {bytes} bytes; cancel unused watchers"
                );
            }
        })
    }
}

impl Stream {
    pub(super) const fn new(hub: Hub, id: Id, outbox: Arc<Outbox>) -> Self {
        Self { hub, id, outbox }
    }

    /// How far the client is behind. This looks at each of its watchers.
    pub fn backlog(&self) -> Backlog {
        let pending_events = self.outbox.event_counts().pending;
        let mut backlog = Backlog { pending_events, ..Backlog::default() };
        let inner = self.hub.lock();
        for cursor in inner.watchers_of(self.id).filter_map(|watcher| watcher.state.cursor()) {
            backlog.slow_watchers += 1;
            backlog.revisions = backlog.revisions.max(inner.current + 1 - cursor.next);
        }
        if let Some(revision) = self.outbox.lagging_revision() {
            backlog.slow_watchers = backlog.slow_watchers.max(1);
            backlog.revisions = backlog.revisions.max(inner.current + 1 - revision);
        }
        backlog
    }

    /// The memory of the stream's watchers, as their budget counts it.
    pub fn watcher_bytes(&self) -> usize {
        self.hub.lock().streams.get(self.id).expect("an open stream is in the hub").watcher_bytes
    }

    /// The watchers that are not in sync, or that have events in an overflowing outbox.
    pub fn lagging_watchers(&self) -> Vec<Lag> {
        let overflows = self.outbox.lagging_revision().is_some();
        let queued = self.outbox.queued_events();
        let inner = self.hub.lock();
        let lag = |watcher: &Watcher| {
            let unread = watcher.state.cursor().map(|cursor| cursor.next);
            let (first, pending_events) = match queued.get(&watcher.watch_id) {
                Some(queued) if overflows || unread.is_some() => *queued,
                _ => (unread?, 0),
            };
            let (key, range_end) = watcher.span.as_requested();
            Some(Lag { key, range_end, revisions: inner.current + 1 - first, pending_events })
        };
        inner.watchers_of(self.id).filter_map(lag).collect()
    }

    /// Creates a watcher, and queues the response, even if the request is refused. Returns the watch id.
    ///
    /// An empty key means the key `\0`. A range end of one zero byte means that there is no end.
    ///
    /// # Errors
    /// [`WatchCreateError`]. The stream stays open.
    pub fn create(&self, request: &WatchCreateRequest) -> Result<i64, WatchCreateError> {
        self.create_after(0, request)
    }

    /// Like [`Self::create`], for a client that may already have read the store at revision `seen`. That revision can
    /// be ahead of the hub, because readers see a revision shortly before the hub is notified. A watch without a start
    /// revision begins after `seen`.
    ///
    /// # Errors
    /// [`WatchCreateError`]. The stream stays open.
    pub fn create_after(
        &self,
        seen: i64,
        request: &WatchCreateRequest,
    ) -> Result<i64, WatchCreateError> {
        let Ok(result) = self.create_for("", seen, request, || Ok::<_, Infallible>(()));
        result
    }

    /// Like [`Self::create_after`], for `user`. `authorize` runs under the hub lock, so [`Hub::recheck_permissions`]
    /// cannot come between the check and the creation.
    ///
    /// # Errors
    /// The error of `authorize`. No response is queued then.
    pub fn create_for<E>(
        &self,
        user: &str,
        seen: i64,
        request: &WatchCreateRequest,
        authorize: impl FnOnce() -> Result<(), E>,
    ) -> Result<Result<i64, WatchCreateError>, E> {
        let mut wakes = WakeList::default();
        let result = {
            let mut inner = self.hub.lock();
            authorize()?;
            if !user.is_empty() {
                let stream = inner.streams.get_mut(self.id).expect("an open stream is in the hub");
                user.clone_into(&mut stream.user);
            }
            let result = inner.create(self.id, seen, request, &mut wakes);
            if let Err(refusal) = &result {
                self.push_refusal(&inner, &refusal.to_string(), &mut wakes);
            }
            self.hub.signal_if_ready(&inner);
            result
        };
        wakes.wake_all();
        Ok(result)
    }

    /// Queues the response for a watcher that the caller refuses, for example for lack of permission.
    pub fn refuse(&self, reason: &str) {
        let mut wakes = WakeList::default();
        self.push_refusal(&self.hub.lock(), reason, &mut wakes);
        wakes.wake_all();
    }

    /// Cancels a watcher and queues the response. If there is no watcher with this id, returns false and queues nothing.
    pub fn cancel(&self, watch_id: i64) -> bool {
        let mut wakes = WakeList::default();
        let existed = self.hub.lock().cancel(self.id, watch_id, &mut wakes);
        wakes.wake_all();
        existed
    }

    /// Defers the cancellation of new watchers whose start revision is compacted until [`Self::report_compacted`] is
    /// called.
    pub fn defer_compacted(&self) {
        let mut inner = self.hub.lock();
        let stream = inner.streams.get_mut(self.id).expect("an open stream is in the hub");
        stream.unreported.get_or_insert_default();
    }

    /// Whether a watcher waits for [`Self::report_compacted`].
    pub fn has_unreported(&self) -> bool {
        let inner = self.hub.lock();
        let stream = inner.streams.get(self.id).expect("an open stream is in the hub");
        stream.unreported.as_ref().is_some_and(|watchers| !watchers.is_empty())
    }

    /// Queues the cancellations that [`Self::defer_compacted`] has held back.
    pub fn report_compacted(&self) {
        let mut wakes = WakeList::default();
        {
            let mut inner = self.hub.lock();
            let stream = inner.streams.get_mut(self.id).expect("an open stream is in the hub");
            for id in stream.unreported.as_mut().map(std::mem::take).unwrap_or_default() {
                // The client may have canceled the watcher in the meantime.
                if inner.watchers.get(id).is_some() {
                    inner.cancel_compacted(id, &mut wakes);
                }
            }
        }
        wakes.wake_all();
    }

    /// Serves a progress request with one response for the whole stream. If a watcher is catching up, the response is
    /// delayed until that watcher is synced, and further requests share the same response. No response is sent if the
    /// stream has no watchers, or if a watcher is compacted or is waiting for a future revision.
    pub fn progress(&self) {
        let mut wakes = WakeList::default();
        self.hub.lock().respond_to_progress(self.id, &mut wakes);
        wakes.wake_all();
    }

    /// Whether the stream has at most `watchers_max` watchers, and one of them has set `progress_notify`.
    pub fn accepts_notifications(&self, watchers_max: usize) -> bool {
        let inner = self.hub.lock();
        let count = inner.streams.get(self.id).map_or(0, |stream| stream.watchers.len());
        count <= watchers_max && inner.watchers_of(self.id).any(|watcher| watcher.options.progress)
    }

    /// Returns the hub's revision once it exceeds `after`. Only the task that polled last is woken.
    pub fn poll_revision(&self, cx: &Context<'_>, after: i64) -> Poll<i64> {
        let mut inner = self.hub.lock();
        if inner.current > after {
            return Poll::Ready(inner.current);
        }
        inner.revision_waiters.insert(self.id, cx.waker().clone());
        Poll::Pending
    }

    /// The number of notifications that [`Self::notify_progress`] would queue without a limit.
    pub fn notifications_due(&self) -> usize {
        let inner = self.hub.lock();
        inner.watchers_of(self.id).filter(|watcher| watcher.is_due(inner.current)).count()
    }

    /// Queues a progress notification for up to `limit` watchers that have set `progress_notify`, are up to date, and
    /// have not been told the hub's revision. Does nothing if the stream is full.
    pub fn notify_progress(&self, limit: usize) {
        let mut wakes = WakeList::default();
        {
            let mut guard = self.hub.lock();
            let inner = &mut *guard;
            let stream = inner.streams.get(self.id).expect("an open stream is in the hub");
            let mut remaining = limit;
            for id in stream.watchers.values() {
                let Some(watcher) = inner.watchers.get_mut(*id) else { continue };
                if remaining > 0 && watcher.is_due(inner.current) {
                    watcher.report_progress(inner.current, &mut wakes);
                    remaining -= 1;
                }
            }
        }
        wakes.wake_all();
    }

    /// Called after each progress interval. Queues a progress response for each synced watcher that requested progress
    /// notifications and has received no event since the last call. Does nothing if the stream is full.
    pub fn progress_tick(&self) {
        let mut wakes = WakeList::default();
        {
            let mut guard = self.hub.lock();
            let inner = &mut *guard;
            let stream = inner.streams.get(self.id).expect("an open stream is in the hub");
            for id in stream.watchers.values() {
                let Some(watcher) = inner.watchers.get_mut(*id) else { continue };
                let skips_progress = std::mem::take(&mut watcher.skips_progress);
                if watcher.options.progress
                    && !skips_progress
                    && watcher.is_up_to_date(inner.current)
                {
                    watcher.report_progress(inner.current, &mut wakes);
                }
            }
        }
        wakes.wake_all();
    }

    /// Appends queued responses to `out`, at least one and up to about `max_bytes`. Each gets a copy of `header` with
    /// its own revision.
    ///
    /// Returns `Ready(false)` if the hub is closed and the queue is drained. Returns `Pending` if the queue is empty,
    /// and wakes the task when a response arrives. Only the task that polled last is woken.
    ///
    /// # Panics
    /// If the stream has a response in the spill buffer.
    pub fn poll_responses(
        &self,
        cx: &Context<'_>,
        header: &ResponseHeader,
        max_bytes: usize,
        out: &mut Vec<RawWatchResponse>,
    ) -> Poll<bool> {
        let mut last = None;
        let polled = self.poll_with_spill(cx, header, max_bytes, out, &mut last);
        assert!(last.is_none(), "a stream with a spill buffer must use poll_with_spill");
        polled
    }

    /// Like [`Self::poll_responses`], for a stream from [`Hub::open_stream_with_spill`]. If a response is stored in
    /// `last`, it must be sent after the responses in `out`.
    pub fn poll_with_spill(
        &self,
        cx: &Context<'_>,
        header: &ResponseHeader,
        max_bytes: usize,
        out: &mut Vec<RawWatchResponse>,
        last: &mut Option<SpillableResponse>,
    ) -> Poll<bool> {
        self.outbox.poll_drain(cx, header, max_bytes, out, last).map(|drained| {
            if drained.capacity_freed {
                let mut inner = self.hub.lock();
                inner.unpark(self.id);
                self.hub.signal_if_ready(&inner);
            }
            drained.open
        })
    }

    /// Tells each watcher the revision at which it can resume on another stream. If a watcher has not set
    /// `progress_notify` or is catching up, returns false and queues nothing.
    pub fn queue_final_progress(&self) -> bool {
        let mut wakes = WakeList::default();
        {
            let inner = self.hub.lock();
            let stream = inner.streams.get(self.id).expect("an open stream is in the hub");
            let watchers = || stream.watchers.values().filter_map(|id| inner.watchers.get(*id));
            if watchers()
                .any(|watcher| !watcher.options.progress || watcher.state.cursor().is_some())
            {
                return false;
            }
            // Skip watchers with a future start revision, because they resume at that revision.
            for watcher in watchers().filter(|watcher| watcher.is_up_to_date(inner.current)) {
                let item = Item::Progress { watch_id: watcher.watch_id, revision: inner.current };
                self.outbox.push(item, &mut wakes);
            }
        }
        wakes.wake_all();
        true
    }

    /// Returns `Ready` if the outbox has room for the responses to the client's next request. Otherwise the task is
    /// woken once half of the outbox is free. Only the task that polled last is woken.
    pub fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        self.outbox.poll_capacity(cx)
    }

    fn push_refusal(&self, inner: &Inner, reason: &str, wakes: &mut WakeList) {
        let head = WatchResponse {
            watch_id: NO_WATCH_ID,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        };
        self.outbox.push_ahead(Item::Control(inner.current, Box::new(head)), None, wakes);
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.hub.lock().remove_stream(self.id);
    }
}

impl Watcher {
    /// Whether the watcher has received all events up to `current`, and is not waiting for a future revision.
    fn is_up_to_date(&self, current: i64) -> bool {
        self.state == State::Synced && self.start.max(self.seen) <= current
    }

    /// Whether the watcher accepts unsolicited progress notifications and has not yet been told of `current`.
    fn is_due(&self, current: i64) -> bool {
        self.options.progress && self.reported < current && self.is_up_to_date(current)
    }

    fn report_progress(&mut self, revision: i64, wakes: &mut WakeList) {
        debug_assert_eq!(self.state, State::Synced, "progress must not overtake events");
        debug_assert!(
            self.reported <= revision,
            "progress went back from {} to {revision}",
            self.reported
        );
        if self.outbox.try_push(Item::Progress { watch_id: self.watch_id, revision }, wakes) {
            self.reported = revision;
        }
    }
}

impl Inner {
    fn watchers_of(&self, stream: Id) -> impl Iterator<Item = &Watcher> {
        let ids = self.streams.get(stream).into_iter().flat_map(|state| state.watchers.values());
        ids.filter_map(|id| self.watchers.get(*id))
    }

    /// Queues the response to a progress request, or records the watcher that it must wait for.
    fn respond_to_progress(&mut self, stream: Id, wakes: &mut WakeList) {
        let Self { streams, watchers, current, .. } = self;
        let stream = streams.get_mut(stream).expect("an open stream is in the hub");
        let is_synced = |id: &Id| watchers.get(*id).is_some_and(|w| w.is_up_to_date(*current));
        if !stream.watchers.is_empty() && stream.watchers.values().all(is_synced) {
            stream.progress_waits_for = None;
            stream.outbox.push(Item::Progress { watch_id: NO_WATCH_ID, revision: *current }, wakes);
            for id in stream.watchers.values() {
                let watcher = watchers.get_mut(*id).expect("a stream's watcher exists");
                debug_assert!(watcher.reported <= *current, "progress went back to {current}");
                watcher.reported = *current;
            }
        } else {
            // The newest watcher usually finishes last, so this search is seldom repeated.
            let is_behind = |id: &Id| watchers.get(*id).is_some_and(|w| w.state.cursor().is_some());
            stream.progress_waits_for = stream.watchers.values().copied().rfind(is_behind);
        }
    }

    /// Called when `watcher` has caught up or has been canceled. Retries any progress request that was waiting for this
    /// watcher.
    pub(super) fn resume_progress(&mut self, stream: Id, watcher: Id, wakes: &mut WakeList) {
        if self.streams.get(stream).is_some_and(|state| state.progress_waits_for == Some(watcher)) {
            self.respond_to_progress(stream, wakes);
        }
    }

    fn create(
        &mut self,
        stream_id: Id,
        seen: i64,
        request: &WatchCreateRequest,
        wakes: &mut WakeList,
    ) -> Result<i64, WatchCreateError> {
        if request.start_revision < 0 {
            return Err(WatchCreateError::Compacted);
        }
        let start = request.start_revision;
        let seen = if start == 0 && seen > self.current { seen } else { 0 };
        let span = span_from_request(request)?;
        let stream = self.streams.get_mut(stream_id).expect("an open stream is in the hub");
        if !self.budget.admits(stream.watcher_bytes, &span) {
            return Err(WatchCreateError::OverBudget(self.budget.size));
        }
        let watch_id = stream.claim_id(request.watch_id)?;
        self.budget.add(&mut stream.watcher_bytes, &span);
        let outbox = Arc::clone(&stream.outbox);
        let head = WatchResponse { watch_id, created: true, ..WatchResponse::default() };
        outbox.push_ahead(Item::Control(self.current.max(seen), Box::new(head)), None, wakes);
        let id = self.watchers.insert(Watcher {
            stream: stream_id,
            watch_id,
            outbox,
            span,
            start,
            seen,
            options: options_from_request(request),
            permission_check: None,
            state: State::Compacted,
            index_position: 0,
            recipient_position: 0,
            skips_progress: false,
            needs_scan: false,
            reported: 0,
        });
        stream.watchers.insert(watch_id, id);
        self.start_watcher(stream_id, id, start, wakes);
        Ok(watch_id)
    }

    fn start_watcher(&mut self, stream: Id, id: Id, start: i64, wakes: &mut WakeList) {
        if start == 0 || start > self.current {
            self.enter_synced(id);
        } else if start < self.compacted {
            match self.streams.get_mut(stream).and_then(|stream| stream.unreported.as_mut()) {
                Some(unreported) => unreported.push(id),
                None => self.cancel_compacted(id, wakes),
            }
        } else {
            let ticket = self.ready.next_ticket();
            self.enqueue_unsynced(id, Cursor { next: start, ticket });
        }
    }
}

impl super::StreamState {
    /// Claims the requested watch id. If `requested` is 0, claims the next automatic id that is not in use.
    fn claim_id(&mut self, requested: i64) -> Result<i64, WatchCreateError> {
        if requested != 0 {
            let is_in_use = self.watchers.contains_key(&requested);
            return if is_in_use { Err(WatchCreateError::DuplicateId) } else { Ok(requested) };
        }
        while self.watchers.contains_key(&self.next_watch_id) {
            self.next_watch_id += 1;
        }
        self.next_watch_id += 1;
        Ok(self.next_watch_id - 1)
    }
}

/// Returns the key range of a request. The keys are copied, because the request's bytes are slices of a much larger
/// buffer.
fn span_from_request(request: &WatchCreateRequest) -> Result<Span, WatchCreateError> {
    let key: &[u8] = if request.key.is_empty() { b"\0" } else { &request.key };
    let end = &request.range_end[..];
    let start = Bytes::copy_from_slice(key);
    match end {
        b"" => Ok(Span::Key(start)),
        b"\0" => Ok(Span::Range(Interval { start, end: None })),
        _ if end <= key => Err(WatchCreateError::EmptyRange),
        _ => Ok(Span::Range(Interval { start, end: Some(Bytes::copy_from_slice(end)) })),
    }
}

fn options_from_request(request: &WatchCreateRequest) -> WatchOptions {
    WatchOptions {
        no_puts: request.filters.contains(&(FilterType::Noput as i32)),
        no_deletes: request.filters.contains(&(FilterType::Nodelete as i32)),
        prev_kv: request.prev_kv,
        progress: request.progress_notify,
        fragment: request.fragment,
    }
}
