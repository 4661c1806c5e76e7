//! Finds the changes of a few keys in the index, so that their watchers need not read the whole history.

use std::ops::{ControlFlow, Range};

use crate::index::KeyRange;
use crate::record::{Record, RecordsError, Revision};
use crate::shared::{Core, panic_missing_record};

/// The revision of a change, and the approximate size of its record.
pub type Change = (Revision, usize);

/// See [`Reader::find_changes`](crate::Reader::find_changes).
pub(crate) fn find(
    core: &Core,
    keys: KeyRange<'_>,
    revisions: Range<i64>,
    steps: &mut usize,
) -> Option<Vec<Change>> {
    let tree = core.indexed().ok()?.tree.clone();
    let mut take_step = || {
        *steps = steps.checked_sub(1)?;
        Some(())
    };
    let mut found = Vec::new();
    let walked = tree.visit_histories(keys, Revision::start_of(revisions.start), |key, changes| {
        let walk = take_step().and_then(|()| {
            changes.take_while(|entry| entry.main() < revisions.end).try_for_each(|entry| {
                found.push((entry.revision(), key.len() + entry.tail() as usize));
                take_step()
            })
        });
        walk.map_or(ControlFlow::Break(()), ControlFlow::Continue)
    });
    walked.is_continue().then_some(found)
}

/// See [`Reader::records_at`](crate::Reader::records_at).
pub(crate) fn read(
    core: &Core,
    revisions: &[Revision],
) -> Result<Vec<(Revision, Record)>, RecordsError> {
    let mut found = core.fetch_from_memory(revisions);
    // The memory table has the newest records, so the missing ones come first.
    let stored = found.iter().rposition(Option::is_none).map_or(0, |last| last + 1);
    let mut records = Vec::with_capacity(revisions.len());
    if stored > 0 {
        core.records.get_many(&revisions[..stored], &mut records)?;
    }
    records.extend(found.drain(stored..));
    let compact_revision = core.shared.read().compact_revision;
    let present = revisions.iter().zip(records).filter_map(|(revision, record)| match record {
        None if revision.main > compact_revision => panic_missing_record(*revision),
        record => Some((*revision, record?)),
    });
    Ok(present.collect())
}
