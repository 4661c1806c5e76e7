//! Seeded tests of the whole server, from the clients' side. Clients reach the real API over in-memory connections,
//! while faults hit the members.
//!
//! ```text
//! seed ──> plan ──> workloads ──> client ──pipe──> server: connection, handlers, member ──Wires──> other members
//!            └────> faults            └── each response and error is checked against ──> history <── model <── log
//! ```
//! In a second profile, an [`operator`] restores, replaces and rolls back the same servers.
//!
//! Each run has its own process, for the reason given in [`entropy`]. `ETCHED_SIM_LOG=1` prints every call and fault of
//! a run.

mod client;
mod entropy;
mod faults;
mod generator;
mod history;
mod liveness;
mod machine;
mod model;
mod network;
mod operator;
mod plan;
mod proxy;
mod scenarios;
mod script;
mod server;
mod startup;
mod workloads;
mod world;

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::summary::{self, Summary};
use crate::{branches, seeds, shrink};
use plan::Plan;

/// Every test run uses the seeds from 1 to this number.
const FIXED_SEEDS: u64 = 4;
/// A scenario must reach its situation with the seeds from 1 to this number.
const SCENARIO_SEEDS_MAX: u64 = 20;
/// Tells a child process which actions of its seed to run, as a JSON list of their numbers.
const ACTIONS: &str = "ETCHED_SIM_ACTIONS";
/// Names a scenario, which replaces the actions of the seed.
const SCENARIO: &str = "ETCHED_SIM_SCENARIO";
/// Precedes the outcome in the output of a child process.
const OUTCOME: &str = "outcome: ";
/// Maximum number of runs spent on shrinking a failure.
const SHRINK_RUNS_MAX: usize = 150;
/// A run takes seconds. After this time, its thread is blocked.
const REAL_TIME_MAX: Duration = Duration::from_secs(600);

/// Event counts by name. The entry `trace` holds a checksum of the whole run.
type Outcome = crate::exemptions::Counts;

/// The name of a scenario, the counter that shows its situation, and the total that this counter must reach.
type Goal = (&'static str, &'static str, u64);

/// One kind of run.
struct Profile {
    name: &'static str,
    /// The test that runs this profile, also in a child process.
    test: &'static str,
    fixed_seeds: u64,
    plan: fn(u64) -> Plan,
    scenarios: fn() -> Vec<Goal>,
    plan_of_scenario: fn(&str, u64) -> Plan,
    branches: &'static [&'static str],
}

const CLIENTS: Profile = Profile {
    name: "clients",
    test: "api::simulated_clients_observe_the_api_guarantees",
    fixed_seeds: FIXED_SEEDS,
    plan: |seed| Plan::new(seed).widen(),
    scenarios: scenarios::all,
    plan_of_scenario: scenarios::plan,
    branches: branches::CLIENTS,
};

const OPERATORS: Profile = Profile {
    name: "operators",
    test: "api::simulated_operator_actions_lose_no_data",
    fixed_seeds: operator::FIXED_SEEDS,
    plan: operator::plan,
    scenarios: operator::scenarios::all,
    plan_of_scenario: operator::scenarios::plan,
    branches: branches::OPERATORS,
};

/// A seed, and the name of the scenario that it runs, if any.
#[derive(Clone, Copy)]
struct Case<'a> {
    profile: &'static Profile,
    seed: u64,
    scenario: Option<&'a str>,
}

impl Case<'_> {
    fn plan(self) -> Plan {
        match self.scenario {
            Some(name) => (self.profile.plan_of_scenario)(name, self.seed),
            None => (self.profile.plan)(self.seed),
        }
    }
}

