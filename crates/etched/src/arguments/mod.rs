//! Reads command line arguments by the rules of Go's `flag` package.

pub mod hints;

use std::fmt;

use crate::flags::{Flag, Kind, find};
use crate::values::{ValueOrigin, Values};
use etched_cli::go_values::{ValueError, quote};

/// An argument cannot be read; exit code 2.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArgumentError {
    /// Three dashes, or a dash without a name.
    Syntax(String),
    /// There is no such flag.
    NotDefined(String),
    /// It stands last and needs a value.
    NeedsArgument(&'static str),
    /// Its value is of the wrong kind.
    InvalidValue {
        /// The flag.
        flag: &'static Flag,
        /// What was given.
        value: String,
        /// What is wrong with it.
        reason: ValueError,
    },
    /// It is not UTF-8.
    Encoding(String),
    /// Not an error: somebody asks for help.
    Help,
}

impl fmt::Display for ArgumentError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax(argument) => write!(formatter, "bad flag syntax: {argument}"),
            Self::NotDefined(name) => {
                write!(formatter, "flag provided but not defined: -{name}")?;
                match (renamed(name), removed(name)) {
                    (Some(now), _) => write!(formatter, "\nit was etcd 3.5's, and is --{now} now"),
                    (_, Some(why)) => write!(formatter, "\n{why}: remove it"),
                    _ => write_hint(formatter, hints::for_flag(name)),
                }
            }
            Self::NeedsArgument(name) => write!(formatter, "flag needs an argument: -{name}"),
            Self::InvalidValue { flag, value, reason } => {
                let hint = hints::for_value(flag, value);
                let (value, name) = (quote(value), flag.name);
                match flag.kind {
                    Kind::Bool => {
                        write!(formatter, "invalid boolean value {value} for -{name}: {reason}")
                    }
                    _ => write!(formatter, "invalid value {value} for flag -{name}: {reason}"),
                }?;
                write_hint(formatter, hint)
            }
            Self::Encoding(argument) => write!(formatter, "argument is not UTF-8: {argument}"),
            Self::Help => formatter.write_str("flag: help requested"),
        }
    }
}

impl std::error::Error for ArgumentError {}

fn write_hint(formatter: &mut fmt::Formatter<'_>, hint: Option<String>) -> fmt::Result {
    hint.map_or(Ok(()), |hint| write!(formatter, "\n{hint}"))
}

/// Switches of etcd 3.5 that are feature gates since.
const GATES_OF_3_5: [(&str, &str); 6] = [
    ("compact-hash-check-enabled", "CompactHashCheck"),
    ("enable-lease-checkpoint", "LeaseCheckpoint"),
    ("enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    ("initial-corrupt-check", "InitialCorruptCheck"),
    ("stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
    ("txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer"),
];

/// What a flag that began with `experimental-` is called now, for who comes from etcd 3.5.
fn renamed(name: &str) -> Option<String> {
    let name = name.strip_prefix("experimental-")?;
    let gate = GATES_OF_3_5.iter().find(|(switch, _)| *switch == name);
    match gate {
        Some((_, gate)) => Some(format!("feature-gates={gate}=true")),
        None => find(name).map(|flag| flag.name.to_owned()),
    }
}

/// Why a flag of an older etcd has no place any more.
fn removed(name: &str) -> Option<&'static str> {
    Some(match name {
        "enable-v2" | "experimental-enable-v2v3" => "etcd has no v2 API since 3.6",
        "proxy" => "etcd has no v2 proxy since 3.6",
        name if name.starts_with("proxy-") => "etcd has no v2 proxy since 3.6",
        "discovery" | "discovery-proxy" => {
            "etcd has no v2 discovery since 3.6, but --discovery-token and --discovery-endpoints"
        }
        "debug" => "etcd has --log-level=debug in its place since 3.5",
        "log-output" => "etcd has --log-outputs in its place since 3.5",
        "log-package-levels" => "etcd has one --log-level for all packages since 3.5",
        "ca-file" | "peer-ca-file" => {
            "etcd has --trusted-ca-file and --peer-trusted-ca-file in its place"
        }
        _ => return None,
    })
}

/// Sets `values` from the arguments behind the program's name and returns the words left over.
///
/// Reading stops at the first word that is no flag, at `-` and behind `--`.
///
/// # Errors
/// [`ArgumentError`] of the first argument that cannot be read; [`ArgumentError::Help`] for `-h`
/// and `-help`.
pub fn parse(arguments: &[String], values: &mut Values) -> Result<Vec<String>, ArgumentError> {
    let mut rest = arguments.iter();
    while let Some(argument) = rest.as_slice().first() {
        let Some(text) = argument.strip_prefix('-').filter(|text| !text.is_empty()) else {
            break;
        };
        rest.next();
        let text = text.strip_prefix('-').unwrap_or(text);
        if text.is_empty() {
            break;
        }
        if text.starts_with(['-', '=']) {
            return Err(ArgumentError::Syntax(argument.clone()));
        }
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text, None),
        };
        let flag = find(name).ok_or_else(|| match name {
            "help" | "h" => ArgumentError::Help,
            _ => ArgumentError::NotDefined(name.to_owned()),
        })?;
        let value = match value {
            Some(value) => value,
            None if flag.is_switch() => "true".to_owned(),
            None => rest.next().cloned().ok_or(ArgumentError::NeedsArgument(flag.name))?,
        };
        values
            .set(flag, &value, ValueOrigin::Given)
            .map_err(|reason| ArgumentError::InvalidValue { flag, value, reason })?;
    }
    Ok(rest.cloned().collect())
}

/// The arguments with secrets made unreadable, for the log.
pub fn without_secrets(arguments: &[String]) -> Vec<String> {
    let secret = |text: &str| {
        let name = text.trim_start_matches('-');
        text.starts_with('-') && find(name).is_some_and(Flag::is_secret)
    };
    let mut hide_next = false;
    let hidden = arguments.iter().map(|argument| {
        let hide = std::mem::replace(&mut hide_next, secret(argument));
        match argument.split_once('=') {
            _ if hide => "***".to_owned(),
            Some((name, _)) if secret(name) => format!("{name}=***"),
            _ => argument.clone(),
        }
    });
    hidden.collect()
}
