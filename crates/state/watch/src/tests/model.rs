//! Random interleavings against a model that knows the full history.
//!
//! Each seed runs one hub with transactions, compactions, creations, cancellations, revoked permissions, progress requests
//! and notifications, clients that read a part of their responses, and catch-up rounds with small limits. Other steps can
//! also happen in the middle of a round.
//!
//! Each response is checked when its client reads it. The events must be exactly the next matching events, in whole
//! revisions and without duplicates. A progress response must follow all events up to its revision. At the end, each
//! client must have received all its events. A failing test prints the seed, and `run(seed)` repeats the run.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use etched_fuzz::Rng;
use etched_mvcc::{Record, RecordsError, Revision};
use parking_lot::Mutex;

use etched_proto::etcdserverpb::WatchCreateRequest;
use etched_proto::mvccpb::Event;

use super::fake_store::Change;
use super::*;
use crate::{Access, EventStore, PermissionCheck};

const SEEDS: u64 = 2_000;
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const DENIED: &str = "denied";

#[test]
fn watchers_get_events_once_and_in_order_under_any_interleaving() {
    let mut totals = Totals::default();
    for seed in 0..SEEDS {
        totals.add(run(seed));
    }
    // Check that the seeds cover these cases.
    let Totals { events, caught_up, fragments, progress, unrequested, compacted } = totals;
    assert!(events > 100_000 && caught_up > 10_000, "{totals:?}");
    assert!(fragments > 1_000 && progress > 1_000 && compacted > 1_000, "{totals:?}");
    assert!(unrequested > 1_000, "{totals:?}");
}

#[derive(Debug, Default, Clone, Copy)]
struct Totals {
    events: usize,
    caught_up: usize,
    fragments: usize,
    progress: usize,
    unrequested: usize,
    compacted: usize,
}

impl Totals {
    fn add(&mut self, other: Self) {
        self.events += other.events;
        self.caught_up += other.caught_up;
        self.fragments += other.fragments;
        self.progress += other.progress;
        self.unrequested += other.unrequested;
        self.compacted += other.compacted;
    }
}

fn run(seed: u64) -> Totals {
    let (hub, mut catch_up) = Hub::new(1, 0);
    let apply = Apply { past: Arc::new(FakeStore::new()), hub };
    apply.past.has_key_index.store(seed % 2 == 1, std::sync::atomic::Ordering::Relaxed);
    let world = Mutex::new(World::new(apply.clone(), seed));
    let history = Interleaved { apply, world: &world };
    for _ in 0..120 {
        world.lock().step();
        if world.lock().random.one_in(4) {
            let budget = world.lock().budget();
            catch_up.run(&history, &budget).expect("the store is readable").wakes.wake_all();
        }
    }
    let mut world = world.into_inner();
    for _ in 0..100_000 {
        let budget = world.budget();
        let round = catch_up.run(&*world.apply.past, &budget).expect("the store is readable");
        let read: usize = (0..world.clients.len()).map(|client| world.drain(client, 4_000)).sum();
        if read == 0 && !round.worked {
            world.check_end();
            return world.totals;
        }
    }
    panic!("seed {seed}: the hub never becomes idle");
}

/// An event store that runs other random steps before and after each read.
struct Interleaved<'a> {
    apply: Apply,
    world: &'a Mutex<World>,
}

impl Interleaved<'_> {
    fn run_random_steps(&self) {
        let mut world = self.world.lock();
        for _ in 0..world.random.below(4) {
            world.step();
        }
    }
}

impl crate::KeyIndex for Interleaved<'_> {
    fn find(
        &self,
        key: &[u8],
        range_end: &[u8],
        revisions: std::ops::Range<i64>,
        steps: &mut usize,
    ) -> Option<Vec<etched_mvcc::Change>> {
        self.run_random_steps();
        self.apply.past.find(key, range_end, revisions, steps)
    }

    fn read(&self, revisions: &[Revision]) -> Result<Vec<(Revision, Record)>, RecordsError> {
        self.run_random_steps();
        let records = self.apply.past.read(revisions);
        self.run_random_steps();
        records
    }
}

