//! Tests of the budget for watchers.

use super::*;
use crate::Access;

const BUDGET: usize = 100_000;

fn limited_server() -> Server {
    let server = Server::new();
    server.hub.set_watcher_budget(BUDGET);
    server
}

/// Creates watchers until one is refused, and returns their ids.
fn fill(stream: &Stream, request: &WatchCreateRequest) -> Vec<i64> {
    (0..BUDGET).map_while(|_| stream.create(request).ok()).collect()
}

#[test]
fn leaking_stream_is_refused_and_leaves_room_for_others() {
    let server = limited_server();
    let leaking = server.open();
    let count = fill(&leaking, &watch_key("k")).len();
    assert!((150..250).contains(&count), "{count}");
    let refusal = drain(&leaking).pop().unwrap();
    assert!(refusal.canceled && refusal.cancel_reason.contains("100000 bytes"), "{refusal:?}");

    assert!(fill(&server.open(), &watch_key("k")).len() > count / 10);
    server.put("k", "v");
    assert_eq!(drain(&leaking).len(), count);
}

#[test]
fn long_keys_and_range_ends_count_toward_the_budget() {
    let server = limited_server();
    let long = "z".repeat(BUDGET / 2);
    for request in [watch_key(&long), watch_range("a", &long)] {
        assert_eq!(fill(&server.open(), &request).len(), 1);
    }
}

#[test]
fn watchers_return_their_budget_however_they_end() {
    let server = limited_server();
    let request = watch_key("k");
    let count = fill(&server.open(), &request).len();
    let stream = server.open();
    let ids = fill(&stream, &request);
    assert_eq!(ids.len(), count);
    for id in ids {
        assert!(stream.cancel(id));
    }
    assert_eq!(fill(&stream, &request).len(), count);
    server.hub.recheck_permissions(|_, _, _| Access::Canceled("denied".into())).wake_all();
    assert_eq!(fill(&stream, &request).len(), count);
    server.hub.recheck_permissions(|_, _, _| Access::Closed).wake_all();

    let stream = server.open();
    assert_eq!(fill(&stream, &WatchCreateRequest { watch_id: 7, ..request.clone() }), [7]);
    assert_eq!(fill(&stream, &request).len(), count - 1);
}
