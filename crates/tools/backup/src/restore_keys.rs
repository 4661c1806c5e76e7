//! Restores a range of keys in a running cluster to their values at an earlier revision.
//!
//! ```text
//! cluster ──pages at one revision──┐
//! View ────rows in the same range──┴──> differences ──> the caller, which displays them
//!                                            └──> transactions, if the plan applies them
//! ```
//! A transaction has no effect if any of its keys was modified after the revision that was read. Repeating the call
//! then finds the remaining differences. Restored keys get new revisions.
//!
//! A transaction that the cluster rejects as too large is split. A value that is too large for any transaction
//! stops the restore, unless the plan allows it. Its comparison and its put are then separate requests, so a concurrent
//! write between these requests is overwritten.
//!
//! Keys are reattached to their leases. An expired lease is granted again with its original ID and TTL, so the key
//! expires unless a client renews the lease.

use std::collections::BTreeSet;

use etched_client::ClientConfig;

use crate::difference::{Difference, differences};
use crate::error::Error;
use crate::follow::{Cluster, ClusterError, Session, TxnOutcome};
use crate::restore::UNKNOWN_TTL;
use crate::view::View;

/// Maximum number of changes per transaction, which is etcd's default for `--max-txn-ops`.
const CHANGES_MAX: usize = 128;
/// Maximum bytes of keys and values per transaction. etcd accepts requests of 1.5 MiB by default. A larger value gets a
/// separate transaction.
const BYTES_MAX: usize = 1 << 20;

/// Options for restoring keys into a running cluster.
#[derive(Debug, Clone, Copy, Default)]
pub struct KeysPlan {
    /// The cluster revision to compare the backup with, or `None` for the current revision.
    pub preview_revision: Option<i64>,
    /// Whether to write the keys, instead of only reporting the differences.
    pub apply: bool,
    /// Whether to write a value that is too large for a transaction.
    pub allows_large_values: bool,
}

/// The result of restoring keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeysRestored {
    /// The revision of the cluster with which the backup was compared.
    pub revision: i64,
    /// Number of selected keys that differ. All of them were written if the plan has `apply` set.
    pub keys: usize,
    /// Number of keys that differ but were not selected.
    pub skipped: usize,
    /// Whether the range contains any key, in the cluster or in the backup.
    pub has_keys: bool,
    /// Number of leases of the selected keys whose TTL is not in the backup. If such a lease has expired, it is granted
    /// again with [`UNKNOWN_TTL`].
    pub unknown_leases: usize,
}

/// The reason why keys cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    #[error(transparent)]
    Backup(#[from] Error),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("{error}; keys that were restored before this error: {restored_count}")]
    Stopped { restored_count: usize, error: ClusterError },
    #[error(
        "key \"{}\" was changed after revision {revision} of the cluster: compare again; keys that were restored before this one: {restored_count}",
        key.escape_ascii()
    )]
    Changed { key: bytes::Bytes, revision: i64, restored_count: usize },
    #[error(
        "key \"{}\" is too large for a transaction, so restoring it could overwrite a concurrent write: stop its writers, compare again, and add --allow-large-values; keys that were restored before this one: {restored_count}",
        key.escape_ascii()
    )]
    TooLarge { key: bytes::Bytes, restored_count: usize },
}

