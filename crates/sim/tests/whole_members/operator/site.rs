//! The machines of a cluster, and the individual commands that an operator can run on them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_cluster::initial::{ClusterState, InitialMember};
use etched_fuzz::Rng;
use etched_member::cluster::member_changes;
use etched_member::peers::links::client::PeerClient;
use etched_member::repair::running::promote;
use etched_member::state::clock;
use etched_member::state::config::{Config, Feature};
use etched_member::state::gate::Gate;
use etched_member::state::member::MemberState;
use etched_sim::{Loss, SimDisk};
use etched_wal::disk::Disk as _;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};

use super::clients::{self, Record, has};
use super::network::Wires;
use super::process::Process;
use super::users;

/// The one limit within which anything that must happen has to happen.
const PATIENCE: Duration = Duration::from_secs(90);
/// After this time, the operator concludes that something optional will not happen.
const SOON: Duration = Duration::from_secs(25);
/// How long a member that must not serve is observed. This is long enough for a misbehaving member to do harm.
const OBSERVATION: Duration = Duration::from_secs(10);
/// The interval at which the operator checks a condition.
const POLL: Duration = Duration::from_millis(100);
/// After this many writes, members have stored the earlier commit indexes, and have compared their data.
const WRITES: u64 = 6;

/// What a seed or a scenario chooses.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    pub(super) size: usize,
    pub(super) auto_join: bool,
    /// The one-way latency between machines.
    pub(super) latency: Duration,
    pub(super) catch_up_entries: usize,
    pub(super) has_partitions: bool,
    pub(super) has_users: bool,
}

pub(super) struct Machine {
    pub(super) config: Config,
    pub(super) disk: SimDisk,
    process: Option<(JoinHandle<()>, watch::Sender<bool>)>,
}

pub(super) struct Site {
    pub(super) rng: Rng,
    pub(super) settings: Settings,
    pub(super) machines: Vec<Machine>,
    pub(super) record: Rc<RefCell<Record>>,
    /// Whether a volume has already been lost in this run. Recovering from a second loss needs manual commands.
    pub(super) has_lost_volume: bool,
    may_partition: bool,
    /// The revision of the users and roles, if authentication is enabled.
    auth_revision: Option<u64>,
    wires: Rc<Wires>,
}

pub(crate) fn initial(at: usize) -> InitialMember {
    InitialMember {
        name: format!("m{at}"),
        peer_urls: vec![format!("http://127.0.0.1:{}", at + 1)],
    }
}

impl Site {
    pub(super) async fn new(seed: u64, settings: Settings) -> Self {
        let Settings { size, auto_join, .. } = settings;
        let machine = |at| {
            let config = Config {
                name: initial(at).name,
                advertise_peer_urls: initial(at).peer_urls,
                initial_cluster: (0..size).map(initial).collect(),
                features: vec![Feature::of(Gate::AutoJoin, auto_join)],
                snapshot_catch_up_entries: settings.catch_up_entries,
                log_beside: false,
                ..etched_member::testing::config()
            };
            Machine { config, disk: SimDisk::new(), process: None }
        };
        let mut site = Self {
            rng: Rng::new(seed),
            settings,
            machines: (0..size).map(machine).collect(),
            record: Rc::default(),
            has_lost_volume: false,
            may_partition: false,
            auth_revision: None,
            wires: Wires::new(settings.latency),
        };
        spawn_local(clients::run(Rc::clone(&site.wires), Rc::clone(&site.record)));
        let all = site.shuffled();
        site.start_each(&all).await;
        if settings.has_users {
            let member = site.member(all[0]).await;
            users::enable(&member).await;
            site.auth_revision = Some(member.auth.revision());
        }
        site.expect_right_data().await;
        site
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
        self.may_partition = self.settings.has_partitions;
        self.partition_by_chance();
    }

    /// Establishes the precondition that all machines reach each other, until [`Self::allow_partitions`].
    pub(super) fn require_connected(&mut self) {
        self.may_partition = false;
        self.wires.heal();
    }

    /// Sometimes cuts a machine off for a few seconds, in one direction or in both.
    fn partition_by_chance(&mut self) {
        if !self.may_partition || self.rng.chance(60) {
            return;
        }
        let at = self.rng.below(self.machines.len());
        let time = Duration::from_millis(self.rng.pick(&[500, 2500, 6000]));
        let [cuts_out, cuts_in] = self.rng.pick(&[[true, true], [true, false], [false, true]]);
        self.wires.say(format_args!("cut m{at} for {time:?}; out: {cuts_out}, in: {cuts_in}"));
        for other in self.all().into_iter().filter(|other| *other != at) {
            if cuts_out {
                self.wires.cut(&url(at), &url(other), time);
            }
            if cuts_in {
                self.wires.cut(&url(other), &url(at), time);
            }
        }
    }

    /// Drops all raft messages that carry a request, until [`Self::require_connected`].
    pub(super) fn lose_requests(&self) {
        self.wires.loses_requests.set(true);
    }

