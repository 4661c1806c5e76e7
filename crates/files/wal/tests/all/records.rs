//! Tests when records are written, and which byte changes count as corruption.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::path::{Path, PathBuf};

use etched_proto::raftpb::ConfState;
use etched_wal::disk::{Disk as _, RealDisk};
use etched_wal::{
    Contents, Damage, Entry, Error, HardState, IoTimes, Options, SnapshotMark, Wal, read,
    valid_snapshots,
};
use tempfile::TempDir;

fn options(segment_bytes: u64) -> Options {
    Options { segment_bytes, ..Options::default() }
}

fn new_log(segment_bytes: u64) -> (TempDir, Wal) {
    let temp = tempfile::tempdir().unwrap();
    let wal = Wal::create(RealDisk, temp.path(), b"\x08\x01", &options(segment_bytes)).unwrap();
    (temp, wal)
}

fn state(commit: u64) -> HardState {
    HardState { term: 1, vote: 1, commit }
}

fn entry(index: u64, bytes: usize) -> Entry {
    Entry { term: 1, index, data: vec![7; bytes].into(), ..Entry::default() }
}

fn mark(index: u64) -> SnapshotMark {
    let conf_state = Some(ConfState { voters: vec![1], ..ConfState::default() });
    SnapshotMark { index, term: 1, conf_state }
}

/// Appends a committed entry, and returns the WAL's size before the append.
fn append(wal: &mut Wal, bytes: usize) -> usize {
    let before = wal.appended_bytes();
    let index = wal.last_index() + 1;
    wal.save(Some(&state(index)), &[entry(index, bytes)], false).unwrap();
    before as usize
}

/// Returns the number of writes and fsyncs since the last call.
fn operations(wal: &mut Wal) -> (usize, usize) {
    let mut times = IoTimes::default();
    wal.take_times(&mut times);
    (times.writes.len(), times.syncs.len())
}

fn segments(dir: &Path) -> Vec<PathBuf> {
    let names = RealDisk.list(dir).unwrap().into_iter().filter(|name| name.ends_with(".wal"));
    names.map(|name| dir.join(name)).collect()
}

fn change(segment: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = std::fs::read(segment).unwrap();
    change(&mut bytes);
    std::fs::write(segment, bytes).unwrap();
}

fn contents(dir: &Path) -> Result<Contents, Error> {
    read(&RealDisk, dir, &SnapshotMark::default(), 0)
}

fn damage(dir: &Path) -> Damage {
    match contents(dir) {
        Err(Error::Damaged { damage, .. }) => damage,
        other => panic!("{other:?}"),
    }
}

#[test]
fn term_or_vote_change_is_synced_but_commit_index_is_not() {
    let (_temp, mut wal) = new_log(4096);
    append(&mut wal, 1);
    assert_eq!(operations(&mut wal), (1, 1));
    for (term, vote, commit, syncs) in [(2, 1, 0, 1), (2, 3, 0, 1), (2, 3, 1, 0), (0, 0, 0, 0)] {
        wal.save(Some(&HardState { term, vote, commit }), &[], false).unwrap();
        assert_eq!(operations(&mut wal), (syncs, syncs), "{term} {vote} {commit}");
    }
}

#[test]
fn buffered_hard_states_and_latency_samples_are_bounded() {
    let temp = tempfile::tempdir().unwrap();
    let options = Options { sync: false, ..options(1 << 20) };
    let mut wal = Wal::create(RealDisk, temp.path(), b"\x08\x01", &options).unwrap();
    (0..1100).for_each(|_| _ = append(&mut wal, 1));
    assert_eq!(operations(&mut wal), (1024, 0));
    let before = wal.appended_bytes();
    while operations(&mut wal) == (0, 0) {
        assert!(wal.appended_bytes() - before <= 64 << 10);
        wal.save(Some(&state(1100)), &[], false).unwrap();
    }
    assert!(wal.appended_bytes() - before > 64 << 10);
}

#[test]
fn appended_bytes_is_unchanged_after_reopen() {
    let (temp, mut wal) = new_log(4096);
    (0..10).for_each(|_| _ = append(&mut wal, 1000));
    wal.save(Some(&state(10)), &[], false).unwrap();
    let bytes = wal.appended_bytes();
    wal.close().unwrap();
    assert_eq!(segments(temp.path()).len(), 3);
    let at = SnapshotMark::default();
    let (wal, _) = Wal::open(RealDisk, temp.path(), &at, &options(4096)).unwrap();
    assert_eq!(wal.appended_bytes(), bytes);
}

#[test]
fn records_spanning_read_chunks_are_read() {
    let (temp, mut wal) = new_log(1 << 20);
    let sizes = [100_000, 100_000, 100_000, 300_000, 10, 500_000, 10];
    sizes.iter().for_each(|bytes| _ = append(&mut wal, *bytes));
    drop(wal);
    let written: Vec<Entry> = (1..).zip(sizes).map(|(index, bytes)| entry(index, bytes)).collect();
    assert!(contents(temp.path()).unwrap().entries == written);
}

