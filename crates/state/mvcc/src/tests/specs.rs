//! Tests of single behaviours that random histories rarely reach.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use etched_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::fake::Rig;
use super::replay::{PREFIX, decoded};
use crate::{
    CompactState, Error, RangeResult, Reader, Record, RecordsError, ResponseMode, Revision, Store,
};

pub(super) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

pub(super) fn everything() -> RangeRequest {
    let key = Bytes::from_static(&[0]);
    let range_end = Bytes::from_static(&[0]);
    RangeRequest { key, range_end, ..RangeRequest::default() }
}

pub(super) fn range(reader: &Reader, request: &RangeRequest) -> Vec<KeyValue> {
    decoded::<RangeResponse>(&reader.range(request).unwrap().0).kvs
}

pub(super) fn txn(requests: Vec<Request>) -> TxnRequest {
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) });
    TxnRequest { success: success.collect(), ..TxnRequest::default() }
}

impl Rig {
    pub(super) fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.store.put(&put(key, value), &mut self.leases, ResponseMode::Full).unwrap();
    }

    pub(super) fn delete(&mut self, key: impl Into<Bytes>) {
        let request = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
        self.store.delete_range(&request, &mut self.leases, ResponseMode::Full).unwrap();
    }

    /// Compacts, then runs the hash job, the sweep and the removal of records.
    pub(super) fn compact(&mut self, revision: i64) {
        self.store.compact(revision).unwrap().run(&|| true).unwrap();
        while self.sweep(3).is_some() {}
        self.remove(usize::MAX);
    }

    /// Deletes `key` and all later keys, and then puts `key` again, all in one revision.
    pub(super) fn reset(&mut self, key: &'static str, value: &'static str) {
        let delete =
            DeleteRangeRequest { key: key.into(), range_end: vec![0].into(), prev_kv: false };
        let put = Request::RequestPut(put(key, value));
        self.txn(vec![Request::RequestDeleteRange(delete), put]).unwrap();
    }

    pub(super) fn txn(&mut self, requests: Vec<Request>) -> Result<(), Error> {
        self.store.txn(&txn(requests), &mut self.leases, ResponseMode::Full).map(|_| ())
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test needs concurrent readers")]
fn concurrent_readers_see_whole_transactions() {
    let mut rig = Rig::new();
    let reader = rig.store.reader();
    let done = AtomicBool::new(false);
    let keys: Vec<String> = (0..20).map(|nth| format!("{nth:02}")).collect();
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..2)
            .map(|_| {
                scope.spawn(|| {
                    let mut newest = 0;
                    while !done.load(Ordering::Acquire) || newest == 0 {
                        let kvs = range(&reader, &everything());
                        let revisions: Vec<i64> = kvs.iter().map(|kv| kv.mod_revision).collect();
                        assert!(revisions.windows(2).all(|pair| pair[0] == pair[1]));
                        assert!(revisions.is_empty() || revisions.len() == keys.len());
                        let seen = revisions.first().copied().unwrap_or(0);
                        assert!(seen >= newest, "a reader does not go back");
                        newest = seen;
                    }
                })
            })
            .collect();
        for round in 0..300 {
            let puts = keys.iter().map(|key| put(key.clone(), format!("{round}")));
            rig.txn(puts.map(Request::RequestPut).collect()).unwrap();
            rig.flush(round % 9);
            if round % 50 == 0 {
                let job = rig.store.compact(rig.store.current_revision() - 1);
                drop(job);
            }
            if let Some(sweep) = rig.sweep(7) {
                assert!(sweep.finished.is_some() || !sweep.dropped.is_empty());
            }
            rig.remove(usize::MAX);
        }
        done.store(true, Ordering::Release);
        readers.into_iter().for_each(|reader| reader.join().unwrap());
    });
}

