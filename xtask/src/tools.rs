//! The external programs that xtask runs, and the locations of their binaries and output.
//!
//! ```text
//! target/release/etched      the server, by cargo
//! target/compat/etcd/        etcd, etcdctl, etcdutl, benchmark, by the Go module in compat-tests
//! target/compat/NAME-N/      a package of conda-forge, by micromamba
//! ```
//! Nothing is installed outside `target`. A missing tool is reported along with the package that provides it.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The directory that cargo builds into.
pub(crate) fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| crate::root().join("target"), PathBuf::from)
}

/// Returns the server binary to benchmark: `ETCHED_BIN`, or else the release build.
pub(crate) fn etched() -> PathBuf {
    std::env::var_os("ETCHED_BIN")
        .map_or_else(|| target().join("release").join("etched"), PathBuf::from)
}

/// Returns the output directory for the Go binaries.
pub(crate) fn etcd_directory() -> PathBuf {
    target().join("compat").join("etcd")
}

/// A required external program, with a command that probes for it and advice on installing it.
pub(crate) struct Tool {
    probe: &'static [&'static str],
    advice: &'static str,
}

/// The C compiler, which some dependencies need.
pub(crate) const CC: Tool = Tool {
    probe: &["cc", "--version"],
    advice: "install a C compiler: `apt-get install gcc libc6-dev` or `dnf install gcc`",
};
/// Git, which lists the files of the project.
pub(crate) const GIT: Tool = Tool {
    probe: &["git", "rev-parse", "--git-dir"],
    advice: "run this in a clone, with git installed: `apt-get install git` or `dnf install git`",
};
/// The Go toolchain, for etcd and its clients. Since version 1.21, Go downloads the toolchain version that the module
/// requires.
pub(crate) const GO: Tool = Tool {
    probe: &["go", "-C", "compat-tests", "list", "-m"],
    advice: "install Go 1.27: `snap install go --classic`, `dnf install golang`, or see https://go.dev/dl",
};
/// Python, for the Python client tests and the test suite runner.
pub(crate) const PYTHON: Tool = Tool {
    probe: &["python3", "-c", "import sys, venv, ensurepip; assert sys.version_info >= (3, 15)"],
    advice: "install Python 3.15 with venv: `uv python install 3.15`, or see https://www.python.org/downloads",
};
/// The util-linux tools that tests use to launch other programs.
pub(crate) const UTIL_LINUX: Tool = Tool {
    probe: &["setpriv", "script", "--version"],
    advice: "install util-linux: `apt-get install util-linux bsdutils` or `dnf install util-linux util-linux-script`",
};

/// Whether tests can run in their own network, PID and mount namespaces.
pub(crate) fn has_namespaces() -> bool {
    let probe = ["--map-root-user", "--net", "--pid", "--mount-proc", "--fork", "true"];
    command(".", "unshare", &probe).output().is_ok_and(|output| output.status.success())
}

/// Returns a command that reports a test as skipped because of a missing capability.
pub(crate) fn skip(test: &str, capability: &str) -> Command {
    command(".", "echo", &[&format!("--- SKIP: {test}: [needs {capability}]")])
}

/// Fails if any tool is unavailable, with one line of advice per tool.
pub(crate) fn require(tools: &[&Tool]) -> Result<(), String> {
    let missing: Vec<String> = tools.iter().filter_map(|tool| tool.check()).collect();
    if missing.is_empty() { Ok(()) } else { Err(missing.join("\n")) }
}

impl Tool {
    fn check(&self) -> Option<String> {
        let (program, arguments) = self.probe.split_first().expect("a probe is never empty");
        let output = command(".", program, arguments).output();
        match output {
            Ok(output) if output.status.success() => None,
            Ok(output) => Some(format!(
                "`{}` failed ({}): {}",
                self.probe.join(" "),
                String::from_utf8_lossy(&output.stderr).trim(),
                self.advice
            )),
            Err(error) => {
                Some(format!("`{program}` could not be started ({error}): {}", self.advice))
            }
        }
    }
}

/// A conda-forge package, which micromamba installs when a test needs it.
pub(crate) struct Conda {
    name: &'static str,
    version: &'static str,
    /// The program that the tests run.
    program: &'static str,
    /// The standard library packages for a Rust toolchain. If there are any, no other dependencies are installed.
    std_packages: &'static [&'static str],
}

/// The linter for GitHub workflow files.
pub(crate) const ACTIONLINT: Conda =
    Conda { name: "actionlint", version: "1.7.12", program: "actionlint", std_packages: &[] };
/// The tool that enforces `deny.toml`.
pub(crate) const CARGO_DENY: Conda =
    Conda { name: "cargo-deny", version: "0.19.0", program: "cargo-deny", std_packages: &[] };
/// The generator of the manual's website.
pub(crate) const MDBOOK: Conda =
    Conda { name: "mdbook", version: "0.5.2", program: "mdbook", std_packages: &[] };
