//! Situations that random seeds reach too rarely. Each test first asserts that it has reached its situation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_fuzz::Rng;
use etched_member::leases::stream::Renewals;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb as pb;
use etched_settings::{Config, Gate};

use crate::clients::{has_ended, spawn};
use crate::cluster::{Cluster, HANG_DELAY, is_removed};
use crate::deadlines::{Fault, serve};
use crate::exemptions;
use crate::faults::{LOOPBACK, ROUND_TRIP_150_MS, ROUND_TRIP_600_MS, run, run_with, term};
use crate::plan::{Action, Kind};
use crate::profile::add_learner;
use crate::recovery::Recovery;
use crate::watches::Watch;
use crate::{repair, requests};

/// The seeds with which `Host::crash` kills only the process, and loses all unsynced data.
const KILL: u64 = 0;
const POWER_CUT: u64 = 1;

#[test]
fn sole_voter_sends_nothing_to_its_learner_before_persisting_its_term() {
    run(1, LOOPBACK, 1, |cluster, _| {
        add_learner(cluster);
        let mut terms = Vec::new();
        for delay in [HANG_DELAY, Duration::ZERO] {
            cluster.hosts[0].crash(POWER_CUT, &cluster.world);
            cluster.hosts[0].delays.log = delay;
            cluster.hosts[0].start(&mut cluster.world);
            cluster
                .eventually("the sole voter does not lead", |cluster| cluster.leader().is_some());
            terms.push(term(cluster));
            cluster.run_for(cluster.world.config.election_timeout);
        }
        assert_eq!(terms[0], terms[1], "the first vote has reached the disk");
    });
}

#[test]
fn force_new_cluster_recovers_a_two_member_cluster_that_removed_its_leader() {
    let test = |cluster: &mut Cluster<'_>, _: &mut Rng| {
        cluster.write();
        let node_id = cluster.leader().unwrap().id();
        let host_index = node_id as usize - 1;
        let id = cluster.world.next_request(1);
        let kind = ConfChangeKind::RemoveNode;
        let change = ConfChange { id, kind, node_id, context: Bytes::new() };
        cluster.leader().unwrap().reconfigure(change, &cluster.world);
        cluster.eventually("the leader is not removed", |cluster| {
            is_removed(cluster.hosts[host_index].running.as_ref().unwrap(), node_id)
        });
        cluster.world.network.clear();
        // A graceful stop writes the removal to the database.
        let member = cluster.hosts[host_index].running.take().unwrap().member;
        member.stop().unwrap();
        cluster.hosts[host_index].crash(KILL, &cluster.world);
        assert_eq!(cluster.recover(), Recovery::QuorumLost);
        assert!(cluster.hosts[host_index].running.is_none(), "a removed member starts");
        cluster.force_most_advanced();
        assert_eq!(exemptions::take().get("WritesLostByForce"), None);
        assert_eq!(cluster.leader().unwrap().member.state.reader.current_revision(), 3);
    };
    run_with(2, ROUND_TRIP_150_MS, 1, |_| (), test);
}

#[test]
fn two_member_cluster_survives_a_leader_crash_during_follower_removal() {
    run(2, ROUND_TRIP_150_MS, 1, |cluster, _| {
        let leader = cluster.leader().unwrap().id();
        let host_index = leader as usize - 1;
        let index = cluster.leader().unwrap().member.node().last_index() + 1;
        let id = cluster.world.next_request(1);
        let kind = ConfChangeKind::RemoveNode;
        let change = ConfChange { id, kind, node_id: 3 - leader, context: Bytes::new() };
        cluster.leader().unwrap().reconfigure(change, &cluster.world);
        cluster.eventually("the removal is not logged", |cluster| {
            cluster.leader().unwrap().member.logged() >= index
        });
        cluster.hosts[host_index].delays.log = HANG_DELAY;
        cluster.eventually("the removal is not committed", |cluster| {
            cluster.leader().unwrap().member.node().commit() >= index
        });
        cluster.run_for(3 * cluster.world.round_trip());
        assert!(cluster.hosts[host_index].running.as_ref().unwrap().member.applied() < index);
        cluster.hosts[host_index].crash(POWER_CUT, &cluster.world);
        // A graceful stop would write the removal to the follower's database, if it had been applied.
        cluster.hosts[1 - host_index].running.take().unwrap().member.stop().unwrap();
        cluster.hosts[1 - host_index].crash(KILL, &cluster.world);
    });
}

#[test]
fn no_entry_is_applied_twice_if_a_snapshot_is_newer_than_its_message() {
    let test = |cluster: &mut Cluster<'_>, _: &mut Rng| {
        let follower = cluster.leader().unwrap().id() as usize % 3;
        cluster.hosts[follower].crash(KILL, &cluster.world);
        (0..30).for_each(|_| cluster.write());
        cluster.run_for(cluster.world.config.request_timeout());
        cluster.world.next_snapshot_is_ahead = true;
        cluster.expect_recovery();
        let outcome = cluster.world.checks().outcome;
        assert_eq!((outcome.snapshots_ahead, outcome.snapshots), (1, 1));
    };
    let drop_log_early = |config: &mut Config| {
        config.checkpoint_log_bytes = 1000;
        config.gates.set(Gate::KeepLogForAbsentMembers, false);
    };
    run_with(3, LOOPBACK, 1, drop_log_early, test);
}

