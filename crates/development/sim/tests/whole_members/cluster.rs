//! A cluster with its clients. Advances it step by step, and performs a seed's actions.

use std::time::Duration;

use bytes::Bytes;
use etched_cluster::conf_change::promotion_context;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_fuzz::Rng;
use etched_member::raft::interface::event::Event;
use etched_proto::MemberId;
use etched_proto::etcdserverpb as pb;
use etched_sim::network::Packet;
use etched_watch::Budget;
use tokio::runtime::Runtime;

use crate::host::{BoxError, Host, Running, cluster_member, raft_id};
use crate::links::{Call, LOW_MTU_BYTES};
use crate::plan::{Action, Kind};
use crate::watches::Watch;
use crate::world::{RemovalFaults, STARVED_STEPS, World};
use crate::{branches, repair, requests};

/// Maximum number of members, including those that have left.
const HOSTS_MAX: usize = 6;
/// How many steps a removed member may keep running after another member learns of the removal.
const REMOVED_EXIT_STEPS_MAX: u64 = 40;
/// Old messages reach a new process for this many steps, plus a round trip.
const OLD_MESSAGE_STEPS: u64 = 12;
const WATCHES_MAX: usize = 6;
const BURST_MAX: u64 = 20;
/// The delay of a disk that hangs until it is repaired.
pub(crate) const HANG_DELAY: Duration = Duration::from_hours(1);

/// The machines and the clients.
pub(crate) struct Cluster<'r> {
    pub(crate) hosts: Vec<Host>,
    pub(crate) watches: Vec<Watch>,
    /// HTTP requests and responses in flight, each with its arrival step.
    calls: Vec<(u64, Call)>,
    initial_size: u64,
    pub(crate) world: World,
    /// Provides the clock for all members. The clock is paused between steps.
    runtime: &'r Runtime,
}

/// Runs `work` with a paused clock, which advances only when a cluster on this runtime takes a step.
pub(crate) fn with_clock<T>(work: impl FnOnce(&Runtime) -> T) -> T {
    branches::listen();
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("the Tokio runtime builds");
    let _clock = runtime.enter();
    work(&runtime)
}

impl<'r> Cluster<'r> {
    pub(crate) fn new(mut world: World, initial_size: u64, runtime: &'r Runtime) -> Self {
        let mut hosts: Vec<Host> =
            (1..=initial_size).map(|id| Host::new(id, initial_size)).collect();
        for host in &mut hosts {
            host.start(&mut world);
        }
        Self { hosts, watches: Vec::new(), calls: Vec::new(), initial_size, world, runtime }
    }

    pub(crate) fn step(&mut self) {
        let time = self.world.step_time();
        self.runtime.block_on(async { tokio::time::sleep(time).await });
        self.world.step += 1;
        self.world.draws = 0;
        let before = self.world.removal_faults.map(|faults| (faults, self.removals()));
        self.stop_removed_members();
        for id in &self.world.starved {
            self.hosts[*id as usize - 1].paused_until =
                self.world.step.next_multiple_of(STARVED_STEPS.into());
        }
        self.respond_to_probes();
        self.deliver(self.world.step);
        self.report_down();
        loop {
            let arrival_step = self.world.step + self.world.latency_steps;
            for host in &mut self.hosts {
                self.calls.extend(
                    host.work(&mut self.world).into_iter().map(|call| (arrival_step, call)),
                );
            }
            // Delivery takes at least one step. With zero latency, deliver the next step's messages now.
            if self.world.latency_steps > 0 || !self.deliver(self.world.step + 1) {
                break;
            }
        }
        if let Some((faults, before)) = before {
            self.disturb_removals(faults, before);
        }
        self.drop_watches();
    }

    /// Counts the members that have applied their own removal, and those whose removal another voter has applied.
    fn removals(&self) -> [usize; 2] {
        [
            self.running().filter(|running| is_removed(running, running.id())).count(),
            self.hosts.iter().filter(|host| host.exits_at < u64::MAX).count(),
        ]
    }

