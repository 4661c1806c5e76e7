//! Reads command line arguments by the rules of Go's `flag` package.

pub mod hints;

use std::fmt;

use crate::flags::old_etcd::{self, OldSetting};
use crate::flags::{Flag, Kind, find};
use crate::values::{ValueOrigin, Values};
use etched_command_line::go_values::{ValueError, quote};
use etched_command_line::secrets::{HIDDEN, hide_credentials};

/// An invalid command-line argument. The process exits with code 2.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArgumentError {
    /// Three dashes, or a dash without a name.
    Syntax(String),
    /// There is no such flag.
    NotDefined(String),
    /// The flag needs a value, but is the last argument.
    NeedsArgument(String),
    /// The flag's value cannot be parsed.
    InvalidValue {
        /// The flag.
        flag: &'static Flag,
        /// The value as given.
        value: String,
        /// Why the value is invalid.
        reason: ValueError,
    },
    /// The argument is not valid UTF-8.
    Encoding(String),
    /// Not an error: the user asked for help.
    Help,
}

impl fmt::Display for ArgumentError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax(argument) => {
                write!(formatter, "bad flag syntax: {}", without_secret(argument))
            }
            Self::NotDefined(name) => {
                write!(formatter, "flag provided but not defined: -{name}")?;
                let hint = match name.strip_suffix("ca-file") {
                    Some(side @ ("" | "peer-")) => Some(format!("use --{side}trusted-ca-file")),
                    _ => hints::for_flag(name),
                };
                write_hint(formatter, hint)
            }
            Self::NeedsArgument(name) => write!(formatter, "flag needs an argument: -{name}"),
            Self::InvalidValue { flag, value, reason } => {
                let hint = hints::for_value(flag, value);
                let value = quote(value);
                let name = flag.name;
                match flag.kind {
                    Kind::Bool => {
                        write!(formatter, "invalid boolean value {value} for -{name}: {reason}")
                    }
                    _ => write!(formatter, "invalid value {value} for flag -{name}: {reason}"),
                }?;
                write_hint(formatter, hint)
            }
            Self::Encoding(argument) => {
                write!(formatter, "argument is not UTF-8: {}", without_secret(argument))
            }
            Self::Help => formatter.write_str("flag: help requested"),
        }
    }
}

impl std::error::Error for ArgumentError {}

fn write_hint(formatter: &mut fmt::Formatter<'_>, hint: Option<String>) -> fmt::Result {
    hint.map_or(Ok(()), |hint| write!(formatter, "\n{hint}"))
}

/// Sets `values` from the arguments after the program name, and returns the remaining positional arguments.
///
/// Parsing stops at the first non-flag argument, at `-`, or after `--`.
///
/// # Errors
/// [`ArgumentError`] for the first invalid argument, or [`ArgumentError::Help`] for `-h` and `-help`.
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
        let value = |is_switch| match value {
            Some(value) => Ok(value),
            None if is_switch => Ok("true".to_owned()),
            None => {
                rest.next().cloned().ok_or_else(|| ArgumentError::NeedsArgument(name.to_owned()))
            }
        };
        if let Some(successor) = old_etcd::successor(name) {
            let text = value(old_etcd::is_switch(name))?;
            values.add_old(OldSetting { name: format!("--{name}"), successor, text });
            continue;
        }
        let flag = find(name).ok_or_else(|| match name {
            "help" | "h" => ArgumentError::Help,
            _ => ArgumentError::NotDefined(name.to_owned()),
        })?;
        let value = value(flag.is_switch())?;
        values
            .set(flag, &value, ValueOrigin::Given)
            .map_err(|reason| ArgumentError::InvalidValue { flag, value, reason })?;
    }
    Ok(rest.cloned().collect())
}

/// Returns the arguments with secrets redacted, for logs and debug pages.
pub fn without_secrets(arguments: &[String]) -> Vec<String> {
    let mut hide_next = false;
    let hidden = arguments.iter().map(|argument| {
        let hide = std::mem::replace(&mut hide_next, is_secret_flag(argument));
        if hide { HIDDEN.to_owned() } else { without_secret(argument) }
    });
    hidden.collect()
}

fn without_secret(argument: &str) -> String {
    match argument.split_once('=') {
        Some((name, _)) if is_secret_flag(name) => format!("{name}={HIDDEN}"),
        _ => hide_credentials(argument).into_owned(),
    }
}

fn is_secret_flag(word: &str) -> bool {
    let name = word.trim_start_matches('-');
    // The path of a v2 discovery URL is the cluster's token.
    word.starts_with('-')
        && (find(name).is_some_and(Flag::is_secret)
            || old_etcd::successor(name) == Some(old_etcd::Successor::V2Discovery))
}
