//! `etchedutl backup prune`.

use etched_backup::{Pruned, Retention, prune};
use etched_cli::cobra::ParsedArguments;
use etched_cli::flags;
use serde_json::json;

use super::{FROM, is_json, with_backup};
use crate::Failure;

flags! {
    pub(super) const FLAGS;

    FROM;
    pub(super) HOURLY = "keep-hourly", Number32, "48",
        "Number of recent hours for which every change is kept, so that any point in time can be restored";
    pub(super) DAILY = "keep-daily", Number32, "30",
        "Number of recent days for which one restore point per day is kept";
    DRY_RUN = "dry-run", Switch, "", "Show what would be removed, without removing it";
}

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
