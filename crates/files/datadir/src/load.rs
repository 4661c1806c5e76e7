//! Loads a store at startup.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::applier::{self, Applier};
use etched_apply::state::ReplicatedState;
use etched_apply::users::Users;
use etched_bolt::etcd;
use etched_cluster::state::Cluster;
use etched_cluster::version::{self, ETCD_VERSION, Version};
use etched_lease::Lessor;
use etched_mvcc::{Attachment, CompactState, IndexLoader, KvHash, Records, Revision, Store};
use etched_storage::{Storage, Table};

use crate::error::StartError;

/// A database file and its state when it was opened.
pub type OpenedFile = (Storage, etched_storage::OpenedState);

/// A function that acts like [`Storage::open`] on an arbitrary disk.
pub type OpenStore<'o> =
    dyn Fn(&Path, etched_storage::Options) -> etched_storage::Result<OpenedFile> + 'o;

/// Lease options for a store that is used offline.
pub const OFFLINE_LEASE_OPTIONS: etched_lease::Options =
    etched_lease::Options { min_ttl: 1, checkpoints: None };

/// The in-memory state loaded from a database file.
pub struct LoadedStore {
    pub store: Store,
    pub attachments: Vec<Attachment>,
    /// Revision of a compaction that has not finished.
    pub pending_compaction: Option<i64>,
    pub cluster: Cluster,
    /// The cluster version, if it has been set.
    pub version: Option<Version>,
    pub lessor: Lessor,
    pub users: etched_permissions::Store,
}

impl LoadedStore {
    /// Loads the whole file. If `indexing` is given, the records are not read again. `leases` holds the member's lease
    /// options, or [`OFFLINE_LEASE_OPTIONS`].
    ///
    /// # Errors
    /// The file is not usable by a member.
    pub fn read(
        leases: etched_lease::Options,
        storage: &Arc<Storage>,
        indexing: Option<IndexLoader>,
    ) -> Result<Self, StartError> {
        Self::read_parts(leases, Arc::clone(storage) as _, indexing, &|table| {
            Ok(storage.rows(table)?)
        })
    }

    /// Like [`Self::read`], but uses the saved key index if there is one. In that case, corruption in older records is
    /// detected only when they are read.
    ///
    /// # Errors
    /// Any error means that no member can start from this file.
    pub fn read_for_member(
        leases: etched_lease::Options,
        storage: &Arc<Storage>,
        indexing: Option<IndexLoader>,
    ) -> Result<Self, StartError> {
        let Some(saved) = storage.saved_index()?.filter(|_| indexing.is_none()) else {
            return Self::read(leases, storage, indexing);
        };
        Self::read_with(leases, &|table| Ok(storage.rows(table)?), |compact| {
            let records = || Arc::clone(storage) as _;
            if let Some(opened) = Store::open_saved(records(), compact, &saved)? {
                tracing::info!("read the saved key index");
                return Ok(opened);
            }
            tracing::info!("the saved key index is incomplete; reading all records");
            Store::open(records(), compact)
        })
    }

    /// Like `read`, but takes the records and rows from another source, such as an etcd database.
    ///
    /// # Errors
    /// The data is not usable by a member.
    pub fn read_parts(
        leases: etched_lease::Options,
        records: Arc<dyn Records>,
        indexing: Option<IndexLoader>,
        rows: &dyn Fn(Table) -> Result<Vec<(Bytes, Bytes)>, StartError>,
    ) -> Result<Self, StartError> {
        Self::read_with(leases, rows, |compact| match indexing {
            Some(indexing) => Store::open_indexed(records, compact, [indexing]),
            None => Store::open(records, compact),
        })
    }

