//! `etchedutl backup diff`.

use std::env::temp_dir;

use etched_backup::{Backup, KeyRange, View, differences};
use etched_command_line::cobra::{ArgumentError, ParsedArguments};
use etched_command_line::flags;
use jiff::ZonedDateTime;

use super::last_changes::LastChanges;
use super::moment::{ResolvedRevision, RevisionSpec, message};
use super::show::{self, ChangeLabels, SHOW_SECRETS, Style};
use super::{FROM, IDENTITY, TIMELINE, is_json, with_backup};
use crate::Failure;

flags! {
    pub(super) const FLAGS;

    FROM;
    IDENTITY;
    TIMELINE;
    SHOW_SECRETS;
    PREFIX = "prefix", String, "", "Compare only the keys with this prefix";
}

const LABELS: ChangeLabels = ["created", "changed", "deleted"];

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let style = Style::new(args, is_json(args)?);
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
    let moments = [RevisionSpec::parse(first, &now)?, RevisionSpec::parse(second, &now)?];
    let keys = KeyRange::with_prefix(args.text(&PREFIX).as_bytes());
    with_backup(args, async |backup| compare(&backup, moments, keys, style).await)
}

/// Prints the differences, and returns the summary line.
async fn compare(
    backup: &Backup,
    [first, second]: [RevisionSpec; 2],
    keys: KeyRange,
    style: Style,
) -> Result<String, String> {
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
    old_view.iter().chain([&new_view]).for_each(show::warn_of_damage);
    let old_rows = old_view.as_ref().map_or_else(|| new_view.rows_at(old.revision), View::rows);
    let mut changes = LastChanges::between(backup, &old, &new, keys.clone());
    let mut count = 0;
    for difference in differences(old_rows, new_view.rows()) {
        let difference = difference.map_err(message)?;
        let last_change = changes.get(&difference.kv().key).await.map_err(message)?;
        let last_change = last_change.map(|(revision, time)| (revision, Some(time)));
        let changed_at =
            last_change.or_else(|| Some((difference.new.as_ref()?.mod_revision, None)));
        if show::print(&style.difference(&difference, LABELS, changed_at)).is_err() {
            return Ok(String::new());
        }
        count += 1;
    }
    let old = old.revision;
    let new = new.revision;
    Ok(match style.is_json {
        true => String::new(),
        false => format!("{} between revisions {old} and {new}\n", show::keys_differ(count)),
    })
}
