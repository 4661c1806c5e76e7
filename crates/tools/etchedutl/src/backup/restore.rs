//! `etchedutl backup restore`: restores into a data directory or a snapshot file. With `--prefix` or `--only-key`,
//! restores into a running cluster.

use std::env::temp_dir;
use std::io::{Write as _, stderr};
use std::path::Path;

use etched_backup::locks::is_named_like_lock;
use etched_backup::{
    Difference, Error, HistoryRetention, KeyRange, KeysPlan, KeysRestored, RestoreError, Restored,
    TargetServer, UNKNOWN_TTL, View, cluster_id, restore, restore_keys, restore_snapshot,
};
use etched_command_line::cobra::{Flag, FlagSpec, ParsedArguments};
use etched_command_line::flags;
use serde_json::json;

use super::bump;
use super::moment::{AT, REVISION, ResolvedRevision, RevisionSpec, message};
use super::show::{self, ChangeLabels, SHOW_SECRETS, Style};
use super::{FROM, IDENTITY, TIMELINE, format_time, is_json, with_backup};
use crate::Failure;
use crate::access::{self, client_config};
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
        "Restore only the keys with this prefix, except locks, into the running cluster at --endpoints. Shows the changes, and makes them only with --apply";
    ONLY_KEY = "only-key", String, "",
        "Like --prefix, but restores exactly this key";
    SNAPSHOT = "snapshot-file", String, "",
        "Write a new snapshot file in the format of \"etcdctl snapshot save\", instead of a data directory";
    COMPACT = "compact", bool, "",
        "Omit all history. By default, the restore keeps the revisions that the cluster had not compacted";
}

flags! {
    TO = "to", String, "etched",
        "Server that will use the data directory: etched, etcd, or a version from etcd-3.4 to etcd-3.7";
    APPLY = "apply", bool, "", "With --prefix or --only-key: write the changes to the cluster";
    SHOWN = "shown", u64, "0",
        "With --apply: the revision at which the changes were previewed. The restore stops if a key has changed since then";
    ALLOW_LOCK = "allow-lock", bool, "",
        "With --only-key: restore the key although it looks like a lock. A restored lock can block clients, or get two holders";
    ALLOW_LARGE = "allow-large-values", bool, "",
        "With --apply: also write values that are too large for a transaction, which can overwrite a concurrent write";
}

pub(super) const FLAGS: [FlagSpec; 37] =
    concat_flags(&[&SELECTION_FLAGS, &DIRECTORY_FLAGS, &CLUSTER_FLAGS]);

/// Flags that apply only to a restore into a directory, followed by those that apply only to a restore into a cluster.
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
const CLUSTER_FLAGS: [FlagSpec; 19] = concat_flags(&[
    &[APPLY.spec, SHOWN.spec, ALLOW_LOCK.spec, ALLOW_LARGE.spec, SHOW_SECRETS.spec],
    &access::FLAGS,
]);

