//! Tests size accounting and the space that a commit needs.

use redb::{ReadableDatabase, ReadableTableMetadata};

use super::disk::{Disk, MIB, PAGE, adding, checkpoint, filled, removing};
use crate::page_count::{PageCount, PageUsage};
use crate::parts::{self, PARTS, ROW_BYTES_MAX};
use crate::{COMMIT_BYTES, Commit, Durability, Margin, Options, Table, record_bytes};

fn lease(value: Option<&'static str>) -> Commit {
    Commit { rows: vec![(Table::Lease, "key".into(), value.map(Into::into))], ..Commit::default() }
}

/// A record has a 16-byte key, a 4-byte checksum and a flags byte. Each row also needs a 4-byte offset.
#[test]
fn removal_subtracts_exactly_the_added_bytes_and_parts() {
    let (_, storage) = filled(3, 75);
    let parts = || {
        storage.writer().file.db().begin_read().unwrap().open_table(PARTS).unwrap().len().unwrap()
    };
    let mut changed = 3 * 96;
    for (add, remove, bytes, count) in [
        (adding(3..4, ROW_BYTES_MAX - 5), removing([3]), PAGE - 4, 0),
        (adding(4..5, 21_000), removing([4]), 21_025 + 7 + 2 * 26, 2),
        (lease(Some("value")), lease(None), 16, 0),
    ] {
        checkpoint(&storage, add);
        assert_eq!((storage.view().rows_and_pages().0, parts()), (300 + bytes, count));
        checkpoint(&storage, remove);
        changed += 2 * (bytes - 4);
        let (rows, pages) = storage.view().rows_and_pages();
        assert_eq!((rows, parts(), pages.changed), (300, 0, changed));
    }
    let rows = vec![(Table::Alarm, "key".into(), Some("value".into())); 2];
    checkpoint(&storage, Commit { rows, ..Commit::default() });
    assert_eq!(storage.view().rows_and_pages().0, 300 + 16, "a row has replaced another");
    assert_eq!(parts::lengths(8192 - 26).count(), 1);
}

#[test]
fn count_pages_reports_used_and_reclaimable_bytes() {
    let (_, storage) = filled(4 * 130, 990);
    assert_eq!(storage.uncounted_bytes(), 4 * 130 * 1015);
    // Removing in descending order prevents the leaves from being repacked.
    storage.commit(&removing((0..130).rev().map(|leaf| 4 * leaf)), Durability::Buffered).unwrap();
    assert_eq!(storage.count_pages().unwrap(), None);
    checkpoint(&storage, Commit::default());
    let stats = storage.writer().file.db().begin_write().unwrap().stats().unwrap();
    let pages = (stats.leaf_pages() + stats.branch_pages()) * PAGE;
    let rows = 3 * 130 * 1015;
    assert_eq!(storage.count_pages().unwrap(), Some(pages));
    let sizes = storage.sizes().unwrap();
    let found = [sizes.live_bytes, sizes.copy_bytes, sizes.row_bytes].map(|bytes| bytes - 5 * PAGE);
    assert_eq!(found, [pages, pages - 127 * 1015, rows + rows / 24]);
    assert_eq!(sizes.received_bytes, 4 * 130 * 1015);
}

#[test]
fn pages_are_recounted_after_a_sixteenth_of_them_has_changed() {
    let mut count = PageCount::new(PageUsage { bytes: 16 * MIB, reclaimable: 0 }, 10 * MIB);
    for (changed, overdue) in [(MIB, 0), (MIB + 1, MIB + 1)] {
        count.changed = changed;
        assert_eq!(count.overdue_bytes(10 * MIB), overdue);
    }
    assert_eq!(count.in_use(MIB), 4 * MIB, "emptied leaves are merged");
}

#[test]
fn commit_is_rejected_if_free_space_is_one_byte_short() {
    let (disk, storage) = filled(20, 990);
    let put = |main, margin| Commit { margin, reserved_bytes: 7, ..adding(main..main + 1, 990) };
    let record = PAGE / 4 + PAGE / 4 / 32;
    for (commit, needed) in [
        (put(20, Margin::Data), 8 * MIB + record + 7),
        (put(21, Margin::Deletions), 2 * MIB + record),
        (put(22, Margin::LastDeletions), MIB + record),
        (put(23, Margin::None), record),
        (lease(Some("value")), 8 * MIB + 64 + 2 * 8 + 5),
        (removing(0..3), 3 * PAGE),
    ] {
        disk.get().available = Some(COMMIT_BYTES + needed - 1);
        assert!(storage.commit(&commit, Durability::Checkpoint).unwrap_err().is_no_space());
        disk.get().available = Some(COMMIT_BYTES + needed);
        checkpoint(&storage, commit);
        assert_eq!(storage.available_bytes(), COMMIT_BYTES + needed);
    }
    assert_eq!(record_bytes(4 * 4096 - 26 + 980), 5 * PAGE + record);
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
