//! Writes a complete bbolt file sequentially.
//!
//! The meta pages come first but refer to the root page, which is written last. The caller therefore supplies the
//! contents in two passes: one to measure them and one to write them. Both passes assign page numbers with the same
//! code, and the second pass fails if the numbers differ. Page numbers depend only on keys and value lengths, so the
//! first pass may use placeholder values.
//!
//! ```text
//! Builder::measure() ── bucket, put, put, ... ──> Layout ──> Builder::write() ── bucket, put, put, ... ──> bytes
//! ```
//! The builder buffers one page per tree level, and one value. The file has no free pages, and no free list, since etcd
//! does not read it.

use std::io::{self, Sink, Write};

use crate::error::{Error, Result};
use crate::layout::{BUCKET_HEADER_BYTES, IS_BUCKET, KEY_BYTES_MAX, Meta, NO_FREELIST};
use crate::tree::{PAGE_SIZE, PageWriter, Tree};

/// The transaction id in the first meta page. The id in the second meta page is lower by one.
const TRANSACTION: u64 = 2;
/// Maximum value length in bbolt.
const VALUE_BYTES_MAX: usize = (1 << 31) - 2;

/// The properties of a file that must be known before writing starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// Bytes of the whole file.
    pub const fn size(&self) -> u64 {
        self.pages * PAGE_SIZE as u64
    }

    fn meta_pages(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(2 * PAGE_SIZE);
        for id in 0..2 {
            let meta = Meta {
                page_size: PAGE_SIZE as u32,
                root: self.root,
                freelist: NO_FREELIST,
                pages: self.pages,
                transaction: TRANSACTION - id,
            };
            meta.write(id, &mut bytes);
            bytes.resize((id as usize + 1) * PAGE_SIZE, 0);
        }
        bytes
    }
}

/// Builds a bbolt file from buckets and key-value pairs, which must be added in ascending order.
#[derive(Debug)]
pub struct Builder<W> {
    pages: PageWriter<W>,
    /// The root bucket.
    root: Tree,
    bucket: Option<OpenBucket>,
    /// The layout from the measuring pass.
    expected: Option<Layout>,
}

/// The bucket that is being filled.
#[derive(Debug)]
struct OpenBucket {
    name: Vec<u8>,
    tree: Tree,
    last_key: Vec<u8>,
}

impl Builder<Sink> {
    /// Creates a builder that only computes the layout.
    pub fn measure() -> Self {
        Self::new(io::sink(), None)
    }
}

impl<W: Write> Builder<W> {
    /// Creates a builder that writes a file with the measured `layout` to `out`.
    ///
    /// # Errors
    /// [`Error::Io`] if writing to `out` fails.
    pub fn write(layout: Layout, mut out: W) -> Result<Self> {
        out.write_all(&layout.meta_pages())?;
        Ok(Self::new(out, Some(layout)))
    }

    fn new(out: W, expected: Option<Layout>) -> Self {
        let pages = PageWriter::new(out, 2, expected.is_none());
        Self { pages, root: Tree::new(), bucket: None, expected }
    }

    /// Begins the next bucket.
    ///
    /// # Errors
    /// [`Error::Unwritable`] for a name out of order, [`Error::Io`].
    pub fn bucket(&mut self, name: &[u8]) -> Result<()> {
        let last = self.bucket.as_ref().map(|bucket| &*bucket.name);
        check_key(name, last.unwrap_or_default())?;
        self.close_bucket()?;
        let open = OpenBucket { name: name.to_vec(), tree: Tree::new(), last_key: Vec::new() };
        self.bucket = Some(open);
        Ok(())
    }

    /// Adds a key-value pair to the current bucket.
    ///
    /// # Errors
    /// [`Error::Unwritable`] if the key is out of order or bbolt would reject the pair; [`Error::Io`].
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let bucket = self.bucket.as_mut().ok_or(Error::Unwritable("there is no bucket yet"))?;
        check_key(key, &bucket.last_key)?;
        if value.len() > VALUE_BYTES_MAX {
            return Err(Error::Unwritable("value too large"));
        }
        bucket.last_key.clear();
        bucket.last_key.extend_from_slice(key);
        bucket.tree.put(0, key, value, &mut self.pages)?;
        Ok(())
    }

    /// Finishes the last bucket and the file.
    ///
    /// # Errors
    /// [`Error::Changed`] if the layout differs from the measured one; [`Error::Io`].
    pub fn finish(mut self) -> Result<(Layout, W)> {
        self.close_bucket()?;
        let root = self.root.finish(&mut self.pages)?;
        let layout = Layout { root, pages: self.pages.next };
        if self.expected.is_some_and(|expected| expected != layout) {
            return Err(Error::Changed);
        }
        self.pages.out.flush()?;
        Ok((layout, self.pages.out))
    }

    fn close_bucket(&mut self) -> Result<()> {
        let Some(OpenBucket { name, tree, .. }) = self.bucket.take() else { return Ok(()) };
        let mut value = Vec::with_capacity(BUCKET_HEADER_BYTES);
        match tree.inline() {
            Some(page) => {
                value.resize(BUCKET_HEADER_BYTES, 0);
                value.extend_from_slice(&page);
            }
            None => {
                value.extend_from_slice(&tree.finish(&mut self.pages)?.to_le_bytes());
                value.resize(BUCKET_HEADER_BYTES, 0);
            }
        }
        self.root.put(IS_BUCKET, &name, &value, &mut self.pages)?;
        Ok(())
    }
}

fn check_key(key: &[u8], last: &[u8]) -> Result<()> {
    match key {
        [] => Err(Error::Unwritable("key required")),
        _ if key.len() > KEY_BYTES_MAX => Err(Error::Unwritable("key too large")),
        _ if key <= last => Err(Error::Unwritable("it is not above the one before")),
        _ => Ok(()),
    }
}