/// Runs the given actions of a case in a new process. Returns the failure message if a check fails.
fn attempt(case: Case<'_>, actions: &[usize]) -> Result<Outcome, String> {
    let mut child =
        Command::new(std::env::current_exe().expect("the path of the test binary is known"));
    child.args(["--exact", case.profile.test, "--nocapture"]).stdin(Stdio::null());
    child.env("ETCHED_SEED", case.seed.to_string()).env(ACTIONS, format!("{actions:?}"));
    child.envs(case.scenario.map(|name| (SCENARIO, name)));
    let child_output = child.output().expect("the child process starts");
    let output = String::from_utf8_lossy(&child_output.stdout);
    if crate::number("ETCHED_SIM_LOG").is_some() {
        println!("{output}");
    }
    match output.lines().find_map(|line| line.split_once(OUTCOME)) {
        Some((_, outcome)) => Ok(serde_json::from_str(outcome).expect("the outcome is valid JSON")),
        None => Err(format!(
            "{}({})",
            String::from_utf8_lossy(&child_output.stderr),
            child_output.status
        )),
    }
}

/// Runs a case. If it fails, prints the fewest actions that lead to the same failure, unless `ETCHED_SHRINK` is 0.
fn run(case: Case<'_>) -> Outcome {
    let plan = case.plan();
    let all_actions: Vec<usize> = (0..plan.actions.len()).collect();
    attempt(case, &all_actions).unwrap_or_else(|failure| {
        let scenario = case.scenario.map(|name| format!("{SCENARIO}={name} "));
        let name = format!("{}ETCHED_SEED={}", scenario.unwrap_or_default(), case.seed);
        println!("{name} fails, and that seed alone repeats it: {failure}");
        assert_ne!(crate::number("ETCHED_SHRINK"), Some(0), "{name} fails");
        let fails = |subset: &[usize]| attempt(case, subset).err();
        let (subset, failure) = shrink::minimize(all_actions, &failure, SHRINK_RUNS_MAX, fails);
        let actions: Vec<_> =
            subset.iter().map(|index| format!("{:?}", plan.actions[*index])).collect();
        panic!("{name} {ACTIONS}='{subset:?}': {failure}\n{}", actions.join("\n"));
    })
}

/// The child's side of [`attempt`].
fn run_here(case: Case<'_>, actions: &[usize]) {
    // Install a hook, because tokio would otherwise swallow a task's panic.
    std::panic::set_hook(Box::new(|panic| {
        // A debug assertion of h2 can fail when a kill drops a connection, which a real kill does not.
        let file = panic.location().map_or("", |location| location.file());
        if file.contains("/h2-")
            && panic.payload_as_str().is_some_and(|message| message.contains("has_streams"))
        {
            return;
        }
        eprintln!("{panic}");
        std::process::exit(1);
    }));
    entropy::fix(case.seed);
    let mut plan = case.plan();
    plan.actions = actions.iter().map(|index| plan.actions[*index]).collect();
    let (sender, outcome) = std::sync::mpsc::channel();
    let thread = std::thread::Builder::new().stack_size(64 << 20);
    let rare_branches = case.profile.branches;
    let run = move || {
        script::run(plan).into_iter().chain(summary::take(rare_branches)).collect::<Outcome>()
    };
    thread.spawn(move || sender.send(run())).expect("the thread starts");
    let outcome =
        outcome.recv_timeout(REAL_TIME_MAX).expect("the run finishes within the time limit");
    println!("{OUTCOME}{}", serde_json::to_string(&outcome).expect("the counters serialize"));
}

/// Runs a scenario until it has reached its situation often enough. Returns the outcome of the last run.
fn run_until_reached(profile: &'static Profile, (name, counter, min): Goal) -> Outcome {
    let mut occurrences = 0;
    for seed in 1..=SCENARIO_SEEDS_MAX {
        let outcome = run(Case { profile, seed, scenario: Some(name) });
        occurrences += outcome.get(counter).copied().unwrap_or_default();
        if occurrences >= min {
            return outcome;
        }
    }
    panic!("the scenario {name} has only {occurrences} {counter}")
}

