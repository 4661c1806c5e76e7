//! Selects the keys of a command, and where they are read: in the cluster, a snapshot file or a backup.

use std::env::temp_dir;
use std::fs::File;
use std::rc::Rc;

use etched_backup::{Backup, TimelineName, View};
use etched_command_line::cobra::{FlagSpec, ParsedArguments};
use etched_command_line::flags;
use etched_command_line::go_values::io_reason;
use etched_keys::{
    Connection, Error, KeyRange, Rows, count, current_revision, oldest_revision, scan,
};

use crate::backup::{IDENTITY, RevisionSpec, TIMELINE, message, open, rows_at};
use crate::changes::Report;
use crate::usage::concat_flags;
use crate::{Failure, access};

flags! {
    const PLACES;

    FROM = "from", String, "",
        "Read a backup instead of the cluster, which adds times: a directory, or an s3://, gs:// or az:// URL";
    IDENTITY;
    TIMELINE;
    SNAPSHOT = "snapshot-file", String, "",
        "Read this file from \"etcdctl snapshot save\" instead of the cluster";
}

flags! {
    const PREFIXES;

    pub(super) PREFIX = "prefix", String, "", "Use the keys with this prefix";
    ALL = "all", bool, "", "Use all keys of the cluster";
}

flags! {
    pub(super) const MOMENT_FLAGS;

    REVISION = "revision", u64, "0",
        "Revision to read. Defaults to the newest one, except for a restore from the cluster";
    AT = "at", String, "",
        "With --from: time to read instead of --revision, such as 2026-12-24T10:42:00Z, 9:05 or \"5m ago\"";
}

flags! {
    pub(super) ONLY_KEY = "only-key", String, "", "Use exactly this key";
}

/// The flags that select the keys and their source.
pub(super) const FLAGS: [FlagSpec; 20] = concat_flags(&[&PREFIXES, &PLACES, &access::FLAGS]);

/// Ends a message about revisions that were compacted.
pub(super) const USE_BACKUP: &str = "a backup has earlier revisions: add --from LOCATION";

pub(super) enum Source {
    Cluster(Rc<Connection>),
    Snapshot(Rc<View>),
    Backup(Box<Backup>),
}

/// The selected keys at one revision of a source.
pub(super) struct State {
    pub(super) revision: i64,
    /// The timeline that has the revision, if the source is a backup.
    pub(super) timeline: Option<TimelineName>,
    keys: KeyRange,
    origin: Origin,
}

enum Origin {
    Cluster { cluster: Rc<Connection>, count: u64 },
    View(Rc<View>),
}

/// Returns the keys that the flags select. `key` is the single key that the user named, if any.
pub(super) fn selected_keys(
    args: &ParsedArguments,
    key: Option<&str>,
) -> Result<KeyRange, Failure> {
    match (key, args.text(&PREFIX), args.get(&ALL)) {
        (Some(key), "", false) if !key.is_empty() => Ok(KeyRange::single(key.as_bytes())),
        (None, prefix, is_all) if prefix.is_empty() == is_all => {
            Ok(KeyRange::with_prefix(prefix.as_bytes()))
        }
        _ => Err(Failure::BadArguments(
            "select the keys in exactly one way, such as --prefix PREFIX or --all; restore and diff take one key as --only-key".to_owned(),
        )),
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Failed(match &error {
            Error::Cluster(etched_client::Error::PermissionDenied(_)) => {
                format!("{error}: your roles must cover all selected keys")
            }
            Error::Cluster(cause) if cause.needs_user() => format!("{error}: add --user"),
            Error::Compacted => format!("{error}; {USE_BACKUP}"),
            Error::Unconfirmed => format!(
                "{error}, so this history may be incomplete; etcd's gRPC proxy never does, and a slow cluster needs a longer --command-timeout"
            ),
            _ => error.to_string(),
        })
    }
}

