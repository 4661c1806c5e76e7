//! Receives a snapshot from the leader, builds a new store from it, and installs that store on restart.
//!
//! ```text
//! Transport ── rows or etcd database ──> thread ──> store snap/<index>.snap.db ──> raft ──> WAL mark ──> restart
//! startup: the WAL's newest mark is ahead of the store, and the snapshot file exists ── rename ──> store
//! ```
//! A member that needs a snapshot is far behind, so its data is out of date. It restarts on the new store within the
//! same process, because that is simpler than replacing all data while readers are using it
//! (`docs/decisions/0034-restart-after-a-received-snapshot.md`). After a crash at any step, startup either uses the old
//! store or resumes with the following step.
//!
//! Invariant: the new store's index equals the index in the snapshot message passed to raft. Raft continues with the
//! entries after that index, so any such entry already in the store would be applied twice.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use etched_bolt::{Database, Source};
use etched_cluster::state::Cluster;
use etched_datadir::error::StartError;
use etched_datadir::import::{self, Import, ImportError, Members};
use etched_datadir::load::OpenStore;
use etched_datadir::paths::{Paths, RECEIVED_SUFFIX, RECEIVING_PREFIX};
use etched_datadir::prepared::PreparedIndex;
use etched_datadir::rows;
use etched_datadir::takeover::error::TakeOverError;
use etched_datadir::takeover::examine::cluster_rows;
use etched_datadir::takeover::row_checks::check_rows;
use etched_datadir::takeover::{DiskSource, members};
use etched_failpoints::{Failpoint, hit};
use etched_member_metrics::received;
use etched_mvcc::IndexLoader;
use etched_settings::Config;
use etched_storage::{Applied, BlockChecksums, Durability, FillLimits, Options, Storage};
use etched_transport::SnapshotBody;
use etched_wal::SnapshotMark;
use etched_wal::disk::{Disk, DiskFile, OpenMode, PinnedDisk};
use tokio::sync::{mpsc, oneshot};

use crate::peers::links::received_snapshots::{ReceivedSnapshots, snapshot_path};
use crate::state::member::MemberState;

/// Maximum number of snapshot chunks buffered for the disk.
const CHANNEL_CAPACITY: usize = 8;
/// The snapshot's key index is built during the transfer only if the current store has at most this many records.
/// Otherwise the member would hold two large indexes, so the restart builds the new one.
const EARLY_INDEX_RECORDS_MAX: u64 = 20_000;

/// The directory of received snapshots.
fn snapshot_dir(config: &Config) -> PathBuf {
    config.paths().snap().to_owned()
}

/// Removes the snapshot at `index` on another thread, after raft has rejected it.
pub fn discard(member: &Arc<MemberState>, disk: impl Disk, index: u64) {
    let member_state = Arc::clone(member);
    let work = move || {
        member_state.peers.received.discard(&disk, index, &snapshot_dir(&member_state.config))
    };
    if let Err(error) = member.lifecycle.threads.spawn("received", work) {
        tracing::warn!("snapshot-index" = index, error = %error, "failed to remove a snapshot that is no longer needed");
    }
}

