//! The machines of a cluster, and the individual commands that an operator can run on them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_cluster::initial::ClusterState;
use etched_fuzz::Rng;
use etched_member::state::clock;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb as pb;
use etched_settings::{Config, Gate};
use etched_sim::{Loss, SimDisk};
use etched_wal::disk::Disk as _;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::super::client::rpc::{self, Rpc};
use super::super::client::{Client, ROOT, is};
use super::super::machine::{Membership, initial};
use super::super::network::Wires;
use super::super::workloads::admin;
use super::super::world::{Task, World};
use super::writers::{self, Record};

/// The one limit within which anything that must happen has to happen.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// After this time, the operator concludes that something optional will not happen.
const SHORT_TIMEOUT: Duration = Duration::from_secs(25);
/// How long a member that must not serve is observed. This is long enough for a misbehaving member to do harm.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(10);
/// The interval at which the operator checks a condition.
const POLL: Duration = Duration::from_millis(100);
/// After this many writes, members have stored the earlier commit indexes, and have compared their data.
const WRITES: u64 = 6;
/// How long the operator waits for a member to answer a read.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The flags and the volume that a machine gets at its next start.
pub(super) struct Machine {
    pub(super) config: Config,
    pub(super) disk: SimDisk,
    /// How many processes had exited before the operator last started one.
    exits: u64,
}

pub(super) struct Site {
    pub(super) rng: Rng,
    pub(super) machines: Vec<Machine>,
    pub(super) record: Rc<RefCell<Record>>,
    /// Whether a volume has already been lost in this run. Recovering from a second loss needs manual commands.
    pub(super) has_lost_volume: bool,
    may_partition: bool,
    /// The revision of the users and roles, if authentication is enabled.
    auth_revision: Option<u64>,
    world: Rc<World>,
    writers: Option<Task>,
}

impl Site {
    /// Returns a new, working cluster.
    pub(super) async fn new(world: &Rc<World>) -> Self {
        let configs = world.machines.iter().map(|machine| machine.config.borrow().clone());
        let mut site = Self {
            rng: Rng::new(!world.settings.seed),
            machines: configs
                .map(|config| Machine { config, disk: SimDisk::new(), exits: 0 })
                .collect(),
            record: Rc::default(),
            has_lost_volume: false,
            may_partition: false,
            auth_revision: None,
            world: Rc::clone(world),
            writers: None,
        };
        let all = site.shuffled();
        site.start_each(&all).await;
        let member = site.member(0).await;
        admin::add_users(world, &mut site.rng).await;
        site.auth_revision = member.auth.is_enabled().then(|| member.auth.revision());
        drop(member);
        let rng = Rng::new(site.rng.next_u64());
        site.writers =
            Some(Task::spawn(writers::run(Rc::clone(world), Rc::clone(&site.record), rng)));
        site.check_data().await;
        site
    }

    pub(super) fn has_auto_join(&self) -> bool {
        self.world.has(Gate::AutoJoin)
    }

    fn wires(&self) -> &Wires {
        &self.world.wires
    }

    /// Returns the indexes of all machines.
    pub(super) fn all(&self) -> Vec<usize> {
        (0..self.machines.len()).collect()
    }

    /// Returns the indexes of all machines in random order.
    pub(super) fn shuffled(&mut self) -> Vec<usize> {
        let mut all = self.all();
        all.sort_by_cached_key(|_| self.rng.next_u64());
        all
    }

    /// Lets partitions begin now and after each start, if the settings have them.
    pub(super) fn allow_partitions(&mut self) {
        self.may_partition =
            self.world.settings.operator.is_some_and(|operator| operator.has_partitions);
        self.partition_by_chance();
    }

    /// Establishes the precondition that all machines reach each other, until [`Self::allow_partitions`].
    pub(super) fn require_connected(&mut self) {
        self.may_partition = false;
        self.wires().heal();
    }

    /// Sometimes cuts a machine off for a few seconds, in one direction or in both.
    fn partition_by_chance(&mut self) {
        if !self.may_partition || self.rng.chance(60) {
            return;
        }
        let index = self.rng.below(self.machines.len());
        let duration = Duration::from_millis(self.rng.pick(&[500, 2500, 6000]));
        let [cuts_out, cuts_in] = self.rng.pick(&[[true, true], [true, false], [false, true]]);
        self.log(format_args!("cut m{index} for {duration:?}; out: {cuts_out}, in: {cuts_in}"));
        for other in self.all().into_iter().filter(|other| *other != index) {
            if cuts_out {
                self.wires().cut(&url(index), &url(other), duration);
            }
            if cuts_in {
                self.wires().cut(&url(other), &url(index), duration);
            }
        }
    }

