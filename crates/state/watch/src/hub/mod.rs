//! The state of the hub, and the calls by which apply reports changes.

mod catch_up;
mod resume;
mod stream;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use bytes::Bytes;
use etched_mvcc::{Record, RecordsError, Revision};
use parking_lot::{Condvar, Mutex, MutexGuard};

use etched_proto::etcdserverpb::WatchResponse;

use super::budget::WatcherBudget;
use super::deliver::Recipients;
use super::event::{Event, record_key};
use super::guard::Access;
use super::history::EventStore;
use super::index::Index;
use super::outbox::{Item, Limits, Outbox, WakeList};
use super::reserve::Reserve;
use super::slab::{Id, Slab};
use super::spill_buffer::{SpillBuffer, SpillLimits, SpillStore};
use super::watcher::{Cursor, ReadyQueue, State, Watcher};

use catch_up::NewRecords;
pub use catch_up::{Budget, CatchUp, RoundOutcome};
pub use stream::{Backlog, Lag, Stream, WatchCreateError};

/// Maximum number of previous values to prefetch per batch. The rest are read one at a time.
const PREFETCHED_MAX: usize = 1 << 16;
/// Maximum number of a stream's parked watchers that become ready at a time. More would only be parked again, because
/// one round can fill the stream.
const UNPARKED_MAX: usize = if cfg!(test) { 3 } else { 512 };

/// All watch streams of a server. Clones of this handle share one hub.
#[derive(Debug, Clone)]
pub struct Hub {
    pub(super) shared: Arc<Shared>,
}

/// A snapshot of the hub's metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Open streams.
    pub streams: usize,
    /// Open watchers. A watcher that a compaction has canceled counts until its client cancels it too.
    pub watchers: usize,
    /// Watchers that are not in sync.
    pub slow_watchers: usize,
    /// Events that wait in outboxes.
    pub pending_events: usize,
    /// Events taken from outboxes since the start.
    pub events_total: u64,
}

#[derive(Debug)]
pub(super) struct Shared {
    inner: Mutex<Inner>,
    signal: Mutex<Signal>,
    signaled: Condvar,
    spill_buffer: OnceLock<Arc<SpillBuffer>>,
    reserve: Arc<Reserve>,
}

/// Wakes the catch-up thread.
#[derive(Debug, Default)]
struct Signal {
    has_work: bool,
    /// Set while the hub is paused, and after it is closed.
    is_stopped: bool,
}

/// Everything behind the hub's lock.
#[derive(Debug)]
pub(super) struct Inner {
    /// Number of calls to [`Hub::lock`]. If this count has not changed, no watcher has changed either.
    lock_count: u64,
    /// The last revision reported to the hub. Never decreases.
    pub(super) current: i64,
    /// The compact revision. Never decreases.
    pub(super) compacted: i64,
    pub(super) watchers: Slab<Watcher>,
    budget: WatcherBudget,
    pub(super) streams: Slab<StreamState>,
    pub(super) synced: Index<Id>,
    pub(super) ready: ReadyQueue,
    /// Streams that had capacity for more of their parked watchers than have become ready. Each appears once.
    unparking: VecDeque<Id>,
    /// The changes since the current catch-up round began. None between rounds.
    new_records: Option<NewRecords>,
    pub(super) recipients: Recipients,
    /// Tasks that wait in [`Stream::poll_revision`], by their streams.
    revision_waiters: BTreeMap<Id, Waker>,
    pub(super) closed: bool,
    closed_stream_events: u64,
}

/// The hub's state of a stream.
#[derive(Debug)]
pub(super) struct StreamState {
    pub(super) outbox: Arc<Outbox>,
    /// The user who created the stream's watchers, or empty if there is none.
    pub(super) user: String,
    /// The stream's watchers, keyed by watch id.
    pub(super) watchers: BTreeMap<i64, Id>,
    /// The part of the [`WatcherBudget`] that these watchers use.
    watcher_bytes: usize,
    /// The next id to try when a client does not supply one.
    pub(super) next_watch_id: i64,
    /// Watchers that wait for capacity in the outbox, by ticket. These are exactly the ones in state
    /// [`State::Parked`]. If there are any, the outbox will report freed capacity, or the stream `is_unparking`.
    pub(super) parked: BTreeMap<(u64, Id), Cursor>,
    /// Whether the stream is in [`Inner::unparking`].
    is_unparking: bool,
    /// The unsynced watcher that delays the response to a progress request.
    progress_waits_for: Option<Id>,
    /// Watchers whose cancellation is deferred until [`Stream::report_compacted`]. `None` if the stream cancels
    /// compacted watchers immediately.
    unreported: Option<Vec<Id>>,
}

