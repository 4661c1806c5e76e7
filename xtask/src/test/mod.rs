//! `cargo xtask test [STAGE...]`: every test of the project, by one command.
//!
//! ```text
//! rust    format, clippy and rustdoc with warnings denied, cargo test of the workspace
//! systems cargo check for macOS on arm64, and the message of a build for Windows
//! lint    gofmt, go vet, ruff and mypy, for new files           (xtask/lint)
//! publish the workflow files, deny.toml, the packages of the crates
//! compat  Go and python clients on etched and on real etcd      (compat-tests/run)
//! common  etcd's own black-box suite on etched, also over TLS   (compat-tests/common)
//! crash   kill -9, full disks, damaged files                    (compat-tests/crash)
//! robust  clusters under faults, linearizability of what clients saw, 5 minutes (compat-tests/robust)
//! dist    the wheel and the images, installed and used          (packaging/dist)
//! console the page of `etchedutl console` in Chromium           (compat-tests/console)
//! kube    a real kube-apiserver on both servers, Helm, kubeadm  (compat-tests/kube)
//! ```
//! Two more run only when they are named: `quick`, a part of `rust` and of `compat` without an optimised build, and
//! `macos-amd64`, a check with a Rust that is older than the project's.
//!
//! Stages named on the command line are the only ones that run. Tests of servers mostly wait, so stages run side by
//! side:
//!
//! ```text
//! rust                                compat
//! build    profile `tested`     ──>   crash, robust, dist, lint, publish, systems   ──>   common, console, kube
//! oracles  etcd and Kubernetes
//! ```
//! A stage's totals are read from what its programs print; the last line printed is the sum. A stage goes on after a
//! failure, and so do the others. A skipped test counts as failed, unless `xtask/skips.txt` allows it.

mod failures;
mod lanes;
mod skips;
mod tally;

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use crate::tools;
use lanes::{Job, Outcome};
use tally::Totals;

/// One group of tests: its name on the command line and the commands it runs, in order.
struct Stage {
    name: &'static str,
    lane: Lane,
    needs: &'static [&'static tools::Tool],
    /// Parts of compat-tests whose programs it needs.
    parts: &'static [&'static str],
    commands: fn() -> Vec<Command>,
}

/// Where a stage runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    /// Beside the builds of the programs.
    Sources,
    /// After them. Many of its tests measure time, so its programs get the processors first.
    First,
    /// Beside `First`, with the processor time that this one leaves.
    Second,
    /// After `Second`, with the lowest priority. It needs no server.
    Spare,
    /// After all others. Tests of `common` and `kube` fail if a request takes seconds. Chromium raises its own priority,
    /// so it would delay the tests that measure time.
    Alone,
    /// Like `Sources`, but only if it is named.
    Named,
}

const STAGES: [Stage; 13] = [
    Stage { name: "rust", lane: Lane::Sources, needs: &[], parts: &[], commands: rust },
    Stage {
        name: "quick",
        lane: Lane::Named,
        needs: &[&tools::GO, &tools::PYTHON],
        parts: &[],
        commands: quick,
    },
    Stage { name: "macos-amd64", lane: Lane::Named, needs: &[], parts: &[], commands: macos_amd64 },
    Stage {
        name: "lint",
        lane: Lane::Spare,
        needs: &[&tools::GO, &tools::PYTHON],
        parts: &[],
        commands: || vec![tools::command(".", "python3", &["-B", "xtask/lint"])],
    },
    Stage { name: "publish", lane: Lane::Spare, needs: &[], parts: &[], commands: publish },
    Stage { name: "systems", lane: Lane::Spare, needs: &[], parts: &[], commands: systems },
    Stage {
        name: "compat",
        lane: Lane::First,
        needs: &[&tools::GO, &tools::PYTHON],
        parts: &["api", "clusters"],
        commands: compat,
    },
    Stage {
        name: "common",
        lane: Lane::Alone,
        needs: &[&tools::GO, &tools::PYTHON, &tools::UNSHARE],
        parts: &[],
        commands: common,
    },
    Stage {
        name: "crash",
        lane: Lane::Second,
        needs: &[&tools::GO, &tools::UNSHARE],
        parts: &[],
        commands: crash,
    },
    Stage {
        name: "robust",
        lane: Lane::Second,
        needs: &[&tools::GO, &tools::PYTHON],
        parts: &["robust"],
        commands: robust,
    },
    Stage {
        name: "dist",
        lane: Lane::Second,
        needs: &[&tools::GO, &tools::PYTHON],
        parts: &[],
        commands: dist,
    },
    Stage {
        name: "console",
        lane: Lane::Alone,
        needs: &[&tools::GO, &tools::PYTHON],
        parts: &["clusters"],
        commands: || vec![with_binary(tools::command("compat-tests", "./run", &["console"]))],
    },
    Stage {
        name: "kube",
        lane: Lane::Alone,
        needs: &[&tools::GO, &tools::PYTHON],
        parts: &["kube-apiserver"],
        commands: kube,
    },
];