    /// Drops all raft messages that carry a request, until [`Self::require_connected`].
    pub(super) fn lose_requests(&self) {
        self.wires().loses_requests.set(true);
    }

    /// Lets a leader send one more membership change, and then cuts that link until [`Self::require_connected`].
    pub(super) fn cut_after_next_change(&self) {
        self.wires().cut_after_change.set(Some(WAIT_TIMEOUT));
    }

    pub(super) fn start(&mut self, index: usize) {
        self.log(format_args!("start m{index}"));
        let machine = &self.world.machines[index];
        assert_eq!(machine.membership.replace(Membership::Operated), Membership::Removed);
        let next = &mut self.machines[index];
        next.exits = machine.exits.get();
        machine.config.replace(next.config.clone());
        machine.volume.replace(next.disk.clone());
        machine.down_until.set(Instant::now());
        next.config.force_new_cluster = false;
    }

    pub(super) async fn start_each(&mut self, machines: &[usize]) {
        for index in machines {
            self.start(*index);
            self.partition_by_chance();
            // Vary how far one member gets before the next one starts.
            sleep(Duration::from_millis(self.rng.pick(&[0, 50, 700, 4000]))).await;
        }
    }

    /// Stops or kills these processes, or cuts their power, one after the other.
    pub(super) async fn stop(&mut self, machines: &[usize]) {
        for index in machines {
            let power_cut = self.power_cut();
            let loss = self.rng.pick(&[None, None, Some(Loss::Process), Some(power_cut)]);
            self.end(*index, loss).await;
        }
    }

    /// Cuts the power of these machines at the same moment.
    pub(super) async fn cut_power(&mut self, machines: &[usize]) {
        for index in machines {
            let loss = self.power_cut();
            self.begin_stop(*index, Some(loss));
        }
        for index in machines {
            self.wait_until_stopped(*index).await;
        }
    }

    fn power_cut(&mut self) -> Loss {
        if self.rng.chance(50) { Loss::Unsynced } else { Loss::Torn(self.rng.next_u64()) }
    }

    /// Ends the process on machine `index`, if it runs. Without a `loss`, the process stops gracefully.
    pub(super) async fn end(&mut self, index: usize, loss: Option<Loss>) {
        self.begin_stop(index, loss);
        self.wait_until_stopped(index).await;
    }

    fn begin_stop(&self, index: usize, loss: Option<Loss>) {
        let machine = &self.world.machines[index];
        if machine.membership.replace(Membership::Removed) == Membership::Removed {
            return;
        }
        self.log(format_args!("stop m{index}: {loss:?}"));
        machine.stop.send_replace(true);
        match loss {
            Some(loss) if machine.is_running.get() => machine.kill(loss),
            Some(loss) => machine.disk().restart(loss),
            None => {}
        }
    }

    async fn wait_until_stopped(&self, index: usize) {
        // Each process holds a receiver.
        let ended =
            tokio::time::timeout(WAIT_TIMEOUT, self.world.machines[index].stop.closed()).await;
        assert!(ended.is_ok(), "m{index} does not stop\n{}", self.wires().summary());
    }

    /// Returns the member on machine `index`, if it has left standby.
    pub(super) fn running(&self, index: usize) -> Option<Arc<MemberState>> {
        Some(Arc::clone(&self.world.machines[index].api()?.member))
    }

    pub(super) fn is_in_standby(&self, index: usize) -> bool {
        self.wires().is_in_standby(&url(index))
    }

    /// Returns whether a process on machine `index` has exited since [`Self::start`].
    pub(super) fn has_exited(&self, index: usize) -> bool {
        self.world.machines[index].exits.get() > self.machines[index].exits
    }

    /// Like each run of etcdctl, this client has its own connection and login.
    fn etcdctl(&self, index: usize) -> Client {
        let mut rng = Rng::new(self.world.count("commands", 1));
        Client::at(&self.world, ROOT, index, &mut rng)
    }

    /// Sends one command to machine `index`.
    pub(super) async fn command(
        &self,
        index: usize,
        rpc: &Rpc,
        request: impl Message,
    ) -> Result<(), Status> {
        self.etcdctl(index).call(rpc, &request).await
    }

