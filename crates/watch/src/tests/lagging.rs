//! What a watcher that lags costs: the records that are read for it, and its part of the reserve.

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
fn a_round_reads_little_more_than_it_sends() {
    for prev_kv in [false, true] {
        let mut server = Server::new();
        put_kilobytes(&server, 500);
        let request = |start| WatchCreateRequest { prev_kv, ..from(start, watch_key("k")) };
        let streams = [3, 200, 400].map(|start| watching(&server, &request(start)));
        server.round(&Budget::default()).wakes.wake_all();
        let each = if prev_kv { 5 } else { 10 };
        assert_eq!(streams.each_ref().map(events), [each; 3]);
        assert_eq!(server.past.scanned.load(Relaxed), 3 * (each + 1));
    }
}

#[test]
fn with_the_reserve_a_stream_queues_as_many_responses_as_in_etcd() {
    let server = Server::new();
    server.hub.set_reserve(1 << 20);
    let stream = watching(&server, &watch_key("k"));
    put_kilobytes(&server, 200);
    assert_eq!(events(&stream), 128);
}

#[test]
fn streams_share_the_reserve_and_give_it_back() {
    let server = Server::new();
    server.hub.set_reserve(50_000);
    let filled = || {
        let stream = watching(&server, &watch_key("k"));
        put_kilobytes(&server, 100);
        stream
    };
    let first = filled();
    let [second, first] = [&filled(), &first].map(events);
    assert!((29..33).contains(&first) && (18..22).contains(&second), "{first} {second}");
    drop(filled());
    assert_eq!(events(&filled()), first);
}

#[test]
fn only_a_watcher_that_was_synced_and_is_alone_in_its_stream_reads_ahead() {
    let mut server = Server::new();
    server.hub.set_reserve(1 << 20);
    let [alone, shared] = [(); 2].map(|()| watching(&server, &watch_key("k")));
    shared.create(&watch_key("other")).unwrap();
    put_kilobytes(&server, 300);
    drain(&alone);
    assert!(server.round(&Budget::default()).is_urgent);
    let resumed = watching(&server, &from(2, watch_key("k")));
    drain(&shared);
    server.catch_up();
    assert_eq!([&alone, &shared, &resumed].map(events), [300 - 128, 10, 10]);
    assert!(!server.round(&Budget::default()).is_urgent);
}

#[test]
fn a_synced_watcher_gets_no_reserve_while_its_neighbour_waits() {
    let server = Server::new();
    server.hub.set_reserve(1 << 20);
    let stream = watching(&server, &watch_key("k"));
    put_kilobytes(&server, 20);
    stream.create(&from(2, watch_key("k"))).unwrap();
    put_kilobytes(&server, 20);
    assert_eq!(events(&stream), 20);
}

#[test]
fn events_in_the_reserve_count_as_lag_and_delay_no_stop() {
    let server = Server::new();
    server.hub.set_reserve(1 << 20);
    let stream = watching(&server, &watch_key("k"));
    put_kilobytes(&server, 50);
    assert_eq!((stream.backlog().slow_watchers, stream.backlog().revisions), (1, 50));
    server.hub.close();
    let revisions = drain(&stream).into_iter().map(|it| it.header.unwrap().revision);
    assert!(revisions.eq(2..11));
}