    /// Lets a leader send one more membership change, and then cuts that link until [`Self::require_connected`].
    pub(super) fn cut_after_next_change(&self) {
        self.wires.cut_after_change.set(Some(PATIENCE));
    }

    pub(super) fn start(&mut self, at: usize) {
        self.say(format_args!("start m{at}"));
        self.wires.exited.borrow_mut().remove(&url(at));
        let machine = &mut self.machines[at];
        let (stop, stopped) = watch::channel(false);
        let process = Process {
            config: machine.config.clone(),
            budgets: etched_system::Budgets::default(),
            disk: machine.disk.clone(),
            wires: Rc::clone(&self.wires),
            client: PeerClient::new(self.wires.dialer(&machine.config.advertise_peer_urls[0])),
            seed: self.rng.next_u64(),
            stop: stopped,
        };
        machine.config.force_new_cluster = false;
        assert!(machine.process.replace((spawn_local(process.live()), stop)).is_none());
    }

    pub(super) async fn start_each(&mut self, machines: &[usize]) {
        for at in machines {
            self.start(*at);
            self.partition_by_chance();
            // Vary how far one member gets before the next one starts.
            sleep(Duration::from_millis(self.rng.pick(&[0, 50, 700, 4000]))).await;
        }
    }

    /// Stops or kills these processes, or cuts their power, one after the other.
    pub(super) async fn stop(&mut self, machines: &[usize]) {
        for at in machines {
            let power_cut = self.power_cut();
            let loss = self.rng.pick(&[None, None, Some(Loss::Process), Some(power_cut)]);
            self.end(*at, loss).await;
        }
    }

    /// Cuts the power of these machines at the same moment.
    pub(super) async fn cut_power(&mut self, machines: &[usize]) {
        for at in machines {
            let loss = self.power_cut();
            self.end(*at, Some(loss)).await;
        }
    }

    fn power_cut(&mut self) -> Loss {
        if self.rng.chance(50) { Loss::Unsynced } else { Loss::Torn(self.rng.next_u64()) }
    }

    /// Ends the process on machine `at`, if it runs. Without a `loss`, the process stops gracefully.
    pub(super) async fn end(&mut self, at: usize, loss: Option<Loss>) {
        let Some((process, stop)) = self.machines[at].process.take() else { return };
        self.wires.say(format_args!("stop m{at}: {loss:?}"));
        stop.send_replace(true);
        if let Some(loss) = loss {
            self.machines[at].disk.restart(loss);
            process.abort();
        }
        assert!(!process.await.is_err_and(|error| error.is_panic()), "m{at} has panicked");
        self.wires.close(&url(at));
    }

    /// Returns the member on machine `at`, if it has left standby.
    pub(super) fn running(&self, at: usize) -> Option<Arc<MemberState>> {
        Some(Arc::clone(&self.wires.member_at(&url(at))?.state))
    }

    pub(super) fn is_in_standby(&self, at: usize) -> bool {
        self.wires.is_in_standby(&url(at))
    }

    /// Returns whether the process on machine `at` has exited since [`Self::start`].
    pub(super) fn has_exited(&self, at: usize) -> bool {
        self.wires.exited.borrow().contains(&url(at))
    }

    /// Returns the member on machine `at`, if that member is a voter and can serve a linearizable read.
    async fn serving(&self, at: usize) -> Option<Arc<MemberState>> {
        let member = self.running(at)?;
        let is_ready = member.lifecycle.is_published() && !member.raft.is_learner();
        let read = timeout(Duration::from_secs(2), member.wait_for_linearizable_read());
        (is_ready && read.await == Ok(Ok(()))).then(|| Arc::clone(&member))
    }

    pub(super) async fn all_serving(&self) -> Vec<Arc<MemberState>> {
        let mut members = Vec::new();
        for at in self.all() {
            members.extend(self.serving(at).await);
        }
        members
    }

    /// Waits for an outcome that need not happen.
    pub(super) async fn soon<T>(&self, outcome: impl AsyncFn() -> Option<T>) -> Option<T> {
        poll(SOON, outcome).await
    }

    pub(super) async fn serves_soon(&self, at: usize) -> bool {
        self.soon(async || self.serving(at).await).await.is_some()
    }

    /// Waits for an outcome that must happen.
    pub(super) async fn wait_for<T>(
        &self,
        failure: &str,
        outcome: impl AsyncFn() -> Option<T>,
    ) -> T {
        let outcome = poll(PATIENCE, outcome).await;
        outcome.unwrap_or_else(|| panic!("{failure}\n{}", self.wires.summary()))
    }

    pub(super) async fn wait_until(&self, failure: &str, condition: impl AsyncFn() -> bool) {
        self.wait_for(failure, async || condition().await.then_some(())).await;
    }

    /// Observes these machines for a while, and checks that they never serve.
    pub(super) async fn expect_no_service(&self, machines: &[usize], failure: &str) {
        let serving = async || {
            for at in machines {
                if self.serving(*at).await.is_some() {
                    return Some(at);
                }
            }
            None
        };
        if let Some(at) = poll(OBSERVATION, serving).await {
            panic!("m{at} {failure}\n{}", self.wires.summary());
        }
    }

