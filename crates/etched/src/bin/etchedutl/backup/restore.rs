//! `etchedutl backup restore`: into a data directory, or with `--prefix` into a running cluster.

use std::env::temp_dir;
use std::path::Path;

use etched::cobra::{Flag, Kind, ParsedArguments};
use etched_backup::{
    Difference, Error, Keys, KeysPlan, KeysRestored, RestoreError, Restored, Server, UNKNOWN_TTL,
    View, restore, restore_keys,
};
use etched_server::Restore;
use serde_json::json;

use super::access::{self, access};
use super::moment::{AT, Found, REVISION, Wanted, message};
use super::show::{self, Words};
use super::{FROM, TIMELINE, flag, is_json, time, with_backup};
use crate::Failure;
use crate::progress::with_progress_bar;
use crate::restore as directory;

const TO: Flag =
    flag("to", Kind::Text, "etched", "Server that will use the directory: etched or etcd");
const PREFIX: Flag = flag(
    "prefix",
    Kind::Text,
    "",
    "Restore only the keys with this prefix, into the running cluster at --endpoints. Shows the changes; makes them only with --apply",
);
const APPLY: Flag = flag("apply", Kind::Switch, "", "With --prefix: make the changes");
const SHOWN: Flag = flag(
    "shown",
    Kind::Number,
    "0",
    "With --apply: the revision at which the changes were shown. If a key was changed later, the restore stops",
);

pub(super) const FLAGS: [Flag; 23] = {
    let mut flags = [FROM; 23];
    let (shared, rest) = flags.split_at_mut(5);
    let (of_directory, of_cluster) = rest.split_at_mut(OF_DIRECTORY.len());
    shared.copy_from_slice(&[FROM, TIMELINE, AT, REVISION, PREFIX]);
    of_directory.copy_from_slice(&OF_DIRECTORY);
    of_cluster.copy_from_slice(&OF_CLUSTER);
    flags
};

/// The flags that only a restore into a directory has, and those that only a restore into a cluster has.
const OF_DIRECTORY: [Flag; 9] = [
    TO,
    directory::DATA_DIR,
    directory::WAL_DIR,
    directory::CLUSTER,
    directory::TOKEN,
    directory::PEER_URLS,
    directory::NAME,
    directory::BUMP,
    directory::COMPACTED,
];
const OF_CLUSTER: [Flag; 9] = [
    APPLY,
    SHOWN,
    access::ENDPOINTS,
    access::CA,
    access::CERT,
    access::KEY,
    access::SKIP_VERIFY,
    access::USER,
    access::PASSWORD,
];

const PLANNED: Words = ["create", "change", "delete"];

pub(super) fn run(given: &ParsedArguments, usage: String) -> Result<String, Failure> {
    let is_json = is_json(given)?;
    let wanted = Wanted::of(given)?;
    let prefix = given.text(&PREFIX);
    if !prefix.is_empty() {
        return into_cluster(given, usage, wanted, Keys::with_prefix(prefix.as_bytes()), is_json);
    }
    if let Some(name) = first_given(given, &OF_CLUSTER) {
        return Err(refused(&format!("--{name} needs --prefix")));
    }
    into_directory(given, usage, wanted, is_json)
}

fn first_given(given: &ParsedArguments, flags: &[Flag]) -> Option<&'static str> {
    flags.iter().find(|flag| given.text(flag) != flag.default).map(|flag| flag.name)
}

fn refused(text: &str) -> Failure {
    Failure::BadArguments(text.to_owned())
}

fn into_directory(
    given: &ParsedArguments,
    usage: String,
    wanted: Wanted,
    is_json: bool,
) -> Result<String, Failure> {
    let server = match given.text(&TO) {
        "etched" => Server::Etched,
        "etcd" if given.text(&directory::WAL_DIR).is_empty() => Server::Etcd,
        "etcd" => {
            return Err(refused("--wal-dir cannot be used with --to etcd: move member/wal later"));
        }
        other => return Err(refused(&format!("--to is etched or etcd, not {other:?}"))),
    };
    let bump = directory::bump(given)?;
    let plan = directory::plan(given, Path::new(""), bump, given.text(&directory::CLUSTER))?;
    // The last revision, "5m ago" and a local time may mean another revision when the next member is restored.
    let is_fixed =
        matches!(wanted, Wanted::Revision(_)) || given.text(&AT).parse::<jiff::Timestamp>().is_ok();
    if plan.members.len() > 1 && !is_fixed {
        return Err(refused(
            "a cluster with several members needs --revision, or --at with a date and a zone, the same for each member",
        ));
    }
    let (found, restored) = with_progress_bar(|progress| {
        with_backup(given, usage, async |backup| {
            let found = wanted.find(&backup).await?;
            let restored =
                restore(&backup, &found.timeline, found.revision, &plan, server, progress).await;
            Ok::<_, String>((
                found,
                restored.map_err(|error| match error {
                    RestoreError::Backup(error @ Error::Io(_)) => {
                        format!("{}: {error}", plan.data_dir.display())
                    }
                    RestoreError::Backup(error) => message(error),
                    RestoreError::Directory(error) => directory::message(&error),
                })?,
            ))
        })
    })?;
    Ok(directory_text(&plan, &found, &restored, is_json))
}

