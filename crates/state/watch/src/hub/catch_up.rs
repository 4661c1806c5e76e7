//! Brings unsynced watchers up to date.
//!
//! ```text
//! begin (hub locked)   select the first watcher in the queue, and the ready watchers at slightly later revisions
//!        │
//! read (no lock)       look up the watchers' keys in the key index, or scan the history once if they have many keys
//!        │             or changes; each watcher accepts whole revisions while its stream has capacity
//!        │
//! finish (hub locked)  queue the responses; watchers that reached the end also receive the changes made during the
//!                      round and become synced; the rest return to the queue or wait for capacity
//! ```
//! A round is limited by its [`Budget`]. The hub is locked only at the start and end of a round, for a time that
//! depends on the number of watchers, not on the number of records read. After a round, a watcher moves to the back of
//! the queue. The exception is a watcher that received nothing because other watchers used up its stream's capacity.
//! Such a watcher keeps its position, so it is ahead of the other watchers in the next round, which starts at its first
//! undelivered event.

use std::collections::hash_map::Entry;
use std::ops::ControlFlow;

use etched_mvcc::{Change, Record, RecordsError, Revision};
use rustc_hash::FxHashMap;

use super::{Hub, Inner};
use crate::event::{self, Event, Events, MESSAGE_BYTES_MAX};
use crate::history::{EventStore, KeyIndex};
use crate::index::{Index, Span};
use crate::outbox::{EVENT_BYTES, Item, WakeList};
use crate::positions::Positions;
use crate::slab::Id;
use crate::watcher::{Cursor, State, WatchOptions, Watcher};

/// Brings unsynced watchers up to date, in rounds of limited size. Each hub has one.
#[derive(Debug)]
pub struct CatchUp {
    hub: Hub,
}

/// The limits of a round. A round always reads at least one whole revision.
#[derive(Debug, Clone, Copy)]
pub struct Budget {
    /// Maximum number of watchers.
    pub watchers: usize,
    /// Maximum number of records to read. Also limits the keys and changes that are visited in the key index.
    pub records: usize,
    /// Maximum total size of the records that match a watcher. The same limit applies separately to the events that
    /// include previous values.
    pub bytes: usize,
    /// Byte budget for all streams together. Each stream gets an equal share, but at least `SHARE_MIN`. This bounds how
    /// long one round keeps the streams' threads busy.
    pub sent: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { watchers: 512, records: 10_000, bytes: 4 << 20, sent: 2 << 20 }
    }
}

/// The result of a round.
#[derive(Debug, Default)]
pub struct RoundOutcome {
    /// Whether a watcher was served.
    pub worked: bool,
    /// Whether more work is ready, so that another round can run immediately.
    pub more: bool,
    /// Whether every watcher in the round is the only watcher of its stream, has fallen behind the writes, and can
    /// still queue events in the hub's shared reserve. Pausing between rounds would increase the lag of such watchers.
    pub is_urgent: bool,
    /// Streams that have something to send.
    pub wakes: WakeList,
}

/// Minimum bytes per stream in a round. With less, responses would be mostly headers.
const SHARE_MIN: usize = 4 << 10;

/// Maximum number of revisions in one catch-up response, as in etcd.
const REVISIONS_PER_RESPONSE: usize = 1000;

/// The reason for canceling a watcher whose events of one revision exceed [`MESSAGE_BYTES_MAX`].
const TOO_LARGE: &str = "etched: the events of one revision do not fit into a gRPC message; \
    watch with the option fragment, or without prev_kv";

/// Maximum number of newly written records to buffer during a round.
const NEW_RECORDS_MAX: usize = 4096;

impl CatchUp {
    pub(super) const fn new(hub: Hub) -> Self {
        Self { hub }
    }

    /// Runs one round, if there is something to do.
    ///
    /// # Errors
    /// [`RecordsError`] if the store cannot be read. The watchers keep their positions.
    pub fn run(
        &mut self,
        history: &dyn EventStore,
        budget: &Budget,
    ) -> Result<RoundOutcome, RecordsError> {
        if let Some(spill_buffer) = self.hub.shared.spill_buffer.get() {
            spill_buffer.spill_excess();
        }
        let built_bytes_max = self.hub.built_bytes_max();
        let started_round = self.hub.lock().begin_round(budget, built_bytes_max);
        let Some(mut round) = started_round else { return Ok(RoundOutcome::default()) };
        let is_urgent = round.is_urgent;
        let read = round.read(history, budget);
        // Read the compact revision after the scan. If a compaction removed any record in the scanned range, this
        // revision is above the start of the scan.
        let compact_revision = history.compact_revision();
        let mut wakes = WakeList::default();
        let mut inner = self.hub.lock();
        if let Err(error) = read {
            inner.abandon_round(round);
            return Err(error);
        }
        inner.raise_compact_revision(compact_revision, &mut wakes);
        inner.finish_round(round, history, &mut wakes)?;
        let has_more_work =
            (inner.has_ready_watchers() || self.hub.needs_spill()) && !self.hub.is_paused();
        Ok(RoundOutcome { worked: true, is_urgent, more: has_more_work, wakes })
    }

