//! `etchedutl keys history` and `etchedutl keys diff`.

use etched_command_line::cobra::{ArgumentError, FlagSpec, ParsedArguments};
use etched_keys::EMPTY_REVISION;
use etched_keys::history::Replay;
use serde_json::json;

use super::source::{self, ONLY_KEY, Source, USE_BACKUP, selected_keys};
use crate::Failure;
use crate::backup::history::{Coverage, print_all, print_view};
use crate::backup::{diff as backup_diff, message};
use crate::changes::history::{HistoryPrinter, When};
use crate::changes::show::counted;
use crate::changes::{Report, SHOW_SECRETS};
use crate::usage::concat_flags;

pub(super) const HISTORY_FLAGS: [FlagSpec; 21] =
    concat_flags(&[&source::FLAGS, &[SHOW_SECRETS.spec]]);
pub(super) const DIFF_FLAGS: [FlagSpec; 22] = concat_flags(&[&HISTORY_FLAGS, &[ONLY_KEY.spec]]);

pub(super) async fn history(args: &ParsedArguments, report: &Report) -> Result<(), Failure> {
    if let words @ [_, _, ..] = args.positionals.as_slice() {
        return Err(ArgumentError::Count { wanted: 1, given: words.len() }.into());
    }
    let key = args.positionals.first().map(String::as_str);
    let keys = selected_keys(args, key)?;
    let mut printer = HistoryPrinter::new(report, key.is_none());
    let failed = |error| Failure::Failed(message(error));
    let mut gaps = Vec::new();
    let (oldest, newest) = match Source::open(args, &keys).await? {
        Source::Cluster(cluster) => {
            let replay = Replay::new(&cluster, keys).await?;
            replay.run(&cluster, &mut |event| printer.print(event, When::Unknown)).await?;
            let unconfirmed =
                "etcd before 3.5.13 cannot confirm that it has sent the newest changes";
            gaps.extend((!replay.is_confirmed).then(|| unconfirmed.to_owned()));
            (Some(replay.oldest), replay.newest)
        }
        Source::Snapshot(view) => {
            print_view(&view, &mut printer, |_| Some(When::Unknown)).map_err(failed)?;
            (Some(view.base().floor), view.base().revision)
        }
        Source::Backup(backup) => {
            let Coverage { last, is_complete } =
                print_all(&backup, &keys, &mut printer).await.map_err(failed)?;
            gaps.extend((!is_complete).then(|| "some revisions are not in the backup".to_owned()));
            (None, last)
        }
    };
    let compacted = oldest.filter(|oldest| *oldest > EMPTY_REVISION);
    gaps.extend(compacted.map(|revision| {
        format!(
            "it exists from revision {} on, and a compaction has removed the earlier deletions and replaced values; {USE_BACKUP}",
            revision + 1
        )
    }));
    print_history_summary(&printer, newest, compacted, &gaps);
    Ok(())
}

/// Ends a history with its extent, and with the reasons why it may be incomplete.
fn print_history_summary(
    printer: &HistoryPrinter<'_>,
    newest: i64,
    compacted: Option<i64>,
    gaps: &[String],
) {
    let report = printer.report;
    report.summary(&format!("{} up to revision {newest}", counted(printer.count, "change")));
    for gap in gaps {
        let line = format!("This history may be incomplete: {gap}");
        if report.is_json { report.note(&line) } else { report.summary(&line) }
    }
    if report.is_json {
        let summary = json!({"summary": {
            "changes": printer.count,
            "revision": newest,
            "compactRevision": compacted,
            "isComplete": gaps.is_empty(),
        }});
        report.print(&format!("{summary}\n"));
    }
}

pub(super) async fn diff(args: &ParsedArguments, report: &Report) -> Result<(), Failure> {
    let [first, second] = backup_diff::moments(args)?;
    let keys = selected_keys(args, args.explicit(&ONLY_KEY).as_deref())?;
    let source = Source::open(args, &keys).await?;
    if let Source::Backup(backup) = &source {
        let compared = backup_diff::compare(backup, [first, second], keys, report).await;
        return compared.map_err(Failure::Failed);
    }
    let old = source.state(report, &keys, first).await?;
    let new = source.state(report, &keys, second).await?;
    let new_rows = report.counted("comparing", new.rows(), new.count());
    let states = [(old.revision, old.rows()), (new.revision, new_rows)];
    Ok(report.print_differences(states, async |_| Ok(None)).await?)
}
