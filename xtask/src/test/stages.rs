//! The stages of `cargo xtask test`: what each one builds, and what it runs. CONTRIBUTING.md describes them for users.

use std::path::PathBuf;
use std::process::Command;

use crate::tools::{self, through};

/// The commits that were released, and the tests that upgrade from each one. The first two have no repairs.
const RELEASES: [(&str, &str); 4] = [
    ("ba3c630719ff", "EarlierReleaseApplies"),
    ("427ba12cdcc9", "EarlierReleaseApplies"),
    ("8e1ac7e87051", "EarlierRelease"),
    ("1b6d0cf27232", "EarlierRelease"),
];

/// With the same packages and features, cargo's commands share one build. The feature adds the tests of generated sources.
const WORKSPACE: [&str; 2] = ["--workspace", "--features=xtask/codegen"];

/// Filters for the long Rust tests that have a simulated disk and no real deadline.
const SIMULATIONS: [&str; 3] = ["simulated_", "a_crash_at_any_step", "members_on_small_volumes"];
/// Filters for the Rust tests that are about real time.
const TIMED: [&str; 6] = [
    "logging::writer::",
    "stall_tests::",
    "stop_tests::",
    "a_member_stops_at_once",
    "members_that_have_stopped_leave_nothing",
    "a_cluster_in_one_process",
];

/// One group of tests.
pub(super) struct Stage {
    pub(super) name: &'static str,
    pub(super) set: Set,
    pub(super) lane: Lane,
    pub(super) plan: fn() -> Plan,
}

/// The commands of a stage, in order.
#[derive(Default)]
pub(super) struct Plan {
    /// They compile and install, before any stage starts a server.
    pub(super) builds: Vec<Command>,
    pub(super) tests: Vec<Command>,
    /// They run in the lane `Background`.
    pub(super) simulations: Vec<Command>,
    /// The tests about time. They run alone, at the end.
    pub(super) timed: Vec<Command>,
}

/// The smallest set of stages that has a stage. Each set includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Set {
    /// `cargo xtask test`
    Default,
    /// `cargo xtask test gate`
    Gate,
    /// `cargo xtask test all`
    All,
    /// The stage runs only if it is named.
    Named,
}

/// Where a stage runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// Beside the builds. It does not need the optimised server.
    Sources,
    /// After the builds.
    First,
    /// Beside `First`. Its stages need little processor time.
    Second,
    /// After those two. Each of its stages needs the CPUs for programs other than servers, such as Chromium.
    Last,
    /// Beside those three, with the lowest priority. It starts no server, and does not depend on the clock.
    Background,
}

pub(super) const STAGES: &[Stage] = &[
    stage("rust", Set::Default, Lane::Sources, rust),
    stage("compat-main", Set::Default, Lane::First, compat_main),
    stage("crash", Set::Default, Lane::Second, crash),
    stage("robust-main", Set::Default, Lane::Second, || robust("--rounds=10")),
    stage("kube-main", Set::Default, Lane::Last, kube_main),
    stage("compat", Set::Gate, Lane::First, compat),
    stage("robust", Set::Gate, Lane::Second, || robust("--rounds=30")),
    stage("kube", Set::Gate, Lane::Last, || parts(&["kube-apiserver"])),
    stage("lint", Set::Gate, Lane::Background, lint),
    stage("publish", Set::Gate, Lane::Background, || only_tests(publish())),
    stage("console", Set::Gate, Lane::Last, || parts(&["console"])),
    stage("operator", Set::Gate, Lane::Last, || parts(&["operator"])),
    stage("fixtures", Set::Gate, Lane::Second, fixtures),
    stage("common-main", Set::Gate, Lane::Last, || common(&["--short"])),
    stage("faults-main", Set::Gate, Lane::Last, faults_main),
    stage("faults", Set::All, Lane::Last, || timed_parts(&["faults"])),
    stage("systems", Set::All, Lane::Sources, || only_tests(systems())),
    stage("macos-amd64", Set::All, Lane::Sources, || only_tests(macos_amd64())),
    stage("common", Set::All, Lane::Last, || common(&[])),
    stage("common-tls", Set::All, Lane::Last, || common(&["--tls=TLS"])),
    stage("clients", Set::All, Lane::Last, || parts(&["clients"])),
    stage("etcd-newest", Set::All, Lane::Last, etcd_newest),
    stage("etcd-older", Set::All, Lane::Last, etcd_older),
    stage("kube-newest", Set::All, Lane::Last, || parts(&["kube"])),
    stage("upgrades", Set::All, Lane::Last, upgrades),
    stage("dist", Set::All, Lane::Last, dist),
    stage("quick", Set::Named, Lane::Sources, quick),
    stage("search", Set::Named, Lane::Last, search),
    stage("kube-suites", Set::Named, Lane::Last, kube_suites),
    stage("machine", Set::Named, Lane::Last, machine),
];

