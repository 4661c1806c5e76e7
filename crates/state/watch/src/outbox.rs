//! The queue of responses that a watch stream has not yet sent to its client.
//!
//! ```text
//! hub (under its lock) ── push / offer ──> queue ── poll_responses ──> network thread ──> client
//!                                            │ at the limit, with no reserve available: `offer` rejects
//!                                            └ below half the limit, or reserve available: the reader notifies the hub
//! ```
//! The queue holds compact items. The reader (the task that polls for responses) turns the items into responses, and
//! splits a response into fragments if the client requested that. Lock order: hub, then outbox.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use etched_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use etched_proto::raw::{RawWatchResponse, Wire};

use super::event::{Events, HEAD_BYTES_MAX, field_len};
use super::reserve::Reserve;
use super::spill_buffer::{SpillBuffer, SpillableEvents};

/// A large response without its events, and a handle to those events.
pub type SpillableResponse = (WatchResponse, SpillableEvents);

/// The watch id of responses that are not about one watcher.
pub(super) const NO_WATCH_ID: i64 = -1;

/// The limits of a stream.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// A stream with this many queued bytes counts as slow. Its watchers wait until half has been sent, and then read
    /// their events from the store. A single response may exceed the limit, and the hub's reserve can extend it.
    pub outbox_bytes: usize,
    /// Responses of at least this encoded size are split if the watcher asked for fragments. In etcd this is the
    /// request limit plus 512 KiB.
    pub fragment_bytes: usize,
    /// The stream's wake group. [`WakeList`] returns it with the stream's waker, so the caller can batch wakers by
    /// thread.
    pub group: usize,
}

/// Tasks to wake, each paired with its stream's wake group. There is one entry for each stream that was waiting.
#[derive(Debug, Default)]
#[must_use = "streams wait until they are woken"]
pub struct WakeList(Vec<(usize, Waker)>);

impl WakeList {
    /// Wakes all tasks directly from the calling thread.
    pub fn wake_all(self) {
        self.0.into_iter().for_each(|(_, waker)| waker.wake());
    }

    /// Whether there is no task to wake.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The tasks, sorted by group.
    pub fn by_group(mut self) -> impl Iterator<Item = (usize, Waker)> {
        self.0.sort_unstable_by_key(|(group, _)| *group);
        self.into_iter()
    }

    /// Appends the tasks of `other`.
    pub fn append(&mut self, mut other: Self) {
        self.0.append(&mut other.0);
    }
}

impl IntoIterator for WakeList {
    type Item = (usize, Waker);
    type IntoIter = std::vec::IntoIter<(usize, Waker)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

/// A response that is not encoded yet.
#[derive(Debug)]
pub(super) enum Item {
    /// The response to a creation or a cancellation, and the revision of its header.
    Control(i64, Box<WatchResponse>),
    Progress {
        watch_id: i64,
        revision: i64,
    },
    Events {
        watch_id: i64,
        revision: i64,
        fragment: bool,
        prev_kv: bool,
        events: Events,
    },
    /// A large response whose events are in the spill buffer, and the revision for its header.
    Spillable(i64, Box<SpillableResponse>),
}

/// A stream's response queue. See the module documentation.
#[derive(Debug)]
pub(super) struct Outbox {
    limits: Limits,
    spill_buffer: Option<Arc<SpillBuffer>>,
    reserve: Arc<Reserve>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    queue: VecDeque<Item>,
    /// The total cost of the items in `queue`.
    bytes: usize,
    /// The part of `bytes` that is above the limit.
    reserved: usize,
    /// Whether `offer` has rejected an item since the last create or cancel response was queued.
    has_overflowed: bool,
    /// Number of responses queued since the reader last dequeued one.
    new_responses: usize,
    /// The number of events in `queue`.
    events: usize,
    events_taken: u64,
    closed: bool,
    /// Whether any of the stream's watchers is parked until capacity becomes available.
    capacity_wanted: bool,
    reader: Option<Waker>,
    requester: Option<Waker>,
}

/// The event counters of an outbox.
pub(super) struct EventCounts {
    /// Events in the queue.
    pub(super) pending: usize,
    /// Events dequeued so far.
    pub(super) taken: u64,
}

/// The result of draining the queue.
pub(super) struct Drained {
    /// False if the stream is closed and fully drained.
    pub(super) open: bool,
    /// Whether capacity became available for parked watchers.
    pub(super) capacity_freed: bool,
}

impl Outbox {
    pub(super) fn new(
        limits: Limits,
        spill_buffer: Option<Arc<SpillBuffer>>,
        reserve: Arc<Reserve>,
    ) -> Self {
        Self { limits, spill_buffer, reserve, state: Mutex::default() }
    }

