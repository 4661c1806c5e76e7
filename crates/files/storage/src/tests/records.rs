//! Reads and removals of records: their results, and the pages that they touch.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use etched_mvcc::{RawRecord, Records, Revision};

use super::disk::{PAGE, adding, at, checkpoint, filled, record, removing};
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
    // Each record is too far from the previous one to share its span.
    const APART: i64 = 1 << 32;
    let (intact, storage) = filled(0, 0);
    let records = (0..240).map(|nth| (at(nth * APART), record(1))).collect();
    checkpoint(&storage, Commit { records, ..Commit::default() });
    let file = intact.file();
    let first_key = |start: usize| {
        let page = &file.get().bytes[start..][..BLOCK];
        let key = &page[4 + 4 * usize::from(page[2])..][..16];
        let is_span = page[0] == 1 && (30..50).contains(&page[2]) && key[4..] == [0; 12];
        is_span.then(|| i64::from(key[3]))
    };
    let starts = pages_of(&file, false).into_keys().map(|block| block as usize * BLOCK);
    let leaves: BTreeMap<i64, usize> =
        starts.filter_map(|start| Some((first_key(start)?, start))).collect();
    let leaves: Vec<(i64, usize)> = leaves.into_iter().collect();
    let (first, target) = leaves[2];
    for (_, source) in [leaves[1], leaves[3], leaves[4]] {
        let disk = intact.killed();
        let options =
            Options { cache_bytes: 0, checksums: Some(Default::default()), ..Options::default() };
        let storage = disk.open_with(options).unwrap();
        disk.file().get().bytes.copy_within(source..source + BLOCK, target);
        storage.writer().file.pages.invalidate(&(target as u64..target as u64 + PAGE));
        let visit = &mut |_, _: RawRecord<'_>| ControlFlow::Continue(());
        assert!(storage.view().scan(at(0), at((first + 3) * APART), visit).is_err(), "{source}");
        assert_eq!(count_all(&storage), None);
    }
}

#[test]
fn visit_sorted_reads_nearby_records_together_and_distant_ones_separately() {
    let (disk, storage) = filled(30, 990);
    let reads = |mains: &[i64]| {
        disk.file().get().reads = 0;
        let revisions: Vec<_> = mains.iter().copied().map(at).collect();
        storage.visit_sorted(&revisions, &mut |_, _| ()).unwrap();
        disk.file().get().reads
    };
    assert_eq!(storage.scan_gap_max(), 6);
    assert_eq!(reads(&[12, 13, 16]), reads(&[12]));
    assert_eq!(reads(&[2, 25]), reads(&[12]) + 1);
}

#[test]
fn record_with_unknown_flags_is_rejected() {
    let stored = [&codec::record_crc(at(1), &[8]).to_le_bytes()[..], &[8]].concat();
    let error = codec::decode_record(at(1), &stored, &mut Vec::new()).unwrap_err();
    assert_eq!(error.to_string(), "unknown flags of record 1.0");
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
        let mut blocks = write_txn.open_table(crate::blocks::BLOCKS)?;
        let key = *blocks.pop_first()?.unwrap().0.value();
        blocks.insert(&key, &[0; 75][..])?;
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
