//! `etchedutl backup`: continuously backs up a running cluster, and restores any of its revisions.
//!
//! ```text
//! run ──writes──> PLACE ──reads──> list, status, verify, prune, restore, history, diff
//! ```
//! The `etched-backup` crate implements the operations. This module defines the flags and formats the output.

mod allocator;
mod diff;
mod history;
mod last_changes;
mod list;
mod moment;
mod prune;
mod restore;
mod run;
mod show;
mod status;
mod times;
mod verify;

use std::fs::File;
use std::io::Read as _;

use etched_backup::{Backup, Encryption, Millis, Repository};
use etched_cli::cobra::{ArgumentError, Flag, ParsedArguments};
use etched_cli::flags;
use etched_cli::go_values::io_reason;
use jiff::Timestamp;

use crate::Failure;
use crate::output::Format;
use crate::usage::{Command, WRITE_OUT, command};

/// Maximum number of bytes read from a key file. The rest is ignored.
const KEY_FILE_BYTES: u64 = 1 << 20;

flags! {
    /// The backup's location, for commands that read a backup.
    FROM = "from", Text, "",
        "Required. Location of the backup: a directory, or an s3://, gs:// or az:// URL";
    /// Selects one of the timelines in a backup.
    TIMELINE = "timeline", Text, "",
        "Timeline to use, as named by \"backup list\". Defaults to the most recently written timeline, or to the one that was active at the given time";
    /// The secret keys of a command that reads a backup.
    pub(crate) IDENTITY = "identity", Texts, "",
        "File with the secret key for an encrypted backup, in the format of age-keygen. Can be repeated";
}

/// Flags that may not be repeated with a different value, because the first value would be ignored.
const SINGLE_VALUE_FLAGS: [&str; 7] =
    ["at", "from", "only-key", "prefix", "revision", "timeline", "to"];

/// The subcommands of `backup`.
const COMMANDS: [Command; 8] = [
    command(
        "diff <time or revision> [time or revision]",
        "Show which keys differ between two points in time",
        &diff::FLAGS,
    ),
    command("history <key>", "Show every change to a key", &history::FLAGS),
    command("list", "Show which revisions and times can be restored", &[FROM]),
    command("prune", "Remove old data from a backup", &prune::FLAGS),
    command(
        "restore",
        "Restore any revision to a data directory or a running cluster",
        &restore::FLAGS,
    ),
    command("run", "Back up a running cluster continuously", &run::FLAGS),
    command("status", "Check that a backup is up to date and can be restored", &status::FLAGS),
    command("verify", "Test a restore, and compare the result with the cluster", &verify::FLAGS),
];
/// The `backup` parent command.
pub(crate) const BACKUP: Command = Command {
    subcommands: &COMMANDS,
    ..command(
        "backup <subcommand>",
        "Back up a cluster continuously, and restore any point in time",
        &[],
    )
};

/// Runs the `backup` subcommand `name`. `usage` is its usage text, and `given` is the parsed form of `arguments`.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(
    name: &str,
    given: &ParsedArguments,
    arguments: &[String],
    usage: String,
) -> Result<String, Failure> {
    refuse_ignored(name, given, arguments).map_err(Failure::BadArguments)?;
    match name {
        "diff" => diff::run(given, usage),
        "history" => history::run(given, usage),
        "list" => list::run(given, usage),
        "prune" => prune::run(given, usage),
        "restore" => restore::run(given, usage),
        "run" => run::run(given, usage),
        "status" => status::run(given, usage),
        "verify" => verify::run(given, usage),
        _ => Ok(usage),
    }
}

