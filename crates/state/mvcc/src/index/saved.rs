//! The serialized form of the index, which lets startup read only the records written since the index was saved.
//!
//! ```text
//! index at startup = saved changes up to `through` - those removed since + the records above `through`
//! ```
//! Each block lists changes by key, then by revision. `docs/STORAGE_FORMAT.md` describes the encoding.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use prost::encoding::{decode_varint, encode_varint};
use rustc_hash::FxHashSet;

use super::entry::Entry;
use crate::record::{RecordsError, Revision, VisitPart};

/// An index saved in storage, together with the records added and removed since.
pub trait SavedIndex: Sync {
    /// Number of blocks.
    fn blocks(&self) -> u64;

    /// The block with this number, from 0.
    ///
    /// # Errors
    /// [`RecordsError`] if the disk fails or a checksum does not match.
    fn block(&self, number: u64) -> Result<Vec<u8>, RecordsError>;

    /// Returns the revisions of the records that were removed after the first block was encoded.
    ///
    /// # Errors
    /// Like [`block`](Self::block).
    fn removed(&self) -> Result<Vec<Revision>, RecordsError>;

    /// Like [`Records::scan_all`](crate::Records::scan_all), for the records that are newer than the blocks.
    ///
    /// # Errors
    /// Like [`block`](Self::block).
    fn scan_newer(&self, parts: &mut [&mut VisitPart<'_>]) -> Result<(), RecordsError>;

    /// Number of all records in storage.
    fn records(&self) -> u64;
}

pub(crate) const LEASE_BYTES: usize = size_of::<i64>();

/// Appends a change to `block`. If the change has a lease, the lease id is written as a zero placeholder.
pub(crate) fn encode_change(block: &mut Vec<u8>, last_key: &[u8], key: &[u8], entry: Entry) {
    let shared = super::keys::common_prefix_len(last_key, key);
    encode_varint(shared as u64, block);
    encode_varint((key.len() - shared) as u64, block);
    block.extend_from_slice(&key[shared..]);
    let Revision { main, sub } = entry.revision();
    for number in [main, sub, entry.version()] {
        encode_varint(number.cast_unsigned(), block);
    }
    if entry.is_live() {
        encode_varint(main.wrapping_sub(entry.created()).cast_unsigned(), block);
        encode_varint(u64::from(entry.tail()) << 1 | u64::from(entry.has_lease()), block);
    }
    if entry.has_lease() {
        block.extend_from_slice(&[0; LEASE_BYTES]);
    }
}

/// One change of a block.
struct Change<'b> {
    /// Length of the prefix shared with the previous key. `rest` holds the remaining bytes.
    shared: usize,
    rest: &'b [u8],
    entry: Entry,
    lease: i64,
}

fn decode_change<'b>(block: &mut &'b [u8]) -> Option<Change<'b>> {
    let number = |block: &mut &[u8]| decode_varint(block).ok().map(u64::cast_signed);
    let shared = usize::try_from(number(block)?).ok()?;
    let length = usize::try_from(number(block)?).ok()?;
    let rest = block.split_off(..length)?;
    let revision = Revision { main: number(block)?, sub: number(block)? };
    let version = number(block).filter(|version| *version >= 0 && revision.is_possible())?;
    if version == 0 {
        return Some(Change { shared, rest, entry: Entry::tombstone(revision), lease: 0 });
    }
    let created = revision.main.wrapping_sub(number(block)?);
    // The lowest bit is the lease flag, which the rotation moves to the position of `LEASED`.
    let tail = u32::try_from(number(block)?).ok()?.rotate_right(1);
    let entry = Entry::put(revision, created, version, tail);
    let lease = match entry.has_lease() {
        true => i64::from_le_bytes(block.split_off(..LEASE_BYTES)?.try_into().ok()?),
        false => 0,
    };
    Some(Change { shared, rest, entry, lease })
}

/// The callback of [`BlockReader::visit`]: a key, its changes, and the lease of the last one.
pub(super) type VisitKey<'a> = dyn FnMut(&[u8], &mut Vec<Entry>, i64) -> ControlFlow<()> + 'a;

/// Reads the blocks of a saved index, skipping the changes that were removed after the index was saved.
pub(super) struct BlockReader<'s> {
    saved: &'s dyn SavedIndex,
    removed: FxHashSet<Revision>,
}

impl<'s> BlockReader<'s> {
    pub(super) fn new(saved: &'s dyn SavedIndex) -> Result<Self, RecordsError> {
        Ok(Self { saved, removed: saved.removed()?.into_iter().collect() })
    }

    /// The number of the middle block, and its first key.
    pub(super) fn middle(&self) -> Result<(u64, Vec<u8>), RecordsError> {
        let number = self.saved.blocks() / 2;
        if number == self.saved.blocks() {
            return Ok((number, Vec::new()));
        }
        let block = self.saved.block(number)?;
        let first = decode_change(&mut &block[..]).ok_or_else(|| invalid(number))?;
        Ok((number, first.rest.to_vec()))
    }

    /// Calls `visit` for each key from the block `first` on, until it breaks. The first key may have more changes in
    /// earlier blocks.
    pub(super) fn visit(&self, first: u64, visit: &mut VisitKey<'_>) -> Result<(), RecordsError> {
        let mut key = Vec::new();
        let mut changes = Vec::<Entry>::new();
        let mut lease = 0;
        for number in first..self.saved.blocks() {
            let block = self.saved.block(number)?;
            let mut left = &block[..];
            while !left.is_empty() {
                let change = decode_change(&mut left).ok_or_else(|| invalid(number))?;
                let revision = change.entry.revision();
                match key.get(change.shared..).map(|rest| change.rest.cmp(rest)) {
                    Some(Ordering::Greater) => {
                        if !changes.is_empty() && visit(&key, &mut changes, lease).is_break() {
                            return Ok(());
                        }
                        changes.clear();
                        key.truncate(change.shared);
                        key.extend_from_slice(change.rest);
                    }
                    Some(Ordering::Equal)
                        if changes.last().is_none_or(|last| last.revision() < revision) => {}
                    _ => return Err(invalid(number)),
                }
                if !self.removed.contains(&revision) {
                    changes.push(change.entry);
                    lease = change.lease;
                }
            }
        }
        if !changes.is_empty() {
            let _ = visit(&key, &mut changes, lease);
        }
        Ok(())
    }
}

fn invalid(block: u64) -> RecordsError {
    RecordsError(format!("block {block} of the saved key index is not valid"))
}
