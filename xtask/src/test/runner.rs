//! Runs the commands of a stage one after the other, and reads their output.
//!
//! ```text
//! command ──> line ──┬──> output
//!                    ├──> Tally
//!                    ├──> Skips
//!                    └──> Failures
//! ```

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, PipeReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::failures::Failures;
use super::output;
use super::skips::{Allowed, Skip, Skips};
use super::tally::{Tally, Totals};

/// The commands of one stage.
pub(super) struct Job {
    pub(super) name: &'static str,
    pub(super) commands: Vec<Command>,
    pub(super) allowed: Allowed,
}

/// The result of one stage.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) name: &'static str,
    pub(super) totals: Totals,
    pub(super) failures: Failures,
    /// Instructions for rerunning each failed command.
    pub(super) hints: Vec<String>,
    pub(super) skips: Vec<Skip>,
    pub(super) elapsed: Duration,
    pub(super) cpu_time: Duration,
}

impl Job {
    pub(super) fn run(self) -> Outcome {
        let name = self.name;
        let mut outcome = Outcome { name, ..Outcome::default() };
        for command in self.commands {
            let failed = outcome.totals.failed;
            let rerun_command = rerun_command(&command);
            outcome.run_command(command, self.allowed);
            if outcome.totals.failed > failed {
                outcome.hints.push(format!("to reproduce: {rerun_command}"));
            }
        }
        output::line(
            name,
            &format!("== {} failed, {} s", outcome.totals.failed, outcome.elapsed.as_secs()),
            true,
        );
        outcome
    }
}

impl Outcome {
    /// Runs a command, and adds up the results that it reports. A command that fails without reporting a failed test
    /// counts as one failure, and so does each skip that is not allowed.
    fn run_command(&mut self, command: Command, allowed: Allowed) {
        let command_line = command_line(&command);
        let started = Instant::now();
        output::line(self.name, &format!("-- {command_line}"), true);
        let (mut child, pipe) = match start(command) {
            Ok(started) => started,
            Err(error) => return self.fail(&format!("{command_line}: {error}")),
        };
        let totals = self.read(pipe, allowed);
        let cpu_time = read_cpu_time(&child).unwrap_or_default();
        let last_lines = self.failures.end_command();
        if !child.wait().is_ok_and(|status| status.success()) && totals.failed == 0 {
            self.fail(format!("{command_line}\n{last_lines}").trim_end());
        }
        let elapsed = started.elapsed();
        output::line(
            self.name,
            &format!("-- {elapsed:.1?}, CPU time {cpu_time:.1?}, for {command_line}"),
            false,
        );
        self.totals = self.totals.plus(totals);
        self.elapsed += elapsed;
        self.cpu_time += cpu_time;
    }

    /// Reads all output of a command, and returns the command's own totals.
    fn read(&mut self, pipe: PipeReader, allowed: Allowed) -> Totals {
        let mut tally = Tally::default();
        let mut skips = Skips::default();
        let mut named_skips = 0;
        for line in BufReader::new(pipe).split(b'\n').map_while(Result::ok) {
            let text = String::from_utf8_lossy(&line);
            let text = text.trim_end();
            output::line(self.name, text, self.failures.line(text) || is_progress(text));
            tally.line(text);
            if let Some(skip) = skips.line(text) {
                if let Some(violation) = allowed.violation(&skip) {
                    self.fail(&violation);
                }
                self.skips.push(skip);
                named_skips += 1;
            }
        }
        // The runner for etcd's suite is exempt, because it does not print the names of skipped tests. That runner does
        // its own check, and fails on any case that is missing from its lists.
        if self.name != "common" && tally.totals().skipped > named_skips {
            self.fail("a test was skipped, but its name was not printed");
        }
        if tally.selected_no_test() {
            self.fail("the command selected no test");
        }
        tally.totals()
    }

    fn fail(&mut self, message: &str) {
        let text = format!("FAIL {message}");
        output::line(self.name, &text, true);
        self.failures.keep(&text);
        self.totals.failed += 1;
    }
}

/// Whether the line is a progress message from cargo or `compat-tests/run`.
fn is_progress(line: &str) -> bool {
    ["-- ", "   Compiling ", "     Running "].iter().any(|start| line.starts_with(start))
}

