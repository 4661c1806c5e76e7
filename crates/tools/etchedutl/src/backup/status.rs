//! `etchedutl backup status`.

use std::time::SystemTime;

use etched_backup::{CheckDepth, Health, Millis, health};
use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;
use etched_command_line::go_values::GoDuration;
use serde_json::json;

use super::moment::abandoned_message;
use super::{FROM, IDENTITY, TIMELINE, format_time, is_json, with_backup};
use crate::{Failure, sanitize};

flags! {
    pub(super) const FLAGS;

    FROM;
    IDENTITY;
    TIMELINE;
    MAX_BEHIND = "max-behind", GoDuration, "1m",
        "Exit with code 1 if the backup lags by more than this duration";
    QUICK = "quick", bool, "",
        "Check only that the required objects exist, instead of downloading them and verifying their checksums";
}

/// Maximum time by which the writer's clock may be ahead of the local clock.
const AHEAD_MAX: Millis = 10_000;

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let is_json = is_json(args)?;
    let depth = if args.get(&QUICK) { CheckDepth::Names } else { CheckDepth::Contents };
    // Read the clock first, because the backup keeps advancing during the check.
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = i64::try_from(now.as_millis()).unwrap_or(i64::MAX);
    let started_at = std::time::Instant::now();
    let checked =
        with_backup(args, async |backup| health(&backup, depth).await.map_err(abandoned_message))?;
    let Health {
        revision,
        until,
        damaged_bases,
        has_stale_auth: has_old_users,
        has_unchecked_auth: has_hidden_users,
        ..
    } = checked;
    if has_old_users {
        eprintln!("warning: a change to users, roles or passwords is missing from the backup");
    }
    let ahead =
        until - now - Millis::try_from(started_at.elapsed().as_millis()).unwrap_or_default();
    let behind = (now - until).max(0);
    let until = format_time(until);
    let max = args.get(&MAX_BEHIND).0 / 1_000_000;
    let seconds = behind / 1000;
    if behind > max {
        return Err(Failure::Failed(format!(
            "the backup is {seconds} s behind: it ends at {until} with revision {revision}"
        )));
    }
    if ahead > AHEAD_MAX.max(max) {
        return Err(Failure::Failed(format!(
            "the backup ends at {until}, {} s in the future: its age is unknown; check the system clocks",
            ahead / 1000
        )));
    }
    if ahead > AHEAD_MAX {
        eprintln!(
            "warning: the clock of the backup is {} s ahead of this machine's clock",
            ahead / 1000
        );
    }
    for reason in &damaged_bases {
        sanitize::note(&format!("warning: a restore needs an older base, because {reason}"));
    }
    Ok(match is_json {
        true => {
            let status = json!({
                "revision": revision,
                "until": until,
                "behindSeconds": seconds,
                "areUsersChecked": !has_hidden_users,
            });
            format!("{status}\n")
        }
        false if depth == CheckDepth::Names => format!(
            "revision {revision}, complete until {until}, {seconds} s ago; the contents were not checked\n"
        ),
        false if has_hidden_users => format!(
            "revision {revision}, complete until {until}, {seconds} s ago; without --identity, changes of users were not checked\n"
        ),
        false => format!("revision {revision}, complete until {until}, {seconds} s ago\n"),
    })
}
