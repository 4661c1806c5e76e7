//! A cluster with its clients. Runs a seed's actions, heals all faults, and checks that the cluster recovers.

use std::time::Duration;

use bytes::Bytes;
use etched_cluster::conf_change::promotion_context;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_fuzz::Rng;
use etched_member::raft::interface::event::Event;
use etched_proto::etcdserverpb as pb;
use etched_sim::network::FaultRates;
use etched_watch::Budget;
use tokio::runtime::Runtime;

use crate::checks::Outcome;
use crate::exemptions::Exemption;
use crate::host::{Failed, Host, Running, cluster_member};
use crate::links::Call;
use crate::plan::{Action, Kind};
use crate::watches::Watch;
use crate::world::{HEARTBEAT_STEPS, World};
use crate::{progress, repair, requests, state};

/// Maximum number of members, including those that have left.
const HOSTS_MAX: usize = 6;
/// How many election timeouts the cluster may take to recover after all faults are healed, in addition to the time that
/// its leases need to expire.
const CALM_ELECTIONS: u32 = 60;
/// How many steps a removed member may keep running after another member learns of the removal.
const LIVES_ON: u64 = 40;
const WATCHES_MAX: usize = 6;
/// The delay of a disk that hangs until it is repaired.
pub(crate) const HANGS: Duration = Duration::from_hours(1);

/// The state of a cluster after all faults are healed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(crate) enum Recovery {
    Complete,
    /// A leader crashed after it had stored its own removal, and the other voters need its vote to learn of that
    /// removal. As in etcd, the member refuses to start and the cluster stays without a leader. See decision 0074.
    QuorumLost,
}

/// The machines and the clients.
pub(crate) struct Cluster<'r> {
    pub(crate) hosts: Vec<Host>,
    watches: Vec<Watch>,
    /// HTTP requests and responses in flight, each with its arrival step.
    calls: Vec<(u64, Call)>,
    founders: u64,
    pub(crate) world: World,
    /// Provides the clock for all members. The clock is paused between steps.
    runtime: &'r Runtime,
}

/// Runs `actions` on the cluster for `seed`.
///
/// # Panics
/// Panics if an invariant is violated.
pub(crate) fn run(seed: u64, actions: &[Action]) -> Outcome {
    with_clock(|runtime| {
        let mut rng = Rng::new(!seed);
        let founders = rng.pick(&[1, 1, 2, 3, 3, 3, 3]);
        let mut cluster = Cluster::new(World::new(seed, &mut rng), founders, runtime);
        for action in actions {
            while cluster.world.step < action.step {
                cluster.step();
            }
            cluster.act(action);
        }
        if cluster.recover() == Recovery::Complete {
            cluster.check_watches();
            progress::check(&mut cluster, &mut rng);
        }
        cluster.world.checks().outcome
    })
}

