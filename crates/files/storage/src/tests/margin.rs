//! Tests the free space thresholds at which the store resizes its margin, searches for free pages, and counts them as
//! available.

use std::io::ErrorKind::StorageFull;

use super::disk::{Disk, MIB, PAGE, adding, checkpoint, filled, mains};
use super::free_pages::with_free_pages;
use crate::{COMMIT_BYTES, Commit, Durability, Margin, Medium, Options, Storage};

/// Returns the space left for new data when the volume has `available` bytes free.
fn spare(disk: &Disk, storage: &Storage, available: u64, wanted: u64) -> u64 {
    disk.get().available = Some(available);
    storage.spare_bytes(wanted, Margin::Data).unwrap()
}

fn allocated_bytes(disk: &Disk) -> u64 {
    disk.space().unwrap().used
}

/// Returns the size of the allocator state that a checkpoint writes: one byte per page.
fn allocator(disk: &Disk) -> u64 {
    allocated_bytes(disk) / PAGE
}

/// Returns the size of the known free pages in bytes, counted in runs of `run` pages.
fn free(disk: &Disk, storage: &Storage, run: usize) -> u64 {
    storage.writer().file.pages.medium().unwrap().free_bytes(allocated_bytes(disk), run)
}

fn searches(disk: &Disk, storage: &Storage, available: u64, wanted: u64) -> bool {
    disk.file().get().reads = 0;
    spare(disk, storage, available, wanted);
    disk.file().get().reads > 0
}

#[test]
fn reserve_is_resized_only_if_far_from_its_target_size() {
    let (disk, storage) = filled(1, 1);
    for (reserved, available, after) in [
        (15 * MIB / 2, 64 * MIB, 15 * MIB / 2),
        (15 * MIB / 2 - 1, 64 * MIB, 8 * MIB),
        (0, 8 * MIB - 1, 0),
        (0, 8 * MIB, 4 * MIB),
        (5 * MIB, 7 * MIB, 4 * MIB),
    ] {
        disk.reserve(reserved);
        spare(&disk, &storage, available, 0);
        assert_eq!(disk.reserved(), after, "{reserved} of {available}");
    }
}

#[test]
fn unsupported_space_reservation_is_not_retried() {
    for (total, margin_requests) in
        [(64 * MIB, &[8 * MIB][..]), (1 << 40, &[32 * MIB]), (u64::MAX, &[])]
    {
        let disk = Disk::default();
        disk.get().reserves_nothing = true;
        disk.get().total = Some(total);
        let storage = disk.open().unwrap();
        (0..2).for_each(|_| checkpoint(&storage, Commit::default()));
        assert_eq!(disk.get().margin_requests, margin_requests);
    }
}

#[test]
fn reserved_space_does_not_grow_during_defrag() {
    let (disk, storage) = filled(1, 1);
    let _copy = storage.begin_defragment().unwrap();
    disk.reserve(0);
    checkpoint(&storage, Commit::default());
    assert_eq!(disk.reserved(), 0);
}

#[test]
fn another_process_is_blamed_for_a_full_disk_only_if_the_reserve_was_nearly_whole() {
    let (disk, storage) = with_free_pages(0, true);
    for (reserved, after) in [(6 * MIB, 4 * MIB), (6 * MIB + 1, 6 * MIB + 1)] {
        disk.reserve(reserved);
        for available in [reserved, reserved, 12 * MIB] {
            spare(&disk, &storage, available, 0);
        }
        assert_eq!(disk.reserved(), after);
    }
}

#[test]
fn free_page_search_runs_only_when_commit_lacks_space() {
    let (disk, storage) = with_free_pages(1, false);
    for _ in 0..2 {
        let max_size = 4 * MIB + free(&disk, &storage, 8) - COMMIT_BYTES - allocator(&disk);
        assert!(!searches(&disk, &storage, 12 * MIB, max_size));
        assert!(searches(&disk, &storage, 12 * MIB, max_size + 1));
        checkpoint(&storage, Commit::default());
    }
    let volume_space = 12 * MIB - allocator(&disk);
    assert_eq!(spare(&disk, &storage, 20 * MIB, volume_space - COMMIT_BYTES), volume_space);
    assert!(spare(&disk, &storage, 20 * MIB, volume_space - COMMIT_BYTES + 1) > volume_space + MIB);
}