    /// Waits until these members serve, and have applied several more writes.
    pub(super) async fn await_writes(&self, machines: &[usize]) {
        for at in machines {
            self.member(*at).await;
        }
        let goal = self.record.borrow().acknowledged + WRITES;
        self.wait_until("writes fail", async || self.record.borrow().acknowledged >= goal).await;
        for at in machines {
            self.member(*at).await;
        }
    }

    /// Waits until the member on machine `at` serves requests, and returns the member.
    pub(super) async fn member(&self, at: usize) -> Arc<MemberState> {
        self.repeat(at, "serve", async |member| Some(member)).await
    }

    /// Retries a command on the member of machine `at` until it succeeds.
    pub(super) async fn repeat<T>(
        &self,
        at: usize,
        what: &str,
        command: impl AsyncFn(Arc<MemberState>) -> Option<T>,
    ) -> T {
        let attempt = async || command(self.serving(at).await?).await;
        self.wait_for(&format!("m{at} does not {what}"), attempt).await
    }

    /// Removes the member on machine `at`, like `etcdctl member remove` sent to machine `through`.
    pub(super) async fn remove(&self, at: usize, through: usize) {
        self.say(format_args!("remove m{at}"));
        self.repeat(through, "remove a member", async |member| match id_at(&member, at) {
            Some(id) => member_changes::remove(&member, id).await.ok().map(drop),
            None => Some(()),
        })
        .await;
    }

    /// Runs `etcdctl member add`, starts the member on an empty volume with the printed settings, and runs `member
    /// promote` if it is a learner.
    pub(super) async fn add(&mut self, at: usize, through: usize) {
        self.stop(&[at]).await;
        let is_learner = self.rng.chance(50);
        self.say(format_args!("add m{at}; as a learner: {is_learner}"));
        let member = self
            .repeat(through, "add a member", async |member| {
                let _ = member_changes::add(&member, initial(at).peer_urls, is_learner).await;
                id_at(&member, at).map(|_| member)
            })
            .await;
        let listed =
            (0..self.machines.len()).filter(|other| id_at(&member, *other).is_some()).map(initial);
        let id = id_at(&member, at).expect("it was added");
        let machine = &mut self.machines[at];
        machine.config.initial_cluster = listed.collect();
        machine.config.initial_cluster_state = ClusterState::Existing;
        machine.disk = SimDisk::new();
        self.start_each(&[at]).await;
        if is_learner {
            // A promotion that a partition interrupts may still take effect.
            let is_uncertain = Cell::new(false);
            self.repeat(through, "promote a member", async |member| {
                match promote::for_client(&member, id, None).await {
                    Ok(_) => return Some(()),
                    Err(Error::MemberNotLearner) if is_uncertain.get() => return Some(()),
                    Err(Error::MemberNotLearner | Error::LearnerNotReady) => {}
                    Err(_) => is_uncertain.set(self.may_partition),
                }
                None
            })
            .await;
        }
        self.member(at).await;
    }

    /// Returns the names of the damaged files that repairs have renamed and preserved on machine `at`.
    pub(super) fn set_aside(&self, at: usize) -> Vec<String> {
        let mut names =
            self.machines[at].disk.list(Path::new(crate::host::DIRECTORY)).unwrap_or_default();
        names.retain(|name| name.contains(".damaged-"));
        names
    }

    /// Checks that all members serve, with every recorded write, no mistake, and the same users and leases.
    pub(super) async fn expect_right_data(&self) {
        self.await_writes(&self.all()).await;
        let mut leases = BTreeSet::new();
        let kept = self.record.borrow().kept.clone();
        for at in 0..self.machines.len() {
            let member = self.member(at).await;
            let record = self.record.borrow();
            assert_eq!(record.faults, [""; 0]);
            assert_eq!(kept.iter().find(|key| !has(&member, key)), None, "m{at} has lost a write");
            assert_eq!(
                record.mistakes.iter().find(|key| has(&member, key)),
                None,
                "m{at} has not gone back"
            );
            assert_eq!(
                member.reader.key_count() as i64 + 1,
                member.reader.current_revision(),
                "m{at} has a write twice"
            );
            assert_eq!(
                (member.members().len(), member.cluster().alarms.len()),
                (self.machines.len(), 0)
            );
            let auth_revision = member.auth.is_enabled().then(|| member.auth.revision());
            assert_eq!(auth_revision, self.auth_revision, "m{at} has other users");
            leases.insert(BTreeSet::from_iter(member.lessor().leases()));
        }
        assert_eq!(leases.len(), 1, "members have different leases: {leases:?}");
        assert!(!kept.is_empty(), "no client has written");
    }

    pub(super) fn say(&self, what: std::fmt::Arguments<'_>) {
        self.wires.say(what);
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

fn url(at: usize) -> String {
    initial(at).peer_urls.remove(0)
}

pub(super) fn id_at(state: &MemberState, at: usize) -> Option<u64> {
    state
        .members()
        .iter()
        .find(|member| member.peer_urls == initial(at).peer_urls)
        .map(|member| member.id)
}
