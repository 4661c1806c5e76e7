//! Tests that the WAL writer merges appends, and retains segments for slow followers.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::path::Path;

use etched_consensus::{Append, Entry, Writer};
use etched_proto::raftpb::ConfState;
use etched_sim::SimDisk;
use etched_wal::disk::Disk as _;
use etched_wal::{HardState, IoTimes, Options, SnapshotMark, Wal};

const DIR: &str = "/wal";
const SEGMENT: usize = 4096;

fn writer(disk: &SimDisk) -> Writer<SimDisk> {
    let options = Options { segment_bytes: SEGMENT as u64, ..Options::default() };
    let wal = Wal::create(disk.clone(), Path::new(DIR), b"\x08\x01", &options).unwrap();
    Writer::new(wal, HardState::default())
}

fn append(number: u64, indexes: std::ops::RangeInclusive<u64>, commit: u64) -> Append {
    let entry = |index| Entry { term: number, index, ..Entry::default() };
    let hard_state = HardState { term: number, vote: 1, commit };
    Append { number, snapshot: None, hard_state, entries: indexes.map(entry).collect() }
}

fn mark(index: u64) -> SnapshotMark {
    let conf_state = Some(ConfState { voters: vec![1], ..ConfState::default() });
    SnapshotMark { index, term: 1, conf_state }
}

fn syncs(writer: &mut Writer<SimDisk>) -> usize {
    let mut times = IoTimes::default();
    writer.take_times(&mut times);
    times.syncs.len()
}

#[test]
fn merged_append_replaces_entries_from_its_first_index() {
    let mut joined = append(1, 1..=3, 0);
    joined.merge(append(2, 2..=2, 1)).unwrap();
    let entries: Vec<_> = joined.entries.iter().map(|entry| (entry.index, entry.term)).collect();
    assert_eq!(entries, [(1, 1), (2, 2)]);
}

#[test]
fn entries_after_a_snapshot_can_be_committed_in_the_same_append() {
    let mut writer = writer(&SimDisk::new());
    writer.write(&Append { snapshot: Some(mark(9)), ..append(1, 10..=11, 11) }).unwrap();
    assert_eq!(writer.last_index(), 11);
}

#[test]
fn repeated_commit_index_and_checkpoint_are_written_once() {
    let mut writer = writer(&SimDisk::new());
    writer.write(&append(1, 1..=3, 0)).unwrap();
    assert_eq!(syncs(&mut writer), 1);
    for (index, expected) in [(2, 2), (2, 0), (3, 2)] {
        let before = writer.bytes();
        writer.sync_commit(index).unwrap();
        writer.checkpointed(&mark(index), 10).unwrap();
        assert_eq!((syncs(&mut writer), writer.bytes() > before), (expected, expected > 0));
    }
}

#[test]
fn segments_for_slow_followers_use_at_most_a_quarter_of_the_free_space() {
    // Each entry fills a segment and is followed by a checkpoint. Returns the number of segments that remain.
    let segments = |catch_up_entries: u64, free: Option<usize>| {
        let disk = SimDisk::new();
        let mut writer = writer(&disk);
        for index in 1..=10 {
            disk.set_capacity(None);
            let mut append = append(1, index..=index, index);
            append.entries[0].data = vec![7; SEGMENT].into();
            writer.write(&append).unwrap();
            disk.set_capacity(free.map(|free| disk.reserved_bytes() + free as u64));
            writer.checkpointed(&mark(index), catch_up_entries).unwrap();
            writer.finish_removal().unwrap();
        }
        disk.list(Path::new(DIR)).unwrap().iter().filter(|name| name.ends_with(".wal")).count()
    };
    assert_eq!(segments(0, None), 2);
    assert_eq!(segments(3, None), 5);
    assert_eq!(segments(100, None), 11);
    assert_eq!(segments(100, Some(4 * 2 * SEGMENT)), 4);
}

#[test]
fn writer_reports_a_full_disk_until_space_is_freed() {
    let disk = SimDisk::new();
    let mut writer = writer(&disk);
    assert_eq!(writer.remaining_bytes_if_full(), None);
    disk.set_capacity(Some(disk.reserved_bytes()));
    let mut append = append(1, 1..=1, 1);
    append.entries[0].data = vec![7; SEGMENT].into();
    writer.write(&append).unwrap();
    disk.set_capacity(Some(disk.reserved_bytes()));
    writer.reserve(1).unwrap();
    assert!(writer.remaining_bytes_if_full().is_some_and(|left| left > 100));
    disk.set_capacity(None);
    writer.finish_removal().unwrap();
    writer.reserve(1).unwrap();
    assert_eq!(writer.remaining_bytes_if_full(), None);
}