    /// Blocks until there is something to do. Returns false if the hub is paused or closed.
    pub fn wait(&self) -> bool {
        self.hub.wait_for_work()
    }
}

/// Records written during a round, buffered for the watchers that catch up in that round.
#[derive(Debug, Default)]
pub(super) struct NewRecords {
    records: Vec<(Revision, Record)>,
    /// The first revision that did not fit into the buffer.
    dropped_from: Option<i64>,
}

impl NewRecords {
    /// Adds one revision.
    pub(super) fn push(&mut self, revision: &[(Revision, Record)]) {
        let Some((first, _)) = revision.first() else { return };
        if self.dropped_from.is_none() && self.records.len() + revision.len() <= NEW_RECORDS_MAX {
            self.records.extend_from_slice(revision);
        } else {
            self.dropped_from.get_or_insert(first.main);
        }
    }
}

/// A round in progress.
#[derive(Debug)]
struct ActiveRound {
    /// The watchers in this round, sorted by next revision.
    watchers: Vec<RoundWatcher>,
    /// Finds the watchers of a key.
    index: Index<usize>,
    /// For each stream, the bytes that may still be added.
    capacities: Vec<usize>,
    is_urgent: bool,
    /// A watcher's events of one revision are not built if they exceed this size.
    built_bytes_max: usize,
    /// The hub's revision when the round began.
    current: i64,
    /// First revision that was not read.
    until: i64,
    /// The records that match at least one watcher.
    records: Vec<(Revision, Record)>,
}

/// The changes that the key index has for the watchers of a round.
struct FoundChanges {
    /// In revision order.
    changes: Vec<Change>,
    /// For each watcher, a revision from which its keys have not changed. `None` if the budget did not suffice for its
    /// keys, so that it waits for another round.
    ends: Vec<Option<i64>>,
    /// The number of different spans among the watchers.
    spans: usize,
}

/// A watcher that takes part in this round.
#[derive(Debug)]
struct RoundWatcher {
    id: Id,
    span: Span,
    needs_scan: bool,
    cursor: Cursor,
    options: WatchOptions,
    stream_index: usize,
    /// The revision of the last record that the watcher accepted.
    current_revision: i64,
    /// The revision at which the watcher continues, if that is not where the round ends. Usually its stream became
    /// full there. The watcher receives nothing from this revision onward in this round.
    stopped_at: Option<i64>,
    /// The watcher's events, as indexes into `records`.
    record_indexes: Positions,
    responses: Vec<Events>,
    can_spill: bool,
    /// Whether the events of the revision `stopped_at` fit into no response.
    is_too_large: bool,
}

/// Builds the responses of a round.
struct ResponseBuilder<'a> {
    events: Vec<Event<'a>>,
    history: &'a dyn EventStore,
    /// The bytes of events with previous values that may still be read.
    prev_kv_budget: usize,
    built_bytes_max: usize,
    /// The responses so far, by their events and the option `prev_kv`, and by whether they are built.
    shared: FxHashMap<(Positions, bool, bool), Events>,
}

impl ResponseBuilder<'_> {
    fn response(
        &mut self,
        positions: Positions,
        prev_kv: bool,
        is_built: bool,
    ) -> Result<Events, RecordsError> {
        Ok(match self.shared.entry((positions, prev_kv, is_built)) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => {
                let make = if is_built { Events::build } else { Events::measure };
                let response = make(&mut self.events, &new.key().0, prev_kv, self.history)?;
                new.insert(response).clone()
            }
        })
    }

    /// The size of the events at `positions` in a response.
    fn measure(&mut self, positions: &Positions, prev_kv: bool) -> Result<usize, RecordsError> {
        positions.iter().map(|at| self.events[at].field_len(prev_kv, self.history)).sum()
    }
}