const fn stage(name: &'static str, set: Set, lane: Lane, plan: fn() -> Plan) -> Stage {
    Stage { name, set, lane, plan }
}

fn only_tests(tests: Vec<Command>) -> Plan {
    Plan { tests, ..Plan::default() }
}

fn in_workspace(arguments: &[&str]) -> Command {
    let mut command = tools::cargo(arguments);
    command.args(WORKSPACE);
    command
}

fn rust() -> Plan {
    let mut commands = vec![in_workspace(&["test", "--no-run"])];
    let mut tests = in_workspace(&["test", "--no-fail-fast"]);
    for (variable, shell) in [("ZSH_BIN", tools::ZSH), ("FISH_BIN", tools::FISH)] {
        if let Some(installation) = shell.installation() {
            commands.extend(installation);
            tests.env(variable, shell.program());
        }
    }
    tests.arg("--").args(SIMULATIONS.iter().chain(&TIMED).map(|filter| format!("--skip={filter}")));
    commands.push(tests);
    let only = |filters: &[&str]| {
        let mut tests = in_workspace(&["test", "--no-fail-fast", "--tests"]);
        tests.arg("--").args(filters);
        vec![tests]
    };
    Plan { simulations: only(&SIMULATIONS), timed: only(&TIMED), ..only_tests(commands) }
}

fn lint() -> Plan {
    let mut doc = tools::cargo(&["doc", "--workspace", "--no-deps"]);
    // Private items have pages too, so links to them work.
    doc.args(["--document-private-items", "--keep-going"]);
    doc.env("RUSTDOCFLAGS", "-D warnings -A rustdoc::private_intra_doc_links");
    doc.env("RUSTDOC", crate::root().join("xtask/src/test/rustdoc.sh"));
    let mut clippy = tools::cargo(&["clippy", "--workspace", "--all-targets", "--keep-going"]);
    clippy.args(["--", "-D", "warnings"]);
    let others = tools::command(".", "python3", &["-B", "xtask/lint"]);
    let bugs = tools::command(".", "python3", &["-B", "xtask/bugs", "--check"]);
    only_tests(vec![tools::cargo(&["fmt", "--all", "--check"]), clippy, doc, others, bugs])
}

/// The unit tests, among them those of `tidy`. One test of the programs is named too, so that the same build makes them.
/// Then the main calls of the API, on etcd and on that build.
fn quick() -> Plan {
    let tests = ["test", "--workspace", "--no-fail-fast", "--lib", "--test=command_line"];
    let mut compare = tools::command("compat-tests", "./run", &["core", "--server"]);
    compare.arg(debug_server());
    only_tests(vec![tools::cargo(&["fmt", "--all", "--check"]), tools::cargo(&tests), compare])
}