#[test]
fn store_repair_keeps_an_acknowledged_entry_that_the_donor_lacks() {
    run(3, ROUND_TRIP_150_MS, 1, |cluster, rng| {
        cluster.run_for(cluster.world.config.election_timeout);
        let leader = cluster.leader().unwrap().id() as usize - 1;
        let [repaired, donor] = [1, 2].map(|step| (leader + step) % 3);
        cluster.hosts[donor].paused_until = u64::MAX;
        cluster.write();
        cluster.hosts[leader].crash(POWER_CUT, &cluster.world);
        cluster.world.network.clear();
        repair::replace_store(cluster, repaired, rng);
        assert_eq!(cluster.world.checks().outcome.repairs, 1);
        cluster.hosts[donor].paused_until = 0;
        cluster.eventually("the acknowledged write is lost", |cluster| {
            cluster
                .leader()
                .is_some_and(|running| running.member.state.reader.current_revision() == 2)
        });
    });
}

#[test]
fn watch_resumes_after_enabling_auth_closes_its_stream() {
    run(1, LOOPBACK, 1, |cluster, rng| {
        for kind in [Kind::Watch; 20] {
            cluster.act(&Action { step: 0, kind, seed: rng.next_u64() });
        }
        cluster.act(&Action { step: 0, kind: Kind::Receive, seed: 0 });
        for _ in 0..10 {
            let put = Some(pb::PutRequest { key: requests::any_key(rng), ..Default::default() });
            cluster.propose_as_root(pb::InternalRaftRequest { put, ..Default::default() });
        }
        cluster.eventually("a put fails", |cluster| cluster.world.checks().outcome.revisions == 10);
        cluster.act(&Action { step: 0, kind: Kind::EnableAuth, seed: 0 });
        cluster.eventually("authentication stays off", |cluster| {
            cluster.leader().unwrap().member.state.auth.is_enabled()
        });
        assert_eq!(cluster.world.checks().outcome.events, 0);
        cluster.check_watches();
        let outcome = cluster.world.checks().outcome;
        assert!(outcome.closed > 0 && outcome.events > 0, "{outcome:?}");
    });
}

#[test]
fn watch_from_the_compact_revision_receives_a_delete_at_that_revision() {
    run(1, LOOPBACK, 1, |cluster, _| {
        cluster.write();
        let delete_range = Some(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() });
        cluster.propose_as_root(pb::InternalRaftRequest { delete_range, ..Default::default() });
        let revision = 3;
        let compaction = Some(pb::CompactionRequest { revision, physical: false });
        cluster.propose_as_root(pb::InternalRaftRequest { compaction, ..Default::default() });
        cluster.eventually("no compaction", |cluster| cluster.world.checks().compacted == revision);
        cluster.watches.push(Watch::from_revision("k".into(), revision));
        cluster.check_watches();
        assert_eq!(cluster.world.checks().outcome.events, 1);
    });
}

#[test]
fn renewals_are_batched_once_the_forwarding_member_becomes_leader() {
    const LEASES: i64 = 300;
    async fn renew(member: Arc<MemberState>, leases: i64) -> Result<(), String> {
        let mut renewals = Renewals::new(member);
        renewals.add(&Vec::from_iter(1..=leases));
        while !renewals.is_empty() {
            renewals.next(&mut Vec::new()).await.map_err(|error| format!("{error:?}"))?;
        }
        Ok(())
    }
    run(3, ROUND_TRIP_150_MS, 1, |cluster, _| {
        for id in 1..=LEASES {
            let lease_grant = Some(pb::LeaseGrantRequest { id, ttl: 60 });
            cluster.propose_as_root(pb::InternalRaftRequest { lease_grant, ..Default::default() });
        }
        cluster.eventually("no lease is granted", |cluster| {
            cluster.running().all(|running| running.member.state.leases.lessor().exists(LEASES))
        });
        cluster.world.renews_singly = true;
        cluster.act(&Action { step: 0, kind: Kind::KillLeader, seed: 0 });
        let mut clients: Vec<_> =
            cluster.running().map(|running| spawn(running, |member| renew(member, 2))).collect();
        cluster.eventually("no election", |cluster| cluster.leader().is_some());
        assert!(!clients.iter_mut().any(has_ended), "a renewal has ended before the election");
        cluster.eventually("a renewal hangs", |_| {
            clients.retain_mut(|client| !has_ended(client));
            clients.is_empty()
        });
        let mut client = spawn(cluster.leader().unwrap(), |member| renew(member, LEASES));
        let limit = 3 * cluster.world.round_trip();
        cluster.run_until(limit, "the leader does not batch", |_| has_ended(&mut client));
    });
}

#[test]
fn checkpointed_leases_survive_a_distant_leader_with_a_slow_store() {
    let interval = Duration::from_secs(3);
    run_with(
        3,
        ROUND_TRIP_600_MS,
        1,
        |config| config.lease_checkpoint_interval = interval,
        |cluster, rng| {
            serve(cluster, Fault::SlowLeaderStore, rng);
            assert!(cluster.world.checks().outcome.checkpoints > 0, "no lease has a checkpoint");
            cluster.expect_recovery();
        },
    );
}
