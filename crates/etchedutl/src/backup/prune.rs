//! `etchedutl backup prune`.

use etched_backup::{Pruned, Retention, prune};
use etched_cli::cobra::{Flag, Kind, ParsedArguments};
use serde_json::json;

use super::{FROM, flag, is_json, with_backup};
use crate::Failure;

pub(super) const HOURLY: Flag = flag(
    "keep-hourly",
    Kind::Number32,
    "48",
    "Keep all changes of this many last hours, so that each point in time in them can be restored",
);
pub(super) const DAILY: Flag =
    flag("keep-daily", Kind::Number32, "30", "Keep one state of each of this many last days");
const DRY_RUN: Flag =
    flag("dry-run", Kind::Switch, "", "Show what would be removed, and remove nothing");
pub(super) const FLAGS: [Flag; 4] = [FROM, HOURLY, DAILY, DRY_RUN];

/// Returns the retention policy from the flags or their defaults.
pub(super) fn retention(given: &ParsedArguments) -> Retention {
    let number = |flag| given.text(flag).parse().unwrap_or(u32::MAX);
    Retention { hours: number(&HOURLY), days: number(&DAILY) }
}

pub(super) fn run(given: &ParsedArguments, usage: String) -> Result<String, Failure> {
    let is_json = is_json(given)?;
    let keep = retention(given);
    let is_dry_run = given.is_on(DRY_RUN.name);
    let pruned = with_backup(given, usage, async |backup| prune(&backup, keep, is_dry_run).await)?;
    let Pruned { bases, objects: names, bytes } = pruned;
    let objects = names.len();
    let sum = format!("{objects} objects with {bytes} bytes, among them {bases} bases\n");
    Ok(match (is_json, is_dry_run) {
        (true, true) => format!(
            "{}\n",
            json!({ "bases": bases, "objects": objects, "bytes": bytes, "names": names })
        ),
        (true, false) => {
            format!("{}\n", json!({ "bases": bases, "objects": objects, "bytes": bytes }))
        }
        (false, true) => {
            names.into_iter().map(|name| name + "\n").collect::<String>() + "would remove " + &sum
        }
        (false, false) => format!("removed {sum}"),
    })
}