pub(super) fn debug_server() -> PathBuf {
    tools::target().join("debug").join("etched")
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
    // parking_lot needs three features that became stable one release later.
    check.env("RUSTC_BOOTSTRAP", "1");
    check.env(
        "RUSTFLAGS",
        "-Zcrate-attr=feature(atomic_try_update,cfg_select,ptr_as_ref_unchecked)",
    );
    commands.push(check);
    commands
}

/// A check links nothing. So it needs no C compiler for the other system, and `true` takes the place of one in the build
/// scripts. It has its own directory, so that it does not lock that of the tests that run at the same time.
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

/// A program in compat-tests, which knows the server under test.
fn runner(program: &str, arguments: &[&str]) -> Command {
    with_binary(tools::command("compat-tests", program, arguments))
}

/// The plan of a runner that has the option `--build`.
fn built_first(program: &str, arguments: &[&str]) -> Plan {
    let build = runner(program, &[arguments, &["--build"]].concat());
    Plan { builds: vec![build], tests: vec![runner(program, arguments)], ..Plan::default() }
}

fn parts(arguments: &[&str]) -> Plan {
    built_first("./run", arguments)
}

impl Plan {
    /// Adds the tests of a Go package; `-v` prints each test, to be counted.
    fn with_go(mut self, directory: &str, package: &str) -> Self {
        let go = |arguments: &[&str]| with_binary(tools::command(directory, "go", arguments));
        self.builds.push(go(&["test", "-c", "-o", "/dev/null", package]));
        self.tests.push(go(&["test", "-v", "-count=1", package]));
        self
    }

    fn in_namespaces(self, name: &str) -> Self {
        if tools::has_namespaces() {
            self
        } else {
            only_tests(vec![tools::skip(name, "namespaces")])
        }
    }
}

fn compat_main() -> Plan {
    compat_of(&["--skip=^TestABackup", "ctl", "api", "peer", "examples", "etcd3", "aetcd"])
}

fn kube_main() -> Plan {
    parts(&["--skip=Kubeadm|StaticPods|Chart|Helm|Bitnami", "kube-apiserver"])
}

fn compat() -> Plan {
    compat_of(&[])
}

/// Some parts of `compat-tests/run`, or its usual ones.
fn compat_of(names: &[&str]) -> Plan {
    let mut plan = parts(names);
    plan.builds.push(in_workspace(&["build", "--example=voter", "--example=grants"]));
    plan.timed.push(runner("./run", names));
    for (command, timed) in
        [(&mut plan.tests[0], "--timed=skip"), (&mut plan.timed[0], "--timed=only")]
    {
        command.arg(timed).env("ETCHED_EXAMPLES", debug_server().with_file_name("examples"));
    }
    plan.with_go("compat-tests/descriptors", "./...").with_go("compat-tests", "./load")
}

fn common(arguments: &[&str]) -> Plan {
    built_first("python3", &[&["common/run.py"], arguments].concat()).in_namespaces("etcd's suite")
}

fn crashes(seed: u64) -> Plan {
    let program = tools::target().join("compat").join("crash");
    let run = runner(&program.to_string_lossy(), &[&format!("-seed={seed}")]);
    Plan { builds: vec![tools::go_build("./crash", &program)], tests: vec![run], ..Plan::default() }
        .in_namespaces("crashes")
}

fn crash() -> Plan {
    crashes(1).with_go("compat-tests", "./crash")
}

fn robust(rounds: &str) -> Plan {
    let rounds = parts(&["--seed=1", rounds, "--minutes=60", "robust"]);
    let packages = ["./disks", "./relay", "./slots", "./robust", "./robust/promises"];
    packages.iter().fold(rounds, |plan, package| plan.with_go("compat-tests", package))
}

/// Two rows of the table, and the tests of its verdict.
fn faults_main() -> Plan {
    timed_parts(&["--only=./^(leader-cut-off|follower-restart-firewall)$", "faults"])
}

/// Parts whose tests are all about time.
fn timed_parts(arguments: &[&str]) -> Plan {
    let Plan { builds, tests, .. } = parts(arguments);
    Plan { builds, timed: tests, ..Plan::default() }
}

