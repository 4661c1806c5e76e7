//! Tests of requests that etched itself would never propose, and of the store's accessors.

use std::sync::Arc;

use etched_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::fake::Rig;
use super::specs::{everything, put, txn};
use crate::{CompactState, Error, IndexLoader, Record, ResponseMode, Revision, Store};

fn delete(key: &'static str) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key: key.into(), ..Default::default() })
}

fn apply(rig: &mut Rig, txn: &TxnRequest) -> Result<(), Error> {
    rig.store.txn(txn, &mut rig.leases, ResponseMode::Full).map(drop)
}

#[test]
fn a_transaction_at_which_etcd_would_panic_changes_nothing() {
    let mut rig = Rig::new();
    let unknown = RangeRequest { sort_target: 9, ..everything() };
    assert_eq!(rig.store.reader().range(&unknown).unwrap_err(), Error::UnknownSortTarget);
    let mut invalid = txn(vec![Request::RequestPut(put("a", "")), Request::RequestRange(unknown)]);
    assert_eq!(apply(&mut rig, &invalid), Err(Error::UnknownSortTarget));
    invalid.success[1] = RequestOp::default();
    assert_eq!(apply(&mut rig, &invalid), Err(Error::EmptyOperation));
    assert_eq!(rig.store.current_revision(), 1);
}

#[test]
fn a_deleted_key_that_is_put_again_has_a_value_to_keep() {
    let mut rig = Rig::new();
    rig.put("a", "old");
    let keep = Request::RequestPut(PutRequest { ignore_value: true, ..put("a", "") });
    let deleted = delete("a");
    let put = Request::RequestPut(put("a", "new"));
    let refused = apply(&mut rig, &txn(vec![deleted.clone(), keep.clone()]));
    assert_eq!(refused, Err(Error::KeptKeyDeleted));
    assert_eq!(apply(&mut rig, &txn(vec![deleted, put, keep])), Ok(()));
}

#[test]
fn a_reader_answers_nested_transactions_that_only_read() {
    let nested = txn(vec![Request::RequestTxn(txn(vec![Request::RequestRange(everything())]))]);
    let (reply, _) = Rig::new().store.reader().txn_read_only(&nested).unwrap();
    assert_eq!(reply.responses.len(), 1);
}

#[test]
fn for_a_hash_a_key_does_not_exist_in_the_revision_that_deletes_it_and_puts_it_again() {
    let has_key = |rig: &Rig| rig.store.reader().hash_now(&|| true).unwrap().unwrap().has_live_keys;
    let mut rig = Rig::new();
    rig.put("a", "");
    rig.delete("a");
    rig.put("a", "");
    assert!(has_key(&rig));
    apply(&mut rig, &txn(vec![delete("a"), Request::RequestPut(put("a", ""))])).unwrap();
    assert!(!has_key(&rig));
    rig.put("b", "");
    rig.delete("b");
    assert!(has_key(&rig));
}

#[test]
fn the_hash_of_a_compaction_is_known_without_reading_storage() {
    let mut rig = Rig::new();
    ["a", "b", "a"].into_iter().for_each(|key| rig.put(key, ""));
    let hash = rig.store.compact(3).unwrap().run(&|| true).unwrap().unwrap();
    rig.flush(8);
    *rig.records.broken.lock() = true;
    let reader = rig.store.reader();
    assert_eq!((reader.cached_hash(3), reader.cached_hash(4)), (Some((hash, 4)), None));
}

#[test]
fn a_reader_counts_and_lists_the_keys_of_a_range() {
    let mut rig = Rig::new();
    ["a", "b", "c", "d", "e"].into_iter().for_each(|key| rig.put(key, ""));
    rig.delete("c");
    let reader = rig.store.reader();
    let mut keys = Vec::new();
    reader.visit_keys(b"b", b"e", |key| keys.extend_from_slice(key));
    assert_eq!((reader.count(b"b", b"e"), &keys[..]), (2, &b"bd"[..]));
}

