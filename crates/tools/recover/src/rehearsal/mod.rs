//! Rehearses a migration on the user's data: replays etcd's log with etched's apply code, and compares the result with
//! etcd's database.
//!
//! ```text
//! snapshot at index S ──convert──> store ──apply the entries up to E──> store ──convert back──> database
//!                                                ^                        │ compare                │ compare
//! later copy of a directory:                    log              database at index E <─────────────┘
//! ```
//! Invariants:
//! - The snapshot and the copy are only read. All other files are in a private directory, which is removed afterwards.
//! - There is a result only if the log contains every entry from index S to E, and both input files pass their checks.
//!
//! A rehearsal needs memory for one batch of records, plus either the key index or the keys being compared.

mod apply;
mod difference;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_bolt::{etcd, snapshot};
use etched_cluster::state::Cluster;
use etched_datadir::buckets::contents::RestoreSource as _;
use etched_datadir::etcd_release::Release;
use etched_datadir::import::{self, Members};
use etched_datadir::paths::{Paths, resolved};
use etched_datadir::progress::Progress;
use etched_datadir::takeover::{self, EtcdDirectory, Examined};
use etched_storage::{Durability, Storage, Table};
use etched_system::ScratchDir;

pub use crate::error::Inconclusive;
use crate::error::{BAD_COPY, BAD_SNAPSHOT, BAD_WORK, context};
use crate::replay::{ELECTION_TIMEOUT, HEARTBEAT, applier};
use crate::state_file::{EtcdDatabase, StateFile};
pub use difference::Differences;

/// The inputs of a rehearsal.
#[derive(Debug, Clone)]
pub struct Rehearsal {
    /// The path of an etcd snapshot.
    pub snapshot: PathBuf,
    /// A copy of a member's data directory, taken after the snapshot.
    pub data_dir: PathBuf,
    /// The copy's WAL directory, if it is outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The parent of the temporary working directory.
    pub work_dir: PathBuf,
    /// The member's heartbeat interval and election timeout, which determine the minimum lease TTL. `None` uses the
    /// defaults.
    pub timing: Option<(Duration, Duration)>,
}

/// The result of a complete rehearsal.
#[derive(Debug, Clone)]
pub struct RehearsalReport {
    /// The examined copy of the data directory.
    pub directory: EtcdDirectory,
    /// The etcd release to roll back to.
    pub release: Release,
    /// The number of members.
    pub members: usize,
    /// The first and the last applied entry.
    pub indexes: (u64, u64),
    /// The number of applied entries of each kind.
    pub entries: BTreeMap<&'static str, u64>,
    /// Counts of key revisions, leases, users and roles in the resulting database.
    pub counts: [u64; 4],
    /// Differences between etcd's database and etched's database after the replay.
    pub applied: Differences,
    /// Differences between etcd's database and the rollback database.
    pub rollback: Differences,
    /// The time taken to convert and load the snapshot.
    pub conversion: Duration,
    /// Peak memory use of this process at the end of the conversion, if the system reports it.
    pub memory_bytes: Option<u64>,
    /// The number of bytes in use in etched's database.
    pub store_bytes: u64,
    /// Size of the rollback database.
    pub rollback_bytes: u64,
}

/// Runs a rehearsal. Calls `step` at the start of each step, and reports progress within a step to `progress`.
///
/// # Errors
/// [`Inconclusive`].
pub fn rehearse(
    plan: &Rehearsal,
    progress: &Progress,
    step: &mut dyn FnMut(&str),
) -> Result<RehearsalReport, Inconclusive> {
    let mut step = |name| {
        progress.set(0, 0);
        step(name);
    };
    step("checking the snapshot and the copy");
    let work = private_directory(plan)?;
    let inputs = Inputs::open(plan, progress)?;
    let indexes = inputs.indexes()?;

    step("converting the snapshot");
    let started_at = Instant::now();
    let storage = convert(&inputs.snapshot, &work.path().join("store"), progress)?;
    let ours = StateFile::Etched(Arc::clone(&storage));
    let timing = plan.timing.unwrap_or((HEARTBEAT, ELECTION_TIMEOUT));
    let (applier, _) = applier(&ours, timing).map_err(context(BAD_SNAPSHOT))?;
    let conversion = started_at.elapsed();
    let memory_bytes = peak_memory();

    step("applying the log");
    let entries = apply::run(applier, &storage, &inputs.log(), indexes, progress)?;

    step("comparing the result with etcd's");
    let compare = |ours| {
        difference::between(&inputs.copy, ours, inputs.is_etcd_3_4())
            .map_err(context("cannot compare"))
    };
    let applied = compare(&ours)?;

    step("converting back, and comparing again");
    let release =
        Release::parse(&format!("etcd-{}", inputs.cluster.version)).unwrap_or(Release::OWN);
    let database = convert_back(&storage, release, &work.path().join("database"), progress)?;
    let counts = *storage.view().counts();
    Ok(RehearsalReport {
        directory: inputs.examined.found.clone(),
        release,
        members: inputs.cluster.members.len(),
        indexes,
        entries,
        counts: [
            counts.records,
            counts.rows_in(Table::Lease),
            counts.rows_in(Table::AuthUsers),
            counts.rows_in(Table::AuthRoles),
        ],
        applied,
        rollback: compare(&database)?,
        conversion,
        memory_bytes,
        store_bytes: storage.sizes().map_err(context(BAD_WORK))?.live_bytes,
        rollback_bytes: database.size(),
    })
}

