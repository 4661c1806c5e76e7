//! Defines the stages of `cargo xtask test`, each with its commands and the set that it belongs to.

use std::path::PathBuf;
use std::process::Command;

use crate::tools::{self, wrap};

/// The commit of the last release, from which a cluster can be upgraded member by member.
const LAST_RELEASE: &str = "a3950096565c";

/// The packages that the server does not need. The default set does not compile them or their libraries.
const TOOL_PACKAGES: [&str; 8] = [
    "etchedutl",
    "etched-activity",
    "etched-backup",
    "etched-console",
    "etched-keys",
    "etched-recover",
    "etched-status",
    "xtask",
];

/// The options for the `robust` suite in the gate.
const GATE_ROBUST_OPTIONS: [&str; 4] = ["--seed=1", "--rounds=30", "--minutes=60", "robust"];

/// The suites that [`preparations`] builds. One that is missing here is built when it runs.
const GATE_SUITES: &str =
    "core etcd3 api ctl peer examples aetcd clusters proxies faults kube-apiserver console robust";

/// A group of tests. A stage that is split between two sets has two rows with the same name.
pub(super) struct Stage {
    pub(super) name: &'static str,
    pub(super) set: Set,
    pub(super) build: Build,
    pub(super) commands: fn() -> Vec<Command>,
}

/// The smallest set that contains a stage. Each set includes the preceding sets.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Set {
    /// `cargo xtask test`
    Default,
    /// `.ci/run`
    Gate,
    /// `.ci/run all`
    All,
    /// The stage runs only if it is named.
    Named,
}

/// The binaries that a stage tests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Build {
    /// The stage does not start any of our binaries.
    Nothing,
    /// The unoptimised `etched`.
    Server,
    /// The unoptimised `etched` and `etchedutl`.
    Debug,
    /// The release build of both.
    Release,
}

pub(super) const STAGES: &[Stage] = &[
    stage("rust", Set::Default, Build::Nothing, server_rust),
    stage("compat", Set::Default, Build::Server, || vec![suites(&["core", "etcd3"])]),
    stage("rust", Set::Gate, Build::Nothing, other_rust),
    stage("compat", Set::Gate, Build::Debug, || joined(&[compat, applications])),
    stage("crash", Set::Gate, Build::Debug, || crash(1)),
    stage("robust", Set::Gate, Build::Debug, robust),
    stage("lint", Set::Gate, Build::Nothing, || joined(&[lint, site, publish])),
    stage("long", Set::All, Build::Release, long),
    stage("common", Set::All, Build::Release, common),
    stage("versions", Set::All, Build::Release, versions),
    stage("upgrades", Set::All, Build::Release, upgrades),
    stage("platforms", Set::All, Build::Release, || joined(&[dist, systems, macos_amd64])),
    stage("search", Set::Named, Build::Debug, search),
    stage("kube-suites", Set::Named, Build::Release, kube_suites),
    stage("machine", Set::Named, Build::Release, machine),
];

const fn stage(
    name: &'static str,
    set: Set,
    build: Build,
    commands: fn() -> Vec<Command>,
) -> Stage {
    Stage { name, set, build, commands }
}

fn joined(parts: &[fn() -> Vec<Command>]) -> Vec<Command> {
    parts.iter().flat_map(|part| part()).collect()
}

impl Build {
    /// Returns the command that builds the binaries. With `--examples`, cargo enables the same features as for the
    /// tests, so both share one build.
    pub(super) fn command(self) -> Option<Command> {
        let options: &[&str] = match self {
            Self::Nothing => return None,
            Self::Server => &["--no-default-features", "--bins", "--examples"],
            Self::Debug => &["--bins", "--examples"],
            Self::Release => &["--release"],
        };
        let mut build = tools::cargo(&["build", "--locked", "--package=etched"]);
        build.args(options);
        Some(build)
    }

    /// The path of the server: `ETCHED_BIN`, or the result of [`Self::command`].
    pub(super) fn server(self) -> PathBuf {
        let profile = if self == Self::Release { "release" } else { "debug" };
        let built = || tools::target().join(profile).join("etched");
        std::env::var_os("ETCHED_BIN").map_or_else(built, PathBuf::from)
    }
}

