//! Tests of etcd's watch semantics, one behaviour per test.

use etched_proto::etcdserverpb::WatchCreateRequest;

use super::*;

fn ops(text: &str) -> Vec<Op> {
    let op = |word: &str| match word.split_once('=') {
        Some((key, value)) => Op::Put(key.into(), value.into()),
        None => Op::Delete(word.into()),
    };
    text.split(' ').map(op).collect()
}

#[test]
fn created_response_comes_first_with_current_revision() {
    let mut server = Server::new();
    server.put("a", "1");
    let stream = server.open();
    assert_eq!(stream.create(&from(2, watch_key("a"))), Ok(0));
    server.catch_up();
    assert_eq!(lines(&stream), ["0@2 created", "0@2 +a=1:2"]);
}

#[test]
fn watch_without_start_revision_begins_after_last_readable_revision() {
    let server = Server::new();
    let stream = server.open();
    let read = 2;
    assert_eq!(stream.create_after(read, &watch_key("a")), Ok(0));
    assert_eq!(stream.create_after(read, &from(2, watch_key("a"))), Ok(1));
    server.put("a", "1");
    server.put("a", "2");
    assert_eq!(
        lines(&stream),
        ["0@2 created", "1@1 created", "1@2 +a=1:2", "0@3 +a=2:3", "1@3 +a=2:3"]
    );
}

#[test]
fn watch_id_0_assigns_next_free_id_without_reuse() {
    let server = Server::new();
    let stream = server.open();
    let with_id = |watch_id| WatchCreateRequest { watch_id, ..watch_key("a") };
    let create = |watch_id| stream.create(&with_id(watch_id));
    assert_eq!(create(1), Ok(1));
    assert_eq!([create(0), create(0), create(0)], [Ok(0), Ok(2), Ok(3)]);
    assert!(stream.cancel(2));
    assert_eq!([create(0), create(-7), create(2), create(0)], [Ok(4), Ok(-7), Ok(2), Ok(5)]);
    assert_eq!(server.open().create(&with_id(0)), Ok(0), "watch ids are per stream");
}

#[test]
fn rejected_create_gets_one_response_and_stream_stays_open() {
    let server = Server::new();
    let stream = server.open();
    let duplicate = WatchCreateRequest { watch_id: 5, ..watch_key("a") };
    assert_eq!(stream.create(&duplicate), Ok(5));
    assert_eq!(stream.create(&duplicate), Err(WatchCreateError::DuplicateId));
    assert_eq!(stream.create(&watch_range("b", "b")), Err(WatchCreateError::EmptyRange));
    assert_eq!(stream.create(&watch_range("b", "a")), Err(WatchCreateError::EmptyRange));
    assert_eq!(stream.create(&from(-1, watch_key("a"))), Err(WatchCreateError::Compacted));
    stream.refuse("rpc error: code = PermissionDenied desc = etcdserver: permission denied");
    server.put("a", "1");
    assert_eq!(
        lines(&stream),
        [
            "5@1 created",
            "-1@1 created canceled 'mvcc: duplicate watch ID provided on the WatchStream'",
            "-1@1 created canceled 'mvcc: watcher range is empty'",
            "-1@1 created canceled 'mvcc: watcher range is empty'",
            "-1@1 created canceled 'etcdserver: mvcc: required revision has been compacted'",
            "-1@1 created canceled 'rpc error: code = PermissionDenied desc = etcdserver: permission denied'",
            "5@2 +a=1:2",
        ]
    );
}

#[test]
fn empty_key_means_zero_byte_and_zero_range_end_is_unbounded() {
    let server = Server::new();
    let check = |key: &str, end: &str, expected: &[&str]| {
        let stream = server.open();
        stream.create(&watch_range(key, end)).expect("the watcher is created");
        let records = server.past.commit(&ops("\0=0 a=1 b=2 c=3"));
        server.hub.notify(&records, &*server.past).expect("the store is readable").wake_all();
        let seen = drain(&stream).pop().expect("the stream has a response").events;
        let keys: Vec<_> =
            seen.iter().map(|event| event.kv.clone().expect("the event has a kv").key).collect();
        assert_eq!(keys, expected, "{key:?} to {end:?}");
    };
    check("", "", &["\0"]);
    check("", "\0", &["\0", "a", "b", "c"]);
    check("\0", "\0", &["\0", "a", "b", "c"]);
    check("b", "\0", &["b", "c"]);
    check("", "b", &["\0", "a"]);
    check("a", "c", &["a", "b"]);
    check("b", "", &["b"]);
}