#[test]
fn compacted_records_are_deleted_only_after_hash_and_old_readers_finish() {
    let mut rig = Rig::new();
    for value in ["1", "2", "3"] {
        rig.put("k", value);
    }
    let reader = rig.store.reader();
    let mut seen = 0;
    let job = rig.store.compact(4).unwrap();
    assert_eq!(rig.store.sweep(100), None, "the hash is still to be computed");
    assert!(job.run(&|| true).unwrap().is_some());
    reader
        .events(4, 5, &mut |_, _| {
            seen += 1;
            let sweep = rig
                .store
                .sweep(100)
                .expect("a reader at the compact revision does not block the sweep");
            assert_eq!(sweep.dropped, [Revision::start_of(2), Revision::start_of(3)]);
            ControlFlow::Continue(())
        })
        .unwrap();
    rig.put("k", "4");
    reader
        .events(4, 6, &mut |_, _| {
            if seen == 1 {
                drop(rig.store.compact(5).unwrap());
            }
            seen += 1;
            assert_eq!(rig.store.sweep(100), None, "the scan may still need revision 4");
            ControlFlow::Continue(())
        })
        .unwrap();
    assert_eq!(seen, 3);
    assert_eq!(rig.store.sweep(100).unwrap().dropped, [Revision::start_of(4)]);
}

#[test]
fn partial_removal_of_compacted_records_keeps_keys_after_reopen() {
    let mut rig = Rig::new();
    for round in 0..3 {
        for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            rig.put(key, format!("{round}"));
        }
    }
    for key in ["a", "c", "h"] {
        rig.delete(key);
    }
    rig.put("a", "again");
    drop(rig.store.compact(rig.store.current_revision()).unwrap());
    let expected = range(&rig.store.reader(), &everything());
    rig.flush(8);
    while rig.sweep(1).is_some() {}
    let compact = CompactState { scheduled: Some(rig.store.compact_revision()), finished: None };
    for removed in 0.. {
        let records = Arc::clone(&rig.records) as _;
        let (store, _) = Store::open(records, compact).unwrap();
        assert_eq!(range(&store.reader(), &everything()), expected, "{removed} removed");
        let rows = rig.records.rows.lock().len();
        rig.remove(1);
        if rig.records.rows.lock().len() == rows {
            assert!(removed > 10);
            break;
        }
    }
}

#[test]
fn revision_bump_record_is_hashed_but_invisible_to_ranges() {
    let mut rig = Rig::new();
    rig.put("a", "1");
    rig.put("a", "2");
    rig.flush(8);
    let revision_bump = Record { tombstone: false, bytes: Bytes::new() };
    rig.records.rows.lock().insert(Revision::start_of(103), revision_bump);
    rig.compact = CompactState { scheduled: Some(103), finished: None };
    rig.reopen();
    let reader = rig.store.reader();
    assert_eq!((rig.store.current_revision(), rig.store.compact_revision()), (103, 103));
    assert_eq!(range(&reader, &everything()).len(), 1);
    let before = reader.hash_kv(0).unwrap();
    while rig.sweep(3).is_some() {}
    rig.remove(usize::MAX);
    assert_eq!(reader.hash_kv(0).unwrap(), before);
    assert!(rig.records.rows.lock().contains_key(&Revision::start_of(103)));
    rig.put("b", "3");
    assert_eq!(rig.store.current_revision(), 104);
    assert_eq!(range(&reader, &everything()).len(), 2);
}

#[test]
fn key_deleted_and_put_in_compacted_revision_survives() {
    // etcd treats the deletion as the key's last change, removes the put, and exits on the next read of the key. See
    // decision 0044.
    let mut rig = Rig::new();
    rig.put("a", "1");
    rig.reset("a", "2");
    drop(rig.store.compact(3).unwrap());
    while rig.sweep(10).is_some() {}
    rig.remove(usize::MAX);
    rig.reopen();
    let kvs = range(&rig.store.reader(), &everything());
    assert_eq!((kvs.len(), &kvs[0].value[..]), (1, &b"2"[..]));
}

#[test]
fn safe_compact_revision_avoids_revisions_that_delete_and_put_a_key() {
    let mut rig = Rig::new();
    rig.put("a", "1");
    rig.put("b", "1");
    rig.reset("a", "2");
    rig.reset("a", "3");
    let delete = |key: &'static str| {
        Request::RequestDeleteRange(DeleteRangeRequest { key: key.into(), ..Default::default() })
    };
    rig.txn(vec![delete("a"), Request::RequestPut(put("a", "4")), delete("a")]).unwrap();
    let reader = rig.store.reader();
    let compact_revisions: Vec<i64> =
        (2..8).map(|revision| reader.safe_compact_revision(revision).unwrap()).collect();
    assert_eq!(
        compact_revisions,
        [2, 3, 3, 3, 6, 7],
        "what is gone in the end is no matter, nor the future"
    );
    drop(rig.store.compact(4).unwrap());
    assert_eq!(reader.safe_compact_revision(5), Err(Error::Compacted));
}

