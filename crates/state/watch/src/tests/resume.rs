//! Tests of a hub that continues on a newer copy of its store.

use super::*;

impl Server {
    /// Changes the store without notifying the hub.
    fn put_without_notifying(&self, key: &str) -> i64 {
        self.past.commit(&[Op::Put(key.into(), "v".into())]);
        self.past.current()
    }

    fn resume(&mut self, compacted: i64) {
        self.hub.pause();
        self.past.compact(compacted);
        self.catch_up = self.hub.resume(self.past.current(), compacted).expect("the hub is open");
    }

    fn watching(&self, request: &WatchCreateRequest) -> Stream {
        let stream = self.open();
        stream.create(request).unwrap();
        drain(&stream);
        stream
    }
}

#[test]
fn missed_events_precede_new_events_and_progress() {
    let mut server = Server::new();
    let stream = server.watching(&WatchCreateRequest { progress_notify: true, ..watch_key("k") });
    server.put_without_notifying("k");
    server.resume(0);
    stream.progress();
    stream.progress_tick();
    stream.notify_progress(1);
    server.put("k", "new");
    assert!(lines(&stream).is_empty());
    server.catch_up();
    assert_eq!(lines(&stream), ["0@3 +k=v:2 +k=new:3", "-1@3"]);
}

#[test]
fn only_watchers_whose_next_revision_is_compacted_are_canceled() {
    let mut server = Server::new();
    let streams = [0, 3, 4, 5].map(|start| server.watching(&from(start, watch_key("k"))));
    for _ in 2..=4 {
        server.put_without_notifying("k");
    }
    server.resume(3);
    server.catch_up();
    server.put("k", "new");
    let expected: [&[&str]; 4] = [
        &["0@0 canceled compacted=3"],
        &["0@4 +k=v:3 +k=v:4", "0@5 +k=new:5"],
        &["0@4 +k=v:4", "0@5 +k=new:5"],
        &["0@5 +k=new:5"],
    ];
    assert_eq!(streams.each_ref().map(lines), expected);
}

#[test]
fn unsynced_watcher_keeps_its_position() {
    let mut server = Server::new();
    let stream = server.watching(&from(server.put("k", "old"), watch_key("k")));
    server.put_without_notifying("k");
    server.resume(0);
    server.catch_up();
    assert_eq!(lines(&stream), ["0@3 +k=old:2 +k=v:3"]);
}

#[test]
fn resume_at_older_revision_closes_all_streams() {
    let server = Server::new();
    let stream = server.watching(&watch_key("quiet"));
    let revision = server.put("k", "v");
    server.hub.pause();
    assert!(!server.catch_up.wait());
    assert!(server.hub.resume(revision - 1, 0).is_none());
    let cx = Context::from_waker(Waker::noop());
    assert_eq!(stream.poll_responses(&cx, &HEADER, 1, &mut Vec::new()), Poll::Ready(false));
    assert!(server.hub.resume(revision, 0).is_none());
}
