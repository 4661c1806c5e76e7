//! Starts and stops the threads of a member.
//!
//! ```text
//! bind ──> lock, open, replay ──> raft, flusher, watch threads ──> publish ──> serve
//! stop: no new connections ──> pending Lock calls finish ──> streams end ──> requests drain
//!       ──> last checkpoint ──> WAL closed
//! ```

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread::JoinHandle;
use std::time::Duration;

use etched_api::connection::Service;
use etched_api::http::PortKind;
use etched_api::kept_state::KeptState;
use etched_api::serving::{abort_service, end_service};
use etched_api::state::Frontend;
use etched_audit::Audit;
use etched_authentication::TokenKeys;
use etched_cluster::initial::ClusterState;
use etched_datadir::error::StartError;
use etched_member::auth::root_user;
use etched_member::lifecycle::{Cause, Failure, Lifecycle, Phase, StopReason, Transition};
use etched_member::peers::NetworkSetup;
use etched_member::peers::links::client::PeerClient;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::raft::interface::event::Event;
use etched_member::repair::evidence::damage::{Damage, DataFault};
use etched_member::repair::evidence::files::RepairFiles;
use etched_member::repair::standby::{self, StartContext};
use etched_member::start::bootstrap::initial_cluster::InitialCluster;
use etched_member::start::bootstrap::open_storage::open_storage;
use etched_member::start::bootstrap::running_cluster::refuse_running_cluster;
use etched_member::start::bootstrap::{self, MemberParts};
use etched_member::start::supervisor::Exit;
use etched_member::state::member::MemberState;
use etched_member::watch::catch_up;
use etched_settings::{AuditLog, Config};
use etched_storage::Storage;
use etched_wal::disk::{Disk, RealDisk};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::error::{Error, ErrorKind};
use crate::grpc_dialer::GrpcDialer;
use crate::listen::{self, ConnectionLimits, Listener, Ports};
use crate::{join_cluster, limits, memory_limit};
use etched_net::systemd;

mod embed;
mod network_threads;
mod process;
mod serving;
mod span_exporter;

pub use embed::{Handle, start};
pub use process::report_damage_on_panic;
use process::{Process, Progress};
use serving::{Network, address, spawn_peers};
use span_exporter::SpanSender;

/// The reason that is logged when a removed member exits. The text matches etcd's.
const REMOVED: &str = "the member has been permanently removed from the cluster";
/// How long a removed member keeps serving, as in etcd.
const REMOVED_DELAY: Duration = Duration::from_secs(1);

/// What the first start sets up for all restarts within the process, which must not fail on it. Clones share it.
/// [`Ports`] keeps the certificates.
#[derive(Clone, Default)]
pub(crate) struct Loaded {
    token_keys: TokenKeys,
    has_locked_memory: Arc<AtomicBool>,
    audit: Option<Audit>,
}

impl Loaded {
    /// Validates the settings, and starts the audit log.
    fn new(config: &Config) -> Result<Self, Error> {
        config.validate().map_err(|reason| Error::new(ErrorKind::Settings, reason))?;
        let start =
            |log: &AuditLog| Audit::start(&config.name, log.excluded().to_vec(), log.output());
        let audit = config.audit.as_ref().map(start).transpose();
        let audit = audit.map_err(|error| Error::io("start the audit log", error))?;
        Ok(Self { audit, ..Self::default() })
    }
}

/// A member's threads.
pub(crate) struct RunningMember {
    pub(crate) state: Arc<MemberState>,
    network: Network,
    threads: Threads,
    addresses: Vec<String>,
}

/// The threads that end with each run of a member.
struct Threads {
    peers: JoinHandle<()>,
    /// Stops the `peers` thread, which the other threads need until they exit.
    stop_peers: watch::Sender<bool>,
    catch_up: JoinHandle<()>,
    flusher: JoinHandle<()>,
    raft_thread: JoinHandle<()>,
    /// None unless requests are traced.
    spans: Option<SpanSender>,
}

/// What a run that has received a snapshot leaves to the next run.
pub(crate) struct Handover {
    network: Network,
    state: KeptState,
}

/// Runs a member until SIGTERM or SIGINT. If the data directory is in use, waits until it is released, as etcd does.
///
/// # Errors
/// Fails if the settings are invalid, or if the member could not start or had to stop.
pub fn run(config: Config) -> Result<(), Error> {
    let loaded = Loaded::new(&config)?;
    let result = run_loaded(config, loaded.clone());
    loaded.audit.inspect(Audit::flush);
    result
}