    fn read_with(
        leases: etched_lease::Options,
        rows: &dyn Fn(Table) -> Result<Vec<(Bytes, Bytes)>, StartError>,
        open: impl FnOnce(CompactState) -> Result<(Store, Vec<Attachment>), etched_mvcc::Error>,
    ) -> Result<Self, StartError> {
        let compact = compact_rows(&rows(Table::Meta)?)?;
        let pending_compaction = compact.scheduled.filter(|floor| Some(*floor) != compact.finished);
        let (store, attachments) = open(compact)?;
        let cluster = Cluster::restore(rows)?;
        let auth = rows(Table::Auth)?;
        let user_rows = rows(Table::AuthUsers)?;
        let roles = rows(Table::AuthRoles)?;
        let users = etched_permissions::Store::restore(auth, user_rows, roles)?;
        let version = check_version(&cluster)?;
        let lessor = Lessor::restore(leases, rows(Table::Lease)?)?;
        Ok(Self { store, attachments, pending_compaction, cluster, version, lessor, users })
    }

    /// Returns an applier that needs no running member, and the state that it modifies.
    pub fn into_offline_applier(mut self) -> (Applier, ReplicatedState) {
        for attachment in self.attachments {
            // If the lease no longer exists, the key is left unattached.
            let _ = self.lessor.attach(&attachment.key, attachment.lease);
        }
        let first_rows = self.users.init_revision();
        let users = Users::new(self.users);
        let state = ReplicatedState::offline(self.store.reader(), self.lessor, users, self.cluster);
        // Allow any number of learners, because a limit below the original server's limit would drop learners.
        let options = applier::Options { persists_checkpoints: false, max_learners: usize::MAX };
        let pending_compaction = self.pending_compaction;
        (Applier::new(self.store, state.clone(), options, pending_compaction, first_rows), state)
    }

    /// Revision of the last write.
    pub fn current_revision(&self) -> i64 {
        self.store.current_revision()
    }

    /// The hash of the keys at a revision.
    ///
    /// # Errors
    /// [`StartError::Store`].
    pub fn hash_kv(&self, revision: i64) -> Result<KvHash, StartError> {
        Ok(self.store.reader().hash_kv(revision)?.0)
    }
}

/// Reads the persisted compaction state from `storage`.
///
/// # Errors
/// A row cannot be read.
pub fn compact_state(storage: &Storage) -> Result<CompactState, StartError> {
    compact_rows(&storage.rows(Table::Meta)?)
}

/// Parses the compaction state from the rows of the `meta` table.
///
/// # Errors
/// [`StartError::BadMetaRow`].
pub(crate) fn compact_rows(rows: &[(Bytes, Bytes)]) -> Result<CompactState, StartError> {
    let mut state = CompactState::default();
    for (key, value) in rows {
        let revision = || parse_compact_revision(key, value);
        match key.as_ref() {
            b"scheduledCompactRev" => state.scheduled = Some(revision()?),
            b"finishedCompactRev" => state.finished = Some(revision()?),
            _ => {}
        }
    }
    Ok(state)
}

/// Reads the revision of a compaction. As in etcd, its sub revision is 0.
fn parse_compact_revision(key: &Bytes, value: &Bytes) -> Result<i64, StartError> {
    let revision = etcd::Revision::parse(value);
    let allowed = 0..=Revision::MAIN_MAX;
    let revision = revision.filter(|at| allowed.contains(&at.main) && at.sub == 0 && !at.tombstone);
    revision
        .map(|at| at.main)
        .ok_or_else(|| StartError::BadMetaRow { key: String::from_utf8_lossy(key).into_owned() })
}

/// Returns the cluster version, if there is one.
///
/// # Errors
/// This server is incompatible with that version.
fn check_version(cluster: &Cluster) -> Result<Option<Version>, StartError> {
    if let Some(target) = &cluster.downgrade {
        tracing::info!(
            "target-cluster-version" = target,
            "current-server-version" = ETCD_VERSION,
            "cluster is downgrading to target version"
        );
    }
    let version = Version::parse(&cluster.version);
    version.map_or(Ok(()), version::check_compatible)?;
    Ok(version)
}
