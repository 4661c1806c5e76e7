//! Stops a member whose directories were deleted, moved, replaced, or hidden by a mount. Writes to its open files would
//! still succeed, but the next startup would not find those files. etcd detects a missing directory within 30 seconds,
//! when it looks for old files.
//!
//! A single missing file is only reported.

use std::time::Duration;

use etched_apply::fatal::Fatal;
use etched_system::{Displaced, PinnedPaths};
use tokio::time::sleep_until;

use super::on_thread;
use crate::state::background::Threads;
use crate::state::clock::JobTicker;
use crate::store::database::needed_files::NeededFiles;
use crate::store::database::{Store, VolumeSizes};

const INTERVAL: Duration = Duration::from_secs(5);
/// The member stops after a directory has been missing in this many consecutive checks. The delay is needed because
/// `kubeadm reset` deletes the directory shortly before it stops the member.
const MISSES_MAX: u32 = 6;

/// Checks the directories periodically, and returns the fatal error once the member must stop.
pub(crate) async fn run(ticker: JobTicker, store: &Store, threads: &Threads) -> Fatal {
    // The files of a simulated member are not in the file system.
    #[cfg(any(test, feature = "testing"))]
    if threads.deferred.lock().is_some() {
        return std::future::pending().await;
    }
    let mut misses = 0;
    let mut reported = None;
    let handles = (store.pins.clone(), store.needed_files.clone());
    let check =
        |(pins, files): &(PinnedPaths, NeededFiles)| pins.check().map(|()| files.find_missing());
    loop {
        sleep_until(ticker.last_tick_within(INTERVAL)).await;
        let displaced = match on_thread(threads, &handles, check).await.unwrap_or(Ok(None)) {
            Err(displaced) => displaced,
            Ok(missing) => {
                if let Some(path) = missing.as_ref().filter(|_| missing != reported) {
                    tracing::error!(path = %path.display(), "a data file is gone; the server cannot start again without it");
                }
                reported = missing;
                misses = 0;
                continue;
            }
        };
        misses += 1;
        if misses == MISSES_MAX {
            return Fatal::Unfit(displaced.to_string());
        }
        match displaced {
            Displaced::Missing(path) => {
                tracing::warn!(path = %path.display(), "a directory is gone; the server exits unless it returns");
            }
            Displaced::Replaced(path) => tracing::warn!(
                path = %path.display(),
                "the data was replaced; the server still uses the old data, and exits unless that returns"
            ),
        }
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
        let pins = self.pins.clone();
        let files = self.needed_files.clone();
        let check = move |volume: &mut VolumeSizes| {
            volume.lacks_file = files.find_missing().is_some() && pins.check().is_ok();
        };
        self.volume.lock().update(check).lacks_file
    }
}
