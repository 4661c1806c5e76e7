//! Verifies, when a file is opened, the pages that no other check covers.
//!
//! ```text
//! header ──> tree of our tables ──> each table: branches only        (a leaf is verified when it is read)
//!        └─> tree of redb's tables ──> each table: all pages         (free pages, pages to be freed)
//! ```
//! redb stores the checksum of each page in its parent, but compares them only in a repair, which reads the whole file
//! three times. With a damaged list of free pages, a later commit would overwrite live records. With a damaged branch, a
//! look-up would miss records that a full scan finds. So this module reads redb's file format 3 by itself. It reads
//! about a hundredth of a large file.
//!
//! Invariant: a page is followed only after its checksum has matched. So the walk ends, whatever the file contains.

use std::cell::{Cell, RefCell};
use std::io;

use redb::StorageBackend;
use twox_hash::XxHash3_128;

/// Bytes of the smallest page.
pub(crate) const BLOCK: usize = 4096;

/// Places in the header: its flags, the two numbers that give the size of a region, and the two commits.
const FLAGS: usize = 9;
const REGION_HEAD_PAGES: usize = 16;
const REGION_DATA_PAGES: usize = 20;
const COMMITS: [usize; 2] = [64, 192];
/// Flags: the second commit is the last one; the last one was synced before the header named it.
const SECOND_COMMIT: u8 = 1;
const TWO_PHASES: u8 = 4;
/// Places in a commit: whether a tree has a root, and that root.
const OUR_TABLES: (usize, usize) = (1, 8);
const REDBS_TABLES: (usize, usize) = (2, 40);
/// Places in the description of a table: whether it has a root, and that root; the widths of its keys and values.
const TABLE_ROOT: (usize, usize) = (9, 10);
const KEY_WIDTH: usize = 42;
const VALUE_WIDTH: usize = 47;

/// The first byte of a page.
const LEAF: u8 = 1;
const BRANCH: u8 = 2;

/// Verifies the trees of the last commit. `allocator` adds redb's own tables, which matter only for writing.
/// Returns the bytes of the pages of these trees, or 0 if the last commit is no checkpoint. Passes the first block and
/// the checksum of each page to `found`.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] for a damaged page; the errors of `file`.
pub(crate) fn verify(
    file: &dyn StorageBackend,
    allocator: bool,
    found: &mut dyn FnMut(u64, PageSum),
) -> io::Result<u64> {
    let (mut header, length) = ([0; BLOCK], file.len()?);
    if length >= BLOCK as u64 {
        file.read(0, &mut header)?;
    }
    if header[FLAGS] & TWO_PHASES == 0 {
        // redb refuses such a file, or verifies all of it and makes new lists of free pages.
        return Ok(0);
    }
    let count = |at| number::<4>(&header, at).expect("it is in the header") as u64;
    let (head_pages, data_pages) = (count(REGION_HEAD_PAGES), count(REGION_DATA_PAGES));
    let trees = Trees {
        file,
        length,
        head_pages,
        data_pages,
        bytes: Cell::new(0),
        found: RefCell::new(found),
    };
    let commit = &header[COMMITS[usize::from(header[FLAGS] & SECOND_COMMIT)]..];
    trees.tables(root(commit, OUR_TABLES), Leaves::First(None))?;
    if allocator {
        trees.tables(root(commit, REDBS_TABLES), Leaves::All)?;
    }
    Ok(trees.bytes.get())
}

/// A page as its parent names it.
#[derive(Clone, Copy)]
struct Child {
    page: u64,
    checksum: u128,
}

impl Child {
    const fn order(self) -> u8 {
        (self.page >> 59) as u8
    }
}

/// The widths of the keys and values of a table, if they are fixed.
#[derive(Clone, Copy, Default)]
struct Widths {
    key: Option<usize>,
    value: Option<usize>,
}