#[test]
fn watch_without_start_revision_gets_only_new_events() {
    let mut server = Server::new();
    server.put("a", "old");
    let stream = server.open();
    stream.create(&watch_key("a")).expect("the watcher is created");
    server.catch_up();
    server.put("b", "other");
    server.put("a", "new");
    assert_eq!(lines(&stream), ["0@2 created", "0@4 +a=new:4"]);
}

/// etcd issue 20221.
#[test]
fn future_watch_is_silent_until_start_revision() {
    let mut server = Server::new();
    let stream = server.open();
    let request = WatchCreateRequest { progress_notify: true, ..watch_key("a") };
    stream.create(&from(4, request)).expect("the watcher is created");
    for value in ["2", "3"] {
        server.put("a", value);
        stream.progress();
        stream.progress_tick();
        server.catch_up();
    }
    assert_eq!(lines(&stream), ["0@1 created"]);
    server.put("a", "4");
    server.put("a", "5");
    assert_eq!(lines(&stream), ["0@4 +a=4:4", "0@5 +a=5:5"]);
}

#[test]
fn watch_at_next_revision_gets_no_progress_until_any_write() {
    let server = Server::new();
    let stream = server.open();
    let request = WatchCreateRequest { progress_notify: true, ..watch_key("a") };
    stream.create(&from(2, request)).expect("the watcher is created");
    stream.progress();
    stream.progress_tick();
    assert_eq!(lines(&stream), ["0@1 created"]);
    server.put("b", "1");
    stream.progress();
    stream.progress_tick();
    assert_eq!(lines(&stream), ["-1@2", "0@2"]);
}

#[test]
fn compacted_watch_is_created_then_canceled_and_keeps_its_id() {
    let server = Server::new();
    for value in ["2", "3", "4"] {
        server.put("a", value);
    }
    server.compact(3);
    let stream = server.open();
    let request = WatchCreateRequest { watch_id: 9, ..from(2, watch_key("a")) };
    assert_eq!(stream.create(&request), Ok(9));
    assert_eq!(stream.create(&request), Err(WatchCreateError::DuplicateId));
    stream.progress();
    assert!(stream.cancel(9));
    assert!(!stream.cancel(9));
    assert_eq!(stream.create(&from(4, request)), Ok(9));
    assert_eq!(
        lines(&stream),
        [
            "9@4 created",
            "9@0 canceled compacted=3",
            "-1@4 created canceled 'mvcc: duplicate watch ID provided on the WatchStream'",
            "9@4 canceled",
            "9@4 created",
        ]
    );
}

#[test]
fn watch_from_compact_revision_succeeds() {
    let mut server = Server::new();
    for value in ["2", "3", "4"] {
        server.put("a", value);
    }
    server.compact(3);
    let stream = server.open();
    stream.create(&from(3, watch_key("a"))).expect("the watcher is created");
    server.catch_up();
    assert_eq!(lines(&stream), ["0@4 created", "0@4 +a=3:3 +a=4:4"]);
}

/// etcd issues 18089 and 19179.
#[test]
fn delete_at_compact_revision_is_delivered() {
    let mut server = Server::new();
    server.put("a", "2");
    let late_stream = server.open();
    late_stream.create(&from(3, watch_key("a"))).expect("the watcher is created");
    let slow = server.open_with(1);
    slow.create(&watch_key("a")).expect("the watcher is created");
    let deleted = server.delete("a");
    server.compact(deleted);
    let new = server.open();
    new.create(&from(deleted, watch_range("a", "b"))).expect("the watcher is created");
    server.catch_up();
    assert_eq!(lines(&late_stream), ["0@2 created", "0@3 -a:3"]);
    assert_eq!(lines(&slow), ["0@2 created"]);
    server.catch_up();
    assert_eq!(lines(&slow), ["0@3 -a:3"]);
    assert_eq!(lines(&new), ["0@3 created", "0@3 -a:3"]);
}

#[test]
fn cancel_response_has_no_reason_and_unknown_id_is_ignored() {
    let server = Server::new();
    let stream = server.open();
    stream.create(&watch_key("a")).expect("the watcher is created");
    server.put("a", "1");
    assert!(!stream.cancel(1));
    assert!(stream.cancel(0));
    server.put("a", "2");
    assert_eq!(lines(&stream), ["0@1 created", "0@2 +a=1:2", "0@2 canceled"]);
    assert_eq!(server.hub.counters().watchers, 0);
}