impl Hub {
    /// Makes a hub for a store at revision `current`. `compacted` is its compact revision, and 0 or less means none.
    /// The [`CatchUp`] serves the unsynced watchers.
    pub fn new(current: i64, compacted: i64) -> (Self, CatchUp) {
        let inner = Inner {
            lock_count: 0,
            current,
            compacted,
            watchers: Slab::new(),
            budget: WatcherBudget::UNLIMITED,
            streams: Slab::new(),
            synced: Index::new(),
            ready: ReadyQueue::default(),
            unparking: VecDeque::new(),
            new_records: None,
            recipients: Recipients::default(),
            revision_waiters: BTreeMap::new(),
            closed: false,
            closed_stream_events: 0,
        };
        let shared = Shared {
            inner: Mutex::new(inner),
            signal: Mutex::default(),
            signaled: Condvar::new(),
            spill_buffer: OnceLock::new(),
            reserve: Arc::default(),
        };
        let hub = Self { shared: Arc::new(shared) };
        (hub.clone(), CatchUp::new(hub))
    }

    /// Opens a stream without watchers. If the hub is closed, the stream is closed too.
    pub fn open_stream(&self, limits: Limits) -> Stream {
        self.open(limits, None)
    }

    /// Sets the size of the reserve, a shared byte budget that lets outboxes exceed their individual limits. The
    /// default is 0.
    pub fn set_reserve(&self, bytes: usize) {
        self.shared.reserve.set_size(bytes);
    }

    /// Limits the memory of all watchers to `bytes`. Further watchers are refused. By default, there is no limit.
    pub fn set_watcher_budget(&self, bytes: usize) {
        self.lock().budget.size = bytes;
    }

    /// Limits the memory for the large responses of [`Self::open_stream_with_spill`]. Only the first call has an effect.
    pub fn enable_spill(&self, limits: SpillLimits, overflow: impl SpillStore + 'static) {
        self.shared
            .spill_buffer
            .get_or_init(|| Arc::new(SpillBuffer::new(limits, Box::new(overflow))));
    }

    /// Like [`Self::open_stream`], for a client that might stop reading. Its responses come from
    /// [`Stream::poll_with_spill`].
    pub fn open_stream_with_spill(&self, limits: Limits) -> Stream {
        self.open(limits, self.shared.spill_buffer.get().cloned())
    }

    fn open(&self, limits: Limits, spill_buffer: Option<Arc<SpillBuffer>>) -> Stream {
        let outbox = Arc::new(Outbox::new(limits, spill_buffer, Arc::clone(&self.shared.reserve)));
        let mut inner = self.lock();
        if inner.closed {
            outbox.close(&mut WakeList::default());
        }
        let id = inner.streams.insert(StreamState {
            outbox: Arc::clone(&outbox),
            user: String::new(),
            watchers: BTreeMap::new(),
            watcher_bytes: 0,
            next_watch_id: 0,
            parked: BTreeMap::new(),
            is_unparking: false,
            progress_waits_for: None,
            unreported: None,
        });
        Stream::new(self.clone(), id, outbox)
    }