    /// Injects `faults` if a removal has advanced since [`Self::removals`] returned `before`.
    fn disturb_removals(&mut self, faults: RemovalFaults, before: [usize; 2]) {
        let [self_removed, leaving] = self.removals();
        let mut rng = self.world.rng(0);
        if self_removed > before[0] && rng.chance(faults.loss) {
            self.world.network.clear();
        }
        for host in
            self.hosts.iter_mut().filter(|host| leaving > before[1] && host.running.is_some())
        {
            if rng.chance(faults.crash) {
                host.crash(rng.next_u64(), &self.world);
            }
        }
    }

    fn respond_to_probes(&mut self) {
        let step = self.world.step;
        let hosts = &self.hosts;
        let awake = |id: u64| hosts.get(id as usize - 1)?.awake(step);
        for (due, from, to) in std::mem::take(&mut self.world.probes) {
            let world = &mut self.world;
            let delay = world.step_time() * step.saturating_sub(due) as u32;
            let is_lost = world.has_low_mtu(from, to) || !world.network.is_connected(from, to);
            match awake(from).filter(|_| due <= step && awake(to).is_some()) {
                _ if is_lost || delay > world.config.election_timeout => {}
                Some(running) => running
                    .member
                    .state
                    .raft
                    .send(Event::Probed(raft_id(to), Some(world.round_trip() + delay))),
                None => world.probes.push((due, from, to)),
            }
        }
    }

    /// Tells the running members which peers have exited, once those peers' last messages have arrived.
    fn report_down(&self) {
        let World { step, latency_steps, network, .. } = &self.world;
        let is_known =
            |host: &&Host| host.running.is_none() && host.refuses_from + 2 * latency_steps < *step;
        for down in self.hosts.iter().filter(is_known) {
            for host in self.hosts.iter().filter(|host| network.is_connected(host.id, down.id)) {
                if let Some(running) = host.awake(*step) {
                    running.member.state.raft.send(Event::Down(raft_id(down.id)));
                }
            }
        }
    }

    /// Delivers the messages that arrive up to step `up_to`. Returns whether any message was delivered.
    fn deliver(&mut self, up_to: u64) -> bool {
        let step = self.world.step;
        let mut delivered = false;
        for packet in self.world.network.arrived(up_to) {
            let to = packet.message.to();
            let from = packet.message.from();
            let Some(host) = self.hosts.iter_mut().find(|host| host.id == to) else { continue };
            if host.running.is_some() && host.paused_until > step {
                self.world.network.defer(packet, host.paused_until);
            } else if host.running.as_ref().is_some_and(|running| !is_removed(running, from)) {
                host.receive(packet, &mut self.world);
                delivered = true;
            }
        }
        let network = &self.world.network;
        let has_arrived = |(due_step, call): &mut (u64, Call)| {
            *due_step <= step && network.is_connected(call.from, call.to)
        };
        for (_, call) in self.calls.extract_if(.., has_arrived) {
            if let Some(running) =
                self.hosts.get(call.to as usize - 1).and_then(|host| host.running.as_ref())
            {
                running.receive_call(call, &self.world);
                delivered = true;
            }
        }
        delivered
    }

    /// Runs the cluster until `is_done` returns true. Panics if that takes longer than `limit`.
    pub(crate) fn run_until(
        &mut self,
        limit: Duration,
        failure: &str,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) {
        let until = self.world.now() + limit;
        while !is_done(self) {
            assert!(
                self.world.now() < until,
                "{failure}: not within {limit:?}: {}",
                self.summary()
            );
            self.step();
        }
    }

    pub(crate) fn run_for(&mut self, time: Duration) {
        let until = self.world.now() + time;
        while self.world.now() < until {
            self.step();
        }
    }