/// Rejects arguments that would be partly ignored or altered.
fn refuse_ignored(name: &str, given: &ParsedArguments, arguments: &[String]) -> Result<(), String> {
    if let Some(wrong) = std::env::args_os().find(|argument| argument.to_str().is_none()) {
        return Err(format!(
            "the argument {wrong:?} is not UTF-8; for such a key, specify a shorter prefix"
        ));
    }
    if let Some(word) = given.positionals.first().filter(|_| !matches!(name, "diff" | "history")) {
        return Err(format!(
            "backup {name} takes only flags, not {word:?}; a value with a space needs quotes"
        ));
    }
    let values = |flag: &str| -> Vec<String> {
        let value = |(at, argument): (usize, &'_ String)| match argument
            .strip_prefix("--")?
            .strip_prefix(flag)?
        {
            "" => arguments.get(at + 1).cloned(),
            rest => rest.strip_prefix('=').map(str::to_owned),
        };
        arguments.iter().enumerate().filter_map(value).collect()
    };
    for flag in SINGLE_VALUE_FLAGS {
        if values(flag).windows(2).any(|two| two[0] != two[1]) {
            return Err(format!("--{flag} can have only one value"));
        }
    }
    for flag in ["identity", "recipient", "recipients-file"] {
        if values(flag).iter().any(String::is_empty) {
            return Err(format!("--{flag}: the value is empty, but a key is required"));
        }
    }
    for flag in ["data-dir", "wal-dir", "snapshot-file"] {
        if values(flag).iter().any(|path| path.starts_with("~/") || path.contains("://")) {
            return Err(format!("--{flag} needs a path on this machine, without ~"));
        }
    }
    Ok(())
}

/// Reads a key file.
fn key_file(flag: &Flag, path: &str) -> Result<String, Failure> {
    let wrong = |reason: &str| Failure::Failed(format!("--{}: {reason}", flag.name));
    if path.to_uppercase().starts_with("AGE-SECRET-KEY-") {
        return Err(wrong("specify the name of a file, not the key itself"));
    }
    let mut text = String::new();
    let read =
        File::open(path).and_then(|file| file.take(KEY_FILE_BYTES).read_to_string(&mut text));
    read.map_err(|error| wrong(&format!("{path}: {}", io_reason(&error))))?;
    Ok(text)
}

/// Loads the secret keys from the `--identity` files.
pub(crate) fn identities(given: &ParsedArguments) -> Result<Encryption, Failure> {
    let mut encryption = Encryption::default();
    for path in given.texts(&IDENTITY) {
        let added = encryption.add_identities(&key_file(&IDENTITY, &path)?);
        added.map_err(|reason| Failure::Failed(format!("--identity: {path}: {reason}")))?;
    }
    Ok(encryption)
}

/// Returns the value of a required flag.
fn required<'g>(
    given: &'g ParsedArguments,
    flag: &Flag,
    usage: String,
) -> Result<&'g str, Failure> {
    match given.text(flag) {
        "" => Err(Failure::Arguments { error: ArgumentError::Required(flag.name), usage }),
        text => Ok(text),
    }
}

/// Opens the backup named by `--from`, and runs an operation on it.
fn with_backup<T, E: std::fmt::Display>(
    given: &ParsedArguments,
    usage: String,
    work: impl AsyncFnOnce(Backup) -> Result<T, E>,
) -> Result<T, Failure> {
    let location = required(given, &FROM, usage)?;
    let failed = |error: &dyn std::fmt::Display| Failure::Failed(error.to_string());
    let encryption = identities(given)?;
    let opened = async {
        let backup =
            Backup::open(Repository::open(location, false)?.with_encryption(encryption)).await?;
        match given.text(&TIMELINE) {
            "" => Ok(backup),
            name => backup.select_timeline(name),
        }
    };
    etched_backup::block_on(async {
        let backup = opened.await.map_err(|error| failed(&error))?;
        work(backup).await.map_err(|error| failed(&error))
    })
    .map_err(|error| failed(&error))?
}

/// Whether JSON output is selected, for commands that support only simple and JSON output.
fn is_json(given: &ParsedArguments) -> Result<bool, Failure> {
    match Format::parse(given.text(&WRITE_OUT))? {
        Format::Fields | Format::Table => {
            Err(Failure::Format("only simple and json are supported as output format".to_owned()))
        }
        format => Ok(format == Format::Json),
    }
}

/// A time as RFC 3339, in whole seconds.
fn format_time(time: Millis) -> String {
    let time = Timestamp::from_second(time.div_euclid(1000)).unwrap_or_default();
    time.to_string()
}

/// Formats a time rounded up to a whole second, so that the result can be passed to `--at`.
fn format_time_ceil(begin: Millis) -> String {
    format_time(begin.saturating_add(999))
}