/// Returns the CPU time of a command and of the children that it has waited for. Linux keeps this data until `wait` is
/// called.
fn read_cpu_time(child: &Child) -> Option<Duration> {
    let status = std::fs::read_to_string(format!("/proc/{}/stat", child.id())).ok()?;
    // The fields utime, stime, cutime and cstime, in hundredths of a second.
    let fields = status.rsplit_once(") ")?.1.split(' ').skip(11).take(4);
    let ticks: Option<u64> = fields.map(|field| field.parse::<u64>().ok()).sum();
    Some(Duration::from_millis(10 * ticks?))
}

/// Starts a command, with stdout and stderr sent to the same pipe.
fn start(mut command: Command) -> std::io::Result<(Child, PipeReader)> {
    let (output, input) = std::io::pipe()?;
    command.stderr(input.try_clone()?);
    // The reader sees EOF only after `command`, which holds our write ends of the pipe, is dropped.
    let child = command.stdin(Stdio::null()).stdout(input).spawn()?;
    Ok((child, output))
}

/// Returns a shell command line that reruns the command with the same directory and environment variables.
fn rerun_command(command: &Command) -> String {
    let quote = |arg: &OsStr| format!("'{}'", arg.to_string_lossy().replace('\'', r"'\''"));
    let directory =
        command.get_current_dir().map(|path| format!("cd {} &&", quote(path.as_os_str())));
    let variables = command
        .get_envs()
        .filter_map(|(name, value)| Some(format!("{}={}", name.display(), quote(value?))));
    let args = std::iter::once(command.get_program()).chain(command.get_args()).map(quote);
    format!(
        "({})",
        directory.into_iter().chain(variables).chain(args).collect::<Vec<_>>().join(" ")
    )
}

fn command_line(command: &Command) -> String {
    let args = std::iter::once(command.get_program()).chain(command.get_args());
    args.map(|arg| arg.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRICT: Allowed = Allowed { missing_prerequisites: false, missing_extra_builds: true };

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    fn run_command(command: Command) -> Totals {
        Job { name: "compat", commands: vec![command], allowed: STRICT }.run().totals
    }

    #[test]
    fn silent_command_failure_counts_as_one_failure() {
        assert_eq!(run_command(shell("exit 3")), Totals { failed: 1, ..Totals::default() });
    }

    #[test]
    fn failure_shows_last_output_and_rerun_command() {
        let mut command = shell(r#"echo "it's $WORD in $PWD"; exit 3"#);
        command.env("WORD", "a b").current_dir("/");
        let outcome = Job { name: "compat", commands: vec![command], allowed: STRICT }.run();
        assert!(outcome.failures.lines()[0].ends_with("it's a b in /"));
        let rerun =
            shell(outcome.hints[0].strip_prefix("to reproduce: ").unwrap()).output().unwrap();
        assert_eq!((rerun.status.code(), &rerun.stdout[..]), (Some(3), &b"it's a b in /\n"[..]));
    }

    #[test]
    fn failing_command_keeps_its_reported_totals() {
        let command = shell("echo '1 passed, 2 failed, 0 skipped'; exit 1");
        assert_eq!(run_command(command), Totals { passed: 1, failed: 2, skipped: 0 });
    }

    #[test]
    fn skip_counts_as_failure_unless_capability_is_optional() {
        for (output, failed) in [
            ("--- SKIP: TestNew (0.00s)", 1),
            ("0 passed, 0 failed, 1 skipped", 1),
            ("SKIP TestNew: [needs root]\n0 passed, 0 failed, 1 skipped", 1),
            ("SKIP TestNew: [needs $LONG]\n0 passed, 0 failed, 1 skipped", 0),
        ] {
            let totals = run_command(shell(&format!("echo '{output}'")));
            assert_eq!(totals, Totals { passed: 0, failed, skipped: 1 }, "{output}");
        }
    }

    #[test]
    fn command_that_selects_no_test_fails() {
        let cargo = "test result: ok. 0 passed; 0 failed; 0 ignored; 7 filtered out";
        for (output, failed) in [
            (cargo, 1),
            ("ok  \tmodule\t0.1s [no tests to run]", 1),
            ("0 passed, 0 failed", 1),
            (&format!("{cargo}\ntest result: ok. 1 passed; 0 failed"), 0),
            ("Finished", 0),
        ] {
            assert_eq!(run_command(shell(&format!("echo '{output}'"))).failed, failed, "{output}");
        }
    }

    #[test]
    fn stage_continues_after_failure_and_sums_totals() {
        let commands = vec![shell("exit 1"), shell("echo '2 passed, 0 failed'")];
        let outcome = Job { name: "compat", commands, allowed: STRICT }.run();
        assert_eq!(outcome.totals, Totals { passed: 2, failed: 1, skipped: 0 });
    }
}