fn rust() -> Vec<Command> {
    let mut doc = tools::cargo(&["doc", "--workspace", "--no-deps"]);
    // Private items have pages too, so links to them work.
    doc.args(["--document-private-items", "--keep-going"]);
    doc.env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private_intra_doc_links");
    let mut commands = vec![
        tools::cargo(&["fmt", "--all", "--check"]),
        tools::cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]),
        doc,
    ];
    // The feature adds the tests of the generated sources. They need a compiler that other builds do without.
    let mut tests =
        tools::cargo(&["test", "--workspace", "--no-fail-fast", "--features", "xtask/codegen"]);
    for (variable, shell) in [("ZSH_BIN", tools::ZSH), ("FISH_BIN", tools::FISH)] {
        if let Some(installation) = shell.installation() {
            commands.extend(installation);
            tests.env(variable, shell.program());
        }
    }
    commands.push(tests);
    commands
}

/// The unit tests, among them those of `tidy`. One test of the programs is named too, so that the same build makes them.
/// Then the main calls of the API, on etcd and on that build.
fn quick() -> Vec<Command> {
    let tests = ["test", "--workspace", "--no-fail-fast", "--lib", "--test=command_line"];
    let mut compare = tools::command("compat-tests", "./run", &["core", "--server"]);
    compare.arg(debug_server());
    vec![tools::cargo(&["fmt", "--all", "--check"]), tools::cargo(&tests), compare]
}

fn debug_server() -> PathBuf {
    tools::target().join("debug").join("etched")
}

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

fn systems() -> Vec<Command> {
    let rust = tools::RUST_FOR_OTHER_SYSTEMS;
    let Some(mut commands) = rust.installation() else { return rust.run(&[]) };
    // The crate with the message. The C libraries of other crates need a compiler for Windows.
    let windows = check_for(&rust, "etched-proto", "x86_64-pc-windows-msvc");
    commands.push(check_for(&rust, "etched", "aarch64-apple-darwin"));
    commands.push(through(&["sh", "xtask/src/test/windows.sh"], &windows));
    commands
}

fn macos_amd64() -> Vec<Command> {
    let rust = tools::RUST_FOR_MACOS_AMD64;
    let Some(mut commands) = rust.installation() else { return rust.run(&[]) };
    let mut check = check_for(&rust, "etched", "x86_64-apple-darwin");
    check.arg("--ignore-rust-version");
    commands.push(check);
    commands
}