#[test]
fn minimal_response_mode_skips_reading_prev_kv() {
    let mut rig = Rig::new();
    rig.put("k", "1");
    rig.flush(8);
    *rig.records.broken.lock() = true;
    let request = PutRequest { prev_kv: true, ..put("k", "2") };
    let minimal = rig.store.put(&request, &mut rig.leases, ResponseMode::Minimal);
    assert_eq!(minimal.unwrap().prev_kv, None);
    rig.flush(8);
    let full = rig.store.put(&request, &mut rig.leases, ResponseMode::Full);
    assert_eq!(full, Err(Error::Records(RecordsError("broken".to_owned()))));
}

#[test]
fn storage_read_failure_returns_error_not_partial_result() {
    let mut rig = Rig::new();
    rig.put("a", "1");
    rig.flush(8);
    rig.put("b", "2");
    *rig.records.broken.lock() = true;
    let reader = rig.store.reader();
    let broken = Error::Records(RecordsError("broken".to_owned()));
    assert_eq!(reader.range(&everything()), Err(broken.clone()));
    assert_eq!(reader.hash_kv(0), Err(broken.clone()));
    assert_eq!(reader.events(0, 9, &mut |_, _| ControlFlow::Continue(())), Err(broken.clone()));
    let records = Arc::clone(&rig.records) as _;
    assert_eq!(Store::open(records, CompactState::default()).err(), Some(broken));
    let keys_only = RangeRequest { keys_only: true, ..everything() };
    assert_eq!(range(&reader, &keys_only).len(), 2, "the index alone answers this");
}

#[test]
#[should_panic(
    expected = "record 2/0 is named by the key index but neither in memory nor in storage"
)]
fn missing_record_panics() {
    let mut rig = Rig::new();
    rig.put("k", "v");
    rig.flush(8);
    rig.records.rows.lock().clear();
    let _ = rig.store.reader().range(&everything());
}

#[test]
fn open_rejects_undecodable_record() {
    let rig = Rig::new();
    let record = Record { tombstone: false, bytes: Bytes::from_static(b"\xff\xff") };
    rig.records.rows.lock().insert(Revision::start_of(2), record);
    let error = Store::open(Arc::clone(&rig.records) as _, CompactState::default()).err();
    let text = "record 2/0 is not an encoded mvccpb.KeyValue".to_owned();
    assert_eq!(error, Some(Error::Records(RecordsError(text))));
}

/// Returns the error from opening a store that contains only this record.
fn open_error(revision: Revision, kv: &KeyValue) -> String {
    let rig = Rig::new();
    let record = Record { tombstone: false, bytes: kv.encode_to_vec().into() };
    rig.records.rows.lock().insert(revision, record);
    match Store::open(Arc::clone(&rig.records) as _, CompactState::default()) {
        Ok((store, _)) => format!("opened at {}", store.current_revision()),
        Err(error) => error.to_string(),
    }
}

#[test]
fn open_rejects_inconsistent_records() {
    let put = |create_revision, mod_revision, version| KeyValue {
        key: "k".into(),
        create_revision,
        mod_revision,
        version,
        ..KeyValue::default()
    };
    let five = Revision::start_of(5);
    assert_eq!(open_error(five, &put(3, 5, 2)), "opened at 5");
    assert_eq!(open_error(five, &put(3, 5, 0)), "record 5/0 is a put without a version");
    assert_eq!(open_error(five, &put(3, 5, -1)), "record 5/0 is a put without a version");
    assert_eq!(open_error(five, &put(3, 6, 1)), "record 5/0 says it is of revision 6");
    for (created, version) in [(0, 1), (-1, 1), (6, 1), (3, i64::MAX)] {
        let text = format!("began at revision {created} and has version {version}");
        assert!(open_error(five, &put(created, 5, version)).ends_with(&text));
    }
    let last = Revision { main: Revision::MAIN_MAX, sub: Revision::SUB_MAX };
    let opened_message = format!("opened at {}", last.main);
    assert_eq!(open_error(last, &put(1, last.main, Revision::MAIN_MAX)), opened_message);
    for out_of_range in [
        Revision { main: last.main, sub: last.sub + 1 },
        Revision { main: 2, sub: i64::MAX - 1 },
        Revision { main: last.main + 1, sub: 0 },
        Revision { main: i64::MAX - 1, sub: 0 },
    ] {
        let message = open_error(out_of_range, &put(1, out_of_range.main, 1));
        assert!(
            message.ends_with("has a revision that is out of range"),
            "{out_of_range:?}: {message}"
        );
    }
}

