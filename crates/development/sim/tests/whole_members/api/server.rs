//! The server on one machine. This replaces `etched-server`, with pipes instead of sockets and scheduled turns instead
//! of threads.
//!
//! One `LocalSet` serves all clients and peers, and is not polled while the machine is frozen.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use etched_api::connection::{self, Connection, Service};
use etched_api::http::PortKind;
use etched_api::kept_state::KeptState;
use etched_api::serving::{attach_runs, end_service, open_when_ready};
use etched_api::state::Frontend;
use etched_api::v3rpc::ReadPool;
use etched_datadir::error::StartError;
use etched_member::lifecycle::{Cause, StopReason, Transition};
use etched_member::peers::links::client::PeerClient;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::raft::interface::event::Event;
use etched_member::raft::stepped::Thread;
use etched_member::repair::standby::{StandbyHost as _, Start, StartContext};
use etched_member::start::supervisor::{Exit, Host, StopMode, Supervisor};
use etched_member::start::{tasks, visibility};
use etched_member::state::member::MemberState;
use etched_member::{leases, network_thread};
use etched_proto::MemberId;
use etched_settings::Config;
use etched_sim::SimDisk;
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::client::ServerInstance;
use super::machine::{Machine, Membership};
use super::network::{Listener, Peer, Streams};
use super::plan::Fault;
use super::startup::Process;
use super::world::World;
use crate::host::{BoxError, Member, THREADS, raft_id};
use crate::pipe::Port;

/// The longest time between two turns of a member's threads.
const STEP: Duration = Duration::from_millis(50);
/// A member that takes more turns than this without sleeping is in a busy loop.
const TURNS_MAX: usize = 100_000;
/// The time that a restart on a snapshot takes, in milliseconds. The seed picks one.
const RESTART_MILLIS: [u64; 3] = [0, 20, 300];
/// After a snapshot, all calls have left the previous run within this time, unless a client is slow to read.
const RELEASE: Duration = Duration::from_secs(15);
/// The init system waits this long before it restarts a process that has refused its flags or its volume.
const REFUSAL_PAUSE: Duration = Duration::from_secs(1);

/// Runs the processes of a machine, one after the other.
pub(super) async fn run_forever(world: Rc<World>, number: usize) {
    let machine = &world.machines[number];
    let port = Rc::clone(&machine.port);
    world.wires.client_ports.borrow_mut().insert(machine.client_url.clone(), port);
    loop {
        while Instant::now() < machine.down_until.get()
            || machine.membership.get() == Membership::Removed
        {
            sleep_until(machine.down_until.get().max(Instant::now() + STEP)).await;
        }
        machine.stop.send_replace(false);
        machine.is_running.set(true);
        machine.snapshot_received_at.take();
        machine.snapshot_at.take();
        machine.renewals_ended_at.take();
        let server = Server::new(&world, number);
        let config = server.process.config.clone();
        machine.config.borrow_mut().force_new_cluster = false;
        let supervisor = Supervisor::new(&server, machine.disk(), config, false);
        tokio::select! {
            biased;
            () = machine.killed.notified() => {}
            exit = Box::pin(supervisor.run()) => check_exit(&world, machine, exit),
        }
        world.log(format_args!("m{number} has exited"));
        machine.is_running.set(false);
        machine.exits.update(|exits| exits + 1);
        machine.api.take();
        server.network.take();
        machine.port.close();
        server.process.close();
        sleep(Duration::from_millis(100)).await;
    }
}

fn check_exit(world: &World, machine: &Machine, exit: Exit<Run>) {
    let number = machine.number;
    let membership = machine.membership.get();
    // The operator may already have switched the machine off.
    let is_operated = !world.has_model();
    let reason = match exit {
        Exit::Stopped => return,
        Exit::NotStarted(_) if *machine.stop.borrow() => return,
        Exit::NotStarted(error) => {
            assert_ne!(
                membership,
                Membership::Member,
                "a member does not start: m{number}: {error}"
            );
            error.to_string()
        }
        Exit::Removed => {
            let is_expected = is_operated || membership == Membership::Leaving;
            assert!(is_expected, "a member believes that it was removed: m{number}");
            "it was removed".to_owned()
        }
        Exit::Failed(_, failure) => {
            let is_expected = is_operated && failure.cause != Cause::Other;
            assert!(is_expected, "a member fails: m{number}: {failure}");
            failure.to_string()
        }
    };
    world.log(format_args!("m{number} gives up: {reason:.150}"));
    if membership == Membership::Operated {
        machine.down_until.set(Instant::now() + REFUSAL_PAUSE);
    }
}

