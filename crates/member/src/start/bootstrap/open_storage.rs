//! Opens the database file at startup. The file may already exist, be newly created, come from a leader's snapshot, or
//! be converted from etcd's database.

use std::time::Duration;

use etched_cluster::initial::ClusterState;
use etched_datadir::data_below;
use etched_datadir::error::StartError;
use etched_datadir::load::{OpenStore, OpenedFile};
use etched_datadir::paths::Paths;
use etched_datadir::prepared::PreparedIndex;
use etched_datadir::takeover::{self, LockedDatabase, two_logs};
use etched_mvcc::IndexLoader;
use etched_settings::Config;
use etched_storage::{OpenedState, Storage};
use etched_wal::disk::Disk;

use crate::peers::links::received_snapshots::ReceivedSnapshots;
use crate::peers::receive_snapshot;

/// The opened database file.
pub struct OpenedStorage {
    pub storage: Storage,
    pub boot: OpenedState,
    /// The key index of all records, if this process has just built the file.
    pub indexing: Option<IndexLoader>,
}

/// The opened store, and etcd's database if the store was just converted from it.
type StorageAndDatabase<F> = (OpenedStorage, Option<LockedDatabase<F>>);

/// Opens or creates the store. `open` is [`Storage::open`] on `disk`.
///
/// # Errors
/// [`StartError`]. Missing data is never replaced by an empty store.
pub fn open_storage<D: Disk>(
    config: &Config,
    disk: &D,
    open: &OpenStore<'_>,
    received: &ReceivedSnapshots,
) -> Result<StorageAndDatabase<D::File>, StartError> {
    let paths = config.paths();
    etched_datadir::restore::check_no_unfinished(disk, &config.data_dir)?;
    // Skip this check when joining a cluster, because the member then gets its data from its peers.
    if config.initial_cluster_state == ClusterState::New {
        data_below::check(disk, &config.data_dir)?;
    }
    let directory = paths.snap();
    let io_error = |action: &str| {
        let action = format!("access data directory: {action} {}", directory.display());
        |source| StartError::Io { action, source }
    };
    disk.create_dir(directory).map_err(io_error("mkdir"))?;
    let cache_bytes = config.cache_bytes;
    two_logs::warn_if_misplaced(disk, &paths);
    let replacement = match received.open_store() {
        Some(old) => received.take_prepared(receive_snapshot::replace_open(disk, &paths, old)?),
        None => None,
    };
    let (etcd_database, converted) =
        takeover::take_over(disk, &paths, config.max_learners, open)?.unzip();
    let names = disk.list(directory).map_err(io_error("open"))?;
    let store_exists = names.iter().any(|name| paths.store.ends_with(name));
    // A snapshot mark above 0 means that a store existed, and that the log may no longer contain all its data. In that
    // case a missing store is an error. The check reads the whole log, so it runs only if the store is missing.
    let create = !store_exists
        && (!etched_wal::exists(disk, &paths.wal)? || {
            let marks = etched_wal::valid_snapshots(disk, &paths.wal)?;
            !marks.is_empty() && marks.iter().all(|mark| mark.index == 0)
        });
    let options = etched_storage::Options {
        cache_bytes,
        create,
        has_log: true,
        quota_bytes: config.quota_bytes,
        survives_full_disk: true,
        margin_file: Some(paths.margin()),
        ..Default::default()
    };
    let open_with = |prepared: Option<PreparedIndex>| match prepared
        .and_then(|prepared| prepared.open(&paths.store, &options, open))
    {
        Some((opened, indexing)) => Ok((opened, Some(indexing))),
        None => wait_for_storage(&paths, &options, open).map(|opened| (opened, None)),
    };
    let (opened, indexing) = open_with(converted.flatten().or(replacement))?;
    paths.pin_all(disk);
    two_logs::check(disk, &paths, opened.1.applied.index)?;
    let applied = opened.1.applied;
    let mut current = Some((opened, indexing));
    let installed = receive_snapshot::install(disk, &paths, applied, || current = None)?;
    let (mut opened, indexing) = match current {
        Some(current) => current,
        None => open_with(installed.and_then(|index| received.take_prepared(index)))?,
    };
    if let Err(damage) = opened.0.check_index() {
        drop(opened);
        opened = drop_saved_index(&damage, &|| wait_for_storage(&paths, &options, open))?;
    }
    let (storage, boot) = opened;
    Ok((OpenedStorage { storage, boot, indexing }, etcd_database))
}

/// Replaces a file whose saved key index is damaged with a copy that omits the index. Copying verifies all other rows.
fn drop_saved_index(
    damage: &etched_storage::Error,
    open: &dyn Fn() -> Result<OpenedFile, etched_storage::Error>,
) -> Result<OpenedFile, StartError> {
    tracing::warn!(error = %damage, "cannot read the saved key index; defragmenting to remove it");
    let (storage, _) = open()?;
    // The file is at its last checkpoint, and the WAL already contains the matching commit index.
    match storage.defragment() {
        Err(error) if error.is_no_space() => {
            let megabytes = storage.bytes_for_copy()?.div_ceil(1_000_000);
            return Err(StartError::Bootstrap(format!(
                "{damage}. The damage is in the saved key index, which the server can rebuild. To remove the index, \
                 the server needs {megabytes} MB of free space for a copy of the file. Free up space, and restart the \
                 server"
            )));
        }
        copied => copied?,
    }
    drop(storage);
    Ok(open()?)
}

/// Opens the store. If another server uses it, this logs a warning and waits, as etcd does.
fn wait_for_storage(
    paths: &Paths,
    options: &etched_storage::Options,
    open: &OpenStore<'_>,
) -> Result<OpenedFile, etched_storage::Error> {
    let mut has_warned = false;
    loop {
        match open(&paths.store, options.clone()) {
            Err(error @ etched_storage::Error::InUse { .. }) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        "{error}; waiting for it to exit (db file is flocked by another process, or taking too long)"
                    );
                }
                std::thread::sleep(Duration::from_millis(100));
            }
            opened => return opened,
        }
    }
}