    /// Reports applied changes: whole revisions in order, each above [`Hub::current_revision`].
    ///
    /// Call this after the changes become visible to readers of the store, and before the write requests are answered.
    /// It must also precede the call to [`Hub::notify_compacted`] for any later log entry. `history` is used to read
    /// previous values, but only for keys on which a synced watcher has requested `prev_kv`.
    ///
    /// # Errors
    /// [`RecordsError`] if a previous value cannot be read. The process must stop then.
    ///
    /// # Panics
    /// If a revision is not above the current one, because events would be lost or sent twice.
    pub fn notify(
        &self,
        records: &[(Revision, Record)],
        history: &dyn EventStore,
    ) -> Result<WakeList, RecordsError> {
        if records.len() > 1 && history.is_cold() {
            let previous = records
                .iter()
                .map(|(revision, record)| (record_key(&record.bytes), revision.main - 1));
            let needed = previous.filter(|(key, _)| self.wants_previous(key));
            history.prefetch(&needed.take(PREFETCHED_MAX).collect::<Vec<_>>());
        }
        let mut wakes = WakeList::default();
        let mut inner = self.lock();
        let mut has_slow_watchers = false;
        for revision in records.chunk_by(|a, b| a.0.main == b.0.main) {
            let mut events: Vec<Event<'_>> =
                revision.iter().map(|(revision, record)| Event::new(*revision, record)).collect();
            let mut room = self.built_bytes_max();
            inner.gather(&events);
            if inner.recipients.mark_previous(&mut events, &inner.watchers) {
                // Release the lock while reading, because the disk may be slow and network threads need the lock.
                let lock_count = inner.lock_count;
                let mut needed = events.iter_mut().filter(|event| event.needs_previous);
                let read =
                    |event: &mut Event<'_>| event.read_previous(history, &mut room).map(drop);
                MutexGuard::unlocked(&mut inner, || needed.try_for_each(read))?;
                if inner.lock_count != lock_count {
                    inner.gather(&events);
                }
            }
            has_slow_watchers |= inner.publish(revision, &mut events, history, room, &mut wakes)?;
        }
        if has_slow_watchers || self.needs_spill() {
            self.signal_if_ready(&inner);
        }
        Ok(wakes)
    }

    /// Whether a synced watcher wants `prev_kv` for this key.
    pub fn wants_previous(&self, key: &[u8]) -> bool {
        let inner = self.shared.inner.lock();
        let mut is_wanted = false;
        inner.synced.visit(key, &mut |id| {
            is_wanted =
                is_wanted || inner.watchers.get(id).is_some_and(|watcher| watcher.options.prev_kv);
        });
        is_wanted
    }

    /// Reports a compaction at `revision`. Cancels unsynced watchers that need an older revision.
    pub fn notify_compacted(&self, revision: i64) -> WakeList {
        let mut wakes = WakeList::default();
        self.lock().raise_compact_revision(revision, &mut wakes);
        wakes
    }

    /// Calls `access` with the user, key and range end of each watcher. Call this after a permission is revoked.
    pub fn recheck_permissions(
        &self,
        access: impl FnMut(&str, Bytes, Bytes) -> Access,
    ) -> WakeList {
        self.recheck_permissions_of(|_| true, access)
    }

    /// Like [`Self::recheck_permissions`], but only for the streams whose user `is_affected`.
    pub fn recheck_permissions_of(
        &self,
        mut is_affected: impl FnMut(&str) -> bool,
        mut access: impl FnMut(&str, Bytes, Bytes) -> Access,
    ) -> WakeList {
        let mut wakes = WakeList::default();
        let mut locked = self.lock();
        let inner = &mut *locked;
        let streams = inner.streams.iter().filter(|(_, stream)| is_affected(&stream.user));
        let ids = streams.flat_map(|(_, stream)| stream.watchers.values().copied());
        for id in ids.collect::<Vec<_>>() {
            let watcher = inner.watchers.get_mut(id).expect("a stream's watcher exists");
            if watcher.state == State::Compacted {
                continue;
            }
            let stream = inner.streams.get_mut(watcher.stream).expect("a watcher has a stream");
            let (key, range_end) = watcher.span.as_requested();
            match access(&stream.user, key, range_end) {
                Access::Full => watcher.permission_check = None,
                Access::Guarded(guard) => watcher.permission_check = Some(guard),
                Access::Canceled(reason) => inner.cancel_denied(id, &reason, &mut wakes),
                Access::Closed => {
                    stream.watchers.remove(&watcher.watch_id);
                    stream.outbox.close(&mut wakes);
                    inner.remove_watcher(id);
                }
            }
        }
        wakes
    }

