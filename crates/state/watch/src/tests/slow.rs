//! Tests of slow streams: compactions, fairness and wake-ups.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Wake;

use bytes::Bytes;
use etched_mvcc::{Record, RecordsError, Revision};
use etched_proto::etcdserverpb::WatchCreateRequest;
use parking_lot::Mutex;

use super::*;
use crate::EventStore;
use crate::deliver::PREV_KV_READS_MAX;

fn event_revisions(responses: &[WatchResponse]) -> Vec<i64> {
    let events = responses.iter().flat_map(|response| &response.events);
    events.map(|event| event.kv.as_ref().expect("the event has a kv").mod_revision).collect()
}

/// Reads the streams and runs rounds until there is nothing left.
fn settle(server: &mut Server, streams: &[&Stream], budget: &Budget) -> Vec<Vec<WatchResponse>> {
    let mut responses = vec![Vec::new(); streams.len()];
    loop {
        server.catch_up_with(budget);
        let before: usize = responses.iter().map(Vec::len).sum();
        for (stream, responses) in streams.iter().zip(&mut responses) {
            responses.extend(drain(stream));
        }
        if responses.iter().map(Vec::len).sum::<usize>() == before {
            return responses;
        }
    }
}

#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// etcd issue 17529.
#[test]
fn unread_stream_uses_bounded_memory_and_loses_no_events() {
    let mut server = Server::new();
    let stream = server.open_with(2_000);
    stream.create(&watch_key("a")).expect("the watcher is created");
    let last = (0..1_000).map(|value| server.put("a", &value.to_string())).max();
    let counters = server.hub.counters();
    assert!(counters.pending_events < 20, "{counters:?}");
    assert_eq!(counters.slow_watchers, 1);
    server.catch_up();
    assert!(server.hub.counters().pending_events < 20, "catch-up waits for outbox capacity");
    let responses = settle(&mut server, &[&stream], &Budget::default()).remove(0);
    assert_eq!(event_revisions(&responses), (2..=1_001).collect::<Vec<i64>>());
    assert_eq!(last, Some(1_001));
    assert_eq!(server.hub.counters().slow_watchers, 0);
}

#[test]
fn prev_kv_counts_toward_outbox_limit() {
    let mut server = Server::new();
    let big = "x".repeat(10_000);
    for _ in 0..50 {
        server.put("a", &big);
        server.delete("a");
    }
    let stream = server.open_with(50_000);
    let deletes = WatchCreateRequest { filters: vec![0], prev_kv: true, ..watch_key("a") };
    stream.create(&from(2, deletes)).expect("the watcher is created");
    server.catch_up();
    assert_eq!(server.hub.counters().pending_events, 5);
    let responses = settle(&mut server, &[&stream], &Budget::default()).remove(0);
    assert_eq!(event_revisions(&responses), (3..=101).step_by(2).collect::<Vec<i64>>());
}

#[test]
fn large_prev_kv_reads_are_deferred_from_apply_to_catch_up() {
    let mut server = Server::new();
    let keys: Vec<String> = (0..=PREV_KV_READS_MAX).map(|key| format!("a{key:04}")).collect();
    let write = |make: fn(String) -> Op| keys.iter().cloned().map(make).collect::<Vec<Op>>();
    let stream = server.open();
    let with_values = WatchCreateRequest { prev_kv: true, ..watch_range("a", "b") };
    stream.create(&with_values).expect("the watcher is created");
    stream.create(&watch_range("a", "b")).expect("the watcher is created");
    drain(&stream);
    server.write(&write(|key| Op::Put(key, "v".into())));
    server.write(&write(Op::Delete));
    let last = server.put("a", "last");
    let events_of = |responses: &[WatchResponse], watch_id| {
        let events = responses.iter().filter(move |response| response.watch_id == watch_id);
        events.flat_map(|response| response.events.clone()).collect::<Vec<_>>()
    };
    let immediate = drain(&stream);
    assert_eq!(
        events_of(&immediate, 1).len(),
        2 * keys.len() + 1,
        "a watcher without prev_kv is not delayed"
    );
    assert_eq!(
        events_of(&immediate, 0).len(),
        keys.len(),
        "create events have no previous value to read"
    );
    server.catch_up();
    let events = events_of(&drain(&stream), 0);
    assert_eq!(events.len(), keys.len() + 1);
    let deleted = &events[..keys.len()];
    assert!(deleted.iter().all(|event| event.prev_kv.as_ref().is_some_and(|kv| kv.value == "v")));
    assert_eq!(events[keys.len()].kv.as_ref().map(|kv| kv.mod_revision), Some(last));
    assert_eq!(server.hub.counters().slow_watchers, 0);
}