    /// Stops each removed member shortly after a voter that is connected to it has applied the removal.
    fn stop_removed_members(&mut self) {
        let step = self.world.step;
        for host_index in 0..self.hosts.len() {
            let id = self.hosts[host_index].id;
            let rejects = |other: &Host| {
                let knows_of_removal =
                    |running: &Running| is_removed(running, id) && is_voter(running, other.id);
                other.id != id
                    && other.awake(step).is_some_and(knows_of_removal)
                    && self.world.network.is_connected(id, other.id)
            };
            if self.hosts[host_index].exits_at == u64::MAX && self.hosts.iter().any(rejects) {
                self.hosts[host_index].exits_at =
                    step + self.world.rng(id).below_u64(REMOVED_EXIT_STEPS_MAX);
            }
            if self.hosts[host_index].exits_at <= step {
                self.hosts[host_index].running = None;
            }
        }
    }

    /// Disconnects the watches whose member is no longer running.
    fn drop_watches(&mut self) {
        for watch in &mut self.watches {
            let Some((id, incarnation)) = watch.server() else { continue };
            let is_serving = |host: &Host| {
                host.id == id && host.incarnations == incarnation && host.running.is_some()
            };
            if !self.hosts.iter().any(is_serving) {
                watch.disconnect();
            }
        }
    }

    pub(crate) fn act(&mut self, action: &Action) {
        let mut rng = Rng::new(action.seed);
        let host_index = rng.below(self.hosts.len());
        let step = self.world.step;
        let host = &mut self.hosts[host_index];
        let world = &mut self.world;
        match action.kind {
            Kind::Crash if host.running.is_some() => host.crash(rng.next_u64(), world),
            Kind::CrashSoon => {
                let max = rng.pick(&[5, 50, 300]);
                host.disk.crash_after(rng.below_u64(max));
            }
            Kind::Restart if host.running.is_some() => {
                host.crash(0, world);
                host.start(world);
                self.repeat_old_messages(host_index, &mut rng);
            }
            Kind::Burst => self.burst(&mut rng),
            Kind::DiskFault => disk_fault(host, &mut rng, world),
            Kind::RepairDisks => host.repair_disks(),
            Kind::Start => {
                if let Some(host_index) = self.start_one().filter(|_| rng.chance(30)) {
                    self.repeat_old_messages(host_index, &mut rng);
                }
            }
            Kind::Pause => {
                host.paused_until = step + rng.below_u64(120);
                world.checks().outcome.pauses += 1;
            }
            Kind::Partition => {
                let ids: Vec<u64> = self.hosts.iter().map(|host| host.id).collect();
                self.world.network.partition(&ids, &mut rng);
                self.world.checks().outcome.partitions += 1;
            }
            Kind::KillLeader | Kind::Refuse | Kind::Starve | Kind::LoseLargeMessages => {
                self.disturb_leader(action.kind, &mut rng)
            }
            Kind::Repair => repair::replace_store(self, host_index, &mut rng),
            Kind::Heal => world.heal(),
            Kind::RemoveVoter => self.remove_voter(host_index, &mut rng),
            Kind::ChangeMember => self.change_member(host_index, &mut rng),
            Kind::Watch => self.watch(host_index, &mut rng),
            Kind::Receive => self.receive_events(&mut rng),
            // A paused member handles these requests when it resumes.
            Kind::Read => self.running().for_each(|running| running.read(&self.world)),
            Kind::Renew => host.running.iter().for_each(|running| running.renew(world)),
            kind => {
                let Some(running) = host.running.as_mut().filter(|_| host.paused_until <= step)
                else {
                    return;
                };
                if let Err(error) = act_on(running, kind, &mut rng, world) {
                    host.failed("a member fails without an injected fault", &error, world);
                }
            }
        }
        self.drop_watches();
    }

    fn burst(&mut self, rng: &mut Rng) {
        let Some(before) =
            self.leader().map(|running| running.member.state.reader.current_revision())
        else {
            return;
        };
        let puts = 1 + rng.below_u64(BURST_MAX);
        for _ in 0..puts {
            let key = requests::any_key(rng);
            let put = Some(requests::put_of(key, rng));
            self.propose_as_root(pb::InternalRaftRequest { put, ..Default::default() });
        }
        if rng.chance(30) {
            let revision = before + rng.below_u64(puts) as i64;
            let compaction = Some(pb::CompactionRequest { revision, physical: false });
            self.propose_as_root(pb::InternalRaftRequest { compaction, ..Default::default() });
        }
    }

