//! Loads with many clients, on a single member and on three members, with the clients connected to the leader or to the
//! followers.
//!
//! The `-losses` flag counts what the server drops: idle connections, requests, leases that are kept alive, and watch
//! events. All counts scale with [`Scale::clients`].

use std::time::Duration;

use super::super::load::{self, Part};
use super::super::server::Memory;
use super::super::target::Bound::{AtMost, NotBehind};
use super::super::target::Target;
use super::{Group, MEBIBYTE, Run, Scale, Scenario, scenario, target};

pub(super) const SINGLE_MEMBER: Group = Group {
    name: "clients-alone",
    many_clients: true,
    prepare: |run| prepare(run, 1),
    scenarios: &[
        single_round(
            "connections",
            "all clients connect at once, idle, and send another request",
            |run| all(run, connections),
        ),
        single_round("mixed", "Gets, Puts and Txns, with one connection per client", |run| {
            all(run, mixed)
        }),
        single_round("beside-ranges", "Gets while other clients read all keys", |run| {
            all(run, beside)
        }),
        single_round("watchers", "one watcher per key", |run| all(run, watchers)),
        single_round("one-key", "watchers of one key", |run| all(run, one_key)),
        single_round("filters", "watchers that filter out puts or deletions", |run| {
            all(run, filters)
        }),
        single_round("behind", "watchers that start at an old revision", |run| all(run, behind)),
        single_round("slow-watcher", "watchers, some of which pause reading", |run| all(run, slow)),
        single_round("compactions", "compactions with active watchers", |run| {
            all(run, compactions)
        }),
        single_round("restart", "a restart with active watchers", restart),
        single_round("lock", "all clients compete for one lock", |run| all(run, lock)),
        single_round("election", "all clients campaign in one election", |run| all(run, election)),
        single_round("logins", "all clients log in at once", |run| all(run, logins)),
        single_round("permissions", "a role with many ranges", |run| all(run, permissions)),
        single_round("leases", "leases that one client keeps alive", |run| {
            reset_cluster(run, 1)?;
            all(run, leases)
        }),
    ],
};

pub(super) const CLUSTER: Group = Group {
    name: "clients-cluster",
    many_clients: true,
    prepare: |run| prepare(run, 3),
    scenarios: &[
        single_round("leader-mixed", "3 members, with the clients on the leader", |run| {
            leader(run, mixed)
        }),
        single_round("followers-mixed", "3 members, with the clients on the followers", |run| {
            followers(run, mixed)
        }),
        single_round("leader-watchers", "3 members, with the clients on the leader", |run| {
            leader(run, watchers)
        }),
        single_round("followers-watchers", "3 members, with the clients on the followers", |run| {
            followers(run, watchers)
        }),
        single_round("leader-behind", "3 members, with the clients on the leader", |run| {
            leader(run, behind)
        }),
        single_round("followers-behind", "3 members, with the clients on the followers", |run| {
            followers(run, behind)
        }),
        single_round("leader-lock", "3 members, with the clients on the leader", |run| {
            leader(run, lock)
        }),
        single_round("followers-lock", "3 members, with the clients on the followers", |run| {
            followers(run, lock)
        }),
        single_round("leader-election", "3 members, with the clients on the leader", |run| {
            leader(run, election)
        }),
        single_round("followers-election", "3 members, with the clients on the followers", |run| {
            followers(run, election)
        }),
        single_round("leader-logins", "3 members, with the clients on the leader", |run| {
            leader(run, logins)
        }),
        single_round("followers-logins", "3 members, with the clients on the followers", |run| {
            followers(run, logins)
        }),
        single_round("leader-leases", "3 members, with the clients on the leader", |run| {
            reset_cluster(run, 3)?;
            leader(run, leases)
        }),
        single_round("followers-leases", "3 members, with the clients on the followers", |run| {
            reset_cluster(run, 3)?;
            followers(run, leases)
        }),
    ],
};

/// Values below each `NotBehind` threshold are too small for a meaningful ratio.
const TARGETS: &[Target] = &[
    target("time", NotBehind(1.0)),
    target("longest wait", NotBehind(5000.0)),
    target("lost", AtMost(0.0)),
    target("server CPU", NotBehind(1.0)),
    target("peak memory", NotBehind(64.0)),
];

/// Defines a scenario that runs for only one round, because more rounds would take hours.
const fn single_round(
    name: &'static str,
    description: &'static str,
    run: fn(&mut Run) -> Result<(), String>,
) -> Scenario {
    Scenario { rounds: 1, ..scenario(name, description, TARGETS, run) }
}

fn prepare(run: &mut Run, members: usize) -> Result<(), String> {
    run.store.start_cluster(members)?;
    run.load(&format!("fill -batch=100 -keys={}", run.scale.small_store_keys)).map(drop)
}

/// Starts a new cluster for a lease scenario. These run last, because etcd takes minutes to expire so many leases,
/// which would disturb the next load.
fn reset_cluster(run: &mut Run, members: usize) -> Result<(), String> {
    run.store.reset_and_start(&[], members)
}