/// One process.
struct Server {
    world: Rc<World>,
    number: usize,
    process: Process,
    /// The network thread. It outlives a restart on a snapshot.
    network: RefCell<Rc<Network>>,
    kept: Cell<Option<KeptState>>,
    /// Whether an earlier run of the member in this process was published.
    was_published: Cell<bool>,
}

/// The tasks that serve connections.
struct Network {
    local: LocalSet,
    reads: ReadPool,
    stop: watch::Sender<bool>,
}

impl Default for Network {
    fn default() -> Self {
        let reads = ReadPool::without_threads(2);
        Self { local: LocalSet::new(), reads, stop: watch::Sender::new(false) }
    }
}

/// One run of the member.
struct Run {
    frontend: Arc<Frontend>,
    state: Arc<MemberState>,
    /// None after the member has installed a snapshot.
    member: Option<Member>,
    streams: Streams,
    is_restart: bool,
    /// For each of [`THREADS`], the time since which it has had pending work.
    waits_since: [Option<Instant>; THREADS.len()],
    /// The peers that raft believes to be connected.
    connected: BTreeSet<u64>,
    /// The term and the leader that were last logged.
    election: (u64, u64),
}

impl Host for Server {
    type Disk = SimDisk;
    type Member = Run;

    async fn prepare(
        &self,
        start: &mut Start<'_, SimDisk>,
        _: &Config,
    ) -> Result<StartContext, StartError> {
        self.process.prepare(start).await
    }

    async fn open(
        &self,
        config: &Config,
        received: &ReceivedSnapshots,
        context: StartContext,
    ) -> Result<Run, StartError> {
        let kept = self.kept.take();
        if kept.is_some() {
            self.serve_while_restarting().await;
        }
        let is_restart = etched_wal::exists(&self.process.disk, &config.paths().wal)?;
        self.machine().port.open();
        let watches = kept.as_ref().map(KeptState::watches);
        let (member, streams) = self.process.open(config, received, context, watches).await?;
        member.state.auth.passwords.hash_inline();
        let frontend = match kept {
            Some(kept) => kept.restore(&member.state),
            None => self.start_network(&member.state),
        };
        Ok(Run {
            frontend,
            state: Arc::clone(&member.state),
            member: Some(member),
            streams,
            is_restart,
            waits_since: Default::default(),
            connected: BTreeSet::new(),
            election: (0, 0),
        })
    }

    async fn serve(&self, run: &mut Run) -> Arc<MemberState> {
        let machine = self.machine();
        let frontend = Arc::clone(&run.frontend);
        let state = Arc::clone(&run.state);
        self.world.log(format_args!("m{} runs", self.number));
        machine.api.replace(Some(frontend.latest()));
        let network = Rc::clone(&self.network.borrow());
        let peer = Rc::new(Peer::new(Arc::clone(&state), machine.disk(), run.streams.clone()));
        self.world.wires.listen(&machine.peer_url, Listener::Member(Rc::clone(&peer)));
        let is_restart = run.is_restart;
        let serving = network.local.run_until(async {
            let mut tasks = tasks::start(&state, machine.disk(), &network.stop.subscribe());
            tokio::select! {
                () = accept_peers(&frontend, &peer.port) => {}
                () = self.serve_clients(&frontend, is_restart, &network.stop) => {}
            }
            tasks.shutdown().await;
        });
        self.take_turns(run, &peer, serving).await;
        machine.disarm_crash();
        machine.api.take();
        state
    }

    fn stop(&self, run: Run, mode: StopMode) {
        let Run { frontend, state, member, .. } = run;
        if mode == StopMode::Abort {
            let failure = state.lifecycle.failure();
            assert!(!self.world.has_model(), "a member aborts: {failure:?}");
            drop(member);
        } else if let Some(member) = member {
            let stopped = member.stop();
            assert!(stopped.is_ok() || state.store.damage().is_some(), "{stopped:?}");
        }
        if mode != StopMode::Restart {
            self.machine().port.close();
            self.network.take();
            return self.process.close();
        }
        self.world.count("snapshots", 1);
        self.machine().snapshots.update(|count| count + 1);
        self.was_published.set(state.lifecycle.is_published());
        state.hub.pause();
        self.kept.set(Some(KeptState::take(frontend)));
        self.world.wires.close(&self.machine().peer_url);
        self.expect_release(&state);
    }

