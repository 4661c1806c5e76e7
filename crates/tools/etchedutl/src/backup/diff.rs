//! `etchedutl backup diff`.

use std::env::temp_dir;

use etched_backup::{Backup, View};
use etched_command_line::cobra::{ArgumentError, ParsedArguments};
use etched_command_line::flags;
use etched_keys::{Error, KeyRange};
use jiff::ZonedDateTime;

use super::last_changes::LastChanges;
use super::moment::{ResolvedRevision, RevisionSpec, message};
use super::{FROM, IDENTITY, TIMELINE, rows_at, with_backup};
use crate::Failure;
use crate::changes::{Report, SHOW_SECRETS};

flags! {
    pub(super) const FLAGS;

    FROM;
    IDENTITY;
    TIMELINE;
    SHOW_SECRETS;
    PREFIX = "prefix", String, "", "Compare only the keys with this prefix";
}

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    Report::run(args, |report| {
        let moments = moments(args)?;
        let keys = KeyRange::with_prefix(args.text(&PREFIX).as_bytes());
        with_backup(args, async |backup| compare(&backup, moments, keys, report).await)
    })
}

/// Parses the one or two revisions or times to compare.
pub(crate) fn moments(args: &ParsedArguments) -> Result<[RevisionSpec; 2], Failure> {
    let (first, second) = match args.positionals.as_slice() {
        [first] => (&**first, "now"),
        [first, second] => (&**first, &**second),
        words => {
            return Err(ArgumentError::Count { wanted: 2, given: words.len() }.into());
        }
    };
    if first.parse::<jiff::civil::Date>().is_ok()
        && first.len() == 10
        && second.find(':').is_some_and(|at| at < 3)
    {
        return Err(Failure::BadArguments(format!(
            "a time with a space needs quotes: \"{first} {second}\""
        )));
    }
    let now = ZonedDateTime::now();
    Ok([RevisionSpec::parse(first, &now)?, RevisionSpec::parse(second, &now)?])
}

/// Prints the differences with their times.
pub(crate) async fn compare(
    backup: &Backup,
    [first, second]: [RevisionSpec; 2],
    keys: KeyRange,
    report: &Report,
) -> Result<(), String> {
    let old = first.resolve(backup).await?;
    let new = second.resolve(backup).await?;
    let view = async |found: &ResolvedRevision| {
        View::at(backup, &found.timeline, found.revision, keys.clone(), &temp_dir()).await
    };
    let new_view = view(&new).await.map_err(message)?;
    // One view can usually serve both revisions.
    let has_both = old.timeline.name == new.timeline.name
        && (new_view.base().floor..=new.revision).contains(&old.revision);
    let old_view = if has_both { None } else { Some(view(&old).await.map_err(message)?) };
    old_view.iter().chain([&new_view]).for_each(|view| report.warn_of_damage(view));
    let old_rows = rows_at(old_view.as_ref().unwrap_or(&new_view), old.revision);
    let new_rows = report.counted("comparing", rows_at(&new_view, new.revision), 0);
    let mut changes = LastChanges::between(backup, &old, &new, keys.clone());
    let last_change = async |key: &[u8]| match changes.get(key).await {
        Ok(found) => Ok(found.map(|(revision, time)| (revision, Some(time)))),
        Err(error) => Err(Error::Source(message(error))),
    };
    let states = [(old.revision, old_rows), (new.revision, new_rows)];
    report.print_differences(states, last_change).await.map_err(|error| error.to_string())
}
