//! Prints the changes of keys in revision order, from a cluster, a snapshot or a backup.

use std::ops::ControlFlow;

use etched_backup::{Millis, TimelineName};
use etched_keys::history::{Entry, Event, History};
use etched_keys::{Action, Error};
use serde_json::json;

use super::Report;
use super::show::{self, base64, format_time, past_tense};

/// When a change was made.
#[derive(Debug, Clone, Copy)]
pub(crate) enum When {
    Unknown,
    At(Millis),
    Before(Millis),
}

pub(crate) struct HistoryPrinter<'r> {
    pub(crate) report: &'r Report,
    /// The number of changes so far.
    pub(crate) count: u64,
    /// Whether each line names its key, because there can be several.
    names_keys: bool,
    timeline: Option<TimelineName>,
    history: History,
}

impl<'r> HistoryPrinter<'r> {
    pub(crate) fn new(report: &'r Report, names_keys: bool) -> Self {
        Self { report, count: 0, names_keys, timeline: None, history: History::default() }
    }

    /// Forgets the earlier values, which belong to another timeline of a backup.
    pub(crate) fn begin_timeline(&mut self, name: TimelineName) {
        (self.timeline, self.history) = (Some(name), History::default());
    }

    /// Prints the next change. Breaks if nobody reads any more.
    pub(crate) fn print(&mut self, event: Event, when: When) -> Result<ControlFlow<()>, Error> {
        let entry = self.history.add(event)?;
        self.count += 1;
        self.report.progress("changes:", self.count, 0);
        let format = if self.report.is_json { Self::as_json } else { Self::as_text };
        let is_read = self.report.print(&format(self, &entry, when));
        Ok(if is_read { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    }

    fn as_text(&self, Entry { kv, action, previous }: &Entry, when: When) -> String {
        let time = match when {
            When::Unknown => String::new(),
            When::At(time) => format!(", {}", format_time(time)),
            When::Before(time) => format!(", before {}", format_time(time)),
        };
        let key = if self.names_keys { format!(" {}", show::key(&kv.key)) } else { String::new() };
        let value = match action {
            Action::Create => self.report.value(None, kv),
            Action::Overwrite => self.report.value(previous.as_ref(), kv),
            Action::Delete => String::new(),
        };
        format!("revision {}{time}: {}{key}\n{value}", kv.mod_revision, past_tense(*action))
    }

    fn as_json(&self, Entry { kv, action, previous }: &Entry, when: When) -> String {
        let new = (*action != Action::Delete).then_some(kv);
        let is_masked = new.is_some() && self.report.masks([previous.as_ref(), new]);
        let time = if let When::At(time) = when { Some(format_time(time)) } else { None };
        let line = json!({
            "key": base64(&kv.key),
            "change": past_tense(*action),
            "timeline": self.timeline.map(|name| name.to_string()),
            "revision": kv.mod_revision,
            "time": time,
            "version": new.map(|kv| kv.version),
            "value": new.filter(|_| !is_masked).map(|kv| base64(&kv.value)),
            "isMasked": is_masked,
        });
        format!("{line}\n")
    }
}