#[test]
fn the_memory_of_records_and_of_an_index_is_estimated_from_their_bytes() {
    let memory = |key: &'static str| {
        let mut rig = Rig::new();
        rig.put(key, "");
        let in_table = rig.store.reader().memory_bytes();
        rig.flush(8);
        let mut loader = IndexLoader::default();
        for (revision, record) in &*rig.records.rows.lock() {
            loader.add(*revision, record.raw()).unwrap();
        }
        assert_eq!((IndexLoader::default().records(), loader.records()), (0, 1));
        (in_table, loader.bytes())
    };
    let short = memory("k");
    let long = memory("0123456789k");
    assert_eq!((long.0 - short.0, long.1 - short.1), (10, 10));
    assert_eq!(short.1, 1 + size_of::<crate::index::Entry>() + 4, "key, change and end of the key");
    let record = 9;
    let slot_bytes = size_of::<(Revision, Record)>();
    assert_eq!(short.0, record + slot_bytes + 32, "an allocation needs about 32 more bytes");
}

#[test]
fn a_record_and_a_compact_revision_are_checked_before_a_store_is_opened() {
    let record = Record { tombstone: false, bytes: "no record".into() };
    assert!(record.check(Revision::start_of(2)).is_err());
    let opens = |revision| {
        let compact = CompactState { scheduled: Some(revision), finished: Some(revision) };
        Store::open(Arc::clone(&Rig::new().records) as _, compact).is_ok()
    };
    assert!(opens(Revision::MAIN_MAX) && !opens(Revision::MAIN_MAX + 1));
}

#[test]
fn only_a_small_transaction_is_answered_at_once() {
    let mut rig = Rig::new();
    rig.put("a", "a value that is longer than the fifty bytes which the reader may need");
    rig.put("b", "");
    let reader = rig.store.reader();
    let is_served_inline =
        |txn: &TxnRequest, bytes| reader.txn_if_small(txn, bytes).unwrap().is_some();
    let reads = |range, times| txn(vec![Request::RequestRange(range); times]);
    assert!(is_served_inline(&reads(everything(), 2), 1000));
    assert!(!is_served_inline(&reads(everything(), 3), 1000), "too many keys");
    assert!(!is_served_inline(&reads(everything(), 1), 50), "too many bytes");
    let failure = reads(everything(), 1).success;
    assert!(!is_served_inline(&TxnRequest { failure, ..Default::default() }, 50));
    let count = RangeRequest { count_only: true, ..everything() };
    assert!(is_served_inline(&reads(count.clone(), 3), 0));
    assert!(
        !is_served_inline(&reads(RangeRequest { revision: 2, ..count }, 1), 1000),
        "an old revision"
    );
    for (target, is_small) in [(CompareTarget::Mod, true), (CompareTarget::Value, false)] {
        let compare =
            vec![Compare { key: "a".into(), target: target as i32, ..Default::default() }];
        assert_eq!(is_served_inline(&TxnRequest { compare, ..Default::default() }, 50), is_small);
    }
}

#[test]
fn one_key_decides_a_large_compare_of_a_write_whichever_thread_reads_it() {
    let mut rig = Rig::new();
    let keys = 1000..2000;
    keys.clone().for_each(|key| rig.put(key.to_string(), key.to_string()));
    let mut no_key_has_value = |value: i32| {
        let compare = Compare {
            key: "1".into(),
            range_end: "2".into(),
            target: CompareTarget::Value as i32,
            result: CompareResult::NotEqual as i32,
            target_union: Some(TargetUnion::Value(value.to_string().into())),
        };
        let request = TxnRequest { compare: vec![compare], ..txn(vec![delete("none")]) };
        rig.store.txn(&request, &mut rig.leases, ResponseMode::Full).unwrap().succeeded
    };
    assert!(no_key_has_value(keys.end));
    assert_eq!(keys.step_by(9).find(|value| no_key_has_value(*value)), None);
}
