//! Stops a member whose directories were deleted, moved, or hidden by a mount. Writes to its open files would still
//! succeed, but the next startup would not find those files. etcd detects this within 30 seconds, when it looks for old
//! files.

use std::path::PathBuf;
use std::time::Duration;

use etched_apply::fatal::Fatal;
use etched_datadir::paths::Paths;
use tokio::time::sleep_until;

use super::on_thread;
use crate::state::background::Threads;
use crate::state::clock::JobTicker;

const INTERVAL: Duration = Duration::from_secs(5);
/// The member stops after a directory has been missing in this many consecutive checks. The delay is needed because
/// `kubeadm reset` deletes the directory shortly before it stops the member.
const MISSES_MAX: u32 = 6;

/// Checks the directories periodically, and returns the fatal error once the member must stop.
pub(crate) async fn run(rounds: JobTicker, paths: Paths, threads: &Threads) -> Fatal {
    // The files of a simulated member are not in the file system.
    #[cfg(any(test, feature = "testing"))]
    if threads.deferred.lock().is_some() {
        return std::future::pending().await;
    }
    let mut misses = 0;
    loop {
        sleep_until(rounds.last_tick_within(INTERVAL)).await;
        let Some(path) = on_thread(threads, &paths, missing).await.flatten() else {
            misses = 0;
            continue;
        };
        misses += 1;
        if misses == MISSES_MAX {
            return Fatal::Unfit(format!(
                "{} was deleted, moved or hidden by a mount while the server ran",
                path.display()
            ));
        }
        tracing::warn!(path = %path.display(), "a directory is gone; the server exits unless it returns");
    }
}

/// Returns the first missing directory. Other I/O errors are ignored.
fn missing(paths: &Paths) -> Option<PathBuf> {
    let mut all = paths.store.parent().into_iter().chain([paths.wal.as_path()]);
    all.find(|path| matches!(path.try_exists(), Ok(false))).map(PathBuf::from)
}
