//! Writes a B+ tree in key order, with each page written once.
//!
//! ```text
//! elements ──> leaf, full ──> page ──(first key, page)──> branch, full ──> page ──> ...
//! ```
//! One page per level is kept in memory. A page gets its ID when it is full, so children have lower IDs than their
//! parents and the root has the highest. The same elements always produce the same pages, so a file's size can be
//! computed before it is written.

use std::io::{self, Write};

use crate::layout::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, Header, LEAF};

/// The page size of written files. Nearly all machines use it, and etcd can read any page size.
pub(crate) const PAGE_SIZE: usize = 4096;
/// Minimum number of children of a branch. bbolt panics when it deletes from a page without siblings.
const CHILDREN_MIN: usize = 2;

/// A leaf that spans fewer pages than this may be extended with more overflow pages, to avoid leaving much of its last
/// page empty. Without this, values of half a page or more would occupy up to twice their size on disk.
const LEAF_PAGES_MAX: usize = 4;
/// A leaf is extended for another element if more than `1 / SLACK_DIVISOR` of the leaf would otherwise remain empty.
const SLACK_DIVISOR: usize = 8;

/// Assigns page IDs and writes the pages.
#[derive(Debug)]
pub(crate) struct PageWriter<W> {
    pub(crate) out: W,
    /// Number of the next page.
    pub(crate) next: u64,
    /// Whether page ids are only assigned, and nothing is written.
    pub(crate) measuring: bool,
    page: Vec<u8>,
}

impl<W: Write> PageWriter<W> {
    pub(crate) const fn new(out: W, next: u64, measuring: bool) -> Self {
        Self { out, next, measuring, page: Vec::new() }
    }

    fn write(&mut self, node: &Node) -> io::Result<u64> {
        let id = self.next;
        let pages = node.length().div_ceil(PAGE_SIZE);
        self.next += pages as u64;
        if self.measuring {
            return Ok(id);
        }
        self.page.clear();
        node.encode(id, pages as u32 - 1, &mut self.page);
        self.page.resize(pages * PAGE_SIZE, 0);
        self.out.write_all(&self.page)?;
        Ok(id)
    }
}

/// A page that is being filled.
#[derive(Debug)]
struct Node {
    leaf: bool,
    elements: Vec<Element>,
    /// Concatenated keys and values. Values are omitted while measuring.
    data: Vec<u8>,
    /// Bytes of the page so far.
    length: usize,
}

#[derive(Debug, Clone, Copy)]
struct Element {
    /// Used only in leaves.
    flags: u32,
    key: usize,
    value: usize,
    /// Used only in branches.
    child: u64,
}

impl Node {
    const fn new(leaf: bool) -> Self {
        Self { leaf, elements: Vec::new(), data: Vec::new(), length: HEADER_BYTES }
    }

    const fn length(&self) -> usize {
        self.length
    }

    fn first_key(&self) -> &[u8] {
        &self.data[..self.elements.first().map_or(0, |first| first.key)]
    }

    /// Whether a branch has space for one more child.
    const fn has_space(&self, key: usize) -> bool {
        self.length + ELEMENT_BYTES + key <= PAGE_SIZE
    }

    /// Returns whether an element with these key and value lengths should be added to this leaf.
    const fn accepts(&self, key: usize, value: usize) -> bool {
        let pages = self.length.div_ceil(PAGE_SIZE);
        let unused = pages * PAGE_SIZE - self.length;
        let is_wasteful = pages < LEAF_PAGES_MAX && unused * SLACK_DIVISOR > pages * PAGE_SIZE;
        ELEMENT_BYTES + key + value <= unused || is_wasteful
    }

    fn push(&mut self, element: Element, key: &[u8], value: &[u8]) {
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
        self.length += ELEMENT_BYTES + element.key + element.value;
        self.elements.push(element);
    }

    /// Removes and returns the last element of a branch, with its key.
    fn pop(&mut self) -> Option<(Element, Vec<u8>)> {
        let last = self.elements.pop()?;
        self.length -= ELEMENT_BYTES + last.key;
        Some((last, self.data.split_off(self.data.len() - last.key)))
    }

    fn clear(&mut self) {
        self.elements.clear();
        self.data.clear();
        self.length = HEADER_BYTES;
    }

