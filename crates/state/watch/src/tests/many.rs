//! Tests of the work that many unsynced watchers cause.

use std::sync::atomic::Ordering::Relaxed;

use super::*;
use crate::watcher::State;

const COUNT: usize = 600;

fn indexed_server() -> Server {
    let server = Server::new();
    server.past.has_key_index.store(true, Relaxed);
    server
}

fn key(nth: usize) -> String {
    format!("{nth:04}")
}

fn write_each_key(server: &Server) {
    for nth in 0..COUNT {
        server.put(&key(nth * 7 % COUNT), &"v".repeat(100));
    }
}

fn event_count(stream: &Stream) -> usize {
    drain(stream).iter().map(|response| response.events.len()).sum()
}

#[test]
fn watchers_of_a_full_stream_catch_up_in_batches_and_read_only_their_events() {
    let mut server = indexed_server();
    let stream = server.open_with(1000);
    for nth in 0..COUNT {
        let end = if nth % 2 == 0 { String::new() } else { key(nth + 1) };
        stream.create(&watch_range(&key(nth), &end)).unwrap();
    }
    drain(&stream);
    write_each_key(&server);
    let is_ready = |state| matches!(state, State::Ready(_));
    let mut events = event_count(&stream);
    for _ in 0..COUNT {
        let ready = server.hub.lock().watchers.iter().filter(|(_, w)| is_ready(w.state)).count();
        assert!(ready < 10, "{ready} watchers are ready");
        server.catch_up();
        events += event_count(&stream);
    }
    assert_eq!((events, server.hub.counters().slow_watchers), (COUNT, 0));
    assert!(server.past.scanned.load(Relaxed) < 2 * COUNT);
}

#[test]
fn parked_watchers_without_events_all_become_synced_after_one_read() {
    let mut server = indexed_server();
    let stream = server.open_with(1000);
    let start = server.put("other", "v");
    for nth in 0..COUNT {
        stream.create(&from(start, watch_key(&key(nth)))).unwrap();
    }
    drain(&stream);
    while server.round(&Budget::default()).more {}
    assert_eq!(server.hub.counters().slow_watchers, 0);
}

#[test]
fn watch_from_an_old_revision_reads_only_its_events() {
    let mut server = indexed_server();
    write_each_key(&server);
    let stream = server.open();
    for nth in 0..10 {
        stream.create(&from(1, watch_key(&key(nth)))).unwrap();
        server.catch_up();
    }
    assert_eq!((event_count(&stream), server.past.scanned.load(Relaxed)), (10, 10));
}
