//! Computes record sizes from the index, so that a snapshot can be laid out without reading the whole store.

use std::ops::ControlFlow;

use crate::range::key_only;
use crate::record::Revision;
use crate::shared::Core;

/// At most this many records are read from storage at a time.
const BATCH: usize = crate::limit(4096, 2);

/// The revision, kind and size of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSize {
    /// The revision of the record.
    pub revision: Revision,
    /// Whether it is a deletion.
    pub tombstone: bool,
    /// The length of its bytes.
    pub bytes: u32,
}

/// See [`Reader::record_sizes`](crate::Reader::record_sizes).
pub(crate) fn from_index(core: &Core, through: Revision, count: usize) -> Option<Vec<RecordSize>> {
    let tree = core.shared.read().tree.clone();
    let mut sizes = Vec::with_capacity(count);
    tree.visit_changes(&[], Revision::default(), |key, entry| {
        let revision = entry.revision();
        let tombstone = !entry.is_live();
        // The index stores no size for a tombstone, or for the empty record that a restore writes to bump the revision.
        let is_known = !tombstone && !key.is_empty();
        let bytes =
            if is_known { key_only(key, entry).encoded_len() as u32 + entry.tail() } else { 0 };
        if revision <= through {
            sizes.push(RecordSize { revision, tombstone, bytes });
        }
        ControlFlow::Continue(())
    });
    drop(tree);
    // A record is always removed from the index before storage, so equal counts imply equal sets of records.
    if sizes.len() != count {
        return None;
    }
    sizes.sort_unstable_by_key(|size| size.revision);
    let is_complete = sizes.chunks_mut(BATCH).all(|batch| read_unknown(core, batch));
    is_complete.then_some(sizes)
}

/// Reads the sizes that are still unknown (0) from storage. Returns false if a record is corrupt or has since been
/// removed.
fn read_unknown(core: &Core, sizes: &mut [RecordSize]) -> bool {
    let mut unknown: Vec<_> = sizes.iter_mut().filter(|size| size.bytes == 0).collect();
    let revisions: Vec<_> = unknown.iter().map(|size| size.revision).collect();
    let mut found = 0;
    let read = core.records.visit_sorted(&revisions, &mut |nth, record| {
        unknown[nth].bytes = record.len() as u32;
        found += 1;
    });
    read.is_ok() && found == revisions.len()
}