fn private_directory(plan: &Rehearsal) -> Result<ScratchDir, Inconclusive> {
    let resolve = |dir| resolved(dir).map_err(context(BAD_WORK));
    if resolve(&plan.work_dir)?.starts_with(resolve(&plan.data_dir)?) {
        return Err(context(BAD_WORK)(
            "the temporary directory (--work-dir) must not be inside the copy",
        ));
    }
    ScratchDir::new_in(&plan.work_dir).map_err(context(BAD_WORK))
}

/// The input files, validated and locked.
struct Inputs {
    snapshot: Arc<EtcdDatabase>,
    copy: Arc<EtcdDatabase>,
    paths: Paths,
    examined: Examined,
    /// The members in the copy.
    cluster: Cluster,
}

impl Inputs {
    fn open(plan: &Rehearsal, progress: &Progress) -> Result<Self, Inconclusive> {
        let file = File::open(&plan.snapshot).map_err(context(BAD_SNAPSHOT))?;
        snapshot::verify(&file).map_err(context(BAD_SNAPSHOT))?;
        let snapshot = EtcdDatabase::open(&plan.snapshot).map_err(context(BAD_SNAPSHOT))?;
        let paths = Paths::below(&plan.data_dir, plan.wal_dir.clone());
        let examined = match takeover::check_paths(&paths, progress) {
            Ok(Some(examined)) => examined,
            Ok(None) => {
                return Err(Inconclusive(format!(
                    "{} is not an etcd database",
                    paths.store.display()
                )));
            }
            Err(takeover::error::TakeOverError::InUse) => {
                return Err(Inconclusive(
                    "the directory is in use by a server: rehearse with a copy".to_owned(),
                ));
            }
            Err(error) => return Err(context(BAD_COPY)(error)),
        };
        let copy = EtcdDatabase::open(&paths.store).map_err(context(BAD_COPY))?;
        copy.0.check().map_err(context(BAD_COPY))?;
        let members = |database: &Arc<EtcdDatabase>| {
            let file = StateFile::Etcd(Arc::clone(database));
            Cluster::restore(|table| file.rows(table))
        };
        let before = members(&snapshot).map_err(context(BAD_SNAPSHOT))?;
        let cluster = members(&copy).map_err(context(BAD_COPY))?;
        if !before
            .members
            .keys()
            .any(|id| cluster.members.contains_key(id) || cluster.removed.contains(id))
        {
            return Err(Inconclusive(
                "the snapshot and the copy belong to different clusters".to_owned(),
            ));
        }
        let cluster = examined.members.clone().unwrap_or(cluster);
        Ok(Self { snapshot, copy, paths, examined, cluster })
    }

    fn is_etcd_3_4(&self) -> bool {
        self.examined.found.version.as_deref() == Some(takeover::examine::VERSION_3_4)
    }

    fn log(&self) -> apply::Log<'_> {
        apply::Log {
            dir: &self.paths.wal,
            database_index: self.examined.found.index,
            is_etcd_3_4: self.is_etcd_3_4(),
        }
    }

    /// Returns the first and last index of the entries that are applied in the copy but not in the snapshot.
    fn indexes(&self) -> Result<(u64, u64), Inconclusive> {
        let rows = self.snapshot.rows(Table::Meta).map_err(context(BAD_SNAPSHOT))?;
        let index = rows.iter().find(|(key, _)| key == etcd::meta::CONSISTENT_INDEX);
        let snapshot =
            index.and_then(|(_, value)| value[..].try_into().ok()).map_or(0, u64::from_be_bytes);
        let copy = self.examined.found.index;
        if copy <= snapshot {
            return Err(Inconclusive(format!(
                "the snapshot is at index {snapshot} and the copy at {copy}, so there are no entries to apply. Take the \
                 snapshot first, let clients write, and then make the copy"
            )));
        }
        // etcd 3.4's consistent index does not cover trailing lease, alarm and compaction entries.
        Ok((
            snapshot + 1,
            if self.is_etcd_3_4() { copy.max(self.examined.committed) } else { copy },
        ))
    }
}

fn convert(
    snapshot: &EtcdDatabase,
    path: &Path,
    progress: &Progress,
) -> Result<Arc<Storage>, Inconclusive> {
    let (storage, _) = Storage::open(path, import::options()).map_err(context(BAD_WORK))?;
    let mut read = |bytes| progress.set(bytes, snapshot.0.size());
    let imported = import::fill(Some(&storage), Members::Kept, &mut None, &mut read, |importer| {
        importer.lowers_version = true;
        snapshot.0.import_into(importer)?;
        importer.commit(Durability::Checkpoint)
    });
    imported.map_err(context("cannot convert the snapshot"))?;
    Ok(Arc::new(storage))
}

fn convert_back(
    storage: &Storage,
    release: Release,
    path: &Path,
    progress: &Progress,
) -> Result<StateFile, Inconclusive> {
    let mut file = BufWriter::new(File::create_new(path).map_err(context(BAD_WORK))?);
    let out = &mut file;
    let written =
        etched_datadir::snapshot::database_for(release, &storage.view(), &|| true, |size| {
            progress.set(0, size);
            move |part: Vec<u8>| {
                progress.add(part.len() as u64);
                out.write_all(&part)
            }
        });
    written.map_err(context("cannot convert back"))?;
    file.flush().map_err(context(BAD_WORK))?;
    EtcdDatabase::open(path).map(StateFile::Etcd).map_err(context("cannot convert back"))
}

fn peak_memory() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    Some(kilobytes.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}
