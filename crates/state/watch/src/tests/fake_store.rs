//! A fake store that keeps every change, but exposes only those that survive compaction.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use etched_mvcc::{Record, RecordsError, Revision};
use parking_lot::Mutex;
use prost::Message;
use rustc_hash::FxHashSet;

use etched_proto::mvccpb::KeyValue;

use crate::{EventStore, KeyIndex};

#[derive(Debug, Clone)]
pub(super) enum Op {
    Put(String, String),
    Delete(String),
}

/// One change, and the previous value of its key.
#[derive(Debug, Clone)]
pub(super) struct Change {
    pub(super) revision: Revision,
    pub(super) key: String,
    pub(super) kv: Option<KeyValue>,
    /// The key's value at the previous main revision.
    pub(super) prev: Option<KeyValue>,
    /// Whether a compaction removed this change.
    pub(super) pruned: bool,
}

pub(super) struct FakeStore {
    log: Mutex<Log>,
    /// The records that have been read.
    pub(super) scanned: AtomicUsize,
    /// Whether the hub may use the [`KeyIndex`].
    pub(super) has_key_index: AtomicBool,
}

struct Log {
    changes: Vec<Arc<Change>>,
    current: i64,
    compacted: i64,
}

impl FakeStore {
    pub(super) fn new() -> Self {
        Self {
            log: Mutex::new(Log { changes: Vec::new(), current: 1, compacted: 0 }),
            scanned: AtomicUsize::new(0),
            has_key_index: AtomicBool::new(false),
        }
    }

    /// Runs one transaction. Deletions of missing keys change nothing. A transaction without changes makes no revision.
    pub(super) fn commit(&self, ops: &[Op]) -> Vec<(Revision, Record)> {
        let mut log = self.log.lock();
        let main = log.current + 1;
        let start = log.changes.len();
        for op in ops {
            let sub = (log.changes.len() - start) as i64;
            let (key, kv) = match op {
                Op::Put(key, value) => (key, Some(log.put(main, key, value))),
                Op::Delete(key) if log.at(key, i64::MAX).is_some() => (key, None),
                Op::Delete(_) => continue,
            };
            let prev = log.at(key, main - 1);
            let revision = Revision { main, sub };
            let change = Change { revision, key: key.clone(), kv, prev, pruned: false };
            log.changes.push(Arc::new(change));
        }
        if log.changes.len() > start {
            log.current = main;
        }
        log.changes[start..].iter().map(|change| (change.revision, change.record())).collect()
    }

    /// Compacts at `revision`, removing the changes that are superseded by then. Deletions at `revision` itself are
    /// kept.
    pub(super) fn compact(&self, revision: i64) {
        let mut log = self.log.lock();
        log.compacted = revision;
        let Log { changes, .. } = &mut *log;
        let mut newest = FxHashSet::default();
        for change in changes.iter_mut().rev().filter(|change| change.revision.main <= revision) {
            let kept = change.kv.is_some() || change.revision.main == revision;
            if !(newest.insert(change.key.clone()) && kept) {
                Arc::make_mut(change).pruned = true;
            }
        }
    }

    pub(super) fn current(&self) -> i64 {
        self.log.lock().current
    }

    pub(super) fn changes(&self) -> Vec<Arc<Change>> {
        self.log.lock().changes.clone()
    }
}

impl Change {
    fn record(&self) -> Record {
        let key_only = || KeyValue { key: self.key.clone().into(), ..KeyValue::default() };
        let kv = self.kv.clone().unwrap_or_else(key_only);
        Record { tombstone: self.kv.is_none(), bytes: kv.encode_to_vec().into() }
    }
}

impl Log {
    fn at(&self, key: &str, revision: i64) -> Option<KeyValue> {
        let matches_key =
            |change: &&Arc<Change>| change.key == key && change.revision.main <= revision;
        self.changes.iter().rev().find(matches_key)?.kv.clone()
    }

    fn put(&self, main: i64, key: &str, value: &str) -> KeyValue {
        let before = self.at(key, i64::MAX);
        KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            create_revision: before.as_ref().map_or(main, |kv| kv.create_revision),
            mod_revision: main,
            version: before.map_or(0, |kv| kv.version) + 1,
            lease: 0,
        }
    }
}

impl KeyIndex for FakeStore {
    fn find(
        &self,
        key: &[u8],
        range_end: &[u8],
        revisions: Range<i64>,
        steps: &mut usize,
    ) -> Option<Vec<etched_mvcc::Change>> {
        let is_covered = |other: &[u8]| match range_end {
            b"" => other == key,
            b"\0" => other >= key,
            _ => (key..range_end).contains(&other),
        };
        let mut found = Vec::new();
        for change in self.log.lock().changes.iter().rev().filter(|change| !change.pruned) {
            if revisions.contains(&change.revision.main) && is_covered(change.key.as_bytes()) {
                *steps = steps.checked_sub(1)?;
                found.push((change.revision, change.record().bytes.len()));
            }
        }
        Some(found)
    }

    fn read(&self, revisions: &[Revision]) -> Result<Vec<(Revision, Record)>, RecordsError> {
        self.scanned.fetch_add(revisions.len(), Ordering::Relaxed);
        let log = self.log.lock();
        let changes = revisions.iter().map(|revision| {
            &log.changes[log.changes.partition_point(|change| change.revision < *revision)]
        });
        let present = changes.filter(|change| !change.pruned);
        Ok(present.map(|change| (change.revision, change.record())).collect())
    }
}

impl EventStore for FakeStore {
    fn key_index(&self) -> Option<&dyn KeyIndex> {
        self.has_key_index.load(Ordering::Relaxed).then_some(self as &dyn KeyIndex)
    }

    fn compact_revision(&self) -> i64 {
        self.log.lock().compacted
    }

    fn scan(
        &self,
        from: i64,
        until: i64,
        visit: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
    ) -> Result<(), RecordsError> {
        let log = self.log.lock();
        let start = log.changes.partition_point(|change| change.revision.main < from);
        for change in log.changes[start..].iter().filter(|change| !change.pruned) {
            self.scanned.fetch_add(1, Ordering::Relaxed);
            if change.revision.main >= until || visit(change.revision, change.record()).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn kv_at(&self, key: &[u8], revision: i64) -> Result<Option<Bytes>, RecordsError> {
        let log = self.log.lock();
        let key = std::str::from_utf8(key).expect("test keys are text");
        let kv = if revision < log.compacted { None } else { log.at(key, revision) };
        Ok(kv.map(|kv| kv.encode_to_vec().into()))
    }
}
