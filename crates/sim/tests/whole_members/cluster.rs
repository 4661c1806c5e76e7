//! A cluster with its clients: runs the actions of a seed, repairs all faults, and checks that all is well.

use std::time::Duration;

use bytes::Bytes;
use etched_cluster::conf_change::promotion;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use etched_sim::cluster::{FaultRates, Network};
use etched_watch::Budget;
use prost::Message as _;

use crate::bugs::Bug;
use crate::checks::{Checks, Outcome};
use crate::host::{self, Failed, Host, Question, RunningMember, STEP};
use crate::plan::{Action, Kind};
use crate::requests;
use crate::snapshots::Body;
use crate::watches::Watch;

/// Most members, with those that have left.
const HOSTS_MAX: usize = 6;
/// Steps that a repaired cluster may take until all is well.
const CALM_STEPS: u64 = 400;
/// Steps that a removed member may run on when another member knows of the removal.
const LIVES_ON: u64 = 10;
const WATCHES_MAX: usize = 6;

/// Everything that is not part of one machine.
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) step: u64,
    pub(crate) network: Network<Body>,
    pub(crate) checks: Checks,
    pub(crate) catch_up_entries: usize,
    pub(crate) bug: Option<Bug>,
    /// When the newest leader began to expire leases.
    pub(crate) led_since: Duration,
    requests: u64,
    draws: u64,
}

impl World {
    pub(crate) fn now(&self) -> Duration {
        STEP * self.step as u32
    }

    /// Numbers that depend on the step and the machine, but not on what happened elsewhere.
    pub(crate) fn rng(&mut self, id: u64) -> Rng {
        self.draws += 1;
        Rng::new(self.seed ^ self.step << 32 ^ id << 24 ^ self.draws)
    }

    /// Reserves ids for `count` requests, and returns the first one.
    pub(crate) fn next_request(&mut self, count: u64) -> u64 {
        self.requests += count;
        self.requests + 1 - count
    }
}

/// The machines and the clients.
pub(crate) struct Cluster {
    hosts: Vec<Host>,
    watches: Vec<Watch>,
    founders: u64,
    world: World,
}

/// Runs the cluster of a seed through these actions.
///
/// # Panics
/// If anything does not hold that must.
pub(crate) fn run(seed: u64, actions: &[Action], bug: Option<Bug>) -> Outcome {
    let mut cluster = Cluster::new(seed, bug);
    for action in actions {
        while cluster.world.step < action.step {
            cluster.step();
        }
        cluster.act(action);
    }
    cluster.calm();
    cluster.world.checks.outcome
}

