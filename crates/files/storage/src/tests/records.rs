//! Reads and removals of records: their results, and the pages that they touch.

use std::ops::ControlFlow;

use etched_mvcc::{RawRecord, Records, Revision};

use super::disk::{PAGE, adding, at, checkpoint, filled, mains, record, removing};
use super::pages::pages_of;
use crate::trees::BLOCK;
use crate::{Commit, Durability, Error, Options, Storage, codec};

fn count_all(storage: &Storage) -> Option<usize> {
    let mut count = 0;
    let mut part = |_, _: RawRecord<'_>| {
        count += 1;
        ControlFlow::Continue(())
    };
    Records::scan_all(storage, &mut [&mut part]).ok().map(|()| count)
}

#[test]
fn all_read_paths_skip_removed_records() {
    let (_, storage) = filled(10, 20);
    checkpoint(&storage, removing([2, 3, 9]));
    let mut positions = Vec::new();
    storage
        .visit_sorted(&[1, 2, 3, 4, 4, 9, 50].map(at), &mut |position, _| positions.push(position))
        .unwrap();
    assert_eq!(positions, [0, 3, 4]);
    assert_eq!([1, 2].map(|main| storage.get(at(main)).unwrap()), [Some(record(20)), None]);
    assert_eq!(count_all(&storage), Some(7));
    assert!(storage.view().check_records(6).unwrap_err().is_damage());
}

#[test]
fn overwriting_record_is_rejected_after_reopen() {
    let storage = filled(10, 20).0.open().unwrap();
    let refused = storage.commit(&adding(9..10, 1), Durability::Buffered);
    assert!(matches!(refused, Err(Error::OutOfOrder { .. })), "{refused:?}");
}

#[test]
fn scan_detects_misplaced_leaf_without_page_checksums() {
    let (intact, _storage) = filled(20, 990);
    let file = intact.file();
    let leaf = |main| {
        let mut starts = pages_of(&file, false).into_keys().map(|block| block as usize * BLOCK);
        starts
            .find(|start| {
                file.get().bytes[start + 20..].starts_with(&codec::revision_bytes(at(main)))
            })
            .unwrap()
    };
    for from in [4, 12, 16] {
        let disk = intact.killed();
        let storage = disk
            .open_with(Options {
                cache_bytes: 0,
                checksums: Some(Default::default()),
                ..Options::default()
            })
            .unwrap();
        disk.file().get().bytes.copy_within(leaf(from)..leaf(from) + BLOCK, leaf(8));
        storage.writer().file.pages.invalidate(&(leaf(8) as u64..leaf(8) as u64 + PAGE));
        assert!(
            storage.view().scan(at(0), at(11), &mut |_, _| ControlFlow::Continue(())).is_err(),
            "{from}"
        );
        assert_eq!(count_all(&storage), None);
    }
}

#[test]
fn visit_sorted_scans_nearby_records_and_looks_up_distant_ones() {
    let (disk, storage) = filled(40, 990);
    let mut records: Vec<_> =
        (0..40).map(|sub| (Revision { main: 40, sub }, record(990))).collect();
    records.push((at(41), record(990)));
    checkpoint(&storage, Commit { records, ..Commit::default() });
    let reads = |mains: &[i64]| {
        disk.file().get().reads = 0;
        storage
            .visit_sorted(&mains.iter().copied().map(at).collect::<Vec<_>>(), &mut |_, _| ())
            .unwrap();
        disk.file().get().reads
    };
    assert_eq!(storage.scan_gap_max(), 5, "a page and a half");
    assert_eq!(reads(&[12, 13, 14]), reads(&[12, 14]));
    assert_eq!(reads(&[12, 13, 14, 25]), reads(&[12, 14]) + reads(&[25]));
    assert!(reads(&[40, 41]) < 11, "the ten leaves of one revision are not all read");
}

/// Four of these records fill a leaf.
#[test]
fn leaves_are_repacked_only_if_the_removed_records_are_close_together() {
    for (removed, freed) in [
        (&[4, 6, 8, 10, 12, 14, 16, 19][..], 2),
        (&[4, 6, 8, 11, 36, 38, 40, 43], 2),
        (&[4, 8, 12, 16, 19], 1),
        (&[4, 8, 12, 19], 0),
    ] {
        let (_, storage) = filled(60, 990);
        let before = storage.count_pages().unwrap().unwrap();
        checkpoint(&storage, removing(removed.iter().copied()));
        assert_eq!((before - storage.count_pages().unwrap().unwrap()) / PAGE, freed, "{removed:?}");
        assert_eq!(
            mains(&storage.view()).unwrap(),
            (0..60).filter(|main| !removed.contains(main)).collect::<Vec<_>>()
        );
    }
}

