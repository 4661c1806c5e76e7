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
fn txn_that_panics_etcd_fails_without_changes() {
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
fn ignore_value_put_succeeds_after_delete_and_put() {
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
fn reader_executes_nested_read_only_txn() {
    let nested = txn(vec![Request::RequestTxn(txn(vec![Request::RequestRange(everything())]))]);
    let (reply, _) = Rig::new().store.reader().txn_read_only(&nested).unwrap();
    assert_eq!(reply.responses.len(), 1);
}

#[test]
fn hash_treats_key_deleted_and_put_in_same_revision_as_absent() {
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
fn compaction_hash_is_cached() {
    let mut rig = Rig::new();
    ["a", "b", "a"].into_iter().for_each(|key| rig.put(key, ""));
    let hash = rig.store.compact(3).unwrap().run(&|| true).unwrap().unwrap();
    rig.flush(8);
    *rig.records.broken.lock() = true;
    let reader = rig.store.reader();
    assert_eq!((reader.cached_hash(3), reader.cached_hash(4)), (Some((hash, 4)), None));
}

#[test]
fn reader_counts_and_lists_keys_in_range() {
    let mut rig = Rig::new();
    ["a", "b", "c", "d", "e"].into_iter().for_each(|key| rig.put(key, ""));
    rig.delete("c");
    let reader = rig.store.reader();
    let mut keys = Vec::new();
    reader.visit_keys(b"b", b"e", |key| keys.extend_from_slice(key));
    assert_eq!((reader.count(b"b", b"e"), &keys[..]), (2, &b"bd"[..]));
}

#[test]
fn record_and_index_memory_estimates_scale_with_key_size() {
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
fn invalid_record_and_compact_revision_are_rejected() {
    let record = Record { tombstone: false, bytes: "no record".into() };
    assert!(record.check(Revision::start_of(2)).is_err());
    let opens = |revision| {
        let compact = CompactState { scheduled: Some(revision), finished: Some(revision) };
        Store::open(Arc::clone(&Rig::new().records) as _, compact).is_ok()
    };
    assert!(opens(Revision::MAIN_MAX) && !opens(Revision::MAIN_MAX + 1));
}

#[test]
fn txn_if_small_serves_only_small_transactions() {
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
        "an old revision is not served inline"
    );
    for (target, is_small) in [(CompareTarget::Mod, true), (CompareTarget::Value, false)] {
        let compare =
            vec![Compare { key: "a".into(), target: target as i32, ..Default::default() }];
        assert_eq!(is_served_inline(&TxnRequest { compare, ..Default::default() }, 50), is_small);
    }
}

#[test]
fn compare_over_a_large_range_fails_if_any_key_fails_it() {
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
