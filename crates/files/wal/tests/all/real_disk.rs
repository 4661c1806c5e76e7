//! Tests the WAL on real files: names, sizes, locks, and a WAL written by etcd.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::path::{Path, PathBuf};

use bytes::Bytes;
use etched_proto::raftpb::ConfState;
use etched_wal::disk::{Disk as _, DiskFile as _, OpenMode, RealDisk};
use etched_wal::{
    Entry, EntryId, Error, HardState, Options, SnapshotMark, Wal, read, read_until_damage,
    valid_snapshots, valid_snapshots_until_damage,
};
use tempfile::TempDir;

const METADATA: &[u8] = b"\x08\x01\x10\x02";
const SMALL: u64 = 16 << 10;

fn options() -> Options {
    Options { segment_bytes: SMALL, ..Options::default() }
}

fn new_log() -> (TempDir, PathBuf, Wal) {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("member/wal");
    RealDisk.create_dir(dir.parent().unwrap()).unwrap();
    let wal = Wal::create(RealDisk, &dir, METADATA, &options()).unwrap();
    (temp, dir, wal)
}

fn entry(index: u64, bytes: usize) -> Entry {
    Entry { term: 1, index, data: Bytes::from(vec![index as u8 | 1; bytes]), ..Entry::default() }
}

fn state(commit: u64) -> HardState {
    HardState { term: 1, vote: 7, commit }
}

fn mark(index: u64) -> SnapshotMark {
    let conf_state = ConfState { voters: vec![7], ..ConfState::default() };
    SnapshotMark { index, term: 1, conf_state: Some(conf_state) }
}

fn open(dir: &Path, at: &SnapshotMark) -> Result<(Wal, etched_wal::Contents), Error> {
    Wal::open(RealDisk, dir, at, &options())
}

fn names(dir: &Path) -> Vec<String> {
    RealDisk.list(dir).unwrap()
}

/// Writes entries 1 to 40, each with 1000 bytes and a hard state that commits it. They occupy three segments.
fn three_segments(wal: &mut Wal) {
    for index in 1..=40 {
        wal.save(Some(&state(index)), &[entry(index, 1000)], false).unwrap();
    }
}

#[test]
fn new_log_preallocates_current_and_next_segment() {
    let (_temp, dir, wal) = new_log();
    assert_eq!(names(&dir), ["0.tmp", "0000000000000000-0000000000000000.wal"]);
    let size = |name: &str| std::fs::metadata(dir.join(name)).unwrap().len();
    assert_eq!((size("0.tmp"), size("0000000000000000-0000000000000000.wal")), (SMALL, SMALL));
    assert!(!dir.with_extension("tmp").exists());
    assert!(wal.next_is_reserved());
    wal.close().unwrap();
    assert_eq!(names(&dir), ["0000000000000000-0000000000000000.wal"]);
    assert!(matches!(Wal::create(RealDisk, &dir, METADATA, &options()), Err(Error::Exists { .. })));
}

#[test]
fn rotation_truncates_segment_and_names_next_by_first_index() {
    let (_temp, dir, mut wal) = new_log();
    three_segments(&mut wal);
    drop(wal);
    let segments: Vec<_> = names(&dir).into_iter().filter(|name| name.ends_with(".wal")).collect();
    assert_eq!(
        segments,
        [
            "0000000000000000-0000000000000000.wal",
            "0000000000000001-0000000000000011.wal",
            "0000000000000002-0000000000000021.wal",
        ]
    );
    let first = std::fs::metadata(dir.join(&segments[0])).unwrap().len();
    assert!((SMALL..SMALL + 1100).contains(&first), "{first}");
    let (wal, contents) = open(&dir, &SnapshotMark::default()).unwrap();
    assert_eq!(contents.entries, (1..=40).map(|index| entry(index, 1000)).collect::<Vec<_>>());
    assert_eq!(contents.hard_state, state(40));
    assert_eq!((wal.last_index(), wal.metadata().as_ref()), (40, METADATA));
}