#[test]
fn response_larger_than_outbox_limit_is_delivered() {
    let mut server = Server::new();
    let stream = server.open_with(10);
    let big = "x".repeat(10_000);
    stream.create(&watch_key("a")).expect("the watcher is created");
    drain(&stream);
    server.put("a", &big);
    server.put("a", &big);
    assert_eq!(event_revisions(&drain(&stream)), [2]);
    server.catch_up();
    assert_eq!(event_revisions(&drain(&stream)), [3]);
}

#[test]
fn slow_stream_does_not_delay_other_streams() {
    let server = Server::new();
    let slow = server.open_with(1);
    let fast = server.open();
    slow.create(&watch_key("a")).expect("the watcher is created");
    fast.create(&watch_key("a")).expect("the watcher is created");
    for value in ["2", "3", "4"] {
        server.put("a", value);
    }
    assert_eq!(event_revisions(&drain(&fast)), [2, 3, 4]);
    assert_eq!(
        event_revisions(&drain(&slow)),
        [] as [i64; 0],
        "the create response filled the outbox"
    );
}

#[test]
fn events_during_catch_up_are_neither_lost_nor_duplicated() {
    let mut server = Server::new();
    for value in ["2", "3"] {
        server.put("a", value);
    }
    let stream = server.open();
    stream.create(&from(2, watch_key("a"))).expect("the watcher is created");
    let store = StoreWithHook::new(&server, |apply| {
        apply.put("a", "4");
        apply.put("b", "5");
        apply.put("a", "6");
    });
    server
        .catch_up
        .run(&store, &Budget::default())
        .expect("the store is readable")
        .wakes
        .wake_all();
    server.put("a", "7");
    stream.progress();
    let expected =
        ["0@3 created", "0@3 +a=2:2 +a=3:3", "0@4 +a=4:4", "0@6 +a=6:6", "0@7 +a=7:7", "-1@7"];
    assert_eq!(lines(&stream), expected);
}

#[test]
fn compaction_during_catch_up_cancels_instead_of_skipping_events() {
    let mut server = Server::new();
    for value in ["2", "3", "4"] {
        server.put("a", value);
    }
    let compacted_stream = server.open();
    let at = server.open();
    compacted_stream.create(&from(2, watch_key("a"))).expect("the watcher is created");
    at.create(&from(3, watch_key("a"))).expect("the watcher is created");
    // The store sees the compaction immediately, but the hub is notified only after the round.
    let store = StoreWithHook::new(&server, |apply| apply.past.compact(3));
    server
        .catch_up
        .run(&store, &Budget::default())
        .expect("the store is readable")
        .wakes
        .wake_all();
    assert_eq!(lines(&compacted_stream), ["0@4 created", "0@0 canceled compacted=3"]);
    assert_eq!(lines(&at), ["0@4 created", "0@4 +a=3:3 +a=4:4"]);
}

#[test]
fn compaction_cancels_only_slow_watchers_below_compact_revision() {
    let mut server = Server::new();
    let stream = server.open_with(1);
    for key in ["a", "b", "c"] {
        stream.create(&watch_key(key)).expect("the watcher is created");
    }
    for key in ["a", "b", "a"] {
        server.put(key, "x");
    }
    server.compact(3);
    let responses = settle(&mut server, &[&stream], &Budget::default()).remove(0);
    let seen: Vec<String> = responses.iter().map(line).collect();
    let created = ["0@1 created", "1@1 created", "2@1 created"];
    assert_eq!(seen[..3], created);
    assert_eq!(seen[3..], ["0@0 canceled compacted=3", "1@4 +b=x:3"]);
}

#[test]
fn watcher_canceled_or_dropped_during_catch_up_gets_no_events() {
    let mut server = Server::new();
    server.put("a", "2");
    let kept = server.open();
    let dropped = Some(server.open());
    kept.create(&from(2, watch_key("a"))).expect("the watcher is created");
    dropped
        .as_ref()
        .expect("the stream is open")
        .create(&from(2, watch_key("a")))
        .expect("the watcher is created");
    let ended = Mutex::new(dropped);
    let store = StoreWithHook::new(&server, |apply| {
        kept.cancel(0);
        kept.create(&WatchCreateRequest { watch_id: 4, ..watch_key("a") })
            .expect("the watcher is created");
        drop(ended.lock().take());
        apply.put("a", "3");
    });
    server
        .catch_up
        .run(&store, &Budget::default())
        .expect("the store is readable")
        .wakes
        .wake_all();
    assert_eq!(lines(&kept), ["0@2 created", "0@2 canceled", "4@2 created", "4@3 +a=3:3"]);
    assert_eq!(server.hub.counters().watchers, 1);
}

