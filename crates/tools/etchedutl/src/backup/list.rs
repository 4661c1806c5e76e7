//! `etchedutl backup list`.

use std::convert::Infallible;
use std::fmt::Write as _;

use etched_backup::{Base, Millis, Timeline};
use etched_command_line::cobra::ParsedArguments;
use serde_json::{Value, json};

use super::moment::clock_overlap_warning;
use super::{format_time, format_time_ceil, is_json, with_backup};
use crate::Failure;

/// Maximum number of pauses shown. A backup that was often stopped has more.
const PAUSES_MAX: usize = 10;

pub(super) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let is_json = is_json(args)?;
    let backup = with_backup(args, async |backup| Ok::<_, Infallible>(backup))?;
    let abandoned = backup.abandoned();
    let is_abandoned = |timeline: &Timeline| abandoned.iter().any(|old| old.name == timeline.name);
    let timelines = backup.timelines.iter().map(|timeline| (timeline, is_abandoned(timeline)));
    Ok(match is_json {
        true => format!("{}\n", timelines.map(as_json).collect::<Value>()),
        false => timelines.map(as_text).collect(),
    })
}

fn as_json((timeline, is_abandoned): (&Timeline, bool)) -> Value {
    let base = |base: &Base| json!({ "revision": base.revision, "time": format_time(base.time) });
    let span = |span: &etched_backup::Span| {
        json!({
            "firstRevision": span.first,
            "lastRevision": span.last,
            "since": format_time_ceil(span.since),
            "until": format_time(span.until),
        })
    };
    let pause =
        |&(since, until): &_| json!({ "since": format_time(since), "until": format_time(until) });
    let gap = |&(first, last): &_| json!({ "firstRevision": first, "lastRevision": last });
    json!({
        "timeline": timeline.name.to_string(),
        "clusterID": timeline.name.cluster,
        "isAbandoned": is_abandoned,
        "ranges": timeline.spans().iter().map(span).collect::<Value>(),
        "gaps": gaps(timeline).iter().map(gap).collect::<Value>(),
        "pauses": timeline.pauses().iter().map(pause).collect::<Value>(),
        "doubtfulTimes": timeline.clock_overlaps().iter().map(pause).collect::<Value>(),
        "bases": timeline.bases.iter().map(base).collect::<Value>(),
    })
}

/// The first and the last revision of each gap.
fn gaps(timeline: &Timeline) -> Vec<(i64, i64)> {
    let spans = timeline.spans();
    let gaps = spans.windows(2).map(|pair| (pair[0].last + 1, pair[1].first - 1));
    gaps.chain(timeline.missing()).collect()
}

/// The pauses of at least a second. Times are shown in whole seconds.
pub(super) fn shown_pauses(timeline: &Timeline) -> Vec<(Millis, Millis)> {
    timeline.pauses().into_iter().filter(|(since, until)| until - since >= 1000).collect()
}

fn as_text((timeline, is_abandoned): (&Timeline, bool)) -> String {
    let mut text = format!("timeline {}\n", timeline.name);
    if is_abandoned {
        text += "  abandoned: the cluster lost this data\n";
    }
    let mut gaps = gaps(timeline).into_iter();
    for span in timeline.spans() {
        let since = format_time_ceil(span.since);
        let until = format_time(span.until);
        let _ = write!(text, "  revisions {} to {}, ", span.first, span.last);
        let _ = match since < until {
            true => writeln!(text, "moments from {since} to {until}"),
            false => writeln!(text, "at {since}"),
        };
        if let Some((first, last)) = gaps.next() {
            let _ = writeln!(text, "  revisions {first} to {last} are missing");
        }
    }
    if timeline.bases.is_empty() {
        text += "  nothing can be restored: there is no base yet\n";
    }
    let pauses = shown_pauses(timeline);
    let hidden = pauses.len().saturating_sub(PAUSES_MAX);
    if hidden > 0 {
        let _ = writeln!(text, "  earlier pauses, which -w json shows: {hidden}");
    }
    for (since, until) in &pauses[hidden..] {
        let since = format_time(*since);
        let until = format_time_ceil(*until);
        let _ = writeln!(text, "  no moments between {since} and {until}");
    }
    for range in timeline.clock_overlaps() {
        let _ = writeln!(text, "  {}", clock_overlap_warning(range));
    }
    text
}