const PLAN_LABELS: ChangeLabels = ["create", "change", "delete"];

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let is_json = is_json(args)?;
    let revision_spec = RevisionSpec::from_flags(args)?;
    // An empty value usually comes from an unset shell variable.
    let is_empty = |flag: &&Flag<String>| args.has(flag) && args.text(flag).is_empty();
    if let Some(flag) = [AT, PREFIX, ONLY_KEY, SNAPSHOT].iter().find(is_empty) {
        return Err(bad_arguments(&format!("--{} is empty", flag.name)));
    }
    let keys = match (args.text(&PREFIX), args.text(&ONLY_KEY)) {
        ("", "") => None,
        (prefix, "") => Some(KeyRange::with_prefix(prefix.as_bytes())),
        ("", key) => Some(KeyRange::single(key.as_bytes())),
        _ => return Err(bad_arguments("--prefix and --only-key cannot be used together")),
    };
    if let Some(keys) = keys {
        return into_cluster(args, revision_spec, keys, is_json);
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

fn history(args: &ParsedArguments, resolved: &ResolvedRevision) -> HistoryRetention {
    if args.get(&COMPACT) {
        HistoryRetention::From(resolved.revision)
    } else {
        HistoryRetention::Uncompacted
    }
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
            let history = history(args, &resolved);
            let restored = restore_snapshot(
                &backup,
                &resolved.timeline,
                resolved.revision,
                history,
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
            let history = history(args, &resolved);
            let restored = restore(
                &backup,
                &resolved.timeline,
                resolved.revision,
                history,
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
        format!("users, roles and passwords are restored as of {time}: the backup has no later copy of them for this revision\n")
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
    is_json: bool,
) -> Result<String, Failure> {
    let access = client_config(args)?;
    if let Some(name) = first_specified(args, &DIRECTORY_FLAGS)
        .or(first_specified(args, &[SNAPSHOT.spec, COMPACT.spec]))
    {
        let text = format!(
            "--{name} applies only to a data directory, but --prefix and --only-key restore into a running cluster"
        );
        return Err(bad_arguments(&text));
    }
    let apply = args.get(&APPLY);
    let preview_revision = i64::try_from(args.get(&SHOWN)).ok().filter(|revision| *revision > 0);
    if preview_revision.is_some() && !apply {
        return Err(bad_arguments("--shown needs --apply"));
    }
    let is_single_key = args.has(&ONLY_KEY);
    let allows_lock = args.get(&ALLOW_LOCK);
    if allows_lock && !is_single_key {
        return Err(bad_arguments("--allow-lock needs --only-key"));
    }
    let plan = KeysPlan { preview_revision, apply, allows_large_values: args.get(&ALLOW_LARGE) };
    let style = Style::new(args, is_json);
    let mut choose = |difference: &Difference| print_and_select(difference, allows_lock, style);
    let (resolved, restored) = with_backup(args, async |backup| {
        let resolved = revision_spec.resolve(&backup).await?;
        let name = resolved.timeline.name;
        let id = cluster_id(&access).await;
        let id = id.map_err(|error| format!("cannot use the cluster: {error}"))?;
        if id != name.cluster && args.text(&TIMELINE).is_empty() {
            return Err(format!(
                "the backup belongs to cluster {:x}, not to cluster {id:x}; to restore its keys there anyway, add \
                 --timeline {name}",
                name.cluster
            ));
        }
        let view =
            View::at(&backup, &resolved.timeline, resolved.revision, keys, &temp_dir()).await;
        let view = view.map_err(message)?;
        show::warn_of_damage(&view);
        let restored = restore_keys(&view, &access, plan, &mut choose).await;
        Ok::<_, String>((resolved, restored.map_err(|error| error.to_string())?))
    })?;
    if is_single_key && restored.skipped > 0 {
        let text =
            "the key was not restored: a restored lock can block clients, or get two holders";
        return Err(Failure::Failed(text.to_owned()));
    }
    eprint!("{}", leases_text(restored.unknown_leases));
    Ok(if is_json { String::new() } else { keys_text(&resolved, restored, apply, is_single_key) })
}

/// Prints the action for a key, and returns whether to restore the key.
fn print_and_select(difference: &Difference, allows_lock: bool, style: Style) -> bool {
    // A closed pipe must not stop a restore half way.
    if !allows_lock && difference.old.iter().chain(&difference.new).any(is_named_like_lock) {
        let key = show::key(&difference.kv().key);
        let _ = writeln!(
            stderr(),
            "skip {key}: it looks like a lock; if it is not a lock, restore it with --only-key and --allow-lock"
        );
        return false;
    }
    let _ = show::print(&style.difference(difference, PLAN_LABELS, None));
    true
}

fn keys_text(
    resolved: &ResolvedRevision,
    restored: KeysRestored,
    apply: bool,
    is_single_key: bool,
) -> String {
    let from = resolved.revision;
    let KeysRestored { revision, keys, has_keys, .. } = restored;
    match keys {
        0 if !has_keys && is_single_key => {
            format!("nothing to restore: neither the cluster nor revision {from} has this key\n")
        }
        0 if !has_keys => {
            format!(
                "nothing to restore: neither the cluster nor revision {from} has a key with this prefix\n"
            )
        }
        0 if restored.skipped > 0 => {
            format!("nothing to restore: only the skipped keys differ from revision {from}\n")
        }
        0 if resolved.end.is_some() => format!(
            "nothing to restore: all keys are as at revision {from}, the last one in the backup; use --at or --revision to select an earlier one\n"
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