/// Returns the commands of the CI gate that start our binaries, for `cargo xtask bugs`.
pub(crate) fn gate_commands() -> Vec<Command> {
    let with_programs = |stage: &&Stage| stage.set <= Set::Gate && stage.build != Build::Nothing;
    STAGES.iter().filter(with_programs).flat_map(|stage| (stage.commands)()).collect()
}

/// Returns the commands that build and install what the gate needs, as two lists that can run at the same time.
pub(super) fn preparations() -> [Vec<Command>; 2] {
    let is_build = |command: &Command| command.get_args().any(|argument| argument == "--no-run");
    let tests = joined(&[server_rust, other_rust]).into_iter().filter(is_build);
    let programs = [Build::Server, Build::Debug].into_iter().filter_map(Build::command);
    // With this pattern, `faults` builds no applications. They need npm, which may not be installed yet.
    let mut others = vec![suites(&["--build", "--only=TestHolding"])];
    others[0].args(GATE_SUITES.split(' '));
    let packages = [
        tools::ZSH,
        tools::FISH,
        tools::MDBOOK,
        tools::LYCHEE,
        tools::ACTIONLINT,
        tools::CARGO_DENY,
    ];
    others.extend(packages.iter().filter_map(tools::Conda::installation).flatten());
    [tests.chain(programs).collect(), others]
}

fn cargo_test(arguments: &[&str]) -> Command {
    let mut test = tools::cargo(&["test", "--locked", "--no-fail-fast"]);
    test.args(arguments);
    test
}

/// The unit tests of the server's crates, and a few seeds of the simulation.
fn server_rust() -> Vec<Command> {
    let without_tools = |arguments: &[&str]| {
        let mut tests = cargo_test(&["--workspace", "--no-default-features"]);
        tests.args(TOOL_PACKAGES.map(|package| format!("--exclude={package}"))).args(arguments);
        tests
    };
    let build = without_tools(&["--lib", "--test=whole_members", "--no-run"]);
    let mut simulation = without_tools(&["--test=whole_members", "simulated_members_stay_equal"]);
    simulation.env("ETCHED_SIM_SEEDS", "4");
    vec![build, without_tools(&["--lib"]), simulation]
}

/// The unit tests of the tools, and the integration tests and documentation tests of all crates.
fn other_rust() -> Vec<Command> {
    // The `codegen` feature enables the tests for the generated sources.
    let workspace = ["--workspace", "--features=xtask/codegen"];
    let mut commands = vec![cargo_test(&[&workspace[..], &["--no-run"]].concat())];
    let mut unit = cargo_test(&["--lib", "--features=xtask/codegen"]);
    unit.args(TOOL_PACKAGES.map(|package| format!("--package={package}")));
    let mut integration = cargo_test(&[&workspace[..], &["--test=*"]].concat());
    for (variable, shell) in [("ZSH_BIN", tools::ZSH), ("FISH_BIN", tools::FISH)] {
        if let Some(installation) = shell.installation() {
            commands.extend(installation);
            integration.env(variable, shell.program());
        }
    }
    commands.extend([unit, integration, cargo_test(&[&workspace[..], &["--doc"]].concat())]);
    commands
}

fn lint() -> Vec<Command> {
    let mut doc = tools::cargo(&["doc", "--workspace", "--no-deps"]);
    // Document private items too, so that links to them resolve.
    doc.args(["--document-private-items", "--keep-going"]);
    doc.env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private_intra_doc_links");
    doc.env("RUSTDOC", crate::root().join("xtask/src/test/rustdoc.sh"));
    let mut clippy = tools::cargo(&["clippy", "--workspace", "--all-targets", "--keep-going"]);
    clippy.args(["--", "-D", "warnings"]);
    let go_and_python = tools::command(".", "python3", &["-B", "xtask/lint"]);
    let bugs = crate::bugs::program(&["--check".to_owned()], &gate_commands());
    vec![tools::cargo(&["fmt", "--all", "--check"]), clippy, doc, go_and_python, bugs]
}

fn site() -> Vec<Command> {
    crate::site::commands().unwrap_or_else(|| vec![tools::skip("site", "micromamba")])
}

