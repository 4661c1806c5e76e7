//! A bbolt bucket: key lookup and ordered iteration.

use crate::database::Database;
use crate::error::{Error, Result};
use crate::layout::{BUCKET_HEADER_BYTES, Header, u64_at};
use crate::node::Node;
use crate::source::Source;

/// Maximum tree depth. Even with only two children per page, a deeper tree would have 2^32 pages.
pub(crate) const DEPTH_MAX: usize = 32;

/// A bucket of an open file.
#[derive(Debug)]
pub struct Bucket<'d, S> {
    database: &'d Database<S>,
    root: Root,
}

#[derive(Debug)]
enum Root {
    Page(u64),
    /// A small bucket, stored as a page inside its parent's value.
    Inline {
        page: u64,
        bytes: Vec<u8>,
    },
}

/// One element of a bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'e> {
    /// The key, or the name of a bucket.
    pub key: &'e [u8],
    /// The value, or the encoded nested bucket.
    pub value: &'e [u8],
    /// Whether it is a bucket.
    pub is_bucket: bool,
}

impl<S: Source> Database<S> {
    /// Returns the root bucket, which contains the top-level buckets.
    pub const fn root(&self) -> Bucket<'_, S> {
        Bucket::from_root_page(self, self.meta().root)
    }
}

impl<'d, S: Source> Bucket<'d, S> {
    pub(crate) const fn from_root_page(database: &'d Database<S>, root: u64) -> Self {
        Self { database, root: Root::Page(root) }
    }

    /// Opens the nested bucket encoded in `value`, an element of page `page`.
    pub(crate) fn nested(database: &'d Database<S>, page: u64, value: &[u8]) -> Result<Self> {
        let root = u64_at(value, 0);
        if root != 0 {
            return Ok(Self::from_root_page(database, root));
        }
        let bytes = value.get(BUCKET_HEADER_BYTES..).unwrap_or_default().to_vec();
        if Header::read(&bytes).overflow != 0 {
            return Err(Error::damaged(page, "a bucket in a value runs over"));
        }
        Ok(Self { database, root: Root::Inline { page, bytes } })
    }

    /// All elements in the order of their keys.
    ///
    /// # Errors
    /// [`Error::Damaged`] if one of the first pages is corrupt, [`Error::Io`].
    pub fn entries(&self) -> Result<Entries<'d, S>> {
        let pages_left = self.database.meta().pages;
        let mut entries = Entries { database: self.database, path: Vec::new(), pages_left };
        entries.push(self.root()?, None)?;
        Ok(entries)
    }

    /// The value of a key.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let found = self.find(key)?;
        Ok(found
            .filter(|(node, at)| !node.is_bucket(*at))
            .map(|(node, at)| node.value(at).to_vec()))
    }

    /// Returns the nested bucket with this name.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Self>> {
        let found = self.find(name)?.filter(|(node, at)| node.is_bucket(*at));
        found.map(|(node, at)| Self::nested(self.database, node.page(), node.value(at))).transpose()
    }

    fn root(&self) -> Result<Node> {
        match &self.root {
            Root::Page(id) => Ok(self.database.node(*id)?.0),
            Root::Inline { page, bytes } => {
                let node = Node::new(*page, bytes.clone())?;
                if !node.is_leaf() {
                    return Err(Error::damaged(*page, "a bucket in a value is no leaf"));
                }
                Ok(node)
            }
        }
    }

    pub(crate) const fn root_page(&self) -> Option<u64> {
        match self.root {
            Root::Page(id) => Some(id),
            Root::Inline { .. } => None,
        }
    }

    fn find(&self, key: &[u8]) -> Result<Option<(Node, usize)>> {
        let mut node = self.root()?;
        node.check_order(None, None)?;
        let mut depth = 0;
        while !node.is_leaf() {
            depth += 1;
            check_inner(&node, depth)?;
            let at = node.last_at_or_below(key);
            let child = self.database.node(node.child(at))?.0;
            let upper = (at + 1 < node.count()).then(|| node.key(at + 1));
            child.check_order(Some(node.key(at)), upper)?;
            node = child;
        }
        let at = node.last_at_or_below(key);
        Ok((at < node.count() && node.key(at) == key).then_some((node, at)))
    }
}

/// Checks that a node is not empty and not too deep in the tree. The check of the key order detects neither problem.
pub(crate) fn check_inner(node: &Node, depth: usize) -> Result<()> {
    if depth > DEPTH_MAX {
        return Err(Error::damaged(node.page(), "lies too deep"));
    }
    if node.count() == 0 {
        return Err(Error::damaged(node.page(), "is empty"));
    }
    Ok(())
}

/// A cursor over a bucket. It holds only the pages on the path to its position.
///
/// It must not be used after an error.
#[derive(Debug)]
pub struct Entries<'d, S> {
    database: &'d Database<S>,
    path: Vec<CursorFrame>,
    /// Number of pages that the cursor may still read. Without this limit, overlapping overflow pages would be reread
    /// repeatedly, and a small corrupt file could take almost forever.
    pages_left: u64,
}

#[derive(Debug)]
struct CursorFrame {
    node: Node,
    /// Number of this node's elements that the cursor has visited.
    visited: usize,
    /// The exclusive upper bound of the keys in this page.
    upper: Option<Vec<u8>>,
}

impl<'d, S: Source> Entries<'d, S> {
    /// The next element; none at the end.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Io`].
    #[allow(clippy::should_implement_trait, reason = "an entry lives in the page of the walk")]
    pub fn next(&mut self) -> Result<Option<Entry<'_>>> {
        while let Some(step) = self.path.last_mut() {
            if step.visited == step.node.count() {
                self.path.pop();
                continue;
            }
            let at = step.visited;
            step.visited += 1;
            if step.node.is_leaf() {
                let node = &self.path.last().expect("the cursor's path is not empty").node;
                let key = node.key(at);
                let value = node.value(at);
                return Ok(Some(Entry { key, value, is_bucket: node.is_bucket(at) }));
            }
            let next = step.visited < step.node.count();
            let upper =
                if next { Some(step.node.key(step.visited).to_vec()) } else { step.upper.clone() };
            let lower = step.node.key(at).to_vec();
            let id = step.node.child(at);
            let (child, pages) = self.database.node(id)?;
            self.pages_left = self.pages_left.checked_sub(pages).ok_or_else(|| {
                Error::damaged(id, "belongs to a bucket with more pages than there are")
            })?;
            child.check_order(Some(&lower), upper.as_deref())?;
            self.push(child, upper)?;
        }
        Ok(None)
    }

    /// Returns the bucket for the element last returned by [`next`](Self::next), or `None` if that was a plain value.
    ///
    /// # Errors
    /// [`Error::Damaged`].
    pub fn bucket(&self) -> Result<Option<Bucket<'d, S>>> {
        let Some(CursorFrame { node, visited, .. }) = self.path.last() else { return Ok(None) };
        match visited.checked_sub(1).filter(|at| node.is_bucket(*at)) {
            Some(at) => Bucket::nested(self.database, node.page(), node.value(at)).map(Some),
            None => Ok(None),
        }
    }

    fn push(&mut self, node: Node, upper: Option<Vec<u8>>) -> Result<()> {
        if self.path.is_empty() {
            node.check_order(None, None)?;
        }
        // Only the root page of an empty bucket may be empty.
        if !(node.is_leaf() && self.path.is_empty()) {
            check_inner(&node, self.path.len())?;
        }
        self.path.push(CursorFrame { node, visited: 0, upper });
        Ok(())
    }
}
