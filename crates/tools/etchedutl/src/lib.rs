//! `etchedutl`: implements the commands of `etcdutl` for etched's data directories. These commands need no running
//! server.
//!
//! ```text
//! arguments ──> commands ──> status ──> output
//!                  │    ├──> restore
//!                  │    ├──> offline (hashkv, defrag) ──> etcd_database
//!                  │    ├──> migrate ──> copy
//!                  │    ├──> console, status, du, top, quota (of a running cluster)
//!                  │    ├──> recover ──> report
//!                  │    ├──> keys ──> backup ──> changes
//!                  │    ├──> cluster
//!                  │    └──> about (completion, man), reference
//!                  └──> usage ──> descriptions
//! ```
//! Commands, flags, output, error messages and exit codes match etcdutl 3.7.1, so that scripts work unchanged. The tool
//! rejects an unsupported feature with an error that names it.

mod access;
mod backup;
mod changes;
mod cluster;
mod columns;
mod commands;
mod console;
mod data_dir;
mod descriptions;
mod du;
mod etcd_database;
mod generate;
mod keys;
mod migrate;
mod offline;
mod output;
mod progress;
mod quota;
mod recover;
mod reference;
mod restore;
mod sanitize;
mod status;
mod top;
mod usage;

use std::process::ExitCode;

use etched_command_line::cobra::ArgumentError;

/// Runs the command given by the process's arguments.
pub fn main() -> ExitCode {
    etched_system::remove_unfinished_on_signals();
    let words: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    match commands::run(&words) {
        Ok(text) => {
            sanitize::print(&text);
            ExitCode::SUCCESS
        }
        Err(failure) => {
            if let Failure::Unhealthy { output, .. } = &failure {
                sanitize::print(output);
            } else {
                eprint!("{}", sanitize::lines(&failure.to_string()));
            }
            ExitCode::from(failure.code())
        }
    }
}

/// The reason why a command has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The arguments cannot be parsed. etcdutl prints the usage and repeats the error.
    #[error("Error: {error}\n{usage}\nError: {error}\n")]
    Arguments { error: ArgumentError, usage: String },
    /// The command `who` has no subcommand called `name`.
    #[error(
        "Error: unknown command {name} for \"{command_path}\"\nRun '{command_path} --help' for usage.\nError: unknown command {name} for \"{command_path}\"\n"
    )]
    Command { name: String, command_path: String },
    /// etcdutl supports this form of the command, but etched does not.
    #[error("Error: {0}\n")]
    Unsupported(&'static str),
    /// The arguments parse but are invalid.
    #[error("Error: {0}\n")]
    BadArguments(String),
    /// The positional arguments do not match the command's usage line.
    #[error("Error: unexpected arguments\n")]
    Positionals,
    /// The `--write-out` format is unknown, or the command does not support it.
    #[error("Error: {0}\n")]
    Format(String),
    /// The operation failed.
    #[error("Error: {0}\n")]
    Failed(String),
    /// The cluster is unhealthy or its health is unknown. The report is printed to stdout.
    #[error("{output}")]
    Unhealthy { output: String, code: u8 },
}

impl From<ArgumentError> for Failure {
    /// The dispatcher adds the usage.
    fn from(error: ArgumentError) -> Self {
        Self::Arguments { error, usage: String::new() }
    }
}

impl From<etched_client::Error> for Failure {
    fn from(error: etched_client::Error) -> Self {
        let hint = if error.needs_user() { "; specify --user, or --cert and --key" } else { "" };
        Self::Failed(format!("{error}{hint}"))
    }
}

impl Failure {
    /// etcdutl's exit code.
    fn code(&self) -> u8 {
        match self {
            Self::Arguments { .. } | Self::Command { .. } | Self::Failed(_) => 1,
            Self::Format(_) | Self::Unsupported(_) => 4,
            Self::BadArguments(_) | Self::Positionals => 128,
            Self::Unhealthy { code, .. } => *code,
        }
    }
}
