//! `etchedutl migrate`: moves data between etcd and etched.
//!
//! ```text
//! --check       checks whether etched can convert etcd's data directory; changes nothing
//! --rehearse    replays the WAL of a copy of etcd's directory, and compares the result with etcd's (`rehearse`)
//! --to etcd-3.N writes a data directory for that etcd; etched's directory is unchanged, except with `in_place`
//! --from URLS   copies a running etcd into a data directory for etched, or into a snapshot file (`copy`)
//! ```
//! `--check` runs every startup step that precedes the first write, and also reads every page of the database. Startup
//! accepts data directories from etcd 3.4 to 3.8.

mod copy;
mod in_place;
mod rehearse;
mod settings;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_command_line::cobra::{ArgumentError, FlagSpec, ParsedArguments};
use etched_command_line::flags;
use etched_command_line::go_values::io_reason;
use etched_datadir::etcd_release::Release;
use etched_datadir::export::{Export, Exported, export_for};
use etched_datadir::offline::{ConversionNeeds, Offline, free_beside, store_file};
use etched_datadir::paths::Paths;
use etched_datadir::progress::Progress;
use etched_datadir::takeover::{EtcdDirectory, check as check_take_over};
use etched_server_flags::review::Directory;

use crate::data_dir::require_store;
use crate::output::Format;
use crate::progress::with_progress_bar;
use crate::usage::concat_flags;
use crate::{Failure, access, restore, sanitize};

flags! {
    const OWN_FLAGS;

    CHECK = "check", bool, "",
        "Check whether etched can convert the data directory of etcd or of an older etched, without changing it";
    DATA_DIR = "data-dir", String, "",
        "Required, except with --snapshot-file. The data directory for --check, a copy of it for --rehearse, the etched data directory for --to, or the new directory for --from";
    OUT_DIR = "out-dir", String, "",
        "With --to: the new data directory to create. Required unless --in-place is set";
    TO = "to", String, "",
        "Convert an etched data directory for etcd-3.5, etcd-3.6 or etcd-3.7. The value etcd means 3.7 and 3.8";
    WAL_DIR = "wal-dir", String, "",
        "Separate directory for the WAL, if the WAL is not inside the data directory";
}

/// The command's flags.
pub(crate) const FLAGS: [FlagSpec; 27] = concat_flags(&[
    &OWN_FLAGS,
    &[copy::FROM.spec, copy::FOLLOW.spec, copy::SNAPSHOT.spec],
    &[rehearse::SNAPSHOT.spec, rehearse::WORK_DIR.spec, settings::FILE.spec],
    &[in_place::IN_PLACE.spec, in_place::ALL_STOPPED.spec],
    &access::CONNECTION,
    &[restore::TOKEN.spec, restore::PEER_URLS.spec, restore::NAME.spec],
]);

/// The estimated conversion speed. It lies between the speeds measured with one million and ten million keys on a local
/// disk. The duration of the check itself would be a poor estimate, because it includes reading the WAL.
const BYTES_PER_MILLISECOND: u64 = 100_000;
/// The estimated conversion time for the smallest database.
const MILLISECONDS_MIN: u64 = 100;
/// Free space needed in addition to the new database. At startup, etched reserves space for the WAL and for deletions.
const MARGIN_BYTES: u64 = 64 << 20;

/// The check cannot read the users of a running member.
const ROOT_PASSWORD_CAVEAT: &str = "a root password is set, so check that \"etcdctl auth status\" prints true; \
    otherwise, enable authentication or remove the password, or etched may refuse to start";

/// Whether the arguments select a supported mode of `migrate`, or request help.
pub(crate) fn is_supported(arguments: &[String]) -> bool {
    arguments.iter().any(|word| {
        matches!(word.split('=').next(), Some("--check" | "--from" | "--rehearse" | "--to"))
            || matches!(word.as_str(), "-h" | "--help")
    })
}

/// Returns the error for arguments that select no supported mode.
pub(crate) fn unsupported() -> Failure {
    Failure::Unsupported(
        "migrate needs one of --check, --from URLS or --to etcd; or --rehearse SNAPSHOT. etched does not support --target-version",
    )
}

