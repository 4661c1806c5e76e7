//! Helpers that build a small WAL on a simulated disk.
#![allow(dead_code, unreachable_pub, reason = "each test file uses its part")]
#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::path::{Path, PathBuf};

use bytes::Bytes;
use etched_proto::raftpb::ConfState;
use etched_sim::SimDisk;
use etched_wal::disk::Disk as _;
use etched_wal::{Contents, Entry, EntryKind, Error, HardState, Options, SnapshotMark, Wal};

pub const DIR: &str = "/data/wal";

pub fn options() -> Options {
    Options { segment_bytes: 4 << 10, ..Options::default() }
}

pub fn entry(index: u64, data: &[u8]) -> Entry {
    Entry { term: 2, index, data: Bytes::copy_from_slice(data), ..Entry::default() }
}

pub fn state(commit: u64) -> HardState {
    HardState { term: 2, vote: 1, commit }
}

pub fn new_log(disk: &SimDisk) -> Wal<SimDisk> {
    disk.create_dir(Path::new("/data")).unwrap();
    // Realistic ids that use all their bytes.
    let metadata =
        b"\x08\xc0\xc0\xca\xaf\xc1\xba\x96\x89\x2e\x10\x87\xd5\xed\xba\x8f\xd5\x9d\xc1\x04";
    Wal::create(disk.clone(), Path::new(DIR), metadata, &options()).unwrap()
}

pub fn open(disk: &SimDisk) -> Result<Contents, Error> {
    let mark = SnapshotMark::default();
    Wal::open(disk.clone(), Path::new(DIR), &mark, &options()).map(|(_, contents)| contents)
}

pub fn segments(disk: &SimDisk) -> Vec<PathBuf> {
    let names = disk.list(Path::new(DIR)).unwrap();
    let wal = names.iter().filter(|name| name.ends_with(".wal"));
    wal.map(|name| Path::new(DIR).join(name)).collect()
}

/// Writes a WAL of two segments that contains a record of each kind.
pub fn small_log(disk: &SimDisk) -> Contents {
    let mut wal = new_log(disk);
    let change = Entry { kind: EntryKind::ConfChange, ..entry(1, b"\x10\0\x18\x05") };
    wal.save(Some(&state(1)), &[change], false).unwrap();
    // A new leader's empty entry and small numbers are the easiest data to misread.
    wal.save(Some(&state(1)), &[entry(2, b"")], false).unwrap();
    wal.save(Some(&state(2)), &[entry(3, &[7; 900]), entry(4, &[8; 900])], false).unwrap();
    wal.save(Some(&state(4)), &[entry(5, &[9; 2100])], false).unwrap();
    assert_eq!(segments(disk).len(), 2, "the WAL has two segments");
    wal.save(Some(&state(5)), &[entry(6, b"six"), entry(7, b"seven")], false).unwrap();
    let conf_state = ConfState { voters: vec![5], ..ConfState::default() };
    wal.save_snapshot(&SnapshotMark { index: 5, term: 2, conf_state: Some(conf_state) }).unwrap();
    wal.save(Some(&state(7)), &[entry(8, &[0; 600])], false).unwrap();
    wal.save(Some(&state(8)), &[entry(9, b"nine")], false).unwrap();
    drop(wal);
    open(disk).unwrap()
}