impl Source {
    pub(super) async fn open(args: &ParsedArguments, keys: &KeyRange) -> Result<Self, Failure> {
        let bad_arguments = |text: String| Err(Failure::BadArguments(text));
        let is_backup = args.has(&FROM);
        if let Some(flag) = [IDENTITY.spec, TIMELINE.spec].iter().find(|flag| args.has(flag))
            && !is_backup
        {
            return bad_arguments(format!("--{} needs --from", flag.name));
        }
        match (is_backup, args.text(&SNAPSHOT)) {
            (false, "") => Ok(Self::Cluster(Rc::new(access::connection(args)?))),
            (true, "") => Ok(Self::Backup(Box::new(open(args).await?))),
            (false, path) => {
                let failed = |reason| Failure::Failed(format!("{path}: {reason}"));
                let file =
                    File::open(path).map_err(|error| failed(io_reason(&error).to_string()))?;
                let view = View::of_snapshot(file, keys.clone());
                Ok(Self::Snapshot(Rc::new(view.map_err(|error| failed(error.to_string()))?)))
            }
            (true, _) => bad_arguments("--from and --snapshot-file cannot be used together".into()),
        }
    }

    /// Finds the state at a revision or time, or says which revisions the source has.
    pub(super) async fn state(
        &self,
        report: &Report,
        keys: &KeyRange,
        spec: RevisionSpec,
    ) -> Result<State, Failure> {
        let mut timeline = None;
        let (revision, origin) = match self {
            Self::Cluster(cluster) => {
                let newest = current_revision(&**cluster, keys).await?.revision;
                let revision = revision_of(spec, newest, "the cluster")?;
                let count = match count(cluster, keys, revision).await {
                    Err(Error::Compacted) => {
                        let oldest =
                            oldest_revision(&**cluster, &keys.range_start(), newest).await?;
                        return Err(compacted(revision, oldest, "the cluster"));
                    }
                    count => count?,
                };
                (revision, Origin::Cluster { cluster: Rc::clone(cluster), count })
            }
            Self::Snapshot(view) => {
                let revision = revision_of(spec, view.base().revision, "the snapshot")?;
                if revision < view.base().floor {
                    return Err(compacted(revision, view.base().floor, "the snapshot"));
                }
                (revision, Origin::View(Rc::clone(view)))
            }
            Self::Backup(backup) => {
                let found = spec.resolve(backup).await.map_err(Failure::Failed)?;
                let view =
                    View::at(backup, &found.timeline, found.revision, keys.clone(), &temp_dir())
                        .await;
                let view = view.map_err(|error| Failure::Failed(message(error)))?;
                report.warn_of_damage(&view);
                timeline = Some(found.timeline.name);
                (found.revision, Origin::View(Rc::new(view)))
            }
        };
        Ok(State { revision, timeline, keys: keys.clone(), origin })
    }
}

impl State {
    pub(super) fn rows(&self) -> Rows<'_> {
        match &self.origin {
            Origin::Cluster { cluster, .. } => scan(cluster, &self.keys, self.revision),
            Origin::View(view) => rows_at(view, self.revision),
        }
    }

    /// The number of keys, or 0 if it is unknown.
    pub(super) fn count(&self) -> u64 {
        if let Origin::Cluster { count, .. } = self.origin { count } else { 0 }
    }

    /// The snapshot, if the source has one. It knows the TTLs of leases.
    pub(super) fn view(&self) -> Option<&View> {
        if let Origin::View(view) = &self.origin { Some(view) } else { None }
    }
}

/// Resolves a revision in a source that has no times.
fn revision_of(spec: RevisionSpec, newest: i64, source: &str) -> Result<i64, Failure> {
    match spec {
        RevisionSpec::Last => Ok(newest),
        RevisionSpec::Revision(revision) | RevisionSpec::Number(revision, _) => {
            let text = format!("{source} has no revision {revision}: its newest one is {newest}");
            (1..=newest).contains(&revision).then_some(revision).ok_or(Failure::Failed(text))
        }
        RevisionSpec::Time(_) => Err(Failure::BadArguments(format!(
            "{source} records no times: use a revision from \"etchedutl keys history\", or read a backup with --from LOCATION"
        ))),
    }
}

fn compacted(revision: i64, oldest: i64, source: &str) -> Failure {
    Failure::Failed(format!(
        "revision {revision} is compacted, and {source} has the revisions from {oldest} on; {USE_BACKUP}"
    ))
}