/// Runs the command.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let to = args.text(&TO);
    let checks = args.get(&CHECK);
    let is_set = |flag| !args.text(flag).is_empty();
    let is_rehearsal = is_set(&rehearse::SNAPSHOT);
    let is_in_place = args.get(&in_place::IN_PLACE);
    for (is_invalid, text) in [
        (
            is_in_place && (!is_set(&TO) || is_set(&OUT_DIR) || is_set(&WAL_DIR)),
            "--in-place needs --to, and cannot be used together with --out-dir or --wal-dir",
        ),
        (args.get(&in_place::ALL_STOPPED) && !is_in_place, "--all-stopped needs --in-place"),
        (
            is_rehearsal && (checks || is_set(&TO) || is_set(&OUT_DIR) || is_set(&copy::FROM)),
            "--rehearse cannot be used together with --check, --from, --to or --out-dir",
        ),
        (is_set(&copy::SNAPSHOT) && !is_set(&copy::FROM), "--snapshot-file needs --from"),
        (is_set(&rehearse::WORK_DIR) && !is_rehearsal, "--work-dir needs --rehearse"),
        (
            is_set(&settings::FILE) && !is_rehearsal && !checks && !is_set(&TO),
            "--settings needs --rehearse, --check or --to",
        ),
    ] {
        if is_invalid {
            return Err(Failure::BadArguments(text.to_owned()));
        }
    }
    if is_set(&copy::FROM) {
        if checks || !to.is_empty() {
            let text = "--from cannot be used together with --check or --to";
            return Err(Failure::BadArguments(text.to_owned()));
        }
        return copy::run(args);
    }
    if to.is_empty() && !checks && !is_rehearsal {
        return Err(unsupported());
    }
    if checks && !to.is_empty() {
        let text = "--check and --to cannot be used together: --check reads etcd's data directory, \
                    --to reads etched's";
        return Err(Failure::BadArguments(text.to_owned()));
    }
    let out_dir = (is_set(&TO) && !is_in_place).then_some(&OUT_DIR);
    for flag in [Some(&DATA_DIR), out_dir].into_iter().flatten() {
        if args.text(flag).is_empty() {
            return Err(ArgumentError::Required(flag.name).into());
        }
    }
    match Release::parse(to) {
        _ if is_rehearsal => rehearse::run(args, args.text(&DATA_DIR).into(), args.path(&WAL_DIR)),
        _ if checks => check(args),
        Some(Release::OLDEST) => Err(Failure::BadArguments(format!(
            "etcd 3.4 cannot apply etched's log: save a snapshot, and use etchedutl snapshot restore --to {to}"
        ))),
        Some(release) if is_in_place => in_place::run(args, args.text(&DATA_DIR), release),
        Some(release) => export_to_etcd(args, release),
        None => Err(Failure::BadArguments(format!(
            "--to must be etcd, etcd-3.5, etcd-3.6 or etcd-3.7, not {to:?}"
        ))),
    }
}

fn is_etcd_data_dir(data_dir: &str) -> bool {
    let file = std::fs::File::open(store_file(Path::new(data_dir)));
    file.is_ok_and(|file| etched_bolt::Database::open(file).is_ok())
}

/// Runs `--to`: writes a data directory for etcd.
fn export_to_etcd(args: &ParsedArguments, release: Release) -> Result<String, Failure> {
    let data_dir = args.text(&DATA_DIR);
    let out_dir = args.text(&OUT_DIR);
    let format = Format::simple_or_json(args)?;
    let to = args.text(&TO);
    require_store(Path::new(data_dir)).map_err(Failure::Failed)?;
    if is_etcd_data_dir(data_dir) {
        return Err(Failure::Failed(format!(
            "{data_dir} already is a data directory of etcd; --to converts only etched data directories"
        )));
    }
    let (etched_settings, quota_bytes) = settings::for_rollback(args)?;
    let plan =
        Export { data_dir: data_dir.into(), wal_dir: args.path(&WAL_DIR), out_dir: out_dir.into() };
    let exported = with_progress_bar(|progress| export_for(release, &plan, progress));
    let (exported, needs_all_members) = exported.map_err(|error| {
        let reason = restore::export_message(&error);
        Failure::Failed(format!("cannot migrate {data_dir} to {to}: {reason}"))
    })?;
    let Exported { member_id, cluster_id, index, term, waiting, database_bytes } = exported;
    Ok(match format {
        Format::Json => {
            let name = serde_json::Value::from(out_dir);
            format!(
                "{{\"outDir\":{name},\"memberID\":{member_id},\"clusterID\":{cluster_id},\"index\":{index},\
                 \"term\":{term},\"entriesBehind\":{waiting},\"databaseBytes\":{database_bytes},\
                 \"needsAllStopped\":{needs_all_members},\"etchedOnlySettings\":{}}}\n",
                serde_json::Value::from(etched_settings)
            )
        }
        _ => format!(
            "wrote a data directory for {to}: {out_dir}\n\
             member {member_id:x} of cluster {cluster_id:x}\n\
             database of {database_bytes} bytes at index {index} of term {term}, {waiting} later entries in the write-ahead log\n\
             {quota}{advice}{data_dir} has not changed; start etched on {data_dir} or etcd on {out_dir}, never both\n",
            quota = quota_advice(database_bytes, quota_bytes),
            advice = advice(release, needs_all_members, &etched_settings)
        ),
    })
}

