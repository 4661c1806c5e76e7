//! Tests size accounting and the space that a commit needs.

use super::disk::{Disk, MIB, PAGE, adding, checkpoint, filled, removing};
use crate::{COMMIT_BYTES, Commit, Durability, Margin, Options, Table, record_bytes};

fn lease(value: Option<&'static str>) -> Commit {
    Commit { rows: vec![(Table::Lease, "key".into(), value.map(Into::into))], ..Commit::default() }
}

/// A record counts with its 16-byte revision, a 4-byte checksum and a flags byte. Each row counts 4 more bytes.
#[test]
fn removal_subtracts_exactly_the_added_bytes() {
    let (_, storage) = filled(3, 75);
    let row_bytes = || storage.view().state().all_row_bytes();
    let mut changed = 3 * 96;
    for (add, remove, bytes) in
        [(adding(3..4, 21_000), removing([3]), 21_025), (lease(Some("value")), lease(None), 16)]
    {
        checkpoint(&storage, add);
        assert_eq!(row_bytes(), 300 + bytes);
        checkpoint(&storage, remove);
        changed += 2 * (bytes - 4);
        assert_eq!((row_bytes(), storage.sizes().unwrap().activity.changed_bytes), (300, changed));
    }
    let rows = vec![(Table::Alarm, "key".into(), Some("value".into())); 2];
    checkpoint(&storage, Commit { rows, ..Commit::default() });
    assert_eq!(row_bytes(), 300 + 16, "a row has replaced another");
    let sizes = storage.sizes().unwrap();
    assert_eq!((sizes.live_bytes, sizes.dead_bytes), (316 + 316 / 24 + 5 * PAGE, 21_021));
    assert_eq!(sizes.activity.received_bytes, 300 + 21_025);
}

#[test]
fn commit_is_rejected_if_free_space_is_one_byte_short() {
    let (disk, storage) = filled(20, 990);
    let put = |main, margin| Commit { margin, reserved_bytes: 7, ..adding(main..main + 1, 990) };
    let record = 995 + 995 / 7 + 26;
    for (commit, needed) in [
        (put(20, Margin::Data), 8 * MIB + record + 7),
        (put(21, Margin::Deletions), 2 * MIB + record),
        (put(22, Margin::LastDeletions), MIB + record),
        (put(23, Margin::None), record),
        (lease(Some("value")), 8 * MIB + 64 + 2 * 8 + 5),
        (removing(0..3), PAGE),
    ] {
        disk.get().available = Some(COMMIT_BYTES + needed - 1);
        assert!(storage.commit(&commit, Durability::Checkpoint).unwrap_err().is_no_space());
        disk.get().available = Some(COMMIT_BYTES + needed);
        checkpoint(&storage, commit);
        assert_eq!(storage.available_bytes(), COMMIT_BYTES + needed);
    }
}

#[test]
fn cleaner_waits_for_space_for_its_step() {
    let (disk, storage) = filled(20, 990);
    checkpoint(&storage, removing([3]));
    let needed = COMMIT_BYTES + crate::blocks::CleaningPlan::OVERSHOOT_BYTES;
    for (available, has_cleaned) in [(needed - 1, false), (needed, true)] {
        disk.get().available = Some(available);
        assert!(storage.needs_cleaning());
        assert_eq!(storage.clean(MIB, Margin::None).unwrap(), has_cleaned);
    }
    assert!(!storage.needs_cleaning());
}

#[test]
fn buffered_bytes_reduce_spare_bytes() {
    for (cache_bytes, write_behind, waiting) in
        [(1 << 20, false, 10 * record_bytes(990)), (8192, false, 4096), (0, true, 6000)]
    {
        let options =
            Options { cache_bytes, write_behind, unsynced_bytes: 3000, ..Options::default() };
        let storage = Disk::default().open_with(options).unwrap();
        storage.commit(&adding(0..10, 990), Durability::Buffered).unwrap();
        assert_eq!(storage.spare_bytes(0, Margin::Data).unwrap(), 56 * MIB - waiting);
    }
}

#[test]
fn half_of_the_reserve_is_released_unless_another_process_filled_the_volume() {
    let disk = Disk::default();
    let storage =
        disk.open_with(Options { survives_full_disk: true, ..Options::default() }).unwrap();
    for (available, reserved) in
        [(64, 8), (15, 4), (4, 4), (16, 8), (8, 8), (15, 8), (16, 8), (9, 4)]
    {
        disk.get().available = Some(available * MIB);
        storage.has_space_for(0, Margin::Data).unwrap();
        assert_eq!(disk.get().reserved, reserved * MIB, "with {available} MiB");
    }
}
