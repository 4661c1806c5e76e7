//! Tests that damage is rejected, a torn tail is truncated, and no record is ever read back altered.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

mod common;

use std::path::Path;

use common::{DIR, entry, new_log, open, options, segments, small_log, state};
use etched_sim::{Loss, SimDisk};
use etched_wal::disk::Disk as _;
use etched_wal::{Damage, Error, SnapshotMark, Wal};

/// Returns the length of a segment without its trailing zeros.
fn used(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| (last + 8) / 8 * 8)
}

#[test]
fn flipped_bit_is_never_read_as_data() {
    let disk = SimDisk::new();
    let intact = small_log(&disk);
    let paths = segments(&disk);
    let originals: Vec<_> = paths.iter().map(|path| disk.read(path).unwrap()).collect();
    let mut rejected = 0;
    let mut repaired = 0;
    let mut undetected = 0;
    for (path, original) in paths.iter().zip(&originals) {
        for offset in 0..used(original) {
            for flip in (0..8).map(|bit| 1 << bit).chain([0xff, original[offset]]) {
                if flip == 0 {
                    continue;
                }
                let mut bytes = original.clone();
                bytes[offset] ^= flip;
                disk.put(path, &bytes).unwrap();
                let case = format!("{} byte {offset} flip {flip:#04x}", path.display());
                match open(&disk) {
                    Err(error) => {
                        assert!(error.to_string().contains(".wal"), "{case}: {error}");
                        rejected += 1;
                    }
                    Ok(contents) if contents == intact => undetected += 1,
                    Ok(contents) => {
                        // Entries may be lost only from the damage onwards, and only in the last segment. The
                        // second-to-last write must survive, because the existence of the last write proves that the
                        // earlier one was synced.
                        let kept = contents.entries.len();
                        assert_eq!(contents.entries, intact.entries[..kept], "{case}");
                        assert!(kept >= 7 && *path == paths[1], "{case}: {contents:?}");
                        repaired += 1;
                    }
                }
                for (path, original) in paths.iter().zip(&originals) {
                    disk.put(path, original).unwrap();
                }
            }
        }
    }
    assert_eq!(undetected, 0, "a flipped bit went unnoticed");
    assert!(repaired > 0 && rejected > 50 * repaired, "{rejected} refused, {repaired} repaired");
}

#[test]
fn torn_record_is_truncated_and_the_segment_is_backed_up() {
    let disk = SimDisk::new();
    let mut wal = new_log(&disk);
    wal.save(Some(&state(0)), &[entry(1, b"kept")], false).unwrap();
    let end = wal.appended_bytes();
    wal.save(Some(&state(1)), &[entry(2, &[1; 2000])], false).unwrap();
    drop(wal);
    let path = segments(&disk)[0].clone();
    let mut bytes = disk.read(&path).unwrap();
    bytes[1024..1536].fill(0);
    disk.put(&path, &bytes).unwrap();
    let contents = open(&disk).unwrap();
    let repair = contents.repair.expect("the end was torn");
    assert_eq!(contents.entries, [entry(1, b"kept")]);
    assert_eq!((repair.offset, &repair.path), (end, &path));
    assert_eq!(disk.read(&repair.broken).unwrap(), bytes);
    assert_eq!(open(&disk).unwrap().repair, None);
}

#[test]
fn lost_sector_before_synced_records_is_reported_as_corruption() {
    let disk = SimDisk::new();
    let mut wal = new_log(&disk);
    wal.save(Some(&state(0)), &[entry(1, &[1; 1500])], false).unwrap();
    wal.save(Some(&state(1)), &[entry(2, b"acknowledged")], false).unwrap();
    wal.save(Some(&state(2)), &[entry(3, b"acknowledged")], false).unwrap();
    drop(wal);
    let path = segments(&disk)[0].clone();
    let intact = disk.read(&path).unwrap();
    // Test two cases: a lost sector in the middle of the record, and the loss of everything from the start of the
    // record to the end of that sector.
    for lost in [512..1024, 80..1024] {
        let mut bytes = intact.clone();
        bytes[lost].fill(0);
        disk.put(&path, &bytes).unwrap();
        let error = open(&disk).unwrap_err();
        assert!(
            matches!(&error, Error::Damaged { damage: Damage::BeforeSynced { .. }, .. }),
            "{error}"
        );
        assert_eq!(disk.read(&path).unwrap(), bytes, "a damaged log is left as it is");
    }
}