    async fn drive<T>(&self, future: impl Future<Output = T>) -> T {
        future.await
    }

    async fn pause(&self, time: Duration) {
        sleep(time).await;
    }

    /// The simulated volume has no reserved space to release.
    fn release_margin(&self, _: &Config) -> bool {
        false
    }

    fn is_cancelled(&self) -> bool {
        self.process.should_stop()
    }
}

impl Server {
    fn new(world: &Rc<World>, number: usize) -> Self {
        let settings = &world.settings;
        let machine = &world.machines[number];
        let process = Process {
            config: machine.config.borrow().clone(),
            budgets: settings.budgets,
            disk: machine.disk(),
            wires: Rc::clone(&world.wires),
            client: PeerClient::new(world.wires.dialer(&machine.peer_url)),
            seed: settings.seed ^ machine.exits.get(),
            stop: machine.stop.subscribe(),
        };
        let world = Rc::clone(world);
        Self {
            world,
            number,
            process,
            network: RefCell::default(),
            kept: Cell::new(None),
            was_published: Cell::new(false),
        }
    }

    fn machine(&self) -> &Machine {
        &self.world.machines[self.number]
    }

    /// Starts the network thread for the first run of a process.
    fn start_network(&self, member: &Arc<MemberState>) -> Arc<Frontend> {
        let frontend = Frontend::new(Arc::clone(member), Vec::new);
        let network = self.network.borrow();
        network_thread::enter::register(&network.local, 0);
        network.local.spawn_local(attach_runs(Arc::clone(&frontend), leases::pulse::run));
        network.local.spawn_local(accept_clients(
            Arc::clone(&frontend),
            Rc::clone(&self.world),
            self.number,
            network.stop.subscribe(),
        ));
        frontend
    }

    /// Runs the network thread between two runs of the member.
    async fn serve_while_restarting(&self) {
        let machine = self.machine();
        let network = Rc::clone(&self.network.borrow());
        let millis = RESTART_MILLIS[(self.world.settings.seed % 3) as usize];
        let mut restarting = pin!(network.local.run_until(sleep(Duration::from_millis(millis))));
        let mut thawed = pin!(sleep(Duration::ZERO));
        poll_fn(|cx| {
            if Instant::now() < machine.frozen_until.get() {
                thawed.as_mut().reset(machine.frozen_until.get());
                std::task::ready!(thawed.as_mut().poll(cx));
            }
            network.reads.enter();
            machine.disarm_crash();
            restarting.as_mut().poll(cx)
        })
        .await;
        machine.snapshot_at.set(Some(Instant::now()));
    }

    /// A replaced run keeps its database and its key index, so no connection or waiting call may hold on to it.
    fn expect_release(&self, replaced: &Arc<MemberState>) {
        let replaced = Arc::downgrade(replaced);
        let world = Rc::clone(&self.world);
        let number = self.number;
        let began = Instant::now();
        self.network.borrow().local.spawn_local(async move {
            sleep(RELEASE).await;
            let faults = world.liveness.since(began);
            let is_delayed = faults.iter().any(|disturbance| {
                matches!(disturbance.fault, Fault::StallConnections | Fault::Freeze)
            });
            assert!(
                is_delayed || replaced.strong_count() == 0,
                "the replaced member state is not dropped: m{number}"
            );
        });
    }