impl Cluster {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut rng = Rng::new(!seed);
        let founders = rng.pick(&[1, 1, 2, 3, 3, 3]);
        let weather = FaultRates {
            loss: rng.pick(&[0, 0, 5, 20]),
            twice: rng.pick(&[0, 5]),
            delay: rng.pick(&[0, 0, 2]),
            late: rng.pick(&[0, 0, 5]),
        };
        let mut world = World {
            seed,
            step: 0,
            network: Network::new(weather),
            checks: Checks::default(),
            catch_up_entries: rng.pick(&[0, 5, 20, 5000]),
            bug,
            led_since: Duration::ZERO,
            requests: 0,
            draws: 0,
        };
        let mut hosts: Vec<Host> =
            (1..=founders).map(|id| Host::new(id, founders, &world)).collect();
        for host in &mut hosts {
            host.start(&mut world);
        }
        Self { hosts, watches: Vec::new(), founders, world }
    }

    fn step(&mut self) {
        self.world.step += 1;
        self.world.draws = 0;
        let step = self.world.step;
        for letter in self.world.network.arrived(step) {
            let (to, from) = (letter.message.to(), letter.message.from());
            let Some(host) = self.hosts.iter_mut().find(|host| host.id == to) else { continue };
            if host.up.is_some() && host.sleeps_until > step {
                self.world.network.put_off(letter, host.sleeps_until);
            } else if host.up.as_ref().is_some_and(|up| !has_left(up, from)) {
                host.receive(letter, &mut self.world);
            }
        }
        self.end_removed();
        for host in &mut self.hosts {
            if let Some(up) = host.awake(step) {
                up.node.tick(STEP * step as u32);
                host.work(&mut self.world);
            }
        }
        self.drop_watches();
    }

    /// A removed member ends soon after a voter that it can reach knows of its removal.
    fn end_removed(&mut self) {
        let step = self.world.step;
        for at in 0..self.hosts.len() {
            let id = self.hosts[at].id;
            let refuses = |other: &Host| {
                let knows = |up: &RunningMember| {
                    has_left(up, id) && host::is_voter(&up.node.conf_state(), other.id)
                };
                other.id != id
                    && other.is_awake(step)
                    && other.up.as_ref().is_some_and(knows)
                    && self.world.network.connects(id, other.id)
            };
            if self.hosts[at].leaves_at == u64::MAX && self.hosts.iter().any(refuses) {
                self.hosts[at].leaves_at = step + self.world.rng(id).below_u64(LIVES_ON);
            }
            if self.hosts[at].leaves_at <= step {
                self.hosts[at].up = None;
            }
        }
    }

    /// Clients notice that their server is gone.
    fn drop_watches(&mut self) {
        for watch in &mut self.watches {
            let Some((id, life)) = watch.server() else { continue };
            let lives = |host: &Host| host.id == id && host.lives == life && host.up.is_some();
            if !self.hosts.iter().any(lives) {
                watch.disconnect();
            }
        }
    }

    fn act(&mut self, action: &Action) {
        let mut rng = Rng::new(action.seed);
        let at = rng.below(self.hosts.len());
        let step = self.world.step;
        match action.kind {
            Kind::Crash => {
                if self.hosts[at].up.is_some() {
                    self.hosts[at].crash(rng.next_u64(), &mut self.world);
                }
            }
            Kind::CrashSoon => host::crash_soon(&self.hosts[at].disk, &mut rng),
            Kind::Start => self.start_one(),
            Kind::Sleep => {
                self.hosts[at].sleeps_until = step + rng.below_u64(30);
                self.world.checks.outcome.pauses += 1;
            }
            Kind::Part => {
                let ids: Vec<u64> = self.hosts.iter().map(|host| host.id).collect();
                self.world.network.part(&ids, &mut rng);
                self.world.checks.outcome.partitions += 1;
            }
            Kind::Heal => self.world.network.heal(),
            Kind::ChangeMember => self.change_member(at, &mut rng),
            Kind::Watch => self.watch(at, &mut rng),
            Kind::Receive => self.receive_events(&mut rng),
            Kind::Read => {
                (0..self.hosts.len()).for_each(|at| self.act_on(at, Kind::Read, &mut rng))
            }
            Kind::Renew => {
                // Other members pass renewals on to the leader.
                let leads = |host: &Host| host.up.as_ref().is_some_and(|up| up.node.is_leader());
                let at = self.hosts.iter().position(leads).unwrap_or(at);
                self.act_on(at, Kind::Renew, &mut rng);
            }
            kind => self.act_on(at, kind, &mut rng),
        }
        self.drop_watches();
    }

    /// An action that concerns one running member.
    fn act_on(&mut self, at: usize, kind: Kind, rng: &mut Rng) {
        let (host, world) = (&mut self.hosts[at], &mut self.world);
        let Some(up) = host.awake(world.step) else { return };
        if let Err(error) = act_on(up, kind, rng, world) {
            host.failed("it fails without a fault", &error, world);
        }
    }

    fn start_one(&mut self) {
        let step = self.world.step;
        let is_down = |host: &&mut Host| host.up.is_none() && host.leaves_at > step;
        if let Some(host) = self.hosts.iter_mut().find(is_down) {
            host.start(&mut self.world);
        }
    }

    /// Begins a watch, or lets one go on at another member.
    fn watch(&mut self, at: usize, rng: &mut Rng) {
        let place = rng.below(WATCHES_MAX);
        if place >= self.watches.len() {
            self.watches.push(Watch::new(rng, &self.world.checks));
        }
        let place = place.min(self.watches.len() - 1);
        self.connect(place, at, rng.pick(&[200, 1000, 1 << 20]));
    }

    fn connect(&mut self, place: usize, at: usize, room: usize) {
        let host = &mut self.hosts[at];
        let (id, life, bug) = (host.id, host.lives, self.world.bug);
        if let Some(up) = host.awake(self.world.step) {
            self.watches[place].connect(id, life, &up.shared().hub, room, bug);
        }
    }

    fn receive_events(&mut self, rng: &mut Rng) {
        let bug = self.world.bug;
        for watch in &mut self.watches {
            if rng.chance(20) {
                watch.ask_progress(rng.chance(50));
            }
            watch.receive(rng.pick(&[1, 500, 1 << 20]), &mut self.world.checks, bug);
        }
    }

    /// Proposes any change, sensible or not.
    fn change_member(&mut self, at: usize, rng: &mut Rng) {
        let about = self.hosts[rng.below(self.hosts.len())].id;
        let new = self.hosts.len() as u64 + 1;
        let adds = self.hosts.len() < HOSTS_MAX && rng.chance(50);
        let (kind, node_id, context) = match rng.below_u64(4) {
            0 | 1 if adds => (ConfChangeKind::AddLearnerNode, new, host::member(new, true)),
            _ if adds => (ConfChangeKind::AddNode, new, host::member(new, false)),
            0 | 1 => (ConfChangeKind::AddNode, about, promotion(about)),
            2 => (ConfChangeKind::RemoveNode, about, Bytes::new()),
            _ => (ConfChangeKind::UpdateNode, about, host::member(about, false)),
        };
        let id = self.world.next_request(1);
        let Some(up) = self.hosts[at].awake(self.world.step) else { return };
        let change = ConfChange { id, kind, node_id, context };
        if !up.node.propose_conf_change(&change).expect("raft takes it or not") {
            return;
        }
        up.requests.insert(id);
        self.world.checks.outcome.changes += 1;
        if adds {
            let mut joining = Host::new(new, self.founders, &self.world);
            joining.start(&mut self.world);
            self.hosts.push(joining);
        }
    }

    /// Repairs everything. Then the cluster must work again, and all members must be equal.
    fn calm(&mut self) {
        self.world.network.heal();
        self.world.network.weather = FaultRates::default();
        for host in &mut self.hosts {
            host.sleeps_until = 0;
        }
        let until = self.world.step + CALM_STEPS;
        while !self.is_well() {
            assert!(
                self.world.step < until,
                "the repaired cluster does not work: {}",
                self.summary()
            );
            self.start_one();
            if self.world.step.is_multiple_of(10) {
                self.put_at_all();
            }
            self.step();
        }
        self.check_members();
        self.check_watches();
    }

    fn put_at_all(&mut self) {
        for host in &mut self.hosts {
            let id = self.world.next_request(1);
            let put = pb::PutRequest { key: "calm".into(), ..Default::default() };
            let header = Some(pb::RequestHeader { id, ..Default::default() });
            let entry = pb::InternalRaftRequest { header, put: Some(put), ..Default::default() };
            let Some(up) = &mut host.up else { continue };
            if let Err(error) = up.propose(id, vec![entry.encode_to_vec().into()]) {
                host.failed("it takes no proposal", &error, &mut self.world);
            }
        }
    }

    fn leader(&self) -> Option<&RunningMember> {
        let running = self.hosts.iter().filter_map(|host| host.up.as_ref());
        running.filter(|up| up.node.is_leader()).max_by_key(|up| up.node.term())
    }

    /// Whether all members have applied everything, and no lease is overdue.
    fn is_well(&self) -> bool {
        let Some(leader) = self.leader() else { return false };
        let (now, index) = (self.world.now(), leader.state.applied.index);
        let cluster = leader.shared().cluster.read();
        let has_all = |id: &u64| {
            let host = self.hosts.iter().find(|host| host.id == *id);
            let up = host.and_then(|host| host.up.as_ref());
            up.is_some_and(|up| up.state.applied.index == index)
        };
        leader.node.committed_in_term()
            && leader.node.last_index() == index
            && index >= self.world.checks.acknowledged
            && cluster.members.keys().all(has_all)
            && self.world.checks.overdue(self.world.led_since, now).is_empty()
    }

    fn summary(&self) -> String {
        let line = |host: &Host| match &host.up {
            Some(up) => format!(
                "{}: term {}, leader {}, last {}, applied {}",
                host.id,
                up.node.term(),
                up.node.leader(),
                up.node.last_index(),
                up.state.applied.index
            ),
            None => format!("{}: down", host.id),
        };
        let overdue = self.world.checks.overdue(self.world.led_since, self.world.now());
        let hosts: Vec<String> = self.hosts.iter().map(line).collect();
        format!("{hosts:#?}, overdue leases {overdue:?}")
    }

    fn check_members(&mut self) {
        for host in &self.hosts {
            let Some(up) = &host.up else { continue };
            let sum = up.state.sum().expect("a working disk");
            self.world.checks.state(host.id, up.state.applied.index, sum);
        }
    }

    /// All watches get the rest of their events.
    fn check_watches(&mut self) {
        let bug = self.world.bug;
        let leader = self.leader().expect("the cluster works");
        let members = leader.node.conf_state();
        let is_member = |id: u64| members.voters.contains(&id) || members.learners.contains(&id);
        let leader = leader.node.leader();
        let at = self.hosts.iter().position(|host| host.id == leader).expect("it runs");
        for watch in &mut self.watches {
            if watch.server().is_some_and(|(id, _)| !is_member(id)) {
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
                goes_on |= self.watches[place].receive(usize::MAX, &mut self.world.checks, bug);
            }
            for up in self.hosts.iter_mut().filter_map(|host| host.up.as_mut()) {
                goes_on |= up.state.catch_up(&Budget::default()).expect("a working disk");
            }
        }
        for watch in &self.watches {
            watch.check_complete(&self.world.checks);
        }
    }
}

