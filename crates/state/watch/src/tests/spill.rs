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
        let taken = self.0.try_update(Relaxed, Relaxed, |space| space.checked_sub(1));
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

fn read_all(
    server: &Server,
    stream: &Stream,
    piece_bytes: usize,
) -> io::Result<Vec<WatchResponse>> {
    let cx = Context::from_waker(Waker::noop());
    let mut bytes = Vec::new();
    let mut replies = Vec::new();
    let mut large = None;
    while stream.poll_with_spill(&cx, &HEADER, usize::MAX, &mut replies, &mut large).is_ready() {
        bytes.extend(replies.drain(..).map(decoded));
        let Some((mut head, mut events)) = large.take() else { continue };
        let mut encoded = Vec::new();
        while events.remaining() > 0 {
            let piece = events.read(piece_bytes, &*server.past)?;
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
        assert!(read_all(&server, &spilling, piece_bytes).unwrap() == drain(&plain));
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
    let responses = read_all(&server, &stream, usize::MAX).unwrap();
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
        assert!(streams.iter().all(|stream| read_all(&server, stream, usize::MAX).is_ok()));
    }
    assert_eq!(space.load(Relaxed), 1);
}

#[test]
fn oldest_responses_leave_memory_when_disk_is_full() {
    let (mut server, _) = server(0);
    let streams = ["a", "b", "c", "d", "e", "f"].map(|key| {
        let streams = (watching(&server, &watch_key(key)), server.open());
        streams.1.create(&watch_key(key)).unwrap();
        put_large(&mut server, &[key]);
        streams
    });
    for (spilling, plain) in &streams {
        assert!(read_all(&server, spilling, 7_000).unwrap() == drain(plain));
    }
    assert_eq!(server.past.scanned.load(Relaxed), 4, "only two responses fit into memory");
}

/// Puts `count` values of `bytes` bytes, and returns the transaction that deletes them.
fn fill(server: &Server, count: usize, bytes: usize) -> Vec<Op> {
    let keys = (0..count).map(|n| format!("k{n:02}"));
    keys.inspect(|key| _ = server.put(key, &key.repeat(bytes / 3))).map(Op::Delete).collect()
}

fn with_previous(fragment: bool) -> WatchCreateRequest {
    WatchCreateRequest { prev_kv: true, fragment, ..watch_range("k", "l") }
}

fn events_of(responses: Vec<WatchResponse>) -> Vec<mvccpb::Event> {
    responses.into_iter().flat_map(|response| response.events).collect()
}

#[test]
fn unbuilt_revision_matches_built_revision() {
    for (fragment, is_live, piece_bytes) in
        [(false, true, 999), (true, true, usize::MAX), (false, false, 100_000), (true, false, 999)]
    {
        let (mut server, space) = server(9);
        let mut txn = fill(&server, 20, 9_000);
        txn[3] = Op::Put("k03".into(), "changed".into());
        txn.insert(7, Op::Put("unwatched".into(), "1".into()));
        txn.push(Op::Put("k-new".into(), "1".into()));
        let request = from(server.past.current() + 1, with_previous(fragment));
        let live = is_live.then(|| watching(&server, &request));
        server.put("k00", "before");
        server.write(&txn);
        server.put("k00", "after");
        let spilling = live.unwrap_or_else(|| watching(&server, &request));
        let plain = server.open();
        plain.create(&request).unwrap();
        let mut responses = Vec::new();
        for _ in 0..2 {
            server.catch_up();
            responses.extend(read_all(&server, &spilling, piece_bytes).unwrap());
        }
        assert_eq!(responses.iter().any(|response| response.fragment), fragment);
        let events = events_of(responses);
        assert_eq!(events.len(), 23);
        assert!(events == events_of(drain(&plain)));
        assert_eq!(space.load(Relaxed), 9);
    }
}

#[test]
fn compaction_fails_only_an_unbuilt_response() {
    for (keys, is_built) in [(2, true), (9, false)] {
        let (mut server, _) = server(9);
        let txn = fill(&server, keys, VALUE_BYTES);
        let stream = watching(&server, &with_previous(false));
        let revision = server.write(&txn);
        server.catch_up();
        server.compact(revision);
        assert_eq!(read_all(&server, &stream, 999).is_ok(), is_built);
    }
}

#[test]
fn revision_beyond_a_message_cancels_only_watchers_that_need_it_whole() {
    let (mut server, _) = server(0);
    let txn = fill(&server, 33, 1 << 20);
    let stream = watching(&server, &with_previous(false));
    stream.create(&with_previous(true)).unwrap();
    stream.create(&watch_range("k", "l")).unwrap();
    server.put("k-before", "1");
    server.write(&txn);
    server.put("k-after", "1");
    let mut events = [0; 3];
    let mut canceled = Vec::new();
    for _ in 0..3 {
        server.catch_up();
        for response in read_all(&server, &stream, usize::MAX).unwrap() {
            events[response.watch_id as usize] += response.events.len();
            if response.canceled {
                assert!(response.cancel_reason.contains("do not fit into a gRPC message"));
                canceled.push(response.watch_id);
            }
        }
    }
    assert_eq!((events, canceled), ([1, 35, 35], vec![0]));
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