/// The ways to start a server in a test: the fixture for pytest, from its source, and the package for Go.
fn fixtures() -> Plan {
    let source = tools::command(".", "python3", &["packaging/python/check.py", "--source"]);
    only_tests(vec![with_binary(source)]).with_go("packaging/go/etched", "./...")
}

fn etcd_newest() -> Plan {
    parts(&["--newest-etcd", "--only=Etcd38|NewerEtcd", "ctl", "clusters"])
}

/// The long tests with etcd 3.5.
fn etcd_older() -> Plan {
    let mut plan =
        parts(&["--only=Etcd35|MoveFromBitnami", "--rounds=8", "kube-apiserver", "operator"]);
    plan.tests[0].env("ETCHED_LONG_MOVES", "1");
    let faults = parts(&["--seed=1", "--rounds=25", "--minutes=60", "robust"]);
    plan.builds.extend(faults.builds);
    plan.tests.push(through(&["env", "ETCHED_BESIDE_35=1"], &faults.tests[0]));
    plan
}

fn upgrades() -> Plan {
    let arguments = ["api", "ctl", "clusters"];
    let directory = tools::target().join("releases");
    let mut plan = Plan { tests: Vec::new(), ..parts(&arguments) };
    for (release, tests) in RELEASES {
        let script = ["xtask/src/test/release.sh", release, &directory.to_string_lossy()];
        plan.builds.push(tools::command(".", "sh", &script));
        // With `env`, the printed command names the release.
        let old = format!("ETCHED_OLD_BIN={}", directory.join(release).join("etched").display());
        let run = runner("./run", &[&["--only", tests][..], &arguments].concat());
        plan.tests.push(through(&["env", &old], &run));
    }
    plan
}

/// The wheel, its fixture for pytest, and the images. `cargo xtask dist --check` tries all ways to install.
fn dist() -> Plan {
    let mut files = crate::dist::program();
    files.args(["wheel", "image", "drop-in", "--check", "--programs"]);
    files.arg(server().with_file_name(""));
    only_tests(vec![files, tools::command(".", "python3", &["packaging/python/check.py"])])
}

fn kube_suites() -> Plan {
    built_first("python3", &["suites/run.py"]).in_namespaces("Kubernetes' suites")
}

/// The Debian package, power cuts and a kubelet, in an emulated machine.
fn machine() -> Plan {
    only_tests(vec![with_binary(tools::command(".", "python3", &["-B", "xtask/machine"]))])
}

/// The random tests, with seeds that follow from the time. The printed commands name them.
fn search() -> Plan {
    let seed = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let seeds = ["ETCHED_SEED", "PROPTEST_RNG_SEED"].map(|name| format!("{name}={seed}"));
    let seeded = ["env", "ETCHED_FUZZ_SECONDS=10", "ETCHED_TEST_ALL=1", &seeds[0], &seeds[1]];
    let mut all = only_tests(vec![tools::cargo(&["xtask", "sim", "--minutes", "5"])]);
    let operator = parts(&["--rounds=12", "operator"]);
    for plan in [rust(), compat(), crashes(seed), operator, parts(&["--minutes=15", "robust"])] {
        all.builds.extend(plan.builds);
        let tests = plan.tests.iter().chain(&plan.simulations).chain(&plan.timed);
        all.tests.extend(tests.map(|command| through(&seeded, command)));
    }
    all
}

/// The server under test: `ETCHED_BIN`, or the unoptimised one.
fn server() -> PathBuf {
    let built = || tools::target().join("debug").join("etched");
    std::env::var_os("ETCHED_BIN").map_or_else(built, PathBuf::from)
}

/// Tells a program of compat-tests which server is under test.
fn with_binary(mut command: Command) -> Command {
    command.env("ETCHED_BIN", server());
    command
}
