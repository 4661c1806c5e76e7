//! The faults. Each one hits a machine, lasts for a while, and repairs itself.

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_member::raft::stepped::Thread;
use etched_proto::etcdserverpb as pb;
use etched_sim::Loss;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

use super::client::{Client, ROOT, rpc};
use super::liveness::Disturbance;
use super::machine::{Machine, Slowness};
use super::plan::{Fault, below, millis};
use super::proxy;
use super::workloads::members;
use super::world::World;
use crate::pipe::Link;

/// A stopping member exits within this time after it has ended a stream of renewals.
pub(super) const LINGER: Duration = Duration::from_secs(2);

pub(super) async fn inject(world: &Rc<World>, fault: Fault, rng: &mut Rng) {
    let machine = target(world, rng);
    // Only a long fault shows whether clients are steered away in time.
    let is_long = rng.chance(if world.settings.fault_count == 1 { 55 } else { 15 });
    let shortest = millis(rng, if is_long { &[11_000] } else { &[20, 300, 1500, 4000, 4000] });
    let duration = shortest + below(rng, shortest / 2);
    inject_at(world, fault, machine, duration, rng).await;
}

pub(super) async fn inject_at(
    world: &Rc<World>,
    fault: Fault,
    machine: &Machine,
    duration: Duration,
    rng: &mut Rng,
) {
    world.log(format_args!("{fault:?} at m{} for {duration:?}", machine.number));
    world.count("faults", 1);
    let has_watches = machine.api().is_some_and(|api| api.member.hub.counters().watchers > 0);
    let must_resume = has_watches && world.has_model() && world.history().compacted() > 1;
    world.count("faults under watches after a compaction", usize::from(must_resume));
    // These have more than one target, or strike at an unknown time.
    let affects_several = matches!(
        fault,
        Fault::CrashSoon
            | Fault::StopAll
            | Fault::CutLink
            | Fault::KillProxy
            | Fault::AddVoter
            | Fault::Replace
    );
    let disturbance = Disturbance {
        fault,
        machine: (!affects_several).then_some(machine.number),
        hits_leader: machine.is_leader(),
        began: Instant::now(),
        until: Instant::now() + duration,
        ended: None,
    };
    world.liveness.during(disturbance, run(world, fault, machine, duration, rng)).await;
}

async fn run(
    world: &Rc<World>,
    fault: Fault,
    machine: &Machine,
    duration: Duration,
    rng: &mut Rng,
) {
    let until = Instant::now() + duration;
    let slow_down = |thread, delay| machine.slowness.set(Some(Slowness { thread, delay, until }));
    match fault {
        Fault::Kill | Fault::PowerCut => {
            machine.down_until.set(until);
            machine.kill(if fault == Fault::Kill { Loss::Process } else { power_loss(rng) });
        }
        Fault::CrashSoon => crash_soon(machine, until, rng).await,
        Fault::Stop => stop(machine, until).await,
        Fault::StopAll => {
            let spread = millis(rng, &[1, 40, 300]);
            let stop_soon = |number| {
                let world = Rc::clone(world);
                let delay = below(rng, spread);
                spawn_local(async move {
                    sleep(delay).await;
                    stop(&world.machines[number], until).await;
                })
            };
            for stopping in Vec::from_iter((0..world.machines.len()).map(stop_soon)) {
                stopping.await.expect("a panic ends the process");
            }
        }
        Fault::Freeze => freeze(world, machine, until),
        Fault::Isolate => isolate(world, machine, duration),
        Fault::Exile => {
            isolate(world, machine, duration);
            machine.kill(Loss::Process);
        }
        Fault::CutLink => {
            world.wires.cut(&rng.one_of(&world.machines).peer_url, &machine.peer_url, duration);
        }
        Fault::SlowDisk => match rng.pick(&[Thread::Log, Thread::Apply, Thread::Flusher]) {
            Thread::Flusher => slow_down(Thread::Flusher, rng.pick(&[duration / 10, duration])),
            thread => slow_down(thread, millis(rng, &[50, 400])),
        },
        Fault::HangLog => slow_down(Thread::Log, duration),
        Fault::HangApply => slow_down(Thread::Apply, duration),
        Fault::StallConnections => {
            world.delays.borrow_mut().push(Instant::now()..until);
            let stall = rng.pick(&[Link::stall, Link::stall_responses]);
            machine
                .port
                .links()
                .iter()
                .filter(|_| rng.chance(70))
                .for_each(|link| stall(link, duration));
        }
        Fault::ResetConnections => {
            return machine.port.links().iter().filter(|_| rng.chance(70)).for_each(Link::reset);
        }
        Fault::MoveLeader => return move_leader(world, machine, rng).await,
        Fault::KillProxy => {
            world.proxy.killed.notify_one();
            return sleep(proxy::DOWNTIME).await;
        }
        Fault::AddVoter | Fault::Replace => {
            // As with etcd, a single member would lose its quorum forever. The administrator makes one change at a time.
            if world.machines.len() > 1 && !world.changes_voters.replace(true) {
                match fault {
                    Fault::AddVoter => members::add_voter(world, duration, rng).await,
                    _ => members::replace(world, machine, rng).await,
                }
                world.changes_voters.set(false);
            }
            return;
        }
    }
    sleep(until - Instant::now()).await;
}