    fn disturb_leader(&mut self, kind: Kind, rng: &mut Rng) {
        let Some(leader) = self.leader().map(|running| running.id()) else {
            return;
        };
        match kind {
            Kind::KillLeader => self.hosts[leader as usize - 1].crash(0, &self.world),
            Kind::Starve => self.world.starved.push(leader),
            Kind::LoseLargeMessages => {
                self.world.low_mtu_members.push(leader);
                self.put_large();
            }
            _ => {
                for running in self.running().filter(|running| running.id() != leader) {
                    let event = if rng.chance(60) { Event::Down } else { Event::Connected };
                    running.member.state.raft.send(event(raft_id(leader)));
                }
            }
        }
    }

    /// Starts a machine that is down, and returns its index.
    pub(crate) fn start_one(&mut self) -> Option<usize> {
        let step = self.world.step;
        let host_index =
            self.hosts.iter().position(|host| host.running.is_none() && host.exits_at > step)?;
        self.hosts[host_index].start(&mut self.world);
        Some(host_index)
    }

    /// Lets a new process receive messages that were meant for its predecessor, while a client waits for a read.
    fn repeat_old_messages(&mut self, host_index: usize, rng: &mut Rng) {
        let Self { hosts, world, .. } = self;
        hosts[host_index].running.iter().for_each(|running| running.read(world));
        let steps = OLD_MESSAGE_STEPS + 2 * world.latency_steps;
        for message in hosts[host_index].last_received.values() {
            for step in (1..=steps).filter(|_| rng.chance(25)) {
                world
                    .network
                    .defer(Packet { message: message.clone(), state: None }, world.step + step);
            }
        }
    }

    /// Starts a new watch, or resumes an existing watch, on the machine at `host_index`.
    fn watch(&mut self, host_index: usize, rng: &mut Rng) {
        let watch_index = rng.below(WATCHES_MAX);
        if watch_index >= self.watches.len() {
            self.watches.push(Watch::new(rng, &self.world.checks()));
        }
        let watch_index = watch_index.min(self.watches.len() - 1);
        self.connect(watch_index, host_index, rng.pick(&[200, 1000, 1 << 20]));
        self.watches[watch_index].skipped_turns = rng.pick(&[0, 0, 0, 10, 30]);
        // The watchers of one member share encoded events and rounds of catching up.
        if rng.chance(20) {
            for other in (0..self.watches.len()).filter(|other| *other != watch_index) {
                self.connect(other, host_index, rng.pick(&[200, 1 << 20]));
            }
        }
    }

    fn connect(&mut self, watch_index: usize, host_index: usize, outbox_bytes: usize) {
        let host = &self.hosts[host_index];
        if let Some(running) = host.awake(self.world.step) {
            self.watches[watch_index].connect(
                host.id,
                host.incarnations,
                &running.member.state.hub,
                outbox_bytes,
            );
        }
    }

    fn receive_events(&mut self, rng: &mut Rng) {
        for watch in &mut self.watches {
            if watch.skipped_turns > 0 {
                watch.skipped_turns -= 1;
                continue;
            }
            if rng.chance(20) {
                watch.ask_progress(rng.chance(50));
            }
            watch.receive(rng.pick(&[1, 500, 1 << 20]), &mut self.world.checks());
            watch.notify_progress();
        }
    }

