//! Waits until the database file contains all applied writes, for calls that read the file rather than the index.
//!
//! On a slow disk, only the call's deadline limits the wait, as in etcd. On a full disk the commit may never complete,
//! so the call fails after the request timeout.

use std::pin::pin;
use std::time::Duration;

use etched_apply::error::Error;
use etched_member::state::backlog::Backlog;
use etched_member::state::space::Space;
use etched_settings::Config;

/// Below this much free disk space, a commit may be blocked waiting for space. The value exceeds the size of all
/// pending records plus the disk space that the database keeps in reserve.
const LOW_SPACE_BYTES: u64 = 256 << 20;

/// Commits all applied writes to the database file, and waits for the commit.
///
/// # Errors
/// Returns [`Error::Timeout`] if the commit is slow and the disk may be full, or [`Error::Stopped`] if the member has
/// stopped.
pub(crate) async fn commit(config: &Config, backlog: &Backlog, space: &Space) -> Result<(), Error> {
    let may_be_full = || space.recent_available_bytes() < LOW_SPACE_BYTES;
    timeout_if_disk_full(backlog.commit_now(), config.request_timeout(), may_be_full).await?
}

async fn timeout_if_disk_full<T>(
    work: impl Future<Output = T>,
    timeout: Duration,
    may_be_full: impl Fn() -> bool,
) -> Result<T, Error> {
    let mut work = pin!(work);
    loop {
        match tokio::time::timeout(timeout, work.as_mut()).await {
            Ok(done) => return Ok(done),
            Err(_) if may_be_full() => return Err(Error::Timeout),
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn slow_commit_times_out_only_if_the_disk_may_be_full() {
        let timeout = Duration::from_secs(7);
        let slow = || tokio::time::sleep(10 * timeout);
        assert!(timeout_if_disk_full(slow(), timeout, || false).await.is_ok());
        assert!(matches!(
            timeout_if_disk_full(slow(), timeout, || true).await,
            Err(Error::Timeout)
        ));
    }
}