    /// Returns the member on machine `index`, if that member is a voter and serves a linearizable read.
    async fn serving(&self, index: usize) -> Option<Arc<MemberState>> {
        self.running(index)?;
        let request = pb::RangeRequest { key: "k".into(), ..Default::default() };
        let read =
            self.etcdctl(index).call_within::<()>(&rpc::RANGE, &request, Some(READ_TIMEOUT)).await;
        self.running(index).filter(|_| read.result.is_ok())
    }

    pub(super) async fn all_serving(&self) -> Vec<Arc<MemberState>> {
        let mut members = Vec::new();
        for index in self.all() {
            members.extend(self.serving(index).await);
        }
        members
    }

    /// Waits for an outcome that need not happen.
    pub(super) async fn soon<T>(&self, outcome: impl AsyncFn() -> Option<T>) -> Option<T> {
        poll(SHORT_TIMEOUT, outcome).await
    }

    pub(super) async fn serves_soon(&self, index: usize) -> bool {
        self.soon(async || self.serving(index).await).await.is_some()
    }

    /// Waits for an outcome that must happen.
    pub(super) async fn wait_for<T>(
        &self,
        failure: &str,
        outcome: impl AsyncFn() -> Option<T>,
    ) -> T {
        let outcome = poll(WAIT_TIMEOUT, outcome).await;
        outcome.unwrap_or_else(|| panic!("{failure}\n{}", self.wires().summary()))
    }

    pub(super) async fn wait_until(&self, failure: &str, condition: impl AsyncFn() -> bool) {
        self.wait_for(failure, async || condition().await.then_some(())).await;
    }

    /// Observes these machines for a while, and checks that they never serve.
    pub(super) async fn expect_no_service(&self, machines: &[usize], failure: &str) {
        let serving = async || {
            for index in machines {
                if self.serving(*index).await.is_some() {
                    return Some(index);
                }
            }
            None
        };
        if let Some(index) = poll(OBSERVATION_PERIOD, serving).await {
            panic!("m{index} {failure}\n{}", self.wires().summary());
        }
    }

    /// Waits until these members serve, and have applied several more writes.
    pub(super) async fn await_writes(&self, machines: &[usize]) {
        for index in machines {
            self.member(*index).await;
        }
        let target = self.record.borrow().acknowledged + WRITES;
        self.wait_until("writes fail", async || self.record.borrow().acknowledged >= target).await;
        for index in machines {
            self.member(*index).await;
        }
    }

    /// Waits until the member on machine `index` serves requests, and returns the member.
    pub(super) async fn member(&self, index: usize) -> Arc<MemberState> {
        self.repeat(index, "serve", async |member| Some(member)).await
    }

    /// Retries a command on the member of machine `index` until it succeeds.
    pub(super) async fn repeat<T>(
        &self,
        index: usize,
        action: &str,
        command: impl AsyncFn(Arc<MemberState>) -> Option<T>,
    ) -> T {
        let attempt = async || command(self.serving(index).await?).await;
        self.wait_for(&format!("m{index} does not {action}"), attempt).await
    }

    /// Removes the member on machine `index`, like `etcdctl member remove` sent to machine `via`.
    pub(super) async fn remove(&self, index: usize, via: usize) {
        self.log(format_args!("remove m{index}"));
        self.repeat(via, "remove a member", async |member| {
            let Some(id) = id_at(&member, index) else { return Some(()) };
            drop(member);
            self.command(via, &rpc::REMOVE_MEMBER, pb::MemberRemoveRequest { id }).await.ok()
        })
        .await;
    }

    /// Runs `etcdctl member add`, starts the member on an empty volume with the printed settings, and runs `member
    /// promote` if it is a learner.
    pub(super) async fn add(&mut self, index: usize, via: usize) {
        self.stop(&[index]).await;
        let is_learner = self.rng.chance(50);
        self.log(format_args!("add m{index}; as a learner: {is_learner}"));
        let request = pb::MemberAddRequest { peer_urls: initial(index).peer_urls, is_learner };
        let (id, listed) = self
            .repeat(via, "add a member", async |member| {
                drop(member);
                let _ = self.command(via, &rpc::ADD_MEMBER, request.clone()).await;
                let member = self.running(via)?;
                let listed =
                    self.all().into_iter().filter(|other| id_at(&member, *other).is_some());
                Some((id_at(&member, index)?, listed.map(initial).collect()))
            })
            .await;
        let machine = &mut self.machines[index];
        machine.config.initial_cluster = listed;
        machine.config.initial_cluster_state = ClusterState::Existing;
        machine.disk = SimDisk::new();
        self.start_each(&[index]).await;
        if is_learner {
            self.promote(id, via).await;
        }
        self.member(index).await;
    }