#[test]
fn release_keeps_segments_needed_by_newest_valid_snapshot() {
    let (_temp, dir, mut wal) = new_log();
    three_segments(&mut wal);
    assert!(wal.release_to(40).unwrap().is_empty());
    wal.save_snapshot(&mark(35)).unwrap();
    assert!(wal.release_to(34).unwrap().is_empty());
    let removed = wal.release_to(36).unwrap();
    assert_eq!(
        removed,
        [
            dir.join("0000000000000000-0000000000000000.wal"),
            dir.join("0000000000000001-0000000000000011.wal")
        ]
    );
    drop(wal);
    assert_eq!(valid_snapshots(&RealDisk, &dir).unwrap(), [mark(35)]);
    let (_, contents) = open(&dir, &mark(35)).unwrap();
    assert_eq!(contents.entries.first().map(|entry| entry.index), Some(36));
    assert!(matches!(
        open(&dir, &SnapshotMark::default()),
        Err(Error::NoSegmentFor { index: 0, .. })
    ));
}

#[test]
fn background_threads_reserve_and_remove_segments() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let options = Options { background_threads: true, ..options() };
    let mut wal = Wal::create(RealDisk, &dir, METADATA, &options).unwrap();
    three_segments(&mut wal);
    while !wal.next_is_reserved() {
        wal.reserve_next(0).unwrap();
    }
    wal.save_snapshot(&mark(35)).unwrap();
    assert_eq!(wal.release_to(36).unwrap().len(), 2);
    wal.close().unwrap();
    assert_eq!(names(&dir), ["0000000000000002-0000000000000021.wal"]);
    let (wal, contents) = Wal::open(RealDisk, &dir, &mark(35), &options).unwrap();
    assert_eq!(contents.entries.len(), 5);
    // Dropping the log also releases its directory.
    drop(wal);
    temp.close().unwrap();
}

#[test]
fn read_does_not_modify_log_or_repair_torn_tail() {
    let (_temp, dir, mut wal) = new_log();
    three_segments(&mut wal);
    wal.save_snapshot(&mark(20)).unwrap();
    assert!(matches!(read(&RealDisk, &dir, &mark(20), 0), Err(Error::Locked { .. })));
    drop(wal);
    let last = dir.join(names(&dir).pop().unwrap());
    let intact = std::fs::read(&last).unwrap();
    let used = intact.iter().rposition(|byte| *byte != 0).unwrap();
    let torn = [&intact[..used + 8 - used % 8], &[0x50, 0, 0, 0, 0, 0, 0, 0, 7]].concat();
    std::fs::write(&last, &torn).unwrap();
    let listed = names(&dir);
    let contents = read(&RealDisk, &dir, &mark(20), 0).unwrap();
    assert_eq!((names(&dir), std::fs::read(&last).unwrap()), (listed, torn.clone()));
    assert_eq!(contents.entries.first().map(|entry| entry.index), Some(21));
    let (_wal, opened) = open(&dir, &mark(20)).unwrap();
    assert_eq!(std::fs::read(&opened.repair.as_ref().unwrap().broken).unwrap(), torn);
    assert_eq!(contents, etched_wal::Contents { repair: None, ..opened });
}

#[test]
fn open_limits_how_many_applied_entries_it_returns() {
    let (_temp, dir, mut wal) = new_log();
    three_segments(&mut wal);
    // Some entries up to the applied index overwrite earlier ones.
    let newer = |index, bytes| Entry { term: 2, ..entry(index, bytes) };
    let overwritten: Vec<_> = (41..=60).map(|index| entry(index, 3000)).collect();
    wal.save(None, &overwritten, true).unwrap();
    let replacements: Vec<_> = (41..=50).map(|index| newer(index, 500)).collect();
    wal.save(Some(&HardState { term: 2, vote: 7, commit: 50 }), &replacements, true).unwrap();
    drop(wal);
    let entries: Vec<_> = (1..=40).map(|index| entry(index, 1000)).chain(replacements).collect();
    for (applied_index, applied_bytes_max, first) in [
        (0, 0, 1),
        (48, 0, 49),
        (48, 3999, 42),
        (48, 4000, 41),
        (48, 6999, 41),
        (40, 2000, 39),
        (48, usize::MAX, 1),
        (48, Options::default().applied_bytes_max, 1),
        (50, 0, 51),
    ] {
        let options = Options { applied_index, applied_bytes_max, ..options() };
        let at = SnapshotMark::default();
        let (wal, contents) = Wal::open(RealDisk, &dir, &at, &options).unwrap();
        let case = format!("{applied_bytes_max} bytes up to {applied_index}");
        assert_eq!(contents.entries, entries[first - 1..], "{case}");
        let before = first.checked_sub(2).map_or(EntryId::default(), |at| EntryId {
            index: entries[at].index,
            term: entries[at].term,
        });
        assert_eq!((contents.prev_entry, wal.last_index()), (before, 50), "{case}");
    }
}

