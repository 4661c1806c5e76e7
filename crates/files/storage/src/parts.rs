//! Splits a record that is larger than a page into parts that fill their pages exactly.
//!
//! ```text
//! stored record  [ 64 KiB | 64 KiB | 16 KiB | 4 KiB | rest ]
//!                 └────── table `key_parts` ───────┘  └ table `key`, with the number of parts
//! ```
//! redb rounds the page count of a row up to a power of two, so a 4.2 KB row takes 8 KiB. The parts are stored in a
//! separate table, because otherwise the remainders of two records could not share a page.
//!
//! Concatenating the parts yields a record in the format of `codec`, so the record's checksum covers the parts, their
//! order and their revision.

use etched_mvcc::Revision;
use redb::{ReadableTable, Table, TableDefinition};

use crate::codec::{self, REVISION_BYTES, SPLIT_HEAD};
use crate::pages::BLOCK;

/// The key of a part: the revision, and the number of the part.
pub(crate) type PartKey = &'static [u8; KEY_BYTES];
const KEY_BYTES: usize = REVISION_BYTES + 2;

/// The table of record parts. It is absent from files of older formats and from files that never held a large record.
pub(crate) const PARTS: TableDefinition<'static, PartKey, &[u8]> =
    TableDefinition::new("key_parts");

/// Bytes that a page with one row needs in addition to its key and value.
const PAGE_HEAD_BYTES: usize = 8;
/// The longest value of table `key` that fits into one page.
pub(crate) const ROW_BYTES_MAX: usize = BLOCK - PAGE_HEAD_BYTES - REVISION_BYTES;
/// Page overhead of one part, in bytes.
pub(crate) const PART_HEAD_BYTES: usize = PAGE_HEAD_BYTES + KEY_BYTES;
/// Maximum size of a part, including overhead. A larger part would need a long run of free pages, which rarely exists,
/// so the file would have to grow.
const PAGES_BYTES_MAX: usize = 64 << 10;

/// The lengths of the parts of a stored record that is longer than [`ROW_BYTES_MAX`].
pub(crate) fn lengths(mut left: usize) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        if left + SPLIT_HEAD <= ROW_BYTES_MAX {
            return None;
        }
        let pages = (1 << (left + PART_HEAD_BYTES).ilog2()).clamp(BLOCK, PAGES_BYTES_MAX);
        let length = left.min(pages - PART_HEAD_BYTES);
        left -= length;
        Some(length)
    })
}

pub(crate) fn key(revision: Revision, number: u16) -> [u8; KEY_BYTES] {
    let mut key = [0; KEY_BYTES];
    key[..REVISION_BYTES].copy_from_slice(&codec::revision_bytes(revision));
    key[REVISION_BYTES..].copy_from_slice(&number.to_be_bytes());
    key
}

/// Passes the parts of `stored` to `append`, and replaces `stored` with the row for table `key`. Returns the total size
/// of the parts.
pub(crate) fn split(
    revision: Revision,
    stored: &mut Vec<u8>,
    mut append: impl FnMut(&[u8; KEY_BYTES], &[u8]) -> Result<(), redb::Error>,
) -> Result<u64, redb::Error> {
    let mut count = 0_u16;
    let mut end = 0;
    for length in lengths(stored.len()) {
        append(&key(revision, count), &stored[end..end + length])?;
        count = count.checked_add(1).expect("a record is smaller than 2 GiB");
        end += length;
    }
    codec::replace_with_split_row(stored, revision, count, end);
    assert!(stored.len() <= ROW_BYTES_MAX, "the rest of a record fits into one page");
    Ok((end + usize::from(count) * PART_HEAD_BYTES) as u64)
}

/// Replaces the contents of `joined` with the concatenated parts of a record. Returns false if a part is missing.
pub(crate) fn read(
    table: &impl ReadableTable<PartKey, &'static [u8]>,
    revision: Revision,
    count: u16,
    joined: &mut Vec<u8>,
) -> Result<bool, redb::StorageError> {
    joined.clear();
    for number in 0..count {
        let Some(part) = table.get(&key(revision, number))? else { return Ok(false) };
        // Reserve room for the remainder too, so that a single-part record needs only one allocation.
        joined.reserve(part.value().len() + ROW_BYTES_MAX);
        joined.extend_from_slice(part.value());
    }
    Ok(true)
}

/// Removes the parts of a record. Returns the number of bytes that they occupied.
pub(crate) fn remove(
    table: &mut Table<'_, PartKey, &'static [u8]>,
    revision: Revision,
    count: u16,
) -> Result<u64, redb::Error> {
    let mut bytes = 0;
    for number in 0..count {
        let old = table.remove(&key(revision, number))?;
        bytes += old.map_or(0, |old| old.value().len() + PART_HEAD_BYTES);
    }
    Ok(bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_fill_their_pages_and_remainder_fits_in_one_page() {
        for stored in (ROW_BYTES_MAX + 1..20_000).chain([65_536, 262_200, 1_500_000]) {
            let lengths: Vec<usize> = lengths(stored).collect();
            assert!(stored - lengths.iter().sum::<usize>() + SPLIT_HEAD <= ROW_BYTES_MAX);
            for pages in lengths.iter().map(|length| length + PART_HEAD_BYTES) {
                assert!(pages.next_power_of_two() - pages < 8, "{stored}: {lengths:?}");
            }
        }
    }
}
