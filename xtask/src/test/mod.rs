//! `cargo xtask test [--strict] [gate | all | STAGE...]`: chooses stages, runs them, and prints their sum.
//!
//! The server has a build of its own, because that of `cargo test` has smaller limits and does not abort on a panic.
//!
//! A stage's totals are read from what its programs print; the last line printed is the sum. A stage goes on after a
//! failure, and so do the others. With `--strict`, a test fails if the machine lacks something that it needs.

mod failures;
mod lanes;
mod noise;
mod output;
mod schedule;
mod skips;
mod stages;
mod stalls;
mod summary;
mod tally;

use std::process::Command;
use std::time::Instant;

use crate::tools;
use lanes::Outcome;
use schedule::Schedule;
use stages::{Lane, STAGES, Set, Stage, debug_server};

/// A stage whose name has this suffix is a part of the stage without it.
const PART_SUFFIX: &str = "-main";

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
    prepare()?;
    let began = Instant::now();
    report(&chosen, &Schedule::new(&chosen, !strict.is_empty()).run(), began)
}

/// `cargo xtask stress RUNS [STAGE...]`: builds once, and then repeats the tests of the gate, or of these stages, on a busy
/// machine. It stops after the first run with a failure.
pub(crate) fn stress(arguments: &[String]) -> Result<(), String> {
    let runs = arguments.first().and_then(|word| word.parse::<u32>().ok()).filter(|runs| *runs > 0);
    let runs = runs.ok_or("usage: cargo xtask stress RUNS [STAGE...]")?;
    let names: Vec<&str> = arguments[1..].iter().map(String::as_str).collect();
    let mut chosen = choose(if names.is_empty() { &["gate"] } else { &names })?;
    chosen.retain(|stage| stage.lane != Lane::Background || names.contains(&stage.name));
    prepare()?;
    let began = Instant::now();
    let built = Schedule::new(&chosen, false).build();
    if built.iter().any(|outcome| outcome.totals.failed > 0) {
        return report(&chosen, &built, began);
    }
    for run in 1..=runs {
        output::line("stress", &format!("== run {run} of {runs}"), true);
        let (schedule, began) = (Schedule::new(&chosen, false).for_busy_machine(), Instant::now());
        let outcomes = noise::during(|| schedule.run());
        report(
            &chosen,
            &outcomes.map_err(|error| format!("cannot keep the disk busy: {error}"))?,
            began,
        )?;
    }
    Ok(())
}

fn prepare() -> Result<(), String> {
    tools::require(&[&tools::CC, &tools::GIT, &tools::GO, &tools::PYTHON, &tools::UTIL_LINUX])?;
    output::open()?;
    println!("all output goes to {}", output::path().display());
    Ok(())
}

fn report(chosen: &[&Stage], outcomes: &[Outcome], began: Instant) -> Result<(), String> {
    let jobs: Vec<_> = outcomes.iter().map(|outcome| outcome.name).collect();
    let sum = summary::print(outcomes, &stages_left(chosen, &jobs), began.elapsed());
    if sum.failed == 0 { Ok(()) } else { Err("tests failed".to_owned()) }
}

/// The stages of `all` that these jobs have not run. A stage can have all its tests in `timed`, which is the last job.
fn stages_left(chosen: &[&Stage], jobs: &[&str]) -> Vec<&'static str> {
    let has_run = |name: &str| {
        jobs.contains(&name) || jobs.contains(&"timed") && chosen.iter().any(|it| it.name == name)
    };
    let all = STAGES.iter().filter(|stage| stage.set <= Set::All).map(|stage| stage.name);
    all.filter(|name| !has_run(name) && !name.ends_with(PART_SUFFIX)).collect()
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
    let parts: Vec<_> = chosen.iter().map(|stage| format!("{}{PART_SUFFIX}", stage.name)).collect();
    chosen.retain(|stage| !parts.iter().any(|part| part == stage.name));
    Ok(chosen)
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
        for (smaller, larger) in [(&default, &gate), (&gate, &all)] {
            for name in smaller {
                let whole = name.trim_end_matches(PART_SUFFIX);
                assert!(larger.contains(&whole), "{name}");
                assert_eq!(larger.contains(name), whole == *name, "{name}");
            }
        }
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

    #[test]
    fn a_stage_with_only_timed_tests_has_run_if_their_job_has() {
        let is_left = |stage, jobs: &[&str]| {
            stages_left(&choose(&[stage]).unwrap(), jobs).contains(&"faults")
        };
        assert!(!is_left("faults", &["server", "timed"]));
        assert!(is_left("faults", &["server"]));
        assert!(is_left("rust", &["rust", "timed"]));
    }
}