#[test]
fn search_for_free_pages_starts_early_if_many_pages_are_unaccounted_for() {
    let (disk, storage) = with_free_pages(2, false);
    let sizes = storage.sizes().unwrap();
    let unused = allocated_bytes(&disk) - sizes.live_bytes - sizes.dead_bytes;
    let searches_with_margin = |margin| {
        disk.get().total = Some(8 * margin);
        searches(&disk, &storage, 2 * margin - 1, 0)
    };
    assert_eq!([unused, unused - 1].map(searches_with_margin), [false, true]);
    checkpoint(&storage, Commit::default());
    assert!(!searches_with_margin(3 * MIB / 2), "most of them are known now");
}

#[test]
fn scattered_free_pages_do_not_count_on_a_nearly_full_disk_without_hole_punching() {
    for holes in [false, true] {
        let (disk, storage) = with_free_pages(0, holes);
        // Each of these rows has a page of its own.
        let rows = |keep: fn(&u16) -> bool, value: Option<bytes::Bytes>| Commit {
            rows: (100..401)
                .filter(keep)
                .map(|key| (crate::Table::Lease, key.to_string().into(), value.clone()))
                .collect(),
            ..Commit::default()
        };
        let all = rows(|_| true, Some(vec![0; 4000].into()));
        let scattered = rows(|key| key % 4 > 0 && *key < 400 || (340..400).contains(key), None);
        for commit in [all, scattered, Commit::default(), Commit::default()] {
            checkpoint(&storage, commit);
        }
        storage.commit(&adding(500..501, 1), Durability::Buffered).unwrap();
        spare(&disk, &storage, 4 * MIB, 0);
        let [single, runs] = [1, 8].map(|run| free(&disk, &storage, run));
        assert!(0 < runs && runs < single / 2, "{runs} of {single}");
        let buffered = crate::record_bytes(1);
        let min = 4 * MIB + buffered - runs;
        for (available, margin, kept, counted) in [
            (min, Margin::LastDeletions, MIB, single),
            (min - 1, Margin::LastDeletions, MIB, if holes { single } else { runs }),
            (min - 1, Margin::None, 0, single),
        ] {
            disk.get().available = Some(available);
            let expected = available + counted - kept - buffered - allocator(&disk);
            assert_eq!(storage.spare_bytes(0, margin).unwrap(), expected, "{holes}, {margin:?}");
        }
    }
}

#[test]
fn space_check_includes_buffered_bytes() {
    let (disk, storage) = with_free_pages(0, true);
    storage.commit(&adding(100..101, 1), Durability::Buffered).unwrap();
    let max_size = 4 * MIB - COMMIT_BYTES - allocator(&disk) - crate::record_bytes(1);
    assert!(!searches(&disk, &storage, 12 * MIB, max_size));
    assert!(searches(&disk, &storage, 12 * MIB, max_size + 1));

    let options = Options { write_behind: true, ..Options::default() };
    let storage = Disk::default().open_with(options).unwrap();
    let rows = vec![(crate::Table::Lease, "key".into(), Some("value".into()))];
    checkpoint(&storage, Commit { rows, ..adding(0..1, 79) });
    assert_eq!(storage.spare_bytes(0, Margin::None).unwrap(), 64 * MIB - 100 - 12);
}

#[test]
fn free_pages_are_kept_if_too_little_space_is_reserved() {
    let (disk, storage) = with_free_pages(2, true);
    disk.reserve(3 * MIB);
    spare(&disk, &storage, 6 * MIB, 0);
    assert!((MIB - 8 * PAGE..=MIB).contains(&free(&disk, &storage, 1)));
    disk.file().take_steps();
    spare(&disk, &storage, 6 * MIB, 0);
    assert_eq!(disk.file().take_steps(), "", "no sync is needed without new holes");
}