/// Receives a snapshot, and builds a complete, synced store at `mark` from it on a separate thread. The caller must
/// then pass the snapshot message to raft, or call [`discard`].
///
/// # Errors
/// Returns an error if the store could not be built.
pub async fn receive(
    member: &Arc<MemberState>,
    mark: SnapshotMark,
    v2_store: Bytes,
    mut database: SnapshotBody,
) -> io::Result<()> {
    let (chunk_sender, chunk_receiver) = mpsc::channel(CHANNEL_CAPACITY);
    let (result_sender, result) = oneshot::channel();
    let member_state = Arc::clone(member);
    let are_rows = database.are_rows();
    let work = move || {
        // Cancel the build if the leader disconnects. The leader resends the snapshot, so two threads would otherwise
        // build the same store.
        let should_continue =
            || !result_sender.is_closed() && !member_state.store.flush.is_stopping();
        let pins = &member_state.store.pins;
        let disk = &PinnedDisk(pins.clone());
        let open = &|path: &Path, options| Storage::open_for_server(pins, path, options);
        let builder = StoreBuilder { disk, open, should_continue: &should_continue };
        let incoming = IncomingSnapshot { are_rows, chunks: chunk_receiver };
        let began = Instant::now();
        let snapshots = &member_state.peers.received;
        let directory = snapshot_dir(&member_state.config);
        let is_small = member_state.store.view().counts().records <= EARLY_INDEX_RECORDS_MAX;
        let indexing = is_small.then(IndexLoader::default);
        let written = builder
            .build_with_v2_store(snapshots, &directory, &mark, &v2_store, incoming, indexing);
        let is_saved = written.is_ok();
        if is_saved {
            received::observe_save(began.elapsed());
        }
        if result_sender.send(written).is_err() && is_saved {
            // The leader has closed the connection, so raft will not receive a snapshot message for this store.
            member_state.peers.received.discard(
                disk,
                mark.index,
                &snapshot_dir(&member_state.config),
            );
        }
    };
    member.lifecycle.threads.spawn("received", work)?;
    let broken_pipe = || io::Error::from(io::ErrorKind::BrokenPipe);
    while let Some(chunk) = database.chunk().await? {
        member.lifecycle.record_leader_contact();
        if chunk_sender.send(Some(chunk)).await.is_err() {
            break;
        }
    }
    // Without this end marker, the thread treats the snapshot as incomplete.
    let _ = chunk_sender.send(None).await;
    result.await.map_err(|_| broken_pipe())?
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A snapshot that is being received, either as a stream of rows or as an etcd database file.
pub struct IncomingSnapshot {
    pub are_rows: bool,
    /// The chunks of the snapshot, followed by `None`.
    pub chunks: mpsc::Receiver<Option<Bytes>>,
}

impl IncomingSnapshot {
    /// Blocks until the next chunk arrives. Returns `None` at the end of the snapshot.
    fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        self.chunks.blocking_recv().ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

/// Builds a store from a received snapshot.
pub struct StoreBuilder<'t, D> {
    pub disk: &'t D,
    pub open: &'t OpenStore<'t>,
    /// Returns false once the store is no longer needed.
    pub should_continue: &'t dyn Fn() -> bool,
}

impl<D: Disk> StoreBuilder<'_, D> {
    /// Builds the store in `directory`. `mark` comes from the snapshot message.
    ///
    /// # Errors
    /// The snapshot is incomplete or invalid, or the store cannot be written.
    pub fn build(
        &self,
        snapshots: &ReceivedSnapshots,
        directory: &Path,
        mark: &SnapshotMark,
        incoming: IncomingSnapshot,
    ) -> io::Result<()> {
        self.build_with_v2_store(
            snapshots,
            directory,
            mark,
            &[],
            incoming,
            Some(IndexLoader::default()),
        )
    }

    /// Like [`Self::build`], but also takes the data of the snapshot message, in which etcd 3.5 stores the membership.
    /// Builds the key index only if `indexing` is given.
    fn build_with_v2_store(
        &self,
        snapshots: &ReceivedSnapshots,
        directory: &Path,
        mark: &SnapshotMark,
        v2_store: &[u8],
        incoming: IncomingSnapshot,
        indexing: Option<IndexLoader>,
    ) -> io::Result<()> {
        // Two snapshots can be in progress at once: a leader that resends a snapshot has abandoned the first transfer,
        // but this member may not have noticed yet.
        static NEXT_SEQUENCE: AtomicU64 = AtomicU64::new(0);
        let sequence = NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed);
        let database = directory.join(format!("{RECEIVING_PREFIX}{:016x}.{sequence}", mark.index));
        let store = database.with_added_extension("store");
        // Complete the store before passing the message to raft. Once the WAL contains the snapshot mark, startup fails
        // without this store.
        let built = self
            .fill(incoming, &database, &store, mark, v2_store, indexing)
            .map_err(io::Error::other)
            .and_then(|prepared| snapshots.add(self.disk, mark.index, &store, directory, prepared));
        let _ = self.disk.remove(&database);
        if built.is_err() {
            // A new store uses the extension `.new` until its tables are created.
            for path in [&store, &store.with_added_extension("new")] {
                let _ = self.disk.remove(path);
            }
            return built;
        }
        let synced = self.disk.sync_dir(directory);
        if synced.is_err() {
            snapshots.discard(self.disk, mark.index, directory);
        }
        synced
    }

    /// Builds the store from the received chunks. A snapshot in etcd's format is first written to the file `database`.
    fn fill(
        &self,
        mut incoming: IncomingSnapshot,
        database: &Path,
        store: &Path,
        mark: &SnapshotMark,
        v2_store: &[u8],
        indexing: Option<IndexLoader>,
    ) -> Result<Option<PreparedIndex>, BoxError> {
        if incoming.are_rows {
            return self.create_store(store, mark, None, indexing, |import| {
                let mut next = || match (self.should_continue)() {
                    true => incoming.next_chunk(),
                    false => Err(stopping()),
                };
                rows::read(&mut next, import)
            });
        }
        write_to_file(self.disk, database, incoming)?;
        let file = DiskSource(self.disk.open(database, OpenMode::Read)?);
        let database =
            Database::open(CancellableSource { file, should_continue: self.should_continue })?;
        // `create_store` reports rows that cannot be read.
        let cluster = cluster_rows(&database)
            .ok()
            .and_then(|rows| members::from_v2_store(&rows, v2_store, mark.conf_state.as_ref()));
        self.create_store(store, mark, cluster.as_ref(), indexing, |import| {
            import.import_database(&database)
        })
    }

    /// Builds a store from the rows that `fill` imports, then checks and fsyncs it. `members` overrides the membership
    /// in the rows.
    fn create_store(
        &self,
        store: &Path,
        mark: &SnapshotMark,
        members: Option<&Cluster>,
        mut indexing: Option<IndexLoader>,
        fill: impl FnOnce(&mut Import<'_, '_>) -> Result<(), ImportError>,
    ) -> Result<Option<PreparedIndex>, BoxError> {
        let began = Instant::now();
        let commit_started = Cell::new(began);
        let sums = BlockChecksums::default();
        let options =
            Options { checksums: Some(sums.clone()), ..import::options_with(FillLimits::LEAN) };
        let (storage, _) = (self.open)(store, options).map_err(ImportError::from)?;
        let member_source = if members.is_some() { Members::Replaced } else { Members::Kept };
        import::fill(Some(&storage), member_source, &mut indexing, &mut |_| (), |import| {
            fill(import)?;
            import.commit.rows.extend(members.into_iter().flat_map(Cluster::member_rows));
            import.commit.applied = Applied { index: mark.index, term: mark.term };
            check_position(import.source_applied, import.commit.applied)?;
            import.commit.conf_state.clone_from(&mark.conf_state);
            commit_started.set(Instant::now());
            import.commit(Durability::Checkpoint)
        })?;
        received::observe_sync(commit_started.get().elapsed());
        check_rows(|table| storage.rows(table)).map_err(|reason| match reason {
            // The full error message would refer to the live store instead of the snapshot.
            TakeOverError::Rows(message) => message,
            reason => reason.to_string(),
        })?;
        tracing::info!(took = ?began.elapsed(), "built the database from a received snapshot");
        Ok(indexing.map(|indexing| PreparedIndex { indexing, sums, applied: mark.index }))
    }
}

