//! An open bbolt file: its meta page, and other pages when they are needed.

use std::io;

use crate::error::{Error, Result};
use crate::layout::{ELEMENT_BYTES, HEADER_BYTES, Header, Meta};
use crate::node::{self, Node};
use crate::source::Source;

/// The accepted page sizes. bbolt tries the same range of sizes when it searches for the second meta page.
const PAGE_SIZES: std::ops::RangeInclusive<u32> = 1 << 9..=1 << 24;
/// Maximum size of a leaf or branch, including overflow pages. etcd's request size limit is far below this size, so a
/// larger node must be corrupt.
const NODE_BYTES_MAX: u64 = 512 << 20;

/// A bbolt file, open for reading.
///
/// Opening reads only the meta pages. After that, each iterator holds only the pages on the path from the root to its
/// position. The file is not locked, so nothing may write to it while it is open.
#[derive(Debug)]
pub struct Database<S> {
    source: S,
    meta: Meta,
}

impl<S: Source> Database<S> {
    /// Opens the database at its newest valid meta page.
    ///
    /// # Errors
    /// [`Error::Invalid`], [`Error::VersionMismatch`] and [`Error::Checksum`] in the same cases as bbolt; also
    /// [`Error::CutShort`], [`Error::Damaged`] and [`Error::Io`].
    pub fn open(source: S) -> Result<Self> {
        let length = source.length()?;
        let meta = newest_meta(&source, length)?;
        if !PAGE_SIZES.contains(&meta.page_size) || !meta.page_size.is_power_of_two() {
            return Err(Error::damaged(0, format!("page size {} cannot be", meta.page_size)));
        }
        let expected = meta.pages.saturating_mul(u64::from(meta.page_size));
        if expected > length {
            return Err(Error::CutShort { length, expected });
        }
        Ok(Self { source, meta })
    }

    /// Bytes of one page.
    pub const fn page_size(&self) -> u32 {
        self.meta.page_size
    }

    /// Returns the total size of all pages, including free ones. bbolt calls this the transaction size.
    pub const fn size(&self) -> u64 {
        self.meta.pages * self.meta.page_size as u64
    }

    pub(crate) const fn meta(&self) -> &Meta {
        &self.meta
    }

    pub(crate) const fn source(&self) -> &S {
        &self.source
    }

    /// Reads page `id` and its overflow pages. Returns the node and the number of pages it spans.
    pub(crate) fn node(&self, id: u64) -> Result<(Node, u64)> {
        let mut bytes = vec![0; self.meta.page_size as usize];
        let header = self.header(id, &mut bytes)?;
        let pages = u64::from(header.overflow) + 1;
        if pages > 1 {
            self.read_overflow(id, header, &mut bytes)?;
        }
        Ok((Node::new(id, bytes)?, pages))
    }

    /// Fills `bytes` from the start of page `id`.
    pub(crate) fn header(&self, id: u64, bytes: &mut [u8]) -> Result<Header> {
        if !(2..self.meta.pages).contains(&id) {
            return Err(Error::damaged(
                id,
                format!("is not among the {} there are", self.meta.pages),
            ));
        }
        self.source.read_at(bytes, self.offset(id))?;
        let header = Header::read(bytes);
        if header.id != id {
            return Err(Error::damaged(id, format!("calls itself {}", header.id)));
        }
        if u64::from(header.overflow) >= self.meta.pages - id {
            return Err(Error::damaged(id, format!("runs over {} pages", header.overflow)));
        }
        Ok(header)
    }

    pub(crate) const fn offset(&self, id: u64) -> u64 {
        id * self.meta.page_size as u64
    }

    /// Reads the overflow pages of a node, after checking that its elements really need as many pages as its header
    /// claims.
    fn read_overflow(&self, id: u64, header: Header, bytes: &mut Vec<u8>) -> Result<()> {
        let page_size = u64::from(self.meta.page_size);
        let length = (u64::from(header.overflow) + 1) * page_size;
        if length > NODE_BYTES_MAX {
            return Err(Error::damaged(id, format!("takes {length} bytes")));
        }
        let table = HEADER_BYTES + usize::from(header.count) * ELEMENT_BYTES;
        if table as u64 > length {
            return Err(Error::damaged(
                id,
                format!("has no room for its {} elements", header.count),
            ));
        }
        if table > bytes.len() {
            bytes.resize(table, 0);
            self.source.read_at(bytes, self.offset(id))?;
        }
        let end = node::check_offsets(id, bytes, length as usize)?;
        // Old bolt releases allocated an extra page when the last one was exactly full.
        if (end as u64).div_ceil(page_size) < u64::from(header.overflow) {
            return Err(Error::damaged(
                id,
                format!("needs less than {} more pages", header.overflow),
            ));
        }
        bytes.resize(end.max(table), 0);
        self.source.read_at(bytes, self.offset(id))?;
        Ok(())
    }
}

fn newest_meta(source: &impl Source, length: u64) -> Result<Meta> {
    let first = meta_at(source, length, 0);
    let positions: Vec<u64> = match &first {
        Ok(meta) => vec![u64::from(meta.page_size)],
        // The second meta page starts at the page size. If the first meta page is invalid, the page size is unknown, so
        // all sizes are tried. After an I/O error, none is tried.
        Err(Error::Io(_)) => Vec::new(),
        Err(_) => (9..=24).map(|bits| 1 << bits).collect(),
    };
    let second = positions.into_iter().filter_map(|position| {
        meta_at(source, length, position).ok().filter(|meta| u64::from(meta.page_size) == position)
    });
    match (first, second.max_by_key(|meta| meta.transaction)) {
        (Ok(first), Some(second)) if second.transaction > first.transaction => Ok(second),
        (Err(Error::Io(error)), _) => Err(Error::Io(error)),
        (Err(_), Some(second)) => Ok(second),
        (first, _) => first,
    }
}

fn meta_at(source: &impl Source, length: u64, position: u64) -> Result<Meta> {
    let mut page = [0; HEADER_BYTES + crate::layout::META_BYTES];
    // bbolt reads this much of the first meta page, and never writes a shorter file.
    let needed = if position == 0 { 4096 } else { page.len() as u64 };
    if position.saturating_add(needed) > length {
        return Err(Error::Invalid);
    }
    match source.read_at(&mut page, position) {
        // The file was truncated after it was opened.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(Error::Invalid),
        read => Meta::read(&page).and_then(|meta| Ok(read.map(|()| meta)?)),
    }
}
