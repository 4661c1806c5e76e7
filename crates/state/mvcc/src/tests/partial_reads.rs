//! Tests of how much one step reads: small responses, windows of large responses, stream chunks and hashes.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use etched_proto::etcdserverpb::range_request::SortOrder;
use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RangeResponse, ResponseHeader};
use parking_lot::Mutex;
use prost::Message as _;

use super::fake::{FakeRecords, Rig};
use super::replay::PREFIX;
use super::specs::{everything, range, txn};
use crate::{
    CompactState, LargeRange, Leases, RangeResult, RawRecord, Reader, Record, Records,
    RecordsError, ResponseMode, Revision, Store,
};

/// Returns a store with `count` keys named `000`, `001` and so on.
fn with_keys(count: usize) -> Rig {
    let mut rig = Rig::new();
    (0..count).for_each(|nth| rig.put(format!("{nth:03}"), "value"));
    rig
}

fn first(limit: i64) -> RangeRequest {
    RangeRequest { limit, ..everything() }
}

/// Returns the encoded size of the `kvs` in the response to `request`.
fn bytes_of(reader: &Reader, request: &RangeRequest) -> usize {
    RangeResponse { kvs: range(reader, request), ..RangeResponse::default() }.encoded_len()
}

fn large(reader: &Reader, request: &RangeRequest) -> LargeRange {
    match reader.range_bounded(request, 0).unwrap().0 {
        RangeResult::Large(large) => large,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_single_keys_counts_and_short_current_ranges_are_small_reads() {
    // In tests, `PAGE_MAX` is three keys.
    let reader = with_keys(10).store.reader();
    let three = RangeRequest { key: "000".into(), range_end: "003".into(), ..everything() };
    for (request, is_small) in [
        (RangeRequest { key: "000".into(), revision: 5, ..RangeRequest::default() }, true),
        (RangeRequest { count_only: true, ..everything() }, true),
        (first(2), true),
        (three.clone(), true),
        (first(3), false),
        (everything(), false),
        (RangeRequest { revision: 5, ..three }, false),
    ] {
        let response = reader.range_if_small(&request, usize::MAX).unwrap();
        assert_eq!(response.is_some(), is_small, "{request:?}");
    }
}

#[test]
fn range_with_an_oversized_response_is_not_a_small_read() {
    let reader = with_keys(2).store.reader();
    let bytes = bytes_of(&reader, &everything());
    let is_served = |bytes_max| reader.range_if_small(&everything(), bytes_max).unwrap().is_some();
    assert_eq!([bytes - 1, bytes, bytes + 1].map(is_served), [false, true, true]);
    let descending = RangeRequest { sort_order: SortOrder::Descend as i32, ..everything() };
    let (response, _) = reader.range_bounded(&descending, bytes - 1).unwrap();
    assert!(matches!(response, RangeResult::LargeUnordered), "{response:?}");
}

#[test]
fn large_range_is_read_in_windows_of_limited_size() {
    let reader = with_keys(10).store.reader();
    let one = bytes_of(&reader, &first(1));
    for (bytes_max, expected) in
        [(0, &[1; 5][..]), (2 * one, &[2, 2, 1]), (3 * one - 1, &[2, 2, 1]), (99 * one, &[5])]
    {
        let mut large = large(&reader, &first(5));
        let mut keys = Vec::new();
        let mut all = Vec::new();
        for _ in expected {
            let window =
                large.window(bytes_max, true).unwrap().expect("scattered records are allowed");
            let kvs = RangeResponse::decode(&*window.blocks.concat()).unwrap().kvs;
            keys.push(kvs.len());
            all.extend(kvs);
            large.advance(&window);
        }
        assert!(large.is_done());
        assert_eq!((&keys[..], all), (expected, range(&reader, &first(5))));
    }
}

#[test]
#[should_panic(
    expected = "record 3/0 is named by the key index but neither in memory nor in storage"
)]
fn window_panics_when_its_last_record_is_missing() {
    let mut rig = with_keys(2);
    rig.flush(8);
    rig.records.rows.lock().pop_last();
    let _ = large(&rig.store.reader(), &everything()).window(usize::MAX, true);
}

/// Storage that scans every record between the requested ones, and logs the requested revisions.
struct Sequential(Arc<FakeRecords>, Mutex<Vec<Revision>>);

impl Records for Sequential {
    fn get(&self, revision: Revision) -> Result<Option<Record>, RecordsError> {
        self.1.lock().push(revision);
        self.0.get(revision)
    }

    fn scan_gap_max(&self) -> i64 {
        100
    }

