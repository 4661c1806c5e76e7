//! Applies a range of etcd's log to a database, in batches as a member does, and counts the entries of each kind.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use etched_apply::applier::Applier;
use etched_apply::entry::{plaintext_password, with_decoded};
use etched_apply::fatal::Fatal;
use etched_apply::raft_request::{DecodedEntry, Request};
use etched_consensus::{Entry, EntryKind};
use etched_datadir::progress::Progress;
use etched_storage::{Applied, Durability, Storage};
use etched_wal::disk::RealDisk;

use crate::error::{BAD_COPY, BAD_WORK, Inconclusive, context};

/// A batch is written once its records reach this many bytes, or after `BATCH_ENTRIES` entries.
const BATCH_BYTES: usize = 8 << 20;
const BATCH_ENTRIES: u64 = 10_000;
/// Number of keys processed in one compaction step.
const SWEEP_KEYS: usize = 100_000;

const CANNOT_APPLY: &str = "an etched member would exit";

/// The WAL of the copied data directory.
pub(super) struct Log<'p> {
    pub(super) dir: &'p Path,
    /// The consistent index of the copy's database.
    pub(super) database_index: u64,
    /// Whether etcd 3.4 wrote the WAL.
    pub(super) is_etcd_3_4: bool,
}

/// Applies the entries from `first` to `last`, and returns how many there were of each kind.
pub(super) fn run(
    mut applier: Applier,
    storage: &Storage,
    log: &Log<'_>,
    (first, last): (u64, u64),
    progress: &Progress,
) -> Result<BTreeMap<&'static str, u64>, Inconclusive> {
    let mut kinds = BTreeMap::new();
    let mut result = Ok(());
    let mut apply_entry = |entry: Entry| {
        let Entry { index, term, .. } = &entry;
        let before = applier.revision();
        let kind = apply(&mut applier, &entry, log.is_etcd_3_4).map_err(context(CANNOT_APPLY))?;
        *kinds.entry(kind).or_default() += 1;
        if *index > log.database_index && applier.revision() != before {
            let reason = "the database in the copy is behind its WAL: stop etcd 3.4 before you copy its directory";
            return Err(Inconclusive(reason.to_owned()));
        }
        progress.set(index - first + 1, last - first + 1);
        let is_full = applier.memory_bytes() >= BATCH_BYTES || index.is_multiple_of(BATCH_ENTRIES);
        if is_full || applier.is_sweeping() || *index == last {
            write(&mut applier, storage, Applied { index: *index, term: *term })?;
        }
        Ok(())
    };
    let next = etched_wal::stream(&RealDisk, log.dir, first..=last, &mut |entry| {
        result = apply_entry(entry);
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    result?;
    match next.map_err(context(BAD_COPY))? {
        next if next > last => Ok(kinds),
        next => Err(Inconclusive(format!(
            "the log of the copy has a gap: it does not have all entries from {next} to {last}. etcd removes old entries, so \
             make the copy sooner after the snapshot"
        ))),
    }
}

/// Commits the applier's changes to `storage`, and runs any pending compaction to completion.
fn write(applier: &mut Applier, storage: &Storage, at: Applied) -> Result<(), Inconclusive> {
    // Discard the hash jobs, or a compaction would wait for them.
    drop(applier.take_hash_jobs());
    loop {
        let commit = applier.finish_batch(at).map_err(context(CANNOT_APPLY))?.commit;
        storage.commit(&commit, Durability::Checkpoint).map_err(context(BAD_WORK))?;
        if let Some((newest, _)) = commit.records.last() {
            drop(applier.evict_flushed(*newest));
        }
        if !applier.is_sweeping() || applier.sweep(SWEEP_KEYS).is_none() {
            return Ok(());
        }
    }
}

/// Applies an entry, and returns its kind.
fn apply(applier: &mut Applier, entry: &Entry, is_etcd_3_4: bool) -> Result<&'static str, Fatal> {
    if entry.kind != EntryKind::Normal {
        return crate::replay::apply(applier, entry).map(|()| "members");
    }
    with_decoded(entry, |decoded| {
        let Some(DecodedEntry { request: Some(mut request), caller, .. }) = decoded else {
            return Ok("empty");
        };
        // etcd 3.4 hashes the password with a random salt, so passwords are not compared.
        if is_etcd_3_4 && let Some(password) = plaintext_password(&mut request) {
            password.clear();
        }
        let kind = match request {
            Request::Put(_) => "put",
            Request::DeleteRange(_) => "delete",
            Request::Txn(_) => "transaction",
            Request::Compaction(_) => "compaction",
            Request::LeaseGrant(_) | Request::LeaseRevoke(_) | Request::LeaseCheckpoint(_) => {
                "lease"
            }
            Request::Alarm(_) => "alarm",
            Request::Auth(_) => "auth",
            Request::ClusterMemberAttrSet(_) => "members",
            Request::ClusterVersionSet(_) | Request::DowngradeInfoSet(_) => "version",
        };
        applier.replay(entry.index, &caller, request).map(|_| kind)
    })
}
