//! Tests when the store keeps its free pages and margin, and when it releases them to the volume.

use std::io::ErrorKind::StorageFull;

use super::disk::{Disk, MIB, adding, checkpoint, mains, removing};
use crate::{Commit, Margin, Medium, Options, Storage};

/// Returns a database with a margin of 8 MiB and slightly more than `mib` MiB of free pages.
pub(super) fn with_free_pages(mib: i64, holes: bool) -> (Disk, Storage) {
    let disk = Disk::default();
    let count = 64 * mib + 8;
    disk.get().holes = Some(holes);
    let storage =
        disk.open_with(Options { survives_full_disk: true, ..Options::default() }).unwrap();
    // The last records keep the file from getting shorter.
    for commit in
        [adding(0..count, 16_360), removing(1..count - 1), Commit::default(), Commit::default()]
    {
        checkpoint(&storage, commit);
        storage.clean(MIB, Margin::None).unwrap();
    }
    (disk, storage)
}

/// Runs `work` on a volume with `available` MiB free. Returns its result, and the MiB then allocated to the database
/// file and to the margin file.
fn allocation_after<T>(
    disk: &Disk,
    available: u64,
    work: impl FnOnce() -> crate::Result<T>,
) -> (T, [u64; 2]) {
    disk.get().available = Some(available * MIB);
    (work().unwrap(), [disk.space().unwrap().used / MIB, disk.reserved() / MIB])
}

#[test]
fn holes_are_punched_for_a_commit_unless_another_process_fills_the_volume() {
    for (holes, available, wanted, outcome) in [
        (true, 64, 2, (true, [2, 8])),
        (true, 12, 2, (true, [2, 4])),
        (true, 11, 2, (true, [0, 4])),
        (true, 20, 11, (true, [0, 8])),
        (true, 8, 2, (true, [2, 8])),
        (true, 8, 3, (false, [2, 8])),
        (false, 9, 3, (true, [2, 4])),
    ] {
        let (disk, storage) = with_free_pages(2, holes);
        let found = allocation_after(&disk, available, || {
            storage.has_space_for(wanted * MIB, Margin::Data)
        });
        assert_eq!(found, outcome, "{wanted} of {available} MiB");
        assert_eq!(mains(&disk.killed().open().unwrap().view()).unwrap().len(), 2);
    }
}

#[test]
fn wal_gets_at_most_half_of_the_reserved_space() {
    let (disk, storage) = with_free_pages(0, true);
    for (available, outcome) in
        [(14, (false, [0, 8])), (8, (false, [0, 8])), (11, (true, [0, 6])), (9, (true, [0, 4]))]
    {
        assert_eq!(
            allocation_after(&disk, available, || storage.release_for_log()),
            outcome,
            "{available} MiB"
        );
    }
    let (disk, storage) = with_free_pages(10, true);
    let (is_released, [file, margin]) = allocation_after(&disk, 8, || storage.release_for_log());
    assert!(is_released && (3..=4).contains(&file) && margin == 8, "{file}, {margin}");
}

#[test]
fn free_pages_on_a_full_volume_are_released_only_if_defrag_then_fits() {
    for (reserved, file) in [(8, 0), (1, 2)] {
        let (disk, storage) = with_free_pages(2, true);
        disk.reserve(reserved * MIB);
        let (_, owned) = allocation_after(&disk, reserved, || Ok(storage.check_space_for_copy()));
        assert_eq!(owned, [file, reserved]);
    }
}

#[test]
fn write_on_full_disk_releases_free_pages_if_the_reserve_is_empty() {
    let (disk, storage) = with_free_pages(2, true);
    disk.reserve(0);
    disk.file().get().fails = Some(("w", StorageFull));
    let commit = || storage.commit(&Commit::default(), crate::Durability::Checkpoint);
    assert_eq!(allocation_after(&disk, 0, commit), ((), [1, 0]));
}
