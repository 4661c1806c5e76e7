//! Decides when the commands of the chosen stages run.
//!
//! ```text
//! rust                               compat           ──>   kube, console, common, ...
//! server  the programs        ──>    crash, robust, fixtures                              ──>   timed
//! tools   etcd, Go's tests           sim, lint, publish, with the lowest priority
//! ```
//! Tests of servers often wait. Work that does not depend on the clock uses the CPU time that they leave. The programs of
//! all lanes share one limit on running servers, which `compat-tests/slots` keeps. Nothing runs beside the tests about time.

use std::process::Command;

use super::lanes::{self, Job, Outcome};
use super::skips::Allowed;
use super::stages::{Lane, Plan, STAGES, Set, Stage};
use crate::tools;

/// A run of several stages mostly builds once, so it omits what only later builds and debuggers need.
const BUILT_ONCE: [(&str, &str); 2] =
    [("CARGO_INCREMENTAL", "0"), ("CARGO_PROFILE_DEV_DEBUG", "false")];

/// The jobs of one run.
#[derive(Default)]
pub(super) struct Schedule {
    /// Each build has its own lane.
    builds: Vec<Vec<Job>>,
    sources: Vec<Job>,
    first: Vec<Job>,
    second: Vec<Job>,
    last: Vec<Job>,
    background: Vec<Job>,
    timed: Vec<Job>,
}

impl Schedule {
    pub(super) fn new(chosen: &[&Stage], is_strict: bool) -> Self {
        let is_all = STAGES
            .iter()
            .filter(|stage| stage.set == Set::All)
            .all(|stage| chosen.iter().any(|other| other.name == stage.name));
        let job = |name, set, mut commands: Vec<Command>| {
            for command in &mut commands {
                if chosen.len() > 1 {
                    command.envs(BUILT_ONCE);
                }
                if is_all {
                    command.env("ETCHED_TEST_ALL", "1");
                }
            }
            let allowed = Allowed { of_machine: !is_strict, of_all: set != Set::All };
            (!commands.is_empty()).then_some(Job { name, commands, allowed })
        };
        let mut schedule = Self::default();
        let [mut for_server, mut for_tools, mut all_timed] = [const { Vec::new() }; 3];
        for stage in chosen {
            let Plan { builds, tests, simulations, timed } = (stage.plan)();
            for_tools.extend(builds);
            all_timed.extend(timed);
            schedule.background.extend(job("sim", stage.set, simulations));
            schedule.lane(stage.lane).extend(job(stage.name, stage.set, tests));
        }
        schedule.timed.extend(job("timed", Set::Default, all_timed));
        let needs_server = |stage: &&Stage| !matches!(stage.lane, Lane::Sources | Lane::Background);
        if chosen.iter().any(needs_server) && std::env::var_os("ETCHED_BIN").is_none() {
            for_server.push(tools::cargo(&["build", "--package=etched", "--bins", "--examples"]));
        }
        for (name, builds) in [("server", for_server), ("tools", for_tools)] {
            let build = job(name, Set::Default, builds);
            schedule.builds.extend(build.map(|job| vec![with_niceness("5", job)]));
        }
        schedule
    }

    fn lane(&mut self, lane: Lane) -> &mut Vec<Job> {
        match lane {
            Lane::Sources => &mut self.sources,
            Lane::First => &mut self.first,
            Lane::Second => &mut self.second,
            Lane::Last => &mut self.last,
            Lane::Background => &mut self.background,
        }
    }

    /// Runs only the builds, and the commands that compile Rust's tests.
    pub(super) fn build(mut self) -> Vec<Outcome> {
        for job in &mut self.sources {
            job.commands.retain(|command| command.get_args().any(|word| word == "--no-run"));
        }
        self.builds.push(self.sources);
        lanes::run(self.builds)
    }

    /// For a machine that is kept busy after the builds. There, work with the lowest priority would starve.
    pub(super) fn for_busy_machine(mut self) -> Self {
        self.builds.clear();
        self.sources.append(&mut self.background);
        self
    }

    pub(super) fn run(self) -> Vec<Outcome> {
        let mut outcomes = lanes::run(std::iter::once(self.sources).chain(self.builds).collect());
        // Each job has its own lane, so one that waits or has a single thread leaves no CPU idle.
        let background =
            self.background.into_iter().map(|job| vec![with_niceness("19", job)]).collect();
        // After a failed build, the tests would run an older server.
        if outcomes.iter().any(|outcome| outcome.name == "server" && outcome.totals.failed > 0) {
            outcomes.extend(lanes::run(background));
            return outcomes;
        }
        let background = std::thread::spawn(move || lanes::run(background));
        outcomes.extend(lanes::run(vec![self.first, self.second]));
        outcomes.extend(lanes::run(vec![self.last]));
        outcomes.extend(background.join().expect("a lane does not panic"));
        outcomes.extend(lanes::run(vec![self.timed]));
        outcomes
    }
}

fn with_niceness(niceness: &str, job: Job) -> Job {
    let lower = |command| tools::through(&["nice", "-n", niceness], command);
    Job { commands: job.commands.iter().map(lower).collect(), ..job }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_background_runs_beside_the_servers_and_ends_before_the_tests_about_time() {
        let directory = tempfile::tempdir().unwrap();
        let lane = |name, script| {
            let mut command = tools::command(".", "timeout", &["300", "sh", "-c", script]);
            command.current_dir(directory.path());
            let allowed = Allowed { of_machine: false, of_all: false };
            vec![Job { name, commands: vec![command], allowed }]
        };
        let schedule = Schedule {
            builds: vec![lane("server", "mkfifo pipe")],
            last: lane("last", "echo last > pipe"),
            background: lane("background", "test -p pipe && cat pipe > seen && nice >> seen"),
            timed: lane("timed", "grep -q last seen && grep -q 19 seen"),
            ..Schedule::default()
        };
        let failed: Vec<_> = schedule.run().iter().map(|outcome| outcome.totals.failed).collect();
        assert_eq!(failed, [0; 4]);
    }

    #[test]
    fn only_the_set_all_asks_for_all_repetitions() {
        for (name, expected) in [("gate", false), ("all", true)] {
            let schedule = Schedule::new(&crate::test::choose(&[name]).unwrap(), true);
            let mut variables = schedule.first[0].commands[0].get_envs();
            assert_eq!(variables.any(|(name, _)| name == "ETCHED_TEST_ALL"), expected);
        }
    }

    #[test]
    fn each_rust_test_that_is_skipped_at_first_runs_later() {
        let schedule = Schedule::new(&crate::test::choose(&["rust"]).unwrap(), true);
        let filters = |jobs: &[Job]| -> Vec<String> {
            let words = jobs[0].commands.last().unwrap().get_args();
            let filters = words.skip_while(|word| *word != "--").skip(1);
            filters.map(|word| word.to_string_lossy().replace("--skip=", "")).collect()
        };
        let later = [filters(&schedule.background), filters(&schedule.timed)].concat();
        assert!(!later.is_empty());
        assert_eq!(filters(&schedule.sources), later);
    }
}