    async fn promote(&self, id: u64, via: usize) {
        // A promotion that a partition interrupts may still take effect.
        let is_uncertain = Cell::new(false);
        self.repeat(via, "promote a member", async |member| {
            drop(member);
            let request = pb::MemberPromoteRequest { id };
            let Err(status) = self.command(via, &rpc::PROMOTE_MEMBER, request).await else {
                return Some(());
            };
            if is(&status, Error::MemberNotLearner) {
                return is_uncertain.get().then_some(());
            }
            if !is(&status, Error::LearnerNotReady) {
                is_uncertain.set(self.may_partition);
            }
            None
        })
        .await;
    }

    /// Returns the names of the damaged files that repairs have renamed and preserved on machine `index`.
    pub(super) fn damaged_files(&self, index: usize) -> Vec<String> {
        let mut names =
            self.machines[index].disk.list(Path::new(crate::host::DIRECTORY)).unwrap_or_default();
        names.retain(|name| name.contains(".damaged-"));
        names
    }

    /// Checks that all members serve, with every recorded write, no mistake, and the same users and leases.
    pub(super) async fn check_data(&self) {
        self.await_writes(&self.all()).await;
        let mut leases = BTreeSet::new();
        let kept = self.record.borrow().kept.clone();
        for index in 0..self.machines.len() {
            let member = self.member(index).await;
            let record = self.record.borrow();
            assert_eq!(
                kept.iter().find(|key| !has(&member, key)),
                None,
                "m{index} has lost a write"
            );
            assert_eq!(
                record.mistakes.iter().find(|key| has(&member, key)),
                None,
                "m{index} still has a write that the restore should undo"
            );
            assert_eq!(
                member.reader.key_count() as i64 + 1,
                member.reader.current_revision(),
                "m{index} applied a write twice"
            );
            assert_eq!(
                (member.cluster.members().len(), member.cluster.read().alarms.len()),
                (self.machines.len(), 0)
            );
            let auth_revision = member.auth.is_enabled().then(|| member.auth.revision());
            assert_eq!(auth_revision, self.auth_revision, "m{index} has a different auth revision");
            leases.insert(BTreeSet::from_iter(member.leases.lessor().leases()));
        }
        assert_eq!(leases.len(), 1, "members have different leases: {leases:?}");
        assert!(!kept.is_empty(), "no client has written");
    }

    /// Heals all partitions, and then checks that every member accepts a series of writes without a single error.
    pub(super) async fn check_service(&mut self) {
        self.require_connected();
        let config = &self.world.settings.config;
        sleep(config.election_timeout + config.request_timeout()).await;
        self.await_writes(&self.all()).await;
        for index in self.all() {
            let client = self.etcdctl(index);
            for number in 0..WRITES {
                let key = format!("service/{index}/{number}").into();
                let request = pb::PutRequest { key, ..Default::default() };
                let result: Result<(), Status> = client.call(&rpc::PUT, &request).await;
                result
                    .unwrap_or_else(|status| panic!("a healthy member fails: m{index}: {status}"));
            }
        }
    }

    pub(super) fn log(&self, message: std::fmt::Arguments<'_>) {
        self.world.log(message);
    }
}

/// Returns the first outcome within `limit`.
async fn poll<T>(limit: Duration, outcome: impl AsyncFn() -> Option<T>) -> Option<T> {
    let began = clock::now();
    while clock::since(began) < limit {
        if let Some(outcome) = outcome().await {
            return Some(outcome);
        }
        sleep(POLL).await;
    }
    None
}

pub(super) fn has(member: &MemberState, key: &str) -> bool {
    member.reader.count(key.as_bytes(), b"") > 0
}

fn url(index: usize) -> String {
    initial(index).peer_urls.remove(0)
}

pub(super) fn id_at(state: &MemberState, index: usize) -> Option<u64> {
    state
        .cluster
        .members()
        .iter()
        .find(|member| member.peer_urls == initial(index).peer_urls)
        .map(|member| member.id)
}
