//! One run: starts a cluster, plays the actions, and checks that the cluster settles and can restart.

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_member::state::blocking;
use etched_sim::Loss;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until};

use super::liveness::Disturbance;
use super::plan::{Action, Fault, Kind, LENGTH, Plan};
use super::world::{Task, World};
use super::{Outcome, faults, operator, proxy, server, workloads};
use crate::branches;
use crate::cluster::with_clock;
use crate::exemptions::Exemption;

/// How long each final condition may take. It exceeds the longest fault plus the longest TTL.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn run(Plan { settings, actions }: Plan) -> Outcome {
    blocking::simulate(settings.pool_delay);
    let script = async {
        let world = World::new(settings);
        world.count("seeds", 1);
        for number in 0..world.machines.len() {
            spawn_local(server::run_forever(Rc::clone(&world), number));
        }
        if world.has_model() {
            serve_clients(&world, &actions).await;
        } else {
            operator::play(&world, &actions).await;
            until(|| busy_resources(&world), "a budget or queue does not drain").await;
        }
        world.outcome()
    };
    with_clock(|runtime| LocalSet::new().block_on(runtime, Box::pin(script)))
}

async fn serve_clients(world: &Rc<World>, actions: &[Action]) {
    let mut rng = Rng::new(!world.settings.seed);
    until(|| unpublished(world), "a new cluster does not start").await;
    let proxy = Task::spawn(proxy::run_forever(Rc::clone(world)));
    workloads::admin::add_users(world, &mut rng).await;
    play(world, actions).await;
    until(|| live_leases(world), "a lease does not expire").await;
    // The proxy may keep only its connections.
    let busy = || {
        busy_resources(world).into_iter().filter(|resource| !resource.starts_with("connections"))
    };
    until(|| busy().collect(), "a budget or queue does not drain").await;
    drop(proxy);
    until(|| busy_resources(world), "a connection stays open").await;
    let began = Instant::now();
    let fault = Fault::PowerCut;
    let power_cut =
        Disturbance { fault, machine: None, hits_leader: true, began, until: began, ended: None };
    world.liveness.during(power_cut, restart_all(world)).await;
    workloads::keys::read_everywhere(world, &mut rng).await;
    let (won, split) = world.liveness.elections();
    world.count("elections", won);
    world.count("split votes", split);
    world
        .count("failed transfers", usize::from(branches::is_reached("leadership transfer failed")));
    Exemption::SplitVote.covers(split > 0);
}

async fn play(world: &Rc<World>, actions: &[Action]) {
    let began = Instant::now();
    world.ends_at.set(began + LENGTH);
    let mut tasks = Vec::new();
    for action in actions.iter().copied() {
        sleep_until(began + action.at).await;
        let world = Rc::clone(world);
        let task = Task::spawn(async move {
            let rng = &mut Rng::new(action.seed);
            match action.kind {
                Kind::Workload(workload) => workloads::run(&world, workload, rng).await,
                Kind::Fault(fault) => faults::inject(&world, fault, rng).await,
                Kind::FaultAt(fault, machine, time) => {
                    faults::inject_at(&world, fault, &world.machines[machine], time, rng).await;
                }
                Kind::Procedure(_) => unreachable!("procedures need an operator"),
            }
        });
        tasks.push((action, task));
    }
    let running = || {
        let running = tasks.iter().filter(|(_, task)| !task.is_finished());
        running.map(|(action, _)| format!("{action:?}")).collect()
    };
    sleep_until(began + LENGTH).await;
    until(running, "a call does not end").await;
}

/// Waits until `pending` returns an empty list.
async fn until(pending: impl Fn() -> Vec<String>, failure: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !pending().is_empty() {
        assert!(Instant::now() < deadline, "{failure}: {:?}", pending());
        sleep(Duration::from_millis(200)).await;
    }
}

fn unpublished(world: &World) -> Vec<String> {
    let machines = world.machines.iter();
    let waiting = machines
        .filter(|machine| machine.api().is_none_or(|api| !api.member.lifecycle.is_published()));
    waiting.map(|machine| format!("m{}", machine.number)).collect()
}

fn live_leases(world: &World) -> Vec<String> {
    let history = world.history();
    let live = history.leases.iter().filter(|(_, lease)| lease.revoked.is_none());
    live.map(|(id, _)| format!("{id:x}")).collect()
}

fn busy_resources(world: &World) -> Vec<String> {
    let mut busy = unpublished(world);
    for machine in &world.machines {
        let names = machine.api().map(|api| api.resources_in_use()).unwrap_or_default();
        busy.extend(names.iter().map(|name| format!("{name} of m{}", machine.number)));
    }
    busy
}

/// Cuts the power of all machines at once.
async fn restart_all(world: &World) {
    world.machines.iter().for_each(|machine| machine.kill(Loss::Unsynced));
    sleep(Duration::from_millis(50)).await;
    until(|| unpublished(world), "a member does not restart").await;
}
