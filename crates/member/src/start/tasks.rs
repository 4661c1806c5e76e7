//! Starts all background tasks of a member. The server and the simulation share this list of tasks.

use std::sync::Arc;

use etched_wal::disk::Disk;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::auth::exposure;
use crate::cluster::proposer::Proposer;
use crate::cluster::publish;
use crate::cluster::version_monitor;
use crate::corruption;
use crate::repair::detect::{compare, full_member, missing_data, monitor};
use crate::repair::evidence::files::RepairFiles;
use crate::repair::help::promote;
use crate::state::member::MemberState;
use crate::store::auto_compaction;
use crate::store::flush::defragment;
use crate::store::upkeep;

/// Starts the background tasks on this network thread. They run until `stop` becomes true, or until the returned set is
/// shut down.
pub fn start<D: Disk>(
    state: &Arc<MemberState>,
    disk: D,
    stop: &watch::Receiver<bool>,
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    let member = || Arc::clone(state);
    let files = RepairFiles::new(disk, &state.config);
    if !state.lifecycle.is_published() {
        spawn(&mut tasks, stop, publish::run(member()));
    }
    spawn(&mut tasks, stop, monitor::run(member(), files.clone()));
    spawn(&mut tasks, stop, compare::run(member()));
    spawn(&mut tasks, stop, promote::run(member()));
    spawn(&mut tasks, stop, corruption::run_periodic_checks(member()));
    spawn(&mut tasks, stop, corruption::run_compact_hash_checks(member()));
    spawn(&mut tasks, stop, corruption::run_dispute_checks(member()));
    let member = member();
    spawn(&mut tasks, stop, async move {
        tokio::join!(
            missing_data::run(&member),
            run_jobs(&member),
            full_member::run(&member, &files)
        );
    });
    tasks
}

/// Starts `task`, and cancels it when `stop` becomes true.
fn spawn(
    tasks: &mut JoinSet<()>,
    stop: &watch::Receiver<bool>,
    task: impl Future<Output = ()> + 'static,
) {
    let mut stop = stop.clone();
    tasks.spawn_local(async move {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => {}
            () = task => {}
        }
    });
}

/// Runs the background jobs, passing each only the handles that it needs.
async fn run_jobs(member: &Arc<MemberState>) {
    let MemberState { config, store, reader, raft, metrics, lifecycle, .. } = &**member;
    let proposer = Proposer::new(member);
    let threads = &lifecycle.threads;
    let ticker = member.lifecycle.job_ticker();
    let rank = || member.cluster.read().members.range(..member.member_id.get()).count();
    let defragment = async || defragment::run_automatic(Arc::clone(member)).await;
    let upkeep = async {
        // Wait until the member is published, because it has applied its log by then.
        member.lifecycle.published().await;
        tokio::join!(
            upkeep::alarm::run(ticker, config, store, threads, proposer),
            upkeep::shrink::run(ticker, config, store, reader, threads, rank, defragment),
            upkeep::history_growth::run(ticker, config, store, reader, proposer),
            upkeep::index::run(ticker, store, reader, raft, threads)
        );
    };
    // Run the preload and the check in sequence, because they would compete for the disk.
    let read_file = async {
        upkeep::preload::run(store, threads).await;
        member.lifecycle.published().await;
        upkeep::check::run(store, raft, metrics, threads).await;
    };
    let is_sole_voter = || member.cluster.read().has_sole_voter(member.member_id.get());
    let check_files = upkeep::directories::run(ticker, store, raft, threads, is_sole_voter);
    tokio::join!(
        async { raft.fail(check_files.await) },
        upkeep,
        read_file,
        exposure::monitor(member),
        auto_compaction::run(config.auto_compaction, reader, proposer),
        version_monitor::watch_version(config, proposer),
        version_monitor::watch_downgrade(config, proposer)
    );
}
