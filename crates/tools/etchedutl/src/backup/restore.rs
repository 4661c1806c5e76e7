//! `etchedutl backup restore`: restores into a data directory or a snapshot file. With `--prefix` or `--only-key`,
//! restores into a running cluster.

use std::path::Path;

use etched_backup::{
    Error, HistoryRetention, RestoreError, RestoreOptions, Restored, TargetServer, UNKNOWN_TTL,
    restore, restore_snapshot,
};
use etched_command_line::cobra::{Flag, FlagSpec, ParsedArguments};
use etched_command_line::flags;
use etched_keys::KeyRange;
use serde_json::json;

use super::moment::{AT, REVISION, ResolvedRevision, RevisionSpec, message};
use super::restore_keys::{self, FLAGS as CLUSTER_FLAGS};
use super::{FROM, IDENTITY, TIMELINE, bump, format_time, is_json, with_backup};
use crate::Failure;
use crate::progress::with_progress_bar;
use crate::restore as directory;
use crate::usage::concat_flags;

flags! {
    /// Flags that select the data to restore, and the form of the result.
    const SELECTION_FLAGS;

    FROM;
    IDENTITY;
    TIMELINE;
    AT;
    REVISION;
    PREFIX = "prefix", String, "",
        "Restore only the keys with this prefix, except locks and the keys of running clients, into the running cluster at --endpoints. Shows the changes, and makes them only with --apply";
    ONLY_KEY = "only-key", String, "",
        "Like --prefix, but restores exactly this key";
    SNAPSHOT = "snapshot-file", String, "",
        "Write a new snapshot file in the format of \"etcdctl snapshot save\", instead of a data directory";
    COMPACT = "compact", bool, "",
        "Omit all history. By default, the restore keeps the revisions that the cluster had not compacted";
    ALLOW_NO_AUTH = "allow-no-auth", bool, "",
        "Restore without authentication if the cluster had it, but the backup lacks the user root. Every client can then read and write all keys";
}

flags! {
    TO = "to", String, "etched",
        "Server that will use the data directory: etched, etcd, or a version from etcd-3.4 to etcd-3.7";
}

pub(super) const FLAGS: [FlagSpec; 39] =
    concat_flags(&[&SELECTION_FLAGS, &DIRECTORY_FLAGS, &CLUSTER_FLAGS]);

/// Flags that apply only to a restore into a directory.
const DIRECTORY_FLAGS: [FlagSpec; 9] = [
    TO.spec,
    directory::DATA_DIR.spec,
    directory::WAL_DIR.spec,
    directory::CLUSTER.spec,
    directory::TOKEN.spec,
    directory::PEER_URLS.spec,
    directory::NAME.spec,
    bump::BUMP.spec,
    bump::COMPACTED.spec,
];

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let is_json = is_json(args)?;
    let revision_spec = RevisionSpec::from_flags(args)?;
    // An empty value usually comes from an unset shell variable.
    let is_empty = |flag: &&Flag<String>| args.has(flag) && args.text(flag).is_empty();
    if let Some(flag) = [AT, PREFIX, ONLY_KEY, SNAPSHOT, restore_keys::SHOWN].iter().find(is_empty)
    {
        return Err(bad_arguments(&format!("--{} is empty", flag.name)));
    }
    let keys = match (args.text(&PREFIX), args.text(&ONLY_KEY)) {
        ("", "") => None,
        (prefix, "") => Some(KeyRange::with_prefix(prefix.as_bytes())),
        ("", key) => Some(KeyRange::single(key.as_bytes())),
        _ => return Err(bad_arguments("--prefix and --only-key cannot be used together")),
    };
    if let Some(keys) = keys {
        return into_cluster(args, revision_spec, keys);
    }
    if let Some(name) = first_specified(args, &CLUSTER_FLAGS) {
        let explanation = match name {
            "key" => {
                "it is the TLS private key for a running cluster. To restore one key, use --only-key"
            }
            _ => "it applies only to a restore into a running cluster",
        };
        let text = format!("--{name} needs --prefix or --only-key: {explanation}");
        return Err(bad_arguments(&text));
    }
    match args.text(&SNAPSHOT) {
        "" => into_directory(args, revision_spec, is_json),
        file => into_file(args, revision_spec, Path::new(file), is_json),
    }
}

fn options(args: &ParsedArguments, resolved: &ResolvedRevision) -> RestoreOptions {
    let history = if args.get(&COMPACT) {
        HistoryRetention::From(resolved.revision)
    } else {
        HistoryRetention::Uncompacted
    };
    RestoreOptions { history, allows_no_auth: args.get(&ALLOW_NO_AUTH) }
}

/// Formats an error from a restore to `path`.
fn error_message(error: RestoreError, path: &Path) -> String {
    match error {
        RestoreError::Backup(error @ Error::Io(_)) => format!("{}: {error}", path.display()),
        RestoreError::Backup(error) => message(error),
        RestoreError::Directory(error) => directory::message(&error),
    }
}

