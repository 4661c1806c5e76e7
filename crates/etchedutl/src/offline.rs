//! `etchedutl hashkv` and `etchedutl defrag`, for the store of a stopped server.

use std::path::Path;
use std::time::Duration;

use etched_cli::go_values::{GoDuration, io_reason};
use etched_server::{Offline, StartError, store_file};

use crate::Failure;
use crate::output::Format;
use crate::progress::with_progress_bar;
use crate::usage::{TIMEOUT, WRITE_OUT};
use etched_cli::cobra::{ArgumentError, Flag, Kind, ParsedArguments};

const REVISION: Flag = Flag {
    name: "rev",
    short: None,
    kind: Kind::Signed,
    default: "0",
    help: "maximum revision to hash (default: latest revision)",
};
const DATA_DIR: Flag = Flag {
    name: "data-dir",
    short: None,
    kind: Kind::Text,
    default: "",
    help: "Required. Defragments a data directory not in use by etched.",
};
/// Flags of `hashkv`.
pub(crate) const HASH_KV_FLAGS: [Flag; 1] = [REVISION];
/// Flags of `defrag`.
pub(crate) const DEFRAG_FLAGS: [Flag; 1] = [DATA_DIR];

/// The hash of a store's keys; `usage` is how the command is called.
///
/// # Errors
/// [`Failure`].
pub(crate) fn hash_kv(given: &ParsedArguments, usage: String) -> Result<String, Failure> {
    let [file] = given.positionals.as_slice() else {
        let error = ArgumentError::Count { wanted: 1, given: given.positionals.len() };
        return Err(Failure::Arguments { error, usage });
    };
    let format = Format::parse(given.text(&WRITE_OUT))?;
    check_exists(Path::new(file)).map_err(Failure::Failed)?;
    let revision = given.text(&REVISION).parse().unwrap_or_default();
    let hash =
        with_progress_bar(|progress| offline(given).hash_kv(Path::new(file), revision, progress));
    hash.map(|hash| format.hash(&hash)).map_err(|error| Failure::Failed(message(&error)))
}

/// Gives a store's free pages back.
///
/// # Errors
/// [`Failure`].
pub(crate) fn defragment(given: &ParsedArguments, usage: String) -> Result<String, Failure> {
    let data_dir = given.text(&DATA_DIR);
    if data_dir.is_empty() {
        let error = ArgumentError::Required(DATA_DIR.name);
        return Err(Failure::Arguments { error, usage });
    }
    let done = check_exists(&store_file(Path::new(data_dir))).and_then(|()| {
        let done =
            with_progress_bar(|progress| offline(given).defragment(Path::new(data_dir), progress));
        done.map_err(|error| message(&error))
    });
    if done == Ok(true) {
        eprintln!("warning: the store now has a newer format, which an older etched refuses");
    }
    done.map(|_| String::new()).map_err(|reason| {
        Failure::Failed(format!("Failed to defragment etcd data[{data_dir}] ({reason})"))
    })
}

fn check_exists(file: &Path) -> Result<(), String> {
    let found = std::fs::metadata(file);
    found.map(|_| ()).map_err(|error| format!("stat {}: {}", file.display(), io_reason(&error)))
}

fn offline(given: &ParsedArguments) -> Offline {
    let timeout =
        GoDuration::parse(given.text(&TIMEOUT)).map_or(Duration::ZERO, GoDuration::to_duration);
    Offline { lock_timeout: Some(timeout).filter(|timeout| !timeout.is_zero()) }
}

/// The error in the words of etcdutl, without the words that a server puts before it.
fn message(error: &StartError) -> String {
    match error {
        StartError::Store(error) => error.to_string().trim_start_matches("etcdserver: ").to_owned(),
        error => error.to_string(),
    }
}