    /// Proposes a random membership change, which may be invalid.
    fn change_member(&mut self, host_index: usize, rng: &mut Rng) {
        let target_id = self.hosts[rng.below(self.hosts.len())].id;
        let new = self.hosts.len() as u64 + 1;
        let adds = self.hosts.len() < HOSTS_MAX && rng.chance(50);
        let member = |id, is_learner| cluster_member(id, is_learner).json();
        let (kind, node_id, context) = match rng.below_u64(4) {
            0 | 1 if adds => (ConfChangeKind::AddLearnerNode, new, member(new, true)),
            _ if adds => (ConfChangeKind::AddNode, new, member(new, false)),
            0 | 1 => (ConfChangeKind::AddNode, target_id, promotion_context(target_id)),
            2 => (ConfChangeKind::RemoveNode, target_id, Bytes::new()),
            _ => (ConfChangeKind::UpdateNode, target_id, member(target_id, false)),
        };
        let id = self.world.next_request(1);
        let Some(running) = self.hosts[host_index].awake(self.world.step) else { return };
        running.reconfigure(ConfChange { id, kind, node_id, context }, &self.world);
        self.world.checks().outcome.changes += 1;
        if adds {
            self.start_new_host();
        }
    }

    /// Proposes the removal of a member that the machine at `host_index` takes for a voter. Its view may be outdated.
    fn remove_voter(&mut self, host_index: usize, rng: &mut Rng) {
        let node_id = self.hosts[rng.below(self.hosts.len())].id;
        let id = self.world.next_request(1);
        if let Some(running) = self.hosts[host_index]
            .awake(self.world.step)
            .filter(|running| is_voter(running, node_id))
        {
            let kind = ConfChangeKind::RemoveNode;
            running
                .reconfigure(ConfChange { id, kind, node_id, context: Bytes::new() }, &self.world);
            self.world.checks().outcome.changes += 1;
        }
    }

