//! Starts the threads that serve connections: one for peers, and one or more for clients.
//!
//! ```text
//! listener ──accept──> queue ──> network_threads::distribute ──> queue of one thread ──> listen::serve
//! ```
//! The peer thread belongs to one run of the member. The threads for clients also serve the run that follows a snapshot,
//! so that their connections stay open. Only the background tasks are replaced then.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use etched_api::connection::Service;
use etched_api::http::PortKind;
use etched_api::serving::{abort_service, attach_runs, open_when_ready};
use etched_api::state::Frontend;
use etched_api::v3rpc::{BLOCKING_THREADS, ReadPool, ReadThreads};
use etched_member::auth::root_user;
use etched_member::leases::pulse;
use etched_member::network_thread;
use etched_member::start::{tasks, visibility};
use etched_member::state::blocking;
use etched_member::state::member::MemberState;
use etched_wal::disk::Disk;
use tokio::runtime::Runtime;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::task::{JoinSet, LocalSet};

use super::network_threads::{self, ConnectionGuard, NetworkThread};
use super::{join, runtime, spawn, thread_builder};
use crate::bind::ListenSocket;
use crate::listen::{self, AcceptedStream, ConnectionLimits, ListenEndpoint, Listener};
use crate::memory_limit;

/// During shutdown, how long a thread waits for large reads and lingering connections.
const THREADS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn address(bound: &Listener) -> String {
    match &bound.socket {
        ListenSocket::Tcp(listener) => {
            listener.local_addr().map_or_else(|_| String::new(), |address| address.to_string())
        }
        ListenSocket::Unix(listener) => listener
            .local_addr()
            .ok()
            .and_then(|address| address.as_pathname().map(|path| path.display().to_string()))
            .unwrap_or_default(),
    }
}

fn log_serving(member: &MemberState, endpoints: &[(String, Arc<ListenEndpoint>)]) {
    tracing::info!(
        "local-member-id" = %format!("{:x}", member.member_id),
        "cluster-id" = %format!("{:x}", member.cluster_id),
        "published local member to cluster through raft"
    );
    root_user::report(member);
    tracing::info!("ready to serve client requests");
    for (address, endpoint) in endpoints {
        let traffic = match endpoint.service {
            Service::GrpcAndHttp => "grpc+http",
            Service::Grpc => "grpc",
            Service::Http(PortKind::Client) => "http",
            Service::Http(_) => {
                tracing::info!(address, "serving metrics");
                continue;
            }
        };
        if endpoint.plain {
            tracing::info!(
                traffic,
                address,
                "serving client traffic insecurely; this is strongly discouraged!"
            );
        }
        if endpoint.tls.is_some() {
            tracing::info!(traffic, address, "serving client traffic securely");
        }
    }
}

/// Starts the thread for all traffic with other members.
pub(super) fn spawn_peers(
    frontend: &Arc<Frontend>,
    runtime: Runtime,
    bound: Vec<Listener>,
    number: usize,
    stopped: watch::Receiver<bool>,
) -> JoinHandle<()> {
    for bound in &bound {
        tracing::info!(address = address(bound), "serving peer traffic");
    }
    let frontend = Arc::clone(frontend);
    spawn("peers", move || {
        let local = LocalSet::new();
        let member = &frontend.latest().member;
        let blocking = blocking::enter(BLOCKING_THREADS);
        network_thread::enter::enter(&local, member, number);
        local.spawn_local(pulse::run(Arc::clone(member), number));
        let (sender, receiver) = mpsc::unbounded_channel();
        spawn_accept(&local, bound, &sender, &stopped);
        local.block_on(&runtime, serve_connections(frontend, receiver, stopped));
        runtime.shutdown_timeout(THREADS_TIMEOUT);
        blocking.stop(THREADS_TIMEOUT);
    })
}

/// The threads that serve clients.
pub(crate) struct Network {
    pub(super) frontend: Arc<Frontend>,
    /// The listeners and connections hold permits of these limits.
    pub(super) limits: ConnectionLimits,
    /// The maximum number of threads.
    pub(super) threads: usize,
    /// The address and the protocols of each listener.
    endpoints: Vec<(String, Arc<ListenEndpoint>)>,
    /// Set to true to close the listeners and to drain the connections.
    pub(super) stop: watch::Sender<bool>,
    commands: mpsc::UnboundedSender<Command>,
    first_thread: JoinHandle<()>,
}

