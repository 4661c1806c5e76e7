//! `cargo xtask fuzz [--minutes N] [TARGET...]`: runs coverage-guided fuzzing of the decoders with libFuzzer.
//!
//! ```text
//! cargo xtask fuzz                        each target for a minute
//! cargo xtask fuzz --minutes 30 segments  those whose name begins with `fuzzed_segments`, half an hour each
//! ```
//! A target is any test whose name begins with `fuzzed_`; `crates/development/fuzz` drives it. Overflows and debug
//! assertions count as failures. A failing input is saved under `target/fuzz`. After fixing the bug, move the input to
//! the crate's `corpus` directory. Each target's input count and coverage are recorded in `docs/fuzz.tsv`. Only the
//! crates that contain the selected targets are built.

mod coverage;
mod record;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use serde_json::Value;

use crate::tools;
use record::Row;

/// The name prefix of fuzz targets.
const PREFIX: &str = "fuzzed_";

/// A fuzz target, which is a single test.
struct Target {
    program: PathBuf,
    /// The directory of the crate that contains the test.
    directory: PathBuf,
    /// The test's name, including its module path.
    test: String,
}

/// Runs the targets.
pub(crate) fn run(arguments: &[String]) -> Result<(), String> {
    let Plan { minutes, filters } = plan(arguments)?;
    let packages = packages(&files(&filters)?);
    let llvm = llvm()?;
    let mut targets = Vec::new();
    for (program, directory) in build(&packages, &llvm)? {
        let listed = output(Command::new(&program).arg("--list").args(&filters))?;
        let tests = listed.lines().filter_map(|line| line.strip_suffix(": test"));
        let target = |test: &str| Target {
            program: program.clone(),
            directory: directory.clone(),
            test: test.to_owned(),
        };
        targets.extend(tests.map(target));
    }
    if targets.is_empty() {
        return Err("the test binaries contain none of these targets".to_owned());
    }
    let queue = Mutex::new(targets);
    let failures = Mutex::new(Vec::new());
    let next = || queue.lock().expect("the lock is not poisoned").pop();
    std::thread::scope(|threads| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            threads.spawn(|| {
                while let Some(target) = next() {
                    let row = target.fuzz(minutes, &llvm);
                    // Only one thread writes the record at a time.
                    let mut failures = failures.lock().expect("the lock is not poisoned");
                    failures.extend(row.and_then(record::add).err());
                }
            });
        }
    });
    let failures = failures.into_inner().expect("the lock is not poisoned");
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Returns the directory of the LLVM version that the compiler uses. Other versions cannot read its coverage counters.
fn llvm() -> Result<PathBuf, String> {
    let version_info = output(&mut tools::command(".", "rustc", &["-vV"]))?;
    let version = version_info.lines().find_map(|line| line.strip_prefix("LLVM version: "));
    let version = version
        .and_then(|all| all.split('.').next())
        .ok_or("`rustc -vV` printed no LLVM version")?;
    let directory = std::env::var_os("LLVM");
    let directory =
        directory.map_or_else(|| format!("/usr/lib/llvm-{version}").into(), PathBuf::from);
    match ["lib/libFuzzer.a", "bin/llvm-cov"].iter().find(|file| !directory.join(file).exists()) {
        None => Ok(directory),
        Some(file) => Err(format!(
            "{} is missing (Debian: llvm-{version}, libfuzzer-{version}-dev); set the LLVM variable to use another directory",
            directory.join(file).display()
        )),
    }
}

/// Returns the files that contain the targets, one per line.
fn files(filters: &[String]) -> Result<String, String> {
    let search = |filter: &String| {
        let args = ["grep", "--untracked", "-lF", &format!("fn {filter}"), "crates"];
        let found = output(&mut tools::command(".", "git", &args));
        found.map_err(|error| format!("no fuzz target starts with {filter} ({error})"))
    };
    filters.iter().map(search).collect()
}

/// Returns the cargo arguments that build the tests in these files.
fn packages(files: &str) -> BTreeSet<String> {
    let mut arguments = BTreeSet::new();
    for file in files.lines() {
        let directories = file.split('/').take_while(|part| !["src", "tests"].contains(part));
        let name = directories.last().unwrap_or_default();
        arguments.insert(format!("--package=etched-{name}").replace("etched-etched", "etched"));
        let tests = if file.ends_with("/tests/fuzz.rs") { "--test=fuzz" } else { "--lib" };
        arguments.insert(tests.to_owned());
    }
    arguments
}

