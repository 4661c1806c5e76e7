//! The machines of a cluster, and the individual commands that an operator can run on them.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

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

/// How long the operator waits for an expected event.
const PATIENCE: Duration = Duration::from_secs(90);

pub(super) struct Machine {
    pub(super) config: Config,
    pub(super) disk: SimDisk,
    process: Option<(JoinHandle<()>, watch::Sender<bool>)>,
}

pub(super) struct Site {
    pub(super) rng: Rng,
    pub(super) auto_join: bool,
    pub(super) machines: Vec<Machine>,
    pub(super) record: Rc<RefCell<Record>>,
    /// Whether a volume has already been lost in this run. Recovering from a second loss needs manual commands.
    pub(super) has_lost_volume: bool,
    wires: Rc<Wires>,
}

pub(crate) fn initial(at: usize) -> InitialMember {
    InitialMember {
        name: format!("m{at}"),
        peer_urls: vec![format!("http://127.0.0.1:{}", at + 1)],
    }
}

impl Site {
    pub(super) async fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let auto_join = seed % 2 == 1;
        let size = rng.pick(&[3, 3, 3, 5]);
        let kept = rng.pick(&[5, 5000]);
        let machine = |at| {
            let config = Config {
                name: initial(at).name,
                advertise_peer_urls: initial(at).peer_urls,
                initial_cluster: (0..size).map(initial).collect(),
                features: vec![Feature::of(Gate::AutoJoin, auto_join)],
                snapshot_catch_up_entries: kept,
                log_beside: false,
                ..etched_member::testing::config()
            };
            Machine { config, disk: SimDisk::new(), process: None }
        };
        let wires = Wires::new(Duration::from_millis(rng.pick(&[1, 1, 75])));
        let record = Rc::default();
        spawn_local(clients::run(Rc::clone(&wires), Rc::clone(&record)));
        let machines = (0..size).map(machine).collect();
        let mut site = Self { rng, auto_join, machines, record, has_lost_volume: false, wires };
        let all = site.shuffled();
        site.start_each(&all).await;
        site.expect_right_data().await;
        site
    }

    /// Returns the indexes of all machines in random order.
    pub(super) fn shuffled(&mut self) -> Vec<usize> {
        let mut all: Vec<usize> = (0..self.machines.len()).collect();
        all.sort_by_cached_key(|_| self.rng.next_u64());
        all
    }

    pub(super) async fn pause(&mut self) {
        sleep(Duration::from_millis(self.rng.pick(&[0, 50, 700, 4000]))).await;
    }

    pub(super) fn start(&mut self, at: usize) {
        self.say(format_args!("start m{at}"));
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
            self.pause().await;
        }
    }

    /// Stops or kills these processes, if they run.
    pub(super) async fn stop(&mut self, machines: &[usize]) {
        for at in machines.iter().copied() {
            let Some((process, stop)) = self.machines[at].process.take() else { continue };
            self.say(format_args!("stop m{at}"));
            stop.send_replace(true);
            if self.rng.chance(50) {
                self.machines[at].disk.restart(Loss::Process);
                process.abort();
            }
            assert!(!process.await.is_err_and(|error| error.is_panic()), "m{at} has panicked");
            self.wires.close(&initial(at).peer_urls[0]);
        }
    }

    /// Returns the member on machine `at`, if that member is a voter and can serve a linearizable read.
    pub(super) async fn serving(&self, at: usize) -> Option<Arc<MemberState>> {
        let member = Arc::clone(&self.wires.member_at(&initial(at).peer_urls[0])?.state);
        let is_ready = member.lifecycle.is_published() && !member.raft.is_learner();
        let read = timeout(Duration::from_secs(2), member.wait_for_linearizable_read());
        (is_ready && read.await == Ok(Ok(()))).then(|| Arc::clone(&member))
    }

    pub(super) async fn serves_soon(&self, at: usize) -> bool {
        timeout(Duration::from_secs(25), self.member(at)).await.is_ok()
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
        let began = clock::now();
        loop {
            if let Some(member) = self.serving(at).await
                && let Some(done) = command(member).await
            {
                return done;
            }
            assert!(
                clock::since(began) < PATIENCE,
                "m{at} does not {what}\n{}",
                self.wires.summary()
            );
            sleep(Duration::from_millis(300)).await;
        }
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
            self.repeat(through, "promote a member", async |member| {
                promote::for_client(&member, id, None).await.ok()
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

    pub(super) async fn expect_right_data(&self) {
        for at in 0..self.machines.len() {
            self.member(at).await;
        }
        // Give the members time to notice if their data differ.
        sleep(Duration::from_secs(3)).await;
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
        }
        assert!(!kept.is_empty(), "no client has written");
    }

    fn say(&self, what: std::fmt::Arguments<'_>) {
        println!("{:?} {what}", clock::since(self.wires.began));
    }
}

pub(super) fn id_at(state: &MemberState, at: usize) -> Option<u64> {
    state
        .members()
        .iter()
        .find(|member| member.peer_urls == initial(at).peer_urls)
        .map(|member| member.id)
}
