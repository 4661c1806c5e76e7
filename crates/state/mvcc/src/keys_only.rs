//! Looks up the lease ids for a `keys_only` range. etcd includes them up to 3.6, and its clients rely on that.
//!
//! The index stores only whether a key has a lease. The records of leased keys are therefore read one at a time,
//! without keeping their values in memory. Keys without a lease need no read.

use crate::error::Error;
use crate::index::Entry;
use crate::kv::Kv;
use crate::record::Revision;
use crate::shared::Core;

/// Maximum encoded size of the `lease` field: a tag and a negative id.
pub(crate) const LEASE_FIELD_MAX: usize = 11;

/// Returns the lease ids of the entries that have a lease, in order. The caller must hold a pin or be the writer.
pub(crate) fn leases(core: &Core, entries: impl Iterator<Item = Entry>) -> Result<Vec<i64>, Error> {
    let leased = entries.filter(|entry| entry.has_lease());
    let mut sorted: Vec<(Revision, usize)> = leased.map(Entry::revision).zip(0..).collect();
    sorted.sort_unstable();
    let (revisions, positions): (Vec<Revision>, Vec<usize>) = sorted.into_iter().unzip();
    let mut leases = vec![0; positions.len()];
    core.visit(&revisions, &mut |nth, record| {
        leases[positions[nth]] = Kv::from_record(revisions[nth], record)?.lease;
        Ok(())
    })?;
    Ok(leases)
}

/// Returns a `Kv` with only the lease set. Appending its encoding to an encoded `KeyValue` adds the `lease` field.
pub(crate) fn lease_field(lease: i64) -> Kv<'static> {
    Kv { lease, ..Kv::default() }
}