#[test]
fn trailing_garbage_is_truncated() {
    let disk = SimDisk::new();
    let mut wal = new_log(&disk);
    wal.save(Some(&state(0)), &[entry(1, b"kept")], false).unwrap();
    let end = wal.appended_bytes() as usize;
    drop(wal);
    let path = segments(&disk)[0].clone();
    for (start, garbage) in [(end, 0xa5), (end, 0x01), (end + 8, 0xff), (4000, 0x33)] {
        let mut bytes = disk.read(&path).unwrap();
        bytes[start..start + 60].fill(garbage);
        disk.put(&path, &bytes).unwrap();
        match open(&disk) {
            Ok(contents) => assert_eq!(contents.entries, [entry(1, b"kept")]),
            Err(error) => panic!("{start} {garbage:#x}: {error}"),
        }
        assert_eq!(used(&disk.read(&path).unwrap()), end);
    }
}

#[test]
fn segment_ending_mid_record_is_repaired() {
    let disk = SimDisk::new();
    let mut wal = new_log(&disk);
    wal.save(Some(&state(0)), &[entry(1, b"kept")], false).unwrap();
    let kept = wal.appended_bytes() as usize;
    wal.save(None, &[entry(2, b"torn")], false).unwrap();
    let end = wal.appended_bytes() as usize;
    drop(wal);
    let path = segments(&disk)[0].clone();
    let intact = disk.read(&path).unwrap();
    for len in kept + 1..end {
        disk.put(&path, &intact[..len]).unwrap();
        let contents = open(&disk).unwrap();
        assert_eq!(contents.entries, [entry(1, b"kept")], "cut to {len}");
        assert_eq!(contents.repair.map(|repair| repair.offset), Some(kept as u64), "cut to {len}");
    }
}

#[test]
fn writes_to_a_full_disk_fail_only_after_preallocated_segments_are_used() {
    let disk = SimDisk::new();
    let mut wal = new_log(&disk);
    disk.set_capacity(Some(disk.reserved_bytes()));
    let mut index = 0;
    let mut failed = None;
    while failed.is_none() {
        index += 1;
        failed = wal.save(Some(&state(index - 1)), &[entry(index, &[5; 1000])], false).err();
    }
    let error = failed.unwrap();
    assert!(error.is_disk_full(), "{error}");
    assert!(error.to_string().contains("No space left on device"), "{error}");
    assert!(index * 100 > 4 << 10, "the reserved segment was not used: {index} entries");
    assert!(matches!(wal.save(None, &[], true), Err(Error::Poisoned { .. })));
    drop(wal);
    // No durable entry is lost, and the WAL works again once there is space.
    disk.restart(Loss::Unsynced);
    disk.set_capacity(None);
    assert!(open(&disk).unwrap().entries.len() as u64 >= index - 1);
}

/// Without space for the next segment, the WAL keeps using the current one, because a checkpoint may free space.
#[test]
fn full_disk_is_reported_while_the_largest_batch_still_fits() {
    const BATCH: usize = 3000;
    let mark = SnapshotMark::default();
    let options = options();
    for small_entries in 0..20 {
        let disk = SimDisk::new();
        drop(new_log(&disk));
        disk.remove(&Path::new(DIR).join("0.tmp")).unwrap();
        disk.set_capacity(Some(disk.reserved_bytes()));
        let (mut wal, _) = Wal::open(disk, Path::new(DIR), &mark, &options).unwrap();
        let is_reported = (1..=small_entries).any(|index| {
            wal.save(None, &[entry(index, &[1; 100])], false).unwrap();
            wal.reserve_next(3300).is_err()
        });
        assert!(small_entries > 3 || !is_reported, "after {small_entries} entries");
        if !is_reported {
            let saved = wal.save(None, &[entry(small_entries + 1, &[2; BATCH])], false);
            saved.unwrap_or_else(|error| panic!("a batch behind {small_entries} entries: {error}"));
        }
    }
}