#[test]
fn prev_kv_is_the_value_one_revision_earlier_and_absent_on_create() {
    let mut server = Server::new();
    let live = server.open();
    let request = WatchCreateRequest { prev_kv: true, ..watch_range("a", "b") };
    live.create(&request).expect("the watcher is created");
    server.put("a", "2");
    server.put("a", "3");
    server.write(&ops("a=4 a"));
    server.put("a", "5");
    server.write(&ops("a a=6"));
    let late_stream = server.open();
    late_stream.create(&from(2, request)).expect("the watcher is created");
    server.catch_up();
    let events = ["+a=2:2", "+a=3:3<2", "+a=4:4<3 -a:4<3", "+a=5:5", "-a:6<5 +a=6:6"];
    let live_lines: Vec<String> = lines(&live).split_off(1);
    let expected: Vec<String> =
        events.iter().zip(2..).map(|(text, revision)| format!("0@{revision} {text}")).collect();
    assert_eq!(live_lines, expected);
    assert_eq!(
        lines(&late_stream),
        ["0@6 created".to_owned(), format!("0@6 {}", events.join(" "))]
    );
}

#[test]
fn prev_kv_is_silently_absent_when_compacted() {
    let mut server = Server::new();
    server.put("a", "2");
    server.put("a", "3");
    server.compact(3);
    let stream = server.open();
    stream
        .create(&WatchCreateRequest { prev_kv: true, ..from(3, watch_key("a")) })
        .expect("the watcher is created");
    server.catch_up();
    assert_eq!(lines(&stream), ["0@3 created", "0@3 +a=3:3"]);
}

#[test]
fn events_of_one_revision_share_a_response_in_execution_order() {
    let server = Server::new();
    let stream = server.open();
    for request in [watch_range("a", "c"), watch_key("b"), watch_range("b", "z")] {
        stream.create(&request).expect("the watcher is created");
    }
    drain(&stream);
    server.write(&ops("b=1 c=2 a=3 x=4 b"));
    server.write(&ops("a=5"));
    let mut seen = lines(&stream);
    seen.sort();
    let expected = [
        "0@2 +b=1:2 +a=3:2 -b:2",
        "0@3 +a=5:3",
        "1@2 +b=1:2 -b:2",
        "2@2 +b=1:2 +c=2:2 +x=4:2 -b:2",
    ];
    assert_eq!(seen, expected);
}

#[test]
fn synced_watcher_gets_one_response_per_revision() {
    let server = Server::new();
    let stream = server.open();
    stream.create(&watch_key("a")).expect("the watcher is created");
    let mut batch = server.past.commit(&ops("a=2"));
    batch.extend(server.past.commit(&ops("a=3 b=3")));
    batch.extend(server.past.commit(&ops("a")));
    server.hub.notify(&batch, &*server.past).expect("the store is readable").wake_all();
    assert_eq!(lines(&stream), ["0@1 created", "0@2 +a=2:2", "0@3 +a=3:3", "0@4 -a:4"]);
}

#[test]
fn catch_up_sends_1000_revisions_per_response_with_current_header() {
    let mut server = Server::new();
    for value in 0..1500 {
        server.write(&ops(&format!("a={value} b={value}")));
    }
    let stream = server.open();
    stream.create(&from(2, watch_range("a", "c"))).expect("the watcher is created");
    server.catch_up();
    let responses = drain(&stream);
    let sizes: Vec<usize> = responses.iter().map(|response| response.events.len()).collect();
    assert_eq!(sizes, [0, 2000, 1000]);
    let revisions = responses
        .iter()
        .map(|response| response.header.expect("the response has a header").revision);
    assert!(revisions.eq([1501, 1501, 1501]));
}

