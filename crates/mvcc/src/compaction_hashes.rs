//! The hashes of the newest compactions, for HashKV.

/// This many hashes are kept.
const HASHES_MAX: usize = 10;

/// A hash over the records up to one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvHash {
    /// CRC-32C, as etcd computes it.
    pub hash: u32,
    /// The compact revision when the hash was computed. For the hash of a compaction, the compact revision before it.
    /// -1: there was no compaction.
    pub compact_revision: i64,
    /// The revision that was hashed.
    pub revision: i64,
}

/// The hashes of the latest compactions, oldest first, each with whether any key existed at that revision.
#[derive(Debug, Default)]
pub(crate) struct CompactionHashes(Vec<(KvHash, bool)>);

impl CompactionHashes {
    /// The hash of the compaction at `revision`.
    pub(crate) fn get(&self, revision: i64) -> Option<KvHash> {
        self.0.iter().map(|(kept, _)| *kept).find(|kept| kept.revision == revision)
    }

    /// The hashes of compactions that left a key, see [`Reader::compaction_hashes`](crate::Reader::compaction_hashes).
    pub(crate) fn comparable(&self) -> Vec<KvHash> {
        self.0.iter().filter(|(_, comparable)| *comparable).map(|(kept, _)| *kept).collect()
    }

    pub(crate) fn insert(&mut self, hash: KvHash, comparable: bool) {
        self.0.push((hash, comparable));
        self.0.sort_by_key(|(kept, _)| kept.revision);
        let surplus = self.0.len().saturating_sub(HASHES_MAX);
        self.0.drain(..surplus);
    }
}
