//! The gRPC proxy, on a machine of its own. Pipes replace its sockets.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use etched_proxy::discovery::Discovery;
use etched_proxy::grpc::{KeepAlive, Settings, run_in_memory};
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep};

use super::machine::FIRST_CLIENT_PORT;
use super::plan::ProxySettings;
use super::world::World;
use crate::pipe::{Port, Route};

/// Stands for the proxy where clients name a machine.
pub(super) const PROXY: usize = 9;
/// The time from the end of the proxy's process to the next start.
pub(super) const DOWNTIME: Duration = Duration::from_millis(300);
/// The proxy has probed a new endpoint after this time.
const FIRST_PROBE: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Proxy {
    pub(super) port: Port,
    pub(super) killed: Notify,
    /// The highest revision of any Range through the proxy.
    pub(super) seen: Cell<i64>,
    /// When each endpoint was first dialed.
    learned_at: RefCell<BTreeMap<String, Instant>>,
}

impl Proxy {
    /// Whether the proxy has known the health of all its endpoints since `time`. An automatic sync can add endpoints.
    pub(super) fn has_probed_all_before(&self, time: Instant) -> bool {
        self.learned_at.borrow().values().all(|at| *at + FIRST_PROBE <= time)
    }
}

/// Runs the processes of the proxy, one after the other.
pub(super) async fn run_forever(world: Rc<World>) {
    let Some(options) = world.settings.proxy else { return };
    let proxy = &world.proxy;
    loop {
        proxy.port.open();
        let network = Rc::clone(&world);
        let dialer = Box::new(move |address: &str| dial(&network, address, options.latency));
        let run = run_in_memory(settings(options), dialer, async || proxy.port.accept().await);
        let local = LocalSet::new();
        tokio::select! {
            biased;
            () = proxy.killed.notified() => {}
            result = local.run_until(run) => panic!("the proxy exits: {result:?}"),
        }
        drop(local);
        proxy.port.close();
        sleep(DOWNTIME).await;
    }
}

/// The proxy needs a stream that is `Send`, so a task copies between that stream and a pipe.
fn dial(world: &World, address: &str, latency: Duration) -> io::Result<DuplexStream> {
    world.proxy.learned_at.borrow_mut().entry(address.to_owned()).or_insert_with(Instant::now);
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<usize>().ok());
    let machine = &world.machines[port.expect("an endpoint has a port") - FIRST_CLIENT_PORT];
    let socket = machine.port.connect(Route { latency, buffer_bytes: 1 << 20 });
    let mut socket = socket.ok_or(io::ErrorKind::ConnectionRefused)?;
    let (near, mut far) = duplex(64 << 10);
    spawn_local(async move { copy_bidirectional(&mut far, &mut socket).await });
    Ok(near)
}

/// The members advertise other names than these endpoints have, so an automatic sync replaces all of them.
fn settings(options: ProxySettings) -> Settings {
    let endpoint = |number| format!("localhost:{}", FIRST_CLIENT_PORT + number);
    let timeout = Duration::from_secs(20);
    Settings {
        listen_addr: String::new(),
        metrics_addr: String::new(),
        client_tls: None,
        endpoints: (0..options.endpoints).map(endpoint).collect(),
        discovery: Discovery::default(),
        sync_interval: options.sync_interval,
        server_tls: None,
        skip_verify: false,
        keep_alive: KeepAlive { interval: Duration::ZERO, timeout, without_calls: false },
        max_send_bytes: 2 << 20,
        max_recv_bytes: i32::MAX as usize,
        advertise_url: String::new(),
        resolver: None,
        namespace: String::new(),
        max_streams: 0,
        ping_interval: Duration::from_hours(2),
        ping_timeout: timeout,
        pprof: false,
        ordering: options.ordering,
        log_messages: false,
    }
}