#[test]
fn uncommitted_snapshot_is_invalid_and_releases_nothing() {
    let (_temp, dir, mut wal) = new_log();
    three_segments(&mut wal);
    wal.save_snapshot(&mark(50)).unwrap();
    assert!(wal.release_to(50).unwrap().is_empty());
    assert_eq!(valid_snapshots(&RealDisk, &dir).unwrap(), [SnapshotMark::default()]);
    wal.save(Some(&state(50)), &[], true).unwrap();
    assert_eq!(wal.release_to(50).unwrap().len(), 2);
}

#[test]
fn received_snapshot_invalidates_earlier_snapshots() {
    let (_temp, dir, mut wal) = new_log();
    three_segments(&mut wal);
    wal.save_snapshot(&mark(35)).unwrap();
    let valid = || valid_snapshots(&RealDisk, &dir).unwrap();
    assert_eq!(valid(), [SnapshotMark::default(), mark(35)]);
    // A snapshot from another member: the entries up to it are not in the local log.
    wal.save_snapshot(&mark(100)).unwrap();
    assert_eq!(valid(), [SnapshotMark::default(), mark(35)], "the newer mark is not committed yet");
    wal.save(Some(&state(100)), &[], true).unwrap();
    assert_eq!(valid(), [mark(100)]);
    wal.save(Some(&state(102)), &[entry(101, 5), entry(102, 5)], true).unwrap();
    wal.save_snapshot(&mark(101)).unwrap();
    assert_eq!(valid(), [mark(100), mark(101)]);
    // The local entries belong to a different history than this snapshot.
    let other = SnapshotMark { term: 7, ..mark(102) };
    wal.save_snapshot(&other).unwrap();
    assert_eq!(valid(), [other]);
}

#[test]
fn entries_overwritten_before_a_snapshot_do_not_reappear_after_it() {
    let (_temp, dir, mut wal) = new_log();
    let old: Vec<_> = (1..=9).map(|index| entry(index, 5)).collect();
    wal.save(Some(&state(3)), &old, false).unwrap();
    let new: Vec<_> = (5..=6).map(|index| Entry { term: 2, ..entry(index, 5) }).collect();
    wal.save(Some(&HardState { term: 2, vote: 0, commit: 6 }), &new, false).unwrap();
    let at = SnapshotMark { term: 2, ..mark(6) };
    wal.save_snapshot(&at).unwrap();
    drop(wal);
    let (wal, contents) = open(&dir, &at).unwrap();
    assert_eq!((contents.entries, wal.last_index()), (vec![], 6));
}

#[test]
fn snapshot_from_leader_replaces_log() {
    let (_temp, dir, mut wal) = new_log();
    wal.save(Some(&state(3)), &(1..=9).map(|index| entry(index, 5)).collect::<Vec<_>>(), false)
        .unwrap();
    let received = SnapshotMark { term: 4, ..mark(6) };
    wal.save_snapshot(&received).unwrap();
    wal.save(Some(&HardState { term: 4, vote: 0, commit: 6 }), &[], false).unwrap();
    drop(wal);
    let (_, contents) = open(&dir, &received).unwrap();
    assert_eq!(contents.entries, []);
    let mismatch = open(&dir, &mark(6)).unwrap_err();
    assert!(
        matches!(mismatch, Error::SnapshotMismatch { expected: 1, found: 4, .. }),
        "{mismatch}"
    );
    assert!(matches!(open(&dir, &mark(5)), Err(Error::SnapshotNotFound { index: 5, .. })));
}

