//! `etchedutl backup history`.

use std::env::temp_dir;
use std::io;

use etched_backup::{Backup, Change, Error, Timeline, View};
use etched_command_line::cobra::{ArgumentError, FlagSpec, ParsedArguments};
use etched_keys::KeyRange;

use super::moment::message;
use super::{FROM, IDENTITY, TIMELINE, with_backup};
use crate::Failure;
use crate::changes::history::{HistoryPrinter, When};
use crate::changes::{Report, SHOW_SECRETS};

pub(super) const FLAGS: [FlagSpec; 4] =
    [FROM.spec, IDENTITY.spec, TIMELINE.spec, SHOW_SECRETS.spec];

/// The revisions whose changes were printed.
#[derive(Debug)]
pub(crate) struct Coverage {
    /// The last revision of the last timeline.
    pub(crate) last: i64,
    /// Whether no earlier revision is missing.
    pub(crate) is_complete: bool,
}

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    Report::run(args, |report| {
        let [key] = args.positionals.as_slice() else {
            return Err(ArgumentError::Count { wanted: 1, given: args.positionals.len() }.into());
        };
        let mut printer = HistoryPrinter::new(report, false);
        let keys = KeyRange::single(key.as_bytes());
        with_backup(args, async |backup| {
            print_all(&backup, &keys, &mut printer).await.map_err(message)
        })?;
        match printer.count {
            0 => Err(Failure::Failed(format!("the backup contains no changes to key {key:?}"))),
            _ => Ok(()),
        }
    })
}

/// Prints the changes of all timelines, and says which revisions are missing.
pub(crate) async fn print_all(
    backup: &Backup,
    keys: &KeyRange,
    printer: &mut HistoryPrinter<'_>,
) -> Result<Coverage, Error> {
    let report = printer.report;
    let mut coverage = Coverage { last: 0, is_complete: true };
    let mut failure = None;
    if let Some(timeline) = backup.newest(|_| true).ok().flatten() {
        backup.check_identity(timeline).await?;
    }
    for timeline in &backup.timelines {
        if backup.timelines.len() > 1 {
            report.summary(&format!("timeline {}", timeline.name));
        }
        printer.begin_timeline(timeline.name);
        coverage.last = 0;
        // Use the revision range of each base separately. A merged range may include revisions that no single base
        // covers together.
        for span in timeline.spans_of_bases() {
            if span.last <= coverage.last {
                continue;
            }
            failure = match print_span(backup, timeline, span.last, keys, printer, &mut coverage)
                .await
            {
                // Continue after this error, because later bases may be readable.
                Err(error) if error.is_damage() || matches!(error, Error::WrongIdentity { .. }) => {
                    report.note(&format!(
                        "revisions up to {} are left out, because {error}",
                        span.last
                    ));
                    coverage.is_complete = false;
                    Some(error)
                }
                printed => printed.map(|()| None)?,
            };
        }
        coverage.is_complete &= coverage.last > 0;
    }
    failure.map_or(Ok(coverage), Err)
}

/// Prints the changes after those that `coverage` has, up to revision `last`.
async fn print_span(
    backup: &Backup,
    timeline: &Timeline,
    last: i64,
    keys: &KeyRange,
    printer: &mut HistoryPrinter<'_>,
    coverage: &mut Coverage,
) -> Result<(), Error> {
    let report = printer.report;
    let view = View::with_oldest_history(backup, timeline, last, keys.clone(), &temp_dir()).await?;
    report.warn_of_damage(&view);
    let base = view.base();
    if base.floor > coverage.last + 1 {
        coverage.is_complete = false;
        let gap =
            format!("revisions {} to {} are not in the backup", coverage.last + 1, base.floor - 1);
        if coverage.last == 0 || report.is_json { report.note(&gap) } else { report.summary(&gap) }
    }
    // A base taken after a gap also contains older changes. The exact times of a base's changes are unknown.
    print_view(&view, printer, |change| match change.revision.main {
        revision if revision <= coverage.last => None,
        revision if revision <= base.revision => Some(When::Before(change.time)),
        _ => Some(When::At(change.time)),
    })?;
    coverage.last = last;
    Ok(())
}

/// Prints those changes of a view for which `when` returns a time.
pub(crate) fn print_view(
    view: &View,
    printer: &mut HistoryPrinter<'_>,
    when: impl Fn(&Change) -> Option<When>,
) -> Result<(), Error> {
    let mut is_read = true;
    view.history(&mut |change| {
        if let Some(when) = when(&change).filter(|_| is_read) {
            is_read = printer.print(change.event, when).map_err(io::Error::other)?.is_continue();
        }
        Ok(())
    })
}
