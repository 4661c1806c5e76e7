//! Keeps the file `peers` of a running member up to date, and stops the member if its peers run a cluster with a forked
//! history.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::fatal::Fatal;
use etched_settings::Gate;
use etched_wal::disk::Disk;
use tokio::sync::oneshot;
use tokio::time::{sleep, sleep_until, timeout, timeout_at};

use crate::repair::evidence::damage::DataFault;
use crate::repair::evidence::files::{PeersFile, RepairFiles};
use crate::repair::evidence::history::{EMPTY_ORIGIN, LogHistory, UNRECORDED_ORIGIN};
use crate::repair::protocol::StatusRequest;
use crate::repair::protocol::survey::Survey;
use crate::state::member::MemberState;

/// The polling interval for store damage while the `peers` file is being written. Also the minimum time between
/// surveys.
const INTERVAL: Duration = Duration::from_millis(400);
/// Maximum delay between attempts to learn the origin. With etcd peers, no attempt ever succeeds.
const LEARN_BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Runs until the member stops.
pub(crate) async fn run<D: Disk>(member: Arc<MemberState>, files: RepairFiles<D>) {
    tokio::join!(
        maintain_peers_file(&member, &files),
        watch_histories(&member),
        learn_origin(&member)
    );
}

/// Keeps the `peers` file up to date. Also stops the member if any reader has found damage, because redb then fails
/// other reads too.
async fn maintain_peers_file<D: Disk>(member: &MemberState, files: &RepairFiles<D>) {
    let mut saved = files.peers();
    let mut writing = None::<oneshot::Receiver<()>>;
    loop {
        if let Some(damage) = member.store.damage() {
            member.raft.fail(Fatal::Unreadable(damage));
        }
        if let Some(written) = &mut writing
            && timeout(INTERVAL, written).await.is_err()
        {
            continue;
        }
        writing = None;
        // A learner that replays the log passes through old configurations that do not include it.
        let is_member = member.cluster.read().member(member.member_id).is_some();
        let was_always_alone = saved.is_none()
            && member.config.initial_cluster.len() < 2
            && member.cluster.read().members.len() == 1;
        if is_member
            && !was_always_alone
            && let peers = current_peers(member)
            && saved.as_ref() != Some(&peers)
        {
            let files = files.clone();
            saved = Some(peers.clone());
            // A failed write is ignored. Without the file, a repair queries the members in `--initial-cluster`.
            let write = move || drop(files.set_peers(&peers));
            writing = member.lifecycle.threads.run("peers-file", write).ok();
        }
        let _ =
            timeout_at(member.lifecycle.job_ticker().next_tick(), member.repair.changed.notified())
                .await;
    }
}

fn current_peers(member: &MemberState) -> PeersFile {
    let members = member.cluster.members();
    let history = member.identity.history().to_persistent();
    PeersFile {
        cluster_id: member.cluster_id,
        member_id: member.member_id.get(),
        members,
        history,
        wal_dir: member.config.wal_dir.clone(),
        promotes_itself: member.repair.promotes_itself.load(Ordering::Relaxed),
        removals: member.repair.removals.lock().clone(),
    }
}

/// Compares the local history with the peers' histories while this member has no leader or is not published. Also
/// compares it with the histories of unknown processes that have contacted this member.
async fn watch_histories(member: &MemberState) {
    let config = &member.config;
    let mut reported = Vec::new();
    while config.has(Gate::SelfRepair) {
        let mut others = member.repair.unknown_peers.take();
        // Unknown processes matter only to a member that started with an empty store, because it may have lost its
        // volume and formed a second cluster. A restored member is meant to keep running.
        if member.repair.history.lock().origin != Some(EMPTY_ORIGIN) {
            others.clear();
        }
        if member.raft.leader().is_none() || !member.lifecycle.is_published() {
            others.extend(member.cluster.other_peer_urls(member.member_id));
        }
        if others.is_empty() {
            sleep_until(member.lifecycle.job_ticker().last_tick_within(config.election_timeout))
                .await;
            continue;
        }
        let history_before = member.identity.history();
        let survey = survey_at(member, &others).await;
        // Check the local history from both before and after the survey, because a restored member can receive its
        // first entry at any moment.
        let own = member.identity.as_caller();
        let history = member.identity.history();
        let urls = member.cluster.peer_urls(own.member_id).unwrap_or_default();
        let has_active_fork = |history| survey.has_active_fork(own, &urls, history);
        if has_active_fork(&history_before) && has_active_fork(&history) {
            tracing::error!(
                "this member stops serving, because a cluster with another history runs at its peers' addresses"
            );
            return member.stop_for(DataFault::OtherHistory { history, others });
        }
        let mut forked_urls = survey.forked_peer_urls(own, &history);
        forked_urls.retain(|urls| survey.forked_peer_urls(own, &history_before).contains(urls));
        if !forked_urls.is_empty() && forked_urls != reported {
            tracing::error!(
                "peer-urls" = ?forked_urls,
                "what-to-do" = "restore the same snapshot on all members, or replace those that have the wrong data",
                "these members have another history, so this one does not talk to them"
            );
        }
        reported = forked_urls;
        sleep(config.election_timeout).await;
    }
}

/// Queries the peers once after startup, then retries until the origin is known.
async fn learn_origin(member: &MemberState) {
    member.lifecycle.published().await;
    let mut backoff = INTERVAL;
    while learn_from_peers(member).await.is_err() || member.identity.history().origin.is_none() {
        // Retry early when a peer connects, because it may just have been upgraded.
        let _ = timeout(backoff, member.repair.peer_connected.notified()).await;
        sleep(INTERVAL).await;
        backoff = LEARN_BACKOFF_MAX.min(2 * backoff);
    }
}

/// Merges what the peers know about the start of the raft log and about removals.
///
/// # Errors
/// Fails if the local member has no quorum, because it may then not belong to the peers' cluster.
pub(crate) async fn learn_from_peers(member: &MemberState) -> Result<(), Error> {
    member.reads.wait_for_linearizable_read().await?;
    let survey = survey_members(member).await;
    let own = member.identity.history();
    let mut without_origin = 0;
    for view in
        survey.with_same_history(member.identity.as_caller(), &own).filter(|view| view.has_leader)
    {
        member.repair.removals.lock().merge(&view.removals);
        let mut history = member.repair.history.lock();
        // An equal last term shows that the peer follows the same leader.
        let is_same =
            |other: &&LogHistory| other.last().1 == own.last().1 && !history.contradicts(other);
        if let Some(other) = view.history.as_ref().filter(is_same) {
            history.inherit(other);
            without_origin += usize::from(other.origin.is_none());
        }
    }
    if without_origin == survey.0.len() {
        member.repair.history.lock().origin.get_or_insert(UNRECORDED_ORIGIN);
    }
    member.repair.changed.notify_one();
    Ok(())
}

/// Queries the status of all other members.
pub(crate) async fn survey_members(member: &MemberState) -> Survey {
    survey_at(member, &member.cluster.other_peer_urls(member.member_id)).await
}

async fn survey_at(member: &MemberState, others: &[Vec<String>]) -> Survey {
    let request = StatusRequest::default();
    let timeout = 2 * member.config.election_timeout;
    Survey::collect(&member.peers.client, Some(member.cluster_id), others, &request, timeout).await
}