#[test]
fn record_with_unknown_flags_is_rejected() {
    let stored = [&codec::record_crc(at(1), &[8]).to_le_bytes()[..], &[8]].concat();
    let error = codec::decode_record(at(1), &stored, &mut Vec::new()).unwrap_err();
    assert_eq!(error.to_string(), "unknown flags of record 1.0");
}

/// Files in older formats contain multi-page rows.
#[test]
fn multi_page_row_survives_removal_of_neighbours() {
    let (_, storage) = filled(9, 20);
    let mut row = Vec::new();
    codec::encode_record(&mut row, at(4), false, &record(6000).bytes);
    let written = storage.writer().file.write(Durability::Buffered, |write_txn| {
        write_txn.open_table(crate::file::RECORDS)?.insert(at(4), &row[..])?;
        Ok(())
    });
    written.unwrap();
    checkpoint(&storage, removing([1, 2, 3, 5, 6, 7]));
    assert_eq!(mains(&storage.view()).unwrap(), [0, 4, 8]);
    assert_eq!(storage.get(at(4)).unwrap(), Some(record(6000)));
}

#[test]
fn canceling_a_full_scan_is_not_an_error() {
    let mut part = |_, _: RawRecord<'_>| ControlFlow::Break(());
    filled(2, 1).1.view().scan_all(&mut [&mut part]).unwrap();
}

#[test]
fn get_many_appends_results_in_request_order() {
    let (_, storage) = filled(1, 10);
    checkpoint(&storage, adding(1..2, 11));
    let mut found = vec![None];
    storage.get_many(&[1, 7, 0].map(at), &mut found).unwrap();
    assert_eq!(found, [None, Some(record(11)), None, Some(record(10))]);
}

#[test]
fn scan_avoids_per_record_lookups() {
    let (disk, storage) = filled(100, 50);
    let mut count = 0;
    disk.file().get().reads = 0;
    let mut visit = |_, _: RawRecord<'_>| {
        count += 1;
        ControlFlow::Continue(())
    };
    storage.scan(at(0), at(100), &mut visit).unwrap();
    assert!(count == 100 && disk.file().get().reads < 50);
}

#[test]
fn scan_from_a_revision_reports_a_corrupt_record() {
    let (_, storage) = filled(3, 20);
    let written = storage.writer().file.write(Durability::Buffered, |write_txn| {
        write_txn.open_table(crate::file::RECORDS)?.insert(at(1), &[0; 25][..])?;
        Ok(())
    });
    written.unwrap();
    checkpoint(&storage, Commit::default());
    let mut part = |_, _: RawRecord<'_>| ControlFlow::Continue(());
    assert!(storage.view().scan_from(at(0), &mut [&mut part]).unwrap_err().is_damage());
}

#[test]
fn parallel_scan_steals_work_from_slow_thread() {
    let (_, storage) = filled(0, 0);
    let records = (0..64).map(|nth| (at(3000 * nth), record(1))).collect();
    checkpoint(&storage, Commit { records, ..Commit::default() });
    // The slow thread blocks at its first record until the other thread has read 60 records.
    let barrier = &std::sync::Barrier::new(2);
    let mut counts = [0; 2];
    let [slow_count, fast_count] = &mut counts;
    let [mut slow, mut quick] =
        [(slow_count, [1, 1]), (fast_count, [1, 60])].map(|(count, sync_points)| {
            move |_: Revision, _: RawRecord<'_>| {
                *count += 1;
                sync_points.iter().filter(|at| **at == *count).for_each(|_| _ = barrier.wait());
                ControlFlow::Continue(())
            }
        });
    storage.view().scan_all(&mut [&mut slow, &mut quick]).unwrap();
    assert_eq!(counts[0] + counts[1], 64);
}

#[test]
fn record_is_compressed_only_if_that_saves_one_eighth() {
    let is_packed = |noise| {
        let bytes = [&record(noise).bytes[..], &vec![0; 800 - noise]].concat();
        crate::compression::compress(&mut Vec::new(), &bytes)
    };
    assert_eq!([640, 700].map(is_packed), [true, false]);
}