/// Rejects a database whose applied index differs from the index in its snapshot message.
///
/// After being killed, etcd may become leader again before it has replayed its whole log. The message then carries the
/// index replayed so far, while the database contains everything from before the kill. Once that leader has caught up,
/// its next snapshot is consistent.
fn check_position(database: Applied, message: Applied) -> Result<(), ImportError> {
    if database == message {
        return Ok(());
    }
    let reason = format!(
        "the database is at index {} of term {}, but its snapshot message specifies index {} of term {}: waiting for \
         another snapshot from the leader",
        database.index, database.term, message.index, message.term
    );
    Err(etched_bolt::Error::Io(io::Error::new(io::ErrorKind::InvalidData, reason)).into())
}

/// A database source whose reads fail once the snapshot is canceled.
struct CancellableSource<'s, F> {
    file: DiskSource<F>,
    should_continue: &'s dyn Fn() -> bool,
}

impl<F: DiskFile> Source for CancellableSource<'_, F> {
    fn length(&self) -> io::Result<u64> {
        self.file.length()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if !(self.should_continue)() {
            return Err(stopping());
        }
        self.file.read_at(buffer, offset)
    }
}

fn stopping() -> io::Error {
    io::Error::other("the server is stopping")
}

fn write_to_file<D: Disk>(disk: &D, path: &Path, mut incoming: IncomingSnapshot) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Create)?;
    let mut offset = 0;
    while let Some(chunk) = incoming.next_chunk()? {
        file.write_at(offset, &chunk)?;
        offset += chunk.len() as u64;
    }
    Ok(())
}