/// Returns the remaining steps before starting etcd. `etched_settings` lists the etched-only settings.
fn advice(release: Release, needs_all_members: bool, etched_settings: &[String]) -> String {
    let mut text = String::new();
    if !etched_settings.is_empty() {
        text += &format!(
            "start etcd without these flags and feature gates, which only etched supports: {}\n",
            etched_settings.join(", ")
        );
    }
    if release.is_below("3.6.0") {
        text += "remove --feature-gates entirely, because etcd 3.5 does not support it. etcd 3.5 also needs the prefix experimental- on the flags that were renamed in 3.6\n";
    }
    if needs_all_members {
        text += &format!(
            "WARNING: the cluster version is too high for {release}, and was lowered for this member only. Stop ALL \
             members, and run this command for each of them, before you start any etcd\n"
        );
    }
    text
}

/// etcd's default quota.
const ETCD_QUOTA_BYTES: u64 = 2 << 30;

/// Returns advice on the quota that etcd needs for a database of this size. etcd does not compress its database.
fn quota_advice(database_bytes: u64, quota_bytes: Option<u64>) -> String {
    if database_bytes < quota_bytes.unwrap_or(ETCD_QUOTA_BYTES) / 2 {
        return match quota_bytes {
            Some(_) => String::new(),
            None => format!(
                "if you set --quota-backend-bytes, it must be well above {database_bytes}\n"
            ),
        };
    }
    format!(
        "start etcd with --quota-backend-bytes well above {database_bytes}; otherwise etcd refuses writes\n"
    )
}

/// Runs `--check`: reports whether etched could convert the directory at startup.
fn check(args: &ParsedArguments) -> Result<String, Failure> {
    let data_dir = args.text(&DATA_DIR);
    let format = Format::simple_or_json(args)?;
    let store = store_file(Path::new(data_dir));
    require_store(Path::new(data_dir)).map_err(Failure::Failed)?;
    let caveats = review_start(args)?;
    if Offline::is_store(&store).unwrap_or(false) {
        let needs = Offline::conversion_needs(&store).map_err(|error| {
            Failure::Failed(format!(
                "cannot check {data_dir}: {}",
                sanitize::line(&error.to_string())
            ))
        })?;
        return own_directory_text(data_dir, needs, &caveats, format);
    }
    let started_at = Instant::now();
    let examine = |progress: &Arc<Progress>| {
        check_take_over(Path::new(data_dir), args.path(&WAL_DIR), progress)
    };
    let found = with_progress_bar(examine).map_err(|reason| {
        let reason = sanitize::line(&reason.to_string());
        Failure::Failed(format!("cannot convert the etcd data directory {data_dir}: {reason}"))
    })?;
    let found = found.ok_or_else(|| {
        Failure::Failed(format!("{} is not an etcd database file", store.display()))
    })?;
    let elapsed = started_at.elapsed();
    let free_bytes = free_beside(&store).map_err(|error| {
        Failure::Failed(format!("statfs {}: {}", store.display(), io_reason(&error)))
    })?;
    Ok(text(&found, elapsed, free_bytes, &caveats, format))
}

/// Fails if etched would reject its settings at startup, or would lock out another member. Returns caveats about
/// anything that the check cannot determine.
fn review_start(args: &ParsedArguments) -> Result<Vec<String>, Failure> {
    let data_dir = args.text(&DATA_DIR).into();
    let directory = Directory { data_dir, wal_dir: args.path(&WAL_DIR), is_copy: false };
    let review = settings::review(args, Some(&directory))?;
    if !review.refused.is_empty() {
        return Err(Failure::Failed(format!(
            "etched would not start: {}",
            sanitize::line(&review.refused.join("; "))
        )));
    }
    if !review.lockouts.is_empty() {
        return Err(Failure::Failed(review.lockouts.join("; ")));
    }
    let condition = review
        .condition
        .map(|text| format!("WARNING: the other members could not be queried. {text}"));
    let mut caveats = Vec::from_iter(condition);
    let Some(member) = review.member else {
        caveats.push("settings and certificates were not checked: add --settings".to_owned());
        return Ok(caveats);
    };
    let wal_dir = Paths::below(&directory.data_dir, directory.wal_dir).wal;
    for (configured, checked) in [(member.data_dir, directory.data_dir), (member.wal_dir, wal_dir)]
    {
        let other = configured.filter(|configured| {
            configured.is_absolute()
                && configured.canonicalize().ok() != checked.canonicalize().ok()
        });
        caveats.extend(other.map(|configured| {
            format!(
                "WARNING: the settings specify {}, but {} was checked",
                configured.display(),
                checked.display()
            )
        }));
    }
    if member.has_root_password {
        caveats.push(ROOT_PASSWORD_CAVEAT.to_owned());
    }
    caveats.extend(review.notes);
    Ok(caveats)
}

