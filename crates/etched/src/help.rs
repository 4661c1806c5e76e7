//! The texts of `--help` and `--version`.

use std::fmt::Write;

/// The version of etcd that this server is compatible with.
pub use etched_server::ETCD_VERSION;

use etched_server_flags::flags::{Flag, FlagSupport, GROUPS, Group, Kind};

/// The usage text. It is printed to stderr, for `--help` and after an invalid argument.
pub const USAGE: &str = "\
Usage:

  etched [flags]
    Run a server. By default, it serves clients at http://localhost:2379
    and stores its data in default.etcd in the current directory.

  etched --config-file <file>
    Run a server with the settings from a YAML or JSON file.

  etched --version
    Print the version.

  etched -h | --help
    Print this help.

Every flag also has an environment variable, such as ETCD_DATA_DIR for --data-dir.
";

/// This server's own version.
pub const ETCHED_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The commit of this build, if `ETCHED_GIT_SHA` was set at build time.
pub const GIT_SHA: &str = match option_env!("ETCHED_GIT_SHA") {
    Some(sha) => sha,
    None => "Not provided",
};

/// The placeholder for the Go version in etcd's output.
pub(crate) const GO_VERSION: &str = "none (etched is written in Rust)";

/// Returns the operating system and the architecture under their Go names.
pub(crate) fn platform() -> (&'static str, &'static str) {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    };
    (if cfg!(target_os = "macos") { "darwin" } else { std::env::consts::OS }, arch)
}

/// Returns the grouped list of flags, which `--help` prints to stdout.
pub fn flags() -> String {
    let mut text = String::new();
    for (group, flags) in GROUPS {
        let Some(title) = title(group) else { continue };
        let _ = write!(text, "\n{title}:\n");
        for flag in flags {
            text.push_str(&describe(flag));
        }
    }
    text
}

/// Returns the `--version` output. Scripts parse it, so etcd's four lines come first.
pub fn version() -> String {
    let (os, arch) = platform();
    format!(
        "etcd Version: {ETCD_VERSION}\n\
         Git SHA: {GIT_SHA}\n\
         Go Version: {GO_VERSION}\n\
         Go OS/Arch: {os}/{arch}\n\
         etched Version: {ETCHED_VERSION}\n"
    )
}

/// Returns the title of a group, or `None` for a group that the help text omits.
pub(crate) fn title(group: Group) -> Option<&'static str> {
    Some(match group {
        Group::General => "General",
        Group::Member => "Member",
        Group::Clustering => "Clustering",
        Group::Security => "Security",
        Group::Auth => "Auth",
        Group::Monitoring => "Profiling and Monitoring",
        Group::Logging => "Logging",
        Group::Audit => "Audit log (etcd does not have these flags)",
        Group::Tracing => "Distributed tracing",
        Group::Features => "Features",
        Group::Unsafe => "Unsafe feature",
        Group::Ignored => return None,
    })
}

fn describe(flag: &Flag) -> String {
    let default = match (flag.name, flag.default) {
        ("data-dir", _) => " '${name}.etcd'".to_owned(),
        ("version" | "config-file", _) => String::new(),
        (_, default) => format!(" '{default}'"),
    };
    let note = match flag.support {
        FlagSupport::Effective => String::new(),
        FlagSupport::NoEffect(reason) => format!(" No effect in etched: {reason}."),
    };
    let mut text = format!("  --{}{default}\n    {}{note}\n", flag.name, flag.help);
    if flag.kind == Kind::Gates {
        for gate in etched_server::Gate::ALL {
            let _ = writeln!(
                text,
                "      {}={}: {}",
                gate.name(),
                gate.is_on_by_default(),
                gate.help()
            );
        }
    }
    text
}