fn run_loaded(config: Config, loaded: Loaded) -> Result<(), Error> {
    let exit_by_signal = config.exit_by_signal;
    let runtime = runtime().map_err(|error| Error::io("start a runtime", error))?;
    let signals = runtime.block_on(async { Signals::new() });
    let mut signals = signals.map_err(|error| Error::io("listen for signals", error))?;
    let (stop, stopped) = watch::channel(false);
    let (starting_sender, mut is_starting) = watch::channel(true);
    let process = Process::new(config, loaded, stopped, move |progress| match progress {
        Progress::Ready => systemd::ready(),
        progress => _ = starting_sender.send_replace(matches!(progress, Progress::Restarting)),
    });
    let mut process = process.map_err(|error| Error::io("start a runtime", error))?;
    process.enable_reexec();
    let config = process.config.clone();
    let crashes = Arc::clone(&process.crashes);
    let run_member = move || process.run();
    let mut stopped_by = None;
    let interrupt = async {
        let signal = *stopped_by.insert(signals.next().await);
        let then = if *is_starting.borrow() { "not starting" } else { "shutting down" };
        tracing::info!(signal = signal_name(signal), "received signal; {then}");
        stop.send_replace(true);
        // Startup can safely be abandoned at any step, because the member must survive a power failure at any step
        // anyway.
        if is_starting.wait_for(|is_starting| *is_starting).await.is_err() {
            std::future::pending::<()>().await;
        }
        signal
    };
    let files = RepairFiles::new(RealDisk, &config);
    let advice = |damage| Error::new(ErrorKind::Data, standby::advice(&config, &files, &damage));
    let ended = runtime.block_on(run_until_signal(run_member, interrupt));
    match ended.map_err(|reason| Error::new(ErrorKind::Other, reason))? {
        Err(signal) => {
            crashes.record_clean_stop();
            reraise_signal(signal, exit_by_signal);
        }
        Ok(Exit::Stopped) => {
            tracing::info!("closed etcd server");
            if let Some(signal) = stopped_by {
                reraise_signal(signal, exit_by_signal);
            }
        }
        Ok(Exit::Removed | Exit::NotStarted(StartError::Removed)) => report_removal(),
        Ok(Exit::NotStarted(error)) => {
            let damage = Damage::from_start_error(&error, &RealDisk, &config.paths());
            return Err(damage.map_or_else(|| error.into(), advice));
        }
        Ok(Exit::Failed(_, Failure { cause: Cause::Data(DataFault::Damage(damage)), message })) => {
            return Err(advice(Damage { reason: message, ..damage }));
        }
        Ok(Exit::Failed(_, failure)) => return Err(failure.into()),
    }
    Ok(())
}

/// Logs that the member was removed. The exit code is 0, so that an init system does not restart the member.
fn report_removal() {
    tracing::warn!(error = REMOVED, "server error");
    tracing::warn!("data-dir used by this member must be removed");
}

/// Runs `work` on a new thread. If a signal arrives first, returns the signal and leaves `work` running.
async fn run_until_signal<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
    signal: impl Future<Output = i32>,
) -> Result<Result<T, i32>, String> {
    let (done, result) = tokio::sync::oneshot::channel();
    let work = move || {
        // The receiver may be gone.
        let _ = done.send(work());
    };
    spawn("member", work);
    tokio::select! {
        result = result => result.map(Ok).map_err(|_| "the server's threads ended".to_owned()),
        signal = signal => Ok(Err(signal)),
    }
}

/// Terminates the process by re-raising the signal, as etcd does, so that the parent process can see the cause.
fn reraise_signal(signal: i32, exit_by_signal: bool) {
    if exit_by_signal && std::process::id() != 1 {
        let _ = signal_hook::low_level::emulate_default_handler(signal);
    }
}

/// Waits until the member begins to stop, either because `stop` completes or for an internal reason. Calls `ready` once
/// the member serves clients.
async fn until_stopping(lifecycle: &Lifecycle, stop: impl Future<Output = ()>, ready: impl Fn()) {
    let is_stopping = |phase: Phase| phase.stop_reason().is_some();
    let self_stop = async {
        if !is_stopping(
            lifecycle.wait_for(|phase| phase.is_published() || is_stopping(phase)).await,
        ) {
            ready();
        }
        lifecycle.wait_for(is_stopping).await
    };
    tokio::select! {
        () = stop => {
            lifecycle.advance(Transition::Stop(StopReason::Requested));
        }
        phase = self_stop => if phase.stop_reason() == Some(StopReason::Removed) {
            // The client that removed the member should still get its response.
            tokio::time::sleep(REMOVED_DELAY).await;
        },
    }
}

struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) -> i32 {
        tokio::select! {
            _ = self.terminate.recv() => signal_hook::consts::SIGTERM,
            _ = self.interrupt.recv() => signal_hook::consts::SIGINT,
        }
    }
}

fn signal_name(signal: i32) -> &'static str {
    if signal == signal_hook::consts::SIGTERM { "terminated" } else { "interrupt" }
}

/// Starts a member with its WAL on `disk`. Reuses the sockets in `ports`, and any snapshots that an earlier run in this
/// process received. Takes `handover` if the start succeeds.
///
/// # Errors
/// [`StartError`]: why the member cannot start.
pub(crate) fn start_on<D: Disk>(
    config: Config,
    disk: D,
    ports: &Ports,
    received: &ReceivedSnapshots,
    context: StartContext,
    loaded: Loaded,
    handover: &mut Option<Handover>,
) -> Result<RunningMember, StartError> {
    let io = |action: &str| {
        let action = action.to_owned();
        move |source| StartError::Io { action, source }
    };
    let (config, budgets) = memory_limit::apply_budgets(config);
    let has_log = etched_wal::exists(&disk, &config.paths().wal)?;
    if !has_log && context.joined.is_none() {
        root_user::check(&config)?;
    }
    if config.raise_open_files {
        etched_net::descriptors::raise_descriptors();
    }
    limits::warn_of_limits(&config);
    limits::warn_of_permissions(&config);
    if config.memory_lock && !loaded.has_locked_memory.swap(true, Ordering::Relaxed) {
        etched_system::lock_memory().map_err(|reason| StartError::MemoryLock { reason })?;
    }
    let connection_limits = match handover {
        Some(Handover { network, .. }) => network.limits.clone(),
        None => ConnectionLimits::from_fd_limit(etched_net::descriptors::open_files_limit()),
    };
    let network_runtime = runtime().map_err(io("start a runtime"))?;
    let tls = ports.tls(&config)?;
    let dialer = tls.peer_dialer(&config)?;
    let peer_client = PeerClient::new(GrpcDialer(dialer.clone()))
        .with_fd_limit(etched_net::descriptors::open_files_limit());
    // Run this check before creating the database, so that a refusal leaves no files behind.
    let StartContext { joined, survey } = context;
    if !has_log && joined.is_none() && config.initial_cluster_state == ClusterState::New {
        let check = refuse_running_cluster(&config, &peer_client);
        let checked =
            crate::repair::check_first_start(&network_runtime, &config, &tls, ports, check);
        checked.map_err(|refusal| misplaced_data(&config, &disk).unwrap_or(refusal))?;
    }
    if !has_log && joined.is_none() {
        join_cluster::refuse_without_peers(&config)
            .map_err(|refusal| misplaced_data(&config, &disk).unwrap_or(refusal))?;
    }
    let bound = {
        let _runtime_guard = network_runtime.enter();
        listen::bind_all(&config, &tls, &connection_limits, ports)?
    };
    let threads = match handover {
        Some(Handover { network, .. }) => network.threads,
        None => network_threads::limit(&config, budgets.limit),
    };
    memory_limit::report(&config, budgets, threads);
    let tokens = loaded
        .token_keys
        .provider(&config.auth)
        .map_err(|error| StartError::AuthToken(error.to_string()))?;
    let pins = disk.pins().cloned().unwrap_or_default();
    let open = |path: &Path, options| Storage::open_for_server(&pins, path, options);
    let (storage, etcd_lock) = open_storage(&config, &disk, &open, received)?;
    limits::defragment(&config, &storage.storage)?;
    // As in etcd, a new member has no data to check.
    let initialized = etched_wal::exists(&disk, &config.paths().wal)?;
    let initial_cluster = match initialized {
        true => InitialCluster::for_restart(&config),
        false if joined.is_some() => joined,
        false => {
            Some(network_runtime.block_on(join_cluster::choose_cluster(&config, &peer_client))?)
        }
    };
    if initialized && config.discovery.is_some() {
        tracing::warn!(
            "discovery token is ignored since cluster already initialized; valid logs are found"
        );
    }
    let spans = config.tracing.as_ref().and_then(SpanSender::start);
    let tracer = spans.as_ref().map(SpanSender::tracer);
    let peers = runtime().map_err(io("start a runtime"))?;
    // Create one mailbox for each network thread, plus one for the dedicated thread that handles peer traffic.
    let environment = bootstrap::Environment {
        links: NetworkSetup::Sockets(dialer, peers.handle().clone()),
        audit: loaded.audit,
        tracer,
        budgets,
        watches: handover.as_ref().map(|handover| handover.state.watches()),
        ..bootstrap::Environment::new(peer_client, threads + 1)
    };
    let mut booted = bootstrap::boot(
        config,
        initial_cluster.as_ref(),
        environment,
        disk.clone(),
        storage,
        tokens,
    )?;
    // The WAL is locked now.
    drop(etcd_lock);
    let member = Arc::clone(&booted.state);
    network_runtime.block_on(standby::check_opened(&booted, &survey, initialized))?;
    let remotes = initial_cluster.map(|cluster| cluster.remotes).unwrap_or_default();
    etched_member::peers::connect(&member.cluster, &member.peers, member.member_id, &remotes);
    let flusher = booted.flusher.take().expect("the flusher is taken only once");
    let flusher = spawn_critical("flusher", &member, move |_| flusher.run());
    if let Err(failure) = booted.raft_thread.start() {
        return Err(process::after_failed_replay(booted, flusher, failure));
    }
    let addresses = bound.iter().map(address).collect();
    let is_peer_listener =
        |bound: &Listener| bound.endpoint.service == Service::Http(PortKind::Peer);
    let (peer_listeners, bound) = bound.into_iter().partition(is_peer_listener);
    let network = match handover.take() {
        // Its listeners already serve the same sockets as `bound`.
        Some(Handover { network, state }) => {
            state.restore(&member);
            network
        }
        None => {
            let frontend = Frontend::new(Arc::clone(&member), move || tls.expiries());
            Network::spawn(frontend, network_runtime, bound, connection_limits, threads)
        }
    };
    join_cluster::warn_if_peer_urls_differ(&member);
    join_cluster::warn_if_separate_cluster(&member);
    let MemberParts { raft_thread, catch_up, .. } = booted;
    let catch_up =
        spawn_critical("watch-catch-up", &member, |member| catch_up::run(catch_up, member));
    let raft_thread = spawn_critical("raft", &member, move |_| raft_thread.run());
    let (stop_peers, peers_stopped) = watch::channel(false);
    let peers = spawn_peers(&network.frontend, peers, peer_listeners, threads, peers_stopped);
    network.start_tasks(disk, initialized);
    let threads = Threads { peers, stop_peers, catch_up, flusher, raft_thread, spans };
    Ok(RunningMember { state: member, network, threads, addresses })
}