impl EventStore for Interleaved<'_> {
    fn key_index(&self) -> Option<&dyn crate::KeyIndex> {
        self.apply.past.key_index().and(Some(self as &dyn crate::KeyIndex))
    }

    fn compact_revision(&self) -> i64 {
        self.apply.past.compact_revision()
    }

    fn scan(
        &self,
        from: i64,
        until: i64,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        self.run_random_steps();
        self.apply.past.scan(from, until, visit)?;
        self.run_random_steps();
        Ok(())
    }

    fn kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, RecordsError> {
        self.apply.past.kv_at(key, revision)
    }
}

struct World {
    apply: Apply,
    random: Rng,
    seed: u64,
    clients: Vec<Client>,
    totals: Totals,
}

/// A stream, and the state of its client.
struct Client {
    stream: Stream,
    fragment_bytes: usize,
    /// The expected responses to create and cancel requests, in order.
    expected: Vec<(i64, Expected)>,
    watchers: BTreeMap<i64, Watched>,
}

#[derive(Debug)]
enum Expected {
    Created(Box<Watched>),
    Canceled,
}

/// A watcher as its client sees it.
#[derive(Debug)]
struct Watched {
    request: WatchCreateRequest,
    /// The first revision that the watcher must receive.
    begin: i64,
    /// The last revision whose events the client has received.
    seen: i64,
    /// The header revision of the watcher's last response.
    header: i64,
    /// Events from the fragments of an incomplete response.
    partial: Vec<Event>,
    compacted: bool,
}

impl World {
    fn new(apply: Apply, seed: u64) -> Self {
        let mut world = Self {
            apply,
            random: Rng::new(seed),
            seed,
            clients: Vec::new(),
            totals: Totals::default(),
        };
        for _ in 0..1 + world.random.below(3) {
            world.open();
        }
        world
    }

    fn step(&mut self) {
        let client = self.random.below(self.clients.len());
        match self.random.below(20) {
            0..=6 => self.write(),
            7..=8 => self.create(client),
            9..=13 => {
                let bytes = self.random.below(1_000);
                self.drain(client, bytes);
            }
            14 if self.random.one_in(20) => self.revoke(),
            14 => self.cancel(client),
            15 => self.clients[client].stream.progress(),
            16 => self.clients[client].stream.progress_tick(),
            17 if self.random.one_in(3) => self.compact(),
            17 | 18 => self.notify_progress(client),
            19 if self.random.one_in(6) => {
                self.clients.swap_remove(client);
                self.open();
            }
            _ => {}
        }
    }

    /// Revokes the permission for one key from all current watchers.
    fn revoke(&mut self) {
        let forbidden = self.random.pick(&KEYS).as_bytes();
        let check = move |key: &[u8]| (key == forbidden).then(|| DENIED.to_owned());
        let guard = || Access::Guarded(PermissionCheck(Box::new(check)));
        self.apply.hub.recheck_permissions(|_, _, _| guard()).wake_all();
    }

    fn notify_progress(&mut self, client: usize) {
        let stream = &self.clients[client].stream;
        let due = stream.notifications_due();
        stream.notify_progress(self.random.pick(&[1, usize::MAX]));
        self.totals.unrequested += due - stream.notifications_due();
    }

    fn budget(&mut self) -> Budget {
        let random = &mut self.random;
        let records = 1 + random.pick(&[1, 5, 1_000]);
        let bytes = random.pick(&[1, 100, 10_000]);
        let sent = random.pick(&[1, 10_000, 1 << 20]);
        Budget { watchers: 1 + random.below(8), records, bytes, sent }
    }