    fn encode(&self, id: u64, overflow: u32, out: &mut Vec<u8>) {
        let flags = if self.leaf { LEAF } else { BRANCH };
        let count = self.elements.len();
        Header { id, flags, count: count as u16, overflow }.write(out);
        let mut data_at = HEADER_BYTES + count * ELEMENT_BYTES;
        for (index, element) in self.elements.iter().enumerate() {
            let position = (data_at - (HEADER_BYTES + index * ELEMENT_BYTES)) as u32;
            let numbers = if self.leaf {
                [element.flags, position, element.key as u32, element.value as u32]
            } else {
                let [low, high] = [element.child as u32, (element.child >> 32) as u32];
                [position, element.key as u32, low, high]
            };
            numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
            data_at += element.key + element.value;
        }
        out.extend_from_slice(&self.data);
    }
}

/// A tree that is built by appending keys in order.
#[derive(Debug)]
pub(crate) struct Tree {
    /// The current node of each level, starting with the leaf.
    levels: Vec<Node>,
    /// Whether the tree still consists of a single leaf, which has not been written yet.
    is_single_leaf: bool,
}

impl Tree {
    pub(crate) fn new() -> Self {
        Self { levels: vec![Node::new(true)], is_single_leaf: true }
    }

    /// Appends an element. Its key must be greater than all previous keys.
    pub(crate) fn put<W: Write>(
        &mut self,
        flags: u32,
        key: &[u8],
        value: &[u8],
        pages: &mut PageWriter<W>,
    ) -> io::Result<()> {
        let leaf = &self.levels[0];
        if !leaf.elements.is_empty() && !leaf.accepts(key.len(), value.len()) {
            self.spill_leaf(pages)?;
        }
        let element = Element { flags, key: key.len(), value: value.len(), child: 0 };
        let stored_value = if pages.measuring { &[][..] } else { value };
        self.levels[0].push(element, key, stored_value);
        Ok(())
    }

    /// Encodes the tree as an inline page if it fits in bbolt's limit of a quarter of a page.
    pub(crate) fn inline(&self) -> Option<Vec<u8>> {
        let leaf = &self.levels[0];
        if !self.is_single_leaf || leaf.length() > PAGE_SIZE / 4 {
            return None;
        }
        let mut bytes = Vec::with_capacity(leaf.length());
        leaf.encode(0, 0, &mut bytes);
        bytes.resize(leaf.length(), 0);
        Some(bytes)
    }

    /// Writes the remaining nodes and returns the ID of the root page.
    pub(crate) fn finish<W: Write>(mut self, pages: &mut PageWriter<W>) -> io::Result<u64> {
        let mut level = 0;
        loop {
            let node = &self.levels[level];
            let id = pages.write(node)?;
            let key = node.first_key().to_vec();
            level += 1;
            if level == self.levels.len() {
                return Ok(id);
            }
            self.put_child(level, &key, id, pages)?;
        }
    }

    fn spill_leaf<W: Write>(&mut self, pages: &mut PageWriter<W>) -> io::Result<()> {
        self.is_single_leaf = false;
        let id = pages.write(&self.levels[0])?;
        let key = self.levels[0].first_key().to_vec();
        self.levels[0].clear();
        self.put_child(1, &key, id, pages)
    }

    /// Adds a child to the branch at `level`. A full branch passes its last child on to the next branch, so that no
    /// branch ends up with a single child.
    fn put_child<W: Write>(
        &mut self,
        level: usize,
        key: &[u8],
        child: u64,
        pages: &mut PageWriter<W>,
    ) -> io::Result<()> {
        if level == self.levels.len() {
            self.levels.push(Node::new(false));
        }
        let node = &mut self.levels[level];
        if node.elements.len() > CHILDREN_MIN && !node.has_space(key.len()) {
            let (last, last_key) = node.pop().expect("a full branch node has children");
            let id = pages.write(node)?;
            let first = node.first_key().to_vec();
            node.clear();
            node.push(last, &last_key, &[]);
            self.put_child(level + 1, &first, id, pages)?;
        }
        let element = Element { flags: 0, key: key.len(), value: 0, child };
        self.levels[level].push(element, key, &[]);
        Ok(())
    }
}