/// Runs the selected seeds, and returns the sums of their counters. A child process runs one seed, and returns `None`.
fn simulate(profile: &'static Profile) -> Option<Outcome> {
    let scenario = std::env::var(SCENARIO).ok();
    let case = |seed| Case { profile, seed, scenario: scenario.as_deref() };
    if let Ok(actions) = std::env::var(ACTIONS) {
        let actions: Vec<usize> =
            serde_json::from_str(&actions).expect("the actions are a JSON list of numbers");
        run_here(case(crate::number("ETCHED_SEED").expect("ETCHED_SEED is set")), &actions);
        return None;
    }
    let mut totals = Outcome::new();
    let mut summary = Summary::new(profile.name, profile.branches);
    let mut add = |outcome: Outcome| {
        summary.add(&outcome);
        for (name, count) in outcome.into_iter().filter(|(name, _)| name != "trace") {
            *totals.entry(name).or_default() += count;
        }
    };
    let seeds = seeds::selected(profile.fixed_seeds);
    seeds::run_in_parallel(seeds, |seed| run(case(seed)), &mut add);
    if seeds::are_fixed() {
        let scenarios = (profile.scenarios)();
        let run_scenario = |number: u64| run_until_reached(profile, scenarios[number as usize]);
        seeds::run_in_parallel(0..scenarios.len() as u64, run_scenario, add);
    }
    summary.finish();
    Some(totals)
}

#[test]
fn simulated_clients_observe_the_api_guarantees() {
    let Some(totals) = simulate(&CLIENTS) else { return };
    print!("{}", counters(&totals));
    // A split vote excuses a late leader, so a fault that makes them common must fail here.
    let count = |name| totals.get(name).copied().unwrap_or_default();
    assert!(count("split votes") <= 8 + count("elections") / 8, "too many split votes: {totals:?}");
    if seeds::are_fixed() {
        check_min_counts(&totals);
    }
}

#[test]
fn simulated_operator_actions_lose_no_data() {
    simulate(&OPERATORS);
}

/// Returns the main counters, one subject on each line.
fn counters(totals: &Outcome) -> String {
    const LINES: [&[&str]; 7] = [
        &["calls", "JSON calls", "proxied calls", "calls without a deadline"],
        &["reads", "writes", "generated requests", "races"],
        &["errors as in the model", "errors from logins", "errors from faults"],
        &["errors from members", "errors from lost locks", "errors from clients"],
        &["events", "progress notifications", "compacted watches"],
        &["renewals", "wins", "abandoned keys", "denials"],
        &["faults", "elections", "split votes", "snapshots"],
    ];
    let counter =
        |name: &&str| format!("{} {name}", totals.get(*name).copied().unwrap_or_default());
    let line =
        |names: &[&str]| format!("  {}\n", Vec::from_iter(names.iter().map(counter)).join(", "));
    LINES.map(line).concat()
}

fn check_min_counts(totals: &Outcome) {
    for (name, min) in [
        ("calls", 1000),
        ("JSON calls", 100),
        ("proxied calls", 100),
        ("calls owed during a fault", 100),
        ("failed calls", 50),
        ("writes", 200),
        ("reads", 80),
        ("generated requests", 100),
        ("races", 10),
        ("errors as in the model", 50),
        ("events", 50),
        ("progress notifications", 20),
        ("renewals", 50),
        ("wins", 30),
        ("abandoned keys", 1),
        ("denials", 1),
        ("faults", 10),
        ("snapshots", 1),
    ] {
        assert!(totals.get(name) >= Some(&min), "too few {name}: {totals:?}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn same_seed_gives_the_same_api_run() {
    for profile in [&CLIENTS, &OPERATORS] {
        for seed in seeds::selected(1) {
            let case = Case { profile, seed, scenario: None };
            assert_eq!(run(case), run(case), "{}: ETCHED_SEED={seed}", profile.name);
        }
    }
}
