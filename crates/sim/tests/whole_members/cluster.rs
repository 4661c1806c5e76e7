//! A cluster with its clients. Advances it step by step, and performs a seed's actions.

use std::time::Duration;

use bytes::Bytes;
use etched_cluster::conf_change::promotion_context;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_fuzz::Rng;
use etched_member::raft::interface::event::Event;
use etched_proto::etcdserverpb as pb;
use etched_sim::network::Packet;
use etched_watch::Budget;
use tokio::runtime::Runtime;

use crate::host::{Failed, Host, Running, cluster_member};
use crate::links::{Call, NARROW_BYTES};
use crate::plan::{Action, Kind};
use crate::watches::Watch;
use crate::world::{RemovalFaults, STARVED_STEPS, World};
use crate::{branches, repair, requests};

/// Maximum number of members, including those that have left.
const HOSTS_MAX: usize = 6;
/// How many steps a removed member may keep running after another member learns of the removal.
const LIVES_ON: u64 = 40;
/// Old messages reach a new process for this many steps, plus a round trip.
const OLD_MESSAGE_STEPS: u64 = 12;
const WATCHES_MAX: usize = 6;
const BURST_MAX: u64 = 20;
/// The delay of a disk that hangs until it is repaired.
pub(crate) const HANGS: Duration = Duration::from_hours(1);

/// The machines and the clients.
pub(crate) struct Cluster<'r> {
    pub(crate) hosts: Vec<Host>,
    pub(crate) watches: Vec<Watch>,
    /// HTTP requests and responses in flight, each with its arrival step.
    calls: Vec<(u64, Call)>,
    founders: u64,
    pub(crate) world: World,
    /// Provides the clock for all members. The clock is paused between steps.
    runtime: &'r Runtime,
}

/// Runs `work` with a paused clock, which advances only when a cluster on this runtime takes a step.
pub(crate) fn with_clock<T>(work: impl FnOnce(&Runtime) -> T) -> T {
    branches::listen();
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime without network");
    let _clock = runtime.enter();
    work(&runtime)
}

impl<'r> Cluster<'r> {
    pub(crate) fn new(mut world: World, founders: u64, runtime: &'r Runtime) -> Self {
        let mut hosts: Vec<Host> = (1..=founders).map(|id| Host::new(id, founders)).collect();
        for host in &mut hosts {
            host.start(&mut world);
        }
        Self { hosts, watches: Vec::new(), calls: Vec::new(), founders, world, runtime }
    }