    /// Closes all streams and stops the catch-up thread. Streams that are opened later are closed immediately.
    pub fn close(&self) {
        let mut wakes = WakeList::default();
        {
            let mut inner = self.lock();
            inner.closed = true;
            for (_, stream) in inner.streams.iter() {
                stream.outbox.close(&mut wakes);
            }
        }
        self.pause();
        wakes.wake_all();
    }

    /// Returns the last revision reported to the hub.
    pub fn current_revision(&self) -> i64 {
        self.lock().current
    }

    /// Returns a snapshot of the hub's metrics. This visits every watcher.
    pub fn counters(&self) -> Counters {
        let inner = self.lock();
        let is_slow = |watcher: &Watcher| watcher.state.cursor().is_some();
        let mut counters = Counters {
            streams: inner.streams.len(),
            watchers: inner.watchers.len(),
            slow_watchers: inner.watchers.iter().filter(|(_, watcher)| is_slow(watcher)).count(),
            pending_events: 0,
            events_total: inner.closed_stream_events,
        };
        for (_, stream) in inner.streams.iter() {
            let events = stream.outbox.event_counts();
            counters.pending_events += events.pending;
            counters.events_total += events.taken;
        }
        counters
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        let mut inner = self.shared.inner.lock();
        inner.lock_count += 1;
        inner
    }

    /// See [`SpillBuffer::built_bytes_max`].
    fn built_bytes_max(&self) -> usize {
        self.shared.spill_buffer.get().map_or(usize::MAX, |buffer| buffer.built_bytes_max())
    }

    fn needs_spill(&self) -> bool {
        self.shared.spill_buffer.get().is_some_and(|spill_buffer| spill_buffer.needs_spill())
    }

    /// Wakes the catch-up thread if it has something to do.
    pub(super) fn signal_if_ready(&self, inner: &Inner) {
        if inner.has_ready_watchers() || self.needs_spill() {
            self.shared.signal.lock().has_work = true;
            self.shared.signaled.notify_one();
        }
    }

    /// Blocks until the catch-up has something to do. Returns false if the hub is paused or closed.
    pub(super) fn wait_for_work(&self) -> bool {
        let mut signal = self.shared.signal.lock();
        while !signal.has_work && !signal.is_stopped {
            self.shared.signaled.wait(&mut signal);
        }
        signal.has_work = false;
        !signal.is_stopped
    }
}