/// Covers etcd issues 16839 and 17529. A stream with many events must not block another stream, and a watcher must not
/// block another watcher of the same stream.
#[test]
fn catch_up_starves_no_watcher() {
    let mut server = Server::new();
    for value in 0..500 {
        server.put("busy", &value.to_string());
    }
    let rare = server.put("rare", "x");
    let stream = server.open_with(200);
    for _ in 0..5 {
        stream.create(&from(2, watch_key("busy"))).expect("the watcher is created");
    }
    stream.create(&from(2, watch_key("rare"))).expect("the watcher is created");
    let other = server.open_with(200);
    other.create(&from(2, watch_key("busy"))).expect("the watcher is created");
    let budget = Budget { watchers: 2, records: 10, bytes: 1 << 20, sent: 1 << 20 };
    let mut rounds = 0;
    let mut saw_rare_key = false;
    while !saw_rare_key {
        rounds += 1;
        assert!(rounds < 1_000, "the watcher of the rare key starves");
        server.put("busy", "more");
        server.round(&budget).wakes.wake_all();
        drain(&other);
        let responses = drain(&stream);
        saw_rare_key = responses
            .iter()
            .any(|response| event_revisions(std::slice::from_ref(response)) == [rare]);
    }
}

#[test]
fn rare_key_watcher_does_not_wait_for_backlog_on_same_stream() {
    let mut server = Server::new();
    for value in 0..500 {
        server.put("busy", &value.to_string());
    }
    let rare = server.put("rare", "x");
    let stream = server.open_with(300);
    stream.create(&from(2, watch_key("busy"))).expect("the watcher is created");
    stream.create(&from(2, watch_key("rare"))).expect("the watcher is created");
    drain(&stream);
    let mut seen = Vec::new();
    for _ in 0..5 {
        server.round(&Budget::default()).wakes.wake_all();
        seen.extend(event_revisions(&drain(&stream)));
    }
    assert!(seen.contains(&rare), "{seen:?}");
}

/// A synced watcher may fill the stream before each round.
#[test]
fn catch_up_makes_progress_even_if_stream_is_full_again() {
    let mut server = Server::new();
    server.put("a", "2");
    let stream = server.open_with(500);
    stream.create(&watch_key("b")).expect("the watcher is created");
    stream.create(&from(2, watch_key("a"))).expect("the watcher is created");
    for value in ["3", "4", "5"] {
        server.put("b", value);
    }
    assert_eq!(server.hub.counters().slow_watchers, 2, "the stream is full");
    server.round(&Budget::default()).wakes.wake_all();
    assert_eq!(event_revisions(&drain(&stream)), [3, 4, 2]);
}

#[test]
fn watchers_at_nearby_revisions_share_one_scan() {
    let mut server = Server::new();
    for value in 0..50 {
        server.put("a", &value.to_string());
    }
    let stream = server.open();
    for start in 2..42 {
        stream.create(&from(start, watch_key("a"))).expect("the watcher is created");
    }
    let round = server.round(&Budget::default());
    assert!(round.worked && !round.more && server.hub.counters().slow_watchers == 0);
    assert_eq!(
        event_revisions(&drain(&stream)).len(),
        (2..42).map(|start| 52 - start).sum::<i64>() as usize
    );
}

#[test]
fn catch_up_budget_rounds_up_to_whole_revisions() {
    let mut server = Server::new();
    for value in 0..10 {
        let op = |key: &str| Op::Put(key.into(), value.to_string());
        server.write(&[op("a"), op("b"), op("c")]);
    }
    let stream = server.open();
    stream.create(&from(2, watch_range("a", "z"))).expect("the watcher is created");
    drain(&stream);
    let budget = Budget { watchers: 1, records: 4, bytes: 1 << 20, sent: 1 << 20 };
    let mut sizes = Vec::new();
    while server.round(&budget).worked {
        sizes.push(drain(&stream).iter().map(|response| response.events.len()).sum::<usize>());
    }
    assert_eq!(sizes, [6, 6, 6, 6, 6]);
}