fn directory_text(plan: &Restore, found: &Found, restored: &Restored, is_json: bool) -> String {
    let Found { revision, end, .. } = found;
    let (dir, old_users) = (plan.data_dir.to_string_lossy(), restored.old_users.map(time));
    if is_json {
        let restored = json!({
            "dataDir": dir,
            "timeline": found.timeline.name.to_string(),
            "revision": revision,
            "damagedBases": restored.damaged_bases,
            "usersOf": old_users,
            "unknownLeases": restored.unknown_leases,
        });
        return format!("{restored}\n");
    }
    let users = old_users.map_or_else(String::new, |time| {
        format!("users, roles and passwords are those of {time}: the backup has no later ones for this revision\n")
    });
    let end = end.map_or_else(String::new, |end| format!(", the last one, of {},", time(end)));
    let leases = leases_text(restored.unknown_leases);
    let damage = |reason| format!("another base was used, because {reason}\n");
    let damages: String = restored.damaged_bases.iter().map(damage).collect();
    format!("restored revision {revision}{end} to {dir}\n{damages}{users}{leases}")
}

fn leases_text(unknown_leases: usize) -> String {
    match unknown_leases {
        0 => String::new(),
        count => format!(
            "leases that get a TTL of {UNKNOWN_TTL} s, because the backup does not have theirs: {count}\n"
        ),
    }
}

fn into_cluster(
    given: &ParsedArguments,
    usage: String,
    wanted: Wanted,
    keys: Keys,
    is_json: bool,
) -> Result<String, Failure> {
    let Some(access) = access(given)? else { return Err(refused("--prefix needs --endpoints")) };
    if let Some(name) = first_given(given, &OF_DIRECTORY) {
        let text =
            format!("--{name} is for a directory, but --prefix restores into a running cluster");
        return Err(refused(&text));
    }
    let apply = given.is_on(APPLY.name);
    let shown = given.text(&SHOWN).parse().ok().filter(|revision| *revision > 0);
    if shown.is_some() && !apply {
        return Err(refused("--shown needs --apply"));
    }
    let mut tell = |difference: &Difference| {
        let text = match is_json {
            true => show::difference_as_json(difference, PLANNED, None),
            false => show::difference(difference, PLANNED, None),
        };
        // A closed pipe must not stop a restore half way.
        let _ = show::print(&text);
    };
    let (found, restored) = with_backup(given, usage, async |backup| {
        let found = wanted.find(&backup).await?;
        let (name, id) = (found.timeline.name, access.cluster_id().await);
        let id = id.map_err(|error| format!("cannot use the cluster: {error}"))?;
        if id != name.cluster && given.text(&TIMELINE).is_empty() {
            return Err(format!(
                "the backup is of cluster {:x}, not of cluster {id:x}; to restore its keys there, add --timeline {name}",
                name.cluster
            ));
        }
        let view = View::at(&backup, &found.timeline, found.revision, keys, &temp_dir()).await;
        let view = view.map_err(message)?;
        let restored = restore_keys(&view, &access, KeysPlan { shown, apply }, &mut tell).await;
        Ok::<_, String>((found, restored.map_err(|error| error.to_string())?))
    })?;
    eprint!("{}", leases_text(restored.unknown_leases));
    Ok(if is_json { String::new() } else { keys_text(&found, restored, apply) })
}

fn keys_text(found: &Found, restored: KeysRestored, apply: bool) -> String {
    let (from, KeysRestored { revision, keys, has_keys, .. }) = (found.revision, restored);
    match keys {
        0 if !has_keys => {
            format!("neither the cluster nor revision {from} has a key with this prefix\n")
        }
        0 if found.end.is_some() => format!(
            "nothing to restore: all keys are as at revision {from}, the last one in the backup; --at or --revision names an earlier one\n"
        ),
        0 => format!("nothing to restore: all keys are as at revision {from}\n"),
        1 if apply => format!("restored 1 key as it was at revision {from}\n"),
        _ if apply => format!("restored {keys} keys as they were at revision {from}\n"),
        _ => format!(
            "{} from revision {from}. Nothing has changed yet: to restore, add --apply --shown {revision}\n",
            show::keys_differ(keys)
        ),
    }
}
