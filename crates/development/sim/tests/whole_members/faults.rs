//! Tests each fault from `deadlines` and `full_volume` separately in a new cluster, so that every test run covers them
//! all.

use std::time::Duration;

use etched_apply::raft_request::is_lease_revoke;
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use etched_settings::Config;

use crate::cluster::{Cluster, HANG_DELAY, with_clock};
use crate::deadlines::{Fault, serve};
use crate::world::{Timing, World};
use crate::{failover, full_volume};

pub(crate) const LOOPBACK: Timing = (100, 10, 0);
pub(crate) const ROUND_TRIP_150_MS: Timing = (100, 10, 3);
pub(crate) const ROUND_TRIP_600_MS: Timing = (600, 10, 2);

/// Runs `test` on a new cluster, which must recover afterwards.
pub(crate) fn run(
    members: u64,
    timing: Timing,
    seed: u64,
    test: impl FnOnce(&mut Cluster<'_>, &mut Rng),
) {
    let test = |cluster: &mut Cluster<'_>, rng: &mut Rng| {
        test(cluster, rng);
        cluster.expect_recovery();
    };
    run_with(members, timing, seed, |_| (), test);
}

/// Runs `test` on a new cluster whose settings `configure` has changed.
pub(crate) fn run_with(
    members: u64,
    timing: Timing,
    seed: u64,
    configure: impl FnOnce(&mut Config),
    test: impl FnOnce(&mut Cluster<'_>, &mut Rng),
) {
    with_clock(|runtime| {
        let mut rng = Rng::new(seed);
        let mut world = World::new(seed, &mut rng);
        world.set_timing(timing);
        world.checks().compares_states = false;
        let config = &mut world.config;
        config.cache_bytes = 0;
        config.commit_bytes = 1500;
        config.snapshot_catch_up_entries = 5;
        config.lease_checkpoint_interval = etched_lease::CHECKPOINT_INTERVAL;
        configure(config);
        let mut cluster = Cluster::new(world, members, runtime);
        cluster.expect_recovery();
        test(&mut cluster, &mut rng);
    });
}

fn survives(timing: Timing, fault: Fault) {
    run(3, timing, 1, |cluster, rng| serve(cluster, fault, rng));
}

#[test]
fn expired_lease_does_not_affect_other_leases_on_its_stream() {
    survives(ROUND_TRIP_150_MS, Fault::None);
}

#[test]
fn leases_survive_unbatched_renewals_through_a_distant_leader() {
    for seed in 1..=2 {
        run(3, ROUND_TRIP_150_MS, seed, |cluster, rng| {
            cluster.world.renews_singly = true;
            serve(cluster, Fault::None, rng);
        });
    }
}

#[test]
fn reads_succeed_with_a_600_ms_round_trip() {
    survives(ROUND_TRIP_600_MS, Fault::None);
}

#[test]
fn paused_leader_serves_no_stale_read() {
    run(3, ROUND_TRIP_150_MS, 1, |cluster, _| {
        let leader = |cluster: &Cluster<'_>| cluster.leader().map(|running| running.id());
        let old = leader(cluster).unwrap();
        let limit = cluster.world.config.request_timeout();
        let index = old as usize - 1;
        cluster.hosts[index].paused_until = cluster.world.step + 400;
        cluster.run_until(limit, "no election", |cluster| leader(cluster) != Some(old));
        cluster.put();
        cluster.run_until(limit, "no write", |cluster| cluster.world.checks().seen > 1);
        cluster.hosts[index].running.as_ref().unwrap().read(&cluster.world);
        cluster.run_until(3 * limit, "no read", |cluster| cluster.world.checks().outcome.reads > 0);
    });
}

#[test]
fn leases_survive_a_slow_leader_wal() {
    survives(LOOPBACK, Fault::SlowLeaderLog);
}

#[test]
fn leader_with_a_very_slow_wal_transfers_leadership_without_losing_leases() {
    run(3, LOOPBACK, 1, |cluster, rng| {
        let leader = |cluster: &Cluster<'_>| cluster.leader().unwrap().id();
        let slow = leader(cluster);
        serve(cluster, Fault::VerySlowLeaderLog, rng);
        assert_ne!(leader(cluster), slow);
    });
}

#[test]
fn lease_renewal_does_not_wait_for_unapplied_entries() {
    run(3, LOOPBACK, 1, |cluster, _| {
        let second = Duration::from_secs(1);
        let lease_grant = Some(pb::LeaseGrantRequest { id: 1, ttl: 10 });
        cluster.propose_as_root(pb::InternalRaftRequest { lease_grant, ..Default::default() });
        cluster
            .run_until(second, "no lease", |cluster| cluster.world.checks().outcome.responses > 0);
        let index = cluster.leader().unwrap().id() as usize - 1;
        cluster.hosts[index].delays.log = 3 * second;
        cluster.put();
        let is_behind = |cluster: &mut Cluster<'_>| {
            cluster
                .leader()
                .is_some_and(|running| running.member.applied() < running.member.node().commit())
        };
        cluster.run_until(second, "no commit", is_behind);
        cluster.leader().unwrap().renew(&cluster.world);
        cluster
            .run_until(second, "no renewal", |cluster| cluster.world.checks().outcome.renewals > 0);
        assert!(is_behind(cluster));
    });
}

#[test]
fn cluster_keeps_serving_with_a_slow_leader_store() {
    survives(LOOPBACK, Fault::SlowLeaderStore);
}

#[test]
fn leader_with_a_hanging_wal_transfers_leadership() {
    survives(ROUND_TRIP_150_MS, Fault::HangingLeaderLog);
}

