//! `etchedutl backup status`.

use std::time::SystemTime;

use etched::cobra::{Flag, Kind, ParsedArguments};
use etched::go_values::GoDuration;
use etched_backup::Error;
use serde_json::json;

use super::{FROM, TIMELINE, flag, is_json, time, with_backup};
use crate::Failure;

const MAX_BEHIND: Flag = flag(
    "max-behind",
    Kind::Duration,
    "1m",
    "Exit with code 1 if the backup is further behind than this",
);
pub(super) const FLAGS: [Flag; 3] = [FROM, TIMELINE, MAX_BEHIND];

pub(super) fn run(given: &ParsedArguments, usage: String) -> Result<String, Failure> {
    let is_json = is_json(given)?;
    let last = with_backup(given, usage, async |backup| {
        backup.newest(|_| true)?.and_then(|timeline| timeline.spans().pop()).ok_or(Error::NoBase)
    })?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = i64::try_from(now.as_millis()).unwrap_or(i64::MAX);
    let (behind, until) = ((now - last.until).max(0), time(last.until));
    let max = GoDuration::parse(given.text(&MAX_BEHIND)).map_or(0, |max| max.0 / 1_000_000);
    let seconds = behind / 1000;
    if behind > max {
        return Err(Failure::Failed(format!(
            "the backup is {seconds} s behind: it ends at {until} with revision {}",
            last.last
        )));
    }
    Ok(match is_json {
        true => {
            let status = json!({ "revision": last.last, "until": until, "behindSeconds": seconds });
            format!("{status}\n")
        }
        false => format!("revision {}, complete until {until}, {seconds} s ago\n", last.last),
    })
}