/// An instruction for the first network thread. There are two for each run of the member.
enum Command {
    StartTasks(Box<StartTasks>),
    /// The sender is dropped once the tasks are gone.
    StopTasks(std::sync::mpsc::Sender<()>),
}

type StartTasks = dyn FnOnce() -> JoinSet<()> + Send;

impl Network {
    /// Starts the first network thread. It also accepts connections, and starts and joins the other threads.
    pub(super) fn spawn(
        frontend: Arc<Frontend>,
        runtime: Runtime,
        bound: Vec<Listener>,
        limits: ConnectionLimits,
        threads: usize,
    ) -> Self {
        let endpoints = bound
            .iter()
            .map(|listener| (address(listener), Arc::clone(&listener.endpoint)))
            .collect();
        let (stop, stopped) = watch::channel(false);
        let (commands, received) = mpsc::unbounded_channel();
        let thread_frontend = Arc::clone(&frontend);
        let work =
            move || run_first_thread(thread_frontend, runtime, bound, threads, received, stopped);
        Self {
            frontend,
            limits,
            threads,
            endpoints,
            stop,
            commands,
            first_thread: spawn("network-0", work),
        }
    }

    /// Starts the background tasks of the member's latest run.
    pub(super) fn start_tasks<D: Disk>(&self, disk: D, is_restart: bool) {
        let frontend = Arc::clone(&self.frontend);
        let stopped = self.stop.subscribe();
        let endpoints = self.endpoints.clone();
        let start = move || {
            let member = &frontend.latest().member;
            let mut tasks = tasks::start(member, disk, &stopped);
            tasks
                .spawn_local(memory_limit::monitor_key_memory(Arc::clone(member), stopped.clone()));
            let member = Arc::clone(member);
            tasks.spawn_local(async move {
                open_when_ready(&frontend, is_restart).await;
                visibility::run(&member).await;
                log_serving(&member, &endpoints);
            });
            tasks
        };
        // The thread exits only after a stop or a panic.
        let _ = self.commands.send(Command::StartTasks(Box::new(start)));
    }

    /// Ends what [`Self::start_tasks`] has started, and waits for that.
    pub(super) fn stop_tasks(&self) {
        let (done, wait) = std::sync::mpsc::channel();
        drop(self.commands.send(Command::StopTasks(done)));
        let _ = wait.recv();
    }

    /// Closes all connections, and waits for the threads.
    pub(super) fn close(self) {
        abort_service(&self.frontend, &self.stop);
        join(self.first_thread);
    }
}

fn run_first_thread(
    frontend: Arc<Frontend>,
    runtime: Runtime,
    bound: Vec<Listener>,
    threads: usize,
    commands: mpsc::UnboundedReceiver<Command>,
    stopped: watch::Receiver<bool>,
) {
    let local = LocalSet::new();
    let read_threads = ReadThreads::new(frontend.budgets.limit);
    let reads = read_threads.pool();
    let blocking = blocking::enter(BLOCKING_THREADS);
    network_thread::enter::register(&local, 0);
    reads.enter();
    local.spawn_local(attach_runs(Arc::clone(&frontend), pulse::run));
    let (sender, accepted) = mpsc::unbounded_channel();
    local.spawn_local(accept_clients(Arc::clone(&frontend), bound, sender, stopped.clone()));
    local.spawn_local(run_commands(commands));
    let (first, receiver) = connection_queue(&runtime);
    let serving = serve_connections(Arc::clone(&frontend), receiver, stopped.clone());
    let distributing = local.spawn_local(async move {
        let start = |number| spawn_network_thread(&frontend, &reads, number, &stopped);
        network_threads::distribute(&frontend, first, threads, start, accepted, stopped.clone())
            .await
    });
    local.block_on(&runtime, serving);
    let others = local.block_on(&runtime, distributing).unwrap_or_default();
    runtime.shutdown_timeout(THREADS_TIMEOUT);
    blocking.stop(THREADS_TIMEOUT);
    // This thread's tasks may hold memory that the other threads are waiting for.
    drop(local);
    others.into_iter().for_each(join);
    read_threads.stop(THREADS_TIMEOUT);
}

async fn run_commands(mut commands: mpsc::UnboundedReceiver<Command>) {
    let mut tasks = JoinSet::new();
    while let Some(command) = commands.recv().await {
        match command {
            Command::StartTasks(start) => tasks = start(),
            Command::StopTasks(_done) => tasks.shutdown().await,
        }
    }
}

