//! redb's checksums of the pages that have not been written since the file was opened.
//!
//! redb stores the checksum of each page in the parent page, but never verifies it on a read. [`trees`](crate::trees)
//! reads all parent pages when the file is opened. With the checksums found there, even the first read of a page is
//! verified, so startup need not read all records to detect damage. This costs 8 bytes of memory per block.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use super::BLOCK;
use crate::backend::StorageBackend;
use crate::trees::PageChecksum;

/// Marks a block that belongs to no unchanged page.
const NONE: u64 = 0;

/// One entry per block. The first block of a page holds the packed [`PageChecksum`], which has the highest bit set.
/// Every other block holds its distance from the first block.
#[derive(Debug, Default)]
pub(crate) struct UnchangedPages(Vec<AtomicU64>);

impl UnchangedPages {
    /// Adds the page that begins at `block`.
    pub(crate) fn add(&mut self, block: u64, sum: PageChecksum) {
        let first = block as usize;
        let blocks = sum.bytes() / BLOCK;
        if self.0.len() < first + blocks {
            self.0.resize_with(first + blocks, AtomicU64::default);
        }
        for (distance, value) in (0..).zip(&mut self.0[first..first + blocks]) {
            *value.get_mut() = if distance == 0 { sum.pack() } else { distance };
        }
    }

    /// Returns the block number at which the tracked pages end.
    pub(super) fn end(&self) -> u64 {
        self.0.len() as u64
    }

    /// Returns the checksum of the page that begins at `block`.
    pub(super) fn at(&self, block: u64) -> Option<PageChecksum> {
        PageChecksum::unpack(self.0.get(usize::try_from(block).ok()?)?.load(Ordering::Acquire))
    }

    /// Forgets all pages that overlap these blocks. Called before the blocks are written or truncated.
    pub(super) fn invalidate(&self, blocks: std::ops::Range<u64>) {
        for block in blocks.start as usize..blocks.end.min(self.end()) as usize {
            let value = self.0[block].swap(NONE, Ordering::AcqRel);
            if value != NONE && PageChecksum::unpack(value).is_none() {
                self.0[block - value as usize].store(NONE, Ordering::Release);
            }
        }
    }

    /// Verifies the page that begins at `block`, if there is one. `bytes` holds data already read from that position,
    /// and may be shorter than the page.
    pub(super) fn check(
        &self,
        medium: &dyn StorageBackend,
        block: u64,
        bytes: &[u8],
    ) -> io::Result<()> {
        let Some(sum) = self.at(block) else { return Ok(()) };
        if bytes.get(..sum.bytes()).is_some_and(|page| sum.matches(page)) {
            return Ok(());
        }
        let mut page = vec![0; sum.bytes()];
        medium.read(block * BLOCK as u64, &mut page)?;
        // A write invalidates the checksum before it changes the page.
        if sum.matches(&page) || self.at(block).is_none() {
            Ok(())
        } else {
            Err(super::damaged(block))
        }
    }
}
