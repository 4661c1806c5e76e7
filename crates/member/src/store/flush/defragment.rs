//! Maintenance.Defragment: copies the database file while the member keeps serving.
//!
//! ```text
//! Defragment ──> thread: copy in steps, with pauses ──> finish (blocks flusher commits) ───────> response
//!                                                                        └─> the old file shrinks in steps
//! ```
//! A copy that an operator requested is not throttled. Only one copy runs at a time. As in etcd, other Defragment calls
//! wait until the copy is in use, but not until the old file is removed. A copy that has begun continues if the client
//! disconnects. If the member stops, the copy is abandoned, and the next start removes it.
//!
//! A requested defragmentation also deletes the [kept databases](etched_datadir::kept) whose history is compacted.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_datadir::kept;
use etched_failpoints::{Failpoint, hit};
use etched_proto::etcdserverpb::AlarmType;
use etched_settings::Gate;
use etched_storage::RetiredFile;
use etched_system::size_text;
use etched_wal::disk::{DiskFile as _, PinnedDisk, RealFile};
use tokio::sync::oneshot;

use crate::lifecycle::{Impairment, Transition};
use crate::raft::interface::handle::RaftHandle;
use crate::state::background::Throttle;
use crate::state::clock;
use crate::state::member::MemberState;
use crate::store::database::Store;

/// Bytes of records that are copied in one step. A step takes some milliseconds.
const STEP_BYTES: usize = 1 << 20;
/// The number of throttled steps is limited to this multiple of the number of steps needed to copy the initial file.
/// Otherwise a throttled copy might never finish under a load that writes as fast as the copy proceeds.
const THROTTLED_STEPS_FACTOR: u64 = 6;

/// How long a requested defragmentation waits for a compaction. This leaves most of etcdctl's timeout for the copy.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(2);
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Bytes by which the replaced file shrinks in one step. A step keeps the disk busy for a few milliseconds.
const SHRINK_BYTES: u64 = 8 << 20;
/// How long to wait for other processes that are reading the replaced file. After this timeout, the operating system
/// frees the whole file at once when the last reader closes it.
const READERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two checks for readers.
const READERS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// With this gate, the health service reports NOT_SERVING during the copy, so that clients use another member. etched
/// still serves requests, because a defragmentation does not block them.
const STOP_SERVING: Gate = Gate::StopGRPCServiceOnDefrag;