#[test]
fn locked_log_is_rejected_or_awaited_per_option() {
    let (_temp, dir, mut wal) = new_log();
    wal.save(Some(&state(0)), &[entry(1, 9)], false).unwrap();
    assert!(matches!(open(&dir, &SnapshotMark::default()), Err(Error::Locked { .. })));
    let waiting = std::thread::spawn({
        let dir = dir.clone();
        move || {
            let options = Options { wait_for_lock: true, ..options() };
            Wal::open(RealDisk, &dir, &SnapshotMark::default(), &options).map(|(_, read)| read)
        }
    });
    // The other thread may already be waiting to open the WAL, but must still see this write.
    wal.save(Some(&state(1)), &[entry(2, 9)], false).unwrap();
    drop(wal);
    let contents = waiting.join().unwrap().unwrap();
    assert_eq!((contents.entries.len(), contents.hard_state), (2, state(1)));
}

#[test]
fn unfinished_log_is_recreated_unless_it_is_still_locked() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    let building = temp.path().join("wal.tmp");
    RealDisk.create_dir(&building).unwrap();
    let leftover = building.join("0000000000000000-0000000000000000.wal");
    let file = RealDisk.open(&leftover, OpenMode::CreateNew).unwrap();
    assert!(file.try_lock_segment().unwrap());
    let refused = Wal::create(RealDisk, &dir, METADATA, &options()).unwrap_err();
    assert!(matches!(refused, Error::Locked { .. }), "{refused}");
    drop(file);
    Wal::create(RealDisk, &dir, METADATA, &options()).unwrap();
    assert!(!building.exists());
}

#[test]
fn open_keeps_sibling_tmp_directory() {
    let (_temp, dir, wal) = new_log();
    drop(wal);
    // A user's copy, as made by `cp -a wal wal.tmp`.
    let copy = dir.with_extension("tmp");
    let segment = copy.join("0000000000000000-0000000000000000.wal");
    std::fs::create_dir(&copy).unwrap();
    std::fs::write(&segment, [0; 100]).unwrap();
    drop(open(&dir, &SnapshotMark::default()).unwrap());
    assert!(segment.exists());
}

#[test]
fn create_handles_trailing_slashes_and_dots_in_path() {
    let temp = tempfile::tempdir().unwrap();
    for spelling in ["a/wal/", "b//wal//", "c/wal/.", "./d/wal"] {
        let dir = temp.path().join(spelling);
        Wal::create(RealDisk, &dir, METADATA, &options()).unwrap().close().unwrap();
        assert_eq!(names(dir.parent().unwrap()), ["wal"], "{spelling}");
        open(&dir, &SnapshotMark::default()).unwrap();
    }
}

#[test]
fn failed_create_leaves_no_files() {
    let temp = tempfile::tempdir().unwrap();
    let volume = temp.path().join("volume");
    std::fs::create_dir(&volume).unwrap();
    std::fs::write(volume.join("notes"), "of somebody").unwrap();
    let oversized = Options { segment_bytes: 1 << 62, ..options() };
    for dir in [volume.clone(), temp.path().join("wal")] {
        let refused = Wal::create(RealDisk, &dir, METADATA, &oversized).unwrap_err();
        assert!(matches!(refused, Error::Io { action: "reserve space for", .. }), "{refused}");
    }
    assert_eq!((names(temp.path()), names(&volume)), (vec!["volume".into()], vec!["notes".into()]));
}