    /// Whether this outbox takes [`Events::Unbuilt`].
    pub(super) const fn can_spill(&self) -> bool {
        self.spill_buffer.is_some()
    }

    /// Queues an item, even if the stream is full.
    pub(super) fn push(&self, item: Item, wakes: &mut WakeList) {
        self.put(&mut self.state.lock(), item, wakes);
    }

    /// Queues a create or cancel response ahead of the events that exceed the outbox's limit and so use the shared
    /// reserve. The Go client creates its watchers sequentially, and would otherwise wait for each watcher's backlog.
    /// If `canceled` holds a watch id, that watcher's events that would follow the response are dropped.
    pub(super) fn push_ahead(&self, item: Item, canceled: Option<i64>, wakes: &mut WakeList) {
        let mut state = self.state.lock();
        let position = state.position_ahead_of_reserve();
        let overtaken = state.queue.split_off(position);
        self.put(&mut state, item, wakes);
        for item in overtaken {
            if item.watcher() == canceled {
                state.bytes -= item.cost();
                state.events -= item.events();
            } else {
                state.queue.push_back(item);
            }
        }
        self.update_reserve(&mut state);
    }

    /// Queues an item unless the stream is full. In that case, the hub is notified when capacity becomes available.
    pub(super) fn offer(&self, item: Item, wakes: &mut WakeList) -> bool {
        let mut state = self.state.lock();
        if self.is_full(&state) {
            state.capacity_wanted = true;
            state.has_overflowed = true;
            return false;
        }
        self.put(&mut state, item, wakes);
        true
    }

    /// Queues an item, or drops it if the stream is full. Returns whether there was capacity.
    pub(super) fn try_push(&self, item: Item, wakes: &mut WakeList) -> bool {
        let mut state = self.state.lock();
        let has_capacity = !self.is_full(&state);
        if has_capacity {
            self.put(&mut state, item, wakes);
        }
        has_capacity
    }

    /// Adds a task of this stream to `wakes`.
    pub(super) fn add_wake(&self, waker: Waker, wakes: &mut WakeList) {
        wakes.0.push((self.limits.group, waker));
    }

    /// Returns whether the stream is too full for an unsynced watcher. If so, the hub is notified when capacity becomes
    /// available.
    pub(super) fn register_if_full(&self) -> bool {
        let mut state = self.state.lock();
        let is_full = self.catch_up_capacity(&state) == 0;
        state.capacity_wanted |= is_full;
        is_full
    }

    /// Returns the number of bytes that one catch-up round may queue.
    pub(super) fn capacity(&self) -> usize {
        self.catch_up_capacity(&self.state.lock())
    }

    /// Returns whether the stream has fallen behind the writes and the shared reserve has room for more of its events.
    pub(super) fn is_urgent(&self) -> bool {
        let state = self.state.lock();
        state.has_overflowed && self.has_reserve(&state)
    }

    /// Returns the revision of the next response, if that response carries events and the outbox is using the shared
    /// reserve because it has exceeded its own limit.
    pub(super) fn lagging_revision(&self) -> Option<i64> {
        let state = self.state.lock();
        match state.queue.front().filter(|_| state.ends_in_reserve())? {
            Item::Events { revision, .. } | Item::Spillable(revision, _) => Some(*revision),
            Item::Control(..) | Item::Progress { .. } => None,
        }
    }