fn spawn_network_thread(
    frontend: &Arc<Frontend>,
    reads: &ReadPool,
    number: usize,
    stopped: &watch::Receiver<bool>,
) -> std::io::Result<(NetworkThread<AcceptedConnection>, JoinHandle<()>)> {
    let frontend = Arc::clone(frontend);
    let reads = reads.clone();
    let stopped = stopped.clone();
    // Send the runtime to the thread only once both exist, because a task must not drop a runtime.
    let (start, started) = std::sync::mpsc::channel::<(Runtime, _)>();
    let handle = thread_builder(&format!("network-{number}")).spawn(move || {
        let Ok((runtime, receiver)) = started.recv() else { return };
        let local = LocalSet::new();
        let blocking = blocking::enter(BLOCKING_THREADS);
        network_thread::enter::register(&local, number);
        reads.enter();
        local.spawn_local(attach_runs(Arc::clone(&frontend), pulse::run_on_demand));
        local.block_on(&runtime, serve_connections(frontend, receiver, stopped));
        runtime.shutdown_timeout(THREADS_TIMEOUT);
        blocking.stop(THREADS_TIMEOUT);
    })?;
    let runtime = runtime()?;
    let (thread, receiver) = connection_queue(&runtime);
    start.send((runtime, receiver)).expect("the thread waits for its runtime");
    Ok((thread, handle))
}

type CountedConnection = AcceptedConnection<(OwnedSemaphorePermit, ConnectionGuard)>;

fn connection_queue(
    runtime: &Runtime,
) -> (NetworkThread<AcceptedConnection>, mpsc::UnboundedReceiver<CountedConnection>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    // The thread may have ended, because the server is stopping.
    let dispatch =
        move |(endpoint, stream, slot), guard| drop(sender.send((endpoint, stream, (slot, guard))));
    (NetworkThread::new(runtime.handle(), dispatch), receiver)
}

type AcceptedConnection<Permit = OwnedSemaphorePermit> =
    (Arc<ListenEndpoint>, AcceptedStream, Permit);

/// Opens the metrics ports at once, and the client ports when the member can serve.
async fn accept_clients(
    frontend: Arc<Frontend>,
    bound: Vec<Listener>,
    sender: mpsc::UnboundedSender<AcceptedConnection>,
    stopped: watch::Receiver<bool>,
) {
    let is_metrics = |bound: &Listener| bound.endpoint.service == Service::Http(PortKind::Metrics);
    let (metrics, clients) = bound.into_iter().partition(is_metrics);
    let local = LocalSet::new();
    spawn_accept(&local, metrics, &sender, &stopped);
    let open = async {
        frontend.until_open().await;
        spawn_accept(&local, clients, &sender, &stopped);
    };
    let mut stop = stopped.clone();
    tokio::select! {
        () = local.run_until(open) => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
    local.await;
}

fn spawn_accept(
    local: &LocalSet,
    bound: Vec<Listener>,
    sender: &mpsc::UnboundedSender<AcceptedConnection>,
    stopped: &watch::Receiver<bool>,
) {
    for bound in bound {
        let sender = sender.clone();
        let stopped = stopped.clone();
        local.spawn_local(async move {
            let dispatch = |endpoint, stream, slot| {
                // A thread may have ended, because the server is stopping.
                let _ = sender.send((endpoint, stream, slot));
            };
            if let Err(error) = listen::accept(bound, stopped, dispatch).await {
                tracing::error!(error = %error, "a listener failed");
            }
        });
    }
}

async fn serve_connections<Permit: 'static>(
    frontend: Arc<Frontend>,
    mut connections: mpsc::UnboundedReceiver<AcceptedConnection<Permit>>,
    mut stopped: watch::Receiver<bool>,
) {
    // Each open connection holds a receiver.
    let open = watch::Sender::new(());
    let drain_timeout = frontend.config.request_timeout();
    loop {
        let (endpoint, stream, slot) = tokio::select! {
            Some(connection) = connections.recv() => connection,
            _ = stopped.wait_for(|stop| *stop) => break,
        };
        let frontend = Arc::clone(&frontend);
        let stopped = stopped.clone();
        let guard = open.subscribe();
        tokio::task::spawn_local(async move {
            listen::serve(frontend, endpoint, stream, stopped).await;
            drop((guard, slot));
        });
    }
    let _ = tokio::time::timeout(drain_timeout + THREADS_TIMEOUT, open.closed()).await;
}
