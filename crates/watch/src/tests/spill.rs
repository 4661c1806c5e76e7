//! Tests of spilling large responses that clients have not read yet.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;

use super::*;
use crate::{SpillLimits, SpillStore, SpilledBytes};

const VALUE_BYTES: usize = 20_000;
const LIMITS: Limits = Limits { outbox_bytes: 1 << 20, fragment_bytes: 50_000, group: 0 };

/// A spill store that counts how many more responses it can hold.
#[derive(Debug)]
struct Disk(Arc<AtomicUsize>);

impl SpillStore for Disk {
    fn write(
        &self,
        bytes: usize,
        part: &dyn Fn(Range<usize>) -> Bytes,
    ) -> io::Result<Box<dyn SpilledBytes>> {
        let taken = self.0.fetch_update(Relaxed, Relaxed, |space| space.checked_sub(1));
        taken.map_err(|_| io::ErrorKind::StorageFull)?;
        Ok(Box::new(part(0..bytes)))
    }
}

impl SpilledBytes for Bytes {
    fn read(&self, at: usize, max_len: usize) -> io::Result<Bytes> {
        Ok(self.slice(at..at + max_len))
    }
}

/// Returns a server whose spill buffer fits two values in memory, and whose spill store fits `space` responses.
fn server(space: usize) -> (Server, Arc<AtomicUsize>) {
    let server = Server::new();
    let space = Arc::new(AtomicUsize::new(space));
    let limits = SpillLimits { outboxes: 0, budget: 50_000 };
    server.hub.enable_spill(limits, Disk(Arc::clone(&space)));
    (server, space)
}

fn watching(server: &Server, request: &WatchCreateRequest) -> Stream {
    let stream = server.hub.open_stream_with_spill(LIMITS);
    stream.create(request).unwrap();
    stream
}

fn put_large(server: &mut Server, keys: &[&str]) {
    let put = |key: &&str| Op::Put((*key).into(), key.repeat(VALUE_BYTES));
    server.write(&keys.iter().map(put).collect::<Vec<_>>());
    server.catch_up();
}

fn read_all(stream: &Stream, piece_bytes: usize) -> io::Result<Vec<WatchResponse>> {
    let cx = Context::from_waker(Waker::noop());
    let mut bytes = Vec::new();
    let mut replies = Vec::new();
    let mut large = None;
    while stream.poll_with_spill(&cx, &HEADER, usize::MAX, &mut replies, &mut large).is_ready() {
        bytes.extend(replies.drain(..).map(decoded));
        let Some((mut head, mut events)) = large.take() else { continue };
        let mut encoded = Vec::new();
        while events.remaining() > 0 {
            let piece = events.read(piece_bytes)?;
            events.advance(piece.len());
            encoded.extend_from_slice(&piece);
        }
        head.merge(&encoded[..]).unwrap();
        assert_eq!(head.events.len(), events.count);
        bytes.push(head);
    }
    Ok(bytes)
}

#[test]
fn spilled_responses_match_unspilled_responses() {
    for (fragment, piece_bytes) in [(false, 3), (true, 4096), (true, usize::MAX)] {
        let (mut server, space) = server(2);
        let request = WatchCreateRequest { fragment, ..watch_range("a", "z") };
        let plain = server.hub.open_stream(LIMITS);
        let spilling = watching(&server, &request);
        plain.create(&request).unwrap();
        for keys in [&["a", "b", "c"][..], &["d"], &["e", "f", "g"]] {
            put_large(&mut server, keys);
            server.put("small", "1");
        }
        assert_eq!(space.load(Relaxed), 0);
        assert!(read_all(&spilling, piece_bytes).unwrap() == drain(&plain));
        assert_eq!(server.hub.counters().pending_events, 0);
    }
}

#[test]
fn create_response_is_not_inserted_between_fragments() {
    let (mut server, _) = server(0);
    server.hub.set_reserve(1 << 20);
    let stream = server.hub.open_stream_with_spill(Limits { outbox_bytes: 10_000, ..LIMITS });
    stream.create(&WatchCreateRequest { fragment: true, ..watch_range("a", "z") }).unwrap();
    put_large(&mut server, &["a", "b", "c"]);
    put_large(&mut server, &["d", "e", "f"]);
    stream.create(&watch_key("new")).unwrap();
    let responses = read_all(&stream, usize::MAX).unwrap();
    let seen: Vec<_> =
        responses.iter().map(|response| (response.watch_id, response.fragment)).collect();
    assert_eq!(seen[1..], [(0, true), (0, false), (1, false), (0, true), (0, false)]);
}

#[test]
fn clients_reading_same_events_do_not_spill_to_disk() {
    let (mut server, space) = server(1);
    let streams = [(); 10].map(|()| watching(&server, &watch_range("a", "z")));
    for keys in [&["a"][..], &["a", "b", "c", "d", "e"], &["b", "c"]] {
        put_large(&mut server, keys);
        assert!(streams.iter().all(|stream| read_all(stream, usize::MAX).is_ok()));
    }
    assert_eq!(space.load(Relaxed), 1);
}

#[test]
fn responses_stay_in_memory_when_disk_is_full() {
    let (mut server, _) = server(0);
    let streams = ["a", "b", "c", "d", "e", "f"].map(|key| {
        let stream = watching(&server, &watch_key(key));
        put_large(&mut server, &[key]);
        stream
    });
    assert_eq!(streams.map(|stream| read_all(&stream, usize::MAX).unwrap().len()), [2; 6]);
}

#[test]
fn prev_kv_counts_toward_catch_up_budget() {
    let mut server = Server::new();
    let keys = ["a", "b", "c"];
    put_large(&mut server, &keys);
    let _streams = keys.map(|key| {
        let request = WatchCreateRequest { prev_kv: true, ..watch_key(key) };
        watching(&server, &from(server.delete(key), request))
    });
    for events in 1..=keys.len() {
        let _ = server.round(&Budget { bytes: VALUE_BYTES, ..Budget::default() });
        assert_eq!(server.hub.counters().pending_events, events);
    }
}
