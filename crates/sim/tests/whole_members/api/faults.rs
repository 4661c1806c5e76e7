//! The faults. Each one hits a machine, lasts for a while, and repairs itself.

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_member::raft::stepped::Thread;
use etched_proto::etcdserverpb as pb;
use etched_sim::Loss;
use tokio::time::{Instant, sleep};

use super::client::{Client, ROOT, rpc};
use super::machine::{Machine, Slowness};
use super::plan::{Fault, below, millis};
use super::world::World;

pub(super) async fn inject(world: &Rc<World>, fault: Fault, rng: &mut Rng) {
    let machine = target(world, rng);
    let shortest = millis(rng, &[20, 300, 1500, 4000, 4000, 9000]);
    let time = shortest + below(rng, shortest / 2);
    let until = Instant::now() + time;
    world.log(format_args!("{fault:?} at m{} for {time:?}", machine.number));
    world.count("faults", 1);
    match fault {
        Fault::Kill => {
            machine.down_until.set(until);
            machine.kill(loss(world, rng));
        }
        Fault::CrashSoon => crash_soon(machine, until, loss(world, rng), rng).await,
        Fault::Stop => stop(machine, until).await,
        Fault::Freeze => {
            machine.frozen_until.update(|frozen_until| frozen_until.max(until));
            // A member notices only a pause of more than half an election timeout.
            if time < world.settings.config.election_timeout {
                world.delays.borrow_mut().push(Instant::now()..until);
            }
        }
        Fault::Isolate => {
            for other in &world.machines {
                world.wires.cut(&machine.peer_url, &other.peer_url, time);
                world.wires.cut(&other.peer_url, &machine.peer_url, time);
            }
        }
        Fault::CutLink => {
            world.wires.cut(&rng.one_of(&world.machines).peer_url, &machine.peer_url, time);
        }
        Fault::SlowDisk => {
            let thread = rng.pick(&[Thread::Log, Thread::Apply, Thread::Apply, Thread::Flusher]);
            let delay = millis(rng, &[50, 400, 60_000]);
            machine.slowness.set(Some(Slowness { thread, delay, until }));
        }
        Fault::StallConnections => {
            world.delays.borrow_mut().push(Instant::now()..until);
            for link in machine.port.links().iter().filter(|_| rng.chance(70)) {
                link.stall(time);
            }
        }
        Fault::ResetConnections => {
            machine.port.links().iter().filter(|_| rng.chance(70)).for_each(|link| link.reset());
            return;
        }
        Fault::MoveLeader => return move_leader(world, machine, rng).await,
    }
    sleep(until - Instant::now()).await;
}

fn target<'w>(world: &'w World, rng: &mut Rng) -> &'w Machine {
    let leader = world.machines.iter().position(Machine::is_leader).filter(|_| rng.chance(30));
    let any = rng.below(world.machines.len());
    &world.machines[world.settings.victim.or(leader).unwrap_or(any)]
}

fn loss(world: &World, rng: &mut Rng) -> Loss {
    let torn = Loss::Torn(rng.next_u64());
    match world.settings.victim {
        Some(_) => Loss::Process,
        None => rng.pick(&[Loss::Process, Loss::Process, Loss::Unsynced, torn]),
    }
}

async fn crash_soon(machine: &Machine, until: Instant, loss: Loss, rng: &mut Rng) {
    if machine.api().is_some() {
        machine.down_until.set(until);
        machine.crash_loss.set(loss);
        machine.disk.crash_after(rng.below_u64(30));
        sleep(until - Instant::now()).await;
        machine.disarm_crash();
    }
}

async fn stop(machine: &Machine, until: Instant) {
    let exits = machine.exits.get();
    machine.down_until.set(until);
    machine.stop.send_replace(true);
    while machine.is_running.get() && machine.exits.get() == exits {
        sleep(Duration::from_millis(100)).await;
    }
}

async fn move_leader(world: &Rc<World>, to: &Machine, rng: &mut Rng) {
    let Some(leader) = world.machines.iter().position(Machine::is_leader) else { return };
    let Some(target_id) = to.api().map(|api| api.member.member_id) else { return };
    let client = Client::at(world, ROOT, leader, rng);
    let _ = client.call::<()>(&rpc::MOVE_LEADER, &pb::MoveLeaderRequest { target_id }).await;
}