fn has_left(up: &RunningMember, id: u64) -> bool {
    up.shared().cluster.read().removed.contains(&id)
}

fn act_on(
    up: &mut RunningMember,
    kind: Kind,
    rng: &mut Rng,
    world: &mut World,
) -> Result<(), Failed> {
    match kind {
        Kind::Propose => {
            let id = world.next_request(1);
            let request = requests::any(rng, id, up.shared());
            up.propose(id, vec![request])?;
        }
        Kind::EnableAuth => {
            let first = world.next_request(requests::ENABLE_AUTH);
            up.propose(first, requests::enable_auth(first))?;
        }
        Kind::Read if world.bug == Some(Bug::StaleRead) && up.node.is_leader() => {
            let revision = up.shared().reader.current_revision();
            world.checks.read(up.node.leader(), world.checks.seen, revision);
        }
        Kind::Read | Kind::Renew => {
            let must_see = world.checks.seen;
            let read = kind == Kind::Read;
            let question = if read { Question::Read { must_see } } else { Question::Renew };
            if let Some(round) = up.node.read_index() {
                up.asked.insert(round, question);
            }
        }
        Kind::CatchUp => {
            let budget = Budget {
                watchers: rng.pick(&[1, 512]),
                records: rng.pick(&[1, 3, 10_000]),
                bytes: rng.pick(&[100, 4 << 20]),
                sent: rng.pick(&[100, 2 << 20]),
            };
            up.state.catch_up(&budget)?;
        }
        Kind::Flush => up.state.flush(rng.pick(&[1, 10, usize::MAX]), None)?,
        Kind::Checkpoint => {
            let kept = world.catch_up_entries as u64;
            up.state.flush(rng.pick(&[1, 10, usize::MAX]), Some((&mut up.writer, kept)))?;
        }
        Kind::Sweep => {
            let id = up.node.leader();
            for hash in up.state.sweep(rng.pick(&[1, 5, 1000]))? {
                world.checks.compaction_hash(id, &hash);
            }
        }
        Kind::Defragment => {
            up.state.defragment(&mut up.writer)?;
            world.checks.outcome.defragmentations += 1;
        }
        Kind::TransferLeader => up.node.transfer_leader(1 + rng.below_u64(HOSTS_MAX as u64)),
        _ => {}
    }
    Ok(())
}