/// Runs a checkpoint with `commit`, and returns the number of pages released each time the margin file shrinks.
fn pieces(disk: &Disk, storage: &Storage, commit: Commit) -> Vec<u64> {
    disk.get().margin_requests = vec![8 * MIB];
    checkpoint(storage, commit);
    disk.get().margin_requests.windows(2).map(|sizes| (sizes[0] - sizes[1]) / PAGE).collect()
}

#[test]
fn commit_on_full_disk_releases_little_more_reserved_space_than_it_needs() {
    let (disk, storage) = with_free_pages(0, true);
    disk.file().get().writable = Some(0);
    let pieces = pieces(&disk, &storage, adding(100..300, 4000));
    let released = 8 * MIB - disk.reserved();
    let unused = disk.file().get().writable.unwrap();
    assert!(pieces.len() < 30 && unused < released / 4, "{pieces:?}, {unused}");
    assert!(!storage.has_backlog());
    assert_eq!(mains(&disk.killed().open().unwrap().view()).unwrap().len(), 202);
}

#[test]
fn reserve_is_released_in_small_steps_when_another_process_takes_the_space() {
    let (disk, storage) = with_free_pages(0, true);
    disk.file().get().fails = Some(("w", StorageFull));
    assert_eq!(pieces(&disk, &storage, Commit::default()), (1..=16).collect::<Vec<_>>());
}

/// Some file systems count a block for an empty file.
#[test]
fn reserve_of_one_block_counts_as_empty_on_a_full_disk() {
    let (disk, storage) = with_free_pages(2, true);
    let before = allocated_bytes(&disk);
    disk.reserve(PAGE);
    disk.get().available = Some(PAGE);
    disk.file().get().fails = Some(("w", StorageFull));
    checkpoint(&storage, Commit::default());
    assert!(disk.reserved() == PAGE && allocated_bytes(&disk) < before);
}

#[test]
fn wal_gets_free_pages_only_if_they_cover_its_shortfall() {
    // Each case gives the MiB of free pages before, whether holes are supported, and the MiB after. The margin is 2
    // MiB, and a WAL segment is 5 MiB.
    for (before, holes, after) in [(5, true, 5), (6, false, 6), (10, true, 3)] {
        let (disk, storage) = with_free_pages(before, holes);
        disk.get().total = Some(16 * MIB);
        disk.get().available = Some(5 * MIB);
        disk.reserve(0);
        assert_eq!(storage.release_for_log().unwrap(), after < before);
        assert_eq!(allocated_bytes(&disk) / MIB, after.unsigned_abs());
    }
}

#[test]
fn defrag_gets_free_pages_only_if_they_cover_its_shortfall() {
    let (disk, storage) = with_free_pages(2, true);
    let releases_pages = |available| {
        let before = allocated_bytes(&disk);
        disk.get().available = Some(available);
        let _ = storage.check_space_for_copy();
        allocated_bytes(&disk) < before
    };
    assert!(!releases_pages(9 * MIB - 1));
    // One MiB of free pages is kept to make up for the undersized margin file.
    disk.reserve(3 * MIB);
    let min = storage.bytes_for_copy().unwrap() + MIB - free(&disk, &storage, 1);
    assert_eq!([min - 1, min].map(releases_pages), [false, true]);
}

#[test]
fn defrag_space_estimate_includes_buffer_and_concurrent_writes() {
    // An empty copy has 20 pages, and the estimate allows for an error of one eighth.
    let copy = 20 * PAGE;
    for (total, left) in [(64 * MIB, 2 * MIB + copy), (2 * MIB, MIB / 8)] {
        let disk = Disk::default();
        disk.get().total = Some(total);
        let storage = disk.open_with(Options { cache_bytes: 8192, ..Options::default() }).unwrap();
        assert_eq!(storage.bytes_for_copy().unwrap(), copy + copy / 8 + PAGE + left);
    }
}