    /// Returns the revision of the first queued events and the number of queued events, by watch id.
    pub(super) fn queued_events(&self) -> FxHashMap<i64, (i64, usize)> {
        let mut queued = FxHashMap::default();
        for item in &self.state.lock().queue {
            if let Item::Events { revision, .. } | Item::Spillable(revision, _) = item
                && let Some(watch_id) = item.watcher()
            {
                queued.entry(watch_id).or_insert((*revision, 0)).1 += item.events();
            }
        }
        queued
    }

    /// Closes the stream. Queued responses can still be drained, but none can be added. Responses beyond the outbox's
    /// limit (those in the shared reserve) are dropped, so that a slow client does not delay shutdown. The client
    /// receives those events when it resumes its watch.
    pub(super) fn close(&self, wakes: &mut WakeList) {
        let mut state = self.state.lock();
        state.closed = true;
        while state.ends_in_reserve()
            && let Some(item) = state.queue.pop_back()
        {
            state.bytes -= item.cost();
            state.events -= item.events();
            self.update_reserve(&mut state);
        }
        wakes.0.extend(state.reader.take().map(|waker| (self.limits.group, waker)));
        wakes.0.extend(state.requester.take().map(|waker| (self.limits.group, waker)));
    }

    pub(super) fn event_counts(&self) -> EventCounts {
        let state = self.state.lock();
        EventCounts { pending: state.events, taken: state.events_taken }
    }

    /// Dequeues at least one item, and up to `max_bytes`, and converts the items to responses. If the queue is empty,
    /// returns `Pending` and wakes `cx` when an item arrives.
    pub(super) fn poll_drain(
        &self,
        cx: &Context<'_>,
        header: &ResponseHeader,
        max_bytes: usize,
        out: &mut Vec<RawWatchResponse>,
        last: &mut Option<SpillableResponse>,
    ) -> Poll<Drained> {
        let mut items = Vec::new();
        let (drained, requester) = {
            let mut state = self.state.lock();
            if state.queue.is_empty() && !state.closed {
                register_waker(&mut state.reader, cx);
                return Poll::Pending;
            }
            self.take(&mut state, max_bytes, &mut items)
        };
        if let Some(waker) = requester {
            waker.wake();
        }
        for item in items {
            *last = item.into_responses(header, self.limits.fragment_bytes, out);
        }
        Poll::Ready(drained)
    }

