//! Tests of etcd's HashKV edge cases.

use std::sync::atomic::{AtomicUsize, Ordering};

use etched_proto::etcdserverpb::DeleteRangeRequest;
use etched_proto::etcdserverpb::request_op::Request;

use super::fake::Rig;
use super::specs::put;
use crate::{CurrentHash, Error, KvHash};

#[test]
fn edge_case_compaction_hashes_match_etcd() {
    // These hashes come from etcd 3.7.1, after the same steps.
    let hash = |rig: &Rig, revision| rig.store.reader().hash_kv(revision).unwrap().0;
    let expect = |hash, compact_revision, revision| KvHash { hash, compact_revision, revision };
    let mut rig = Rig::new();
    rig.compact(0);
    assert_eq!(hash(&rig, 0), expect(1_084_519_789, -1, 0), "the one kept of compaction 0");
    rig.put("a", "1");
    assert_eq!(hash(&rig, 0), expect(1_084_519_789, -1, 0), "not that of the current revision");
    assert_eq!(hash(&rig, 2), expect(2_587_454_935, 0, 2));
    let now = rig.store.reader().hash_now(&|| true);
    assert_eq!(
        now,
        Ok(Some(CurrentHash { hash: expect(2_587_454_935, 0, 2), has_live_keys: true })),
        "no check compares what is kept"
    );
    rig.compact(2);
    assert_eq!(hash(&rig, 2), expect(2_587_454_935, 0, 2));
    rig.delete("a");
    assert_eq!(
        hash(&rig, 3),
        expect(3_520_211_144, 2, 3),
        "nothing exists, so nothing is filtered"
    );
    rig.compact(3);
    assert_eq!(hash(&rig, 3), expect(3_681_333_679, 2, 3), "the deletion counts as kept");
    let reader = rig.store.reader();
    let current = reader.hash_now(&|| true).unwrap().expect("the hash is never cancelled");
    assert!(!current.has_live_keys, "so these two must not be held against each other");
    let kept: Vec<_> = reader.compaction_hashes().iter().map(|hash| hash.revision).collect();
    assert_eq!(kept, [2]);
    assert_eq!(hash(&rig, 2), expect(2_587_454_935, 0, 2), "kept, although compacted");
    assert_eq!(hash(&rig, -5), expect(1_084_519_789, 3, -5));
    assert_eq!(rig.store.reader().hash_kv(1).err(), Some(Error::Compacted));
    assert_eq!(rig.store.reader().hash_kv(4).err(), Some(Error::FutureRevision));
}

#[test]
fn hash_of_key_deleted_and_put_in_same_revision_matches_etcd() {
    // This hash comes from etcd 3.7.1. No key is retained at this revision, so etcd applies no filter and also hashes
    // the first put of `a`.
    let mut rig = Rig::new();
    rig.put("a", "1");
    rig.compact(2);
    rig.reset("a", "2");
    let hash = rig.store.reader().hash_kv(3).unwrap().0;
    assert_eq!(hash, KvHash { hash: 3_830_745_096, compact_revision: 2, revision: 3 });
    let current =
        rig.store.reader().hash_now(&|| true).unwrap().expect("the hash is never cancelled");
    assert!(!current.has_live_keys, "the hash that is kept of a compaction there filters");
    rig.compact(3);
    let hash = rig.store.reader().hash_kv(3).unwrap().0;
    assert_eq!(hash, KvHash { hash: 2_536_807_052, compact_revision: 2, revision: 3 });
}

#[test]
fn hash_sees_no_live_key_after_delete_and_two_puts_in_one_revision() {
    let mut rig = Rig::new();
    rig.put("a", "1");
    rig.compact(2);
    let delete = DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() };
    let puts = ["2", "3"].map(|value| Request::RequestPut(put("a", value)));
    rig.txn([Request::RequestDeleteRange(delete)].into_iter().chain(puts).collect()).unwrap();
    let current =
        rig.store.reader().hash_now(&|| true).unwrap().expect("the hash is never cancelled");
    assert!(!current.has_live_keys);
}

#[test]
fn compaction_hash_is_not_cached_if_previous_compaction_is_unfinished() {
    let mut rig = Rig::new();
    for value in ["1", "2", "3"] {
        rig.put("k", value);
    }
    let first = rig.store.compact(2).unwrap();
    let second = rig.store.compact(3).unwrap();
    assert_eq!(second.run(&|| true), Ok(None));
    assert!(first.run(&|| true).unwrap().is_some(), "nothing before it was left undone");
    let kept = rig.store.reader().compaction_hashes();
    assert_eq!(kept.iter().map(|hash| hash.revision).collect::<Vec<_>>(), [2]);
}

#[test]
fn canceled_hash_is_neither_returned_nor_cached() {
    let mut rig = Rig::new();
    rig.txn((0..3000).map(|nth| Request::RequestPut(put(format!("{nth}"), "v"))).collect())
        .unwrap();
    let reader = rig.store.reader();
    let calls = AtomicUsize::new(0);
    let continue_twice = || calls.fetch_add(1, Ordering::Relaxed) < 2;
    assert_eq!(reader.hash_now(&continue_twice), Ok(None));
    assert_eq!(rig.store.compact(2).unwrap().run(&|| false), Ok(None));
    assert_eq!(reader.compaction_hashes(), []);
    assert!(rig.sweep(1).is_some(), "who was given up is not waited for");
}

#[test]
fn compaction_hash_does_not_rescan_the_whole_store() {
    let mut rig = Rig::new();
    for key in 0..1000 {
        rig.put(format!("key {key}"), "first");
    }
    rig.compact(1001);
    for round in 1..=30 {
        rig.put(format!("key {}", round * 331 % 1000), "second");
        rig.delete(format!("key {}", round * 7));
        rig.flush(8);
        let (whole, revision) = rig.store.reader().hash_kv(0).unwrap();
        assert!(std::mem::take(&mut *rig.records.scanned.lock()) > 900);
        rig.compact(revision);
        assert!(std::mem::take(&mut *rig.records.scanned.lock()) < 30);
        assert_eq!(rig.store.reader().hash_kv(revision).unwrap().0, whole);
    }
}

#[test]
fn hashes_of_the_ten_newest_compactions_are_kept() {
    let mut rig = Rig::new();
    for revision in 2..20 {
        rig.put("k", "v");
        rig.compact(revision);
    }
    let kept = rig.store.reader().compaction_hashes();
    assert_eq!(
        kept.iter().map(|hash| hash.revision).collect::<Vec<_>>(),
        (10..20).collect::<Vec<_>>()
    );
    assert_eq!(rig.store.reader().hash_kv(9).err(), Some(Error::Compacted));
}
