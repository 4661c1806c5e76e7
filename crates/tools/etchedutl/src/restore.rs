//! `etchedutl snapshot restore`: creates a data directory from a snapshot.

use std::path::{Path, PathBuf};

use etched_command_line::go_values::{io_reason, quote};
use etched_command_line::urls::{Url, UrlError};
use etched_datadir::error::RestoreError;
use etched_datadir::etcd_release::Release;
use etched_datadir::export::{ExportError, restore_for};
use etched_datadir::offline::Offline;
use etched_datadir::paths::Paths;
use etched_datadir::restore::Restore;
use etched_recover::check_complete;
use etched_server_flags::initial_cluster::{BootstrapError, InitialCluster};

use crate::Failure;
use crate::progress::with_progress_bar;
use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;

flags! {
    /// The command's flags.
    pub(crate) const FLAGS;

    TO = "to", String, "etched",
        "Only in etched: the server that will use the data directory. Choose etched, etcd, or a version from etcd-3.4 to etcd-3.7";
    pub(crate) DATA_DIR = "data-dir", String, "", "Data directory to create";
    pub(crate) WAL_DIR = "wal-dir", String, "",
        "Separate directory for the WAL, if the WAL is not inside the data directory";
    pub(crate) CLUSTER = "initial-cluster", String, "default=http://localhost:2380",
        "Members of the new cluster, as comma-separated NAME=PEER_URL pairs";
    pub(crate) TOKEN = "initial-cluster-token", String, "etcd-cluster",
        "Token that distinguishes the new cluster from others with the same peer URLs";
    pub(crate) PEER_URLS = "initial-advertise-peer-urls", String, "http://localhost:2380",
        "URLs at which the other members will reach this member, separated by commas";
    pub(crate) NAME = "name", String, "default",
        "Name of the member that will use the new data directory";
    SKIP_HASH_CHECK = "skip-hash-check", bool, "",
        "Do not verify the snapshot's checksum. A database file taken from an etcd data directory has none, and needs this flag";
    MAP_SIZE = "initial-memory-map-size", u64, "10737418240",
        "Has no effect in etched; accepted for compatibility with etcdutl";
    pub(crate) BUMP = "bump-revision", u64, "0",
        "Amount to add to the restored revision, so that clients never see the revision decrease";
    pub(crate) COMPACTED = "mark-compacted", bool, "",
        "Treat all revisions before the new one as compacted. This flag and --bump-revision must be used together";
}

/// Restores a snapshot. Prints only log lines.
///
/// # Errors
/// [`Failure`].
pub(crate) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let [snapshot] = args.positionals.as_slice() else {
        let text = "snapshot restore requires exactly one argument";
        return Err(Failure::BadArguments(text.to_owned()));
    };
    let plan = plan(args, Path::new(snapshot), bump(args)?, args.text(&CLUSTER))?;
    let release = release(args, args.text(&TO))?;
    // The restore itself refuses the database of a killed etched member.
    if plan.skip_hash_check && !Offline::is_store(&plan.snapshot).unwrap_or(true) {
        check_complete(&plan.snapshot).map_err(|error| Failure::Failed(error.to_string()))?;
    }
    log("restoring snapshot", &plan);
    let restored = with_progress_bar(|progress| match release {
        Some(release) => restore_for(release, &plan, progress),
        None => Ok(etched_datadir::restore::restore(&plan, &mut |done, total| {
            progress.set(done, total)
        })?),
    });
    restored.map_err(|error| Failure::Failed(export_message(&error)))?;
    log("restored snapshot", &plan);
    Ok(String::new())
}

/// Parses the value of `--to` as an etcd release. Returns `None` for `etched`.
pub(crate) fn release(args: &ParsedArguments, to: &str) -> Result<Option<Release>, Failure> {
    let refusal = match Release::parse(to) {
        None if to == "etched" => return Ok(None),
        None => format!("--to must be etched, etcd, or one of etcd-3.4 to etcd-3.7, not {to:?}"),
        release if args.text(&WAL_DIR).is_empty() => return Ok(release),
        Some(_) => {
            "--wal-dir cannot be used with --to etcd: move member/wal after the restore".to_owned()
        }
    };
    Err(Failure::BadArguments(refusal))
}

