//! The hashes of the newest compactions, for HashKV.

/// Maximum number of hashes to keep.
const HASHES_MAX: usize = 10;

/// A hash over the records up to one revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KvHash {
    /// CRC-32C, as etcd computes it.
    pub hash: u32,
    /// The compact revision when the hash was computed, or -1 if there was none. For the hash of a compaction, this is
    /// the previous compact revision.
    pub compact_revision: i64,
    /// The revision that was hashed.
    pub revision: i64,
}

/// The hash of a compaction.
#[derive(Debug)]
struct CompactionHash {
    hash: KvHash,
    /// Whether any key existed at the hashed revision.
    has_live_keys: bool,
}

/// The hashes of the latest compactions, oldest first.
#[derive(Debug, Default)]
pub(crate) struct CompactionHashes(Vec<CompactionHash>);

impl CompactionHashes {
    /// The hash of the compaction at `revision`.
    pub(crate) fn get(&self, revision: i64) -> Option<KvHash> {
        self.0.iter().map(|kept| kept.hash).find(|kept| kept.revision == revision)
    }

    /// Returns the hashes of compactions after which at least one key existed. See
    /// [`Reader::compaction_hashes`](crate::Reader::compaction_hashes).
    pub(crate) fn comparable(&self) -> Vec<KvHash> {
        self.0.iter().filter(|kept| kept.has_live_keys).map(|kept| kept.hash).collect()
    }

    pub(crate) fn insert(&mut self, hash: KvHash, has_live_keys: bool) {
        self.0.push(CompactionHash { hash, has_live_keys });
        self.0.sort_by_key(|kept| kept.hash.revision);
        let surplus = self.0.len().saturating_sub(HASHES_MAX);
        self.0.drain(..surplus);
    }
}
