//! HashKV: the same hash as etcd's for the same data.
//!
//! ```text
//! "key", then for each record up to the revision: its bucket key (17 or 18 bytes), then its contents
//! ```
//! etcd hashes the records in its database, from which a compaction removes old records gradually. etched skips every
//! record that the compaction has made unreadable, whether or not the record has been removed yet. The hash therefore
//! equals that of an etcd whose compaction has completed.

use std::ops::ControlFlow;
use std::sync::Arc;

pub use crate::compaction_hashes::KvHash;
use crate::error::Error;
use crate::index::{KeyRange, Tree};
use crate::pins::RevisionPin;
use crate::record::{RawRecord, Revision};
use crate::sections::Sections;
use crate::shared::Core;

/// Number of records between two calls of `should_continue`.
const CANCEL_CHECK_RECORDS: usize = 1024;

/// The hash of the store at its current revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CurrentHash {
    /// The hash and its revisions.
    pub hash: KvHash,
    /// Whether any key exists. If none does, etcd's hash depends on the progress of its last compaction, so healthy
    /// members can have different hashes.
    pub has_live_keys: bool,
}

/// Computes the hash of a compaction, see [`Store::compact`](crate::Store::compact).
///
/// The compacted records are not pruned until the job has run or is dropped.
#[derive(Debug)]
#[must_use = "sweeping waits for it"]
pub struct HashJob {
    pub(crate) core: Arc<Core>,
    pub(crate) revision: i64,
    /// The compact revision before this compaction.
    pub(crate) compact_revision: i64,
    /// Whether the previous compaction was complete when this one began.
    pub(crate) previous_complete: bool,
    pub(crate) _pin: RevisionPin,
}

impl HashJob {
    /// Computes the hash of all records up to the compact revision, and stores it for HashKV.
    ///
    /// Returns `None` if the previous compaction was incomplete, because etcd stores no hash in that case. Also returns
    /// `None` if `should_continue`, which is called periodically, returns false.
    ///
    /// # Errors
    /// [`Error::Records`].
    pub fn run(self, should_continue: &dyn Fn() -> bool) -> Result<Option<KvHash>, Error> {
        if !self.previous_complete {
            return Ok(None);
        }
        let tree = self.core.indexed()?.tree.clone();
        let retained =
            RetainedRevisions::new(&tree, self.revision, self.compact_revision, Keep::Tombstone);
        drop(tree);
        let known = std::mem::take(&mut *self.core.sections.lock());
        let hashed = self.core.hash_sections(
            self.revision,
            self.compact_revision,
            &retained,
            &known,
            should_continue,
        )?;
        let Some(sections) = hashed else { return Ok(None) };
        let hash = combine_sections(&sections, self.revision, self.compact_revision);
        *self.core.sections.lock() = sections;
        self.core.hashes.lock().insert(hash, retained.live);
        Ok(Some(hash))
    }
}

/// Selects which keys count in etcd's check for retained keys at the hashed revision. If the check finds none, etcd
/// hashes all records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keep {
    /// Keys that exist at the hashed revision, except keys that this revision deletes and puts again.
    Live,
    /// The same keys, and keys that the hashed revision deletes.
    Tombstone,
}

/// The records that compactions keep.
struct RetainedRevisions {
    /// The kept records at or below the compact revision, in ascending order.
    below: Vec<Revision>,
    /// Whether a key counts as [`Keep::Live`] at the hashed revision.
    live: bool,
}