#[test]
fn open_rejects_out_of_range_compact_revision() {
    for compact_revision in [Revision::MAIN_MAX + 1, i64::MAX] {
        for (scheduled, finished) in
            [(Some(compact_revision), None), (Some(3), Some(compact_revision))]
        {
            let compact = CompactState { scheduled, finished };
            let error = Store::open(Arc::clone(&Rig::new().records) as _, compact).err();
            let error = error.expect("opening the store fails").to_string();
            assert!(error.contains(&compact_revision.to_string()), "{error}");
        }
    }
}

/// etcd issue 17780.
#[test]
fn current_revision_is_never_below_scheduled_compaction() {
    // The compaction may have removed every record, because the last write was a deletion.
    let rig = Rig::new();
    let compact = CompactState { scheduled: Some(9), finished: Some(4) };
    let (mut store, _) = Store::open(Arc::clone(&rig.records) as _, compact).unwrap();
    assert_eq!((store.current_revision(), store.compact_revision()), (9, 9));
    assert_eq!(store.sweep(10).unwrap().finished, Some(9), "it is taken up again");
    assert_eq!(store.sweep(10), None);
}

#[test]
fn stream_chunk_sizes_match_etcd() {
    let mut rig = Rig::new();
    for nth in 0..100 {
        rig.put(format!("{nth:03}"), vec![b'v'; 100]);
    }
    let sizes = |target: usize| {
        let mut stream = rig.store.reader().range_stream(&everything(), target).unwrap();
        let mut sizes = Vec::new();
        while let Some(chunk) = stream.next_chunk(PREFIX).unwrap() {
            sizes.push(chunk.keys);
        }
        sizes
    };
    // A record takes about 120 bytes.
    assert_eq!(sizes(1 << 20), [10, 20, 40, 30], "doubled while below half of it");
    assert_eq!(sizes(1200), [10; 10], "kept while near");
    assert_eq!(sizes(500)[..3], [10, 5, 5], "halved above twice of it");
    assert!(sizes(0).iter().skip(1).all(|keys| *keys <= 2), "never without a key");
}

#[test]
fn stream_ends_when_its_revision_is_compacted() {
    let mut rig = Rig::new();
    for nth in 0..30 {
        rig.put(format!("{nth:02}"), "v");
    }
    let mut stream = rig.store.reader().range_stream(&everything(), 1 << 20).unwrap();
    assert_eq!(stream.next_chunk(PREFIX).unwrap().unwrap().keys, 10);
    rig.put("a later write", "is not part of it");
    drop(rig.store.compact(31).unwrap());
    assert_eq!(stream.next_chunk(PREFIX).unwrap().unwrap().keys, 20);
    let mut stream = rig.store.reader().range_stream(&everything(), 1 << 20).unwrap();
    assert!(stream.next_chunk(PREFIX).unwrap().is_some());
    rig.put("k", "v");
    drop(rig.store.compact(33).unwrap());
    assert_eq!(stream.next_chunk(PREFIX), Err(Error::Compacted));
}

#[test]
fn rejected_transaction_changes_nothing() {
    let mut rig = Rig::new();
    rig.leases.granted.insert(1);
    rig.store
        .put(&PutRequest { lease: 1, ..put("k", "v") }, &mut rig.leases, ResponseMode::Full)
        .unwrap();
    let ignoring_value = PutRequest { ignore_value: true, ..put("k", "") };
    let delete = DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() };
    let reply = rig.txn(vec![
        Request::RequestPut(put("before", "x")),
        Request::RequestDeleteRange(delete),
        Request::RequestPut(ignoring_value),
    ]);
    assert_eq!(reply, Err(Error::KeptKeyDeleted));
    assert_eq!(rig.store.current_revision(), 2);
    assert_eq!(rig.leases.attached.len(), 1);
    assert_eq!(range(&rig.store.reader(), &everything()).len(), 1);
}