    fn open(&mut self) {
        let outbox_bytes = self.random.pick(&[1, 300, 1_000, 100_000]);
        let fragment_bytes = self.random.pick(&[1, 60, 200]);
        let limits = Limits { outbox_bytes, fragment_bytes, group: 0 };
        self.apply.hub.set_reserve(self.random.pick(&[0, 0, 500, 5_000]));
        let stream = self.apply.hub.open_stream(limits);
        let expected = Vec::new();
        let watchers = BTreeMap::new();
        self.clients.push(Client { stream, fragment_bytes, expected, watchers });
    }

    fn transaction(&mut self) -> Vec<Op> {
        let count = self.random.pick(&[1, 1, 1, 2, 5]);
        let mut put = Vec::new();
        let mut deleted = Vec::new();
        let mut ops = Vec::new();
        for _ in 0..count {
            let key = self.random.pick(&KEYS);
            if put.contains(&key) || self.random.one_in(3) {
                if !deleted.contains(&key) {
                    deleted.push(key);
                    ops.push(Op::Delete(key.into()));
                }
            } else {
                put.push(key);
                let value = "v".repeat(self.random.pick(&[0, 5, 50]));
                ops.push(Op::Put(key.into(), format!("{}{value}", self.apply.past.current())));
            }
        }
        ops
    }

    fn write(&mut self) {
        let mut batch = Vec::new();
        for _ in 0..self.random.pick(&[1, 1, 2, 4]) {
            let ops = self.transaction();
            batch.extend(self.apply.past.commit(&ops));
        }
        self.apply.hub.notify(&batch, &*self.apply.past).expect("the store is readable").wake_all();
    }

    fn compact(&mut self) {
        let current = self.apply.past.current();
        let compact_revision = self.apply.past.compact_revision();
        if current > compact_revision {
            let offset = 1 + self.random.below((current - compact_revision) as usize);
            self.apply.compact(compact_revision + offset as i64);
        }
    }

    fn create(&mut self, client: usize) {
        let current = self.apply.hub.current_revision();
        let random = &mut self.random;
        let key = random.pick(&KEYS);
        let end = random.pick(&["", "", "\0", "c", "e", "z"]);
        let start = match random.below(4) {
            0 => 0,
            1 => current + 1 + random.below(4) as i64,
            _ => 1 + random.below(current as usize) as i64,
        };
        let request = WatchCreateRequest {
            filters: random.pick(&[&[][..], &[], &[0], &[1]]).to_vec(),
            prev_kv: random.one_in(2),
            progress_notify: random.one_in(2),
            fragment: random.one_in(2),
            ..from(start, watch_range(key, end))
        };
        let client = &mut self.clients[client];
        if let Ok(watch_id) = client.stream.create(&request) {
            let first = if start == 0 { current + 1 } else { start };
            let seen = first - 1;
            let header = current;
            let watched =
                Watched { request, begin: first, seen, header, partial: vec![], compacted: false };
            client.expected.push((watch_id, Expected::Created(Box::new(watched))));
        } else {
            assert!(!end.is_empty() && end != "\0" && end <= key, "refused without a reason");
            client.expected.push((-1, Expected::Canceled));
        }
    }

    fn cancel(&mut self, client: usize) {
        let watch_id = self.random.below(6) as i64;
        let client = &mut self.clients[client];
        if client.stream.cancel(watch_id) {
            client.expected.push((watch_id, Expected::Canceled));
        }
    }

    /// Reads some responses and checks them; returns how many.
    fn drain(&mut self, client: usize, max_bytes: usize) -> usize {
        let cx = Context::from_waker(Waker::noop());
        let mut replies = Vec::new();
        let _ = self.clients[client].stream.poll_responses(&cx, &HEADER, max_bytes, &mut replies);
        if replies.is_empty() {
            return 0;
        }
        let past = &self.apply.past;
        let check = Check {
            changes: past.changes(),
            compact_revision: past.compact_revision(),
            current: self.apply.hub.current_revision(),
            seed: self.seed,
        };
        for reply in &replies {
            let decode = |event: &Bytes| Event::decode(event.clone()).expect("the event decodes");
            let events = reply.events.iter().map(decode).collect();
            let response = WatchResponse { events, ..reply.head.clone() };
            self.clients[client].on_response(response, &check, &mut self.totals);
        }
        replies.len()
    }