impl Inner {
    /// Finds the synced watchers that get `events`.
    fn gather(&mut self, events: &[Event<'_>]) {
        let synced = &self.synced;
        self.recipients.gather(events, &mut self.watchers, |key, visit| synced.visit(key, visit));
    }

    /// Delivers one revision to the watchers found by [`Self::gather`]. Watchers that cannot accept the revision become
    /// unsynced. Returns whether any watcher became unsynced. Reads about `room` bytes of previous values at most.
    fn publish(
        &mut self,
        records: &[(Revision, Record)],
        events: &mut [Event<'_>],
        history: &dyn EventStore,
        mut room: usize,
        wakes: &mut WakeList,
    ) -> Result<bool, RecordsError> {
        let Some((Revision { main, .. }, _)) = records.first() else { return Ok(false) };
        assert!(*main > self.current, "revision {main} notified after {}", self.current);
        if let Some(new_records) = &mut self.new_records {
            new_records.push(records);
        }
        for (id, reason) in self.recipients.take_denied(events, &self.watchers) {
            self.cancel_denied(id, &reason, wakes);
        }
        let mut slow_watchers = Vec::new();
        self.recipients.deliver(
            events,
            &mut self.watchers,
            history,
            &mut room,
            &mut slow_watchers,
            wakes,
        )?;
        for id in &slow_watchers {
            self.leave_synced(*id);
            let ticket = self.ready.next_ticket();
            self.enqueue_unsynced(*id, Cursor { next: *main, ticket });
        }
        self.current = *main;
        // A catch-up round may have seen a compaction before this revision was notified.
        if *main < self.compacted {
            slow_watchers.iter().for_each(|id| self.cancel_compacted(*id, wakes));
        }
        self.wake_revision_waiters(wakes);
        Ok(!slow_watchers.is_empty())
    }

    fn wake_revision_waiters(&mut self, wakes: &mut WakeList) {
        while let Some((id, waker)) = self.revision_waiters.pop_first() {
            let stream = self.streams.get(id).expect("a waiting stream is in the hub");
            stream.outbox.add_wake(waker, wakes);
        }
    }

    /// Marks a watcher as synced and adds it to the key index.
    pub(super) fn enter_synced(&mut self, id: Id) {
        let watcher = self.watchers.get_mut(id).expect("a watcher to be synced exists");
        debug_assert!(
            matches!(watcher.state, State::Reading(_) | State::Compacted),
            "a watcher in state {:?} is still in a list",
            watcher.state
        );
        watcher.state = State::Synced;
        watcher.needs_scan = false;
        watcher.index_position = self.synced.insert(&watcher.span, id);
    }

    fn leave_synced(&mut self, id: Id) {
        let watcher = self.watchers.get(id).expect("a synced watcher exists");
        debug_assert_eq!(watcher.state, State::Synced, "only synced watchers are in the index");
        let position = watcher.index_position;
        if let Some(moved) = self.synced.remove(&watcher.span, position) {
            self.watchers.get_mut(moved).expect("a synced watcher exists").index_position =
                position;
        }
    }

    /// Parks a watcher until its stream has capacity. The caller must already have asked the outbox to report freed
    /// capacity.
    pub(super) fn park_at(&mut self, id: Id, cursor: Cursor) {
        let watcher = self.watchers.get_mut(id).expect("a watcher to be parked exists");
        watcher.state = State::Parked(cursor);
        if let Some(stream) = self.streams.get_mut(watcher.stream) {
            stream.parked.insert((cursor.ticket, id), cursor);
        }
    }

    /// Queues an unsynced watcher for catch-up, or parks it if its stream is full.
    pub(super) fn enqueue_unsynced(&mut self, id: Id, cursor: Cursor) {
        let watcher = self.watchers.get_mut(id).expect("a watcher to be queued exists");
        if watcher.outbox.register_if_full() {
            return self.park_at(id, cursor);
        }
        watcher.state = State::Ready(cursor);
        self.ready.insert(id, cursor);
    }

    /// Called when a stream has capacity again. The watchers that have waited longest become ready, and
    /// [`Self::continue_unparking`] takes care of the rest.
    pub(super) fn unpark(&mut self, stream_id: Id) {
        let Some(stream) = self.streams.get_mut(stream_id) else { return };
        for ((_, id), cursor) in std::iter::from_fn(|| stream.parked.pop_first()).take(UNPARKED_MAX)
        {
            let watcher = self.watchers.get_mut(id).expect("a parked watcher exists");
            debug_assert_eq!(watcher.state, State::Parked(cursor), "a parked cursor does not move");
            watcher.state = State::Ready(cursor);
            self.ready.insert(id, cursor);
        }
        if !stream.parked.is_empty() && !std::mem::replace(&mut stream.is_unparking, true) {
            self.unparking.push_back(stream_id);
        }
    }

    /// Unparks more watchers of the next stream that still has capacity. Called before each round.
    fn continue_unparking(&mut self) {
        while let Some(id) = self.unparking.pop_front() {
            let Some(stream) = self.streams.get_mut(id) else { continue };
            stream.is_unparking = false;
            if !stream.parked.is_empty() && !stream.outbox.register_if_full() {
                return self.unpark(id);
            }
        }
    }

    /// Whether a round may find a watcher to serve.
    fn has_ready_watchers(&self) -> bool {
        !self.ready.is_empty() || !self.unparking.is_empty()
    }

    /// Cancels a watcher because its next revision is compacted. Its id stays in use.
    pub(super) fn cancel_compacted(&mut self, id: Id, wakes: &mut WakeList) {
        self.remove_from_list(id);
        let watcher = self.watchers.get_mut(id).expect("a watcher to be canceled exists");
        watcher.state = State::Compacted;
        let head = WatchResponse {
            watch_id: watcher.watch_id,
            canceled: true,
            compact_revision: self.compacted,
            ..WatchResponse::default()
        };
        watcher.outbox.push(Item::Control(0, Box::new(head)), wakes);
        let stream = watcher.stream;
        self.resume_progress(stream, id, wakes);
    }

    /// Cancels a watcher whose user lacks a permission, or whose next response is too large. Events that are already
    /// queued are still delivered.
    fn cancel_denied(&mut self, id: Id, reason: &str, wakes: &mut WakeList) {
        let watcher = self.watchers.get(id).expect("a watcher to be canceled exists");
        watcher.outbox.push(self.cancellation(watcher.watch_id, reason), wakes);
        // The Go client can panic if a progress response directly follows a cancellation that the client did not
        // request. A pending progress request is therefore dropped. etcd likewise drops any progress request that it
        // cannot answer immediately.
        let stream = self.streams.get_mut(watcher.stream).expect("a watcher has a stream");
        stream.progress_waits_for = None;
        self.remove_canceled(id, wakes);
    }

    /// Cancels a watcher at its client's request. Returns false if there is no such watcher.
    fn cancel(&mut self, stream: Id, watch_id: i64, wakes: &mut WakeList) -> bool {
        let stream = self.streams.get(stream).expect("an open stream is in the hub");
        let Some(&id) = stream.watchers.get(&watch_id) else { return false };
        stream.outbox.push_ahead(self.cancellation(watch_id, ""), Some(watch_id), wakes);
        self.remove_canceled(id, wakes);
        true
    }

    fn cancellation(&self, watch_id: i64, reason: &str) -> Item {
        let cancel_reason = reason.to_owned();
        let head = WatchResponse { watch_id, canceled: true, cancel_reason, ..Default::default() };
        Item::Control(self.current, Box::new(head))
    }

    /// Removes a watcher whose cancellation is queued, and frees its id.
    fn remove_canceled(&mut self, id: Id, wakes: &mut WakeList) {
        let watcher = self.watchers.get(id).expect("a watcher to be canceled exists");
        let stream_id = watcher.stream;
        let stream = self.streams.get_mut(stream_id).expect("a watcher has a stream");
        stream.watchers.remove(&watcher.watch_id);
        self.remove_watcher(id);
        self.resume_progress(stream_id, id, wakes);
    }

    /// Removes a watcher.
    pub(super) fn remove_watcher(&mut self, id: Id) {
        self.remove_from_list(id);
        if let Some(watcher) = self.watchers.remove(id) {
            let stream = self.streams.get_mut(watcher.stream).expect("a watcher has a stream");
            self.budget.remove(&mut stream.watcher_bytes, &watcher.span);
        }
    }

    /// Removes a stream and its watchers.
    pub(super) fn remove_stream(&mut self, id: Id) {
        let Some(stream) = self.streams.get(id) else { return };
        self.closed_stream_events += stream.outbox.event_counts().taken;
        let watchers: Vec<Id> = stream.watchers.values().copied().collect();
        for watcher in watchers {
            self.remove_watcher(watcher);
        }
        debug_assert!(
            self.streams.get(id).is_some_and(|stream| stream.parked.is_empty()),
            "a removed watcher is still parked"
        );
        self.revision_waiters.remove(&id);
        self.streams.remove(id);
    }

    /// Removes a watcher from the collection that corresponds to its state: the synced index, the ready queue or the
    /// parked list.
    fn remove_from_list(&mut self, id: Id) {
        let Some(watcher) = self.watchers.get(id) else { return };
        match watcher.state {
            State::Synced => self.leave_synced(id),
            State::Ready(cursor) => self.ready.remove(id, cursor),
            State::Parked(cursor) => {
                if let Some(stream) = self.streams.get_mut(watcher.stream) {
                    stream.parked.remove(&(cursor.ticket, id));
                }
            }
            State::Reading(_) | State::Compacted => {}
        }
    }

    pub(super) fn raise_compact_revision(&mut self, revision: i64, wakes: &mut WakeList) {
        if revision <= self.compacted {
            return;
        }
        self.compacted = revision;
        let is_compacted =
            |watcher: &Watcher| watcher.state.cursor().is_some_and(|at| at.next < revision);
        let compacted_ids: Vec<Id> = self
            .watchers
            .iter()
            .filter(|(_, watcher)| is_compacted(watcher))
            .map(|(id, _)| id)
            .collect();
        for id in compacted_ids {
            self.cancel_compacted(id, wakes);
        }
    }
}