#[test]
fn failed_fsync_rejects_all_further_writes() {
    let disk = SimDisk::new();
    let mut wal = new_log(&disk);
    wal.save(Some(&state(0)), &[entry(1, b"durable")], false).unwrap();
    disk.fail_sync_after(0);
    let error = wal.save(Some(&state(1)), &[entry(2, b"lost")], false).unwrap_err().to_string();
    assert!(error.starts_with("wal: cannot sync /data/wal/"), "{error}");
    assert!(error.contains("Input/output error") && !error.contains('\n'), "{error}");
    let operations = disk.operations();
    for _ in 0..2 {
        let result = wal.save(Some(&state(1)), &[entry(3, b"refused")], false);
        assert!(matches!(result, Err(Error::Poisoned { .. })));
    }
    assert!(matches!(wal.save_snapshot(&SnapshotMark::default()), Err(Error::Poisoned { .. })));
    assert_eq!(disk.operations(), operations);
    drop(wal);
    disk.restart(Loss::Unsynced);
    assert_eq!(open(&disk).unwrap().entries, [entry(1, b"durable")]);
}

/// After a failed writeback, the next process still sees the bytes, and its own sync of them succeeds.
#[test]
fn writes_after_a_failed_fsync_and_restart_survive_power_loss() {
    let disk = SimDisk::new();
    let mut wal = new_log(&disk);
    wal.save(Some(&state(0)), &[entry(1, b"durable")], false).unwrap();
    disk.fail_sync_after(0);
    wal.save(Some(&state(1)), &[entry(2, &[2; 1500])], false).unwrap_err();
    drop(wal);
    disk.restart(Loss::Process);
    let mark = SnapshotMark::default();
    let (mut wal, contents) = Wal::open(disk.clone(), Path::new(DIR), &mark, &options()).unwrap();
    let next = contents.entries.last().map_or(1, |last| last.index + 1);
    wal.save(Some(&state(1)), &[entry(next, b"acknowledged")], false).unwrap();
    drop(wal);
    disk.restart(Loss::Unsynced);
    let entries = open(&disk).unwrap().entries;
    assert_eq!(entries.last(), Some(&entry(next, b"acknowledged")));
}

#[test]
fn read_only_disk_gives_a_one_line_error_with_the_path() {
    let disk = SimDisk::new();
    drop(new_log(&disk));
    disk.set_read_only(true);
    let error = open(&disk).unwrap_err().to_string();
    assert!(error.contains("/data/wal/0000000000000000-0000000000000000.wal"), "{error}");
    assert!(error.contains("read-only") && !error.contains('\n'), "{error}");
    let created = Wal::create(disk, Path::new("/data/other"), b"", &options()).unwrap_err();
    assert!(created.to_string().contains("read-only"), "{created}");
}

#[test]
fn commit_index_only_update_does_no_io() {
    let disk = SimDisk::new();
    let mut wal = new_log(&disk);
    wal.save(Some(&state(0)), &[entry(1, b"one")], false).unwrap();
    let operations = disk.operations();
    wal.save(Some(&state(1)), &[], false).unwrap();
    assert_eq!(disk.operations(), operations);
    wal.save(Some(&state(1)), &[entry(2, b"two"), entry(3, b"three")], false).unwrap();
    assert_eq!(disk.operations(), operations + 2, "there is one write and one sync");
    wal.save(Some(&state(3)), &[], false).unwrap();
    wal.close().unwrap();
    assert_eq!(open(&disk).unwrap().hard_state, state(3));
}

#[test]
#[should_panic(expected = "replaces a committed one")]
fn overwriting_a_committed_entry_panics() {
    let mut wal = new_log(&SimDisk::new());
    wal.save(Some(&state(2)), &[entry(1, b"one"), entry(2, b"two")], false).unwrap();
    let _ = wal.save(None, &[entry(2, b"other")], false);
}

#[test]
fn open_wal_is_locked_on_the_simulated_disk() {
    let disk = SimDisk::new();
    let _wal = new_log(&disk);
    assert!(matches!(open(&disk), Err(Error::Locked { .. })));
}
