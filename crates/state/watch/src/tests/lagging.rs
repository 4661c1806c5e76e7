//! Tests of the cost of a lagging watcher: the records read for it, and its share of the reserve.

use std::sync::atomic::Ordering::Relaxed;

use super::*;

fn events(stream: &Stream) -> usize {
    drain(stream).iter().map(|response| response.events.len()).sum()
}

fn put_kilobytes(server: &Server, count: usize) {
    for _ in 0..count {
        server.put("k", &"v".repeat(1000));
    }
}

fn watching(server: &Server, request: &WatchCreateRequest) -> Stream {
    let stream = server.open_with(10_000);
    stream.create(request).unwrap();
    drain(&stream);
    stream
}

#[test]
fn catch_up_round_reads_little_more_than_it_sends() {
    for prev_kv in [false, true] {
        let mut server = Server::new();
        put_kilobytes(&server, 500);
        let request = |start| WatchCreateRequest { prev_kv, ..from(start, watch_key("k")) };
        let streams = [3, 200, 400].map(|start| watching(&server, &request(start)));
        server.round(&Budget::default()).wakes.wake_all();
        let events_per_response = if prev_kv { 5 } else { 10 };
        assert_eq!(streams.each_ref().map(events), [events_per_response; 3]);
        assert_eq!(server.past.scanned.load(Relaxed), 3 * (events_per_response + 1));
    }
}

#[test]
fn stream_with_spare_memory_queues_128_responses_like_etcd() {
    let server = Server::new();
    server.hub.set_reserve(1 << 20);
    let stream = watching(&server, &watch_key("k"));
    put_kilobytes(&server, 200);
    assert_eq!(events(&stream), 128);
}

#[test]
fn reserve_is_shared_and_released_by_streams() {
    let server = Server::new();
    server.hub.set_reserve(50_000);
    let filled_stream = || {
        let stream = watching(&server, &watch_key("k"));
        put_kilobytes(&server, 100);
        stream
    };
    let first = filled_stream();
    let [second, first] = [&filled_stream(), &first].map(events);
    assert!((29..33).contains(&first) && (18..22).contains(&second), "{first} {second}");
    drop(filled_stream());
    assert_eq!(events(&filled_stream()), first);
}

/// Dequeues one response and returns its number of events.
fn read_one(stream: &Stream) -> usize {
    let mut responses = Vec::new();
    let cx = Context::from_waker(Waker::noop());
    assert!(stream.poll_responses(&cx, &HEADER, 1, &mut responses).is_ready());
    responses[0].events.len()
}

#[test]
fn actively_reading_client_may_queue_more_responses() {
    let server = Server::new();
    server.hub.set_reserve(1 << 20);
    let stream = watching(&server, &watch_key("k"));
    for _ in 0..4 {
        put_kilobytes(&server, 100);
        read_one(&stream);
    }
    server.compact(server.put("other", "v"));
    assert_eq!(events(&stream), 396);
}

#[test]
fn catch_up_reads_ahead_so_compaction_cancels_no_watcher() {
    let mut server = Server::new();
    server.hub.set_reserve(4 << 20);
    let [alone, shared] = [(); 2].map(|()| watching(&server, &watch_key("k")));
    shared.create(&watch_key("other")).unwrap();
    read_one(&shared);
    put_kilobytes(&server, 300);
    let resumed = server.open_with(10_000);
    resumed.create(&from(2, watch_key("k"))).unwrap();
    assert_eq!([&alone, &shared, &resumed].map(read_one), [1, 1, 0]);
    server.catch_up();
    server.compact(301);
    assert_eq!([&alone, &shared, &resumed].map(events), [299, 299, 300]);
}

#[test]
fn catch_up_is_urgent_only_for_a_lone_watcher_that_fell_behind() {
    for (start, watchers, is_urgent) in [(0, 1, true), (0, 2, false), (2, 1, false)] {
        let mut server = Server::new();
        server.hub.set_reserve(1 << 20);
        put_kilobytes(&server, 1);
        let stream = watching(&server, &from(start, watch_key("k")));
        for _ in 1..watchers {
            stream.create(&watch_key("other")).unwrap();
        }
        put_kilobytes(&server, 300);
        drain(&stream);
        assert_eq!(server.round(&Budget::default()).is_urgent, is_urgent, "{start} {watchers}");
    }
}

#[test]
fn synced_watcher_gets_no_reserve_while_stream_has_unsynced_watcher() {
    let server = Server::new();
    let stream = watching(&server, &watch_key("k"));
    put_kilobytes(&server, 9);
    stream.create(&from(2, watch_key("k"))).unwrap();
    server.hub.set_reserve(1 << 20);
    put_kilobytes(&server, 20);
    assert_eq!(events(&stream), 9);
}

#[test]
fn create_and_cancel_responses_overtake_events_in_reserve() {
    let server = Server::new();
    server.hub.set_reserve(1 << 20);
    let stream = watching(&server, &watch_key("k"));
    stream.create(&watch_key("other")).unwrap();
    drain(&stream);
    put_kilobytes(&server, 100);
    server.put("other", "v");
    stream.create(&watch_key("new")).unwrap();
    stream.cancel(0);
    let seen = lines(&stream);
    assert!(seen.len() < 15, "{} responses", seen.len());
    assert_eq!(seen[seen.len() - 3..], ["2@102 created", "0@102 canceled", "1@102 +other=v:102"]);
    assert_eq!(server.hub.counters().pending_events, 0);
}

#[test]
fn create_response_does_not_overtake_stream_progress() {
    let server = Server::new();
    server.hub.set_reserve(1 << 20);
    let stream = watching(&server, &watch_key("k"));
    put_kilobytes(&server, 20);
    stream.progress();
    stream.create(&from(2, watch_key("k"))).unwrap();
    assert_eq!(lines(&stream)[20..], ["-1@21", "1@21 created"]);
}

#[test]
fn events_in_reserve_count_as_lag_and_do_not_delay_shutdown() {
    let server = Server::new();
    server.hub.set_reserve(1 << 20);
    let stream = watching(&server, &watch_key("k"));
    put_kilobytes(&server, 50);
    assert_eq!((stream.backlog().slow_watchers, stream.backlog().revisions), (1, 50));
    server.hub.close();
    let revisions = drain(&stream).into_iter().map(|response| response.header.unwrap().revision);
    assert!(revisions.eq(2..11));
}