    /// Checks that all clients have all their events, and get a progress response.
    fn check_end(&mut self) {
        let changes = self.apply.past.changes();
        let current = self.apply.past.current();
        for client in &self.clients {
            assert!(client.expected.is_empty(), "seed {}: a request got no response", self.seed);
            for watched in client.watchers.values().filter(|watched| !watched.compacted) {
                let missing = watched.missing(&changes, current);
                assert!(missing.is_empty(), "seed {}: {watched:?} misses {missing:?}", self.seed);
            }
            let gets_progress =
                |watched: &Watched| !watched.compacted && watched.request.start_revision <= current;
            let all_get_progress =
                !client.watchers.is_empty() && client.watchers.values().all(gets_progress);
            client.stream.progress();
            let responses = lines(&client.stream);
            let expected = if all_get_progress { vec![format!("-1@{current}")] } else { vec![] };
            assert_eq!(responses, expected, "seed {}", self.seed);
        }
        let counters = self.apply.hub.counters();
        assert_eq!((counters.slow_watchers, counters.pending_events), (0, 0), "seed {}", self.seed);
    }
}

/// The store state that responses are checked against.
struct Check {
    changes: Vec<Arc<Change>>,
    compact_revision: i64,
    current: i64,
    seed: u64,
}

impl Client {
    fn on_response(&mut self, response: WatchResponse, check: &Check, totals: &mut Totals) {
        let seed = check.seed;
        let id = response.watch_id;
        let revision = response.header.as_ref().expect("the response has a header").revision;
        assert!(revision <= check.current, "seed {seed}: {response:?}");
        if response.canceled && response.compact_revision != 0 {
            totals.compacted += 1;
            let watched = self.watchers.get_mut(&id).expect("the watcher was created earlier");
            assert_eq!((revision, watched.partial.len()), (0, 0));
            assert!(watched.next() < response.compact_revision, "seed {seed}: {watched:?}");
            watched.compacted = true;
        } else if response.cancel_reason == DENIED {
            assert!(self.watchers.remove(&id).is_some(), "seed {seed}");
        } else if response.created || response.canceled {
            let (expected_id, expected) = self.expected.remove(0);
            assert_eq!(id, expected_id, "seed {seed}");
            match expected {
                Expected::Created(watched) => {
                    assert_eq!(revision, watched.header, "seed {seed}");
                    assert!(self.watchers.insert(id, *watched).is_none(), "seed {seed}");
                }
                Expected::Canceled => drop(self.watchers.remove(&id)),
            }
        } else if response.events.is_empty() {
            totals.progress += 1;
            self.progress(id, revision, check);
        } else {
            let limit = self.fragment_bytes;
            let split = response.events.len() > 1 && response.encoded_len() >= limit;
            let watched =
                self.watchers.get_mut(&id).expect("the watcher exists and is not canceled");
            assert!(!split || !watched.request.fragment, "seed {seed}: larger than a fragment");
            watched.events(response, revision, check, totals);
        }
    }

    fn progress(&mut self, id: i64, revision: i64, check: &Check) {
        assert!(
            !self.watchers.is_empty(),
            "seed {}: progress on a stream without watchers",
            check.seed
        );
        for (watch_id, watched) in &mut self.watchers {
            if id == -1 || id == *watch_id {
                assert!(id == -1 || watched.request.progress_notify);
                assert!(!watched.compacted && watched.partial.is_empty());
                assert!(revision >= watched.request.start_revision, "seed {}", check.seed);
                assert!(revision >= watched.header, "seed {}", check.seed);
                let missing = watched.missing(&check.changes, revision);
                assert!(
                    missing.is_empty(),
                    "seed {}: progress was reported before {missing:?}",
                    check.seed
                );
                watched.seen = watched.seen.max(revision);
                watched.header = revision;
            }
        }
    }
}