/// Compares the cluster's keys with those in `view`. Calls `choose` with each difference, in which `old` is the
/// cluster's value. If `choose` returns true and `plan.apply` is set, the key is restored.
///
/// # Errors
/// [`KeysError`].
pub async fn restore_keys(
    view: &View,
    access: &ClientConfig,
    plan: KeysPlan,
    choose: &mut dyn FnMut(&Difference) -> bool,
) -> Result<KeysRestored, KeysError> {
    let mut rows = view.rows().peekable();
    // Fetching the first row scans the whole snapshot, so do it before connecting.
    let has_keys = rows.peek().is_some();
    let (session, _) = Cluster::new(access)?.connect().await?;
    let mut batch = Batch {
        session,
        view,
        allows_large_values: plan.allows_large_values,
        changes: Vec::new(),
        bytes: 0,
        restored_count: 0,
        granted: BTreeSet::new(),
    };
    let revision = plan.preview_revision.unwrap_or_default();
    let mut restored = KeysRestored { revision, keys: 0, skipped: 0, has_keys, unknown_leases: 0 };
    let mut leases = BTreeSet::from([0]);
    let mut next = Some(view.keys().range_start());
    while let Some(first) = next {
        let page = batch.session.page(view.keys(), first, restored.revision).await?;
        next = page.next;
        restored.revision = page.revision;
        restored.has_keys |= !page.rows.is_empty();
        let current = page.rows.into_iter().map(Ok);
        let backup_keys = std::iter::from_fn(|| {
            rows.next_if(|row| match (row, &next) {
                (Ok(row), Some(next)) => row.key < *next,
                _ => true,
            })
        });
        for difference in differences(current, backup_keys) {
            let difference = difference?;
            if !choose(&difference) {
                restored.skipped += 1;
                continue;
            }
            restored.keys += 1;
            if let Some(kv) = difference.new.as_ref().filter(|kv| leases.insert(kv.lease)) {
                restored.unknown_leases += usize::from(view.ttl(kv.lease)?.is_none());
            }
            if plan.apply {
                batch.add(difference, restored.revision).await?;
            }
        }
    }
    batch.apply(restored.revision).await?;
    Ok(restored)
}

/// The changes of the next transaction.
struct Batch<'v> {
    session: Session,
    view: &'v View,
    allows_large_values: bool,
    changes: Vec<Difference>,
    bytes: usize,
    /// Number of keys written by earlier transactions.
    restored_count: usize,
    /// IDs of the leases that are known to exist in the cluster.
    granted: BTreeSet<i64>,
}

impl Batch<'_> {
    async fn add(&mut self, change: Difference, revision: i64) -> Result<(), KeysError> {
        let value = change.new.as_ref().map_or(0, |kv| kv.value.len());
        // The request contains each key three times.
        let bytes = 3 * change.kv().key.len() + value;
        if self.changes.len() == CHANGES_MAX || self.bytes + bytes > BYTES_MAX {
            self.apply(revision).await?;
        }
        self.bytes += bytes;
        self.changes.push(change);
        Ok(())
    }

    /// Writes the batch to the cluster. `revision` is the revision at which the cluster was read.
    async fn apply(&mut self, revision: i64) -> Result<(), KeysError> {
        if self.changes.is_empty() {
            return Ok(());
        }
        let restored_count = self.restored_count;
        let stopped = |error| KeysError::Stopped { restored_count, error };
        for lease in self.changes.iter().filter_map(|change| Some(change.new.as_ref()?.lease)) {
            if lease != 0 && !self.granted.contains(&lease) {
                let ttl = self.view.ttl(lease)?.unwrap_or(UNKNOWN_TTL);
                self.session.grant(lease, ttl).await.map_err(stopped)?;
                self.granted.insert(lease);
            }
        }
        let mut count = self.changes.len();
        while !self.changes.is_empty() {
            let restored_count = self.restored_count;
            let batch = &self.changes[..count.min(self.changes.len())];
            match self
                .session
                .apply_differences(batch, self.allows_large_values)
                .await
                .map_err(|error| KeysError::Stopped { restored_count, error })?
            {
                TxnOutcome::Applied => {
                    self.restored_count += self.changes.drain(..batch.len()).len()
                }
                TxnOutcome::TooLarge if batch.len() == 1 => {
                    let key = batch[0].kv().key.clone();
                    return Err(KeysError::TooLarge { key, restored_count });
                }
                TxnOutcome::TooLarge => count = batch.len() / 2,
                TxnOutcome::Conflict(key) => {
                    return Err(KeysError::Changed { key, revision, restored_count });
                }
            }
        }
        self.bytes = 0;
        Ok(())
    }
}