#[test]
fn filters_drop_matching_events_and_unknown_filter_is_ignored() {
    let mut server = Server::new();
    let check = |server: &mut Server, filters: &[i32], expected: &[&str]| {
        let request = WatchCreateRequest { filters: filters.to_vec(), ..watch_key("a") };
        let live = server.open();
        let late_stream = server.open();
        live.create(&request).expect("the watcher is created");
        let first = server.put("a", "x");
        let second = server.write(&ops("a=y a"));
        late_stream.create(&from(first, request)).expect("the watcher is created");
        server.catch_up();
        for stream in [live, late_stream] {
            let events = drain(&stream).into_iter().flat_map(|response| response.events);
            let name = |revision| if revision == first { "first" } else { "second" };
            let seen: Vec<String> = events
                .map(|event| {
                    let kind = if event.r#type == 0 { "put" } else { "delete" };
                    format!("{kind} {}", name(event.kv.expect("the event has a kv").mod_revision))
                })
                .collect();
            assert_eq!(seen, expected, "{filters:?}");
        }
        assert_eq!(second, first + 1);
    };
    check(&mut server, &[], &["put first", "put second", "delete second"]);
    check(&mut server, &[0], &["delete second"]);
    check(&mut server, &[1], &["put first", "put second"]);
    check(&mut server, &[0, 1], &[]);
    check(&mut server, &[7], &["put first", "put second", "delete second"]);
}

#[test]
fn fragments_respect_size_limit_and_all_but_last_are_flagged() {
    let server = Server::new();
    let limits = Limits { outbox_bytes: 1 << 20, fragment_bytes: 70, group: 0 };
    let unfragmented = server.hub.open_stream(limits);
    let fragmented = server.hub.open_stream(limits);
    let request = watch_range("a", "z");
    unfragmented.create(&request).expect("the watcher is created");
    fragmented
        .create(&WatchCreateRequest { fragment: true, ..request })
        .expect("the watcher is created");
    server.write(&ops(&format!("a=1 b={} c=3 d=4 e=5 f=6", "long".repeat(50))));
    server.put("a", &"long".repeat(50));
    let unfragmented: Vec<_> = drain(&unfragmented).split_off(1);
    let fragmented: Vec<_> = drain(&fragmented).split_off(1);
    assert_eq!(unfragmented.len(), 2, "a response is not split unless fragments were requested");
    let sizes: Vec<usize> = fragmented.iter().map(|response| response.events.len()).collect();
    assert_eq!(sizes, [1, 1, 3, 1, 1], "a single event is never split");
    assert!(
        fragmented.iter().all(|response| response.events.len() == 1 || response.encoded_len() < 70)
    );
    let flags: Vec<bool> = fragmented.iter().map(|response| response.fragment).collect();
    assert_eq!(flags, [true, true, true, false, false]);
    let events = |responses: Vec<WatchResponse>| -> Vec<mvccpb::Event> {
        responses.into_iter().flat_map(|response| response.events).collect()
    };
    assert_eq!(events(fragmented), events(unfragmented));
}

#[test]
fn periodic_progress_notification_is_skipped_once_after_an_event() {
    let server = Server::new();
    let stream = server.open();
    let with_progress = WatchCreateRequest { progress_notify: true, ..watch_key("a") };
    stream.create(&with_progress).expect("the watcher is created");
    stream.create(&watch_key("a")).expect("the watcher is created");
    stream
        .create(&WatchCreateRequest { key: "b".into(), ..with_progress })
        .expect("the watcher is created");
    drain(&stream);
    stream.progress_tick();
    assert_eq!(lines(&stream), ["0@1", "2@1"]);
    server.put("a", "1");
    drain(&stream);
    stream.progress_tick();
    assert_eq!(lines(&stream), ["2@2"]);
    stream.progress_tick();
    assert_eq!(lines(&stream), ["0@2", "2@2"]);
}

#[test]
fn progress_tick_skips_unsynced_watchers() {
    let mut server = Server::new();
    server.put("a", "2");
    let stream = server.open();
    let with_progress = WatchCreateRequest { progress_notify: true, ..watch_key("b") };
    stream.create(&from(2, with_progress)).expect("the watcher is created");
    drain(&stream);
    stream.progress_tick();
    assert!(lines(&stream).is_empty());
    server.catch_up();
    stream.progress_tick();
    assert_eq!(lines(&stream), ["0@2"]);
}

