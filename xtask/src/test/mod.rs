//! `cargo xtask test`: runs stages, suites or single tests.
//!
//! Stages run one at a time, and their totals are read from the output of their commands. A failure does not stop the
//! run, unless the server does not compile.

mod failures;
mod output;
mod runner;
mod selection;
mod skips;
mod stages;
mod summary;
mod tally;

use std::time::Instant;

use crate::tools;
use runner::{Job, Outcome};
use skips::Allowed;
pub(crate) use stages::gate_commands;
use stages::{Build, STAGES, Set, Stage};

const USAGE: &str = "\
usage: cargo xtask test [--strict] [gate | all | STAGE...]
       cargo xtask test [--release] TEST...
       cargo xtask test [--release] [OPTION...] SUITE...
       cargo xtask test --prepare

TEST is the name of a Rust, Go or Python test. With --strict, a test fails if its prerequisites are missing.
--prepare only builds and downloads what the gate needs.";

/// Runs what the arguments select.
pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    let (strict, names): (Vec<&str>, Vec<&str>) =
        arguments.iter().map(String::as_str).partition(|arg| *arg == "--strict");
    if names.contains(&"--help") {
        println!("{USAGE}\nThe stages are {}. The options and suites follow.\n", stage_names());
        return tools::run(stages::suites(&["--help"]));
    }
    if names == ["--prepare"] {
        return prepare();
    }
    let selected = match select(&names) {
        Ok(selected) => selected,
        Err(_) if strict.is_empty() => return selection::run(&names),
        Err(unknown) => return Err(unknown),
    };
    tools::require(&[&tools::CC, &tools::GIT, &tools::GO, &tools::PYTHON, &tools::UTIL_LINUX])?;
    output::open()?;
    println!("the full output is in {}", output::path().display());
    let started = Instant::now();
    let outcomes = run_jobs(jobs(&selected, !strict.is_empty(), names.contains(&"all")));
    let totals = summary::print(&outcomes, started.elapsed());
    if totals.failed == 0 { Ok(()) } else { Err("tests failed".to_owned()) }
}

/// Compiles the Rust code while the other tools are fetched and built. Downloads and linkers leave a core idle, and no
/// test runs yet that the load could disturb.
fn prepare() -> Result<(), String> {
    let run_all = |commands: Vec<_>| commands.into_iter().try_for_each(tools::run);
    let [rust, others] = stages::preparations();
    std::thread::scope(|scope| {
        let others = scope.spawn(|| run_all(others));
        run_all(rust).and(others.join().expect("running commands does not panic"))
    })
}

/// The name of the jobs that compile our binaries.
const BUILD: &str = "build";

/// Returns one job per stage, with each build job placed before the first stage that needs it.
fn jobs(selected: &[&Stage], is_strict: bool, is_all: bool) -> Vec<Job> {
    let mut jobs = Vec::new();
    let mut built = Vec::new();
    for stage in selected {
        let allowed = Allowed {
            missing_prerequisites: !is_strict,
            missing_extra_builds: stage.set != Set::All,
        };
        let needs_programs = stage.build != Build::Nothing;
        let build = if is_all && needs_programs { Build::Release } else { stage.build };
        if needs_programs && !built.contains(&build) && std::env::var_os("ETCHED_BIN").is_none() {
            jobs.push(Job { name: BUILD, commands: Vec::from_iter(build.command()), allowed });
            built.push(build);
        }
        let mut commands = (stage.commands)();
        for command in &mut commands {
            if needs_programs {
                command.env("ETCHED_BIN", build.server());
            }
            if is_all {
                command.env("ETCHED_TEST_ALL", "1");
            }
        }
        jobs.push(Job { name: stage.name, commands, allowed });
    }
    jobs
}

fn run_jobs(jobs: Vec<Job>) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for job in jobs {
        let outcome = job.run();
        // After a failed build, the tests would run an older server.
        let must_stop = outcome.name == BUILD && outcome.totals.failed > 0;
        outcomes.push(outcome);
        if must_stop {
            break;
        }
    }
    outcomes
}

fn stage_names() -> String {
    let beyond_default = STAGES.iter().filter(|stage| stage.set != Set::Default);
    beyond_default.map(|stage| stage.name).collect::<Vec<_>>().join(", ")
}

fn select(names: &[&str]) -> Result<Vec<&'static Stage>, String> {
    let includes = |name: &str, stage: &Stage| match name {
        "default" => stage.set == Set::Default,
        "gate" => stage.set <= Set::Gate,
        "all" => stage.set <= Set::All,
        name => stage.name == name,
    };
    let names = if names.is_empty() { &["default"] } else { names };
    if let Some(name) = names.iter().find(|name| !STAGES.iter().any(|stage| includes(name, stage)))
    {
        return Err(format!("unknown stage {name:?}; the stages are {}", stage_names()));
    }
    Ok(STAGES.iter().filter(|stage| names.iter().any(|name| includes(name, stage))).collect())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn selected(names: &[&str]) -> Vec<&'static str> {
        select(names).unwrap().iter().map(|stage| stage.name).collect()
    }

    #[test]
    fn each_set_of_stages_includes_the_smaller_set() {
        let gate = selected(&["gate"]);
        let all = selected(&["all"]);
        assert!(gate.starts_with(&selected(&[])) && all.starts_with(&gate));
        assert!(gate.contains(&"lint") && all.contains(&"upgrades") && !all.contains(&"search"));
    }

    #[test]
    fn stage_name_selects_its_rows_once_and_unknown_name_is_rejected() {
        assert_eq!(selected(&["lint", "rust", "lint"]), ["rust", "rust", "lint"]);
        assert!(select(&["rust", "rost"]).is_err_and(|error| error.contains("rost")));
    }

    #[test]
    fn every_stage_is_documented() {
        let page = std::fs::read_to_string(crate::root().join("compat-tests/README.md")).unwrap();
        for stage in STAGES {
            assert!(page.contains(&format!("| `{}` |", stage.name)), "{}", stage.name);
        }
    }

    #[test]
    fn etched_test_all_variable_is_set_only_for_the_full_run() {
        for is_all in [false, true] {
            let jobs = jobs(&select(&["robust"]).unwrap(), true, is_all);
            let mut variables = jobs.last().unwrap().commands[0].get_envs();
            assert_eq!(variables.any(|(name, _)| name == "ETCHED_TEST_ALL"), is_all);
        }
    }

    #[test]
    fn preparation_runs_no_test_and_names_known_suites() {
        let [rust, mut others] = stages::preparations();
        assert_eq!(rust.len(), 4);
        for command in rust {
            assert!(command.get_args().any(|word| word == "--no-run" || word == "build"));
        }
        assert!(others[0].arg("--dry-run").status().unwrap().success());
    }

    #[test]
    fn only_build_failure_aborts_the_run() {
        let allowed = Allowed { missing_prerequisites: false, missing_extra_builds: false };
        let failing = |name| Job { name, commands: vec![Command::new("false")], allowed };
        let outcomes = run_jobs(vec![failing("rust"), failing(BUILD), failing("compat")]);
        assert_eq!(Vec::from_iter(outcomes.iter().map(|outcome| outcome.name)), ["rust", BUILD]);
    }
}