    /// Ready if the stream is not full, or if it is closed.
    pub(super) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if self.is_full(&state) && !state.closed {
            register_waker(&mut state.requester, cx);
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Returns whether the outbox rejects further events. While any watcher of the stream waits for capacity, the
    /// stream's other watchers may not use the shared reserve. This lets the queue drain.
    fn is_full(&self, state: &State) -> bool {
        state.bytes >= self.limits.outbox_bytes.max(1)
            && (state.capacity_wanted || !self.has_reserve(state))
    }

    fn has_reserve(&self, state: &State) -> bool {
        self.reserve.has_capacity(state.new_responses, state.reserved)
    }

    fn catch_up_capacity(&self, state: &State) -> usize {
        let limit = self.limits.outbox_bytes.max(1);
        if self.has_reserve(state) { limit } else { limit.saturating_sub(state.bytes) }
    }

    fn update_reserve(&self, state: &mut State) {
        let excess = state.bytes.saturating_sub(self.limits.outbox_bytes);
        self.reserve.resize(&mut state.reserved, excess);
    }

    fn put(&self, state: &mut State, item: Item, wakes: &mut WakeList) {
        if state.closed {
            return;
        }
        if matches!(item, Item::Control(..)) {
            state.has_overflowed = false;
        }
        state.new_responses += 1;
        let cost = item.cost();
        state.events += item.events();
        match (item, &self.spill_buffer) {
            (
                Item::Events { watch_id, revision, fragment, prev_kv, events },
                Some(spill_buffer),
            ) if spill_buffer.accepts(cost) || matches!(events, Events::Unbuilt(_)) => {
                let limit = if fragment { self.limits.fragment_bytes } else { usize::MAX };
                for item in
                    make_spillable(spill_buffer, watch_id, revision, &events, prev_kv, limit)
                {
                    state.bytes += item.cost();
                    state.queue.push_back(item);
                }
            }
            (item, _) => {
                state.bytes += cost;
                state.queue.push_back(item);
            }
        }
        self.update_reserve(state);
        wakes.0.extend(state.reader.take().map(|waker| (self.limits.group, waker)));
    }

    fn take(
        &self,
        state: &mut State,
        max_bytes: usize,
        items: &mut Vec<Item>,
    ) -> (Drained, Option<Waker>) {
        let mut taken_bytes = 0;
        while let Some(item) = state.queue.front() {
            if !items.is_empty() && taken_bytes + item.cost() > max_bytes {
                break;
            }
            taken_bytes += item.cost();
            state.events -= item.events();
            state.events_taken += item.events() as u64;
            items.extend(state.queue.pop_front());
            if matches!(items.last(), Some(Item::Spillable(..))) {
                break;
            }
        }
        state.bytes -= taken_bytes;
        debug_assert!(
            !state.queue.is_empty() || state.bytes == 0 && state.events == 0,
            "an empty outbox counts {} bytes and {} events",
            state.bytes,
            state.events
        );
        state.new_responses = 0;
        self.update_reserve(state);
        if state.queue.is_empty() && state.queue.capacity() > QUEUE_CAPACITY_MAX {
            state.queue = VecDeque::new();
        }
        let is_low = state.bytes <= self.limits.outbox_bytes / 2 || self.has_reserve(state);
        let capacity_freed = is_low && std::mem::take(&mut state.capacity_wanted);
        let requester = if is_low { state.requester.take() } else { None };
        let open = !state.closed || !items.is_empty();
        (Drained { open, capacity_freed }, requester)
    }
}

impl State {
    /// Returns the earliest queue position after which every item is charged to the shared reserve and is addressed to
    /// an individual watcher. The position never separates the fragments of a response.
    fn position_ahead_of_reserve(&self) -> usize {
        let mut position = self.queue.len();
        let mut bytes = 0;
        for (index, item) in self.queue.iter().enumerate().rev() {
            if !matches!(item, Item::Spillable(_, response) if response.0.fragment) {
                position = index + 1;
            }
            bytes += item.cost();
            if bytes > self.reserved || item.watcher().is_none() {
                break;
            }
        }
        position
    }

    /// Returns whether the last queued item lies entirely beyond the outbox's limit, and so is charged to the shared
    /// reserve.
    fn ends_in_reserve(&self) -> bool {
        self.queue.back().is_some_and(|item| item.cost() <= self.reserved)
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        self.reserve.resize(&mut self.state.get_mut().reserved, 0);
    }
}

/// Capacity that an empty queue may keep.
const QUEUE_CAPACITY_MAX: usize = 64;

/// Overhead charged per item and per event, in addition to the encoded events.
const ITEM_BYTES: usize = 128;
pub(super) const EVENT_BYTES: usize = 32;

fn register_waker(slot: &mut Option<Waker>, cx: &Context<'_>) {
    if !slot.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
        *slot = Some(cx.waker().clone());
    }
}

impl Item {
    /// Returns the number of bytes that this item counts against the outbox limit.
    fn cost(&self) -> usize {
        ITEM_BYTES
            + self.events() * EVENT_BYTES
            + match self {
                Self::Events { events, .. } => events.built().iter().map(Bytes::len).sum(),
                Self::Spillable(_, response) => response.1.remaining(),
                Self::Control(_, head) => head.cancel_reason.len(),
                Self::Progress { .. } => 0,
            }
    }