/// Runs `work` with a paused clock, which advances only when a cluster on this runtime takes a step.
pub(crate) fn with_clock<T>(work: impl FnOnce(&Runtime) -> T) -> T {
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
        self.end_removed();
        for id in &self.world.starved {
            let period = u64::from(4 * HEARTBEAT_STEPS);
            self.hosts[*id as usize - 1].sleeps_until = self.world.step.next_multiple_of(period);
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
        self.drop_watches();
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
            Kind::DiskFault => disk_fault(host, &mut rng, world),
            Kind::RepairDisks => host.repair_disks(),
            Kind::Start => self.start_one(),
            Kind::Sleep => {
                host.sleeps_until = step + rng.below_u64(120);
                world.checks().outcome.pauses += 1;
            }
            Kind::Part => {
                let ids: Vec<u64> = self.hosts.iter().map(|host| host.id).collect();
                self.world.network.partition(&ids, &mut rng);
                self.world.checks().outcome.partitions += 1;
            }
            Kind::KillLeader | Kind::Refuse => self.disturb_leader(action.kind, &mut rng),
            Kind::Repair => repair::replace_store(self, at, &mut rng),
            Kind::Heal => world.network.heal(),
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

    fn disturb_leader(&mut self, kind: Kind, rng: &mut Rng) {
        let Some(leader) = self.leader().map(|up| up.member.state.member_id) else { return };
        if kind == Kind::KillLeader {
            return self.hosts[leader as usize - 1].crash(0, &self.world);
        }
        for up in self.running().filter(|up| up.member.state.member_id != leader) {
            let event = if rng.chance(60) { Event::Down } else { Event::Connected };
            up.member.state.raft.send(event(leader));
        }
    }

    fn start_one(&mut self) {
        let step = self.world.step;
        let is_down = |host: &&mut Host| host.up.is_none() && host.leaves_at > step;
        if let Some(host) = self.hosts.iter_mut().find(is_down) {
            host.start(&mut self.world);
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
    }

    fn connect(&mut self, place: usize, at: usize, outbox_bytes: usize) {
        let host = &self.hosts[at];
        if let Some(up) = host.awake(self.world.step) {
            self.watches[place].connect(host.id, host.lives, &up.member.state.hub, outbox_bytes);
        }
    }

    fn receive_events(&mut self, rng: &mut Rng) {
        for watch in &mut self.watches {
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

    /// Starts a new machine, which waits to be contacted by the cluster.
    pub(crate) fn start_new_host(&mut self) {
        let mut joining = Host::new(self.hosts.len() as u64 + 1, self.founders);
        joining.start(&mut self.world);
        self.hosts.push(joining);
    }

    /// Heals all faults, and checks that the cluster works again and that all members have the same state.
    pub(crate) fn calm(&mut self) {
        assert_eq!(self.recover(), Recovery::Complete, "{}", self.summary());
    }

    /// Like [`Self::calm`], for runs in which a member can crash during its own removal.
    pub(crate) fn recover(&mut self) -> Recovery {
        self.world.network.heal();
        self.world.network.faults = FaultRates::default();
        self.world.narrow.clear();
        self.world.starved.clear();
        for host in &mut self.hosts {
            host.sleeps_until = 0;
            host.repair_disks();
        }
        let config = &self.world.config;
        // In-flight requests need time to finish, and the leases that they grant need time to expire.
        let last_lease =
            Duration::from_secs(3 * requests::TTL_MAX as u64) + 2 * config.request_timeout();
        let limit = config.election_timeout * CALM_ELECTIONS + last_lease;
        let began = self.world.now();
        self.run_until(limit, "the repaired cluster does not work", |cluster| {
            cluster.start_one();
            let has_waited = cluster.world.now() > began + limit / 2;
            cluster.is_well(began) || has_waited && cluster.has_lost_quorum()
        });
        if !self.is_well(began) {
            Exemption::QuorumLostWithRemovedLeader.count();
            return Recovery::QuorumLost;
        }
        for host in &self.hosts {
            // Cancel any scheduled crash.
            host.disk.crash_after(u64::MAX / 2);
            let Some(up) = host.up.as_ref().filter(|up| !up.member.node().is_installing()) else {
                continue;
            };
            if !host.disk.has_crashed() {
                let sum = state::sum(&up.member).expect("a working disk");
                self.world.checks().state(host.id, up.member.applied(), sum);
            }
        }
        Recovery::Complete
    }

    /// Returns whether every running voter still counts a leader that left unnoticed, and has no quorum without it.
    fn has_lost_quorum(&self) -> bool {
        let host = |id: &u64| &self.hosts[*id as usize - 1];
        let is_stranded = |up: &Running| {
            let voters = &up.member.node().conf_state().voters;
            let remaining = voters.iter().filter(|id| host(id).leaves_at == u64::MAX);
            voters.iter().any(|id| host(id).left_unnoticed) && remaining.count() <= voters.len() / 2
        };
        let voters = || self.running().filter(|up| is_voter(up, up.member.state.member_id));
        voters().next().is_some() && voters().all(is_stranded)
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Running> {
        self.hosts.iter().filter_map(|host| host.up.as_ref())
    }

    pub(crate) fn leader(&self) -> Option<&Running> {
        let leaders = self.running().filter(|up| up.member.node().is_leader());
        leaders.max_by_key(|up| up.member.node().term())
    }

    /// Returns whether all members have applied all entries, and every lease that had expired by the time `repaired`
    /// has been revoked.
    fn is_well(&self, repaired: Duration) -> bool {
        let Some(leader) = self.leader().map(|up| &up.member) else { return false };
        let index = leader.applied();
        let checks = self.world.checks();
        let has_all = |id: &u64| {
            let host = self.hosts.get(*id as usize - 1).filter(|host| !host.disk.has_crashed());
            host.and_then(|host| host.up.as_ref()).is_some_and(|up| {
                up.member.applied() == index && up.member.node().term() == leader.node().term()
            })
        };
        leader.node().committed_in_term()
            && leader.node().last_index() == index
            && index >= checks.acknowledged
            && leader.state.cluster().members.keys().all(has_all)
            && checks.overdue(repaired).is_empty()
    }

    fn summary(&self) -> String {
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
    fn check_watches(&mut self) {
        let leader = &self.leader().expect("the cluster works").member.state;
        let at = leader.member_id as usize - 1;
        let members = leader.cluster().members.clone();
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
    up.member.state.cluster().removed.contains(&id)
}

pub(crate) fn is_voter(up: &Running, id: u64) -> bool {
    up.member.state.cluster().members.get(&id).is_some_and(|member| !member.is_learner)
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
