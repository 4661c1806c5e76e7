//! Sequences of procedures that random seeds reach too rarely. Each names a counter that shows its situation.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use etched_cluster::initial::ClusterState;
use etched_sim::SimDisk;

use super::super::Goal;
use super::super::plan::{FAR, Plan};
use super::Setup;
use super::procedures::{self, Procedure};
use super::restores::{self, Restart};
use super::site::{Site, id_at};

const THREE: Setup = Setup {
    size: 3,
    auto_join: false,
    latency: Duration::from_millis(1),
    catch_up_entries: 5000,
    has_partitions: false,
    has_users: false,
};
const WITH_AUTO_JOIN: Setup = Setup { auto_join: true, ..THREE };
const ORDER: &[usize] = &[0, 1, 2];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Scenario {
    JoinPastEmptyPeer,
    WipeMemberWithoutPeers,
    WipedMemberStartsFirst,
    RestoreReplacedMember,
    DivergeAfterRestart,
    RepeatRestore,
    RemoveLeaderOfTwo,
}

/// The name, the counter that must rise, the cluster, and the steps.
const SCENARIOS: [(&str, &str, Setup, Scenario); 7] = [
    ("join-past-empty-peer", "procedures", Setup { size: 5, ..THREE }, Scenario::JoinPastEmptyPeer),
    (
        "wiped-without-peers",
        "WipedMemberServesAlone",
        WITH_AUTO_JOIN,
        Scenario::WipeMemberWithoutPeers,
    ),
    (
        "wiped-starts-first",
        "procedures",
        Setup { latency: FAR, ..THREE },
        Scenario::WipedMemberStartsFirst,
    ),
    ("restore-replaced-member", "procedures", WITH_AUTO_JOIN, Scenario::RestoreReplacedMember),
    (
        "diverge-after-restart",
        "DifferentLeasesTolerated",
        Setup { latency: FAR, ..THREE },
        Scenario::DivergeAfterRestart,
    ),
    ("repeated-restore", "RepeatedRestoreUndone", THREE, Scenario::RepeatRestore),
    (
        "removed-leader-of-two",
        "QuorumLostOnPurpose",
        Setup { has_users: true, ..THREE },
        Scenario::RemoveLeaderOfTwo,
    ),
];

/// Returns the name of each scenario, and the counter that must rise.
pub(in super::super) fn all() -> Vec<Goal> {
    SCENARIOS.iter().map(|(name, counter, ..)| (*name, *counter, 1)).collect()
}

pub(in super::super) fn plan(name: &str, seed: u64) -> Plan {
    let (.., setup, scenario) =
        SCENARIOS.iter().find(|scenario| scenario.0 == name).expect("the scenario exists");
    setup.plan(seed, &[Procedure::Scenario(*scenario)])
}

pub(super) async fn perform(site: &mut Site, scenario: Scenario) {
    match scenario {
        Scenario::JoinPastEmptyPeer => join_past_empty_peer(site).await,
        Scenario::WipeMemberWithoutPeers => {
            site.machines[0].config.initial_cluster.truncate(1);
            procedures::remove_and_add(site, 0, 1).await;
        }
        Scenario::WipedMemberStartsFirst => wiped_member_starts_first(site).await,
        Scenario::RestoreReplacedMember => restore_replaced_member(site).await,
        Scenario::DivergeAfterRestart => procedures::diverge(site, ORDER, false).await,
        Scenario::RepeatRestore => repeat_restore(site).await,
        Scenario::RemoveLeaderOfTwo => procedures::remove_leader_of_two(site, ORDER).await,
    }
}

/// Members join a restored member although the first peer that they ask has no log.
async fn join_past_empty_peer(site: &mut Site) {
    restores::restore_one_of_all(site, 4).await;
    for machine in &mut site.machines {
        machine.config.initial_cluster_state = ClusterState::Existing;
    }
    site.start(0);
    let first = site.wait_for("m0 does not join", async || site.running(0)).await;
    assert!(first.cluster.members().is_empty(), "m0 has a log without a quorum");
    (1..4).for_each(|index| site.start(index));
}

/// One of the two members that have the last writes loses its volume in a power cut, and starts before the others.
async fn wiped_member_starts_first(site: &mut Site) {
    let [current, lagging, wiped] = [0, 1, 2];
    site.await_writes(ORDER).await;
    site.end(lagging, None).await;
    site.await_writes(&[current, wiped]).await;
    site.cut_power(&[current, wiped]).await;
    site.machines[wiped].disk = SimDisk::new();
    site.start(wiped);
    site.wait_for("the wiped member does not start", async || site.running(wiped)).await;
    site.start(lagging);
    site.expect_no_service(&[lagging, wiped], "serves without the last writes").await;
    assert!(site.has_exited(wiped), "the wiped member keeps running");
    site.stop(&[wiped]).await;
    site.start(current);
    site.remove(wiped, current).await;
    site.add(wiped, current).await;
}

/// A rolling restore begins with a member that was replaced.
async fn restore_replaced_member(site: &mut Site) {
    let original = site.member(0).await.member_id.get();
    procedures::lose_one_volume(site, 0, 1).await;
    assert_ne!(id_at(&*site.member(1).await, 0), Some(original), "m0 was not replaced");
    let backup = restores::save(site).await;
    let volumes = restores::prepare(site, &backup, "").await;
    site.stop(&[0]).await;
    site.machines[0].disk = volumes[0].clone();
    restores::expect_not_to_join(site, 0).await;
    restores::replace_volumes(site, &volumes, &ORDER[1..], Restart::Rolling).await;
    assert_eq!(site.member(0).await.member_id.get(), original);
}

/// An old member undoes a repeated restore, and a new token helps.
async fn repeat_restore(site: &mut Site) {
    let backup = restores::save(site).await;
    let volumes = restores::prepare(site, &backup, "").await;
    restores::replace_volumes(site, &volumes, ORDER, Restart::Rolling).await;
    site.check_data().await;
    let volumes = restores::prepare(site, &backup, "").await;
    site.record.borrow_mut().is_suspended = true;
    site.stop(&ORDER[..2]).await;
    // The two clusters look the same from the first commit of the restored members until their first request.
    site.lose_requests();
    for (index, volume) in volumes.iter().enumerate().take(2) {
        site.machines[index].disk = volume.clone();
        site.start(index);
    }
    // A member that has led has a request of its own in its log, which gives it a third history.
    let leaders = RefCell::new(BTreeSet::new());
    let meets_old = |index: &usize| {
        let Some((restored, old)) = site.running(*index).zip(site.running(2)) else { return false };
        leaders.borrow_mut().extend(restored.raft.is_leader().then_some(*index));
        !leaders.borrow().contains(index)
            && old.peers.active_since(restored.member_id.get()).is_some()
    };
    match site.soon(async || (0..2).filter(meets_old).last()).await {
        Some(follower) => site.stop(&[1 - follower]).await,
        // This seed misses the situation, so the restore continues.
        None => restores::replace_volumes(site, &volumes, &[2], Restart::Rolling).await,
    }
    site.require_connected();
    restores::finish_repeated_restore(site, &backup, ORDER).await;
}