#[test]
fn files_with_invalid_segment_names_are_ignored() {
    let (temp, wal) = new_log(4096);
    drop(wal);
    for name in ["1-1.wal", "+000000000000001-0000000000000001.wal"] {
        std::fs::write(temp.path().join(name), "no log").unwrap();
    }
    contents(temp.path()).unwrap();
}

#[test]
fn zeroed_sector_is_a_torn_write_only_in_last_segment() {
    for is_last in [true, false] {
        let (temp, mut wal) = new_log(4096);
        append(&mut wal, if is_last { 2000 } else { 5000 });
        drop(wal);
        change(&segments(temp.path())[0], |bytes| bytes[512..1024].fill(0));
        let errors = [valid_snapshots(&RealDisk, temp.path()).err(), contents(temp.path()).err()];
        for error in errors {
            let names_first_segment = error.map(|error| error.to_string().contains("0000.wal"));
            assert_eq!(names_first_segment, (!is_last).then_some(true));
        }
    }
}

#[test]
fn bit_flip_in_last_entry_is_not_a_torn_write() {
    let (temp, mut wal) = new_log(4096);
    let start = append(&mut wal, 2000);
    drop(wal);
    let segment = &segments(temp.path())[0];
    change(segment, |bytes| bytes[start + 50] ^= 1);
    assert!(matches!(damage(temp.path()), Damage::Crc { .. }));
    // Flip an unused bit of the frame's length field.
    change(segment, |bytes| (bytes[start + 50], bytes[start + 7]) = (7, bytes[start + 7] ^ 0x10));
    assert!(matches!(damage(temp.path()), Damage::Frame { .. }));
}

#[test]
fn segment_must_start_with_crc_of_previous_segment() {
    let two_segments = |bytes| {
        let (temp, mut wal) = new_log(4096);
        append(&mut wal, bytes);
        temp
    };
    let ours = two_segments(5000);
    let theirs = two_segments(5001);
    let second = &segments(ours.path())[1];
    std::fs::copy(&segments(theirs.path())[1], second).unwrap();
    assert!(matches!(damage(ours.path()), Damage::Crc { .. }));
    // Corrupt the type of the segment's first record.
    change(second, |bytes| bytes[9] = 3);
    assert_eq!(damage(ours.path()), Damage::OutOfPlace { kind: 3 });
}

#[test]
fn header_only_segment_is_valid_and_missing_header_is_damage() {
    let (temp, mut wal) = new_log(4096);
    wal.save(None, &[entry(1, 5000)], false).unwrap();
    drop(wal);
    assert_eq!(contents(temp.path()).unwrap().entries.len(), 1);
    change(&segments(temp.path())[1], |bytes| bytes.fill(0));
    assert_eq!(damage(temp.path()), Damage::NoHeader);
}

#[test]
fn zeroed_range_before_later_synced_writes_is_damage() {
    let (temp, mut wal) = new_log(2 << 20);
    let start = append(&mut wal, 600_000);
    let second = append(&mut wal, 10);
    let third = append(&mut wal, 10);
    drop(wal);
    change(&segments(temp.path())[0], |bytes| bytes[start..second].fill(0));
    let expected = Damage::BeforeSynced { first: Box::new(Damage::Zeros), later: third as u64 };
    assert_eq!(damage(temp.path()), expected);
}

#[test]
fn oversized_length_followed_by_records_is_not_a_torn_write() {
    let (temp, mut wal) = new_log(4096);
    append(&mut wal, 2000);
    let start = wal.appended_bytes() as usize;
    wal.save(None, &[entry(2, 10), entry(3, 10), entry(4, 10)], false).unwrap();
    let end = wal.appended_bytes() as usize;
    drop(wal);
    change(&segments(temp.path())[0], |bytes| {
        bytes.truncate(end);
        bytes[start..start + 8].copy_from_slice(&1024_u64.to_le_bytes());
    });
    assert!(matches!(damage(temp.path()), Damage::BeforeSynced { .. }));
}

#[test]
fn entry_gap_error_names_last_entry_before_gap() {
    let (temp, mut wal) = new_log(4096);
    (0..5).for_each(|_| _ = append(&mut wal, 1));
    wal.save_snapshot(&mark(2)).unwrap();
    wal.save_snapshot(&mark(9)).unwrap();
    append(&mut wal, 1);
    drop(wal);
    let Err(Error::Damaged { damage, .. }) = read(&RealDisk, temp.path(), &mark(2), 0) else {
        panic!("entries are missing")
    };
    assert_eq!(damage, Damage::EntryGap { last: 5, found: 10 });
}

#[test]
fn snapshot_is_invalid_if_entry_is_later_written_at_its_index() {
    let (temp, mut wal) = new_log(4096);
    append(&mut wal, 1);
    wal.save_snapshot(&mark(2)).unwrap();
    wal.save(Some(&state(2)), &[entry(2, 1)], false).unwrap();
    assert_eq!(valid_snapshots(&RealDisk, temp.path()).unwrap(), [SnapshotMark::default()]);
}