fn into_file(
    args: &ParsedArguments,
    revision_spec: RevisionSpec,
    file: &Path,
    is_json: bool,
) -> Result<String, Failure> {
    if let Some(name) = first_specified(args, &DIRECTORY_FLAGS) {
        return Err(bad_arguments(&format!(
            "--{name} applies only to a data directory: pass it to the tool that restores the snapshot file"
        )));
    }
    let (resolved, restored) = with_progress_bar(|progress| {
        with_backup(args, async |backup| {
            let resolved = revision_spec.resolve(&backup).await?;
            let restored = restore_snapshot(
                &backup,
                &resolved.timeline,
                resolved.revision,
                options(args, &resolved),
                file,
                progress,
            )
            .await;
            Ok::<_, String>((resolved, restored.map_err(|error| error_message(error, file))?))
        })
    })?;
    Ok(restored_text(("snapshotFile", file), &resolved, &restored, 0, is_json))
}

fn first_specified(args: &ParsedArguments, flags: &[FlagSpec]) -> Option<&'static str> {
    flags.iter().find(|flag| args.overrides(flag)).map(|flag| flag.name)
}

fn bad_arguments(text: &str) -> Failure {
    Failure::BadArguments(text.to_owned())
}

fn into_directory(
    args: &ParsedArguments,
    revision_spec: RevisionSpec,
    is_json: bool,
) -> Result<String, Failure> {
    let server =
        directory::release(args, args.text(&TO))?.map_or(TargetServer::Etched, TargetServer::Etcd);
    let requested_bump = bump::requested(args)?;
    let mut plan = directory::plan(args, Path::new(""), 0, args.text(&directory::CLUSTER))?;
    // The latest revision, a relative time such as "5m ago" and a local time may all resolve to a different revision
    // when the next member is restored.
    if plan.members.len() > 1 && !revision_spec.is_absolute() {
        return Err(bad_arguments(
            "to restore several members, pass each the same --revision, or the same --at with a date and a time zone",
        ));
    }
    let (resolved, restored) = with_progress_bar(|progress| {
        with_backup(args, async |backup| {
            let resolved = revision_spec.resolve(&backup).await?;
            let bump =
                bump::choose(requested_bump, &backup, resolved.revision, plan.members.len())?;
            plan.bump_revision = Some(bump).filter(|bump| *bump > 0);
            let restored = restore(
                &backup,
                &resolved.timeline,
                resolved.revision,
                options(args, &resolved),
                &plan,
                server,
                progress,
            )
            .await;
            Ok::<_, String>((
                resolved,
                restored.map_err(|error| error_message(error, &plan.data_dir))?,
            ))
        })
    })?;
    let bump = plan.bump_revision.unwrap_or_default();
    Ok(restored_text(("dataDir", &plan.data_dir), &resolved, &restored, bump, is_json))
}

/// Formats the result of a restore. `field` is the JSON key for the output path.
fn restored_text(
    (field, path): (&str, &Path),
    resolved: &ResolvedRevision,
    restored: &Restored,
    bump: u64,
    is_json: bool,
) -> String {
    let ResolvedRevision { revision, end, .. } = resolved;
    let dir = path.to_string_lossy();
    let old_users = restored.stale_auth_time.map(format_time);
    if is_json {
        let restored = json!({
            field: dir,
            "timeline": resolved.timeline.name.to_string(),
            "revision": revision,
            "bumpRevision": bump,
            "compactRevision": restored.floor,
            "damagedBases": restored.damaged_bases,
            "usersOf": old_users,
            "unknownLeases": restored.unknown_leases,
        });
        return format!("{restored}\n");
    }
    let users = old_users.map_or_else(String::new, |time| {
        let open = if restored.auth.enabled { "" } else { "authentication was disabled then, so every client can read and write all keys\n" };
        format!("users, roles and passwords are restored as of {time}: the backup has no later copy of them for this revision\n{open}")
    });
    let end =
        end.map_or_else(String::new, |end| format!(", the last one, of {},", format_time(end)));
    let leases = leases_text(restored.unknown_leases);
    let damage = |reason| format!("another base was used, because {reason}\n");
    let damages: String = restored.damaged_bases.iter().map(damage).collect();
    let bump = match bump {
        0 => String::new(),
        bump => format!("raised the revision by {bump}, and marked the older ones as compacted\n"),
    };
    format!("restored revision {revision}{end} to {dir}\n{bump}{damages}{users}{leases}")
}

fn leases_text(unknown_leases: usize) -> String {
    match unknown_leases {
        0 => String::new(),
        count => format!(
            "leases that get a TTL of {UNKNOWN_TTL} s, because their original TTL is not in the backup: {count}\n"
        ),
    }
}

fn into_cluster(
    args: &ParsedArguments,
    revision_spec: RevisionSpec,
    keys: KeyRange,
) -> Result<String, Failure> {
    if let Some(name) = first_specified(args, &DIRECTORY_FLAGS)
        .or(first_specified(args, &[SNAPSHOT.spec, COMPACT.spec, ALLOW_NO_AUTH.spec]))
    {
        let text = format!(
            "--{name} applies only to a data directory, but --prefix and --only-key restore into a running cluster"
        );
        return Err(bad_arguments(&text));
    }
    restore_keys::run(args, revision_spec, &keys, args.has(&ONLY_KEY))
}