    /// Serves clients until the member stops. Returns when their connections have drained, or immediately if the member
    /// has failed or restarts on a snapshot.
    async fn serve_clients(
        &self,
        frontend: &Arc<Frontend>,
        is_restart: bool,
        stop: &watch::Sender<bool>,
    ) {
        let machine = self.machine();
        let member = &frontend.latest().member;
        let opening = async {
            tokio::select! {
                biased;
                () = open_when_ready(frontend, is_restart) => {}
                () = self.check_port_opens(member) => {}
            }
            visibility::run(member).await;
            std::future::pending().await
        };
        let mut opening = pin!(opening);
        let mut requested = machine.stop.subscribe();
        tokio::select! {
            () = &mut opening => {}
            _ = requested.wait_for(|stop| *stop) => {
                member.lifecycle.advance(Transition::Stop(StopReason::Requested));
            }
            _ = member.lifecycle.wait_for(|phase| phase.stop_reason().is_some()) => {}
        }
        if member.lifecycle.is_restarting() || member.lifecycle.failure().is_some() {
            return;
        }
        let until_stopped = async {
            let mut stopped = stop.subscribe();
            tokio::select! {
                () = opening => {}
                _ = stopped.wait_for(|stop| *stop) => {}
            }
            machine.port.close();
        };
        let stopping = async {
            tokio::select! {
                biased;
                () = end_service(frontend, stop, async |time| sleep(time).await) => {}
                () = self.check_waits_for_others() => {}
            }
        };
        let led_term = member.raft.is_leader().then(|| member.raft.log_position().term);
        tokio::join!(until_stopped, stopping);
        let has_resigned_twice = member.raft.is_following()
            && led_term.is_some_and(|term| member.raft.log_position().term >= term + 2);
        self.world.count("repeated transfers during a stop", has_resigned_twice.into());
        let _ = timeout(member.config.request_timeout(), frontend.draining.closed()).await;
        self.world.count("snapshots during a stop", member.lifecycle.is_restarting().into());
    }

    /// After a snapshot, a member that has served clients must accept them as soon as it knows a leader. Never returns.
    async fn check_port_opens(&self, member: &MemberState) {
        let is_ready = || self.was_published.get() && member.raft.leader().is_some();
        self.fail_after(2 * STEP, "a member accepts no clients after a snapshot", is_ready).await;
    }

    /// A member must not delay its stop for the sake of others that have exited. Never returns.
    async fn check_waits_for_others(&self) {
        let others = || self.world.machines.iter().filter(|other| other.number != self.number);
        let is_alone = || others().all(|other| !other.is_running.get());
        // A follower needs up to two election timeouts to notice that its leader is gone.
        let limit = 3 * self.world.settings.config.election_timeout;
        self.fail_after(limit, "a stop waits for members that have exited", is_alone).await;
    }

    /// Fails once `is_violated` has been true for `limit`. The time in which the machine is frozen does not count.
    async fn fail_after(&self, limit: Duration, failure: &str, is_violated: impl Fn() -> bool) {
        let mut time = Duration::ZERO;
        while time < limit {
            sleep(STEP).await;
            time = if is_violated() { time + STEP } else { Duration::ZERO };
        }
        panic!("{failure}: m{}", self.number);
    }