    /// The id of the watcher whose events or progress this item carries.
    fn watcher(&self) -> Option<i64> {
        match self {
            Self::Control(..) | Self::Progress { watch_id: NO_WATCH_ID, .. } => None,
            Self::Events { watch_id, .. } | Self::Progress { watch_id, .. } => Some(*watch_id),
            Self::Spillable(_, response) => Some(response.0.watch_id),
        }
    }

    fn events(&self) -> usize {
        match self {
            Self::Events { events, .. } => events.count(),
            Self::Spillable(_, response) => response.1.count,
            Self::Control(..) | Self::Progress { .. } => 0,
        }
    }

    /// Appends the item's responses to `out`, or returns its response if the events are in the spill buffer.
    fn into_responses(
        self,
        header: &ResponseHeader,
        limit: usize,
        out: &mut Vec<RawWatchResponse>,
    ) -> Option<SpillableResponse> {
        let header = |revision| Some(ResponseHeader { revision, ..*header });
        match self {
            Self::Control(revision, head) => {
                let head = WatchResponse { header: header(revision), ..*head };
                out.push(RawWatchResponse { head, events: Vec::new() });
            }
            Self::Progress { watch_id, revision } => {
                let head =
                    WatchResponse { header: header(revision), watch_id, ..Default::default() };
                out.push(RawWatchResponse { head, events: Vec::new() });
            }
            Self::Events { watch_id, revision, fragment, events, .. } => {
                let head =
                    WatchResponse { header: header(revision), watch_id, ..Default::default() };
                let response = RawWatchResponse { head, events: events.into_built() };
                if fragment && response.events.len() > 1 && response.wire_len() >= limit {
                    split(response, limit, out);
                } else {
                    out.push(response);
                }
            }
            Self::Spillable(revision, mut response) => {
                response.0.header = header(revision);
                return Some(*response);
            }
        }
        None
    }
}

/// Splits a response into fragments below `limit` bytes. All but the last have the `fragment` flag set, which counts
/// toward their size.
fn split(response: RawWatchResponse, limit: usize, out: &mut Vec<RawWatchResponse>) {
    let head = WatchResponse { fragment: true, ..response.head };
    let sizes = response.events.iter().map(field_len);
    let mut events = response.events.iter().cloned();
    for (count, _, fragment) in fragments(sizes, limit.saturating_sub(head.wire_len())) {
        let head = WatchResponse { fragment, ..head.clone() };
        out.push(RawWatchResponse { head, events: events.by_ref().take(count).collect() });
    }
}

/// Puts events into the spill buffer, and returns queue items for them. Each item is one message below `limit` bytes.
fn make_spillable(
    spill_buffer: &SpillBuffer,
    watch_id: i64,
    revision: i64,
    events: &Events,
    prev_kv: bool,
    limit: usize,
) -> impl Iterator<Item = Item> {
    let handle = spill_buffer.insert(events, prev_kv);
    let sizes = events.sizes().map(|(_, size)| size);
    let mut end = 0;
    fragments(sizes, limit.saturating_sub(HEAD_BYTES_MAX)).map(move |(count, bytes, fragment)| {
        let range = end..end + bytes;
        end = range.end;
        let events = SpillableEvents { handle: Arc::clone(&handle), range, count };
        let head = WatchResponse { watch_id, fragment, ..Default::default() };
        Item::Spillable(revision, Box::new((head, events)))
    })
}

/// Splits events of these `sizes` into runs below `limit` bytes. Yields the count and the bytes of each run, and
/// whether more follow. A single event is never split.
fn fragments(
    sizes: impl Iterator<Item = usize>,
    limit: usize,
) -> impl Iterator<Item = (usize, usize, bool)> {
    let mut sizes = sizes.peekable();
    std::iter::from_fn(move || {
        let mut bytes = sizes.next()?;
        let mut count = 1;
        while let Some(size) = sizes.next_if(|size| bytes + size < limit) {
            bytes += size;
            count += 1;
        }
        Some((count, bytes, sizes.peek().is_some()))
    })
}