#[test]
fn batch_wakes_each_waiting_stream_once() {
    let server = Server::new();
    let count = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&count));
    let cx = Context::from_waker(&waker);
    let mut replies = Vec::new();
    let streams = [1, 2].map(|group| {
        let limits = Limits { outbox_bytes: 1 << 20, fragment_bytes: 1 << 20, group };
        let stream = server.hub.open_stream(limits);
        for _ in 0..3 {
            stream.create(&watch_key("a")).expect("the watcher is created");
        }
        assert!(stream.poll_responses(&cx, &HEADER, usize::MAX, &mut replies).is_ready());
        assert!(stream.poll_responses(&cx, &HEADER, usize::MAX, &mut replies).is_pending());
        stream
    });
    let mut batch = server.past.commit(&[Op::Put("a".into(), "2".into())]);
    batch.extend(server.past.commit(&[Op::Put("a".into(), "3".into())]));
    let wakes = server.hub.notify(&batch, &*server.past).expect("the store is readable");
    assert_eq!(count.0.load(Ordering::Relaxed), 0, "the caller chooses when and where to wake");
    let mut groups: Vec<usize> = wakes.into_iter().map(|(group, _)| group).collect();
    groups.sort_unstable();
    assert_eq!(groups, [1, 2]);
    assert!(streams.iter().all(|stream| drain(stream).len() == 6));
}

#[test]
#[should_panic(expected = "revision 2 notified after 2")]
fn duplicate_revision_notification_panics() {
    let server = Server::new();
    let records = server.past.commit(&[Op::Put("a".into(), "2".into())]);
    for _ in 0..2 {
        server.hub.notify(&records, &*server.past).expect("the store is readable").wake_all();
    }
}

#[test]
fn unwatched_keys_wake_no_streams() {
    let server = Server::new();
    let stream = server.open();
    stream.create(&watch_range("a", "c")).expect("the watcher is created");
    drain(&stream);
    let batch = server.past.commit(&[Op::Put("c".into(), "2".into())]);
    assert!(server.hub.notify(&batch, &*server.past).expect("the store is readable").is_empty());
}

#[test]
fn requests_wait_while_the_outbox_is_full() {
    let server = Server::new();
    let count = Arc::new(WakeCounter::default());
    let waker = Waker::from(Arc::clone(&count));
    let cx = Context::from_waker(&waker);
    let stream = server.open_with(300);
    assert!(stream.poll_capacity(&cx).is_ready());
    for _ in 0..3 {
        stream.create(&watch_key("a")).expect("the watcher is created");
    }
    assert!(stream.poll_capacity(&cx).is_pending());
    drain(&stream);
    assert_eq!(count.0.load(Ordering::Relaxed), 1);
    assert!(stream.poll_capacity(&cx).is_ready());
}

#[test]
fn reason_of_a_refusal_counts_toward_the_outbox() {
    let stream = Server::new().open_with(1000);
    stream.refuse(&"x".repeat(1000));
    assert!(stream.poll_capacity(&Context::from_waker(Waker::noop())).is_pending());
}

#[test]
fn closing_hub_ends_streams_and_catch_up() {
    let server = Server::new();
    let stream = server.open();
    stream.create(&watch_key("a")).expect("the watcher is created");
    server.hub.close();
    let cx = Context::from_waker(Waker::noop());
    let mut replies = Vec::new();
    let mut poll = || stream.poll_responses(&cx, &HEADER, usize::MAX, &mut replies);
    assert_eq!([poll(), poll()], [Poll::Ready(true), Poll::Ready(false)]);
    assert!(!server.catch_up.wait());
    assert_eq!(
        server.open().poll_responses(&cx, &HEADER, usize::MAX, &mut Vec::new()),
        Poll::Ready(false)
    );
}

#[test]
fn store_read_error_keeps_watcher_positions() {
    struct BrokenStore;
    impl EventStore for BrokenStore {
        fn compact_revision(&self) -> i64 {
            0
        }
        fn scan(
            &self,
            _: i64,
            _: i64,
            _: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
        ) -> Result<(), RecordsError> {
            Err(RecordsError("the disk is gone".into()))
        }
        fn kv_at(&self, _: &[u8], _: i64) -> Result<Option<Bytes>, RecordsError> {
            Err(RecordsError("the disk is gone".into()))
        }
    }
    let mut server = Server::new();
    server.put("a", "2");
    let stream = server.open();
    stream.create(&from(2, watch_key("a"))).expect("the watcher is created");
    let error = server
        .catch_up
        .run(&BrokenStore, &Budget::default())
        .expect_err("reading from a broken store fails");
    assert_eq!(error.to_string(), "the disk is gone");
    server.catch_up();
    assert_eq!(lines(&stream), ["0@2 created", "0@2 +a=2:2"]);
}