    /// Alternates between the network thread, which is `serving`, and the other threads, until `serving` ends.
    async fn take_turns(&self, run: &mut Run, peer: &Peer, serving: impl Future<Output = ()>) {
        let machine = self.machine();
        let reads = self.network.borrow().reads.clone();
        let mut serving = pin!(serving);
        let mut timer = pin!(sleep(STEP));
        let mut next_step = Instant::now();
        let mut turns = 0;
        poll_fn(|cx| {
            let now = Instant::now();
            let mut wake_at = machine.frozen_until.get();
            if wake_at <= now {
                peer.waker.replace(Some(cx.waker().clone()));
                reads.enter();
                if serving.as_mut().poll(cx).is_ready() && !self.process.disk.has_crashed() {
                    return Poll::Ready(());
                }
                if next_step <= now {
                    next_step = now + STEP;
                    self.dial(run, peer);
                    self.record_election(run);
                    self.world.liveness.record_recovery(|| self.world.is_serving());
                }
                let due = self.run_threads(run);
                if self.process.disk.has_crashed() {
                    machine.kill(machine.crash_loss.get());
                    return Poll::Pending;
                }
                self.world.wires.carry(peer);
                let due = due.unwrap_or_else(|error| {
                    run.member = None;
                    run.state.fail(&error);
                    Some(now)
                });
                wake_at = due.map_or(next_step, |due| due.min(next_step));
            }
            turns = if wake_at <= now { turns + 1 } else { 0 };
            assert!(turns < TURNS_MAX, "a member is in a busy loop: m{}", self.number);
            if wake_at > now && timer.deadline() != wake_at {
                timer.as_mut().reset(wake_at);
            }
            if wake_at <= now || timer.as_mut().poll(cx).is_ready() {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
    }

    /// Opens any missing streams to peers, and reports connection changes to raft as the real transport would.
    fn dial(&self, run: &mut Run, peer: &Peer) {
        let state = &run.state;
        self.world.wires.dial(peer);
        let connected = run.streams.connected();
        for id in connected.difference(&run.connected) {
            state.raft.send(Event::Connected(raft_id(*id)));
        }
        for id in run.connected.difference(&connected) {
            state.raft.send(Event::Down(raft_id(*id)));
        }
        run.connected = connected;
    }

    /// Logs each new term and leader, and tells the liveness checks about campaigns and their winners.
    fn record_election(&self, run: &mut Run) {
        let Some(node) = run.member.as_ref().map(|member| member.node()) else { return };
        let term = node.term();
        let leader = node.leader().map_or(0, MemberId::get);
        if std::mem::replace(&mut run.election, (term, leader)) != (term, leader) {
            self.world.log(format_args!("m{} is in term {term}, led by {leader:x}", self.number));
        }
        if node.is_candidate() {
            self.world.liveness.record_candidate(term, self.number);
        } else if node.is_leader() {
            self.world.liveness.record_winner(term);
        }
    }

    /// Gives each thread a turn if it is due. Returns when the next turn is due.
    fn run_threads(&self, run: &mut Run) -> Result<Option<Instant>, BoxError> {
        let Some(member) = &mut run.member else { return Ok(None) };
        let now = Instant::now();
        let mut next = member.catch_up_once(&self.world.settings.catch_up)?.then_some(now);
        for (thread, waits_since) in THREADS.into_iter().zip(&mut run.waits_since) {
            if member.must_restart() || self.process.disk.has_crashed() {
                break;
            }
            if !member.has_work(thread) {
                *waits_since = None;
                continue;
            }
            let due = self.due(thread, *waits_since.get_or_insert(now)).max(now);
            next = Some(next.map_or(due, |next| next.min(due)));
            if due == now {
                *waits_since = None;
                let result = member.run_once(thread);
                let instance = ServerInstance::of(&self.world, self.number);
                let journal = member.take_journal();
                let members = || member.state.cluster.read().members.values().cloned().collect();
                if self.world.has_model() {
                    self.world.history().record(instance, journal, members);
                }
                result?;
            }
        }
        if let Some(member) = run.member.take_if(|member| member.must_restart()) {
            self.machine().snapshot_received_at.set(Some(now));
            member.state.internals().inbox.close();
            member.stop()?;
        }
        Ok(next)
    }

    /// Returns when a thread that has had pending work since `since` gets its turn.
    fn due(&self, thread: Thread, since: Instant) -> Instant {
        let is_behind_raft = matches!(thread, Thread::Log | Thread::Apply);
        let usual = since + self.world.settings.thread_delay * u32::from(is_behind_raft);
        let slowness = self.machine().slowness.get().filter(|slowness| slowness.thread == thread);
        slowness.map_or(usual, |slowness| usual.max(slowness.until.min(since + slowness.delay)))
    }
}

/// Serves the connections of the client port, from when the member can serve them until it stops.
async fn accept_clients(
    frontend: Arc<Frontend>,
    world: Rc<World>,
    number: usize,
    stop: watch::Receiver<bool>,
) {
    let Machine { port, opened_at, .. } = &world.machines[number];
    let accepting = async {
        frontend.until_open().await;
        opened_at.set(Some(Instant::now()));
        port.discard_closed();
        loop {
            let socket = port.accept().await;
            let connection =
                Connection::new(&frontend, Service::GrpcAndHttp, None, None, stop.clone());
            spawn_local(connection::serve(Arc::clone(&frontend), connection, socket, |_, _| {}));
        }
    };
    let mut stopped = stop.clone();
    tokio::select! {
        biased;
        _ = stopped.wait_for(|stop| *stop) => {}
        () = accepting => {}
    }
}

/// Serves the connections of the peer port, and never returns. They end when this future is dropped.
async fn accept_peers(frontend: &Arc<Frontend>, port: &Port) {
    let stop = watch::Sender::new(false);
    let mut connections = JoinSet::new();
    loop {
        let socket = port.accept().await;
        let service = Service::Http(PortKind::Peer);
        let connection = Connection::new(frontend, service, None, None, stop.subscribe());
        connections.spawn_local(connection::serve(
            Arc::clone(frontend),
            connection,
            socket,
            |_, _| {},
        ));
    }
}