/// What is needed to verify a page later.
#[derive(Clone, Copy)]
pub(crate) struct PageSum {
    /// The lowest bits of redb's checksum.
    checksum: u32,
    /// The page has two to the power of this many blocks.
    order: u8,
    widths: Widths,
}

impl PageSum {
    /// A byte for a width that is not fixed.
    const VARIES: u8 = u8::MAX;

    /// None if a width does not fit into a byte. That is so in no table of ours.
    fn of(child: Child, widths: Widths) -> Option<Self> {
        let fits = widths.key.max(widths.value) < Some(Self::VARIES.into());
        fits.then_some(Self { checksum: child.checksum as u32, order: child.order(), widths })
    }

    pub(crate) const fn bytes(self) -> usize {
        BLOCK << self.order
    }

    pub(crate) fn matches(self, page: &[u8]) -> bool {
        checksum(page, self.widths).is_some_and(|found| found as u32 == self.checksum)
    }

    /// The same as one number, whose highest bit is set.
    pub(crate) fn pack(self) -> u64 {
        let byte = |width: Option<usize>| width.map_or(Self::VARIES, |width| width as u8);
        let (key, value) = (byte(self.widths.key), byte(self.widths.value));
        let head = u32::from_be_bytes([0x80, self.order, key, value]);
        u64::from(head) << 32 | u64::from(self.checksum)
    }

    pub(crate) fn unpack(packed: u64) -> Option<Self> {
        let [0x80, order, key, value, ..] = packed.to_be_bytes() else { return None };
        let width = |byte: u8| (byte != Self::VARIES).then_some(byte.into());
        let widths = Widths { key: width(key), value: width(value) };
        Some(Self { checksum: packed as u32, order, widths })
    }
}

/// Which leaves of a tree are read.
#[derive(Clone, Copy)]
enum Leaves {
    All,
    /// Only the first one, to learn the depth that all of them have.
    First(Option<usize>),
}

struct Trees<'f> {
    file: &'f dyn StorageBackend,
    length: u64,
    /// Pages of a region: before its data, and of its data.
    head_pages: u64,
    data_pages: u64,
    /// Bytes of the pages so far, with the leaves that were not read.
    bytes: Cell<u64>,
    found: RefCell<&'f mut dyn FnMut(u64, PageSum)>,
}

impl Trees<'_> {
    /// Verifies a tree of tables, and each table in it.
    fn tables(&self, tree: Option<Child>, leaves: Leaves) -> io::Result<()> {
        let Some(tree) = tree else { return Ok(()) };
        self.walk(tree, 0, Widths::default(), &mut Leaves::All, &mut |leaf| {
            for (name, table) in rows(leaf) {
                let Some(root) = root(table, TABLE_ROOT) else { continue };
                let width = |at| flagged(table, at).then(|| number::<4>(table, at + 1)).flatten();
                let widths = Widths { key: width(KEY_WIDTH), value: width(VALUE_WIDTH) };
                let walked = self.walk(root, 0, widths, &mut { leaves }, &mut |_| Ok(()));
                // The store is whole without its saved index. `found` has the damaged page, so a read of it fails.
                if name != crate::saved_index::TABLE.as_bytes() {
                    walked?;
                }
            }
            Ok(())
        })
    }

    fn walk(
        &self,
        child: Child,
        depth: usize,
        widths: Widths,
        leaves: &mut Leaves,
        visit: &mut dyn FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let (offset, bytes) = self.locate(child)?;
        self.bytes.set(self.bytes.get().saturating_add(bytes));
        if let Some(sum) = PageSum::of(child, widths) {
            self.found.borrow_mut()(offset / BLOCK as u64, sum);
        }
        if matches!(*leaves, Leaves::First(Some(known)) if known == depth) {
            return Ok(());
        }
        let mut page = vec![0; bytes as usize];
        self.file.read(offset, &mut page)?;
        if checksum(&page, widths) != Some(child.checksum) {
            return Err(damaged(offset));
        }
        if page[0] == BRANCH {
            return children(&page)
                .try_for_each(|child| self.walk(child, depth + 1, widths, leaves, visit));
        }
        if let Leaves::First(known) = leaves {
            *known = Some(depth);
        }
        visit(&page)
    }

    /// The offset and the length of a page.
    fn locate(&self, child: Child) -> io::Result<(u64, u64)> {
        const MASK: u64 = (1 << 20) - 1;
        let (order, region) = (child.order(), child.page >> 20 & MASK);
        let first = region * (self.head_pages + self.data_pages) + self.head_pages;
        let block = 1 + first + ((child.page & MASK >> order) << order);
        let (offset, bytes) = (block.saturating_mul(BLOCK as u64), (BLOCK as u64) << order);
        if offset.saturating_add(bytes) > self.length {
            Err(damaged(offset))
        } else {
            Ok((offset, bytes))
        }
    }
}