/// Builds the load generator's command and flags for a given scale.
type BuildArgs = fn(&Scale) -> String;

fn connections(scale: &Scale) -> String {
    format!("connect -conns={}", scale.clients)
}

fn mixed(scale: &Scale) -> String {
    let clients = scale.clients;
    let keys = scale.small_store_keys;
    format!("mixed -clients={clients} -conns={clients} -total={} -keys={keys}", 10 * clients)
}

fn beside(scale: &Scale) -> String {
    let clients = scale.clients;
    let keys = scale.small_store_keys;
    format!("beside -clients={} -conns=50 -total={} -keys={keys}", clients / 10, 10 * clients)
}

fn watchers(scale: &Scale) -> String {
    let clients = scale.clients;
    format!(
        "watch -distinct -watchers={} -streams=200 -conns=50 -total={}",
        4 * clients,
        5 * clients
    )
}

fn one_key(scale: &Scale) -> String {
    format!("watch -watchers={} -streams=200 -conns=50 -clients=10 -total=200", scale.clients)
}

fn filters(scale: &Scale) -> String {
    format!("filters -watchers={} -streams=200 -conns=50 -clients=10 -total=400", scale.clients)
}

fn behind(scale: &Scale) -> String {
    format!("behind -watchers={} -conns=50 -history=1000", scale.clients / 5)
}

/// Uses values large enough that the backlog of the slow watchers exceeds every buffer on the path.
fn slow(scale: &Scale) -> String {
    let watchers = scale.clients / 5;
    format!("slow -watchers={watchers} -streams=50 -clients=10 -total=200 -value-size=4096")
}

fn compactions(scale: &Scale) -> String {
    format!("{} -compact", watchers(scale))
}

fn lock(scale: &Scale) -> String {
    format!("lock -clients={} -conns=50", scale.clients / 5)
}

fn election(scale: &Scale) -> String {
    format!("election -clients={} -conns=50", scale.clients / 5)
}

fn logins(scale: &Scale) -> String {
    format!("logins -clients={}", scale.clients / 10)
}

fn permissions(scale: &Scale) -> String {
    let clients = scale.clients;
    format!("permissions -ranges={} -total={} -conns=50", 2 * clients, 10 * clients)
}

/// Leases are held for one TTL, so a short run uses a short TTL.
fn leases(scale: &Scale) -> String {
    let clients = scale.clients;
    format!("hold -total={} -ttl={}", 10 * clients, 5 + clients / 700)
}

fn all(run: &mut Run, args: BuildArgs) -> Result<(), String> {
    measure(run, args, "")
}

fn leader(run: &mut Run, args: BuildArgs) -> Result<(), String> {
    measure(run, args, "-members=leader")
}

fn followers(run: &mut Run, args: BuildArgs) -> Result<(), String> {
    measure(run, args, "-members=followers")
}

fn measure(run: &mut Run, args: BuildArgs, members: &str) -> Result<(), String> {
    let report = run.load(&format!("{} -losses {members}", args(&run.scale)))?;
    for part in report.parts() {
        let several = report.parts().len() > 1;
        add(run, part, &if several { format!(" of {}", part.name) } else { String::new() });
    }
    Ok(())
}

fn add(run: &mut Run, part: &Part, suffix: &str) {
    if part.lost > 0.0 {
        eprintln!("    {}: lost {}, {}", run.scenario, part.lost, part.first_error);
    }
    run.add(format!("time{suffix}"), "s", part.seconds);
    run.add(format!("longest wait{suffix}"), "ms", part.max_milliseconds);
    run.add(format!("lost{suffix}"), "", part.lost);
    run.add(format!("server CPU{suffix}"), "s", part.server_cpu_seconds);
    run.add(format!("peak memory{suffix}"), "MiB", part.memory_peak / MEBIBYTE);
}

/// The load generator stops the server, and this function restarts it. CPU time and memory are measured for the new
/// process.
fn restart(run: &mut Run) -> Result<(), String> {
    let watchers = 4 * run.scale.clients;
    let server = run.store.server_mut()?;
    let pid = server.pids()[0];
    let args = format!("restart -watchers={watchers} -conns=200 -losses -pid={pid}");
    let args: Vec<String> = args.split(' ').map(str::to_owned).collect();
    let program = &run.programs.load;
    let endpoint = server.endpoint.clone();
    let report = std::thread::scope(|scope| {
        let load = scope.spawn(|| load::run_at(program, &endpoint, &args));
        while !load.is_finished() {
            if server.has_exited(0)? {
                server.start_member(0)?;
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        load.join().map_err(|_| "the load thread panicked".to_owned())?
    })?;
    let mut part = report.last()?.clone();
    part.server_cpu_seconds = server.cpu_seconds()?;
    part.memory_peak = server.memory(Memory::Peak)?;
    add(run, &part, "");
    Ok(())
}

/// The interval for polling whether the server has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
