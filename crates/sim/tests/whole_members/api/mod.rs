//! Seeded tests of the whole server, from the clients' side. Clients reach the real API over in-memory connections,
//! while faults hit the members.
//!
//! ```text
//! seed ──> plan ──> workloads ──> client ──pipe──> server: connection, handlers, member ──Wires──> other members
//!            └────> faults            └── each response is compared with ──> history <── what members apply
//! ```
//! Each run has its own process, for the reason given in [`entropy`]. `ETCHED_SIM_LOG=1` prints every call and fault of
//! a run.

mod client;
mod entropy;
mod faults;
mod history;
mod liveness;
mod machine;
mod plan;
mod proxy;
mod script;
mod server;
mod workloads;
mod world;

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::{seeds, shrink};

/// The seeds that every test run uses. Together they find the bugs of `xtask/bugs/bugs.toml` that no other test in
/// the gate finds, and repeat situations that a check once judged wrongly. After a change to the plan or the workloads,
/// `cargo xtask bugs` reports new seeds.
const FIXED_SEEDS: [u64; 41] = [
    6_632_605,
    14_067_007,
    57_317_350,
    97_472_252,
    111_204_024,
    114_866_116,
    131_270_677,
    134_738_273,
    136_624_131,
    157_159_245,
    160_082_769,
    171_396_755,
    173_488_243,
    210_216_700,
    271_081_063,
    351_194_337,
    360_019_378,
    395_633_632,
    432_054_385,
    437_994_392,
    468_913_829,
    475_263_416,
    497_626_892,
    552_249_217,
    570_173_354,
    623_361_895,
    651_775_165,
    669_394_585,
    721_804_841,
    738_243_172,
    749_000_636,
    750_963_122,
    770_500_397,
    824_895_398,
    833_224_484,
    839_951_835,
    888_968_057,
    906_502_580,
    908_355_081,
    922_099_237,
    940_702_022,
];
/// The test that a child process runs.
const TEST: &str = "api::simulated_clients_get_what_is_promised";
/// Tells a child process which actions of its seed to run, as a JSON list of their numbers.
const ACTIONS: &str = "ETCHED_SIM_ACTIONS";
/// Precedes the outcome in the output of a child process.
const OUTCOME: &str = "outcome: ";
/// Maximum number of runs spent on shrinking a failure.
const SHRINK_RUNS_MAX: usize = 150;
/// A run takes seconds. After this time, its thread is blocked.
const REAL_TIME_MAX: Duration = Duration::from_secs(600);

/// Event counts by name. The entry `trace` holds a checksum of the whole run.
type Outcome = BTreeMap<String, u64>;

/// Runs the given actions of a seed in a new process. Returns the failure message if a check fails.
fn attempt(seed: u64, actions: &[usize]) -> Result<Outcome, String> {
    let mut child = Command::new(std::env::current_exe().expect("this program"));
    child.args(["--exact", TEST, "--nocapture"]).stdin(Stdio::null());
    child.env("ETCHED_SEED", seed.to_string()).env(ACTIONS, format!("{actions:?}"));
    let ended = child.output().expect("a process");
    let output = String::from_utf8_lossy(&ended.stdout);
    if crate::number("ETCHED_SIM_LOG").is_some() {
        println!("{output}");
    }
    match output.lines().find_map(|line| line.split_once(OUTCOME)) {
        Some((_, outcome)) => Ok(serde_json::from_str(outcome).expect("an outcome")),
        None => Err(format!("{}({})", String::from_utf8_lossy(&ended.stderr), ended.status)),
    }
}

/// Runs a seed. If it fails, prints the fewest actions that lead to the same failure, unless `ETCHED_SHRINK` is 0.
fn run(seed: u64) -> Outcome {
    let plan = plan::Plan::new(seed);
    let all: Vec<usize> = (0..plan.actions.len()).collect();
    attempt(seed, &all).unwrap_or_else(|failure| {
        println!("ETCHED_SEED={seed} fails, and that seed alone repeats it: {failure}");
        assert_ne!(crate::number("ETCHED_SHRINK"), Some(0), "ETCHED_SEED={seed} fails");
        let fails = |fewer: &[usize]| attempt(seed, fewer).err();
        let (fewer, failure) = shrink::fewest(all, &failure, SHRINK_RUNS_MAX, fails);
        let actions: Vec<_> = fewer.iter().map(|at| format!("{:?}", plan.actions[*at])).collect();
        panic!("ETCHED_SEED={seed} {ACTIONS}='{fewer:?}': {failure}\n{}", actions.join("\n"));
    })
}

/// The child's side of [`attempt`].
fn run_here(seed: u64, actions: &[usize]) {
    // Install a hook, because tokio would otherwise swallow a task's panic.
    std::panic::set_hook(Box::new(|panic| {
        // A debug assertion of h2 can fail when a kill drops a connection, which a real kill does not.
        let file = panic.location().map_or("", |location| location.file());
        if file.contains("/h2-")
            && panic.payload_as_str().is_some_and(|it| it.contains("has_streams"))
        {
            return;
        }
        eprintln!("{panic}");
        std::process::exit(1);
    }));
    entropy::fix(seed);
    let mut plan = plan::Plan::new(seed);
    plan.actions = actions.iter().map(|at| plan.actions[*at]).collect();
    let (sender, outcome) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new().stack_size(64 << 20);
    thread.spawn(move || sender.send(script::run(plan))).expect("a thread");
    let outcome = outcome.recv_timeout(REAL_TIME_MAX).expect("a run ends");
    println!("{OUTCOME}{}", serde_json::to_string(&outcome).expect("numbers"));
}

#[test]
fn simulated_clients_get_what_is_promised() {
    if let Ok(actions) = std::env::var(ACTIONS) {
        let actions: Vec<usize> = serde_json::from_str(&actions).expect("a list of numbers");
        return run_here(crate::number("ETCHED_SEED").expect("a seed"), &actions);
    }
    let began = Instant::now();
    let mut all = Outcome::new();
    seeds::run_in_parallel(seeds::selected(0, &FIXED_SEEDS), run, |outcome| {
        for (name, count) in outcome.into_iter().filter(|(name, _)| name != "trace") {
            *all.entry(name).or_default() += count;
        }
    });
    println!("in {:?}: {all:?}", began.elapsed());
    // A split vote excuses a late leader, so a fault that makes them common must fail here.
    let count = |name| all.get(name).copied().unwrap_or_default();
    assert!(count("split votes") <= 8 + count("elections") / 8, "too many split votes: {all:?}");
    if seeds::are_fixed() {
        check_enough_happens(&all);
    }
}

fn check_enough_happens(all: &Outcome) {
    for (name, least) in [
        ("calls", 1000),
        ("JSON calls", 100),
        ("proxied calls", 100),
        ("calls owed during a fault", 100),
        ("failed calls", 50),
        ("writes", 200),
        ("reads", 80),
        ("events", 50),
        ("progress notifications", 20),
        ("renewals", 50),
        ("wins", 30),
        ("abandoned keys", 1),
        ("denials", 1),
        ("faults", 10),
        ("snapshots", 1),
    ] {
        assert!(all.get(name) >= Some(&least), "too few {name}: {all:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn one_seed_gives_one_run_of_the_whole_server() {
    for seed in seeds::selected(1, &[]) {
        assert_eq!(run(seed), run(seed), "ETCHED_SEED={seed}");
    }
}
