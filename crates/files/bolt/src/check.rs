//! Checks a whole bbolt file, page by page, as bbolt's own `Checker` does.
//!
//! Each page must be reached exactly once or be free, and keys must be in order. The check needs one bit of memory for
//! each page.

use crate::bucket::{Bucket, check_inner};
use crate::database::Database;
use crate::error::{Error, Result};
use crate::layout::{FREELIST, HEADER_BYTES, NO_FREELIST, u64_at};
use crate::source::Source;

/// Maximum bucket nesting depth. etcd uses one level.
const NESTING_MAX: usize = 16;
/// Bytes of the free list that are read at a time.
const CHUNK_BYTES: usize = 64 << 10;

impl<S: Source> Database<S> {
    /// Reads and checks every page in use.
    ///
    /// # Errors
    /// The first problem found: [`Error::Damaged`], [`Error::Io`].
    pub fn check(&self) -> Result<()> {
        let mut check = Checker { database: self, used: PageBitmap::new(self.meta().pages) };
        check.used.mark(0, 1)?;
        check.used.mark(1, 1)?;
        check.tree(self.meta().root, (None, None), 0, 0)?;
        if self.meta().freelist == NO_FREELIST {
            // Without a free list, every unreachable page is free.
            return Ok(());
        }
        check.free_list()?;
        check.used.check_all_marked()
    }
}

struct Checker<'d, S> {
    database: &'d Database<S>,
    used: PageBitmap,
}

/// An inclusive lower and an exclusive upper key bound.
type Bounds<'k> = (Option<&'k [u8]>, Option<&'k [u8]>);

impl<S: Source> Checker<'_, S> {
    fn tree(
        &mut self,
        page: u64,
        (lower, upper): Bounds<'_>,
        depth: usize,
        nesting: usize,
    ) -> Result<()> {
        let (node, pages) = self.database.node(page)?;
        self.used.mark(page, pages)?;
        node.check_order(lower, upper)?;
        if !(node.is_leaf() && depth == 0) {
            check_inner(&node, depth)?;
        }
        for at in 0..node.count() {
            if node.is_leaf() {
                if node.is_bucket(at) {
                    self.bucket(page, node.value(at), nesting + 1)?;
                }
                continue;
            }
            let next = if at + 1 < node.count() { Some(node.key(at + 1)) } else { upper };
            self.tree(node.child(at), (Some(node.key(at)), next), depth + 1, nesting)?;
        }
        Ok(())
    }

    fn bucket(&mut self, page: u64, value: &[u8], nesting: usize) -> Result<()> {
        if nesting > NESTING_MAX {
            return Err(Error::damaged(page, "has a bucket nested too deep"));
        }
        let bucket = Bucket::nested(self.database, page, value)?;
        if let Some(root) = bucket.root_page() {
            return self.tree(root, (None, None), 0, nesting);
        }
        let mut entries = bucket.entries()?;
        while let Some(entry) = entries.next()? {
            // bbolt never keeps a bucket inline once it contains another bucket.
            if entry.is_bucket {
                return Err(Error::damaged(page, "has a bucket in a bucket in a value"));
            }
        }
        Ok(())
    }

    /// Checks the free list, which holds page IDs in ascending order. If their count does not fit into the 16-bit field
    /// of the page header, the count precedes the IDs.
    fn free_list(&mut self) -> Result<()> {
        let first = self.database.meta().freelist;
        let mut start = [0; HEADER_BYTES + 8];
        let header = self.database.header(first, &mut start)?;
        if header.flags != FREELIST {
            return Err(Error::damaged(first, "is no free list"));
        }
        let pages = u64::from(header.overflow) + 1;
        self.used.mark(first, pages)?;
        let (count, skip) = match header.count {
            u16::MAX => (u64_at(&start, HEADER_BYTES), HEADER_BYTES as u64 + 8),
            count => (u64::from(count), HEADER_BYTES as u64),
        };
        let space = (pages * u64::from(self.database.page_size()) - skip) / 8;
        if count > space {
            return Err(Error::damaged(first, format!("has no room for {count} free pages")));
        }
        let mut remaining = count as usize * 8;
        let mut offset = self.database.offset(first) + skip;
        let mut chunk = vec![0; remaining.min(CHUNK_BYTES)];
        while remaining > 0 {
            let chunk_len = remaining.min(CHUNK_BYTES);
            self.database.source().read_at(&mut chunk[..chunk_len], offset)?;
            for at in (0..chunk_len).step_by(8) {
                self.used.mark(u64_at(&chunk, at), 1)?;
            }
            remaining -= chunk_len;
            offset += chunk_len as u64;
        }
        Ok(())
    }
}

/// A bit for each page.
struct PageBitmap {
    count: u64,
    bits: Vec<u64>,
}

impl PageBitmap {
    /// The caller has checked `count` against the file's length, so the bitmap is much smaller than the file.
    fn new(count: u64) -> Self {
        Self { count, bits: vec![0; count.div_ceil(64) as usize] }
    }

    fn mark(&mut self, first: u64, pages: u64) -> Result<()> {
        for page in first..first.saturating_add(pages) {
            if page >= self.count {
                return Err(Error::damaged(
                    page,
                    format!("is not among the {} there are", self.count),
                ));
            }
            let word = (page / 64) as usize;
            let bit = 1 << (page % 64);
            if self.bits[word] & bit != 0 {
                return Err(Error::damaged(page, "is used twice"));
            }
            self.bits[word] |= bit;
        }
        Ok(())
    }

    fn check_all_marked(&self) -> Result<()> {
        match (0..self.count).find(|page| self.bits[(page / 64) as usize] & (1 << (page % 64)) == 0)
        {
            Some(page) => Err(Error::damaged(page, "is neither used nor free")),
            None => Ok(()),
        }
    }
}
