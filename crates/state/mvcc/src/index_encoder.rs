//! Encodes the index into blocks for saving.
//!
//! Each block is encoded from the current tree, so no old tree is kept in memory. Storage logs every removal, starting
//! before the first block, so startup never loads a change whose record is gone. A change can be missing only if a
//! compaction pruned it from the tree but not yet from storage. Startup detects that by comparing counts, and then
//! reads all records.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::error::Error;
use crate::index::{LEASE_BYTES, encode_change};
use crate::kv::Kv;
use crate::record::Revision;
use crate::shared::Core;

/// Produces the blocks of a [`SavedIndex`](crate::SavedIndex) in order.
#[derive(Debug)]
pub struct IndexEncoder {
    core: Arc<Core>,
    through: Revision,
    /// The key and the revision at which the next block begins. None after the last block.
    next: Option<(Vec<u8>, Revision)>,
}

impl IndexEncoder {
    pub(crate) fn new(core: Arc<Core>, through: Revision) -> Self {
        Self { core, through, next: Some(Default::default()) }
    }

    /// Returns the next block, or `None` after the last block. A block has at most `bytes_max` bytes, unless it
    /// contains only one change.
    ///
    /// # Errors
    /// [`Error::Records`] if reading the lease ids from storage fails.
    pub fn next_block(&mut self, bytes_max: usize) -> Result<Option<Vec<u8>>, Error> {
        let Some((key, from)) = self.next.take() else { return Ok(None) };
        let tree = self.core.shared.read().tree.clone();
        let mut block = Vec::with_capacity(bytes_max);
        // The changes whose lease id must be filled in, each with its end offset in the block.
        let mut leased: Vec<(Revision, usize)> = Vec::new();
        let mut last_key: &[u8] = &[];
        tree.visit_changes(&key, from, |key, entry| {
            if entry.revision() > self.through {
                return ControlFlow::Continue(());
            }
            let start = block.len();
            encode_change(&mut block, last_key, key, entry);
            if block.len() > bytes_max && start > 0 {
                block.truncate(start);
                self.next = Some((key.to_vec(), entry.revision()));
                return ControlFlow::Break(());
            }
            // Only the newest change of a key attaches it to a lease.
            leased.pop_if(|(_, end)| *end == start && key == last_key);
            if entry.has_lease() {
                leased.push((entry.revision(), block.len()));
            }
            last_key = key;
            ControlFlow::Continue(())
        });
        drop(tree);
        self.put_leases(&mut block, leased)?;
        Ok(Some(block).filter(|block| !block.is_empty()))
    }

    /// Fills in the lease ids. They are read from the records, because the lessor may be ahead of storage. A missing
    /// record has been removed, so startup will skip its change.
    fn put_leases(
        &self,
        block: &mut [u8],
        mut leased: Vec<(Revision, usize)>,
    ) -> Result<(), Error> {
        leased.sort_unstable();
        let revisions: Vec<Revision> = leased.iter().map(|(revision, _)| *revision).collect();
        let mut damage = None;
        self.core.records.visit_sorted(&revisions, &mut |nth, record| {
            let (revision, end) = leased[nth];
            match Kv::from_record(revision, record) {
                Ok(kv) => block[end - LEASE_BYTES..end].copy_from_slice(&kv.lease.to_le_bytes()),
                Err(error) => damage = Some(error),
            }
        })?;
        damage.map_or(Ok(()), |error| Err(error.into()))
    }
}
