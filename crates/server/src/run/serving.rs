//! Starts the threads that serve connections: one for peers, and one or more for clients.
//!
//! ```text
//! listener ──accept──> queue ──> network_threads::distribute ──> queue of one thread ──> listen::serve
//! ```

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etched_api::connection::Service;
use etched_api::http::PortKind;
use etched_api::serving::until_port_opens;
use etched_api::state::Api;
use etched_api::v3rpc::{BLOCKING_THREADS, ReadPool, ReadThreads, resume_cleanups};
use etched_member::auth::root_user;
use etched_member::network_thread;
use etched_member::start::{tasks, visibility};
use etched_member::state::blocking;
use etched_member::state::member::MemberState;
use etched_wal::disk::Disk;
use tokio::runtime::Runtime;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};
use tokio::task::LocalSet;

use super::network_threads::{self, ConnectionGuard, NetworkThread};
use super::{join, runtime, spawn, thread_builder};
use crate::bind::ListenSocket;
use crate::listen::{self, AcceptedStream, ConnectionCounter, ListenEndpoint, Listener};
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

fn log_serving(member: &MemberState, served: &[(String, Arc<ListenEndpoint>)]) {
    tracing::info!(
        "local-member-id" = %format!("{:x}", member.member_id),
        "cluster-id" = %format!("{:x}", member.cluster_id),
        "published local member to cluster through raft"
    );
    root_user::report(member);
    tracing::info!("ready to serve client requests");
    for (address, endpoint) in served {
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
    api: &Arc<Api>,
    runtime: Runtime,
    bound: Vec<Listener>,
    number: usize,
    stopped: watch::Receiver<bool>,
) -> JoinHandle<()> {
    for bound in &bound {
        tracing::info!(address = address(bound), "serving peer traffic");
    }
    let api = Arc::clone(api);
    spawn("peers", move || {
        let local = LocalSet::new();
        let member = &api.member;
        let blocking = blocking::enter(BLOCKING_THREADS);
        network_thread::enter::enter(&local, member, number);
        local.spawn_local(etched_member::leases::pulse::run(Arc::clone(member), number));
        let (sender, receiver) = mpsc::unbounded_channel();
        spawn_accept(&local, bound, &sender, &stopped);
        local.block_on(&runtime, serve_connections(api, receiver, stopped));
        runtime.shutdown_timeout(THREADS_TIMEOUT);
        blocking.stop(THREADS_TIMEOUT);
    })
}

/// Starts the first network thread. It also accepts connections, and starts and joins the other threads.
pub(super) fn spawn_network<D: Disk>(
    api: &Arc<Api>,
    runtime: Runtime,
    bound: Vec<Listener>,
    threads: usize,
    stopped: &watch::Receiver<bool>,
    (disk, is_restart): (D, bool),
) -> JoinHandle<()> {
    let api = Arc::clone(api);
    let stopped = stopped.clone();
    let read_threads = ReadThreads::new(api.member.raft.budgets.limit);
    spawn("network-0", move || {
        let local = LocalSet::new();
        let member = &api.member;
        let reads = read_threads.pool();
        let blocking = blocking::enter(BLOCKING_THREADS);
        network_thread::enter::enter(&local, member, 0);
        reads.enter();
        local.spawn_local(etched_member::leases::pulse::run(Arc::clone(member), 0));
        let (sender, accepted) = mpsc::unbounded_channel();
        let published = Arc::clone(member);
        let stopped_too = stopped.clone();
        local.spawn_local(async move {
            accept_clients(&published, bound, &sender, stopped_too, is_restart).await;
        });
        resume_cleanups(&local, &api);
        tasks::spawn(&local, member, disk, &stopped);
        local.spawn_local(memory_limit::monitor_key_memory(Arc::clone(member), stopped.clone()));
        let (first, receiver) = connection_queue(&runtime);
        let serving = serve_connections(Arc::clone(&api), receiver, stopped.clone());
        let distributing = local.spawn_local(async move {
            let start = |number| spawn_further_network(&api, &reads, number, &stopped);
            network_threads::distribute(&api, first, threads, start, accepted, stopped.clone())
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
    })
}

fn spawn_further_network(
    api: &Arc<Api>,
    reads: &ReadPool,
    number: usize,
    stopped: &watch::Receiver<bool>,
) -> std::io::Result<(NetworkThread<AcceptedConnection>, JoinHandle<()>)> {
    let api = Arc::clone(api);
    let reads = reads.clone();
    let stopped = stopped.clone();
    // Send the runtime to the thread only once both exist, because a task must not drop a runtime.
    let (start, started) = std::sync::mpsc::channel::<(Runtime, _)>();
    let handle = thread_builder(&format!("network-{number}")).spawn(move || {
        let Ok((runtime, receiver)) = started.recv() else { return };
        let local = LocalSet::new();
        let member = &api.member;
        let blocking = blocking::enter(BLOCKING_THREADS);
        network_thread::enter::enter(&local, member, number);
        reads.enter();
        local.spawn_local(etched_member::leases::pulse::run_on_demand(Arc::clone(member), number));
        local.block_on(&runtime, serve_connections(api, receiver, stopped));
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
    let hand_over =
        move |(endpoint, stream, slot), guard| drop(sender.send((endpoint, stream, (slot, guard))));
    (NetworkThread::new(runtime.handle(), hand_over), receiver)
}

type AcceptedConnection<Permit = OwnedSemaphorePermit> =
    (Arc<ListenEndpoint>, AcceptedStream, Permit);

/// Opens the metrics ports at once, and the client ports when the member can serve.
async fn accept_clients(
    member: &MemberState,
    bound: Vec<Listener>,
    sender: &mpsc::UnboundedSender<AcceptedConnection>,
    stopped: watch::Receiver<bool>,
    is_restart: bool,
) {
    let served: Vec<_> = bound.iter().map(|of| (address(of), Arc::clone(&of.endpoint))).collect();
    let is_metrics = |bound: &Listener| bound.endpoint.service == Service::Http(PortKind::Metrics);
    let (metrics, clients) = bound.into_iter().partition(is_metrics);
    let local = LocalSet::new();
    spawn_accept(&local, metrics, sender, &stopped);
    let open = async {
        until_port_opens(member, is_restart).await;
        spawn_accept(&local, clients, sender, &stopped);
        visibility::run(member).await;
        log_serving(member, &served);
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
            let hand_over = |endpoint, stream, slot| {
                // A thread may have ended, because the server is stopping.
                let _ = sender.send((endpoint, stream, slot));
            };
            if let Err(error) = listen::accept(bound, stopped, hand_over).await {
                tracing::error!(error = %error, "a listener failed");
            }
        });
    }
}

async fn serve_connections<Permit: 'static>(
    api: Arc<Api>,
    mut connections: mpsc::UnboundedReceiver<AcceptedConnection<Permit>>,
    mut stopped: watch::Receiver<bool>,
) {
    let open = ConnectionCounter::default();
    let drain_timeout = api.member.config.request_timeout();
    loop {
        let (endpoint, stream, slot) = tokio::select! {
            Some(handed) = connections.recv() => handed,
            _ = stopped.wait_for(|stop| *stop) => break,
        };
        let api = Arc::clone(&api);
        let stopped = stopped.clone();
        let guard = open.clone();
        tokio::task::spawn_local(async move {
            listen::serve(api, endpoint, stream, stopped).await;
            drop((guard, slot));
        });
    }
    let deadline = Instant::now() + drain_timeout + THREADS_TIMEOUT;
    while open.count() > 0 && Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