#[test]
fn progress_request_is_answered_once_when_all_watchers_are_synced() {
    let mut server = Server::new();
    let stream = server.open();
    stream.progress();
    assert!(lines(&stream).is_empty(), "a stream without watchers gets no response");
    stream.create(&watch_key("a")).expect("the watcher is created");
    stream.create(&watch_key("b")).expect("the watcher is created");
    stream.progress();
    assert_eq!(lines(&stream), ["0@1 created", "1@1 created", "-1@1"]);
    server.put("c", "2");
    stream.create(&from(2, watch_key("c"))).expect("the watcher is created");
    stream.progress();
    assert_eq!(lines(&stream), ["2@2 created"], "one watcher is unsynced");
    server.catch_up();
    assert_eq!(lines(&stream), ["2@2 +c=2:2", "-1@2"]);
    stream.create(&from(9, watch_key("d"))).expect("the watcher is created");
    stream.progress();
    assert_eq!(lines(&stream), ["3@2 created"], "one watcher starts at a future revision");
    stream.cancel(3);
    stream.progress();
    assert_eq!(lines(&stream), ["3@2 canceled", "-1@2"]);
}

/// As in etcd, a watcher canceled by a compaction still counts as one of the stream's watchers.
#[test]
fn progress_request_is_unanswered_while_compacted_watcher_remains() {
    let server = Server::new();
    server.put("a", "2");
    server.put("a", "3");
    server.compact(3);
    let stream = server.open();
    stream.create(&watch_key("a")).expect("the watcher is created");
    stream.create(&from(2, watch_key("a"))).expect("the watcher is created");
    drain(&stream);
    stream.progress();
    assert!(lines(&stream).is_empty());
    stream.cancel(1);
    stream.progress();
    assert_eq!(lines(&stream), ["1@3 canceled", "-1@3"]);
}

#[test]
fn compacted_watcher_gets_nothing_while_its_cancellation_is_deferred() {
    let server = Server::new();
    server.put("a", "2");
    server.compact(server.put("a", "3"));
    let stream = server.open();
    stream.defer_compacted();
    stream.create(&watch_key("a")).expect("the watcher is created");
    assert!(!stream.has_unreported());
    let compacted = WatchCreateRequest { progress_notify: true, ..from(2, watch_key("a")) };
    stream.create(&compacted).expect("the watcher is created");
    stream.create(&compacted).expect("the watcher is created");
    stream.cancel(2);
    server.put("a", "4");
    stream.progress();
    stream.progress_tick();
    stream.notify_progress(usize::MAX);
    assert_eq!(lines(&stream)[1..], ["1@3 created", "2@3 created", "2@3 canceled", "0@4 +a=4:4"]);
    assert!(stream.has_unreported());
    stream.report_compacted();
    stream.report_compacted();
    assert_eq!(lines(&stream), ["1@0 canceled compacted=3"]);
}

/// etcd issue 15220.
#[test]
fn progress_is_sent_after_the_events_it_covers() {
    let server = Server::new();
    let stream = server.open();
    stream
        .create(&WatchCreateRequest { progress_notify: true, ..watch_key("a") })
        .expect("the watcher is created");
    stream.create(&watch_key("b")).expect("the watcher is created");
    server.put("a", "2");
    stream.progress();
    server.put("b", "3");
    stream.progress_tick();
    stream.progress_tick();
    let seen = lines(&stream).split_off(2);
    assert_eq!(seen, ["0@2 +a=2:2", "-1@2", "1@3 +b=3:3", "0@3"]);
}

#[test]
fn counters_track_streams_watchers_and_events() {
    let mut server = Server::new();
    let stream = server.open();
    stream.create(&watch_key("a")).expect("the watcher is created");
    stream.create(&watch_key("a")).expect("the watcher is created");
    server.put("a", "2");
    stream.create(&from(2, watch_key("a"))).expect("the watcher is created");
    let counters = server.hub.counters();
    assert_eq!((counters.streams, counters.watchers, counters.slow_watchers), (1, 3, 1));
    assert_eq!((counters.pending_events, counters.events_total), (2, 0));
    let cx = Context::from_waker(Waker::noop());
    for _ in 0..3 {
        assert!(stream.poll_responses(&cx, &HEADER, 1, &mut Vec::new()).is_ready());
    }
    let counters = server.hub.counters();
    assert_eq!(
        (counters.pending_events, counters.events_total),
        (1, 1),
        "two create responses and one event were sent"
    );
    server.catch_up();
    drain(&stream);
    let counters = server.hub.counters();
    assert_eq!((counters.slow_watchers, counters.pending_events, counters.events_total), (0, 0, 3));
    drop(stream);
    let counters = server.hub.counters();
    assert_eq!((counters.streams, counters.watchers, counters.events_total), (0, 0, 3));
}