/// A check links nothing. So it needs no C compiler for the other system, and `true` takes the place of one in the build
/// scripts. It has its own folder, so that it does not lock that of the tests that run at the same time.
fn check_for(rust: &tools::Conda, package: &str, target: &str) -> Command {
    let mut check = tools::command(".", &rust.program().to_string_lossy(), &["check", "--locked"]);
    check.args(["--package", package, "--message-format=short", "--target", target]);
    let built = std::env::var_os("CARGO_BUILD_BUILD_DIR").map_or_else(tools::target, PathBuf::from);
    check.env("CARGO_TARGET_DIR", tools::target().join("systems"));
    check.env("CARGO_BUILD_BUILD_DIR", built.join("systems"));
    check.env("RUSTC", rust.program().with_file_name("rustc"));
    let target = target.replace('-', "_");
    check.env(format!("CC_{target}"), "true").env(format!("AR_{target}"), "true");
    check
}

/// The advisories are left out: their database is not in a package registry, and it changes without a commit.
fn publish() -> Vec<Command> {
    let deny = ["--log-level=error", "--locked", "check", "bans", "licenses", "sources"];
    let package =
        ["package", "--workspace", "--no-verify", "--allow-dirty", "--offline", "--quiet"];
    // actionlint would run these two only where they are installed.
    let mut commands = tools::ACTIONLINT.run(&["-shellcheck=", "-pyflakes="]);
    commands.extend(tools::CARGO_DENY.run(&deny));
    commands.push(tools::cargo(&package));
    commands
}

fn kube() -> Vec<Command> {
    let mut tests = with_binary(tools::command("compat-tests", "./run", &["kube-apiserver"]));
    let Some(mut commands) = tools::KUBEADM.installation() else { return vec![tests] };
    tests.env("KUBEADM_BIN", tools::KUBEADM.program());
    commands.push(tests);
    commands
}

fn compat() -> Vec<Command> {
    vec![
        go_test("compat-tests/descriptors", "./..."),
        go_test("compat-tests", "./load"),
        with_binary(tools::command("compat-tests", "./run", &[])),
    ]
}

fn common() -> Vec<Command> {
    let kinds: [&[&str]; 2] = [&["run.py"], &["run.py", "--tls", "TLS"]];
    let suite = |arguments| tools::command("compat-tests/common", "python3", arguments);
    kinds.map(|arguments| with_binary(suite(arguments))).into()
}

/// Go tests that need no server; `-v` prints each test, to be counted.
fn go_test(folder: &str, packages: &str) -> Command {
    tools::command(folder, "go", &["test", "-v", packages])
}

fn crash() -> Vec<Command> {
    let program = tools::target().join("compat").join("crash");
    let checker = go_test("compat-tests", "./crash");
    let build = tools::go_build("./crash", &program);
    vec![checker, build, with_binary(Command::new(program))]
}

fn robust() -> Vec<Command> {
    let rounds = tools::command("compat-tests", "./run", &["robust"]);
    let packages = ["./disks", "./robust"].map(|package| go_test("compat-tests", package));
    packages.into_iter().chain([with_binary(rounds)]).collect()
}

/// The ways to install that are made and tried in seconds; `cargo xtask dist --check` tries all of them. Then the
/// ways to start a server in a test: the fixture for pytest, from the wheel and from its source, and the package for Go.
fn dist() -> Vec<Command> {
    let mut quick = crate::dist::program();
    quick
        .args(["wheel", "image", "drop-in", "--check", "--programs"])
        .arg(server().with_file_name(""));
    let fixture = tools::command(".", "python3", &["packaging/python/check.py"]);
    let source = tools::command(".", "python3", &["packaging/python/check.py", "--source"]);
    let package = tools::command("packaging/go/etched", "go", &["test", "-v", "-count=1", "./..."]);
    vec![quick, fixture, with_binary(source), with_binary(package)]
}

/// The server under test: `ETCHED_BIN`, or what the profile `tested` makes.
fn server() -> PathBuf {
    let built = || tools::target().join("tested").join("etched");
    std::env::var_os("ETCHED_BIN").map_or_else(built, PathBuf::from)
}

/// Tells a program of compat-tests which server is under test.
fn with_binary(mut command: Command) -> Command {
    command.env("ETCHED_BIN", server());
    command
}