    pub(crate) fn step(&mut self) {
        let time = self.world.step_time();
        self.runtime.block_on(async { tokio::time::sleep(time).await });
        self.world.step += 1;
        self.world.draws = 0;
        let before = self.world.removal_faults.map(|faults| (faults, self.removals()));
        self.end_removed();
        for id in &self.world.starved {
            self.hosts[*id as usize - 1].sleeps_until =
                self.world.step.next_multiple_of(STARVED_STEPS.into());
        }
        self.respond_to_probes();
        self.deliver(self.world.step);
        self.report_down();
        loop {
            let arrives = self.world.step + self.world.distance;
            for host in &mut self.hosts {
                self.calls
                    .extend(host.work(&mut self.world).into_iter().map(|call| (arrives, call)));
            }
            // Delivery takes at least one step. With zero latency, deliver the next step's messages now.
            if self.world.distance > 0 || !self.deliver(self.world.step + 1) {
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
            self.running().filter(|up| has_left(up, up.member.state.member_id)).count(),
            self.hosts.iter().filter(|host| host.leaves_at < u64::MAX).count(),
        ]
    }

    /// Injects `faults` if a removal has advanced since [`Self::removals`] returned `before`.
    fn disturb_removals(&mut self, faults: RemovalFaults, before: [usize; 2]) {
        let [aware, leaving] = self.removals();
        let mut rng = self.world.rng(0);
        if aware > before[0] && rng.chance(faults.loss) {
            self.world.network.clear();
        }
        for host in self.hosts.iter_mut().filter(|host| leaving > before[1] && host.up.is_some()) {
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
            let late = world.step_time() * step.saturating_sub(due) as u32;
            let is_lost = world.is_narrow(from, to) || !world.network.is_connected(from, to);
            match awake(from).filter(|_| due <= step && awake(to).is_some()) {
                _ if is_lost || late > world.config.election_timeout => {}
                Some(up) => {
                    up.member.state.raft.send(Event::Probed(to, Some(world.round_trip() + late)))
                }
                None => world.probes.push((due, from, to)),
            }
        }
    }

    /// Tells the running members which peers have exited, once those peers' last messages have arrived.
    fn report_down(&self) {
        let World { step, distance, network, .. } = &self.world;
        let is_known = |host: &&Host| host.up.is_none() && host.refuses_from + 2 * distance < *step;
        for down in self.hosts.iter().filter(is_known) {
            for host in self.hosts.iter().filter(|host| network.is_connected(host.id, down.id)) {
                if let Some(up) = host.awake(*step) {
                    up.member.state.raft.send(Event::Down(down.id));
                }
            }
        }
    }

    /// Delivers the messages that arrive up to step `upto`. Returns whether any message was delivered.
    fn deliver(&mut self, upto: u64) -> bool {
        let step = self.world.step;
        let mut any = false;
        for packet in self.world.network.arrived(upto) {
            let to = packet.message.to();
            let from = packet.message.from();
            let Some(host) = self.hosts.iter_mut().find(|host| host.id == to) else { continue };
            if host.up.is_some() && host.sleeps_until > step {
                self.world.network.defer(packet, host.sleeps_until);
            } else if host.up.as_ref().is_some_and(|up| !has_left(up, from)) {
                host.receive(packet, &mut self.world);
                any = true;
            }
        }
        let network = &self.world.network;
        let arrives =
            |(at, call): &mut (u64, Call)| *at <= step && network.is_connected(call.from, call.to);
        for (_, call) in self.calls.extract_if(.., arrives) {
            if let Some(up) = self.hosts.get(call.to as usize - 1).and_then(|host| host.up.as_ref())
            {
                up.receive_call(call, &self.world);
                any = true;
            }
        }
        any
    }

    /// Runs the cluster until `is_done` returns true. Panics if that takes longer than `limit`.
    pub(crate) fn run_until(
        &mut self,
        limit: Duration,
        what: &str,
        mut is_done: impl FnMut(&mut Self) -> bool,
    ) {
        let until = self.world.now() + limit;
        while !is_done(self) {
            assert!(self.world.now() < until, "{what}: not within {limit:?}: {}", self.summary());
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
    fn end_removed(&mut self) {
        let step = self.world.step;
        for at in 0..self.hosts.len() {
            let id = self.hosts[at].id;
            let refuses = |other: &Host| {
                let knows = |up: &Running| has_left(up, id) && is_voter(up, other.id);
                other.id != id
                    && other.awake(step).is_some_and(knows)
                    && self.world.network.is_connected(id, other.id)
            };
            if self.hosts[at].leaves_at == u64::MAX && self.hosts.iter().any(refuses) {
                self.hosts[at].leaves_at = step + self.world.rng(id).below_u64(LIVES_ON);
            }
            if self.hosts[at].leaves_at <= step {
                self.hosts[at].up = None;
            }
        }
    }

    /// Disconnects the watches whose member is no longer running.
    fn drop_watches(&mut self) {
        for watch in &mut self.watches {
            let Some((id, life)) = watch.server() else { continue };
            let lives = |host: &Host| host.id == id && host.lives == life && host.up.is_some();
            if !self.hosts.iter().any(lives) {
                watch.disconnect();
            }
        }
    }

    pub(crate) fn act(&mut self, action: &Action) {
        let mut rng = Rng::new(action.seed);
        let at = rng.below(self.hosts.len());
        let step = self.world.step;
        let host = &mut self.hosts[at];
        let world = &mut self.world;
        match action.kind {
            Kind::Crash if host.up.is_some() => host.crash(rng.next_u64(), world),
            Kind::CrashSoon => {
                let most = rng.pick(&[5, 50, 300]);
                host.disk.crash_after(rng.below_u64(most));
            }
            Kind::Restart if host.up.is_some() => {
                host.crash(0, world);
                host.start(world);
                self.repeat_old_messages(at, &mut rng);
            }
            Kind::Burst => self.burst(&mut rng),
            Kind::DiskFault => disk_fault(host, &mut rng, world),
            Kind::RepairDisks => host.repair_disks(),
            Kind::Start => {
                if let Some(at) = self.start_one().filter(|_| rng.chance(30)) {
                    self.repeat_old_messages(at, &mut rng);
                }
            }
            Kind::Sleep => {
                host.sleeps_until = step + rng.below_u64(120);
                world.checks().outcome.pauses += 1;
            }
            Kind::Part => {
                let ids: Vec<u64> = self.hosts.iter().map(|host| host.id).collect();
                self.world.network.partition(&ids, &mut rng);
                self.world.checks().outcome.partitions += 1;
            }
            Kind::KillLeader | Kind::Refuse | Kind::Starve | Kind::LoseLargeMessages => {
                self.disturb_leader(action.kind, &mut rng)
            }
            Kind::Repair => repair::replace_store(self, at, &mut rng),
            Kind::Heal => world.heal(),
            Kind::RemoveVoter => self.remove_voter(at, &mut rng),
            Kind::ChangeMember => self.change_member(at, &mut rng),
            Kind::Watch => self.watch(at, &mut rng),
            Kind::Receive => self.receive_events(&mut rng),
            // A paused member handles these requests when it resumes.
            Kind::Read => self.running().for_each(|up| up.read(&self.world)),
            Kind::Renew => host.up.iter().for_each(|up| up.renew(world)),
            kind => {
                let Some(up) = host.up.as_mut().filter(|_| host.sleeps_until <= step) else {
                    return;
                };
                if let Err(error) = act_on(up, kind, &mut rng, world) {
                    host.failed("it fails without a fault", &error, world);
                }
            }
        }
        self.drop_watches();
    }

    fn burst(&mut self, rng: &mut Rng) {
        let Some(before) = self.leader().map(|up| up.member.state.reader.current_revision()) else {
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
        let Some(leader) = self.leader().map(|up| up.member.state.member_id) else { return };
        match kind {
            Kind::KillLeader => self.hosts[leader as usize - 1].crash(0, &self.world),
            Kind::Starve => self.world.starved.push(leader),
            Kind::LoseLargeMessages => {
                self.world.narrow.push(leader);
                self.put_large();
            }
            _ => {
                for up in self.running().filter(|up| up.member.state.member_id != leader) {
                    let event = if rng.chance(60) { Event::Down } else { Event::Connected };
                    up.member.state.raft.send(event(leader));
                }
            }
        }
    }

    /// Starts a machine that is down, and returns its index.
    pub(crate) fn start_one(&mut self) -> Option<usize> {
        let step = self.world.step;
        let at = self.hosts.iter().position(|host| host.up.is_none() && host.leaves_at > step)?;
        self.hosts[at].start(&mut self.world);
        Some(at)
    }

    /// Lets a new process receive messages that were meant for its predecessor, while a client waits for a read.
    fn repeat_old_messages(&mut self, at: usize, rng: &mut Rng) {
        let Self { hosts, world, .. } = self;
        hosts[at].up.iter().for_each(|up| up.read(world));
        let steps = OLD_MESSAGE_STEPS + 2 * world.distance;
        for message in hosts[at].last_received.values() {
            for step in (1..=steps).filter(|_| rng.chance(25)) {
                world
                    .network
                    .defer(Packet { message: message.clone(), state: None }, world.step + step);
            }
        }
    }

    /// Starts a new watch, or resumes an existing watch, on the machine at index `at`.
    fn watch(&mut self, at: usize, rng: &mut Rng) {
        let place = rng.below(WATCHES_MAX);
        if place >= self.watches.len() {
            self.watches.push(Watch::new(rng, &self.world.checks()));
        }
        let place = place.min(self.watches.len() - 1);
        self.connect(place, at, rng.pick(&[200, 1000, 1 << 20]));
        self.watches[place].skipped_turns = rng.pick(&[0, 0, 0, 10, 30]);
        // The watchers of one member share encoded events and rounds of catching up.
        if rng.chance(20) {
            for other in (0..self.watches.len()).filter(|other| *other != place) {
                self.connect(other, at, rng.pick(&[200, 1 << 20]));
            }
        }
    }

    fn connect(&mut self, place: usize, at: usize, outbox_bytes: usize) {
        let host = &self.hosts[at];
        if let Some(up) = host.awake(self.world.step) {
            self.watches[place].connect(host.id, host.lives, &up.member.state.hub, outbox_bytes);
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
    fn change_member(&mut self, at: usize, rng: &mut Rng) {
        let about = self.hosts[rng.below(self.hosts.len())].id;
        let new = self.hosts.len() as u64 + 1;
        let adds = self.hosts.len() < HOSTS_MAX && rng.chance(50);
        let member = |id, is_learner| cluster_member(id, is_learner).json();
        let (kind, node_id, context) = match rng.below_u64(4) {
            0 | 1 if adds => (ConfChangeKind::AddLearnerNode, new, member(new, true)),
            _ if adds => (ConfChangeKind::AddNode, new, member(new, false)),
            0 | 1 => (ConfChangeKind::AddNode, about, promotion_context(about)),
            2 => (ConfChangeKind::RemoveNode, about, Bytes::new()),
            _ => (ConfChangeKind::UpdateNode, about, member(about, false)),
        };
        let id = self.world.next_request(1);
        let Some(up) = self.hosts[at].awake(self.world.step) else { return };
        up.reconfigure(ConfChange { id, kind, node_id, context }, &self.world);
        self.world.checks().outcome.changes += 1;
        if adds {
            self.start_new_host();
        }
    }

    /// Proposes the removal of a member that the machine at index `at` takes for a voter. Its view may be outdated.
    fn remove_voter(&mut self, at: usize, rng: &mut Rng) {
        let node_id = self.hosts[rng.below(self.hosts.len())].id;
        let id = self.world.next_request(1);
        if let Some(up) = self.hosts[at].awake(self.world.step).filter(|up| is_voter(up, node_id)) {
            let kind = ConfChangeKind::RemoveNode;
            up.reconfigure(ConfChange { id, kind, node_id, context: Bytes::new() }, &self.world);
            self.world.checks().outcome.changes += 1;
        }
    }

    /// Starts a new machine, which waits to be contacted by the cluster.
    pub(crate) fn start_new_host(&mut self) {
        let mut joining = Host::new(self.hosts.len() as u64 + 1, self.founders);
        joining.start(&mut self.world);
        self.hosts.push(joining);
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Running> {
        self.hosts.iter().filter_map(|host| host.up.as_ref())
    }

    pub(crate) fn leader(&self) -> Option<&Running> {
        let leaders = self.running().filter(|up| up.member.node().is_leader());
        leaders.max_by_key(|up| up.member.node().term())
    }

    pub(crate) fn summary(&self) -> String {
        let line = |host: &Host| match host.up.as_ref().map(|up| &up.member) {
            Some(member) => format!(
                "{}: term {}, leader {}, last {}, applied {}, {:?}",
                host.id,
                member.node().term(),
                member.node().leader(),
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
        let leader = &self.leader().expect("the cluster works").member.state;
        let at = leader.member_id as usize - 1;
        let members = leader.cluster.read().members.clone();
        for watch in &mut self.watches {
            if watch.server().is_some_and(|(id, _)| !members.contains_key(&id)) {
                watch.disconnect();
            }
        }
        let mut goes_on = true;
        while goes_on {
            goes_on = false;
            for place in 0..self.watches.len() {
                if self.watches[place].server().is_none() {
                    self.connect(place, at, 1000);
                    goes_on = true;
                }
                goes_on |= self.watches[place].receive(usize::MAX, &mut self.world.checks());
                // The stream may have been closed before it delivered its queued events.
                goes_on |= self.watches[place].server().is_none();
            }
            for host in self.hosts.iter_mut().filter(|host| members.contains_key(&host.id)) {
                let up = host.up.as_mut().expect("all members run");
                goes_on |= catch_up(up, &Budget::default()).expect("a working disk");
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
        let value = vec![1; NARROW_BYTES].into();
        let put = Some(pb::PutRequest { key: "large".into(), value, ..Default::default() });
        self.propose_as_root(pb::InternalRaftRequest { put, ..Default::default() });
    }

    /// Proposes a request as the user root, at the leader.
    pub(crate) fn propose_as_root(&mut self, request: pb::InternalRaftRequest) {
        let id = self.world.next_request(1);
        let Some(up) = self.leader() else { return };
        let caller = up.member.state.auth.internal_caller();
        let header =
            pb::RequestHeader { id, username: caller.username, auth_revision: caller.revision };
        let entry = pb::InternalRaftRequest { header: Some(header), ..request };
        up.propose(id, prost::Message::encode_to_vec(&entry).into(), &self.world);
    }
}

pub(crate) fn has_left(up: &Running, id: u64) -> bool {
    up.member.state.cluster.read().removed.contains(&id)
}

pub(crate) fn is_voter(up: &Running, id: u64) -> bool {
    up.member.state.cluster.read().members.get(&id).is_some_and(|member| !member.is_learner)
}

/// Makes the WAL disk or the database disk slow, hung or full.
fn disk_fault(host: &mut Host, rng: &mut Rng, world: &World) {
    let delay = rng.pick(&[Duration::from_millis(100), Duration::from_millis(1300), HANGS]);
    match rng.below(7) {
        0 | 1 => host.delays.log = delay,
        2 => host.delays.store_write = delay,
        3 | 4 => (host.delays.store_write, host.delays.store_read) = (delay, delay),
        5 => host.disk.set_store_free_bytes(Some(rng.pick(&[0, 6 << 20, 20 << 20]))),
        _ => {
            host.disk.set_log_capacity(Some(host.disk.reserved_bytes()));
            host.log_is_full = true;
        }
    }
    world.checks().outcome.disk_faults += 1;
}

/// Reads old events for watchers that are behind. Returns whether there was anything to do.
fn catch_up(up: &mut Running, budget: &Budget) -> Result<bool, Failed> {
    let round = up.member.catch_up.run(&up.member.state.reader, budget)?;
    round.wakes.wake_all();
    Ok(round.worked)
}

/// Performs an action on one running member.
fn act_on(up: &mut Running, kind: Kind, rng: &mut Rng, world: &mut World) -> Result<(), Failed> {
    match kind {
        Kind::Propose => {
            let id = world.next_request(1);
            up.propose(id, requests::any(rng, id, &up.member.state), world);
        }
        Kind::EnableAuth => {
            let first = world.next_request(requests::ENABLE_AUTH);
            for (data, id) in requests::enable_auth(first).into_iter().zip(first..) {
                up.propose(id, data, world);
            }
        }
        Kind::CatchUp => {
            let budget = Budget {
                watchers: rng.pick(&[1, 512]),
                records: rng.pick(&[1, 3, 10_000]),
                bytes: rng.pick(&[100, 4 << 20]),
                sent: rng.pick(&[100, 2 << 20]),
            };
            catch_up(up, &budget)?;
        }
        // Defragmentation is rejected on a full disk.
        Kind::Defragment if up.member.state.internals().storage.available_bytes() > 1 << 30 => {
            up.member.copy_store()?;
            world.checks().outcome.defragmentations += 1;
        }
        Kind::TransferLeader => {
            up.member.state.raft.send(Event::Transfer(1 + rng.below_u64(HOSTS_MAX as u64)));
        }
        _ => {}
    }
    Ok(())
}