#[test]
fn changes_and_events_are_taken_once_and_in_order() {
    let mut rig = Rig::new();
    rig.put("a", "1");
    rig.put("b", "2");
    let main_revisions = |records: &[(Revision, Record)]| -> Vec<i64> {
        records.iter().map(|(revision, _)| revision.main).collect()
    };
    assert_eq!(main_revisions(&rig.store.take_events()), [2, 3]);
    rig.put("c", "3");
    assert_eq!(main_revisions(&rig.store.take_changes().records), [2, 3, 4]);
    assert_eq!(main_revisions(&rig.store.take_events()), [4]);
    drop(rig.store.compact(3).unwrap());
    let changes = rig.store.take_changes();
    assert_eq!((changes.records.len(), changes.scheduled), (0, Some(3)));
    assert_eq!(rig.store.take_changes().scheduled, None);
    let bytes = rig.store.memory_bytes();
    rig.store.evict_flushed(Revision::start_of(3));
    assert!(rig.store.memory_bytes() < bytes);
    rig.store.evict_flushed(Revision::start_of(4));
    assert_eq!(rig.store.memory_bytes(), 0);
}

#[test]
fn large_range_pins_its_revision_against_compaction() {
    let mut rig = Rig::new();
    for nth in 0..20 {
        rig.put(format!("k{nth:02}"), "old");
    }
    let at = rig.store.current_revision();
    let (RangeResult::Large(mut range), _) =
        rig.store.reader().range_bounded(&everything(), 0).unwrap()
    else {
        panic!("above no bytes at all")
    };
    for nth in 0..20 {
        rig.put(format!("k{nth:02}"), "new");
    }
    rig.flush(8);
    let whole = range.window(1 << 20, true).unwrap();
    rig.store.compact(at + 20).unwrap().run(&|| true).unwrap();
    assert_eq!(rig.store.sweep(1000), None, "somebody reads below the compact revision");
    assert_eq!(range.window(1 << 20, true).unwrap(), whole);
    range.unpin();
    assert_eq!(range.window(1 << 20, true), Err(Error::Compacted));
    assert!(rig.store.sweep(1000).is_some());
}

#[test]
fn at_most_two_large_ranges_get_an_index_copy_to_unblock_compaction() {
    let mut rig = Rig::new();
    let mut paused = Vec::new();
    rig.put("stored", "old");
    for releases in [true, true, false] {
        rig.flush(8);
        rig.put("in memory", "old");
        let (RangeResult::Large(mut range), _) =
            rig.store.reader().range_bounded(&everything(), 0).unwrap()
        else {
            panic!("above no bytes at all")
        };
        let whole = range.window(1 << 20, true).unwrap();
        rig.put("stored", "new");
        rig.put("in memory", "new");
        rig.store.compact(rig.store.current_revision()).unwrap().run(&|| true).unwrap();
        assert_eq!(rig.store.sweep(1000), None);
        range.release_compaction();
        let sweep = rig.store.sweep(1000);
        assert_eq!(sweep.is_some(), releases);
        for revision in sweep.unwrap_or_default().dropped {
            rig.records.rows.lock().remove(&revision);
        }
        paused.push((range, whole));
    }
    for (mut range, whole) in paused {
        assert_eq!(range.window(1 << 20, true).unwrap(), whole);
        range.unpin();
        assert_eq!(range.window(1 << 20, true), Err(Error::Compacted));
    }
}

#[test]
fn frequent_compactions_reach_the_last_key() {
    let mut rig = Rig::new();
    let keys: Vec<String> = (0..1000).map(|number| format!("key{number:04}")).collect();
    for key in &keys {
        rig.put(key.clone(), "old");
    }
    let last_old = Revision::start_of(rig.store.current_revision());
    for key in &keys {
        rig.put(key.clone(), "new");
    }
    // Before each step, the first key gets more history and another compaction arrives.
    let steps = (0..keys.len()).map(|_| {
        rig.put(keys[0].clone(), "newer");
        drop(rig.store.compact(rig.store.current_revision()).unwrap());
        rig.sweep(1).expect("a compaction is pending")
    });
    let steps: Vec<_> = steps.collect();
    assert!(steps.iter().any(|step| step.dropped.contains(&last_old)));
    assert!(steps.iter().any(|step| step.finished.is_some()));

    let mut finished = steps.last().and_then(|step| step.finished);
    while let Some(step) = rig.sweep(1) {
        finished = step.finished;
    }
    assert_eq!(finished, Some(rig.store.compact_revision()));
}
