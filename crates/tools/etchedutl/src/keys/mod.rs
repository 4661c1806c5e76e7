//! `etchedutl keys`: the history, differences, restore, export and import of some keys, with no permission beyond them.
//!
//! ```text
//! cluster, snapshot or backup ──> source ──> history, diff, export
//!                                    └─────> restore ──┬──> write: preview, and apply
//!                             file ────────> import ───┘
//! ```
//! The `etched-keys` crate implements the operations. This module defines the flags and words the results.

mod export;
mod inspect;
mod source;
mod write;

use etched_command_line::cobra::{FlagType as _, ParsedArguments};

use crate::Failure;
use crate::backup::refuse_ignored;
use crate::changes::Report;
use crate::usage::Command;

const COMMANDS: [Command; 5] = [
    Command::new(
        "diff <revision or time> [revision or time]",
        "Show what changed between two revisions or times",
        &inspect::DIFF_FLAGS,
        |args| run("diff", args, inspect::diff),
    ),
    Command::new("export", "Write the keys of a prefix as YAML", &export::FLAGS, |args| {
        run("export", args, export::run)
    }),
    Command::new(
        "history [key]",
        "Show every change to a key or a prefix",
        &inspect::HISTORY_FLAGS,
        |args| run("history", args, inspect::history),
    ),
    Command::new(
        "import <file>",
        "Make the cluster match an exported file",
        &write::IMPORT_FLAGS,
        |args| run("import", args, write::import),
    ),
    Command::new("restore", "Bring keys back as they were", &write::RESTORE_FLAGS, |args| {
        run("restore", args, write::restore)
    }),
];

/// The `keys` parent command.
pub(crate) const KEYS: Command = Command::group(
    "keys <subcommand>",
    "Show the history of keys, roll them back, and export or import them",
    &COMMANDS,
);

/// Flags whose empty value would select something else. It usually comes from an unset shell variable.
const NONEMPTY_FLAGS: [&str; 7] =
    ["at", "from", "only-key", "output", "prefix", "shown", "snapshot-file"];

fn run(
    name: &str,
    args: &ParsedArguments,
    command: impl AsyncFnOnce(&ParsedArguments, &Report) -> Result<(), Failure>,
) -> Result<String, Failure> {
    refuse_ignored("keys", name, args).map_err(Failure::BadArguments)?;
    for flag in NONEMPTY_FLAGS {
        if args.occurrences(flag).filter_map(String::from_value).any(|text| text.is_empty()) {
            return Err(Failure::BadArguments(format!("--{flag} is empty")));
        }
    }
    Report::run(args, |report| {
        let result = etched_backup::block_on(command(args, report));
        result.map_err(|error| Failure::Failed(error.to_string()))?
    })
}