impl Inner {
    fn begin_round(&mut self, budget: &Budget, built_bytes_max: usize) -> Option<ActiveRound> {
        debug_assert!(self.new_records.is_none(), "only one round runs at a time");
        self.continue_unparking();
        let (first, from) = self.ready.front()?;
        let revision_span = i64::try_from(budget.records).unwrap_or(i64::MAX);
        let until = from.saturating_add(revision_span.max(1));
        let nearby = self.ready.within(from..until).filter(|id| *id != first);
        let ids: Vec<Id> =
            std::iter::once(first).chain(nearby).take(budget.watchers.max(1)).collect();
        let mut capacities = Vec::new();
        let mut index_of = FxHashMap::default();
        let mut round = ActiveRound {
            watchers: Vec::with_capacity(ids.len()),
            index: Index::new(),
            capacities: Vec::new(),
            is_urgent: true,
            built_bytes_max,
            current: self.current,
            until: self.current + 1,
            records: Vec::new(),
        };
        for id in ids {
            let watcher = self.watchers.get_mut(id).expect("a ready watcher exists");
            let State::Ready(cursor) = watcher.state else {
                unreachable!("a watcher in the ready queue is in the ready state")
            };
            debug_assert!(
                cursor.next <= self.current,
                "{cursor:?} is ahead of revision {}",
                self.current
            );
            self.ready.remove(id, cursor);
            watcher.state = State::Reading(cursor);
            let stream_index = *index_of.entry(watcher.stream).or_insert_with(|| {
                capacities.push(watcher.outbox.capacity().max(1));
                let stream = self.streams.get(watcher.stream);
                let is_only_watcher = stream.is_some_and(|stream| stream.watchers.len() == 1);
                round.is_urgent &= is_only_watcher && watcher.outbox.is_urgent();
                capacities.len() - 1
            });
            round.index.insert(&watcher.span, round.watchers.len());
            round.watchers.push(RoundWatcher::new(id, watcher, cursor, stream_index));
        }
        let share = (budget.sent / capacities.len()).max(SHARE_MIN);
        round.capacities = capacities.into_iter().map(|capacity| capacity.min(share)).collect();
        self.new_records = Some(NewRecords::default());
        Some(round)
    }

    /// Called when the store cannot be read. All watchers keep their positions.
    fn abandon_round(&mut self, round: ActiveRound) {
        self.new_records = None;
        for watcher in round.watchers {
            if self.is_reading(watcher.id) {
                self.enqueue_unsynced(watcher.id, watcher.cursor);
            }
        }
    }

    fn finish_round(
        &mut self,
        mut round: ActiveRound,
        history: &dyn EventStore,
        wakes: &mut WakeList,
    ) -> Result<(), RecordsError> {
        let new_records =
            self.new_records.take().expect("new records are collected while a round runs");
        debug_assert!(
            new_records.records.first().is_none_or(|(first, _)| first.main > round.current),
            "the new records overlap those that the round has read"
        );
        let mut lagging = Vec::new();
        let mut caught_up = vec![None; round.watchers.len()];
        for (position, watcher) in round.watchers.iter_mut().enumerate() {
            // The client or a compaction canceled the watcher during the round.
            if !self.is_reading(watcher.id) {
                continue;
            }
            let next = watcher.next_revision(round.until);
            debug_assert!(
                next <= round.current + 1,
                "the round read past revision {}",
                round.current
            );
            let records = watcher.record_indexes.iter().map(|position| &round.records[position]);
            let due = records.take_while(|(revision, _)| revision.main < next);
            let keys = due.map(|(_, record)| event::record_key(&record.bytes));
            if let Some(reason) =
                self.watchers.get(watcher.id).and_then(|candidate| candidate.denial_reason(keys))
            {
                self.cancel_denied(watcher.id, &reason, wakes);
                continue;
            }
            let has_responses = !watcher.responses.is_empty();
            self.deliver(watcher, round.current, wakes);
            if watcher.is_too_large {
                self.cancel_denied(watcher.id, TOO_LARGE, wakes);
            } else if next > round.current {
                caught_up[position] = Some(watcher.id);
            } else {
                let starved =
                    !has_responses && (watcher.stopped_at.is_some() || next == watcher.cursor.next);
                let ticket = if starved { watcher.cursor.ticket } else { self.ready.next_ticket() };
                lagging.push((watcher.id, Cursor { next, ticket }));
            }
        }
        self.deliver_new_records(&new_records, &round, &mut caught_up, history, wakes)?;
        for id in caught_up.into_iter().flatten() {
            match new_records.dropped_from {
                Some(next) => lagging.push((id, Cursor { next, ticket: self.ready.next_ticket() })),
                None => {
                    self.enter_synced(id);
                    let stream = self
                        .watchers
                        .get(id)
                        .expect("the watcher that was just synced exists")
                        .stream;
                    self.resume_progress(stream, id, wakes);
                }
            }
        }
        for (id, cursor) in lagging {
            self.enqueue_unsynced(id, cursor);
        }
        Ok(())
    }

