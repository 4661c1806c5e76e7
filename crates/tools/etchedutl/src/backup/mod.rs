//! `etchedutl backup`: continuously backs up a running cluster, and restores any of its revisions.
//!
//! ```text
//! run ──writes──> PLACE ──reads──> list, status, verify, prune, restore, history, diff
//! ```
//! The `etched-backup` crate implements the operations. This module defines the flags and formats the output.

mod bump;
pub(crate) mod diff;
pub(crate) mod history;
mod last_changes;
mod list;
mod moment;
mod prune;
mod restore;
mod restore_keys;
mod run;
mod status;
mod times;
mod verify;

use std::fs::File;
use std::io::Read as _;

use etched_backup::{Backup, Encryption, Millis, Repository, View};
use etched_command_line::cobra::{ArgumentError, Flag, FlagSpec, FlagType as _, ParsedArguments};
use etched_command_line::flags;
use etched_command_line::go_values::io_reason;
use etched_keys::{Rows, rows_of};

use crate::Failure;
use crate::changes::show::format_time;
use crate::output::Format;
use crate::usage::{Command, WRITE_OUT};

pub(crate) use moment::{RevisionSpec, describe_abandoned, message};
pub(crate) use restore_keys::check_cluster;

/// Maximum number of bytes read from a key file. The rest is ignored.
const KEY_FILE_BYTES: u64 = 1 << 20;

flags! {
    /// The backup's location, for commands that read a backup.
    FROM = "from", String, "",
        "Required. Location of the backup: a directory, or an s3://, gs:// or az:// URL";
    /// Selects one of the timelines in a backup.
    pub(crate) TIMELINE = "timeline", String, "",
        "Timeline to use, as named by \"backup list\". Defaults to the most recently written timeline, or to the one that was active at the given time";
    /// The secret keys of a command that reads a backup.
    pub(crate) IDENTITY = "identity", Vec<String>, "",
        "File with the secret key for an encrypted backup, in the format of age-keygen. Can be repeated";
}

/// Flags that may not be repeated with a different value, because the first value would be ignored.
const SINGLE_VALUE_FLAGS: [&str; 7] =
    ["at", "from", "only-key", "prefix", "revision", "timeline", "to"];

/// The subcommands of `backup`.
const COMMANDS: [Command; 8] = [
    Command::new(
        "diff <time or revision> [time or revision]",
        "Show which keys differ between two points in time",
        &diff::FLAGS,
        |args| check("diff", args).and_then(diff::run),
    ),
    Command::new("history <key>", "Show every change to a key", &history::FLAGS, |args| {
        check("history", args).and_then(history::run)
    }),
    Command::new("list", "Show which revisions and times can be restored", &[FROM.spec], |args| {
        check("list", args).and_then(list::run)
    }),
    Command::new("prune", "Remove old data from a backup", &prune::FLAGS, |args| {
        check("prune", args).and_then(prune::run)
    }),
    Command::new(
        "restore",
        "Restore any revision to a data directory or a running cluster",
        &restore::FLAGS,
        |args| check("restore", args).and_then(restore::run),
    ),
    Command::new("run", "Back up a running cluster continuously", &run::FLAGS, |args| {
        check("run", args).and_then(run::run)
    }),
    Command::new(
        "status",
        "Check that a backup is up to date and can be restored",
        &status::FLAGS,
        |args| check("status", args).and_then(status::run),
    ),
    Command::new(
        "verify",
        "Test a restore, and compare the result with the cluster",
        &verify::FLAGS,
        |args| check("verify", args).and_then(verify::run),
    ),
];
/// The `backup` parent command.
pub(crate) const BACKUP: Command = Command::group(
    "backup <subcommand>",
    "Back up a cluster continuously, and restore any point in time",
    &COMMANDS,
);

/// Returns the arguments of the subcommand `name`, if it would use all of them as written.
fn check<'a>(name: &str, args: &'a ParsedArguments) -> Result<&'a ParsedArguments, Failure> {
    refuse_ignored("backup", name, args).map(|()| args).map_err(Failure::BadArguments)
}

