//! Runs the commands of stages. Lanes run side by side; the stages of a lane run one after the other.
//!
//! ```text
//! lane ──> stage ──> command ──> line ──┬──> output, with the name of the stage if other lanes run too
//!                                       ├──> Tally
//!                                       ├──> skips
//!                                       └──> Failures
//! ```

use std::io::{BufRead, BufReader, PipeReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::failures::Failures;
use super::skips;
use super::tally::{Tally, Totals};

/// The commands of one stage.
pub(super) struct Job {
    pub(super) name: &'static str,
    pub(super) commands: Vec<Command>,
}

/// What one stage did.
pub(super) struct Outcome {
    pub(super) name: &'static str,
    pub(super) totals: Totals,
    pub(super) failures: Failures,
    pub(super) spent: Duration,
}

/// Runs the lanes, and gives the outcomes in the order of the lanes.
pub(super) fn run(mut lanes: Vec<Vec<Job>>) -> Vec<Outcome> {
    lanes.retain(|lane| !lane.is_empty());
    let alone = lanes.len() == 1;
    let run_lane = |lane: Vec<Job>| lane.into_iter().map(|job| job.run(alone)).collect::<Vec<_>>();
    std::thread::scope(|scope| {
        let running: Vec<_> =
            lanes.into_iter().map(|lane| scope.spawn(move || run_lane(lane))).collect();
        running.into_iter().flat_map(|lane| lane.join().expect("a lane does not panic")).collect()
    })
}

impl Job {
    fn run(self, alone: bool) -> Outcome {
        let name = self.name;
        println!("\n== {name}");
        let label = if alone { String::new() } else { format!("{name:8}| ") };
        let began = Instant::now();
        let mut failures = Failures::default();
        let totals =
            self.commands.into_iter().map(|command| counted(name, command, &label, &mut failures));
        let totals = totals.fold(Totals::default(), Totals::plus);
        let spent = began.elapsed();
        println!("== {name}: {:.1} s", spent.as_secs_f64());
        Outcome { name, totals, failures, spent }
    }
}

/// Runs a command, lets its output through, and counts what it says. A command that fails without
/// counting a failure is one failure. So is each skipped test that is not allowed.
fn counted(stage: &str, command: Command, label: &str, failures: &mut Failures) -> Totals {
    println!("{label}-- {}", shown(&command));
    let (mut child, output) = match start(command, label) {
        Ok(started) => started,
        Err(error) => {
            println!("{label}cannot run it: {error}");
            return Totals { failed: 1, ..Totals::default() };
        }
    };
    let mut tally = Tally::default();
    let mut output = BufReader::new(output);
    let mut line = Vec::new();
    let mut skipped = Vec::new();
    while output.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
        let text = String::from_utf8_lossy(&line);
        let text = text.trim_end();
        println!("{label}{text}");
        tally.line(text);
        failures.line(text);
        skipped.extend(skips::reported(text).map(str::to_owned));
        line.clear();
    }
    let succeeded = child.wait().is_ok_and(|status| status.success());
    let mut totals = tally.totals();
    if !succeeded && totals.failed == 0 {
        totals.failed = 1;
    }
    for test in unlisted(stage, skipped, totals.skipped) {
        let text = format!("FAIL {test} was skipped, and xtask/skips.txt does not allow that");
        println!("{label}{text}");
        failures.line(&text);
        totals.failed += 1;
    }
    totals
}

/// The skipped tests that are not allowed. `count` is the runner's own number of skipped tests.
fn unlisted(stage: &str, mut skipped: Vec<String>, count: u64) -> Vec<String> {
    // The runner of etcd's suite prints no names. It fails by itself for a case that its lists do not name.
    if stage != "common" && count > skipped.len() as u64 {
        skipped.push("a test without a name".to_owned());
    }
    skipped.sort();
    skipped.dedup();
    skipped.retain(|test| !skips::is_allowed(stage, test));
    skipped
}

/// Starts a command. Its errors go the same way as its output if both need a label; otherwise they go to the terminal,
/// where cargo colours them.
fn start(mut command: Command, label: &str) -> std::io::Result<(Child, PipeReader)> {
    let (output, input) = std::io::pipe()?;
    if !label.is_empty() {
        command.stderr(input.try_clone()?);
    }
    // The pipe ends only when `command`, which holds our ends of it, is dropped.
    let child = command.stdin(Stdio::null()).stdout(input).spawn()?;
    Ok((child, output))
}

fn shown(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    fn count(command: Command) -> Totals {
        counted("compat", command, "", &mut Failures::default())
    }

    #[test]
    fn a_command_that_fails_silently_is_one_failure() {
        assert_eq!(count(shell("exit 3")), Totals { failed: 1, ..Totals::default() });
    }

    #[test]
    fn a_failing_command_keeps_its_own_count() {
        let loud = shell("echo '1 passed, 2 failed, 0 skipped'; exit 1");
        assert_eq!(count(loud), Totals { passed: 1, failed: 2, skipped: 0 });
    }

    #[test]
    fn a_skipped_test_fails_unless_the_list_names_it() {
        let measures = std::env::var_os("BACKUP_COST").is_some();
        for (said, failed) in [
            ("--- SKIP: TestNew (0.00s)", 1),
            ("SKIP TestNew\n--- SKIP: TestNew (0.00s)\n0 passed, 0 failed, 1 skipped", 1),
            ("0 passed, 0 failed, 1 skipped", 1),
            ("--- SKIP: TestABackupCostsNoMoreThanAWatcher (0.00s)", u64::from(measures)),
        ] {
            let totals = count(shell(&format!("echo '{said}'")));
            assert_eq!(totals, Totals { passed: 0, failed, skipped: 1 }, "{said}");
        }
    }

    #[test]
    fn lanes_run_side_by_side_and_are_told_in_their_order() {
        let folder = tempfile::tempdir().unwrap();
        // Each waits for a file that the other one makes.
        let meets = |own: &str, other: &str| {
            let mut command = shell(&format!(
                "touch {own}; for _ in $(seq 500); do [ -e {other} ] && exit 0; sleep 0.02; done; exit 1"
            ));
            command.current_dir(folder.path());
            command
        };
        let job = |name, commands| Job { name, commands };
        let outcomes = run(vec![
            vec![
                job("a", vec![meets("a", "b")]),
                job("c", vec![shell("echo '2 passed, 0 failed'")]),
            ],
            vec![job("b", vec![meets("b", "a")])],
        ]);
        let told: Vec<_> =
            outcomes.iter().map(|o| (o.name, o.totals.passed, o.totals.failed)).collect();
        assert_eq!(told, [("a", 0, 0), ("c", 2, 0), ("b", 0, 0)]);
    }
}
