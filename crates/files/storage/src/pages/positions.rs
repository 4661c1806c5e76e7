//! Remembers where the [blocks of records](crate::blocks) lie in the file, which redb does not reveal.
//!
//! A block is recognised when redb reads or writes its page. This relies on redb's leaf layout. If that layout changed,
//! no block would be recognised, and all reads would go through redb.
//!
//! Invariant: a position is forgotten before any byte of its page is overwritten. A record's checksum alone would not be
//! enough, because a client can compute it, and could store a false record in a value that later fills the page.

use std::collections::{BTreeMap, HashMap};
use std::sync::{PoisonError, RwLock};

use super::BLOCK;
use crate::trees::LEAF;

/// The key of a block: the span's ID, and the offset in the span at which the block's records end.
pub(crate) type BlockKey = [u8; 12];

/// The size of a full block's page. A disk with 3,000 IOPS and 125 MB/s reads it as fast as a smaller page.
pub(crate) const BLOCK_PAGE_BYTES: usize = 32 << 10;
/// The bytes of a block's page that precede the block: redb's leaf header, one offset and the key.
pub(crate) const BLOCK_HEAD_BYTES: usize = 8 + size_of::<BlockKey>();

/// The positions of the blocks that are larger than the smallest page. They take up to 5 MB for each GB of the file.
#[derive(Debug, Default)]
pub(super) struct Positions(RwLock<Maps>);

#[derive(Debug, Default)]
struct Maps {
    offsets: HashMap<BlockKey, u64>,
    /// The key and the length of each page in `offsets`.
    pages: BTreeMap<u64, (BlockKey, u32)>,
}

impl Positions {
    /// Returns the offset in the file of a block's first byte.
    pub(super) fn get(&self, key: &BlockKey) -> Option<u64> {
        let maps = self.0.read().unwrap_or_else(PoisonError::into_inner);
        maps.offsets.get(key).map(|page| page + BLOCK_HEAD_BYTES as u64)
    }

    /// Called with each page that was read or written.
    pub(super) fn note(&self, offset: u64, page: &[u8]) {
        let Some(key) = block_key(page) else { return };
        let mut maps = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(old) = maps.offsets.insert(key, offset) {
            maps.pages.remove(&old);
        }
        maps.pages.insert(offset, (key, page.len() as u32));
    }

    /// Called before `start..end` of the file is overwritten or truncated.
    pub(super) fn forget(&self, start: u64, end: u64) {
        let Maps { offsets, pages } = &mut *self.0.write().unwrap_or_else(PoisonError::into_inner);
        let nearby = start.saturating_sub(BLOCK_PAGE_BYTES as u64)..end;
        let overlaps = |page: &u64, (_, bytes): &mut (_, u32)| page + u64::from(*bytes) > start;
        for (_, (key, _)) in pages.extract_if(nearby, overlaps) {
            offsets.remove(&key);
        }
    }
}

/// Returns the key of a leaf that has one row, whose value fills the page. In a table with keys of variable length,
/// such as all tables with names that clients choose, the first offset is the end of the key instead.
fn block_key(page: &[u8]) -> Option<BlockKey> {
    let [LEAF, _, 1, 0, a, b, c, d, key @ ..] = *page.first_chunk::<BLOCK_HEAD_BYTES>()? else {
        return None;
    };
    let is_filled = u32::from_le_bytes([a, b, c, d]) as usize == page.len();
    (is_filled && (BLOCK + 1..=BLOCK_PAGE_BYTES).contains(&page.len())).then_some(key)
}