#[test]
fn create_uses_existing_directory_and_follows_symlinks() {
    let temp = tempfile::tempdir().unwrap();
    let at = |name: &str| temp.path().join(name);
    std::fs::create_dir_all(at("volume/lost+found")).unwrap();
    std::fs::create_dir(at("fast")).unwrap();
    let link = |to: &str, name: &str| std::os::unix::fs::symlink(to, at(name)).unwrap();
    link("fast", "link");
    link("fast/not/yet", "early");
    link("endless", "endless");
    for (dir, target) in [("volume", "volume"), ("link", "fast"), ("early", "fast/not/yet")] {
        let mut wal = Wal::create(RealDisk, &at(dir), METADATA, &options()).unwrap();
        wal.save(Some(&state(1)), &[entry(1, 9)], false).unwrap();
        wal.close().unwrap();
        assert!(
            names(&at(target)).contains(&"0000000000000000-0000000000000000.wal".into()),
            "{dir}"
        );
        assert_eq!(open(&at(dir), &SnapshotMark::default()).unwrap().1.entries.len(), 1, "{dir}");
        let error = Wal::create(RealDisk, &at(dir), METADATA, &options()).unwrap_err();
        assert!(matches!(error, Error::Exists { .. }), "{error}");
    }
    assert!(
        at("volume/lost+found").is_dir() && at("link").is_symlink() && at("early").is_symlink()
    );
    assert!(Wal::create(RealDisk, &at("endless"), METADATA, &options()).is_err());
    etched_wal::remove(&RealDisk, &at("volume")).unwrap();
    assert_eq!(names(&at("volume")), ["lost+found"]);
}

/// NFS treats `flock` and record locks as one kind, so taking both on a file would conflict.
#[test]
fn segment_takes_one_etcd_compatible_lock() {
    let (_temp, dir, wal) = new_log();
    let segment = dir.join("0000000000000000-0000000000000000.wal");
    let inode = std::os::unix::fs::MetadataExt::ino(&segment.metadata().unwrap());
    let locks = std::fs::read_to_string("/proc/locks").unwrap();
    let file_locks: Vec<&str> =
        locks.lines().filter(|line| line.contains(&format!(":{inode} "))).collect();
    assert!(matches!(file_locks[..], [lock] if lock.contains("OFDLCK")), "{file_locks:?}");
    drop(wal);
    // The kind of lock that earlier etched releases take.
    let file = std::fs::OpenOptions::new().write(true).open(&segment).unwrap();
    rustix::fs::fcntl_lock(&file, rustix::fs::FlockOperation::LockExclusive).unwrap();
    assert!(matches!(open(&dir, &SnapshotMark::default()), Err(Error::Locked { .. })));
}

#[test]
fn corrupt_log_is_rejected_but_earlier_entries_are_salvageable() {
    let (_temp, dir, mut wal) = new_log();
    wal.save(Some(&state(1)), &[entry(1, 1000)], false).unwrap();
    wal.save_snapshot(&mark(1)).unwrap();
    for index in 2..=40 {
        wal.save(Some(&state(index)), &[entry(index, 1000)], false).unwrap();
    }
    drop(wal);
    let names = names(&dir);
    let second = dir.join(names.iter().find(|name| name.starts_with("0000000000000001-")).unwrap());
    let mut bytes = std::fs::read(&second).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&second, bytes).unwrap();

    assert!(matches!(read(&RealDisk, &dir, &mark(1), 0), Err(Error::Damaged { .. })));
    assert!(matches!(valid_snapshots(&RealDisk, &dir), Err(Error::Damaged { .. })));
    assert!(matches!(open(&dir, &mark(1)), Err(Error::Damaged { .. })));
    let (marks, damage) = valid_snapshots_until_damage(&RealDisk, &dir).unwrap();
    assert_eq!(marks.last(), Some(&mark(1)));
    assert!(matches!(damage, Some(Error::Damaged { .. })));
    let (contents, damage) = read_until_damage(&RealDisk, &dir, &mark(1), 0).unwrap();
    assert!(matches!(damage, Some(Error::Damaged { path, .. }) if path == second));
    let last = contents.entries.last().unwrap().index;
    let expected: Vec<_> = (2..=last).map(|index| entry(index, 1000)).collect();
    assert_eq!(contents.entries, expected);
    assert!((17..33).contains(&last), "entry {last} is in the second of three segments");
    assert_eq!(contents.hard_state, state(last));
}

#[test]
fn missing_segment_is_rejected() {
    let (_temp, dir, mut wal) = new_log();
    three_segments(&mut wal);
    drop(wal);
    std::fs::remove_file(dir.join("0000000000000001-0000000000000011.wal")).unwrap();
    let error = open(&dir, &SnapshotMark::default()).unwrap_err();
    assert!(matches!(error, Error::MissingSegment { missing: 1, .. }), "{error}");
}

