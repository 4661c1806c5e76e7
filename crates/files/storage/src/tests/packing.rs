//! Which rows a removal packs into full pages, and which pages it leaves alone.

use super::disk::{Disk, PAGE, adding, at, checkpoint, filled, mains, record, removing};
use super::pages::pages_of;
use crate::{Commit, Durability, Storage};

/// Returns the record length for which a row occupies `bytes` bytes of a leaf, including overhead.
const fn row(bytes: usize) -> usize {
    bytes - 25
}

/// Removes the given records and returns the number of pages freed.
fn pages_freed(storage: &Storage, removed: &[i64]) -> u64 {
    let before = storage.count_pages().unwrap();
    let mut kept = mains(&storage.view()).unwrap();
    checkpoint(storage, removing(removed.iter().copied()));
    kept.retain(|main| !removed.contains(main));
    assert_eq!(mains(&storage.view()).unwrap(), kept);
    (before.unwrap() - storage.count_pages().unwrap().unwrap()) / PAGE
}

/// Returns a store filled with groups of rows, each given as a row size and a count.
fn with_rows(rows: &[(usize, usize)]) -> (Disk, Storage) {
    let (disk, storage) = filled(0, 0);
    let records = rows.iter().flat_map(|&(bytes, count)| vec![record(row(bytes)); count]);
    let records = (0..).map(at).zip(records).collect();
    checkpoint(&storage, Commit { records, ..Commit::default() });
    (disk, storage)
}

/// Returns the number of pages that a removal writes to new locations.
fn pages_moved((disk, storage): &(Disk, Storage), removed: impl IntoIterator<Item = i64>) -> usize {
    let before = pages_of(&disk.file(), false);
    checkpoint(storage, removing(removed));
    pages_of(&disk.file(), false).keys().filter(|block| !before.contains_key(block)).count()
}

#[test]
fn leaves_are_counted_exactly_when_deciding_whether_to_repack() {
    // Four rows of 1023 bytes fill a leaf to its last byte. With a byte more, only three fit.
    assert_eq!(pages_freed(&filled(40, row(1023)).1, &[4, 8, 12, 16, 19]), 1);
    assert_eq!(pages_freed(&filled(40, row(1024)).1, &[3, 6, 9, 12, 17]), 0);
}

#[test]
fn repacking_stops_at_a_long_stretch_without_removals() {
    let written = |last| {
        let store = with_rows(&[(341, 24), (4092, 1), (2046, 5), (last, 1), (341, 120)]);
        pages_moved(&store, (0..24).step_by(2).chain([23]).chain(31..40))
    };
    let exact = 4 * 4096 - 4092 - 5 * 2046;
    assert!(written(exact) >= written(exact + 1) + 3);
}

#[test]
fn page_sized_rows_are_not_repacked() {
    let one = pages_moved(&filled(40, 3000), [4]);
    assert!(pages_moved(&filled(40, 3000), (4..34).filter(|main| main % 3 != 2)) <= one + 1);
}

#[test]
fn leaves_between_distant_removals_are_not_read() {
    let reads = |removed: [i64; 2]| {
        let (disk, storage) = filled(60, 990);
        disk.file().get().reads = 0;
        storage.commit(&removing(removed), Durability::Buffered).unwrap();
        disk.file().get().reads
    };
    // In descending order, each record is looked up separately. Sixteen rows fill four pages.
    assert_eq!(reads([5, 22]), reads([22, 5]));
    assert!(reads([5, 21]) > reads([5, 22]));
}

#[test]
fn removing_missing_record_does_not_scan() {
    let (disk, storage) = filled(8, 990);
    checkpoint(&storage, adding(9..60, 990));
    let reads = [8, 100].map(|missing| {
        let disk = disk.killed();
        disk.open().unwrap().remove_records(&[at(missing)]).unwrap();
        disk.file().get().reads
    });
    assert!(reads[0] <= reads[1] + 1, "{reads:?}");
}

/// Older formats have multi-page rows. The page count needs 128 leaves before it samples one.
#[test]
fn only_multi_page_rows_count_as_reclaimable() {
    for (leaves, bytes, saved) in [(128, 3000, 0), (127, 4200, 0), (128, 4200, 1920)] {
        let (disk, storage) = filled(0, 0);
        let written = storage.writer().file.write(Durability::Checkpoint, |write_txn| {
            let mut table = write_txn.open_table(crate::file::RECORDS)?;
            for main in 0..leaves {
                table.insert(at(main), &record(bytes).bytes[..])?;
            }
            Ok(())
        });
        written.unwrap();
        assert_eq!(crate::trees::count(&disk.file()).unwrap().reclaimable, 127 * saved, "{leaves}");
    }
}

#[test]
fn estimated_record_size_rises_when_fewer_rows_fit_in_a_page() {
    let share = |rows| PAGE.div_ceil(rows) + PAGE.div_ceil(rows).div_ceil(32);
    // A part holds 4070 bytes of the record, and is charged its page plus a quarter.
    let part = PAGE + PAGE / 4;
    assert_eq!(
        [4067, 4070 + 990, 4070 + 991].map(crate::record_bytes),
        [share(1), part + share(4), part + share(3)]
    );
}