fn damaged(offset: u64) -> io::Error {
    let what = format!("the page at offset {offset} does not match redb's checksum");
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// redb's checksum of a page. None if it is no valid page.
fn checksum(page: &[u8], widths: Widths) -> Option<u128> {
    page.get(..used_bytes(page, widths)?).map(XxHash3_128::oneshot)
}

/// A little-endian number of at most four bytes.
fn number<const BYTES: usize>(bytes: &[u8], at: usize) -> Option<usize> {
    let digits = bytes.get(at..at + BYTES)?.iter().rev();
    Some(digits.fold(0, |number, digit| number << 8 | usize::from(*digit)))
}

fn flagged(bytes: &[u8], at: usize) -> bool {
    bytes.get(at).is_some_and(|flag| *flag != 0)
}

fn child(bytes: &[u8], page: usize, checksum: usize) -> Option<Child> {
    Some(Child {
        page: u64::from_le_bytes(*bytes.get(page..)?.first_chunk()?),
        checksum: u128::from_le_bytes(*bytes.get(checksum..)?.first_chunk()?),
    })
}

fn root(bytes: &[u8], (flag, at): (usize, usize)) -> Option<Child> {
    flagged(bytes, flag).then(|| child(bytes, at, at + 8)).flatten()
}

/// The number of keys in a page.
fn keys(page: &[u8]) -> usize {
    number::<2>(page, 2).unwrap_or(0)
}

/// A branch has 8 bytes of head, the checksums of its children, and then their numbers.
fn children(branch: &[u8]) -> impl Iterator<Item = Child> {
    let count = keys(branch) + 1;
    (0..count).filter_map(move |nth| child(branch, 8 + 16 * count + 8 * nth, 8 + 16 * nth))
}

/// The keys and values of a leaf without fixed widths. It has 4 bytes of head, the ends of its keys, and the ends of its
/// values.
fn rows(leaf: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let count = keys(leaf);
    let field = move |nth: usize| {
        let start = if nth == 0 { 4 + 8 * count } else { number::<4>(leaf, 4 * nth)? };
        leaf.get(start..number::<4>(leaf, 4 + 4 * nth)?)
    };
    (0..count).filter_map(move |nth| field(nth).zip(field(count + nth)))
}

/// The bytes of a page that its checksum covers: up to the last key of a branch, or the last value of a leaf. The ends of
/// keys and values are listed unless they have a fixed width.
fn used_bytes(page: &[u8], widths: Widths) -> Option<usize> {
    let count = keys(page);
    let last = count.checked_sub(1)?;
    let list = |width: Option<usize>| if width.is_some() { 0 } else { 4 * count };
    let end = |list_at: usize, start: usize, width: Option<usize>| match width {
        Some(width) => Some(start + width * count),
        None => number::<4>(page, list_at + 4 * last),
    };
    match page[0] {
        BRANCH => {
            let head = 8 + 24 * (count + 1);
            end(head, head, widths.key)
        }
        LEAF => {
            let keys_end = end(4, 4 + list(widths.key) + list(widths.value), widths.key)?;
            end(4 + list(widths.key), keys_end, widths.value)
        }
        _ => None,
    }
}