/// Rejects arguments that would be partly ignored or altered.
pub(crate) fn refuse_ignored(
    group: &str,
    name: &str,
    args: &ParsedArguments,
) -> Result<(), String> {
    if let Some(invalid) = std::env::args_os().find(|argument| argument.to_str().is_none()) {
        return Err(format!(
            "the argument {invalid:?} is not UTF-8; for such a key, specify a shorter prefix"
        ));
    }
    if let Some(word) =
        args.positionals.first().filter(|_| !matches!(name, "diff" | "history" | "import"))
    {
        return Err(format!(
            "{group} {name} takes only flags, not {word:?}; a value with a space needs quotes"
        ));
    }
    for flag in SINGLE_VALUE_FLAGS {
        if args.occurrences(flag).any(|value| Some(value) != args.occurrences(flag).next()) {
            return Err(format!("--{flag} can have only one value"));
        }
    }
    for flag in ["identity", "recipient", "recipients-file"] {
        if args.occurrences(flag).filter_map(Vec::from_value).any(Vec::is_empty) {
            return Err(format!("--{flag}: the value is empty, but a key is required"));
        }
    }
    for flag in ["data-dir", "wal-dir", "snapshot-file", "output"] {
        let mut paths = args.occurrences(flag).filter_map(String::from_value);
        if paths.any(|path| path.starts_with("~/") || path.contains("://")) {
            return Err(format!("--{flag} requires a local path, without ~"));
        }
    }
    Ok(())
}

/// Reads a key file.
fn key_file(flag: &FlagSpec, path: &str) -> Result<String, Failure> {
    let flag_failure = |reason: &str| Failure::Failed(format!("--{}: {reason}", flag.name));
    if path.to_uppercase().starts_with("AGE-SECRET-KEY-") {
        return Err(flag_failure("specify the name of a file, not the key itself"));
    }
    let mut text = String::new();
    let read =
        File::open(path).and_then(|file| file.take(KEY_FILE_BYTES).read_to_string(&mut text));
    read.map_err(|error| flag_failure(&format!("{path}: {}", io_reason(&error))))?;
    Ok(text)
}

/// Loads the secret keys from the `--identity` files.
pub(crate) fn identities(args: &ParsedArguments) -> Result<Encryption, Failure> {
    let mut encryption = Encryption::default();
    for path in args.get(&IDENTITY) {
        let added = encryption.add_identities(&key_file(&IDENTITY, &path)?);
        added.map_err(|reason| Failure::Failed(format!("--identity: {path}: {reason}")))?;
    }
    Ok(encryption)
}

/// Returns the value of a required flag.
fn required<'g>(args: &'g ParsedArguments, flag: &Flag<String>) -> Result<&'g str, Failure> {
    match args.text(flag) {
        "" => Err(ArgumentError::Required(flag.name).into()),
        text => Ok(text),
    }
}

/// Opens the backup named by `--from`.
pub(crate) async fn open(args: &ParsedArguments) -> Result<Backup, Failure> {
    let location = required(args, &FROM)?;
    let encryption = identities(args)?;
    let opened = async {
        let backup =
            Backup::open(Repository::open(location, false)?.with_encryption(encryption)).await?;
        match args.text(&TIMELINE) {
            "" => Ok(backup),
            name => backup.select_timeline(name),
        }
    };
    opened.await.map_err(|error| Failure::Failed(error.to_string()))
}

/// Opens the backup named by `--from`, and runs an operation on it.
fn with_backup<T, E: std::fmt::Display>(
    args: &ParsedArguments,
    work: impl AsyncFnOnce(Backup) -> Result<T, E>,
) -> Result<T, Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::Failed(error.to_string());
    let run = async { work(open(args).await?).await.map_err(|error| failed(&error)) };
    etched_backup::block_on(run).map_err(|error| failed(&error))?
}

/// The keys of a view at one of its revisions.
pub(crate) fn rows_at(view: &View, revision: i64) -> Rows<'_> {
    rows_of(view.rows_at(revision).map(|row| row.map_err(message)))
}

/// Whether JSON output is selected, for commands that support only simple and JSON output.
fn is_json(args: &ParsedArguments) -> Result<bool, Failure> {
    match Format::parse(args.text(&WRITE_OUT))? {
        Format::Fields | Format::Table => {
            Err(Failure::Format("only simple and json are supported as output format".to_owned()))
        }
        format => Ok(format == Format::Json),
    }
}

/// Formats a time rounded up to a whole second, so that the result can be passed to `--at`.
fn format_time_ceil(begin: Millis) -> String {
    format_time(begin.saturating_add(999))
}
