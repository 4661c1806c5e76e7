//! `etchedutl backup history`.

use std::env::temp_dir;

use etched_backup::{Backup, Change, Error, KeyRange, KeyValue, Timeline, View};
use etched_command_line::cobra::{ArgumentError, FlagSpec, ParsedArguments};
use serde_json::json;

use super::moment::message;
use super::show::{self, SHOW_SECRETS, Style, base64};
use super::{FROM, IDENTITY, TIMELINE, format_time, is_json, with_backup};
use crate::{Failure, sanitize};

pub(super) const FLAGS: [FlagSpec; 4] =
    [FROM.spec, IDENTITY.spec, TIMELINE.spec, SHOW_SECRETS.spec];

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let style = Style::new(args, is_json(args)?);
    let [key] = args.positionals.as_slice() else {
        return Err(ArgumentError::Count { wanted: 1, given: args.positionals.len() }.into());
    };
    let found = with_backup(args, async |backup| {
        print_all(&backup, key.as_bytes(), style).await.map_err(message)
    })?;
    match found {
        true => Ok(String::new()),
        false => Err(Failure::Failed(format!("the backup contains no changes to key {key:?}"))),
    }
}

/// Prints all changes of a key. Returns whether any were found.
async fn print_all(backup: &Backup, key: &[u8], style: Style) -> Result<bool, Error> {
    let is_json = style.is_json;
    let mut found = false;
    let mut failure = None;
    if let Some(timeline) = backup.newest(|_| true).ok().flatten() {
        backup.check_identity(timeline).await?;
    }
    for timeline in &backup.timelines {
        if backup.timelines.len() > 1 && !is_json {
            let _ = show::print(&format!("timeline {}\n", timeline.name));
        }
        let mut history =
            HistoryPrinter { timeline, last: None, change_count: 0, style, is_closed: false };
        // Use the revision range of each base separately. A merged range may include revisions that no single base
        // covers together.
        for span in timeline.spans_of_bases() {
            if span.last <= history.change_count {
                continue;
            }
            let keys = KeyRange::single(key);
            let view =
                match View::with_oldest_history(backup, timeline, span.last, keys, &temp_dir())
                    .await
                {
                    // Continue after this error, because later bases may be readable.
                    Err(error)
                        if error.is_damage() || matches!(error, Error::WrongIdentity { .. }) =>
                    {
                        sanitize::note(&format!(
                            "revisions up to {} are left out, because {error}",
                            span.last
                        ));
                        failure = Some(error);
                        continue;
                    }
                    view => view?,
                };
            show::warn_of_damage(&view);
            failure = None;
            if history.change_count > 0 && !is_json && view.base().floor > history.change_count + 1
            {
                let first = history.change_count + 1;
                let last = view.base().floor - 1;
                let _ =
                    show::print(&format!("revisions {first} to {last} are not in the backup\n"));
            }
            view.history(&mut |change| {
                found = true;
                history.print(change, view.base().revision);
                Ok(())
            })?;
            history.change_count = span.last;
        }
    }
    failure.map_or(Ok(found), Err)
}

/// The output for one timeline.
struct HistoryPrinter<'t> {
    timeline: &'t Timeline,
    /// The last value that was printed. It is empty after a deletion.
    last: Option<KeyValue>,
    /// The last revision of the timeline that was searched.
    change_count: i64,
    style: Style,
    /// Whether the reader has closed the pipe.
    is_closed: bool,
}

impl HistoryPrinter<'_> {
    /// Prints a change. Changes up to revision `base` come from the snapshot, so their exact times are unknown.
    fn print(&mut self, change: Change, base: i64) {
        let revision = change.revision.main;
        // Skip changes that were already printed. A base taken after a gap also contains older changes.
        if revision <= self.change_count || self.is_closed {
            return;
        }
        let at = (revision > base).then(|| format_time(change.time));
        let time_text =
            at.clone().unwrap_or_else(|| format!("before {}", format_time(change.time)));
        let kv = change.into_value();
        let text = if self.style.is_json {
            let is_masked = self.style.masks([self.last.as_ref(), kv.as_ref()]) && kv.is_some();
            let line = json!({
                "timeline": self.timeline.name.to_string(),
                "revision": revision,
                "time": at,
                "version": kv.as_ref().map(|kv| kv.version),
                "value": kv.as_ref().filter(|_| !is_masked).map(|kv| base64(&kv.value)),
                "isMasked": is_masked,
            });
            format!("{line}\n")
        } else {
            format!("revision {revision}, {time_text}: {}", self.describe(kv.as_ref()))
        };
        self.is_closed = show::print(&text).is_err();
        self.last = kv;
    }

    fn describe(&self, kv: Option<&KeyValue>) -> String {
        let Some(kv) = kv else { return "deleted\n".to_owned() };
        let word = if kv.version == 1 { "created" } else { "changed" };
        let old = self.last.as_ref().filter(|_| kv.version > 1);
        format!("{word}\n{}", self.style.value(old, kv))
    }
}
