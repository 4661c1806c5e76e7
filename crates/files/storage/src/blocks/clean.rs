//! Chooses the spans that the cleaner rewrites.
//!
//! The unit of cleaning is a *run* of adjacent spans, so that spans that have become small are merged, and records
//! stay in the order of their revisions. The run with the highest share of dead bytes frees the most for each byte
//! that is written, and therefore goes first.

use etched_mvcc::Revision;

use super::SpanWriter;
use super::span::SPAN_BYTES_MAX;
use crate::codec::END;

/// The most live bytes in a run. A span with dead records is never larger.
const RUN_BYTES_MAX: u64 = 2 * SPAN_BYTES_MAX as u64;

#[derive(Debug)]
struct Run {
    /// The first revisions of the first and the last span.
    first: Revision,
    last: Revision,
    live_bytes: u64,
    dead_bytes: u64,
}

/// The runs that have dead records, with the emptiest one last. Making a plan reads the row of every span, so a plan
/// serves many steps. An outdated plan only makes the cleaner less efficient.
#[derive(Debug, Default)]
pub(crate) struct CleaningPlan {
    runs: Vec<Run>,
}

impl CleaningPlan {
    /// The most bytes by which a step exceeds its budget.
    pub(crate) const OVERSHOOT_BYTES: u64 = RUN_BYTES_MAX;

    /// Rewrites runs until at most `dead_bytes_max` remain, or more than `budget` bytes are written. Returns the bytes
    /// written.
    pub(crate) fn step(
        &mut self,
        writer: &mut SpanWriter<'_>,
        dead_bytes_max: u64,
        budget: u64,
    ) -> Result<u64, redb::Error> {
        let mut written = 0;
        while writer.dead_bytes() > dead_bytes_max && written <= budget {
            if self.runs.is_empty() {
                self.runs = find_runs(writer)?;
            }
            let Some(run) = self.runs.pop() else {
                let what = "no span has the dead records that were committed";
                return Err(redb::Error::Corrupted(what.to_owned()));
            };
            writer.rewrite(run.first..=run.last)?;
            written += run.live_bytes;
        }
        Ok(written)
    }
}

fn find_runs(writer: &SpanWriter<'_>) -> Result<Vec<Run>, redb::Error> {
    let mut runs = Vec::new();
    let mut open: Option<Run> = None;
    for span in writer.read_spans(Revision::default()..=END)? {
        let span = span?;
        let live_bytes = span.weight() - span.dead_bytes;
        let stays = span.dead_bytes == 0 && span.is_half_full();
        runs.extend(open.take_if(|run| stays || run.live_bytes + live_bytes > RUN_BYTES_MAX));
        if !stays {
            let first = span.first;
            let run = open.get_or_insert(Run { first, last: first, live_bytes: 0, dead_bytes: 0 });
            run.last = first;
            run.live_bytes += live_bytes;
            run.dead_bytes += span.dead_bytes;
        }
    }
    runs.extend(open);
    runs.retain(|run| run.dead_bytes > 0);
    runs.sort_by_key(|run| (run.dead_bytes << 16) / (run.live_bytes + run.dead_bytes));
    Ok(runs)
}