    /// Queues the responses of a watcher, even if its stream has become full during the round. Otherwise, synced
    /// watchers of the same stream could starve this watcher.
    fn deliver(&mut self, round_watcher: &mut RoundWatcher, revision: i64, wakes: &mut WakeList) {
        let watcher = self.watchers.get_mut(round_watcher.id).expect("a reading watcher exists");
        watcher.needs_scan = round_watcher.needs_scan;
        for events in round_watcher.responses.drain(..) {
            let item = Item::Events {
                watch_id: watcher.watch_id,
                revision,
                fragment: watcher.options.fragment,
                prev_kv: watcher.options.prev_kv,
                events,
            };
            watcher.outbox.push(item, wakes);
            watcher.skips_progress = true;
        }
    }

    /// Delivers the records written during the round to the watchers in `caught_up`. A watcher whose stream is full is
    /// removed from `caught_up`.
    fn deliver_new_records(
        &mut self,
        new_records: &NewRecords,
        round: &ActiveRound,
        caught_up: &mut [Option<Id>],
        history: &dyn EventStore,
        wakes: &mut WakeList,
    ) -> Result<(), RecordsError> {
        let mut room = round.built_bytes_max;
        for revision in new_records.records.chunk_by(|a, b| a.0.main == b.0.main) {
            let mut events: Vec<Event<'_>> =
                revision.iter().map(|(revision, record)| Event::new(*revision, record)).collect();
            self.recipients.gather(&events, &mut self.watchers, |key, visit| {
                round.index.visit(key, &mut |position: usize| {
                    caught_up[position].into_iter().for_each(&mut *visit)
                });
            });
            let mut forget = |id| {
                caught_up
                    .iter_mut()
                    .filter(|position| **position == Some(id))
                    .for_each(|position| *position = None);
            };
            for (id, reason) in self.recipients.take_denied(&events, &self.watchers) {
                forget(id);
                self.cancel_denied(id, &reason, wakes);
            }
            let mut slow_watchers = Vec::new();
            self.recipients.deliver(
                &mut events,
                &mut self.watchers,
                history,
                &mut room,
                &mut slow_watchers,
                wakes,
            )?;
            for id in slow_watchers {
                forget(id);
                let ticket = self.ready.next_ticket();
                self.enqueue_unsynced(id, Cursor { next: revision[0].0.main, ticket });
            }
        }
        Ok(())
    }

    fn is_reading(&self, id: Id) -> bool {
        self.watchers.get(id).is_some_and(|watcher| matches!(watcher.state, State::Reading(_)))
    }
}

impl ActiveRound {
    fn read(&mut self, history: &dyn EventStore, budget: &Budget) -> Result<(), RecordsError> {
        let mut capacities = self.capacities.clone();
        let index = history.key_index().filter(|_| !self.watchers[0].needs_scan);
        match index.and_then(|index| Some((index, self.find_changes(index, budget)?))) {
            Some((index, found)) => self.read_changes(index, found, budget)?,
            None => {
                self.watchers[0].needs_scan = true;
                self.scan(history, budget)?;
            }
        }
        let events = self.records.iter().map(|(revision, record)| Event::new(*revision, record));
        let mut builder = ResponseBuilder {
            events: events.collect(),
            history,
            prev_kv_budget: budget.bytes.max(1),
            built_bytes_max: self.built_bytes_max,
            shared: FxHashMap::default(),
        };
        for watcher in &mut self.watchers {
            watcher.build_responses(&mut builder, &mut capacities[watcher.stream_index])?;
        }
        Ok(())
    }