fn systems() -> Vec<Command> {
    let rust = tools::RUST_FOR_OTHER_SYSTEMS;
    let Some(mut commands) = rust.installation() else { return rust.run(&[]) };
    // For Windows, check only the crate that emits the compile error for that platform. Other crates have C
    // dependencies that need a Windows compiler.
    let windows = check_for(&rust, "etched-proto", "x86_64-pc-windows-msvc");
    commands.push(check_for(&rust, "etched", "aarch64-apple-darwin"));
    commands.push(wrap(&["sh", "xtask/src/test/windows.sh"], &windows));
    commands
}

fn macos_amd64() -> Vec<Command> {
    let rust = tools::RUST_FOR_MACOS_AMD64;
    let Some(mut commands) = rust.installation() else { return rust.run(&[]) };
    let mut check = check_for(&rust, "etched", "x86_64-apple-darwin");
    // Allow unstable features, because the code needs four that became stable only in the next Rust release.
    check.env("RUSTC_BOOTSTRAP", "1");
    check.env(
        "RUSTFLAGS",
        "-Zcrate-attr=feature(atomic_try_update,cfg_select,if_let_guard,ptr_as_ref_unchecked)",
    );
    commands.push(check);
    commands
}

/// Builds a `cargo check` command for another platform. A check does not link, so no C cross-compiler is needed, and
/// build scripts are given the `true` command as their compiler. The check uses its own build directory, so that it
/// does not lock the directory of tests that run concurrently.
fn check_for(rust: &tools::Conda, package: &str, target: &str) -> Command {
    let mut check = tools::command(".", &rust.program().to_string_lossy(), &["check", "--locked"]);
    check.args(["--package", package, "--message-format=short", "--target", target]);
    check.arg("--ignore-rust-version");
    let built = std::env::var_os("CARGO_BUILD_BUILD_DIR").map_or_else(tools::target, PathBuf::from);
    check.env("CARGO_TARGET_DIR", tools::target().join("systems"));
    check.env("CARGO_BUILD_BUILD_DIR", built.join("systems"));
    check.env("RUSTC", rust.program().with_file_name("rustc"));
    let target = target.replace('-', "_");
    check.envs(["CC", "CXX", "AR"].map(|tool| (format!("{tool}_{target}"), "true")));
    check
}

/// Security advisories are not checked, because their database is not in a package registry and changes independently
/// of our commits.
fn publish() -> Vec<Command> {
    let deny = ["--log-level=error", "--locked", "check", "bans", "licenses", "sources"];
    let package =
        ["package", "--workspace", "--no-verify", "--allow-dirty", "--offline", "--quiet"];
    // Disable shellcheck and pyflakes, which actionlint would run only on machines where they are installed.
    let mut commands = tools::ACTIONLINT.run(&["-shellcheck=", "-pyflakes="]);
    commands.extend(tools::CARGO_DENY.run(&deny));
    commands.push(tools::cargo(&package));
    commands
}

/// Builds a `compat-tests/run` command with the given suites and options.
pub(super) fn suites(arguments: &[&str]) -> Command {
    tools::command("compat-tests", "./run", arguments)
}

/// Tests Go packages that need only our own binaries. `-v` prints each test, so that the tests can be counted.
pub(super) fn go_test(directory: &str, packages: &[&str]) -> Command {
    let mut test = tools::command(directory, "go", &["test", "-v", "-count=1", "-p=1"]);
    test.args(packages);
    test
}

fn in_namespaces(name: &str, commands: Vec<Command>) -> Vec<Command> {
    if tools::has_namespaces() { commands } else { vec![tools::skip(name, "namespaces")] }
}

fn compat() -> Vec<Command> {
    vec![
        suites(&["api", "ctl", "peer", "examples", "aetcd"]),
        suites(&["--timed=skip", "clusters", "proxies"]),
        go_test("compat-tests/descriptors", &["./..."]),
        go_test("compat-tests", &["./support/disks", "./support/relay", "./bench/load"]),
    ]
}

/// The suites that need the release build or much time.
fn long() -> Vec<Command> {
    let timed = suites(&["--timed=only", "clusters", "proxies"]);
    vec![timed, suites(&["operator"]), suites(&["faults"]), suites(&["clients"])]
}