/// The value of `--bump-revision`.
pub(crate) fn bump(args: &ParsedArguments) -> Result<u64, Failure> {
    let bump = args.get(&BUMP);
    check_bump(args, bump).map(|()| bump)
}

/// Checks that `--mark-compacted` is given if and only if the revision is bumped.
pub(crate) fn check_bump(args: &ParsedArguments, bump: u64) -> Result<(), Failure> {
    if (bump > 0) == args.get(&COMPACTED) {
        return Ok(());
    }
    let text = "--mark-compacted required if --revision-bump > 0";
    Err(Failure::BadArguments(text.to_owned()))
}

/// Builds the restore plan from the flags. `cluster` lists the members.
pub(crate) fn plan(
    args: &ParsedArguments,
    snapshot: &Path,
    bump: u64,
    cluster: &str,
) -> Result<Restore, Failure> {
    let bad_url = |error: UrlError| Failure::Failed(error.to_string());
    let advertised = Url::parse_list(args.text(&PEER_URLS)).map_err(bad_url)?;
    let name = args.text(&NAME).to_owned();
    let cluster = InitialCluster::parse(cluster).map_err(bad_url)?;
    let cluster = cluster.checked(&name, Some(&advertised)).map_err(|error| match error {
        BootstrapError::PeerUrl(error) => bad_url(error),
        error => Failure::Failed(error.to_string()),
    })?;
    let data_dir = match args.text(&DATA_DIR) {
        "" => PathBuf::from(format!("{name}.etcd")),
        data_dir => PathBuf::from(data_dir),
    };
    if data_dir.exists() && !is_empty(&data_dir) {
        let data_dir = quote(&data_dir.to_string_lossy());
        return Err(Failure::Failed(format!("data-dir {data_dir} not empty or could not be read")));
    }
    let wal_dir = Some(args.text(&WAL_DIR)).filter(|dir| !dir.is_empty());
    if let Some(dir) = wal_dir.filter(|dir| Path::new(dir).exists() && !is_empty(Path::new(dir))) {
        return Err(Failure::Failed(format!("wal-dir {} exists", quote(dir))));
    }
    let text = |urls: Vec<Url>| urls.iter().map(|url| url.as_str().to_owned()).collect();
    Ok(Restore {
        snapshot: snapshot.to_owned(),
        skip_hash_check: args.get(&SKIP_HASH_CHECK),
        data_dir,
        wal_dir: wal_dir.map(PathBuf::from),
        name,
        members: cluster.members.into_iter().map(|(name, urls)| (name, text(urls))).collect(),
        token: args.text(&TOKEN).to_owned(),
        bump_revision: Some(bump).filter(|bump| *bump > 0),
    })
}

/// Whether the directory is empty, ignoring the files of an interrupted restore and `lost+found`.
fn is_empty(directory: &Path) -> bool {
    let is_ignored = |entry: std::io::Result<std::fs::DirEntry>| {
        entry.is_ok_and(|entry| {
            entry.file_name() == Restore::UNFINISHED || entry.file_name() == "lost+found"
        })
    };
    std::fs::read_dir(directory).is_ok_and(|mut entries| entries.all(is_ignored))
}

/// Formats the error as etcdutl does.
pub(crate) fn message(error: &RestoreError) -> String {
    match error {
        RestoreError::Io { action, path, source } => {
            format!("{action} {}: {}", path.display(), io_reason(source))
        }
        error => error.to_string(),
    }
}

/// Formats an error from writing a directory for etcd, like `message`.
pub(crate) fn export_message(error: &ExportError) -> String {
    match error {
        ExportError::Folder(error) => message(error),
        ExportError::Io { action, path, source } => {
            format!("{action} {}: {}", path.display(), io_reason(source))
        }
        error => error.to_string(),
    }
}

/// Prints a log line with the same fields as etcdutl, omitting those that do not apply to etched.
fn log(message: &str, plan: &Restore) {
    let paths = Paths::below(&plan.data_dir, plan.wal_dir.clone());
    let fields: [(&str, &Path); 4] = [
        ("path", &plan.snapshot),
        ("wal-dir", &paths.wal),
        ("data-dir", &plan.data_dir),
        ("snap-dir", paths.snap()),
    ];
    let fields = fields.map(|(name, path)| {
        format!("{name:?}: {}", serde_json::Value::from(path.to_string_lossy()))
    });
    eprintln!("info\t{message}\t{{{}}}", fields.join(", "));
}