impl RunningMember {
    /// Returns the addresses of all listeners, with the ports that the system chose. Client addresses come first.
    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Waits until the member serves clients.
    #[cfg(test)]
    pub(crate) async fn ready(&self) {
        self.state.lifecycle.published().await;
    }

    /// Stops the member gracefully: transfers leadership, ends open streams, drains requests, and flushes everything to
    /// disk.
    pub(crate) fn stop(self) {
        let pause = async |time| std::thread::sleep(time);
        run_blocking(end_service(&self.network.frontend, &self.network.stop, pause));
        self.network.close();
        if let Some(spans) = self.threads.stop(&self.state) {
            spans.stop();
        }
    }

    /// Stops a member that has received a snapshot. Its clients stay connected, and wait for the next run.
    pub(crate) fn hand_over(self) -> Handover {
        self.network.stop_tasks();
        self.state.hub.pause();
        // Drop the span sender instead of stopping it. The remaining spans are still sent, but the restart does not
        // wait for the collector.
        drop(self.threads.stop(&self.state));
        let state = KeptState::take(Arc::clone(&self.network.frontend));
        Handover { network: self.network, state }
    }

    /// Signals all threads to exit without joining them, because a thread that the others depend on may already have
    /// exited.
    fn abandon(&self) {
        abort_service(&self.network.frontend, &self.network.stop);
        // A final checkpoint is not needed, because the next start replays the WAL.
        self.state.raft.send(Event::Stop);
        self.state.store.stop_flusher();
        if let Some(transport) = self.state.peers.transport() {
            transport.stop();
        }
        let _ = self.threads.stop_peers.send(true);
    }
}

