//! The profiles of the member simulation. A profile chooses a seed's cluster, its actions, and how its run ends.

use etched_consensus::{ConfChange, ConfChangeKind, FlowLimits};
use etched_fuzz::Rng;
use tokio::runtime::Runtime;

use crate::checks::Outcome;
use crate::cluster::{Cluster, with_clock};
use crate::deadlines;
use crate::plan::{self, Action};
use crate::recovery::Recovery;
use crate::world::{RemovalFaults, World};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// All kinds of requests and faults. The run ends with deadlines under one fault.
    Mixed,
    /// Overlapping removals, with crashes and lost messages just as a removal is applied. The run ends with the loss of
    /// all members but one.
    Membership,
}

impl Profile {
    /// The actions of a seed, in order.
    pub(crate) fn actions(self, seed: u64) -> Vec<Action> {
        match self {
            Self::Mixed => plan::mixed(seed),
            Self::Membership => plan::removals(seed),
        }
    }

    /// Runs `actions` on the cluster for `seed`.
    ///
    /// # Panics
    /// Panics if a check fails.
    pub(crate) fn run(self, seed: u64, actions: &[Action]) -> Outcome {
        with_clock(|runtime| {
            let mut rng = Rng::new(!seed);
            let mut cluster = match self {
                Self::Mixed => {
                    let initial_size = rng.pick(&[1, 1, 2, 3, 3, 3, 3]);
                    Cluster::new(World::new(seed, &mut rng), initial_size, runtime)
                }
                Self::Membership => cluster_for_removals(seed, &mut rng, runtime),
            };
            let began = cluster.world.step;
            for action in actions {
                while cluster.world.step < began + action.step {
                    cluster.step();
                }
                cluster.act(action);
            }
            self.finish(&mut cluster, &mut rng);
            cluster.world.checks().outcome
        })
    }

    fn finish(self, cluster: &mut Cluster<'_>, rng: &mut Rng) {
        if cluster.recover() == Recovery::QuorumLost {
            return cluster.force_most_advanced();
        }
        cluster.check_watches();
        cluster.settle();
        cluster.check_last_reads();
        match self {
            Self::Mixed => deadlines::check(cluster, rng),
            Self::Membership => cluster.force_any(rng),
        }
    }
}

/// Returns a working cluster, often with a learner, whose network and disks have just become unreliable.
fn cluster_for_removals<'r>(seed: u64, rng: &mut Rng, runtime: &'r Runtime) -> Cluster<'r> {
    let mut world = World::new(seed, rng);
    world.set_timing((100, 10, rng.pick(&[0, 1, 2])));
    world.flow = FlowLimits {
        messages: rng.pick(&[2, 4, 512]),
        message_bytes: rng.pick(&[300, 1 << 20]),
        bytes: rng.pick(&[1000, 64 << 20]),
    };
    let mut cluster = Cluster::new(world, rng.pick(&[1, 2, 2, 2, 3, 3, 5]), runtime);
    cluster.expect_recovery();
    if rng.chance(50) {
        add_learner(&mut cluster);
    }
    let world = &mut cluster.world;
    world.network.faults.loss = rng.pick(&[0, 20, 40]);
    world.network.faults.delay = rng.pick(&[0, 6]);
    world.removal_faults = Some(RemovalFaults { crash: rng.pick(&[0, 60, 100]), loss: 70 });
    for host in &mut cluster.hosts {
        host.delays.log = world.step_time() * rng.pick(&[0, 0, 4]);
    }
    cluster
}

/// Adds a learner to a working cluster, and waits until it has caught up.
pub(crate) fn add_learner(cluster: &mut Cluster<'_>) {
    let node_id = cluster.hosts.len() as u64 + 1;
    let change = ConfChange {
        id: cluster.world.next_request(1),
        kind: ConfChangeKind::AddLearnerNode,
        node_id,
        context: crate::host::cluster_member(node_id, true).json(),
    };
    cluster.leader().expect("the cluster has a leader").reconfigure(change, &cluster.world);
    cluster.start_new_host();
    cluster.eventually("a learner is not added", |cluster| {
        cluster
            .running()
            .all(|running| running.member.state.cluster.read().members.contains_key(&node_id))
    });
    cluster.expect_recovery();
}