    /// Looks up the watchers' changes in the key index. Returns `None` if the first watcher alone exceeds the budget.
    fn find_changes(&self, index: &dyn KeyIndex, budget: &Budget) -> Option<FoundChanges> {
        let mut steps = budget.records;
        let mut changes = Vec::new();
        let mut by_span = FxHashMap::default();
        let mut ends = Vec::with_capacity(self.watchers.len());
        // The watchers are sorted, so the first watcher of a span finds the changes for the others too.
        for RoundWatcher { span, cursor, .. } in &self.watchers {
            let end = *by_span.entry(span).or_insert_with(|| {
                let (key, range_end) = span.as_slices();
                let found =
                    index.find(key, range_end, cursor.next..self.current + 1, &mut steps)?;
                let end = found.iter().map(|(revision, _)| revision.main + 1).max();
                changes.extend(found);
                Some(end.unwrap_or(0))
            });
            if end.is_none() && ends.is_empty() {
                return None;
            }
            ends.push(end);
        }
        changes.sort_unstable();
        changes.dedup();
        Some(FoundChanges { changes, ends, spans: by_span.len() })
    }

    /// Like [`Self::scan`], but reads only the changes in `found`, and only as many as the streams can take.
    fn read_changes(
        &mut self,
        index: &dyn KeyIndex,
        found: FoundChanges,
        budget: &Budget,
    ) -> Result<(), RecordsError> {
        // Streams that watch the same keys share their records.
        let shared_room = found.spans * self.capacities.iter().max().unwrap_or(&0);
        let mut room = budget.bytes.min(self.capacities.iter().sum()).min(shared_room).max(1);
        let mut revisions = Vec::new();
        for changes in found.changes.chunk_by(|a, b| a.0.main == b.0.main) {
            if room == 0 {
                self.until = changes[0].0.main;
                break;
            }
            revisions.extend(changes.iter().map(|(revision, _)| *revision));
            room = room.saturating_sub(changes.iter().map(|(_, bytes)| EVENT_BYTES + bytes).sum());
        }
        for (watcher, end) in self.watchers.iter_mut().zip(&found.ends) {
            if end.is_none() {
                watcher.stopped_at = Some(watcher.cursor.next);
            }
        }
        let mut active = self.watchers.len();
        for (revision, record) in index.read(&revisions)? {
            if self.distribute(revision, &record, &mut active) {
                self.records.push((revision, record));
            }
        }
        for (watcher, end) in self.watchers.iter_mut().zip(found.ends) {
            if end.is_some_and(|end| end <= self.until) {
                watcher.stopped_at.get_or_insert(self.current + 1);
            }
        }
        Ok(())
    }

