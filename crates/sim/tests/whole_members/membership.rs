//! Seeded tests of small clusters that lose members. The random actions from `plan` rarely reach these cases.
//!
//! Removals overlap, messages get lost, and members crash just as a change is applied. The cluster must work
//! afterwards. Finally all members but one are lost, and the survivor is forced to continue alone.

use bytes::Bytes;
use etched_consensus::{ConfChange, ConfChangeKind, FlowLimits};
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;

use crate::cluster::{Cluster, Recovery, has_left, is_voter, with_clock};
use crate::exemptions;
use crate::host::cluster_member;
use crate::plan::{Action, Kind};
use crate::world::{HEARTBEAT_STEPS, World};

/// The number of seeds in every test run.
const FIXED_SEEDS: u64 = 60;
/// Additional seeds for cases that are too rare for the first seeds to reach.
const REGRESSION_SEEDS: &[u64] = &[
    // A member is restarted after its own removal has reached its database.
    1_798_891_797_376_636_111,
];
/// The number of steps during which faults occur.
const STEPS: u64 = 150;

#[test]
fn simulated_clusters_outlast_the_loss_of_members() {
    let mut usage = exemptions::Usage::default();
    for seed in crate::seeds::selected(FIXED_SEEDS, REGRESSION_SEEDS) {
        println!("ETCHED_SEED={seed}");
        with_clock(|runtime| {
            let mut rng = Rng::new(seed);
            let mut cluster =
                Cluster::new(world(seed, &mut rng), rng.pick(&[1, 2, 2, 2, 3, 3, 5]), runtime);
            cluster.calm();
            if rng.chance(50) {
                let id = cluster.hosts.len() as u64 + 1;
                propose(
                    &mut cluster,
                    0,
                    ConfChangeKind::AddLearnerNode,
                    id,
                    cluster_member(id, true).json(),
                );
                cluster.start_new_host();
            }
            assert_eq!(settle(&mut cluster), Recovery::Complete);
            remove_voters(&mut cluster, &mut rng);
            if settle(&mut cluster) == Recovery::Complete {
                force_one(&mut cluster, &mut rng);
            }
        });
        usage.add(&exemptions::take());
    }
    print!("{}", usage.summary());
    usage.check();
}

fn world(seed: u64, rng: &mut Rng) -> World {
    let mut world = World::new(seed, rng);
    world.set_timing((100, 10, rng.pick(&[0, 1, 2])));
    world.flow = FlowLimits {
        messages: rng.pick(&[2, 4, 512]),
        message_bytes: rng.pick(&[300, 1 << 20]),
        bytes: rng.pick(&[1000, 64 << 20]),
    };
    world
}

fn propose(
    cluster: &mut Cluster<'_>,
    at: usize,
    kind: ConfChangeKind,
    node_id: u64,
    context: Bytes,
) {
    let id = cluster.world.next_request(1);
    if let Some(up) = cluster.hosts[at].awake(cluster.world.step) {
        up.reconfigure(ConfChange { id, kind, node_id, context }, &cluster.world);
    }
}

pub(crate) fn put(cluster: &mut Cluster<'_>) {
    let put =
        Some(pb::PutRequest { key: "k".into(), value: vec![0; 200].into(), ..Default::default() });
    cluster.propose_as_root(pb::InternalRaftRequest { put, ..Default::default() });
}

/// Repairs all faults, and waits until no earlier request can change the cluster any more.
fn settle(cluster: &mut Cluster<'_>) -> Recovery {
    if cluster.recover() == Recovery::QuorumLost {
        return Recovery::QuorumLost;
    }
    let until = cluster.world.now() + cluster.world.config.request_timeout();
    while cluster.world.now() < until {
        cluster.step();
    }
    cluster.recover()
}

/// Makes random members request the removal of voters from their own view of the cluster. That view may be outdated,
/// and still include voters that have already left.
fn remove_voters(cluster: &mut Cluster<'_>, rng: &mut Rng) {
    let weather = &mut cluster.world.network.faults;
    weather.loss = rng.pick(&[0, 20, 40]);
    weather.delay = rng.pick(&[0, 6]);
    let removal_chance = rng.pick(&[0, 5, 30, 100]);
    let crash_chance = rng.pick(&[0, 60, 100]);
    let leaving = |cluster: &Cluster<'_>| {
        cluster.hosts.iter().filter(|host| host.leaves_at < u64::MAX).count()
    };
    // Counts the members that have applied their own removal.
    let aware = |cluster: &Cluster<'_>| {
        cluster.running().filter(|up| has_left(up, up.member.state.member_id)).count()
    };
    for host in &mut cluster.hosts {
        host.delays.log = cluster.world.step_time() * rng.pick(&[0, 0, 4]);
    }
    for _ in 0..STEPS {
        let at = rng.below(cluster.hosts.len());
        let id = 1 + rng.below(cluster.hosts.len()) as u64;
        if rng.chance(removal_chance)
            && cluster.hosts[at].up.as_ref().is_some_and(|up| is_voter(up, id))
        {
            propose(cluster, at, ConfChangeKind::RemoveNode, id, Bytes::new());
        }
        if rng.chance(10) {
            put(cluster);
            let kind = rng.pick(&[Kind::Start, Kind::Start, Kind::Read, Kind::TransferLeader]);
            cluster.act(&Action { step: 0, kind, seed: rng.next_u64() });
        }
        let before = leaving(cluster);
        let aware_before = aware(cluster);
        cluster.step();
        if aware(cluster) > aware_before && rng.chance(70) {
            cluster.world.network.clear();
        }
        if leaving(cluster) > before {
            for host in cluster.hosts.iter_mut().filter(|host| host.up.is_some()) {
                if rng.chance(crash_chance) {
                    host.crash(rng.next_u64(), &cluster.world);
                }
            }
        }
    }
}

/// Restarts one member with `--force-new-cluster`, and checks that the member still has the last write.
fn force_one(cluster: &mut Cluster<'_>, rng: &mut Rng) {
    let leader = &cluster.leader().expect("the cluster works").member.state;
    let members = leader.members();
    let revision = leader.reader.current_revision() + 1;
    put(cluster);
    let limit = cluster.world.config.request_timeout();
    cluster.run_until(limit, "no answer", |cluster| cluster.world.checks().seen >= revision);
    if members.len() > 1 {
        // Wait, because a cluster member persists its commit index only when it is idle.
        (0..8 * HEARTBEAT_STEPS).for_each(|_| cluster.step());
    }
    let host = &mut cluster.hosts[members[rng.below(members.len())].id as usize - 1];
    host.crash(rng.next_u64(), &cluster.world);
    cluster.world.config.force_new_cluster = true;
    host.start(&mut cluster.world);
    let forced = &host.up.as_ref().expect("it starts").member.state;
    assert!(forced.is_leader() && forced.members().len() == 1, "the forced member is not alone");
    assert_eq!(forced.reader.current_revision(), revision, "the forced member lacks a write");
}