    fn scan(
        &self,
        from: Revision,
        until: Revision,
        visit: &mut dyn FnMut(Revision, RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        self.0.scan(from, until, visit)
    }
}

#[test]
fn window_reads_in_storage_order_and_detects_scattered_records() {
    assert!(FakeRecords::default().scan_gap_max() >= 1);
    // A reader may scan twelve records to find three.
    for (others, is_scattered) in [(4, false), (5, false), (6, true), (9, true)] {
        let mut rig = Rig::new();
        for (key, others) in [("c", 5), ("b", others), ("a", 0)] {
            rig.put(key, "value");
            (0..others).for_each(|_| rig.put("other", ""));
        }
        rig.flush(8);
        let records = Arc::new(Sequential(rig.records, Mutex::default()));
        let (store, _) = Store::open(Arc::clone(&records) as _, CompactState::default()).unwrap();
        let large = large(&store.reader(), &first(3));
        assert_eq!(large.window(usize::MAX, false).unwrap().is_none(), is_scattered, "{others}");
        records.1.lock().clear();
        assert!(large.window(usize::MAX, true).unwrap().is_some());
        let read = records.1.lock();
        assert!(read.len() == 3 && read.is_sorted(), "{read:?}");
    }
}

#[test]
fn stream_chunk_size_adapts_to_encoded_response_size() {
    let mut rig = with_keys(200);
    let keys = |reader: &Reader, target| {
        let mut stream = reader.range_stream(&everything(), target).unwrap();
        [(); 2].map(|()| stream.next_chunk(PREFIX).unwrap().unwrap().keys)
    };
    // Test both an even and an odd response size.
    for value in ["value", "value!"] {
        rig.put("009", value);
        let reader = rig.store.reader();
        let header = ResponseHeader { revision: reader.current_revision(), ..Default::default() };
        let kvs = range(&reader, &first(10));
        let size = RangeResponse { header: Some(header), kvs, more: true, count: 11 }.encoded_len();
        assert_eq!(keys(&reader, 2 * size + 2), [10, 20]);
        assert_eq!(keys(&reader, 2 * size), [10, 10]);
        assert_eq!(keys(&reader, size.div_ceil(2)), [10, 10]);
        assert_eq!(keys(&reader, size.div_ceil(2) - 1), [10, 5]);
    }
}

#[test]
fn oversized_stream_chunk_is_cut_short() {
    let reader = with_keys(10).store.reader();
    let mut stream = reader.range_stream(&everything(), bytes_of(&reader, &first(1))).unwrap();
    // In tests, a chunk can end after every second key.
    assert_eq!(stream.next_chunk(PREFIX).unwrap().unwrap().keys, 4);
}

#[test]
fn hashing_can_be_canceled_every_1024_records() {
    let mut rig = Rig::new();
    (0..2100).for_each(|_| rig.put("key", ""));
    for (calls_allowed, expected_calls) in [(9, 3), (1, 2)] {
        let calls = Cell::new(0);
        let should_continue = || calls.replace(calls.get() + 1) < calls_allowed;
        let hash = rig.store.reader().hash_kv_while(0, &should_continue).unwrap();
        assert_eq!((hash.is_some(), calls.get()), (calls_allowed > 3, expected_calls));
    }
}

/// A fake lessor that reads the store from another thread when a write looks up a key's lease.
struct Reading(Reader, Cell<Option<usize>>);

impl Leases for Reading {
    #[allow(clippy::disallowed_methods, reason = "a read on this thread could wait for ever")]
    fn lease_of(&self, _: &[u8]) -> i64 {
        if self.1.get().is_none() {
            let reader = self.0.clone();
            let (sender, receiver) = mpsc::channel();
            std::thread::spawn(move || sender.send(reader.key_count()));
            self.1.set(Some(
                receiver
                    .recv_timeout(Duration::from_secs(10))
                    .expect("the writer does not block readers"),
            ));
        }
        0
    }

    fn exists(&self, _: i64) -> bool {
        false
    }

    fn attach(&mut self, _: &Bytes, _: i64) {}
    fn detach(&mut self, _: &[u8], _: i64) {}
}

#[test]
fn large_delete_does_not_block_readers() {
    let RangeRequest { key, range_end, .. } = everything();
    let all = DeleteRangeRequest { key, range_end, prev_kv: false };
    for is_txn in [false, true] {
        let mut store = with_keys(10).store;
        let mut leases = Reading(store.reader(), Cell::new(None));
        if is_txn {
            let txn = txn(vec![Request::RequestDeleteRange(all.clone())]);
            store.txn(&txn, &mut leases, ResponseMode::Minimal).unwrap();
        } else {
            store.delete_range(&all, &mut leases, ResponseMode::Minimal).unwrap();
        }
        assert_eq!((leases.1.get(), store.reader().key_count()), (Some(10), 0));
    }
}

#[test]
fn released_index_fails_reads_instead_of_finding_nothing() {
    let reader = with_keys(10).store.reader();
    reader.release_index();
    assert_eq!((reader.key_bytes(), reader.current_revision()), (0, 11));
    let read_all = txn(vec![Request::RequestRange(everything())]);
    let errors = [
        reader.range(&everything()).err(),
        reader.range_bounded(&everything(), 0).err(),
        reader.range_stream(&everything(), 100).err(),
        reader.txn_read_only(&read_all).err(),
        reader.txn_if_small(&read_all, 1000).err(),
        reader.kv_at(b"001", 11).err(),
        reader.hash_kv(0).err(),
        reader.hash_now(&|| true).err(),
    ];
    assert_eq!(errors, [const { Some(crate::Error::Released) }; 8]);
}

#[test]
fn only_a_pinned_range_keeps_the_index_from_being_released() {
    let reader = with_keys(10).store.reader();
    let mut range = large(&reader, &everything());
    let mut stream = reader.range_stream(&everything(), 1000).unwrap();
    reader.release_index();
    assert!(range.window(1000, true).unwrap().is_some());
    range.unpin();
    reader.release_index();
    assert_eq!(range.window(1000, true), Err(crate::Error::Released));
    assert_eq!(stream.next_chunk(0), Err(crate::Error::Released));
}

#[test]
fn unfinished_responses_continue_at_their_revision_in_the_next_store() {
    let old = with_keys(20).store.reader();
    let mut range = large(&old, &everything());
    range.advance(&range.window(1, true).unwrap().unwrap());
    let rest = range.window(usize::MAX, true).unwrap();
    let mut stream = old.range_stream(&everything(), 1000).unwrap();
    stream.next_chunk(0).unwrap();
    let last = stream.clone().next_chunk(0).unwrap();

    let next = with_keys(30).store.reader();
    next.adopt_range(&mut range);
    next.adopt_stream(&mut stream);
    old.release_index();
    assert_eq!(old.key_bytes(), 0);
    assert_eq!(range.window(usize::MAX, true).unwrap(), rest);
    assert_eq!(stream.next_chunk(0).unwrap(), last);
}