/// The link checker for the website.
pub(crate) const LYCHEE: Conda =
    Conda { name: "lychee", version: "0.23.0", program: "lychee", std_packages: &[] };
/// zsh, for testing its completion script.
pub(crate) const ZSH: Conda =
    Conda { name: "zsh", version: "5.9", program: "zsh", std_packages: &[] };
/// fish, for testing its completion script.
pub(crate) const FISH: Conda =
    Conda { name: "fish", version: "4.6.0", program: "fish", std_packages: &[] };
/// A Rust toolchain with the standard libraries for macOS on arm64 and for Windows. It is conda-forge's latest,
/// which is older than the project's own Rust version.
pub(crate) const RUST_FOR_OTHER_SYSTEMS: Conda = Conda {
    name: "rust",
    version: "1.96.0",
    program: "cargo",
    std_packages: &[
        RUST_STD_HOST,
        "rust-std-aarch64-apple-darwin",
        "rust-std-x86_64-pc-windows-msvc",
    ],
};
/// The latest Rust version for which conda-forge provides the standard library for macOS on amd64.
pub(crate) const RUST_FOR_MACOS_AMD64: Conda = Conda {
    name: "rust",
    version: "1.94.0",
    program: "cargo",
    std_packages: &[RUST_STD_HOST, "rust-std-x86_64-apple-darwin"],
};
const RUST_STD_HOST: &str = if cfg!(target_arch = "aarch64") {
    "rust-std-aarch64-unknown-linux-gnu"
} else {
    "rust-std-x86_64-unknown-linux-gnu"
};

impl Conda {
    fn directory(&self) -> PathBuf {
        target().join("compat").join(format!("{}-{}", self.name, self.version))
    }

    /// Returns the path of the installed program.
    pub(crate) fn program(&self) -> PathBuf {
        self.directory().join("bin").join(self.program)
    }

    /// Returns the commands that install the package. The list is empty if the package is already installed. Returns
    /// `None` if it cannot be installed on this machine.
    pub(crate) fn installation(&self) -> Option<Vec<Command>> {
        let is_installed = |package: &&str| {
            let target = package.trim_start_matches("rust-std-");
            self.directory().join("lib/rustlib").join(target).exists()
        };
        if self.program().exists() && self.std_packages.iter().all(is_installed) {
            return Some(Vec::new());
        }
        Command::new("micromamba").arg("--version").output().ok()?;
        let mut install = command(".", "micromamba", &["create", "--yes", "--quiet"]);
        install.args(["--override-channels", "--channel=conda-forge", "--prefix"]);
        install.arg(self.directory()).args((!self.std_packages.is_empty()).then_some("--no-deps"));
        let packages = std::iter::once(&self.name).chain(self.std_packages);
        install.args(packages.map(|name| format!("{name}={}", self.version)));
        Some(vec![install])
    }

    /// Returns the commands that install and run the program. Without micromamba, returns a command that reports a
    /// skipped test.
    pub(crate) fn run(&self, arguments: &[&str]) -> Vec<Command> {
        let Some(mut commands) = self.installation() else {
            return vec![skip(self.program, "micromamba")];
        };
        commands.push(command(".", &self.program().to_string_lossy(), arguments));
        commands
    }
}

/// Builds a command that runs in a directory of the workspace.
pub(crate) fn command(directory: &str, program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(crate::root().join(directory));
    command
}

/// Wraps `command` in the `outer` command, which receives it as trailing arguments.
pub(crate) fn wrap(outer: &[&str], command: &Command) -> Command {
    let mut wrapped = Command::new(outer[0]);
    wrapped.args(&outer[1..]);
    wrapped.arg(command.get_program()).args(command.get_args());
    wrapped.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    if let Some(directory) = command.get_current_dir() {
        wrapped.current_dir(directory);
    }
    wrapped
}

/// Builds a command for the same `cargo` that runs xtask.
pub(crate) fn cargo(arguments: &[&str]) -> Command {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    command(".", &cargo, arguments)
}

/// Builds a `go build` command for a package that the compat-tests module requires.
pub(crate) fn go_build(package: &str, output_path: &Path) -> Command {
    let mut build = command("compat-tests", "go", &["build", "-o"]);
    build.arg(output_path).arg(package);
    build
}

/// Runs a command to completion, and returns an error if it fails.
pub(crate) fn run(mut command: Command) -> Result<(), String> {
    let status = command.status().map_err(|error| format!("{command:?}: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("{command:?}: {status}")) }
}

/// Runs a command in the workspace root, and returns its standard output.
pub(crate) fn output(program: &str, arguments: &[&str]) -> Result<String, String> {
    let shown = || format!("{program} {}", arguments.join(" "));
    let output = Command::new(program)
        .args(arguments)
        .current_dir(crate::root())
        .output()
        .map_err(|error| format!("{}: {error}", shown()))?;
    if !output.status.success() {
        return Err(format!("{}: {}", shown(), String::from_utf8_lossy(&output.stderr)));
    }
    String::from_utf8(output.stdout).map_err(|error| format!("{}: {error}", shown()))
}
