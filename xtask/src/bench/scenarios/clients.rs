//! Loads with many clients, on a single member and on three members, with the clients connected to the leader or to the
//! followers.
//!
//! The `-losses` flag counts what the server drops: idle connections, requests, leases that are kept alive, and watch
//! events. All counts scale with [`Scale::clients`].

use std::time::Duration;

use super::super::load::{self, Part};
use super::super::server::Memory;
use super::super::target::Target;
use super::super::target::Want::{AtMost, NotBehind};
use super::{Group, MEBIBYTE, Run, Scale, Scenario, scenario, target};

pub(super) const ALONE: Group = Group {
    name: "clients-alone",
    many_clients: true,
    prepare: |run| prepare(run, 1),
    scenarios: &[
        many("connections", "all connect at once, rest, and ask again", |run| {
            all(run, connections)
        }),
        many("mixed", "Gets, Puts and Txns, each client on its connection", |run| all(run, mixed)),
        many("beside-ranges", "Gets while others read all keys", |run| all(run, beside)),
        many("watchers", "watchers of a key each", |run| all(run, watchers)),
        many("one-key", "watchers of one key", |run| all(run, one_key)),
        many("filters", "watchers that want no puts, or no deletions", |run| all(run, filters)),
        many("behind", "watchers from an old revision", |run| all(run, behind)),
        many("slow-watcher", "watchers, of which some read nothing for a while", |run| {
            all(run, slow)
        }),
        many("compactions", "compactions under watchers", |run| all(run, compactions)),
        many("restart", "a restart under watchers", restart),
        many("lock", "all want one lock", |run| all(run, lock)),
        many("election", "all stand for one election", |run| all(run, election)),
        many("logins", "all log in at once", |run| all(run, logins)),
        many("permissions", "a role with many ranges", |run| all(run, permissions)),
        many("leases", "leases that one client keeps alive", |run| {
            afresh(run, 1)?;
            all(run, leases)
        }),
    ],
};

pub(super) const CLUSTER: Group = Group {
    name: "clients-cluster",
    many_clients: true,
    prepare: |run| prepare(run, 3),
    scenarios: &[
        many("leader-mixed", "3 members: as alone", |run| leader(run, mixed)),
        many("followers-mixed", "the same at the followers", |run| followers(run, mixed)),
        many("leader-watchers", "3 members: as alone", |run| leader(run, watchers)),
        many("followers-watchers", "the same at the followers", |run| followers(run, watchers)),
        many("leader-behind", "3 members: as alone", |run| leader(run, behind)),
        many("followers-behind", "the same at the followers", |run| followers(run, behind)),
        many("leader-lock", "3 members: as alone", |run| leader(run, lock)),
        many("followers-lock", "the same at the followers", |run| followers(run, lock)),
        many("leader-election", "3 members: as alone", |run| leader(run, election)),
        many("followers-election", "the same at the followers", |run| followers(run, election)),
        many("leader-logins", "3 members: as alone", |run| leader(run, logins)),
        many("followers-logins", "the same at the followers", |run| followers(run, logins)),
        many("leader-leases", "3 members: as alone", |run| {
            afresh(run, 3)?;
            leader(run, leases)
        }),
        many("followers-leases", "the same at the followers", |run| {
            afresh(run, 3)?;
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
const fn many(
    name: &'static str,
    what: &'static str,
    run: fn(&mut Run) -> Result<(), String>,
) -> Scenario {
    Scenario { rounds: 1, ..scenario(name, what, TARGETS, run) }
}

fn prepare(run: &mut Run, members: usize) -> Result<(), String> {
    run.store.start_cluster(members)?;
    run.load(&format!("fill -batch=100 -keys={}", run.scale.few_keys)).map(drop)
}

/// Starts a new cluster for a lease scenario. These run last, because etcd takes minutes to expire so many leases,
/// which would disturb the next load.
fn afresh(run: &mut Run, members: usize) -> Result<(), String> {
    run.store.start_anew(&[], members)
}

/// Builds the load generator's command and flags for a given scale.
type Words = fn(&Scale) -> String;

fn connections(scale: &Scale) -> String {
    format!("connect -conns={}", scale.clients)
}

fn mixed(scale: &Scale) -> String {
    let clients = scale.clients;
    let keys = scale.few_keys;
    format!("mixed -clients={clients} -conns={clients} -total={} -keys={keys}", 10 * clients)
}

fn beside(scale: &Scale) -> String {
    let clients = scale.clients;
    let keys = scale.few_keys;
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

fn all(run: &mut Run, words: Words) -> Result<(), String> {
    measured(run, words, "")
}

fn leader(run: &mut Run, words: Words) -> Result<(), String> {
    measured(run, words, "-members=leader")
}

fn followers(run: &mut Run, words: Words) -> Result<(), String> {
    measured(run, words, "-members=followers")
}

fn measured(run: &mut Run, words: Words, members: &str) -> Result<(), String> {
    let report = run.load(&format!("{} -losses {members}", words(&run.scale)))?;
    for part in report.parts() {
        let several = report.parts().len() > 1;
        add(run, part, &if several { format!(" of {}", part.name) } else { String::new() });
    }
    Ok(())
}

fn add(run: &mut Run, part: &Part, of: &str) {
    if part.lost > 0.0 {
        eprintln!("    {}: lost {}, {}", run.scenario, part.lost, part.why);
    }
    run.add(format!("time{of}"), "s", part.seconds);
    run.add(format!("longest wait{of}"), "ms", part.most_milliseconds);
    run.add(format!("lost{of}"), "", part.lost);
    run.add(format!("server CPU{of}"), "s", part.server_cpu_seconds);
    run.add(format!("peak memory{of}"), "MiB", part.memory_peak / MEBIBYTE);
}

/// The load generator stops the server, and this function restarts it. CPU time and memory are measured for the new
/// process.
fn restart(run: &mut Run) -> Result<(), String> {
    let watchers = 4 * run.scale.clients;
    let server = run.store.server_mut()?;
    let pid = server.pids()[0];
    let words = format!("restart -watchers={watchers} -conns=200 -losses -pid={pid}");
    let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
    let program = &run.programs.load;
    let endpoint = server.endpoint.clone();
    let report = std::thread::scope(|scope| {
        let load = scope.spawn(|| load::run_at(program, &endpoint, &words));
        while !load.is_finished() {
            if server.has_ended(0)? {
                server.start_member(0)?;
                break;
            }
            std::thread::sleep(LOOK_EVERY);
        }
        load.join().map_err(|_| "the load panicked".to_owned())?
    })?;
    let mut part = report.last()?.clone();
    part.server_cpu_seconds = server.cpu_seconds()?;
    part.memory_peak = server.memory(Memory::Peak)?;
    add(run, &part, "");
    Ok(())
}

/// The interval for polling whether the server has exited.
const LOOK_EVERY: Duration = Duration::from_millis(2);
