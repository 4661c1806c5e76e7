//! Tests of the saved index and of record sizes. The random histories in `replay` also open stores from a saved index.

use std::sync::Arc;

use bytes::Bytes;
use etched_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

use super::fake::{FakeIndex, Rig, whole_index};
use crate::{Attachment, Error, Record, RecordSize, ResponseMode, Revision, Store};

fn put(rig: &mut Rig, key: &'static str, lease: i64) {
    let request =
        PutRequest { key: Bytes::from(key), value: "v".into(), lease, ..PutRequest::default() };
    rig.leases.granted.insert(lease);
    rig.store.put(&request, &mut rig.leases, ResponseMode::Minimal).unwrap();
}

fn delete(rig: &mut Rig, key: &'static str) {
    let request = DeleteRangeRequest { key: Bytes::from(key), ..DeleteRangeRequest::default() };
    rig.store.delete_range(&request, &mut rig.leases, ResponseMode::Minimal).unwrap();
}

/// Returns a store with revisions 2 to 6: put `ab` with lease 7, put `ab` with lease 9, put `ac`, delete `ac`, put `b`.
fn sample_store() -> Rig {
    let mut rig = Rig::new();
    put(&mut rig, "ab", 7);
    put(&mut rig, "ab", 9);
    put(&mut rig, "ac", 0);
    delete(&mut rig, "ac");
    put(&mut rig, "b", 0);
    rig.flush(8);
    rig
}

fn save(rig: &Rig, block_bytes: usize) -> FakeIndex {
    let through = Revision::start_of(rig.store.current_revision());
    let mut encoder = rig.store.reader().encode_index(through);
    let blocks = std::iter::from_fn(|| encoder.next_block(block_bytes).unwrap()).collect();
    FakeIndex { records: Arc::clone(&rig.records), through, blocks, removed: Vec::new() }
}

fn open(rig: &Rig, saved: &FakeIndex) -> Result<Option<(Store, Vec<Attachment>)>, Error> {
    Store::open_saved(Arc::clone(&rig.records) as _, rig.compact, saved)
}

#[test]
fn saved_index_block_matches_documented_format() {
    let changes: [&[u8]; 5] = [
        &[0, 2, b'a', b'b', 2, 0, 1, 0, 11, 0, 0, 0, 0, 0, 0, 0, 0],
        &[2, 0, 3, 0, 2, 1, 11, 9, 0, 0, 0, 0, 0, 0, 0],
        &[1, 1, b'c', 4, 0, 1, 0, 6],
        &[2, 0, 5, 0, 0],
        &[0, 1, b'b', 6, 0, 1, 0, 6],
    ];
    assert_eq!(save(&sample_store(), 1000).blocks, [changes.concat()]);
}

#[test]
fn key_stays_deleted_when_tombstone_is_compacted_after_index_save() {
    for block_bytes in [1, 20, 1000] {
        let mut rig = sample_store();
        let mut saved = save(&rig, block_bytes);
        delete(&mut rig, "b");
        put(&mut rig, "c", 7);
        drop(rig.store.compact(8).unwrap());
        saved.removed = rig.sweep(100).unwrap().dropped;
        rig.remove(100);
        let (store, attached) = open(&rig, &saved).unwrap().expect("the index is complete");
        assert_eq!(whole_index(&store), whole_index(&rig.store));
        let attachment = |key: &'static str, lease| Attachment { key: key.into(), lease };
        assert_eq!(attached, [attachment("ab", 9), attachment("c", 7)]);
    }
}

#[test]
fn saved_index_is_ignored_if_it_lacks_stored_records() {
    let mut rig = sample_store();
    drop(rig.store.compact(6).unwrap());
    assert!(!rig.sweep(100).unwrap().dropped.is_empty());
    assert!(open(&rig, &save(&rig, 1000)).unwrap().is_none());
}

#[test]
fn corrupt_index_block_causes_no_panic() {
    let rig = sample_store();
    let mut saved = save(&rig, 20);
    let whole = saved.blocks.clone();
    let mut refused = 0;
    for (block, bytes) in whole.iter().enumerate() {
        for (offset, byte) in
            (0..bytes.len()).flat_map(|offset| [0, 1, 3, 0x7f, 0xff].map(|byte| (offset, byte)))
        {
            saved.blocks.clone_from(&whole);
            saved.blocks[block][offset] = byte;
            refused += usize::from(open(&rig, &saved).is_err());
        }
    }
    assert!(refused > 50, "{refused}");
}

fn stored_sizes(rig: &Rig) -> Vec<RecordSize> {
    let size = |(revision, record): (&Revision, &Record)| RecordSize {
        revision: *revision,
        tombstone: record.tombstone,
        bytes: record.bytes.len() as u32,
    };
    rig.records.rows.lock().iter().map(size).collect()
}

fn sizes_from_index(store: &Store, stored: &[RecordSize]) -> Option<Vec<RecordSize>> {
    store.reader().record_sizes(stored.last().unwrap().revision, stored.len())
}

#[test]
fn index_reports_record_sizes_only_while_it_matches_storage() {
    let mut rig = sample_store();
    let before = stored_sizes(&rig);
    put(&mut rig, "a", 0);
    assert_eq!(sizes_from_index(&rig.store, &before).unwrap(), before);
    drop(rig.store.compact(5).unwrap());
    rig.sweep(100).unwrap();
    assert_eq!(sizes_from_index(&rig.store, &before), None);
    rig.remove(100);
    let after = stored_sizes(&rig);
    assert_eq!(sizes_from_index(&rig.store, &after).unwrap(), after);
    rig.records.rows.lock().remove(&Revision::start_of(5)).expect("the tombstone is stored");
    assert_eq!(sizes_from_index(&rig.store, &after), None);
}

#[test]
fn index_reports_stored_sizes_of_unusual_restored_records() {
    let rig = sample_store();
    let with_revision = Record { tombstone: true, bytes: Bytes::from_static(b"\x0a\x01b\x18\x07") };
    let empty = Record { tombstone: false, bytes: Bytes::new() };
    rig.records
        .rows
        .lock()
        .extend([7, 900].map(Revision::start_of).into_iter().zip([with_revision, empty]));
    let (store, _) = Store::open(Arc::clone(&rig.records) as _, rig.compact).unwrap();
    let stored = stored_sizes(&rig);
    assert_eq!(sizes_from_index(&store, &stored).unwrap(), stored);
}