/// The reason why a defragmentation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The database file cannot be read or written.
    #[error(transparent)]
    Storage(#[from] etched_storage::Error),
    /// The system cannot start a thread.
    #[error(transparent)]
    Thread(#[from] io::Error),
    /// The database file was defragmented, but old values remain in another file.
    #[error("cannot delete a kept database: {0}")]
    Kept(io::Error),
    /// The member is stopping.
    #[error("the server is stopping")]
    Stopped,
}

/// Defragments the database file.
///
/// # Errors
/// [`Error`].
pub async fn run(member: Arc<MemberState>) -> Result<(), Error> {
    // Scripts run `etcdctl compact` and `etcdctl defrag` back to back, and expect the copy to omit the compacted records.
    let flush = &member.store.flush;
    let deadline = clock::now() + COMPACTION_TIMEOUT;
    while flush.is_removing() && !flush.is_stopping() && clock::now() < deadline {
        flush.commit_soon();
        tokio::time::sleep(COMPACTION_POLL_INTERVAL).await;
    }
    defragment(member, true).await
}

/// Like [`run`], for an automatic defragmentation. The copy is throttled in favor of requests, and clients are not sent
/// to other members.
pub(crate) async fn run_automatic(member: Arc<MemberState>) -> Result<(), Error> {
    defragment(member, false).await
}

async fn defragment(state: Arc<MemberState>, is_manual: bool) -> Result<(), Error> {
    let guard = Arc::clone(state.store.flush.defragment_lock()).lock_owned().await;
    let (done, receiver) = oneshot::channel();
    let member = Arc::clone(&state);
    let work = move || {
        let mut old = None;
        let mut deleted = Vec::new();
        let result = copy(&member, is_manual).and_then(|retired| {
            old = Some(retired);
            if is_manual {
                deleted = remove_kept(&member).map_err(Error::Kept)?;
            }
            Ok(())
        });
        // The copy has replaced the old file, so the next defragmentation can begin.
        drop(guard);
        // The client may have canceled the request.
        let _ = done.send(result);
        if let Some(old) = old {
            shrink(&member.raft, &member.store, old);
        }
        for file in deleted {
            // If this fails, the operating system frees the space when the file is closed.
            let _ = file.free_in_steps();
        }
    };
    let spawned = state.lifecycle.threads.spawn("defragment", work);
    if spawned.is_err() && state.store.flush.is_stopping() {
        return Err(Error::Stopped);
    }
    spawned?;
    receiver.await.map_err(|_| Error::Stopped)?
}

/// Deletes the kept databases whose history is compacted, unless the member's own data is in doubt.
fn remove_kept(member: &MemberState) -> io::Result<Vec<RealFile>> {
    let is_in_doubt =
        member.raft.lacks_wal() || member.cluster.read().has_alarm(AlarmType::Corrupt);
    if is_in_doubt || !member.store.storage.has_device() {
        return Ok(Vec::new());
    }
    let disk = PinnedDisk(member.store.pins.clone());
    kept::remove_compacted(&disk, &member.config.paths(), member.reader.compact_revision())
}

fn copy(member: &MemberState, is_manual: bool) -> Result<RetiredFile, Error> {
    let stops_serving = is_manual && member.config.has(STOP_SERVING);
    let started = Instant::now();
    tracing::info!("starting to defragment");
    let path = member.config.paths().store;
    let before = member.store.sizes();
    tracing::info!(
        path = %path.display(),
        "current-db-size-bytes" = before.total_bytes,
        "current-db-size" = size_text(before.total_bytes),
        "current-db-size-in-use-bytes" = before.in_use_bytes,
        "current-db-size-in-use" = size_text(before.in_use_bytes),
        "defragmenting"
    );
    member.metrics.defrag_inflight.set(1.0);
    if stops_serving {
        tracing::warn!(
            service = "",
            status = "NOT_SERVING",
            reason = "defrag is active",
            "grpc service status changed"
        );
        member.lifecycle.advance(Transition::Set(Impairment::Defragmenting, true));
    }
    let result = copy_in_steps(&member.raft, &member.store, is_manual);
    if stops_serving {
        tracing::info!(service = "", status = "SERVING", "grpc service status changed");
        member.lifecycle.advance(Transition::Set(Impairment::Defragmenting, false));
    }
    member.metrics.defrag_inflight.set(0.0);
    member.metrics.defrag.observe(started.elapsed().as_secs_f64());
    let old = result?;
    member.store.measure_file();
    let after = member.store.sizes();
    tracing::info!(
        path = %path.display(),
        "current-db-size-bytes-diff" = after.total_bytes as i64 - before.total_bytes as i64,
        "current-db-size-in-use-bytes-diff" = after.in_use_bytes as i64 - before.in_use_bytes as i64,
        "current-db-size-bytes" = after.total_bytes,
        "current-db-size" = size_text(after.total_bytes),
        "current-db-size-in-use-bytes" = after.in_use_bytes,
        "current-db-size-in-use" = size_text(after.in_use_bytes),
        took = ?started.elapsed(),
        "finished defragmenting directory"
    );
    Ok(old)
}

fn copy_in_steps(raft: &RaftHandle, store: &Store, is_manual: bool) -> Result<RetiredFile, Error> {
    let mut copy = store.storage.begin_defragment()?;
    hit(Failpoint::DefragBeforeCopy);
    let live_bytes = store.storage.sizes()?.live_bytes;
    let mut throttled_steps_left = THROTTLED_STEPS_FACTOR * live_bytes.div_ceil(STEP_BYTES as u64);
    let mut throttle = Throttle::new(&raft.status);
    let mut is_busy = false;
    while match (is_manual, is_busy) {
        (true, _) => copy.step_quickly()?,
        (false, true) => copy.step_during_writes(STEP_BYTES)?,
        (false, false) => copy.step(STEP_BYTES)?,
    } {
        if store.flush.is_stopping() {
            return Err(Error::Stopped);
        }
        let delay = throttle.next_delay(&raft.status);
        is_busy = !is_manual && !delay.is_zero() && throttled_steps_left > 0;
        if is_busy {
            throttled_steps_left -= 1;
            std::thread::sleep(delay);
        }
        throttle.begin_slice();
    }
    let mut is_log_open = true;
    let finished = copy.finish(|| {
        is_log_open = store.sync_commit(store.storage.applied().index);
        is_log_open
    });
    // A member closes its WAL when it stops or restarts on a snapshot. That is not a failure of the database.
    if is_log_open { Ok(finished?) } else { Err(Error::Stopped) }
}

/// Frees the replaced file by truncating it in throttled steps. Waits a limited time for readers in other processes. If
/// another file is still being truncated, frees this file at once, so that repeated calls do not accumulate threads.
fn shrink(raft: &RaftHandle, store: &Store, mut old: RetiredFile) {
    // Wait until all views are dropped. Otherwise the thread that drops the last one, possibly a network thread, would
    // free the file. The wait is bounded, because each view has a time limit.
    while store.storage.has_device() && old.has_views() && !store.flush.is_stopping() {
        std::thread::sleep(READERS_POLL_INTERVAL);
    }
    let Some(_guard) = store.flush.shrink_lock().try_lock() else { return };
    let deadline = Instant::now() + READERS_TIMEOUT;
    let mut throttle = Throttle::new(&raft.status);
    while old.shrink(SHRINK_BYTES) {
        if store.flush.is_stopping() || (old.has_readers() && Instant::now() > deadline) {
            return;
        }
        let delay = if old.has_readers() {
            READERS_POLL_INTERVAL
        } else {
            throttle.next_delay(&raft.status)
        };
        std::thread::sleep(delay);
        throttle.begin_slice();
    }
}

#[cfg(test)]
mod tests {
    use etched_sim::{Loss, SimDisk, SimMedium};
    use etched_storage::{Applied, Commit, Durability, Options, Storage, Table};
    use etched_wal::disk::Disk as _;

    use super::*;
    use crate::testing;

    #[test]
    fn repeated_defragment_does_not_wait_for_readers_of_the_old_file() {
        let parts =
            testing::start_as(&SimDisk::new(), testing::config()).expect("the member starts");
        testing::with_member(parts, async |member, _| {
            let reader = member.store.storage.view();
            for _ in 0..3 {
                run(Arc::clone(&member)).await.expect("the disk has space");
                // The lock is released, although the old file cannot be freed while `reader` exists.
                assert!(member.store.flush.defragment_lock().try_lock().is_ok());
            }
            drop(reader);
        });
    }

    #[test]
    fn defragment_on_a_stopped_member_does_not_blame_the_disk() {
        let parts =
            testing::start_as(&SimDisk::new(), testing::config()).expect("the member starts");
        let member = testing::with_member(parts, async |member, _| member);
        let copied = copy_in_steps(&member.raft, &member.store, true).map(drop);
        assert!(matches!(copied, Err(Error::Stopped)), "{copied:?}");
        member.lifecycle.threads.join();
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let called = runtime.expect("the runtime starts").block_on(run(member));
        assert!(matches!(called, Err(Error::Stopped)), "{called:?}");
    }

    fn store(disk: &SimDisk) -> Storage {
        let options = Options { cache_bytes: 1 << 20, ..Options::default() };
        let opened = Storage::open_on(Arc::new(SimMedium::new(disk)), options);
        opened.unwrap_or_else(|error| panic!("{error}")).0
    }

    fn commit(index: u64, rows: u64) -> Commit {
        let value = bytes::Bytes::from(vec![index as u8; 300]);
        let row = |row: u64| (Table::Lease, row.to_be_bytes().to_vec().into(), Some(value.clone()));
        let rows = (0..rows).map(row).collect();
        Commit { applied: Applied { index, term: 1 }, rows, ..Commit::default() }
    }

    /// Defragments the file with the commit `second` during the copy, and frees the old file.
    fn defragment(storage: &Storage, second: &Commit) -> etched_storage::Result<()> {
        let mut copy = storage.begin_defragment()?;
        while copy.step(STEP_BYTES)? {}
        storage.commit(second, Durability::Buffered)?;
        let mut old = copy.finish(|| true)?;
        assert!(!old.has_readers());
        while old.shrink(300_000) {}
        Ok(())
    }

    /// etcd issue 14685.
    #[test]
    fn crash_during_defragment_leaves_the_old_or_the_new_file() {
        for loss in [Loss::Process, Loss::Unsynced, Loss::Torn(1), Loss::Torn(2)] {
            for crash_at in 0.. {
                let disk = SimDisk::new();
                disk.create_dir("/data/member/snap".as_ref()).expect("the disk works");
                let storage = store(&disk);
                storage.commit(&commit(1, 100), Durability::Checkpoint).expect("the disk works");
                disk.crash_after(crash_at);
                let done = defragment(&storage, &commit(2, 3));
                let crashed = disk.has_crashed();
                drop(storage);
                disk.restart(loss);
                let case = format!("crash after {crash_at}, {loss:?}");
                let storage = store(&disk);
                let applied = storage.applied().index;
                assert!(applied == 2 || (applied == 1 && done.is_err()), "{case}: at {applied}");
                let rows =
                    storage.rows(Table::Lease).unwrap_or_else(|error| panic!("{case}: {error}"));
                let changed = rows.iter().filter(|(_, value)| value[0] == 2).count();
                assert_eq!(
                    (rows.len(), changed),
                    (100, if applied == 2 { 3 } else { 0 }),
                    "{case}"
                );
                assert_eq!(
                    disk.list("/data/member/snap".as_ref()).expect("the directory exists"),
                    ["db"],
                    "{case}"
                );
                if !crashed {
                    assert!(crash_at > 20, "only {crash_at} steps");
                    break;
                }
            }
        }
    }
}