impl RetainedRevisions {
    /// Finds the records at or below `compact_revision` that are still the newest record of their key at `revision`. If
    /// no key at all is retained at `revision`, etcd applies no filter, so all records that survived the last
    /// compaction are hashed.
    fn new(tree: &Tree, revision: i64, compact_revision: i64, keep: Keep) -> Self {
        let mut live = false;
        tree.visit(KeyRange::ALL, revision, |key, entry| {
            live = entry.main() < revision || !tree.is_recreated(key, entry);
            if live { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let any = live || keep == Keep::Tombstone && revision >= 2;
        let mut below = Vec::new();
        tree.visit(KeyRange::ALL, if any { revision } else { compact_revision }, |_, entry| {
            if entry.main() <= compact_revision {
                below.push(entry.revision());
            }
            ControlFlow::Continue(())
        });
        below.sort_unstable();
        Self { below, live }
    }
}

impl Core {
    /// The stored hash of the compaction at `revision`, and the current revision. None if there is no such hash.
    pub(crate) fn cached_hash(&self, revision: i64) -> Option<(KvHash, i64)> {
        let shared = self.shared.read();
        let hash = self.hashes.lock().get(revision)?;
        Some((hash, shared.current))
    }

    pub(crate) fn hash_kv(
        &self,
        revision: i64,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<(KvHash, i64)>, Error> {
        let (tree, current, compact_revision, _pin) = {
            let shared = self.indexed()?;
            let current = shared.current;
            let compact_revision = shared.compact_revision;
            if let Some(hash) = self.hashes.lock().get(revision) {
                return Ok(Some((hash, current)));
            }
            if revision > 0 && revision < compact_revision {
                return Err(Error::Compacted);
            }
            if revision > current {
                return Err(Error::FutureRevision);
            }
            (shared.tree.clone(), current, compact_revision, self.pins.pin(compact_revision))
        };
        let revision = if revision == 0 { current } else { revision };
        let retained = RetainedRevisions::new(&tree, revision, compact_revision, Keep::Live);
        drop(tree);
        let hash = self.hash(revision, compact_revision, &retained, should_continue)?;
        Ok(hash.map(|hash| (hash, current)))
    }

    /// Computes the hash at the current revision, see [`Reader::hash_now`](crate::Reader::hash_now).
    pub(crate) fn hash_now(
        &self,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<CurrentHash>, Error> {
        let (tree, current, compact_revision, _pin) = {
            let shared = self.indexed()?;
            (
                shared.tree.clone(),
                shared.current,
                shared.compact_revision,
                self.pins.pin(shared.compact_revision),
            )
        };
        let retained = RetainedRevisions::new(&tree, current, compact_revision, Keep::Live);
        drop(tree);
        let hash = self.hash(current, compact_revision, &retained, should_continue)?;
        Ok(hash.map(|hash| CurrentHash { hash, has_live_keys: retained.live }))
    }

    /// Computes the hash by reading every record, which also detects corrupt records.
    fn hash(
        &self,
        revision: i64,
        compact_revision: i64,
        remaining: &RetainedRevisions,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<KvHash>, Error> {
        let sections = self.hash_sections(
            revision,
            compact_revision,
            remaining,
            &Sections::default(),
            should_continue,
        )?;
        Ok(sections.map(|sections| combine_sections(&sections, revision, compact_revision)))
    }

    /// Hashes the records up to `revision`, reusing the `known` sections that have not changed.
    fn hash_sections(
        &self,
        revision: i64,
        compact_revision: i64,
        remaining: &RetainedRevisions,
        known: &Sections,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<Sections>, Error> {
        let mut visited = 0;
        let mut is_cancelled = !should_continue();
        let mut read = |sections: &mut Sections, from: Revision, until: Revision| {
            let first = remaining.below.partition_point(|remaining| *remaining < from);
            let mut remaining = remaining.below[first..].iter().copied().peekable();
            self.scan_borrowed(from, until, |at, record, _| {
                visited += 1;
                is_cancelled |= visited % CANCEL_CHECK_RECORDS == 0 && !should_continue();
                if is_cancelled {
                    return ControlFlow::Break(());
                }
                while remaining.next_if(|&remaining| remaining < at).is_some() {}
                if at.main > compact_revision || remaining.peek() == Some(&at) {
                    sections.push_record(
                        at,
                        [&bucket_key(at, record)[..bucket_key_len(record)], record.bytes],
                    );
                }
                ControlFlow::Continue(())
            })
        };
        // The records from `unread` up to `from` are in sections that have changed.
        let mut unread = Revision::start_of(0);
        let mut from = Revision::start_of(0);
        let mut sections = Sections::default();
        let mut left = &remaining.below[..];
        for section in known.up_to(compact_revision) {
            let records = left.partition_point(|remaining| *remaining <= section.last);
            let end = Revision { sub: section.last.sub + 1, ..section.last };
            if records == section.records || records == 0 {
                if unread < from {
                    read(&mut sections, unread, from)?;
                }
                if records > 0 {
                    sections.push(*section);
                }
                unread = end;
            }
            from = end;
            left = &left[records..];
        }
        read(&mut sections, unread, Revision::start_of(revision.saturating_add(1)))?;
        Ok((!is_cancelled).then_some(sections))
    }
}

fn combine_sections(sections: &Sections, revision: i64, compact_revision: i64) -> KvHash {
    KvHash { hash: sections.crc_after(crc32c::crc32c(b"key")), compact_revision, revision }
}

/// Returns the record's key in etcd's `key` bucket: main revision, `_`, sub revision, and `t` for a tombstone.
fn bucket_key(revision: Revision, record: RawRecord<'_>) -> [u8; 18] {
    let mut name = [0; 18];
    name[..8].copy_from_slice(&revision.main.to_be_bytes());
    name[8] = b'_';
    name[9..17].copy_from_slice(&revision.sub.to_be_bytes());
    name[17] = if record.tombstone { b't' } else { 0 };
    name
}

fn bucket_key_len(record: RawRecord<'_>) -> usize {
    if record.tombstone { 18 } else { 17 }
}