    /// Starts a new machine, which waits to be contacted by the cluster.
    pub(crate) fn start_new_host(&mut self) {
        let mut joining = Host::new(self.hosts.len() as u64 + 1, self.initial_size);
        joining.start(&mut self.world);
        self.hosts.push(joining);
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Running> {
        self.hosts.iter().filter_map(|host| host.running.as_ref())
    }

    pub(crate) fn leader(&self) -> Option<&Running> {
        let leaders = self.running().filter(|running| running.member.node().is_leader());
        leaders.max_by_key(|running| running.member.node().term())
    }

    pub(crate) fn summary(&self) -> String {
        let line = |host: &Host| match host.running.as_ref().map(|running| &running.member) {
            Some(member) => format!(
                "{}: term {}, leader {}, last {}, applied {}, {:?}",
                host.id,
                member.node().term(),
                member.node().leader().map_or(0, MemberId::get),
                member.node().last_index(),
                member.applied(),
                member.node().conf_state()
            ),
            None => format!("{}: down", host.id),
        };
        let overdue = self.world.checks().overdue(self.world.now());
        let hosts: Vec<String> = self.hosts.iter().map(line).collect();
        format!("{hosts:#?}, overdue leases {overdue:?}")
    }

    /// Delivers the remaining events to all watches, checks that none is missing, and ends the watches.
    pub(crate) fn check_watches(&mut self) {
        let leader = &self.leader().expect("the cluster has a leader").member.state;
        let host_index = leader.member_id.get() as usize - 1;
        let members = leader.cluster.read().members.clone();
        for watch in &mut self.watches {
            if watch.server().is_some_and(|(id, _)| !members.contains_key(&id)) {
                watch.disconnect();
            }
        }
        let mut has_work = true;
        while has_work {
            has_work = false;
            for watch_index in 0..self.watches.len() {
                if self.watches[watch_index].server().is_none() {
                    self.connect(watch_index, host_index, 1000);
                    has_work = true;
                }
                has_work |= self.watches[watch_index].receive(usize::MAX, &mut self.world.checks());
                // The stream may have been closed before it delivered its queued events.
                has_work |= self.watches[watch_index].server().is_none();
            }
            for host in self.hosts.iter_mut().filter(|host| members.contains_key(&host.id)) {
                let running = host.running.as_mut().expect("all members are running");
                has_work |= catch_up(running, &Budget::default()).expect("the disk has no fault");
            }
        }
        for watch in self.watches.drain(..) {
            watch.check_complete(&self.world.checks());
        }
    }

    /// Proposes a small put at the leader.
    pub(crate) fn put(&mut self) {
        let value = vec![0; 200].into();
        let put = Some(pb::PutRequest { key: "k".into(), value, ..Default::default() });
        self.propose_as_root(pb::InternalRaftRequest { put, ..Default::default() });
    }

    /// Proposes an entry that is too large for a narrow link.
    pub(crate) fn put_large(&mut self) {
        let value = vec![1; LOW_MTU_BYTES].into();
        let put = Some(pb::PutRequest { key: "large".into(), value, ..Default::default() });
        self.propose_as_root(pb::InternalRaftRequest { put, ..Default::default() });
    }

    /// Proposes a request as the user root, at the leader.
    pub(crate) fn propose_as_root(&mut self, request: pb::InternalRaftRequest) {
        let id = self.world.next_request(1);
        let Some(running) = self.leader() else { return };
        let caller = running.member.state.auth.internal_caller();
        let header =
            pb::RequestHeader { id, username: caller.username, auth_revision: caller.revision };
        let entry = pb::InternalRaftRequest { header: Some(header), ..request };
        running.propose(id, prost::Message::encode_to_vec(&entry).into(), &self.world);
    }
}

pub(crate) fn is_removed(running: &Running, id: u64) -> bool {
    running.member.state.cluster.read().removed.contains(&id)
}

pub(crate) fn is_voter(running: &Running, id: u64) -> bool {
    running.member.state.cluster.read().members.get(&id).is_some_and(|member| !member.is_learner)
}

/// Makes the WAL disk or the database disk slow, hung or full.
fn disk_fault(host: &mut Host, rng: &mut Rng, world: &World) {
    let delay = rng.pick(&[Duration::from_millis(100), Duration::from_millis(1300), HANG_DELAY]);
    match rng.below(7) {
        0 | 1 => host.delays.log = delay,
        2 => host.delays.store_write = delay,
        3 | 4 => (host.delays.store_write, host.delays.store_read) = (delay, delay),
        5 => {
            host.disk.set_store_free_bytes(Some(rng.pick(&[0, 6 << 20, 20 << 20])));
            host.store_is_full = true;
        }
        _ => {
            host.disk.set_log_capacity(Some(host.disk.reserved_bytes()));
            host.log_is_full = true;
        }
    }
    world.checks().outcome.disk_faults += 1;
}

/// Reads old events for watchers that are behind. Returns whether there was anything to do.
fn catch_up(running: &mut Running, budget: &Budget) -> Result<bool, BoxError> {
    let round = running.member.catch_up.run(&running.member.state.reader, budget)?;
    round.wakes.wake_all();
    Ok(round.worked)
}

/// Performs an action on one running member.
fn act_on(
    running: &mut Running,
    kind: Kind,
    rng: &mut Rng,
    world: &mut World,
) -> Result<(), BoxError> {
    match kind {
        Kind::Propose => {
            let id = world.next_request(1);
            running.propose(id, requests::any(rng, id, &running.member.state), world);
        }
        Kind::EnableAuth => {
            let first = world.next_request(requests::ENABLE_AUTH_REQUESTS);
            for (data, id) in requests::enable_auth(first).into_iter().zip(first..) {
                running.propose(id, data, world);
            }
        }
        Kind::CatchUp => {
            let budget = Budget {
                watchers: rng.pick(&[1, 512]),
                records: rng.pick(&[1, 3, 10_000]),
                bytes: rng.pick(&[100, 4 << 20]),
                sent: rng.pick(&[100, 2 << 20]),
            };
            catch_up(running, &budget)?;
        }
        // Defragmentation is rejected on a full disk.
        Kind::Defragment
            if running.member.state.internals().storage.available_bytes() > 1 << 30 =>
        {
            running.member.copy_store()?;
            world.checks().outcome.defragmentations += 1;
        }
        Kind::TransferLeader => {
            let to = raft_id(1 + rng.below_u64(HOSTS_MAX as u64));
            running.member.state.raft.send(Event::Transfer(to));
        }
        _ => {}
    }
    Ok(())
}