impl Threads {
    /// Flushes everything to disk, and joins the threads. The watch hub must be paused or closed.
    fn stop(self, member: &MemberState) -> Option<SpanSender> {
        join(self.catch_up);
        // The flusher's last checkpoint needs the WAL, so the flusher must stop before the raft thread.
        member.store.stop_flusher();
        join(self.flusher);
        member.raft.send(Event::Stop);
        join(self.raft_thread);
        if let Some(transport) = member.peers.transport() {
            transport.stop();
        }
        // A snapshot that is still being received is aborted when its connection closes.
        let _ = self.stop_peers.send(true);
        join(self.peers);
        member.lifecycle.join_threads();
        member.audit.as_ref().inspect(|audit| audit.flush());
        self.spans
    }
}

impl Handover {
    /// Closes the connections, because no run takes them over.
    pub(crate) fn close(self) {
        self.network.close();
    }
}

/// Runs a future that never returns `Pending`, because it waits by blocking the thread.
fn run_blocking<T>(future: impl Future<Output = T>) -> T {
    match Box::pin(future).as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => unreachable!("the future blocks until it is ready"),
    }
}

fn join(thread: JoinHandle<()>) {
    if thread.join().is_err() {
        tracing::error!("a thread of the server panicked");
    }
}

/// Returns an error if the data directory looks empty only because the data is in the wrong place, or because a restore
/// did not finish. This error is more helpful than the advice to replace the member.
fn misplaced_data(config: &Config, disk: &impl Disk) -> Option<StartError> {
    let unfinished = etched_datadir::restore::check_no_unfinished(disk, &config.data_dir).err();
    unfinished.or_else(|| etched_datadir::data_below::check(disk, &config.data_dir).err())
}

fn runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Spawns a thread whose failure stops the member. A panic counts as a failure too, because an embedding program may
/// survive the panic.
fn spawn_critical<E: std::fmt::Display>(
    name: &'static str,
    member: &Arc<MemberState>,
    work: impl FnOnce(&MemberState) -> Result<(), E> + Send + 'static,
) -> JoinHandle<()> {
    let member = Arc::clone(member);
    spawn(name, move || {
        match std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| work(&member))) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => member.fail(&error),
            Err(_) => member.fail(&format!("the thread {name} panicked")),
        }
    })
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    thread_builder(name).spawn(work).expect("the system starts the few threads a server needs")
}

fn thread_builder(name: &str) -> std::thread::Builder {
    std::thread::Builder::new()
        .name(name.to_owned())
        .stack_size(etched_member::state::background::STACK_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_interrupts_a_hanging_start() {
        let runtime = runtime().expect("the runtime starts");
        let (release, wait) = std::sync::mpsc::channel::<()>();
        let signal = signal_hook::consts::SIGTERM;
        let endless = move || wait.recv();
        let ended = runtime.block_on(run_until_signal(endless, std::future::ready(signal)));
        assert_eq!(ended, Ok(Err(signal)));
        drop(release);
        let ended = runtime.block_on(run_until_signal(|| 7, std::future::pending()));
        assert_eq!(ended, Ok(Ok(7)));
    }

    /// The peers thread calls `stop_as_removed` each time a peer rejects this member as removed. If a repeated call
    /// blocked, the thread could not respond to the removal request.
    #[test]
    fn second_call_to_stop_as_removed_does_not_block() {
        let directory = tempfile::tempdir().expect("a temporary directory is created");
        let (member, client) = crate::stop_tests::with_a_slow_client(&directory);
        drop(client);
        member.state.lifecycle.stop_as_removed();
        runtime().expect("the runtime starts").block_on(async {
            let mut end = std::pin::pin!(until_stopping(
                &member.state.lifecycle,
                std::future::pending(),
                || {}
            ));
            let _ = tokio::time::timeout(Duration::ZERO, &mut end).await;
            let state = Arc::clone(&member.state);
            let stopping = tokio::task::spawn_blocking(move || state.lifecycle.stop_as_removed());
            assert!(tokio::time::timeout(Duration::from_secs(60), stopping).await.is_ok());
        });
        member.stop();
    }

    #[test]
    fn panic_in_a_critical_thread_fails_the_member() {
        let directory = tempfile::tempdir().expect("a temporary directory is created");
        let (member, _) = crate::stop_tests::with_a_slow_client(&directory);
        join(spawn_critical::<String>("raft", &member.state, |_| panic!("a broken invariant")));
        let failure =
            Failure { cause: Cause::Other, message: "the thread raft panicked".to_owned() };
        assert_eq!(member.state.lifecycle.failure(), Some(&failure));
        assert_eq!(member.state.lifecycle.phase().stop_reason(), Some(StopReason::Failed));
        member.stop();
    }
}
