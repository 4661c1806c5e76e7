//! Tests of finding the changes of keys in the index.

use std::ops::{ControlFlow, Range};

use super::fake::Rig;
use crate::index::KeyRange;
use crate::kv::Kv;
use crate::{Reader, Record, Revision};

/// Returns a store with several changes of each key. The older ones are only in storage.
fn with_history() -> Rig {
    let mut rig = Rig::new();
    for nth in 0..200 {
        let key = format!("{:02}", nth * 7 % 20);
        if nth % 3 == 2 { rig.delete(key) } else { rig.put(key, "value") }
    }
    rig.flush(4);
    rig
}

fn found(reader: &Reader, key: &[u8], end: &[u8], revisions: Range<i64>) -> Vec<Revision> {
    let changes = reader.find_changes(key, end, revisions, &mut 1000).unwrap();
    let mut revisions: Vec<_> = changes.into_iter().map(|(revision, _)| revision).collect();
    revisions.sort_unstable();
    revisions
}

fn scanned(reader: &Reader, keys: KeyRange<'_>, revisions: Range<i64>) -> Vec<(Revision, Record)> {
    let mut records = Vec::new();
    let mut visit = |revision, record: Record| {
        let key = Kv::from_record(revision, &record.bytes).unwrap().key;
        let is_covered = match keys {
            KeyRange::One(one) => key == one,
            KeyRange::Range { from, until } => from <= key && until.is_none_or(|end| key < end),
        };
        if is_covered {
            records.push((revision, record));
        }
        ControlFlow::Continue(())
    };
    reader.scan(revisions.start, revisions.end, &mut visit).unwrap();
    records
}

#[test]
fn index_finds_the_same_changes_as_a_scan_from_the_compact_revision_on() {
    let mut rig = with_history();
    let reader = rig.store.reader();
    for from in 2..150 {
        rig.compact(from);
        for (key, end) in [("07", ""), ("none", ""), ("03", "15"), ("10", "\0"), ("\0", "\0")] {
            let revisions = found(&reader, key.as_bytes(), end.as_bytes(), from..from + 40);
            let keys = KeyRange::new(key.as_bytes(), end.as_bytes());
            let expected = scanned(&reader, keys, from..from + 40);
            assert_eq!(reader.records_at(&revisions).unwrap(), expected, "{key}..{end} at {from}");
        }
    }
}

#[test]
fn search_gives_up_when_its_steps_run_out() {
    let reader = with_history().store.reader();
    let all = found(&reader, b"00", b"05", 1..1000).len();
    assert_eq!(reader.find_changes(b"00", b"05", 1..1000, &mut (all + 5)).unwrap().len(), all);
    assert_eq!(reader.find_changes(b"00", b"05", 1..1000, &mut (all + 4)), None);
}

#[test]
fn changes_that_are_compacted_after_the_search_are_skipped() {
    let mut rig = with_history();
    let reader = rig.store.reader();
    let revisions = found(&reader, b"\0", b"\0", 1..1000);
    rig.flush(8);
    rig.compact(100);
    let remaining = reader.records_at(&revisions).unwrap();
    assert!(remaining.len() < revisions.len());
    assert_eq!(remaining, scanned(&reader, KeyRange::ALL, 1..1000));
}

#[test]
fn key_bytes_follow_writes_compactions_and_restarts() {
    let mut rig = with_history();
    for revision in [2, 50, 51, 150] {
        rig.compact(revision);
        rig.put("10", "value");
        let records = scanned(&rig.store.reader(), KeyRange::ALL, 1..1000).len();
        assert_eq!(rig.store.reader().key_bytes(), 2 * records);
        rig.reopen();
        assert_eq!(rig.store.reader().key_bytes(), 2 * records);
    }
}
