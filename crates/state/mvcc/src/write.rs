//! Executes writes: updates the index, creates records and attaches keys to leases.
//!
//! This module does no I/O. The caller prefetches any previous records and passes them in.

use bytes::Bytes;
use etched_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use rustc_hash::FxHashMap;

use crate::error::Error;
use crate::index::{Entry, KeyRange, LATEST, Tree};
use crate::kv::{Kv, tail_len, tombstone};
use crate::leases::Leases;
use crate::range;
use crate::record::{Record, Revision};
use crate::shared::Core;
use crate::txn::{Branch, Op, OpResult, PendingRange, range_revision};

/// The value and the lease that a put keeps from the previous record.
#[derive(Debug, Clone, Default)]
pub(crate) struct PreviousRecord {
    value: Bytes,
    lease: i64,
}

/// The fields that puts inherit through `ignore_value` or `ignore_lease`, keyed by the previous record's revision.
pub(crate) type PreviousRecords = FxHashMap<Revision, PreviousRecord>;

/// A write transaction that builds one new revision.
pub(crate) struct WriteTxn<'a> {
    pub(crate) tree: &'a mut Tree,
    pub(crate) leases: &'a mut dyn Leases,
    pub(crate) previous: PreviousRecords,
    /// The store's revision before this transaction.
    pub(crate) base_revision: i64,
    /// The records made so far, in order.
    pub(crate) changes: Vec<(Revision, Record)>,
}

impl PreviousRecord {
    pub(crate) fn from_record(revision: Revision, record: &Record) -> Result<Self, Error> {
        let kv = Kv::from_record(revision, &record.bytes)?;
        Ok(Self { value: record.bytes.slice_ref(kv.value), lease: kv.lease })
    }
}

/// Reads the previous records of the puts that set `ignore_value` or `ignore_lease`.
pub(crate) fn prefetch<'a>(
    core: &Core,
    tree: &Tree,
    puts: impl Iterator<Item = &'a PutRequest>,
) -> Result<PreviousRecords, Error> {
    let revisions: Vec<Revision> =
        puts.filter_map(|put| tree.at(&put.key, LATEST)).map(Entry::revision).collect();
    let records = core.fetch(&revisions)?;
    revisions
        .iter()
        .zip(&records)
        .map(|(at, record)| Ok((*at, PreviousRecord::from_record(*at, record)?)))
        .collect()
}

impl<'a> WriteTxn<'a> {
    /// Returns the revision that reads inside the transaction see: the base revision until the first change, and the
    /// new revision afterwards.
    fn read_revision(&self) -> i64 {
        self.base_revision + i64::from(!self.changes.is_empty())
    }

    fn next_revision(&self) -> Revision {
        Revision { main: self.base_revision + 1, sub: self.changes.len() as i64 }
    }