fn freeze(world: &World, machine: &Machine, until: Instant) {
    let campaigns = machine.api().is_some_and(|api| api.member.raft.leader().is_none());
    world.count("members frozen without a leader", usize::from(campaigns));
    machine.frozen_until.update(|frozen_until| frozen_until.max(until));
    // A member notices only a pause of more than half an election timeout.
    if until - Instant::now() < world.settings.config.election_timeout {
        world.delays.borrow_mut().push(Instant::now()..until);
    }
}

fn isolate(world: &World, machine: &Machine, duration: Duration) {
    for other in &world.machines {
        world.wires.cut(&machine.peer_url, &other.peer_url, duration);
        world.wires.cut(&other.peer_url, &machine.peer_url, duration);
    }
}

fn target<'w>(world: &'w World, rng: &mut Rng) -> &'w Machine {
    let leader = world.machines.iter().position(Machine::is_leader).filter(|_| rng.chance(30));
    let random_machine = rng.below(world.machines.len());
    &world.machines[world.settings.victim.or(leader).unwrap_or(random_machine)]
}

fn power_loss(rng: &mut Rng) -> Loss {
    let torn = Loss::Torn(rng.next_u64());
    rng.pick(&[Loss::Unsynced, torn])
}

async fn crash_soon(machine: &Machine, until: Instant, rng: &mut Rng) {
    if machine.api().is_some() {
        machine.down_until.set(until);
        machine.crash_loss.set(if rng.chance(50) { Loss::Process } else { power_loss(rng) });
        machine.disk().crash_after(rng.below_u64(30));
        sleep(until - Instant::now()).await;
        machine.disarm_crash();
    }
}

/// Waits until the process has exited. It must renew leases until shortly before that.
async fn stop(machine: &Machine, until: Instant) {
    let began = Instant::now();
    let exits = machine.exits.get();
    machine.down_until.set(until);
    machine.stop.send_replace(true);
    while machine.is_running.get() && machine.exits.get() == exits {
        let lingers =
            machine.renewals_ended_at.get().is_some_and(|at| began <= at && at.elapsed() > LINGER);
        let is_exempt = machine.frozen_until.get() > began;
        assert!(
            !lingers || is_exempt,
            "shutdown ends lease renewals long before the process exits: {:?}",
            machine.api().map(|api| (api.member.lifecycle.phase(), api.resources_in_use()))
        );
        sleep(Duration::from_millis(100)).await;
    }
}

async fn move_leader(world: &Rc<World>, to: &Machine, rng: &mut Rng) {
    let Some(leader) = world.machines.iter().position(Machine::is_leader) else { return };
    let Some(target_id) = to.api().map(|api| api.member.member_id.get()) else { return };
    let client = Client::at(world, ROOT, leader, rng);
    let _ = client.call::<()>(&rpc::MOVE_LEADER, &pb::MoveLeaderRequest { target_id }).await;
}
