//! Progress requests that wait for the catch-up, and notifications that no client has requested.

use etched_proto::etcdserverpb::watch_create_request::FilterType;

use super::*;
use crate::{Access, PermissionCheck};

fn notified(key: &str) -> WatchCreateRequest {
    WatchCreateRequest { progress_notify: true, ..watch_key(key) }
}

fn open_with_watchers(server: &Server, requests: &[WatchCreateRequest]) -> Stream {
    let stream = server.open();
    for request in requests {
        stream.create(request).unwrap();
    }
    drain(&stream);
    stream
}

#[test]
fn progress_requests_during_catch_up_share_one_response() {
    let mut server = Server::new();
    for key in ["a", "b", "a"] {
        server.put(key, "v");
    }
    let stream = open_with_watchers(&server, &[from(2, watch_key("a")), from(3, watch_key("b"))]);
    stream.progress();
    stream.progress();
    assert!(lines(&stream).is_empty());
    server.catch_up_with(&Budget { watchers: 1, records: 1, ..Budget::default() });
    assert_eq!(lines(&stream), ["0@4 +a=v:2", "1@4 +b=v:3", "0@4 +a=v:4", "-1@4"]);
    stream.create(&from(4, watch_key("b"))).unwrap();
    server.catch_up();
    assert_eq!(lines(&stream), ["2@4 created"], "the request is answered only once");
}

#[test]
fn pending_request_is_answered_when_unsynced_watcher_is_canceled() {
    let server = Server::new();
    server.put("a", "v");
    let stream = open_with_watchers(&server, &[watch_key("a"), from(2, watch_key("a"))]);
    stream.progress();
    stream.cancel(1);
    assert_eq!(lines(&stream), ["1@2 canceled", "-1@2"]);
}

#[test]
fn pending_request_is_dropped_when_events_are_compacted() {
    let mut server = Server::new();
    server.put("a", "v");
    let stream = open_with_watchers(&server, &[from(2, watch_key("a"))]);
    stream.progress();
    server.compact(server.put("a", "v"));
    server.catch_up();
    assert_eq!(lines(&stream), ["0@0 canceled compacted=3"]);
}

#[test]
fn pending_request_is_dropped_when_stream_has_future_watcher() {
    let mut server = Server::new();
    server.put("a", "v");
    let stream = open_with_watchers(&server, &[from(2, watch_key("a")), from(3, watch_key("b"))]);
    stream.progress();
    server.catch_up();
    server.put("other", "v");
    assert_eq!(lines(&stream), ["0@2 +a=v:2"]);
}

#[test]
fn only_synced_subscribers_are_notified_and_only_once() {
    let server = Server::new();
    server.put("old", "v");
    let no_puts = WatchCreateRequest { filters: vec![FilterType::Noput as i32], ..notified("a") };
    let stream = open_with_watchers(
        &server,
        &[
            notified("quiet"),
            watch_key("quiet"),
            notified("a"),
            no_puts,
            from(2, notified("old")),
            from(9, notified("quiet")),
        ],
    );
    server.put("a", "v");
    assert_eq!(stream.notifications_due(), 2);
    stream.notify_progress(1);
    assert_eq!(lines(&stream), ["2@3 +a=v:3", "0@3"]);
    stream.notify_progress(usize::MAX);
    stream.notify_progress(usize::MAX);
    assert_eq!(lines(&stream), ["3@3"]);
}

#[test]
fn progress_response_is_not_repeated_as_notification() {
    let server = Server::new();
    let stream = open_with_watchers(&server, &[notified("a")]);
    server.put("other", "v");
    stream.progress();
    stream.notify_progress(usize::MAX);
    assert_eq!(lines(&stream), ["-1@2"]);
}

#[test]
fn progress_never_skips_past_forbidden_event() {
    let mut server = Server::new();
    let synced = open_with_watchers(&server, &[notified("b")]);
    let lagging = open_with_watchers(&server, &[from(server.put("a", "v"), notified("a"))]);
    let deny = || Access::Guarded(PermissionCheck(Box::new(|_| Some("denied".to_owned()))));
    server.hub.recheck_permissions(|_, _, _| deny()).wake_all();
    lagging.progress();
    lagging.notify_progress(usize::MAX);
    server.put("b", "v");
    server.catch_up();
    synced.notify_progress(usize::MAX);
    assert_eq!(lines(&synced), ["0@2 canceled 'denied'"]);
    assert_eq!(lines(&lagging), ["0@3 canceled 'denied'"]);
}

#[test]
fn pending_request_is_dropped_after_permission_denial() {
    let mut server = Server::new();
    let lagging = from(server.put("a", "v"), watch_key("a"));
    let stream = open_with_watchers(&server, &[watch_key("b"), lagging]);
    let deny = || Access::Guarded(PermissionCheck(Box::new(|_| Some("denied".to_owned()))));
    server.hub.recheck_permissions(|_, _, _| deny()).wake_all();
    stream.progress();
    server.catch_up();
    assert_eq!(lines(&stream), ["1@2 canceled 'denied'"]);
    stream.progress();
    assert_eq!(lines(&stream), ["-1@2"]);
}

#[test]
fn only_streams_with_few_watchers_accept_progress_notifications() {
    let server = Server::new();
    let stream = open_with_watchers(&server, &[watch_key("a")]);
    assert!(!stream.accepts_notifications(2));
    stream.create(&notified("a")).unwrap();
    assert!(stream.accepts_notifications(2));
    assert!(!stream.accepts_notifications(1));
}

#[test]
fn stream_waiting_for_a_new_revision_is_woken_once() {
    let server = Server::new();
    let wakes_of_a_write = || {
        let records = server.past.commit(&[Op::Put("other".into(), "v".into())]);
        server.hub.notify(&records, &*server.past).unwrap().into_iter().count()
    };
    let cx = Context::from_waker(Waker::noop());
    let stream = server.open();
    assert_eq!(stream.poll_revision(&cx, 1), Poll::Pending);
    assert_eq!([wakes_of_a_write(), wakes_of_a_write()], [1, 0]);
    assert_eq!(stream.poll_revision(&cx, 1), Poll::Ready(3));
    assert_eq!(stream.poll_revision(&cx, 3), Poll::Pending);
    drop(stream);
    assert_eq!(wakes_of_a_write(), 0);
}
