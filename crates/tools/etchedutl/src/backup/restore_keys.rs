//! `etchedutl backup restore --prefix` and `--only-key`: makes keys in a running cluster as they were at a revision.
//!
//! Unlike `keys restore`, it overwrites and deletes without further flags, grants ended leases again, and recognises
//! locks only by their names.

use std::cell::Cell;
use std::env::temp_dir;

use etched_backup::{Backup, TimelineName, View};
use etched_command_line::cobra::{FlagSpec, ParsedArguments};
use etched_command_line::flags;
use etched_keys::plan::{Options, Plan, Stopped};
use etched_keys::rules::{Rules, Skip};
use etched_keys::write::Limits;
use etched_keys::{Connection, Error, KeyRange, current_revision};
use futures_util::StreamExt as _;

use super::moment::{ResolvedRevision, RevisionSpec, message};
use super::{TIMELINE, rows_at, with_backup};
use crate::changes::plan::{Preview, Wording};
use crate::changes::{Report, SHOW_SECRETS, Shown, show};
use crate::usage::concat_flags;
use crate::{Failure, access};

flags! {
    const OWN_FLAGS;

    APPLY = "apply", bool, "", "With --prefix or --only-key: write the changes to the cluster";
    pub(super) SHOWN = "shown", String, "",
        "With --apply: the value that the preview printed. Nothing is written if the changes differ from the preview";
    INCLUDE_LEASED = "include-leased", bool, "",
        "Also change or delete keys that have a lease in the cluster, and another one or none in the backup";
    ALLOW_LOCK = "allow-lock", bool, "",
        "With --only-key: restore the key although it looks like a lock. A restored lock can block clients, or get two holders";
    ALLOW_LARGE = "allow-large-values", bool, "",
        "With --apply: also write values that are too large for a transaction, which can overwrite a concurrent write";
    SHOW_SECRETS;
}

/// Flags that apply only to a restore into a running cluster.
pub(super) const FLAGS: [FlagSpec; 20] = concat_flags(&[&OWN_FLAGS, &access::FLAGS]);

/// A restore that the flags ask for.
struct Restore<'a> {
    args: &'a ParsedArguments,
    report: &'a Report,
    keys: &'a KeyRange,
    is_single_key: bool,
    options: Options,
    shown: Option<Shown>,
}

pub(super) fn run(
    args: &ParsedArguments,
    spec: RevisionSpec,
    keys: &KeyRange,
    is_single_key: bool,
) -> Result<String, Failure> {
    let cluster = access::connection(args)?;
    let shown = Shown::parse(args.text(&SHOWN))?;
    if args.has(&SHOWN) && !args.get(&APPLY) {
        return Err(Failure::BadArguments("--shown needs --apply".to_owned()));
    }
    let writes_locks = args.get(&ALLOW_LOCK);
    if writes_locks && !is_single_key {
        return Err(Failure::BadArguments("--allow-lock needs --only-key".to_owned()));
    }
    let options = Options {
        rules: Rules {
            overwrites: true,
            deletes: true,
            writes_locks,
            trusts_names: true,
            removes_leased: args.get(&INCLUDE_LEASED),
            grants_leases: true,
        },
        limits: Limits::default(),
        shown: shown.map(|shown| shown.revision),
        in_flight_max: 1,
        may_split: true,
        allows_large_values: args.get(&ALLOW_LARGE),
    };
    Report::run(args, |report| {
        let restore = Restore { args, report, keys, is_single_key, options, shown };
        with_backup(args, async |backup| restore.run(&backup, spec, &cluster).await)
    })
}

/// Fails if a timeline belongs to another cluster, unless the user has named it.
pub(crate) async fn check_cluster(
    args: &ParsedArguments,
    cluster: &Connection,
    keys: &KeyRange,
    timeline: TimelineName,
) -> Result<(), String> {
    let header = current_revision(cluster, keys).await;
    let id = header.map_err(|error| format!("cannot use the cluster: {error}"))?.cluster_id;
    if id == timeline.cluster || !args.text(&TIMELINE).is_empty() {
        return Ok(());
    }
    Err(format!(
        "the backup belongs to cluster {:x}, not to cluster {id:x}; to restore its keys there anyway, add \
         --timeline {timeline}",
        timeline.cluster
    ))
}

