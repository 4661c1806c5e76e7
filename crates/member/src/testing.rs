//! Runs whole members in tests of this crate and of others.
//!
//! The test provides the disk. [`stepped`](crate::raft::stepped) runs a member step by step instead of on threads.

use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::ApplyResponse;
use etched_authentication::{NoCredentials, TokenProvider};
use etched_datadir::load::OpenStore;
use etched_settings::Config;
use etched_wal::disk::Disk;
use prost::Message;
use tokio::sync::watch;
use tokio::task::LocalSet;

use crate::peers::links::client::PeerClient;
use crate::peers::links::received_snapshots::ReceivedSnapshots;
use crate::raft::interface::event::Event;
use crate::start::bootstrap::initial_cluster::InitialCluster;
use crate::start::bootstrap::open_storage::open_storage;
use crate::start::bootstrap::{Environment, MemberParts, boot};
use crate::state::member::MemberState;

/// Settings with limits so small that a short test reaches them.
pub fn config() -> Config {
    Config {
        data_dir: "/data".into(),
        log_segment_bytes: 16 << 10,
        checkpoint_log_bytes: 6_000,
        commit_bytes: 1_500,
        compaction_batch: 7,
        compaction_pause: Duration::ZERO,
        ..Config::default()
    }
}

/// Starts a member as a server does. `open` opens the database file on `disk`; `received` holds the snapshots that this
/// process received before.
///
/// # Errors
/// The error with which a server would exit.
pub fn start<D: Disk>(
    disk: &D,
    open: &OpenStore<'_>,
    config: Config,
    received: &ReceivedSnapshots,
) -> Result<MemberParts<D>, String> {
    let config = Config { cache_bytes: 1 << 20, ..config };
    let initial_cluster = InitialCluster::for_restart(&config);
    let environment = Environment::new(PeerClient::default(), 1);
    let mut parts =
        open_member(disk, open, config, received, initial_cluster.as_ref(), environment)?;
    parts.raft_thread.start().map_err(|error| error.to_string())?;
    Ok(parts)
}

/// Opens a member without replaying its log. This is the first part of [`start`].
///
/// # Errors
/// The error with which a server would exit.
pub fn open_member<D: Disk>(
    disk: &D,
    open: &OpenStore<'_>,
    config: Config,
    received: &ReceivedSnapshots,
    initial_cluster: Option<&InitialCluster>,
    environment: Environment,
) -> Result<MemberParts<D>, String> {
    let (storage, _etcd_lock) =
        open_storage(&config, disk, open, received).map_err(|error| error.to_string())?;
    let tokens = TokenProvider::new(&config.auth).map_err(|error| error.to_string())?;
    boot(config, initial_cluster, environment, disk.clone(), storage, tokens)
        .map_err(|error| error.to_string())
}

/// [`start`] on a simulated disk.
#[cfg(test)]
pub(crate) fn start_as(
    disk: &etched_sim::SimDisk,
    config: Config,
) -> Result<MemberParts<etched_sim::SimDisk>, String> {
    let open = |path: &std::path::Path, options| disk.open_store(path, options);
    start(disk, &open, config, &ReceivedSnapshots::default())
}

/// Runs the member's threads until `work` returns, then stops the member if its disk still works. The receiver passed
/// to `work` is notified if a thread exits early.
pub fn with_member<D: Disk, T>(
    parts: MemberParts<D>,
    work: impl AsyncFnOnce(Arc<MemberState>, watch::Receiver<bool>) -> T,
) -> T {
    let MemberParts { state: member, raft_thread, flusher, .. } = parts;
    let (ended, ended_receiver) = watch::channel(false);
    let threads = [
        std::thread::spawn({
            let ended = ended.clone();
            move || {
                let _ = raft_thread.run();
                ended.send_replace(true);
            }
        }),
        std::thread::spawn(move || {
            let flusher = flusher.expect("the flusher has not been taken");
            if flusher.run().is_err() {
                ended.send_replace(true);
            }
        }),
    ];
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("the runtime builds");
    let local = LocalSet::new();
    crate::network_thread::enter::enter(&local, &member, 0);
    let result = local.block_on(&runtime, work(Arc::clone(&member), ended_receiver));
    member.store.flush.stop();
    let [raft_thread, flusher] = threads;
    flusher.join().expect("the flusher does not panic");
    member.raft.inbox.push(Event::Stop);
    raft_thread.join().expect("the raft thread does not panic");
    result
}

/// Proposes a request that can be rejected only for lack of space. Returns the revision of the response, or `None` if
/// the member has stopped or has no space.
pub async fn propose(
    member: &MemberState,
    kind: RequestKind,
    message: &impl Message,
) -> Option<i64> {
    let outcome =
        member.proposals.submit(NoCredentials, kind, &message.encode_to_vec()).await.ok()?;
    let response = match outcome.result {
        Err(Error::NoSpace) => return None,
        result => result.expect("only NoSpace can reject this workload"),
    };
    assert!(!matches!(
        response,
        ApplyResponse::Txn(_) | ApplyResponse::LeaseGranted { .. } | ApplyResponse::Alarms(_)
    ));
    Some(outcome.revision)
}

/// Internal parts of a member, exposed so that tests can modify them.
pub struct Internals<'m> {
    pub lessor: &'m parking_lot::Mutex<etched_lease::Lessor>,
    pub storage: &'m Arc<etched_storage::Storage>,
    pub flush: &'m crate::store::database::flush_queue::FlushQueue,
    pub inbox: &'m crate::raft::interface::inbox::Inbox<Event>,
    pub received: &'m ReceivedSnapshots,
}

impl MemberState {
    /// See [`Internals`].
    pub fn internals(&self) -> Internals<'_> {
        Internals {
            lessor: &self.leases.lessor,
            storage: &self.store.storage,
            flush: &self.store.flush,
            inbox: &self.raft.inbox,
            received: &self.peers.received,
        }
    }
}
