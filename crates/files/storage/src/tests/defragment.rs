//! Tests when a defragmentation's copy replaces the database file, and what the copy contains.

use etched_fuzz::Rng;
use etched_mvcc::Record;

use super::disk::{Disk, MIB, adding, at, checkpoint, filled, mains, removing};
use crate::{Commit, Error, Options, Storage, Table};

#[test]
fn defrag_includes_concurrent_changes_and_keeps_old_file_for_readers() {
    let (disk, storage) = filled(10, 100);
    let reader = storage.view();
    let mut copy = storage.begin_defragment().unwrap();
    assert!(copy.step_during_writes(500).unwrap());
    assert_eq!(copy.records(), 5);
    let rows = vec![(Table::Lease, "id".into(), Some("lease".into()))];
    checkpoint(&storage, Commit { rows, ..removing([1, 4, 5]) });
    assert!(!copy.step_during_writes(840).unwrap(), "only half of that was left");
    checkpoint(&storage, adding(10..11, 100));
    let file = disk.get().copy.clone().unwrap();
    file.take_steps();
    // Most of the copy is synced before commits have to wait.
    let old = copy.finish(|| file.take_steps().contains('s')).unwrap();
    assert!(old.has_readers() && reader.get(at(1)).unwrap().is_some());
    drop(reader);
    assert!(!old.has_readers());
    assert_eq!(storage.sizes().unwrap().activity.received_bytes, 11 * 125);
    let storage = disk.killed().open().unwrap();
    assert_eq!(mains(&storage.view()).unwrap(), [0, 2, 3, 6, 7, 8, 9, 10]);
    assert_eq!(storage.rows(Table::Lease).unwrap().len(), 1);
}

#[test]
fn defrag_copy_has_separate_checksums() {
    let options =
        Options { cache_bytes: 0, checksums: Some(Default::default()), ..Options::default() };
    let storage = Disk::default().open_with(options).unwrap();
    checkpoint(&storage, adding(0..40, 990));
    checkpoint(&storage, removing(0..9));
    storage.begin_defragment().unwrap().step(usize::MAX).unwrap();
    storage.check_pages(0, 1 << 30).unwrap();
}

#[test]
fn defrag_on_full_disk_removes_copy_without_backlog() {
    let disk = Disk::default();
    let storage =
        disk.open_with(Options { survives_full_disk: true, ..Options::default() }).unwrap();
    disk.get().new_files_are_full = true;
    assert!(matches!(storage.defragment(), Err(Error::NoSpace { usable: true, .. })));
    assert!(disk.get().copy.is_none() && storage.check().is_ok());
}

#[test]
fn storage_stops_after_ambiguous_rename_failure() {
    let (disk, storage) = filled(1, 1);
    disk.get().install_fails = true;
    assert!(storage.defragment().is_err() && storage.check().is_err());
}

#[test]
fn defrag_requires_space_only_for_remaining_data() {
    let (disk, storage) = filled(100, 15_000);
    storage.check_space_for_copy().unwrap();
    let needed = storage.bytes_for_copy().unwrap();
    let margin = disk.get().reserved;
    assert!((1_700_000..2 * MIB).contains(&(needed - margin)), "{needed}");
    let mut copy = storage.begin_defragment().unwrap();
    for (shortfall, fits) in [(1, false), (0, true), (500_000, false), (300_000, true)] {
        disk.get().available = Some(needed - shortfall);
        assert_eq!(
            copy.step(if shortfall == 0 { 300_000 } else { 1 }).is_ok(),
            fits,
            "{shortfall}"
        );
    }
    assert!(!copy.step_quickly().unwrap());
    assert_eq!(copy.records(), 100);
    copy.finish(|| true).unwrap();
}

#[test]
fn defrag_of_small_store_keeps_rows_and_sizes() {
    let (disk, storage) = filled(1, 1);
    let rows = ["a", "b"].map(|key| (Table::Lease, key.into(), Some("lease".into())));
    checkpoint(&storage, Commit { rows: rows.into(), ..Commit::default() });
    let sizes = storage.sizes().unwrap();
    drop(storage.begin_defragment().unwrap());
    assert!(disk.get().copy.is_none());
    assert_eq!(storage.sizes().unwrap(), sizes);
    storage.defragment().unwrap();
    assert_eq!(storage.sizes().unwrap(), sizes);
    let rows = ["a", "b"].map(|key| (key.into(), "lease".into()));
    assert_eq!(storage.rows(Table::Lease).unwrap(), rows);
}

/// A store with this many records of one MiB.
fn large(count: i64) -> (Disk, Storage) {
    let (disk, storage) = filled(0, 0);
    disk.get().total = Some(1 << 30);
    let record = Record { tombstone: false, bytes: Rng::new(1).bytes(1 << 20).into() };
    let records = (0..count).map(|main| (at(main), record.clone())).collect();
    checkpoint(&storage, Commit { records, ..Commit::default() });
    (disk, storage)
}

#[test]
fn quick_defrag_step_copies_a_bounded_amount() {
    let (_, storage) = large(17);
    let mut copy = storage.begin_defragment().unwrap();
    assert_eq!((copy.step_quickly().unwrap(), copy.records()), (true, 16));
}

#[test]
fn defrag_syncs_a_second_time_after_a_large_catch_up() {
    let checkpoints = [0, 3].map(|count| {
        let (disk, storage) = large(count);
        let copy = storage.begin_defragment().unwrap();
        let file = disk.get().copy.clone().unwrap();
        file.get().checkpoints = 0;
        copy.finish(|| false).unwrap_err();
        file.get().checkpoints
    });
    assert_eq!(checkpoints, [1, 2]);
}
