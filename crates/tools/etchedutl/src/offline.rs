//! `etchedutl hashkv` and `etchedutl defrag`, which operate on the database of a stopped etched or etcd member.
//! `hashkv` also accepts a snapshot.

use std::path::Path;

use etched_command_line::go_values::io_reason;
use etched_datadir::error::StartError;
use etched_datadir::offline::{Offline, store_file};
use etched_mvcc::KvHash;
use etched_recover::{ReadError, check_complete, hash_etcd_database};

use crate::data_dir::require_store;
use crate::output::Format;
use crate::progress::with_progress_bar;
use crate::usage::{TIMEOUT, WRITE_OUT};
use crate::{Failure, etcd_database};
use etched_command_line::cobra::{ArgumentError, ParsedArguments};
use etched_command_line::flags;

flags! {
    /// Flags of `hashkv`.
    pub(crate) const HASH_KV_FLAGS;

    REVISION = "rev", i64, "0", "Hash the history up to this revision; 0 includes all revisions";
}

flags! {
    /// Flags of `defrag`.
    pub(crate) const DEFRAG_FLAGS;

    DATA_DIR = "data-dir", String, "",
        "Required. Data directory to defragment, which must not be in use by etched or etcd";
}

/// Hashes a database's keys.
///
/// # Errors
/// [`Failure`].
pub(crate) fn hash_kv(args: &ParsedArguments) -> Result<String, Failure> {
    let [file] = args.positionals.as_slice() else {
        return Err(ArgumentError::Count { wanted: 1, given: args.positionals.len() }.into());
    };
    let format = Format::parse(args.text(&WRITE_OUT))?;
    check_exists(Path::new(file)).map_err(Failure::Failed)?;
    let revision = args.get(&REVISION);
    let file = Path::new(file);
    let hash = with_progress_bar(|progress| {
        if is_etcd_database(file) {
            return hash_of_etcd(args, file, revision);
        }
        let hash = offline(args).hash_kv(file, revision, progress);
        // Check only now: the file was incomplete while the hash waited for a server to stop. A lock or damage is the
        // more useful error.
        if matches!(hash, Ok(_) | Err(StartError::Store(_))) {
            check_complete(file).map_err(|error| error.to_string())?;
        }
        hash.map_err(|error| message(&error))
    });
    hash.map(|hash| format.hash(&hash)).map_err(Failure::Failed)
}

/// Whether the file has the format of etcd's databases and snapshots, even if it is damaged.
fn is_etcd_database(file: &Path) -> bool {
    // Rule out etched's format first, because a stored value can look like a bbolt meta page.
    if Offline::is_store(file).unwrap_or(true) {
        return false;
    }
    let Ok(file) = std::fs::File::open(file) else { return false };
    !matches!(
        etched_bolt::Database::open(file),
        Err(etched_bolt::Error::Invalid | etched_bolt::Error::Io(_))
    )
}

fn hash_of_etcd(args: &ParsedArguments, file: &Path, revision: i64) -> Result<KvHash, String> {
    etcd_database::wait_until_unused(file, offline(args).lock_timeout)
        .map_err(|error| error.to_string())?;
    check_complete(file).map_err(|error| error.to_string())?;
    hash_etcd_database(file, revision).map_err(|error| match error {
        ReadError::Start(error) => message(&error),
        error => error.to_string(),
    })
}

/// Releases a database's free pages to the file system.
///
/// # Errors
/// [`Failure`].
pub(crate) fn defragment(args: &ParsedArguments) -> Result<String, Failure> {
    let data_dir = args.text(&DATA_DIR);
    if data_dir.is_empty() {
        return Err(ArgumentError::Required(DATA_DIR.name).into());
    }
    let store = store_file(Path::new(data_dir));
    let result = require_store(Path::new(data_dir)).and_then(|()| {
        with_progress_bar(|progress| {
            if is_etcd_database(&store) {
                let result = etcd_database::defragment(&store, offline(args).lock_timeout);
                return result.map(|()| false).map_err(|error| error.to_string());
            }
            offline(args).defragment(Path::new(data_dir), progress).map_err(|error| message(&error))
        })
    });
    if result == Ok(true) {
        eprintln!("warning: the database now has a newer format, which an older etched refuses");
    }
    result.map(|_| String::new()).map_err(|reason| {
        Failure::Failed(format!("Failed to defragment etcd data[{data_dir}] ({reason})"))
    })
}

fn check_exists(file: &Path) -> Result<(), String> {
    let found = std::fs::metadata(file);
    found.map(|_| ()).map_err(|error| format!("stat {}: {}", file.display(), io_reason(&error)))
}

fn offline(args: &ParsedArguments) -> Offline {
    let timeout = args.get(&TIMEOUT).to_duration();
    Offline { lock_timeout: Some(timeout).filter(|timeout| !timeout.is_zero()) }
}

/// Formats the error as etcdutl does, without the server's prefix.
fn message(error: &StartError) -> String {
    match error {
        StartError::Store(error) => error.to_string().trim_start_matches("etcdserver: ").to_owned(),
        error => error.to_string(),
    }
}