    /// Runs the operations of a branch in order. If `wants_response` is set, returns the results needed to build the
    /// response.
    pub(crate) fn run_branch<'r>(
        &mut self,
        branch: &Branch<'r>,
        wants_response: bool,
    ) -> Vec<OpResult<'r>> {
        let mut parts = Vec::new();
        for op in &branch.ops {
            let part = match op {
                Op::Range(_) if !wants_response => continue,
                Op::Range(request) => self.range(request),
                Op::Put(request) => {
                    let prev = self.put(request).filter(|_| request.prev_kv);
                    OpResult::Put {
                        prev: prev.map(Entry::revision),
                        revision: self.base_revision + 1,
                    }
                }
                Op::Delete(request) => {
                    let deleted_entries =
                        self.delete(KeyRange::new(&request.key, &request.range_end));
                    OpResult::delete(request, deleted_entries, self.read_revision())
                }
                Op::Txn(branch) => {
                    let parts = self.run_branch(branch, wants_response);
                    OpResult::Txn { succeeded: branch.succeeded, parts }
                }
                Op::Empty => unreachable!("empty operations are rejected before the branch runs"),
            };
            if wants_response {
                parts.push(part);
            }
        }
        parts
    }

    fn range<'r>(&self, request: &'r RangeRequest) -> OpResult<'r> {
        let revision = self.read_revision();
        let at = range_revision(request.revision, revision);
        let keys = if range::is_small(self.tree, request, at, revision) {
            PendingRange::Selected(range::select(self.tree, request, at, true))
        } else {
            PendingRange::Deferred(self.tree.clone(), at)
        };
        OpResult::Range { request, keys, revision }
    }

    /// Puts a key. Returns its previous change, if the key existed.
    pub(crate) fn put(&mut self, request: &PutRequest) -> Option<Entry> {
        let previous = self.previous_record(request);
        let value = if request.ignore_value { &previous.value } else { &request.value };
        let lease = if request.ignore_lease { previous.lease } else { request.lease };
        let revision = self.next_revision();
        let tail = tail_len(value, lease);
        let before = self.tree.write(&request.key, revision, Some(tail)).filter(|e| e.is_live());
        let kv = Kv {
            key: &request.key,
            create_revision: before.map_or(revision.main, Entry::created),
            mod_revision: revision.main,
            version: before.map_or(0, Entry::version) + 1,
            value,
            lease,
        };
        debug_assert_eq!(
            self.tree.at(&request.key, LATEST),
            Some(Entry::put(revision, kv.create_revision, kv.version, tail)),
            "the index and the record describe the same change"
        );
        self.changes.push((revision, Record { tombstone: false, bytes: kv.encode() }));
        self.move_lease(&request.key, before.is_some(), lease);
        before
    }

    fn previous_record(&self, request: &PutRequest) -> PreviousRecord {
        if !crate::txn::needs_previous_record(request) {
            return PreviousRecord::default();
        }
        let entry = self
            .tree
            .at(&request.key, LATEST)
            .expect("ignore_value and ignore_lease require an existing key");
        let revision = entry.revision();
        if revision.main > self.base_revision {
            let (_, record) = &self.changes[revision.sub as usize];
            return PreviousRecord::from_record(revision, record)
                .expect("a record of this transaction decodes");
        }
        self.previous.get(&revision).expect("the previous record was prefetched").clone()
    }

    /// Attaches a key to its new lease after a put. A key that did not exist before has no old lease.
    fn move_lease(&mut self, key: &[u8], existed: bool, lease: i64) {
        let old = if existed { self.leases.lease_of(key) } else { 0 };
        if old == lease {
            return;
        }
        if old != 0 {
            self.leases.detach(key, old);
        }
        if lease != 0 {
            self.leases.attach(&Bytes::copy_from_slice(key), lease);
        }
    }

    /// Deletes the keys, and returns their last changes.
    pub(crate) fn delete(&mut self, keys: KeyRange<'_>) -> Vec<Entry> {
        let mut found: Vec<(Bytes, Entry)> = Vec::new();
        self.tree.visit(keys, LATEST, |key, entry| {
            found.push((Bytes::copy_from_slice(key), entry));
            std::ops::ControlFlow::Continue(())
        });
        for (key, entry) in &found {
            let revision = self.next_revision();
            let before = self.tree.write(key, revision, None);
            assert_eq!(before, Some(*entry), "a tombstone follows the change that was found");
            self.changes.push((revision, tombstone(key)));
            let lease = self.leases.lease_of(key);
            if lease != 0 {
                self.leases.detach(key, lease);
            }
        }
        found.into_iter().map(|(_, entry)| entry).collect()
    }
}

impl OpResult<'_> {
    fn delete(request: &DeleteRangeRequest, deleted_entries: Vec<Entry>, revision: i64) -> Self {
        let prev = if request.prev_kv { &deleted_entries[..] } else { &[] };
        let prev = prev.iter().map(|entry| entry.revision()).collect();
        Self::Delete { deleted: deleted_entries.len() as i64, prev, revision }
    }
}
