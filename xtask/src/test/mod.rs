//! `cargo xtask test [--strict] [gate | all | STAGE...]`: chooses stages, runs them, and prints their sum.
//!
//! Tests of servers mostly wait, so stages run side by side. All programs are compiled before those tests start:
//!
//! ```text
//! rust, lint, publish                compat
//! server  profile `tested`    ──>    crash, robust    ──>    kube, console, common, ...
//! tools   etcd, Go's tests
//! ```
//! The server has a build of its own, because that of `cargo test` has smaller limits and does not abort on a panic.
//!
//! A stage's totals are read from what its programs print; the last line printed is the sum. A stage goes on after a
//! failure, and so do the others. With `--strict`, a test fails if the machine lacks something that it needs.

mod failures;
mod lanes;
mod output;
mod skips;
mod stages;
mod stalls;
mod summary;
mod tally;

use std::process::Command;
use std::time::Instant;

use crate::tools;
use lanes::{Job, Outcome};
use skips::Allowed;
use stages::{Lane, Plan, STAGES, Set, Stage, debug_server};

/// The stage `compat` has all tests of this one.
const PART_OF_COMPAT: &str = "compat-main";
/// A run of several stages mostly builds once, so it omits what only later builds and debuggers need.
const BUILT_ONCE: [(&str, &str); 2] =
    [("CARGO_INCREMENTAL", "0"), ("CARGO_PROFILE_DEV_DEBUG", "false")];

/// `cargo xtask compare`: builds the programs without optimisation, and passes its arguments to `compat-tests/run`. A
/// `--server` among them names another build.
pub(crate) fn compare(arguments: &[String]) -> Result<(), String> {
    tools::require(&[&tools::GO, &tools::PYTHON])?;
    let mut compare = Command::new(crate::root().join("compat-tests/run"));
    if !arguments.iter().any(|word| word.starts_with("--server") || word == "--help") {
        tools::run(tools::cargo(&["build", "--package=etched"]))?;
        compare.arg("--server").arg(debug_server());
    }
    compare.args(arguments);
    tools::run(compare)
}

/// Runs the stages that the arguments name.
pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    let (strict, names): (Vec<&str>, Vec<&str>) =
        arguments.iter().map(String::as_str).partition(|word| *word == "--strict");
    let chosen = choose(&names)?;
    tools::require(&[&tools::CC, &tools::GIT, &tools::GO, &tools::PYTHON, &tools::UTIL_LINUX])?;
    output::open()?;
    println!("all output goes to {}", output::path().display());
    let began = Instant::now();
    let outcomes = run_stages(&chosen, !strict.is_empty());
    let is_left = |stage: &&Stage| outcomes.iter().all(|outcome| outcome.name != stage.name);
    let left = STAGES.iter().filter(|stage| stage.set <= Set::All).filter(is_left);
    let left: Vec<_> =
        left.map(|stage| stage.name).filter(|name| *name != PART_OF_COMPAT).collect();
    let sum = summary::print(&outcomes, &left, began.elapsed());
    if sum.failed == 0 { Ok(()) } else { Err("tests failed".to_owned()) }
}

fn choose(names: &[&str]) -> Result<Vec<&'static Stage>, String> {
    let includes = |name: &str, stage: &Stage| match name {
        "default" => stage.set == Set::Default,
        "gate" => stage.set <= Set::Gate,
        "all" => stage.set <= Set::All,
        name => stage.name == name,
    };
    let names = if names.is_empty() { &["default"] } else { names };
    if let Some(name) = names.iter().find(|name| !STAGES.iter().any(|stage| includes(name, stage)))
    {
        let known = STAGES.iter().map(|stage| stage.name).collect::<Vec<_>>().join(", ");
        return Err(format!(
            "no stage is called {name:?}; there are {known}, and the sets default, gate and all"
        ));
    }
    let mut chosen: Vec<_> =
        STAGES.iter().filter(|stage| names.iter().any(|name| includes(name, stage))).collect();
    if chosen.iter().any(|stage| stage.name == "compat") {
        chosen.retain(|stage| stage.name != PART_OF_COMPAT);
    }
    Ok(chosen)
}

fn run_stages(chosen: &[&Stage], is_strict: bool) -> Vec<Outcome> {
    let job = |name, set, mut commands: Vec<Command>| {
        if chosen.len() > 1 {
            for command in &mut commands {
                command.envs(BUILT_ONCE);
            }
        }
        let allowed = Allowed { of_machine: !is_strict, of_all: set != Set::All };
        Job { name, commands, allowed }
    };
    let (mut for_tools, mut for_server) = (Vec::new(), Vec::new());
    let [mut sources, mut first, mut second, mut alone] = [const { Vec::new() }; 4];
    for stage in chosen {
        let Plan { builds, tests } = (stage.plan)();
        for_tools.extend(builds);
        let lane = match stage.lane {
            Lane::Sources => &mut sources,
            Lane::First => &mut first,
            Lane::Second => &mut second,
            Lane::Alone => &mut alone,
        };
        lane.push(job(stage.name, stage.set, tests));
    }
    if sources.len() < chosen.len() && std::env::var_os("ETCHED_BIN").is_none() {
        for_server.push(tools::cargo(&["build", "--profile=tested", "--package=etched"]));
    }
    let mut lanes = vec![sources];
    for (name, builds) in [("server", for_server), ("tools", for_tools)] {
        if !builds.is_empty() {
            lanes.push(vec![job(name, Set::Default, with_low_priority(&builds))]);
        }
    }
    let mut outcomes = lanes::run(lanes);
    // After a failed build, the tests would run an older server.
    if outcomes.iter().all(|outcome| outcome.name != "server" || outcome.totals.failed == 0) {
        outcomes.extend(lanes::run(vec![first, second]));
        outcomes.extend(lanes::run(vec![alone]));
    }
    outcomes
}

fn with_low_priority(commands: &[Command]) -> Vec<Command> {
    commands.iter().map(|command| tools::through(&["nice", "-n", "5"], command)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(names: &[&str]) -> Vec<&'static str> {
        choose(names).unwrap().iter().map(|stage| stage.name).collect()
    }

    #[test]
    fn each_set_includes_the_smaller_one_and_none_searches_with_new_seeds() {
        let (default, gate, all) = (chosen(&[]), chosen(&["gate"]), chosen(&["all"]));
        let replaced: Vec<_> = default.into_iter().filter(|name| !gate.contains(name)).collect();
        assert_eq!(replaced, [PART_OF_COMPAT]);
        assert!(gate.contains(&"compat") && all.starts_with(&gate));
        assert!(gate.contains(&"lint") && all.contains(&"upgrades") && !all.contains(&"search"));
    }

    #[test]
    fn named_stages_run_once_and_an_unknown_name_is_refused() {
        assert_eq!(chosen(&["kube", "rust", "kube"]), ["rust", "kube"]);
        assert!(choose(&["rust", "rost"]).is_err_and(|error| error.contains("rost")));
    }

    #[test]
    fn each_stage_is_described_for_contributors() {
        let page = std::fs::read_to_string(crate::root().join("CONTRIBUTING.md")).unwrap();
        for stage in STAGES {
            assert!(page.contains(&format!("| `{}` |", stage.name)), "{}", stage.name);
        }
    }
}
