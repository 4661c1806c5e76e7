//! Each server behind its own gRPC proxy: the overhead of a Put, and the proxy's cost for many watchers of one range.

use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::super::load::Part;
use super::super::target::Bound::RatioAtMost;
use super::super::target::Target;
use super::{Group, MEBIBYTE, Run, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "proxy",
    many_clients: false,
    prepare: |run| run.store.start(),
    scenarios: &[
        scenario(
            "proxy-watch",
            "10,000 watchers of one key on 100 streams, through the gRPC proxy",
            WATCH,
            watch,
        ),
        scenario("proxy-put", "latency that the gRPC proxy adds to a Put, 1 client", PUT, put),
    ],
};

const THIRD: f64 = 1.0 / 3.0;
const WATCH: &[Target] = &[
    target("proxy CPU per event", RatioAtMost(THIRD)),
    target("proxy memory", RatioAtMost(THIRD)),
];
const PUT: &[Target] = &[target("added p50", RatioAtMost(0.5))];

/// The number of times that direct and proxied Puts alternate, so that both see the same disk conditions.
const TURNS: usize = 5;
const START_LIMIT: Duration = Duration::from_secs(20);

/// A proxy in front of the server under test.
struct Proxy {
    process: Child,
    address: String,
}

impl Proxy {
    fn start(run: &Run) -> Result<Self, String> {
        let to_message = |error: std::io::Error| error.to_string();
        let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
        let address = free.map_err(to_message)?.to_string();
        let mut command = Command::new(&run.programs.servers[usize::from(run.is_etcd)]);
        command.args(["grpc-proxy", "start"]);
        command.arg(format!("--listen-addr={address}"));
        command.arg(format!("--advertise-client-url={address}"));
        command.arg(format!("--endpoints={}", run.store.server()?.endpoint));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let proxy = Self { process: command.spawn().map_err(to_message)?, address };
        let started = Instant::now();
        while TcpStream::connect(&proxy.address).is_err() {
            if started.elapsed() > START_LIMIT {
                return Err("the proxy did not start listening".to_owned());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(proxy)
    }

    /// Runs a load through the proxy, and measures the proxy's CPU time and memory.
    fn load(&self, run: &Run, args: &str) -> Result<Part, String> {
        let args = format!("{args} -pid={}", self.process.id());
        Ok(run.load_at(&self.address, &args)?.last()?.clone())
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // These calls fail only if the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn watch(run: &mut Run) -> Result<(), String> {
    let proxy = Proxy::start(run)?;
    let seconds = run.scale.seconds;
    let args = format!(
        "watch -clients=1 -conns=10 -watchers=10000 -streams=100 -rate=10 -seconds={seconds}"
    );
    let part = proxy.load(run, &args)?;
    run.add("proxy CPU per event", "us", part.micros_per_op(part.server_cpu_seconds));
    run.add("proxy memory", "MiB", part.memory_peak / MEBIBYTE);
    run.add("p99", "ms", part.p99_milliseconds);
    Ok(())
}

fn put(run: &mut Run) -> Result<(), String> {
    let proxy = Proxy::start(run)?;
    let args = format!("put -clients=1 -conns=1 -total={}", run.scale.requests / 50);
    let mut direct = Vec::new();
    let mut proxied = Vec::new();
    for _ in 0..TURNS {
        direct.push(run.load(&args)?.last()?.p50_milliseconds);
        proxied.push(proxy.load(run, &args)?.p50_milliseconds);
    }
    let [direct, proxied] = [direct, proxied].map(|mut times: Vec<f64>| {
        times.sort_by(f64::total_cmp);
        times[TURNS / 2]
    });
    run.add("added p50", "us", (proxied - direct) * 1000.0);
    run.add("p50 without the proxy", "us", direct * 1000.0);
    Ok(())
}