    /// Collects the records that match a watcher. Previous values are read later, because the store may hold a lock
    /// during the scan.
    ///
    /// If all watchers reached so far are stopped, the scan skips ahead to the next watcher. Otherwise every round
    /// would read the whole gap, and the first watcher would slow down the more it lagged.
    fn scan(&mut self, history: &dyn EventStore, budget: &Budget) -> Result<(), RecordsError> {
        let mut records_read = 0;
        let mut bytes = 0;
        let mut main_revision = 0;
        let mut watchers_reached = 0;
        let mut active = 0;
        let end = self.current + 1;
        while active == 0
            && let Some(from) = self.start_of(watchers_reached).filter(|from| *from < end)
        {
            watchers_reached += 1;
            active = 1;
            history.scan(from, end, &mut |revision, record| {
                if revision.main != main_revision {
                    if records_read > 0 && (records_read >= budget.records || bytes >= budget.bytes)
                    {
                        self.until = revision.main;
                        return ControlFlow::Break(());
                    }
                    main_revision = revision.main;
                    while self
                        .start_of(watchers_reached)
                        .is_some_and(|start| start <= main_revision)
                    {
                        watchers_reached += 1;
                        active += 1;
                    }
                }
                records_read += 1;
                if self.distribute(revision, &record, &mut active) {
                    bytes += record.bytes.len();
                    self.records.push((revision, record));
                }
                if active == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }
        Ok(())
    }

    fn start_of(&self, position: usize) -> Option<i64> {
        self.watchers.get(position).map(|watcher| watcher.cursor.next)
    }

    /// Assigns a record to the matching watchers, and returns false if there are none. `active` counts the watchers
    /// that the scan has reached and that have not stopped.
    fn distribute(&mut self, revision: Revision, record: &Record, active: &mut usize) -> bool {
        // A restore writes a record without a key to bump the revision. That record is not an event.
        if record.bytes.is_empty() {
            return false;
        }
        let Self { index, watchers, capacities, records, .. } = self;
        let mut is_matched = false;
        index.visit(event::record_key(&record.bytes), &mut |position: usize| {
            let watcher = &mut watchers[position];
            if watcher.accepts(revision.main, record, &mut capacities[watcher.stream_index], active)
            {
                watcher.record_indexes.push(records.len());
                is_matched = true;
            }
        });
        is_matched
    }
}

impl RoundWatcher {
    fn new(id: Id, watcher: &Watcher, cursor: Cursor, stream_index: usize) -> Self {
        Self {
            id,
            span: watcher.span.clone(),
            needs_scan: watcher.needs_scan,
            cursor,
            options: watcher.options,
            stream_index,
            current_revision: 0,
            stopped_at: None,
            record_indexes: Positions::default(),
            responses: Vec::new(),
            can_spill: watcher.outbox.can_spill(),
            is_too_large: false,
        }
    }

    /// Whether this watcher receives the record. The decision for its first record of a revision applies to the whole
    /// revision.
    fn accepts(
        &mut self,
        main: i64,
        record: &Record,
        capacity: &mut usize,
        active: &mut usize,
    ) -> bool {
        let is_match = main >= self.cursor.next && self.options.accepts(record.tombstone);
        if self.stopped_at.is_some() || !is_match {
            return false;
        }
        if main != self.current_revision && *capacity == 0 {
            self.stopped_at = Some(main);
            *active -= 1;
            return false;
        }
        self.current_revision = main;
        // Assume that the previous value is as large as the new one. Underestimating would collect records that do not
        // fit and must be read again.
        let values = 1 + usize::from(self.options.prev_kv);
        *capacity = capacity.saturating_sub(EVENT_BYTES + values * record.bytes.len());
        true
    }

    /// Returns the first revision not yet offered to this watcher. `until` is the first revision that the round did not
    /// read. With a small budget, `until` may be below the watcher's cursor.
    fn next_revision(&self, until: i64) -> i64 {
        self.stopped_at.unwrap_or(until).max(self.cursor.next)
    }

    /// Builds responses from this watcher's events while its stream has capacity. The exact event sizes are not known
    /// until this point, because a previous value can be much larger than the new value.
    fn build_responses(
        &mut self,
        builder: &mut ResponseBuilder<'_>,
        capacity: &mut usize,
    ) -> Result<(), RecordsError> {
        let WatchOptions { prev_kv, fragment, .. } = self.options;
        let mut positions = self.record_indexes.iter().peekable();
        let mut response = Positions::default();
        let mut revisions = 0;
        let mut unbuilt = None;
        while let Some(first) = positions.next() {
            let main = builder.events[first].revision.main;
            debug_assert!(main >= self.cursor.next, "revision {main} was already offered");
            let mut revision = Positions::one(first);
            while let Some(at) = positions.next_if(|at| builder.events[*at].revision.main == main) {
                revision.push(at);
            }
            let reads_previous =
                prev_kv && revision.iter().any(|at| builder.events[at].lacks_previous());
            if *capacity == 0 || reads_previous && builder.prev_kv_budget == 0 {
                self.stopped_at = Some(main);
                break;
            }
            // The request limit bounds a single event.
            if revision.single().is_none() {
                let bytes = builder.measure(&revision, prev_kv)?;
                if bytes > MESSAGE_BYTES_MAX && !fragment {
                    self.stopped_at = Some(main);
                    self.is_too_large = true;
                    break;
                }
                if bytes > builder.built_bytes_max && self.can_spill {
                    unbuilt = Some(revision);
                    *capacity = 0;
                    continue;
                }
            }
            for position in revision.iter() {
                let event = &mut builder.events[position];
                let reads_previous = prev_kv && event.lacks_previous();
                let bytes = event.encoded(prev_kv, builder.history)?.len();
                *capacity = capacity.saturating_sub(EVENT_BYTES + bytes);
                if reads_previous {
                    builder.prev_kv_budget = builder.prev_kv_budget.saturating_sub(bytes);
                }
                response.push(position);
            }
            revisions += 1;
            if revisions == REVISIONS_PER_RESPONSE {
                self.responses.push(builder.response(
                    std::mem::take(&mut response),
                    prev_kv,
                    true,
                )?);
                revisions = 0;
            }
        }
        if revisions > 0 {
            self.responses.push(builder.response(response, prev_kv, true)?);
        }
        if let Some(revision) = unbuilt {
            self.responses.push(builder.response(revision, prev_kv, false)?);
        }
        Ok(())
    }
}