/// Installs a received snapshot at startup. If the newest snapshot mark in the WAL belongs to a received snapshot,
/// replaces the old store with that snapshot's store, and returns the snapshot's index. Removes all other received
/// files.
///
/// Calls `close_store` just before the older store is replaced. On an SMB share, a rename onto an open file fails and
/// deletes that file.
///
/// # Errors
/// [`StartError`]: nothing is lost, and the next start tries again.
pub(crate) fn install<D: Disk>(
    disk: &D,
    paths: &Paths,
    applied: Applied,
    close_store: impl FnOnce(),
) -> Result<Option<u64>, StartError> {
    install_with(disk, paths, applied, |snapshot| {
        close_store();
        disk.rename(snapshot, &paths.store)
    })
}

/// Like [`install`], for a store that the previous run in this process still has open. Calls that are reading that
/// store can finish, and the restart does not wait for them.
///
/// # Errors
/// As [`install`]. Also fails if there is no snapshot, because the old store cannot be opened a second time.
pub(crate) fn replace_open<D: Disk>(
    disk: &D,
    paths: &Paths,
    old: &Storage,
) -> Result<u64, StartError> {
    let installed = install_with(disk, paths, old.applied(), |snapshot| old.replace_file(snapshot));
    installed?.ok_or_else(|| StartError::Io {
        action: format!("install the received snapshot as {}", paths.store.display()),
        source: io::ErrorKind::NotFound.into(),
    })
}

fn install_with<D: Disk>(
    disk: &D,
    paths: &Paths,
    applied: Applied,
    replace_store: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<Option<u64>, StartError> {
    let directory = paths.snap();
    let failed = |action: &'static str| {
        let action = format!("{action} {}", directory.display());
        move |source| StartError::Io { action, source }
    };
    let names = disk.list(directory).map_err(failed("list"))?;
    let received_files: Vec<&String> = names.iter().filter(|name| is_received(name)).collect();
    if received_files.is_empty() || !etched_wal::exists(disk, &paths.wal)? {
        return Ok(None);
    }
    let marks = etched_wal::valid_snapshots(disk, &paths.wal)?;
    let newest = marks.into_iter().max_by_key(|mark| mark.index);
    let to_install = newest.filter(|mark| {
        let name = format!("{:016x}{RECEIVED_SUFFIX}", mark.index);
        mark.index > applied.index && received_files.iter().any(|file| **file == name)
    });
    if let Some(mark) = &to_install {
        // The mark must be on disk before the store is replaced. Otherwise a power failure could keep the new store and
        // lose its mark.
        etched_wal::make_durable(disk, &paths.wal)?;
        hit(Failpoint::ApplyBeforeOpenSnapshot);
        replace_store(&snapshot_path(directory, mark.index)).map_err(failed("rename in"))?;
        hit(Failpoint::RaftAfterApplySnap);
        disk.sync_dir(directory).map_err(failed("sync"))?;
    }
    for name in received_files {
        // If a removal fails, the next startup retries it.
        let _ = disk.remove(&directory.join(name));
    }
    if to_install.is_some() {
        hit(Failpoint::RaftAfterWalRelease);
    }
    Ok(to_install.map(|mark| mark.index))
}

/// Whether a file belongs to a received snapshot, complete or not.
fn is_received(name: &str) -> bool {
    name.ends_with(RECEIVED_SUFFIX) || name.starts_with(RECEIVING_PREFIX)
}