impl Restore<'_> {
    async fn run(
        &self,
        backup: &Backup,
        spec: RevisionSpec,
        cluster: &Connection,
    ) -> Result<(), String> {
        let Self { args, report, keys, .. } = *self;
        let source = spec.resolve(backup).await?;
        check_cluster(args, cluster, keys, source.timeline.name).await?;
        let view =
            View::at(backup, &source.timeline, source.revision, keys.clone(), &temp_dir()).await;
        let view = view.map_err(message)?;
        report.warn_of_damage(&view);
        let has_keys = Cell::new(false);
        let rows = rows_at(&view, source.revision).inspect(|_| has_keys.set(true)).boxed_local();
        let rows = report.counted("comparing", rows, 0);
        let wording = Wording { overwrite: "change", print_skipped };
        let preview = Preview::print(report, cluster, (keys, rows), self.options, wording).await;
        let mut preview = preview.map_err(|error| error.to_string())?;
        if self.is_single_key
            && let Some(reason) = preview.plan.skipped.keys().next()
        {
            let danger = match reason {
                Skip::Lock => "a restored lock can block clients, or get two holders",
                _ => "it would be taken from a running client",
            };
            return Err(format!("the key was not restored: {danger}"));
        }
        self.shown.map_or(Ok(()), |shown| shown.check(&preview.plan))?;
        preview.plan.check().map_err(|error| stopped(Stopped { error, written: 0 }))?;
        let ttls = preview.ttls(Some(&view)).map_err(message)?;
        if !self.is_single_key && preview.plan.counts.total() > 0 {
            preview.print_counts();
        }
        if args.get(&APPLY) {
            preview.apply(&ttls).await.map_err(stopped)?;
        }
        let result = self.result(&source, &preview.plan, has_keys.get());
        // A script needs the value for `--shown`, but reads each line of the JSON output as a key.
        if report.is_json && !args.get(&APPLY) {
            report.note(&result);
        }
        report.summary(&result);
        Ok(())
    }

    /// Words the result. `has_keys` says whether the backup has any of the keys.
    fn result(&self, source: &ResolvedRevision, plan: &Plan, has_keys: bool) -> String {
        let from = source.revision;
        let apply = self.args.get(&APPLY);
        match plan.counts.total() {
            0 if plan.done > 0 => "nothing to restore: no previewed change remains".to_owned(),
            // Keys that were changed after that revision are not compared.
            0 if self.shown.is_some() => format!(
                "nothing to restore: the preview at revision {} has no changes; compare again without --shown to see later ones",
                plan.revision
            ),
            0 if !plan.skipped.is_empty() => {
                format!("nothing to restore: only the skipped keys differ from revision {from}")
            }
            0 if !has_keys => {
                let keys = if self.is_single_key { "this key" } else { "a key with this prefix" };
                format!("nothing to restore: neither the cluster nor revision {from} has {keys}")
            }
            0 if source.end.is_some() => format!(
                "nothing to restore: all keys are as at revision {from}, the last one in the backup; use --at or --revision to select an earlier one"
            ),
            0 => format!("nothing to restore: all keys are as at revision {from}"),
            1 if apply => format!("restored 1 key as it was at revision {from}"),
            count if apply => format!("restored {count} keys as they were at revision {from}"),
            count => format!(
                "{} from revision {from}. Nothing has changed yet: to restore, add --apply --shown {}",
                show::keys_differ(count),
                Shown::of(plan)
            ),
        }
    }
}

/// The rules of this command skip only locks, and the keys of running clients.
fn print_skipped(report: &Report, key: &[u8], reason: Skip) {
    let advice = match reason {
        Skip::Lock => {
            "it looks like a lock; if it is not a lock, restore it with --only-key and --allow-lock"
        }
        _ => {
            "it has a lease in the cluster; to take it from its running client, add --include-leased"
        }
    };
    report.note(&format!("skip {}: {advice}", show::key(key)));
}

fn stopped(Stopped { error, written }: Stopped) -> String {
    let (advice, place) = match error {
        Error::ValueTooLarge { .. } => {
            (": stop its writers, compare again, and add --allow-large-values", "one")
        }
        Error::Changed { .. } => ("", "one"),
        _ => ("", "error"),
    };
    format!("{error}{advice}; keys that were restored before this {place}: {written}")
}