#[test]
fn revision_bump_record_produces_no_event() {
    struct BumpedStore(Apply);
    impl EventStore for BumpedStore {
        fn compact_revision(&self) -> i64 {
            1
        }
        fn scan(
            &self,
            from: i64,
            until: i64,
            visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
        ) -> Result<(), RecordsError> {
            let mark = Record { tombstone: false, bytes: Bytes::new() };
            if from <= 1 && visit(Revision::start_of(1), mark).is_break() {
                return Ok(());
            }
            self.0.past.scan(from, until, visit)
        }
        fn kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, RecordsError> {
            self.0.past.kv_at(key, revision)
        }
    }
    let mut server = Server::new();
    server.put("a", "2");
    let stream = server.open();
    stream.create(&from(1, watch_range("\0", "\0"))).expect("the watcher is created");
    let raised = BumpedStore(server.apply.clone());
    server.catch_up.run(&raised, &Budget::default()).expect("the store is readable");
    assert_eq!(lines(&stream), ["0@2 created", "0@2 +a=2:2"]);
}

/// An event store that runs `action` between the start of a catch-up round and its scan.
struct StoreWithHook<F> {
    apply: Apply,
    action: Mutex<Option<F>>,
}

impl<F: FnOnce(&Apply)> StoreWithHook<F> {
    fn new(apply: &Apply, action: F) -> Self {
        Self { apply: apply.clone(), action: Mutex::new(Some(action)) }
    }
}

impl<F: FnOnce(&Apply) + Send> EventStore for StoreWithHook<F> {
    fn compact_revision(&self) -> i64 {
        self.apply.past.compact_revision()
    }

    fn scan(
        &self,
        from: i64,
        until: i64,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        if let Some(action) = self.action.lock().take() {
            action(&self.apply);
        }
        self.apply.past.scan(from, until, visit)
    }

    fn kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, RecordsError> {
        self.apply.past.kv_at(key, revision)
    }
}

/// A round's output must be bounded, because its events are sent by the same threads that serve requests.
#[test]
fn catch_up_round_respects_send_budget_across_streams() {
    let mut server = Server::new();
    let value = "x".repeat(1000);
    let last = 41;
    while server.put("a", &value) < last {}
    let streams: Vec<Stream> = (0..4).map(|_| server.open()).collect();
    for (start, stream) in (2..).zip(&streams) {
        stream.create(&from(start, watch_key("a"))).expect("the watcher is created");
        drain(stream);
    }
    let budget = Budget { sent: 40_000, ..Budget::default() };
    let mut seen = vec![Vec::new(); streams.len()];
    let mut rounds = 0;
    while server.round(&budget).worked {
        rounds += 1;
        for (stream, seen) in streams.iter().zip(&mut seen) {
            let new = event_revisions(&drain(stream));
            assert!(!new.is_empty() && new.len() <= 10, "{} events in one round", new.len());
            seen.extend(new);
        }
    }
    assert_eq!(rounds, 4);
    for (start, seen) in (2..).zip(seen) {
        assert_eq!(seen, (start..=last).collect::<Vec<_>>());
    }
}

#[test]
fn slow_watcher_is_canceled_by_compaction_in_same_batch() {
    let mut server = Server::new();
    let slow = server.open_with(1);
    slow.create(&watch_key("a")).expect("the watcher is created");
    server.put("z", "0");
    let other = server.open();
    other.create(&from(2, watch_key("z"))).expect("the watcher is created");
    let mut records = server.past.commit(&[Op::Put("a".into(), "1".into())]);
    records.extend(server.past.commit(&[Op::Put("a".into(), "2".into())]));
    server.past.compact(4);
    server.catch_up();
    server.hub.notify(&records, &*server.past).expect("the store is readable").wake_all();
    server.hub.notify_compacted(4).wake_all();
    let mut seen = lines(&slow);
    server.catch_up();
    seen.extend(lines(&slow));
    assert_eq!(seen, ["0@1 created", "0@0 canceled compacted=4"]);
}