fn estimated_conversion_time(database_bytes: u64) -> Duration {
    Duration::from_millis(MILLISECONDS_MIN + database_bytes / BYTES_PER_MILLISECOND)
}

/// Returns a warning if the disk may have too little space for the conversion, and an empty string otherwise.
fn low_space_warning(database_bytes: u64, free_bytes: u64) -> String {
    if free_bytes >= database_bytes.saturating_add(MARGIN_BYTES) {
        return String::new();
    }
    format!(
        "only {free_bytes} bytes are free on that disk; if that is not enough, etched will fail to start and leave the directory unchanged\n"
    )
}

/// Describes a data directory of etched. Fails if its database has an old format, and the copy would not fit.
fn own_directory_text(
    data_dir: &str,
    needs: Option<ConversionNeeds>,
    caveats: &[String],
    format: Format,
) -> Result<String, Failure> {
    let lines = caveat_lines(caveats);
    let warnings = serde_json::Value::from(caveats);
    let Some(ConversionNeeds { format: old, data_bytes, needed_bytes, available_bytes }) = needs
    else {
        return Ok(match format {
            Format::Json => format!("{{\"isEtched\":true,\"warnings\":{warnings}}}\n"),
            _ => format!(
                "{data_dir} already is a data directory of etched; no conversion is needed\n{lines}"
            ),
        });
    };
    let seconds = estimated_conversion_time(data_bytes).as_secs_f64();
    let summary = format!(
        "{data_dir} is a data directory of etched with store format {old}, which the next start converts\n\
         the conversion will take about {seconds:.1} s and needs {} MB of free disk space; {} MB are free",
        needed_bytes.div_ceil(1_000_000),
        available_bytes / 1_000_000
    );
    match format {
        _ if available_bytes < needed_bytes => Err(Failure::Failed(summary)),
        Format::Json => Ok(format!(
            "{{\"isEtched\":true,\"storeFormat\":{old},\"databaseBytes\":{data_bytes},\
             \"neededBytes\":{needed_bytes},\"freeBytes\":{available_bytes},\"takeOverSeconds\":{seconds:.3},\
             \"warnings\":{warnings}}}\n"
        )),
        _ => Ok(format!("{summary}\n{lines}")),
    }
}

fn caveat_lines(caveats: &[String]) -> String {
    caveats.iter().map(|line| sanitize::line(line) + "\n").collect()
}

fn text(
    found: &EtcdDirectory,
    elapsed: Duration,
    free_bytes: u64,
    caveats: &[String],
    format: Format,
) -> String {
    let EtcdDirectory {
        version, member_id, cluster_id, index, term, waiting, database_bytes, ..
    } = found;
    let version = version.as_deref().unwrap_or("none yet");
    let start = estimated_conversion_time(*database_bytes);
    match format {
        Format::Json => {
            let name = serde_json::Value::from(version);
            let caveats = serde_json::Value::from(caveats);
            format!(
                "{{\"storageVersion\":{name},\"memberID\":{member_id},\"clusterID\":{cluster_id},\
                 \"index\":{index},\"term\":{term},\"entriesBehind\":{waiting},\
                 \"databaseBytes\":{database_bytes},\"freeBytes\":{free_bytes},\
                 \"lookSeconds\":{:.3},\"takeOverSeconds\":{:.3},\"warnings\":{caveats}}}\n",
                elapsed.as_secs_f64(),
                start.as_secs_f64()
            )
        }
        _ => format!(
            "a data directory of etcd, storage version {version}\n\
             member {member_id:x} of cluster {cluster_id:x}\n\
             database of {database_bytes} bytes at index {index} of term {term}, {waiting} later entries in the write-ahead log\n\
             etched can convert this directory; it will keep etcd's database as {}\n\
             the check took {:.1} s; the conversion will take about {:.1} s and needs free disk space for a second copy of the database\n{}{}",
            found.kept_name(),
            elapsed.as_secs_f64(),
            start.as_secs_f64(),
            low_space_warning(*database_bytes, free_bytes),
            caveat_lines(caveats)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimated_takeover_time_scales_with_size() {
        assert_eq!(estimated_conversion_time(20_480).as_millis(), 100);
        assert_eq!(estimated_conversion_time(10_000_000_000).as_secs(), 100);
    }

    #[test]
    fn low_disk_space_produces_warning() {
        assert_eq!(low_space_warning(1 << 30, 2 << 30), "");
        assert!(
            low_space_warning(1 << 30, 1 << 30)
                .starts_with("only 1073741824 bytes are free on that disk;")
        );
    }
}