fn common() -> Vec<Command> {
    let suite = |arguments: &[&str]| tools::command("compat-tests", "python3", arguments);
    let run = "long/common/run.py";
    in_namespaces("etcd's suite", vec![suite(&[run]), suite(&[run, "--tls=TLS"])])
}

fn crash(seed: u64) -> Vec<Command> {
    let crashes =
        tools::command("compat-tests", "go", &["run", "./crash", &format!("-seed={seed}")]);
    in_namespaces("crashes", vec![crashes, go_test("compat-tests", &["./crash"])])
}

fn robust() -> Vec<Command> {
    vec![suites(&GATE_ROBUST_OPTIONS), go_test("compat-tests", &["./robust", "./robust/promises"])]
}

/// Other programs on top of the server. Of the fault scenarios, this has the few whose clients need no compiler.
fn applications() -> Vec<Command> {
    vec![
        suites(&["--only=ScriptsKeep|TestHolding", "faults"]),
        suites(&["kube-apiserver"]),
        suites(&["console"]),
        tools::command(".", "python3", &["packaging/python/check.py", "--source"]),
        go_test("packaging/go/etched", &["./..."]),
    ]
}

/// The tests with etcd 3.8, the long tests with etcd 3.5, and the newest Kubernetes.
fn versions() -> Vec<Command> {
    let newest = suites(&["--newest-etcd", "--only=Etcd38|NewerEtcd", "ctl", "clusters"]);
    let mut migrations =
        suites(&["--only=Etcd35|MoveFromBitnami", "--rounds=8", "kube-apiserver", "operator"]);
    migrations.env("ETCHED_LONG_MOVES", "1");
    let mut faults = suites(&["--seed=1", "--rounds=25", "--minutes=60", "robust"]);
    faults.env("ETCHED_BESIDE_35", "1");
    vec![newest, migrations, faults, suites(&["kube"])]
}

fn upgrades() -> Vec<Command> {
    let directory = tools::target().join("releases");
    let script = ["xtask/src/test/release.sh", LAST_RELEASE, &directory.to_string_lossy()];
    // Set the variable through `env`, so that the printed command shows the release.
    let old = format!("ETCHED_OLD_BIN={}", directory.join(LAST_RELEASE).join("etched").display());
    let tests = suites(&["--only=AnEarlierRelease", "clusters"]);
    vec![tools::command(".", "sh", &script), wrap(&["env", &old], &tests)]
}

/// Checks the wheel, its pytest fixture and the images. `cargo xtask dist --check` covers every installation method.
fn dist() -> Vec<Command> {
    let mut files = crate::dist::program();
    files.args(["wheel", "image", "drop-in", "--check", "--programs"]);
    files.arg(Build::Release.server().with_file_name(""));
    let fixture = tools::command(".", "python3", &["packaging/python/check.py"]);
    // The fixture must find the server in the wheel.
    vec![files, wrap(&["env", "--unset=ETCHED_BIN"], &fixture)]
}

fn kube_suites() -> Vec<Command> {
    let run = tools::command("compat-tests", "python3", &["long/kube-suites/run.py"]);
    in_namespaces("Kubernetes' suites", vec![run])
}

/// Tests the Debian package, power failures and a kubelet in an emulated machine.
fn machine() -> Vec<Command> {
    vec![tools::command(".", "python3", &["-B", "xtask/machine"])]
}

/// Runs the randomised tests with seeds derived from the current time. The printed commands include the seeds.
fn search() -> Vec<Command> {
    let seed = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let seeds = ["ETCHED_SEED", "PROPTEST_RNG_SEED"].map(|name| format!("{name}={seed}"));
    let seeded = ["env", "ETCHED_FUZZ_SECONDS=10", "ETCHED_TEST_ALL=1", &seeds[0], &seeds[1]];
    let clusters = vec![suites(&["--rounds=12", "operator"]), suites(&["--minutes=15", "robust"])];
    let tests = [server_rust(), other_rust(), compat(), crash(seed), clusters];
    let mut commands = vec![tools::cargo(&["xtask", "sim", "--minutes", "5"])];
    commands.extend(tests.iter().flatten().map(|command| wrap(&seeded, command)));
    commands
}