/// Builds the tests, and returns each test binary with its crate's directory.
fn build(packages: &BTreeSet<String>, llvm: &Path) -> Result<Vec<(PathBuf, PathBuf)>, String> {
    let mut cargo = tools::cargo(&["test", "--profile", "sim", "--no-run"]);
    cargo.args(packages).arg("--message-format=json-render-diagnostics");
    cargo.env("RUSTC_WORKSPACE_WRAPPER", crate::root().join("xtask/src/fuzz/rustc.sh"));
    cargo.env("LLVM", llvm).env("CARGO_INCREMENTAL", "0");
    let program = |line: &str| {
        let built: Value = serde_json::from_str(line).ok()?;
        let directory = Path::new(built["manifest_path"].as_str()?).parent()?;
        let program = built["executable"].as_str().filter(|_| built["profile"]["test"] == true)?;
        Some((program.into(), directory.into()))
    };
    Ok(output(&mut cargo)?.lines().filter_map(program).collect())
}

impl Target {
    fn fuzz(&self, minutes: u64, llvm: &Path) -> Result<Row, String> {
        let crate_name = self.directory.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("{crate_name}/{}", self.test.rsplit(PREFIX).next().unwrap_or_default());
        let directory = tools::target().join("fuzz").join(&name);
        let mut test = Command::new(&self.program);
        test.args(["--exact", "--nocapture", &self.test]).current_dir(&self.directory);
        test.env("ETCHED_FUZZ_FOLDER", &directory)
            .env("LLVM_PROFILE_FILE", directory.join("counters"));
        test.env("ETCHED_FUZZ_SECONDS", (minutes * 60).to_string());
        let result = test.output().map_err(|error| format!("{name}: {error}"))?;
        let log = String::from_utf8_lossy(&[result.stdout, result.stderr].concat()).into_owned();
        let inputs = inputs(&log).filter(|_| result.status.success());
        let inputs = inputs.ok_or_else(|| format!("{name} failed:\n{log}"))?;
        Ok(Row { name, inputs, coverage: coverage::measure(&self.program, &directory, llvm)? })
    }
}

/// Parses the number of executed inputs from libFuzzer's final statistics.
fn inputs(log: &str) -> Option<u64> {
    let mut lines = log.lines();
    lines.find_map(|line| line.strip_prefix("stat::number_of_executed_units:"))?.trim().parse().ok()
}

/// Runs a command, and returns its standard output.
fn output(command: &mut Command) -> Result<String, String> {
    // Otherwise each instrumented binary leaves a profile in its working directory.
    command.env("LLVM_PROFILE_FILE", tools::target().join("fuzz/unused-counters"));
    let result = command.stderr(Stdio::inherit()).output();
    match result.map_err(|error| format!("{command:?}: {error}"))? {
        result if result.status.success() => {
            Ok(String::from_utf8_lossy(&result.stdout).into_owned())
        }
        result => Err(format!("{:?}: {}", command.get_program(), result.status)),
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Plan {
    minutes: u64,
    /// The name filters for the test harness.
    filters: Vec<String>,
}

fn plan(arguments: &[String]) -> Result<Plan, String> {
    let mut plan = Plan { minutes: 1, filters: Vec::new() };
    let mut args = arguments.iter();
    while let Some(arg) = args.next() {
        if arg == "--minutes" {
            let number =
                args.next().and_then(|text| text.parse().ok()).filter(|number| *number > 0);
            plan.minutes = number.ok_or("--minutes requires a positive number")?;
        } else if arg.starts_with('-') {
            return Err("usage: cargo xtask fuzz [--minutes N] [TARGET...]".to_owned());
        } else {
            plan.filters.push(format!("{PREFIX}{}", arg.trim_start_matches(PREFIX)));
        }
    }
    if plan.filters.is_empty() {
        plan.filters.push(PREFIX.to_owned());
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str]) -> Result<(u64, String), String> {
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        plan(&args).map(|plan| (plan.minutes, plan.filters.join(" ")))
    }

    #[test]
    fn arguments_accept_only_minutes_and_targets() {
        assert_eq!(parse(&[]), Ok((1, "fuzzed_".to_owned())));
        assert_eq!(parse(&["json", "--minutes", "5"]), Ok((5, "fuzzed_json".to_owned())));
        assert_eq!(parse(&["fuzzed_json"]), Ok((1, "fuzzed_json".to_owned())));
        assert_eq!(parse(&["json", "heads"]), Ok((1, "fuzzed_json fuzzed_heads".to_owned())));
        for invalid in [&["--minutes"][..], &["--minutes", "0"], &["--hours", "1"]] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn only_packages_with_fuzz_targets_are_built() {
        let built = |files| Vec::from_iter(packages(files)).join(" ");
        assert_eq!(
            built("crates/etched/src/a.rs\ncrates/etched/src/b.rs\n"),
            "--lib --package=etched"
        );
        assert_eq!(built("crates/files/bolt/tests/fuzz.rs\n"), "--package=etched-bolt --test=fuzz");
    }

    #[test]
    fn input_count_is_none_without_libfuzzer_stats() {
        assert_eq!(inputs("running 1 test\nstat::number_of_executed_units: 512\n"), Some(512));
        assert_eq!(inputs("running 1 test\ntest result: ok\n"), None);
    }
}
