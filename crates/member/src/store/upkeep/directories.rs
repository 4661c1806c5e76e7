//! Detects that a member's files were deleted, moved, replaced, or hidden by a mount. Writes to its open files would
//! still succeed, but the next startup would not find them.
//!
//! | what has happened | writes | the process |
//! | --- | --- | --- |
//! | a directory is gone, or a pinned path was replaced | are refused | exits after 30 seconds, as etcd does |
//! | a needed WAL segment is gone | are refused | keeps running, because it may have the last copy of the data |
//! | the database is gone | are refused by a sole voter, which no peer can repair | keeps running |
//!
//! Writes resume when the same files return. An I/O error or a hung file system is no evidence of a loss.

use std::path::PathBuf;
use std::time::Duration;

use etched_apply::fatal::Fatal;
use etched_datadir::kept::{self, KeptFile};
use etched_datadir::paths::Paths;
use etched_system::{Displaced, PinnedPaths};
use etched_wal::disk::RealDisk;
use tokio::time::sleep_until;

use super::on_thread;
use crate::raft::interface::handle::RaftHandle;
use crate::state::background::Threads;
use crate::state::clock::JobTicker;
use crate::store::database::{NeededFiles, Store, VolumeSizes};

/// Short enough that acknowledgements end within a second.
const INTERVAL: Duration = Duration::from_millis(400);
/// The member stops after a directory has been missing in this many consecutive checks, which take 30 seconds. The
/// delay is needed because `kubeadm reset` deletes the directory shortly before it stops the member.
const MISSES_MAX: u32 = 75;

/// What the next start would lack.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Loss {
    Displaced(Displaced),
    Segment(PathBuf),
    Database(PathBuf),
}

impl Loss {
    /// Blocks while the file system hangs.
    fn find((pins, files): &(PinnedPaths, NeededFiles)) -> Option<Self> {
        if let Err(displaced) = pins.check() {
            return Some(Self::Displaced(displaced));
        }
        let database = || pins.is_missing(&files.database).then(|| files.database.clone());
        files.segments.find_missing().map(Self::Segment).or_else(|| database().map(Self::Database))
    }

    fn report(&self) {
        match self {
            Self::Displaced(Displaced::Missing(path)) => {
                tracing::warn!(path = %path.display(), "a directory is gone; the server exits unless it returns");
            }
            Self::Displaced(Displaced::Replaced(path)) => tracing::warn!(
                path = %path.display(),
                "the data was replaced; the server still uses the old data, and exits unless that returns"
            ),
            Self::Segment(path) | Self::Database(path) => {
                tracing::error!(path = %path.display(), "a data file is gone; the server cannot start again without it");
            }
        }
    }
}

/// Checks the files periodically, and returns the fatal error once the member must stop.
pub(crate) async fn run(
    ticker: JobTicker,
    store: &Store,
    raft: &RaftHandle,
    threads: &Threads,
    is_sole_voter: impl Fn() -> bool,
) -> Fatal {
    // The files of a simulated member are not in the file system.
    #[cfg(any(test, feature = "testing"))]
    if threads.deferred.lock().is_some() {
        return std::future::pending().await;
    }
    let mut misses = 0;
    let mut reported = None;
    let handles = (store.pins.clone(), store.needed_files.clone());
    loop {
        sleep_until(ticker.last_tick_within(INTERVAL)).await;
        let Some(loss) = on_thread(threads, &handles, Loss::find).await else { continue };
        let lacks_wal = match &loss {
            Some(Loss::Database(_)) => is_sole_voter(),
            loss => loss.is_some(),
        };
        match (raft.set_lacks_wal(lacks_wal), lacks_wal) {
            (false, true) => tracing::error!("refusing writes until the data files return"),
            (true, false) => tracing::info!("accepting writes again"),
            _ => {}
        }
        if let Some(loss) = loss.as_ref().filter(|_| loss != reported) {
            loss.report();
        }
        match &loss {
            Some(Loss::Displaced(displaced)) if misses + 1 == MISSES_MAX => {
                return Fatal::Unfit(displaced.to_string());
            }
            Some(Loss::Displaced(_)) => misses += 1,
            _ => misses = 0,
        }
        reported = loss;
    }
}

impl Store {
    /// Whether a directory is gone or was replaced. If the file system hangs, the last result is returned.
    pub fn lacks_directory(&self) -> bool {
        let pins = self.pins.clone();
        let check = move |volume: &mut VolumeSizes| volume.lacks_directory = pins.check().is_err();
        self.volume.lock().update(check).lacks_directory
    }

    /// Whether the directories are in place, but the database or a needed WAL segment is gone. If the file system hangs,
    /// the last result is returned.
    pub fn lacks_file(&self) -> bool {
        let handles = (self.pins.clone(), self.needed_files.clone());
        let check = move |volume: &mut VolumeSizes| {
            volume.lacks_file =
                matches!(Loss::find(&handles), Some(Loss::Segment(_) | Loss::Database(_)));
        };
        self.volume.lock().update(check).lacks_file
    }

    /// Lists the files that a conversion or a repair has kept. If the file system hangs, the last result is returned.
    pub fn kept_files(&self, paths: Paths) -> Vec<KeptFile> {
        let list =
            move |volume: &mut VolumeSizes| volume.kept_files = kept::list(&RealDisk, &paths);
        self.volume.lock().update(list).kept_files.clone()
    }
}