impl Watched {
    const fn next(&self) -> i64 {
        if self.seen + 1 > self.begin { self.seen + 1 } else { self.begin }
    }

    fn events(&mut self, response: WatchResponse, header: i64, check: &Check, totals: &mut Totals) {
        let seed = check.seed;
        assert!(!self.compacted, "seed {seed}: events after a compaction canceled the watcher");
        assert!(header >= self.header, "seed {seed}: the header revision decreased");
        self.partial.extend(response.events);
        if response.fragment {
            assert!(self.request.fragment);
            totals.fragments += 1;
            return;
        }
        let events = std::mem::take(&mut self.partial);
        let mod_revision =
            |event: &Event| event.kv.as_ref().expect("the event has a kv").mod_revision;
        let last = events.last().map(mod_revision).expect("the response has events");
        assert!(last <= header, "seed {seed}");
        let mut rest = events.iter();
        for change in self.matching(&check.changes, last) {
            let expected = self.event_of(change);
            let without_prev = Event { prev_kv: None, ..expected.clone() };
            let prev_gone = change.revision.main <= check.compact_revision;
            match rest.as_slice().first() {
                Some(event) if *event == expected || prev_gone && *event == without_prev => {
                    rest.next();
                }
                // A compaction has removed this change before it was read.
                _ if change.pruned => {}
                event => panic!("seed {seed}: {event:?} instead of {expected:?} for {self:?}"),
            }
        }
        assert_eq!(rest.as_slice(), [], "seed {seed}: unexpected or duplicate events");
        totals.events += events.len();
        totals.caught_up += usize::from(mod_revision(&events[0]) < last);
        self.seen = last;
        self.header = header;
    }

    /// The changes that the watcher must get next, up to a revision.
    fn matching<'a>(&self, changes: &'a [Arc<Change>], up_to: i64) -> Vec<&'a Change> {
        let next = self.next();
        let is_match = |change: &&Change| {
            let revision = change.revision.main;
            revision >= next
                && revision <= up_to
                && self.covers_key(&change.key)
                && self.accepts(change)
        };
        let first = changes.partition_point(|change| change.revision.main < next);
        changes[first..].iter().map(|change| &**change).filter(is_match).collect()
    }

    /// Returns the changes up to `up_to` that the watcher has not received yet. If a revision changes a key twice, a
    /// compaction at that revision removes the first change without canceling the watcher, as in etcd.
    fn missing<'a>(&self, changes: &'a [Arc<Change>], up_to: i64) -> Vec<&'a Change> {
        let is_replaced = |change: &Change| {
            let mut same_revision =
                changes.iter().filter(|other| other.revision.main == change.revision.main);
            same_revision
                .any(|other| other.key == change.key && other.revision.sub > change.revision.sub)
        };
        let mut missing = self.matching(changes, up_to);
        missing.retain(|change| !(change.pruned && is_replaced(change)));
        missing
    }

    fn covers_key(&self, key: &str) -> bool {
        let end = &self.request.range_end[..];
        match end {
            b"" => self.request.key == key.as_bytes(),
            b"\0" => self.request.key <= *key.as_bytes(),
            _ => self.request.key <= *key.as_bytes() && key.as_bytes() < end,
        }
    }

    fn accepts(&self, change: &Change) -> bool {
        !self.request.filters.contains(&i32::from(change.kv.is_none()))
    }

    fn event_of(&self, change: &Change) -> Event {
        let main = change.revision.main;
        let key_only = mvccpb::KeyValue {
            key: change.key.clone().into(),
            mod_revision: main,
            ..mvccpb::KeyValue::default()
        };
        let is_create = change.kv.as_ref().is_some_and(|kv| kv.create_revision == main);
        let prev = change.prev.clone().filter(|_| self.request.prev_kv && !is_create);
        let delete = i32::from(change.kv.is_none());
        Event { r#type: delete, kv: Some(change.kv.clone().unwrap_or(key_only)), prev_kv: prev }
    }
}