/// Runs the stages named, or all of them.
pub(crate) fn run(names: &[String]) -> Result<(), String> {
    let unknown = names.iter().find(|name| STAGES.iter().all(|stage| stage.name != **name));
    if let Some(name) = unknown {
        let known = STAGES.map(|stage| stage.name).join(", ");
        return Err(format!("no stage is called {name:?}; there are {known}"));
    }
    let chosen: Vec<&Stage> = STAGES
        .iter()
        .filter(|stage| match names {
            [] => stage.lane != Lane::Named,
            names => names.iter().any(|name| name == stage.name),
        })
        .collect();
    for stage in &chosen {
        tools::require(stage.needs)?;
    }
    let began = Instant::now();
    let mut outcomes = lanes::run(builds(&chosen));
    let mut second = jobs(&chosen, Lane::Second);
    second.extend(jobs(&chosen, Lane::Spare));
    outcomes.extend(lanes::run(vec![jobs(&chosen, Lane::First), second]));
    outcomes.extend(lanes::run(vec![jobs(&chosen, Lane::Alone)]));
    let sum = outcomes.iter().fold(Totals::default(), |sum, outcome| sum.plus(outcome.totals));
    for outcome in outcomes.iter().filter(|outcome| outcome.totals.failed > 0) {
        println!("\n== failures in {}", outcome.name);
        outcome.failures.lines().iter().for_each(|line| println!("{line}"));
    }
    println!("\n{:8} {:>8} {:>8} {:>8} {:>10}", "stage", "passed", "failed", "skipped", "time");
    for Outcome { name, totals: Totals { passed, failed, skipped }, spent, .. } in &outcomes {
        println!("{name:8} {passed:>8} {failed:>8} {skipped:>8} {:>8.1} s", spent.as_secs_f64());
    }
    println!("all of it in {:.1} s", began.elapsed().as_secs_f64());
    println!("{} passed, {} failed, {} skipped", sum.passed, sum.failed, sum.skipped);
    if sum.failed == 0 { Ok(()) } else { Err("tests failed".to_owned()) }
}

/// What runs first: the tests that need no server, and all programs that the others need.
fn builds(chosen: &[&Stage]) -> Vec<Vec<Job>> {
    let mut lanes = vec![jobs(chosen, Lane::Sources), jobs(chosen, Lane::Named)];
    let server_is_needed =
        chosen.iter().any(|stage| matches!(stage.lane, Lane::First | Lane::Second | Lane::Alone));
    if server_is_needed && std::env::var_os("ETCHED_BIN").is_none() {
        let build = tools::cargo(&["build", "--profile=tested", "--package=etched"]);
        lanes.push(vec![Job { name: "build", commands: vec![build] }]);
    }
    let parts: Vec<&str> = chosen.iter().flat_map(|stage| stage.parts).copied().collect();
    if !parts.is_empty() {
        let arguments = [&["--build"], parts.as_slice()].concat();
        let oracles = tools::command("compat-tests", "./run", &arguments);
        lanes.push(vec![Job { name: "oracles", commands: vec![oracles] }]);
    }
    lanes
}

/// The chosen stages of a lane.
fn jobs(chosen: &[&Stage], lane: Lane) -> Vec<Job> {
    let stages = chosen.iter().filter(|stage| stage.lane == lane);
    let commands = |stage: &Stage| {
        let commands = (stage.commands)();
        let nice =
            |by| commands.iter().map(|command| through(&["nice", "-n", by], command)).collect();
        match lane {
            Lane::Second => nice("10"),
            Lane::Spare => nice("19"),
            _ => commands,
        }
    };
    stages.map(|stage| Job { name: stage.name, commands: commands(stage) }).collect()
}

/// The same command as the last arguments of another one.
fn through(outer: &[&str], command: &Command) -> Command {
    let mut whole = Command::new(outer[0]);
    whole.args(&outer[1..]);
    whole.arg(command.get_program()).args(command.get_args());
    whole.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    if let Some(folder) = command.get_current_dir() {
        whole.current_dir(folder);
    }
    whole
}
