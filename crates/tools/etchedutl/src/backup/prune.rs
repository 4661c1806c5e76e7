//! `etchedutl backup prune`.

use etched_backup::{Error, Pruned, Retention, prune};
use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;
use serde_json::json;

use super::{FROM, is_json, with_backup};
use crate::Failure;

flags! {
    pub(super) const FLAGS;

    FROM;
    pub(super) HOURLY = "keep-hourly", u32, "48",
        "Number of recent hours for which every change is kept, so that any point in time can be restored";
    pub(super) DAILY = "keep-daily", u32, "30",
        "Number of recent days for which one restore point per day is kept";
    DRY_RUN = "dry-run", bool, "", "Show what would be removed, without removing it";
    ACCEPT_LOSS = "accept-loss", Vec<String>, "",
        "Instead of pruning, accept that the cluster lost the data of these timelines. Commands then use the newest timeline again, and later pruning treats these like any other";
}

/// Returns the retention policy from the flags or their defaults.
pub(super) fn retention(args: &ParsedArguments) -> Retention {
    Retention { hours: args.get(&HOURLY), days: args.get(&DAILY) }
}

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let is_json = is_json(args)?;
    if args.has(&ACCEPT_LOSS) {
        return accept_loss(args, is_json);
    }
    let keep = retention(args);
    let is_dry_run = args.get(&DRY_RUN);
    let pruned = with_backup(args, async |backup| prune(&backup, keep, is_dry_run).await)?;
    let Pruned { bases, objects: names, bytes } = pruned;
    let objects = names.len();
    let sum = format!("{objects} objects totalling {bytes} bytes, which include {bases} bases\n");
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

/// Removes no data, because the default retention would surprise an operator who never prunes.
fn accept_loss(args: &ParsedArguments, is_json: bool) -> Result<String, Failure> {
    let names = args.get(&ACCEPT_LOSS);
    if names.is_empty() || [HOURLY.spec, DAILY.spec, DRY_RUN.spec].iter().any(|flag| args.has(flag))
    {
        let text = "--accept-loss needs a timeline, and cannot be used with --keep-hourly, --keep-daily or --dry-run";
        return Err(Failure::BadArguments(text.to_owned()));
    }
    with_backup(args, async |backup| {
        for name in &names {
            backup.accept_loss(name).await?;
        }
        Ok::<_, Error>(())
    })?;
    Ok(match is_json {
        true => format!("{}\n", json!({ "accepted": names })),
        false => format!("accepted the loss of {}; nothing was removed\n", names.join(" and ")),
    })
}