#[test]
fn missing_directory_gives_one_line_error_with_path() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("nowhere");
    let error = open(&dir, &SnapshotMark::default()).unwrap_err().to_string();
    assert!(error.starts_with("wal: cannot list ") && error.contains("nowhere"), "{error}");
    assert!(!error.contains('\n'));
}

#[test]
fn etcd_log_can_be_read_and_appended() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("wal");
    std::fs::create_dir(&dir).unwrap();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/etcd-3.7.1.wal");
    std::fs::copy(fixture, dir.join("0000000000000000-0000000000000000.wal")).unwrap();
    let marks = valid_snapshots(&RealDisk, &dir).unwrap();
    assert_eq!(marks.iter().map(|mark| mark.index).collect::<Vec<_>>(), [0, 7, 14]);
    let (mut wal, contents) = open(&dir, &marks[2]).unwrap();
    assert_eq!(contents.hard_state.commit, 20);
    assert_eq!(
        contents.entries.iter().map(|e| e.index).collect::<Vec<_>>(),
        [15, 16, 17, 18, 19, 20]
    );
    assert_eq!(contents.repair, None);
    let next = Entry { term: 3, ..entry(21, 10) };
    wal.save(None, std::slice::from_ref(&next), false).unwrap();
    drop(wal);
    let (_, contents) = open(&dir, &marks[2]).unwrap();
    assert_eq!(contents.entries.last(), Some(&next));
}

#[test]
fn release_tolerates_already_deleted_segment() {
    let (_temp, dir, mut wal) = new_log();
    three_segments(&mut wal);
    wal.save_snapshot(&mark(35)).unwrap();
    std::fs::remove_file(dir.join(&names(&dir)[0])).unwrap();
    assert_eq!(wal.release_to(36).unwrap().len(), 2);
    wal.finish_removal().unwrap();
    assert_eq!(names(&dir).len(), 1);
}

#[test]
#[cfg(target_os = "linux")]
fn removed_file_is_truncated_only_without_other_links_or_readers() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("segment");
    let link = directory.path().join("link");
    let file = RealDisk.open(&path, OpenMode::Create).unwrap();
    file.set_len(10 << 20).unwrap();
    let mebibytes_left = || {
        file.free_in_steps().unwrap();
        file.size().unwrap() >> 20
    };
    RealDisk.link(&path, &link).unwrap();
    RealDisk.remove(&path).unwrap();
    assert_eq!(mebibytes_left(), 10);
    let reader = RealDisk.open(&link, OpenMode::Read).unwrap();
    RealDisk.remove(&link).unwrap();
    assert_eq!(mebibytes_left(), 10);
    drop(reader);
    assert_eq!(mebibytes_left(), 4);
}

#[test]
fn deleted_segment_is_reported_only_if_needed() {
    for (checkpoint, deleted, is_needed) in
        [(1, 0, true), (1, 1, true), (20, 0, false), (20, 1, true), (40, 1, false), (40, 2, true)]
    {
        let (_temp, dir, mut wal) = new_log();
        let needed = wal.needed_segments();
        three_segments(&mut wal);
        wal.save_snapshot(&mark(checkpoint)).unwrap();
        assert_eq!(needed.find_missing(), None);
        let segment = names(&dir).into_iter().filter(|name| name != "0.tmp").nth(deleted).unwrap();
        std::fs::remove_file(dir.join(&segment)).unwrap();
        assert_eq!(needed.find_missing(), is_needed.then(|| dir.join(segment)));
        wal.close().unwrap();
        assert_eq!(open(&dir, &mark(checkpoint)).is_err(), is_needed, "{checkpoint} {deleted}");
    }
}

#[test]
fn released_segments_are_not_reported_as_missing() {
    let (_temp, _dir, mut wal) = new_log();
    three_segments(&mut wal);
    wal.save_snapshot(&mark(40)).unwrap();
    assert_eq!(wal.release_to(40).unwrap().len(), 2);
    wal.finish_removal().unwrap();
    assert_eq!(wal.needed_segments().find_missing(), None);
}
