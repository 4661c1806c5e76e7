//! Evaluates a transaction's compares against the state before the transaction.

use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::slice::Chunks;

use etched_proto::etcdserverpb::Compare;
use etched_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use parking_lot::Mutex;

use crate::error::Error;
use crate::index::{Entry, KeyRange};
use crate::kv::Kv;
use crate::limit;
use crate::parallel::map_pair;
use crate::record::Revision;
use crate::shared::{Core, Snapshot};

/// Number of records per read batch. No further batch is read once the compare is known to be false.
const BATCH: usize = limit(256, 2);
/// With at least this many bytes of records, a second thread saves much more time than it takes to start.
const TWO_THREADS_BYTES_MIN: usize = limit(4 << 20, 64);

/// How many threads may read the records of a compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Threads {
    /// Used by reads, which must leave the remaining cores to other callers.
    One,
    /// Used by writes, because a write blocks all later writes.
    Two,
}

/// Returns whether the compare is true for every key in its range. If the range is empty, the compare is evaluated
/// against a key whose fields are all 0.
///
/// A compare of the value is always false for a key that does not exist. Otherwise a missing key would equal an empty
/// value.
pub(crate) fn evaluate(
    core: &Core,
    snapshot: &Snapshot,
    compare: &Compare,
    threads: Threads,
) -> Result<bool, Error> {
    let keys = KeyRange::new(&compare.key, &compare.range_end);
    if reads_records(compare) {
        return evaluate_records(core, snapshot, keys, compare, threads);
    }
    let mut any = false;
    let mut all = true;
    snapshot.tree.visit(keys, snapshot.current, |_, entry| {
        any = true;
        all = evaluate_kv(compare, &kv_from_entry(entry));
        if all { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    Ok(if any { all } else { evaluate_kv(compare, &Kv::default()) })
}

/// Whether the compare must read records, because the index does not hold the compared field.
pub(crate) fn reads_records(compare: &Compare) -> bool {
    [CompareTarget::Value as i32, CompareTarget::Lease as i32].contains(&compare.target)
}

fn evaluate_records(
    core: &Core,
    snapshot: &Snapshot,
    keys: KeyRange<'_>,
    compare: &Compare,
    threads: Threads,
) -> Result<bool, Error> {
    let mut revisions = Vec::new();
    let mut bytes = 0;
    snapshot.tree.visit(keys, snapshot.current, |key, entry| {
        bytes += key.len() + entry.tail() as usize;
        revisions.push(entry.revision());
        ControlFlow::Continue(())
    });
    if revisions.is_empty() {
        let is_value = compare.target == CompareTarget::Value as i32;
        return Ok(!is_value && evaluate_kv(compare, &Kv::default()));
    }
    revisions.sort_unstable();
    let batches = Mutex::new(revisions.chunks(BATCH));
    let read = || evaluate_batches(core, &batches, compare);
    if threads == Threads::One || bytes < TWO_THREADS_BYTES_MIN || revisions.len() <= BATCH {
        return read();
    }
    let [first, second] = map_pair(&*core.records, [(); 2], |()| read());
    Ok(first? & second?)
}

/// Evaluates batches until none is left. Discards the remaining batches if the compare is false or a read fails.
fn evaluate_batches(
    core: &Core,
    batches: &Mutex<Chunks<'_, Revision>>,
    compare: &Compare,
) -> Result<bool, Error> {
    for batch in std::iter::from_fn(|| batches.lock().next()) {
        let mut all = true;
        let read = core.visit(batch, &mut |nth, bytes| {
            all &= evaluate_kv(compare, &Kv::from_record(batch[nth], bytes)?);
            Ok(())
        });
        if read.is_err() || !all {
            *batches.lock() = [].chunks(BATCH);
            return read.map(|()| false);
        }
    }
    Ok(true)
}

fn kv_from_entry(entry: Entry) -> Kv<'static> {
    Kv {
        create_revision: entry.created(),
        mod_revision: entry.main(),
        version: entry.version(),
        ..Kv::default()
    }
}

/// Evaluates the compare for one key. An operand whose type does not match the target is treated as 0 or empty. An
/// unknown target compares as equal, and an unknown operator evaluates to true.
fn evaluate_kv(compare: &Compare, kv: &Kv<'_>) -> bool {
    let operand = compare.target_union.as_ref();
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => kv.version.cmp(&match operand {
            Some(TargetUnion::Version(version)) => *version,
            _ => 0,
        }),
        Ok(CompareTarget::Create) => kv.create_revision.cmp(&match operand {
            Some(TargetUnion::CreateRevision(revision)) => *revision,
            _ => 0,
        }),
        Ok(CompareTarget::Mod) => kv.mod_revision.cmp(&match operand {
            Some(TargetUnion::ModRevision(revision)) => *revision,
            _ => 0,
        }),
        Ok(CompareTarget::Value) => kv.value.cmp(match operand {
            Some(TargetUnion::Value(value)) => value,
            _ => &[],
        }),
        Ok(CompareTarget::Lease) => kv.lease.cmp(&match operand {
            Some(TargetUnion::Lease(lease)) => *lease,
            _ => 0,
        }),
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}
