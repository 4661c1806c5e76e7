//! One leaf or branch page in memory. The whole page is validated before any part of it is used.

use crate::error::{Error, Result};
use crate::layout::{
    BRANCH, BUCKET_HEADER_BYTES, ELEMENT_BYTES, HEADER_BYTES, Header, IS_BUCKET, KEY_BYTES_MAX,
    LEAF, u32_at, u64_at,
};

/// A validated page: its elements are in bounds, in order and do not overlap.
#[derive(Debug)]
pub(crate) struct Node {
    /// The page ID to report in [`Error::Damaged`].
    page: u64,
    bytes: Vec<u8>,
    leaf: bool,
    count: usize,
}

/// Where an element's key and value lie.
struct Offsets {
    key: usize,
    value: usize,
    end: usize,
}

impl Node {
    /// Validates the bytes of page `page`, including its header.
    ///
    /// # Errors
    /// [`Error::Damaged`] if the page is neither a leaf nor a branch, or an element is out of bounds.
    pub(crate) fn new(page: u64, bytes: Vec<u8>) -> Result<Self> {
        let leaf = is_leaf_page(page, &bytes)?;
        let count = usize::from(Header::read(&bytes).count);
        check_offsets(page, &bytes, bytes.len())?;
        let node = Self { page, bytes, leaf, count };
        for at in 0..count {
            if node.is_bucket(at) && node.value(at).len() < BUCKET_HEADER_BYTES {
                return Err(Error::damaged(page, format!("element {at} is no bucket")));
            }
        }
        Ok(node)
    }

    pub(crate) const fn page(&self) -> u64 {
        self.page
    }

    pub(crate) const fn is_leaf(&self) -> bool {
        self.leaf
    }

    pub(crate) const fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn key(&self, at: usize) -> &[u8] {
        let offsets = offsets(&self.bytes, self.leaf, at);
        self.bytes.get(offsets.key..offsets.value).unwrap_or_default()
    }

    /// Value of a leaf's element.
    pub(crate) fn value(&self, at: usize) -> &[u8] {
        let offsets = offsets(&self.bytes, self.leaf, at);
        self.bytes.get(offsets.value..offsets.end).unwrap_or_default()
    }

    /// Returns whether element `at` is a nested bucket.
    pub(crate) fn is_bucket(&self, at: usize) -> bool {
        self.leaf && u32_at(&self.bytes, HEADER_BYTES + at * ELEMENT_BYTES) & IS_BUCKET != 0
    }

    /// Page of a branch's child.
    pub(crate) fn child(&self, at: usize) -> u64 {
        u64_at(&self.bytes, HEADER_BYTES + at * ELEMENT_BYTES + 8)
    }

    /// Returns the index of the last element whose key is at most `key`, or 0 if there is none.
    pub(crate) fn last_at_or_below(&self, key: &[u8]) -> usize {
        let mut low = 0;
        let mut high = self.count;
        while low < high {
            let middle = low + (high - low) / 2;
            if self.key(middle) <= key { low = middle + 1 } else { high = middle }
        }
        low.saturating_sub(1)
    }

    /// Checks that the keys are strictly ascending and lie within `lower..upper`.
    ///
    /// The key range of a child lies within its parent's, and the ranges of siblings are disjoint. No page can
    /// therefore be visited twice, so every traversal terminates.
    pub(crate) fn check_order(&self, lower: Option<&[u8]>, upper: Option<&[u8]>) -> Result<()> {
        let damaged =
            |at, problem| Err(Error::damaged(self.page, format!("key {at} is {problem}")));
        let mut before = None;
        for at in 0..self.count {
            let key = self.key(at);
            match (before, lower) {
                (Some(before), _) if key <= before => {
                    return damaged(at, "not above the one before");
                }
                (None, Some(lower)) if key < lower => {
                    return damaged(at, "below that of its parent");
                }
                _ => before = Some(key),
            }
        }
        match (before, upper) {
            (Some(last), Some(upper)) if last >= upper => {
                damaged(self.count - 1, "not below the parent's next")
            }
            _ => Ok(()),
        }
    }
}

/// Whether a page is a leaf.
fn is_leaf_page(page: u64, bytes: &[u8]) -> Result<bool> {
    if bytes.len() < HEADER_BYTES {
        return Err(Error::damaged(page, "is shorter than its header"));
    }
    match Header::read(bytes).flags {
        LEAF => Ok(true),
        BRANCH => Ok(false),
        flags => Err(Error::damaged(page, format!("is no leaf and no branch (flags {flags:#x})"))),
    }
}

/// Checks all elements against the page's `length`. `bytes` needs to hold only the header and the element table.
/// Returns the end offset of the last element's data.
pub(crate) fn check_offsets(page: u64, bytes: &[u8], length: usize) -> Result<usize> {
    let leaf = is_leaf_page(page, bytes)?;
    let count = usize::from(Header::read(bytes).count);
    let mut free_from = HEADER_BYTES + count * ELEMENT_BYTES;
    if free_from > length.min(bytes.len()) {
        return Err(Error::damaged(page, format!("has no room for its {count} elements")));
    }
    for at in 0..count {
        let offsets = offsets(bytes, leaf, at);
        if offsets.key < free_from || offsets.end > length {
            return Err(Error::damaged(page, format!("element {at} lies outside")));
        }
        // bbolt enforces this limit for keys, but not for bucket names. This check applies it to both.
        if offsets.value - offsets.key > KEY_BYTES_MAX {
            return Err(Error::damaged(page, format!("key {at} is too long")));
        }
        free_from = offsets.end;
    }
    Ok(free_from)
}

/// The position and the lengths have 32 bits each, so their sum cannot overflow 64 bits.
fn offsets(bytes: &[u8], leaf: bool, at: usize) -> Offsets {
    let start = HEADER_BYTES + at * ELEMENT_BYTES;
    let number = |offset| u32_at(bytes, start + offset) as usize;
    let (position, key, value) =
        if leaf { (number(4), number(8), number(12)) } else { (number(0), number(4), 0) };
    let key_start = start + position;
    Offsets { key: key_start, value: key_start + key, end: key_start + key + value }
}