#[test]
fn leader_with_a_hanging_store_transfers_leadership() {
    survives(LOOPBACK, Fault::HangingLeaderFlusher);
    survives(ROUND_TRIP_150_MS, Fault::HangingLeaderStore);
}

pub(crate) fn term(cluster: &Cluster<'_>) -> u64 {
    cluster.leader().expect("the cluster has a leader").member.node().term()
}

#[test]
fn degraded_leader_is_replaced_in_one_election_without_losing_leases() {
    for fault in [Fault::StarvedLeader, Fault::LeaderLosesLargeMessages] {
        // With the last timing, the election timeout is shorter than a round of the fitness checks.
        for (members, timing) in [(3, LOOPBACK), (5, ROUND_TRIP_150_MS), (3, (100, 5, 0))] {
            run(members, timing, 1, |cluster, rng| {
                let before = term(cluster);
                serve(cluster, fault, rng);
                assert_eq!(term(cluster), before + 1, "{fault:?}");
            });
        }
    }
}

#[test]
fn leader_stays_if_no_follower_is_healthier() {
    /// Injects a fault, given the ids of the leader and its followers.
    type InjectFault = fn(&mut Cluster<'_>, [u64; 3]);
    let faults: [InjectFault; 7] = [
        |cluster, all| cluster.world.starved = all.into(),
        |cluster, all| cluster.world.starved = all[1..].into(),
        |cluster, all| cluster.world.low_mtu_members = all.into(),
        |cluster, all| cluster.world.low_mtu_members = all[..2].into(),
        |cluster, all| cluster.world.low_mtu_members = all[2..].into(),
        |cluster, all| {
            all[1..].iter().for_each(|id| cluster.hosts[*id as usize - 1].delays.log = HANG_DELAY)
        },
        |cluster, [leader, follower, _]| {
            cluster.world.starved.push(leader);
            cluster.hosts[follower as usize - 1].crash(0, &cluster.world);
        },
    ];
    for (number, inject) in faults.into_iter().enumerate() {
        run(3, ROUND_TRIP_150_MS, 1, |cluster, _| {
            let leader = cluster.leader().expect("the cluster has a leader").id();
            let before = term(cluster);
            inject(cluster, [leader, leader % 3 + 1, (leader + 1) % 3 + 1]);
            cluster.put_large();
            cluster.run_for(Duration::from_secs(30));
            assert_eq!(term(cluster), before, "fault {number}");
        });
    }
}

#[test]
fn follower_receives_a_snapshot_while_the_leader_flusher_lags() {
    survives(LOOPBACK, Fault::FollowerReturns);
}

/// `ETCHED_VOLUME_SEEDS` gives the number of seeds for a longer run. Odd seeds have three members, and take much
/// longer.
#[test]
fn members_on_small_volumes_survive_a_random_workload() {
    let seeds = std::env::var("ETCHED_VOLUME_SEEDS").map_or(1, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        eprintln!("seed {seed}");
        run(1 + seed % 2 * 2, LOOPBACK, seed, full_volume::run_random_workload);
    }
}

#[test]
fn lease_revoke_or_expiry_frees_a_full_volume() {
    for is_revoked in [true, false] {
        run(1, LOOPBACK, 1, |cluster, rng| full_volume::check(cluster, is_revoked, rng.next_u64()));
    }
}

#[test]
fn rapid_leader_kills_are_transparent_to_clients() {
    for seed in 1..=3 {
        for (members, kills) in [(3, 1), (5, 2)] {
            // The election timeout is 5 s.
            for timing in [(100, 50, 0), (100, 50, 3)] {
                run(members, timing, seed, |cluster, rng| failover::check(cluster, kills, rng));
            }
        }
    }
}

#[test]
fn leader_without_contact_to_a_quorum_does_not_expire_leases() {
    run(3, ROUND_TRIP_150_MS, 1, |cluster, _| {
        let limit = cluster.world.config.request_timeout();
        let lease_grant = Some(pb::LeaseGrantRequest { id: 7, ttl: 3 });
        cluster.propose_as_root(pb::InternalRaftRequest { lease_grant, ..Default::default() });
        cluster.run_until(limit, "the lease does not near its end", |cluster| {
            cluster.world.checks().overdue(cluster.world.now() + Duration::from_millis(500)) == [7]
        });
        let leader = cluster.leader().unwrap().id();
        for follower in cluster.hosts.iter_mut().filter(|host| host.id != leader) {
            follower.paused_until = cluster.world.step + 200;
        }
        let index = leader as usize - 1;
        cluster.hosts[index].delays.log = HANG_DELAY;
        cluster.put_large();
        cluster.run_until(limit, "the quorum is not overdue", |cluster| {
            cluster.leader().is_some_and(|running| running.member.node().is_quorum_overdue())
        });
        // A hanging disk also delays expiry. Repair the disk, so that the last half second of the lease can pass.
        cluster.hosts[index].repair_disks();
        let due = cluster.world.now() + Duration::from_secs(1) + etched_lease::EXPIRY_PASS_INTERVAL;
        cluster.run_until(limit, "the leader stays without a quorum", |cluster| {
            let node = cluster.hosts[index].running.as_ref().unwrap().member.node();
            let revokes = node.unapplied().any(|data| is_lease_revoke(&data));
            assert!(!revokes, "a leader without contact to a quorum revokes a lease");
            !node.is_leader()
        });
        assert!(cluster.world.now() > due, "the leader has stepped down before the lease was due");
        cluster.run_until(3 * limit, "the lease does not expire", |cluster| {
            cluster.running().all(|running| !running.member.state.leases.lessor().exists(7))
        });
        assert_eq!(cluster.world.checks().outcome.expired, 1);
    });
}
