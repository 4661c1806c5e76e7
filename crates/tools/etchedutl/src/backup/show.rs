//! Formats keys and their changes as text and as JSON. Kubernetes Secrets are masked by the console's rule.

use std::io::{self, Write as _};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use etched_backup::{Difference, KeyValue, Millis, View};
use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;
use etched_console::{differing_lines, is_secret, masked, masked_differing_lines, readable};
use serde_json::json;

use super::format_time;
use crate::sanitize;

flags! {
    pub(super) SHOW_SECRETS = "show-secrets", bool, "",
        "Print the data of Kubernetes Secrets, which is masked by default";
}

/// Follows a masked value, whose lines may not show what has changed.
const MASK_NOTE: &str = "(the data of this Secret is masked: --show-secrets prints it)";

/// How values are printed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Style {
    pub(super) is_json: bool,
    shows_secrets: bool,
}

impl Style {
    pub(super) fn new(args: &ParsedArguments, is_json: bool) -> Self {
        Self { is_json, shows_secrets: args.get(&SHOW_SECRETS) }
    }

    /// Whether the values of one change are masked. A value that is no longer a Secret may still contain its data.
    pub(super) fn masks(self, values: [Option<&KeyValue>; 2]) -> bool {
        !self.shows_secrets && values.into_iter().flatten().any(|kv| is_secret(&kv.key, &kv.value))
    }

    /// Formats a value as indented lines, or its difference from `old`.
    pub(super) fn value(self, old: Option<&KeyValue>, new: &KeyValue) -> String {
        let is_masked = self.masks([old, Some(new)]);
        let split = |text: String| text.lines().map(str::to_owned).collect();
        let mut lines = match (old, is_masked) {
            (Some(old), true) => masked_differing_lines(&new.key, &old.value, &new.value),
            (Some(old), false) => differing_lines(&old.value, &new.value),
            (None, true) => split(masked(&new.key, &new.value)),
            (None, false) => split(readable(&new.value)),
        };
        lines.extend(is_masked.then(|| MASK_NOTE.to_owned()));
        lines
            .iter()
            .map(|line| format!("    {}\n", line.replace('\r', "\\r")))
            .collect::<Vec<_>>()
            .concat()
    }

    /// Formats a differing key. `changed_at` holds the revision and time of its last change, if known.
    pub(super) fn difference(
        self,
        difference: &Difference,
        words: ChangeLabels,
        changed_at: Option<(i64, Option<Millis>)>,
    ) -> String {
        let format = if self.is_json { difference_as_json } else { difference_as_text };
        format(self, difference, words, changed_at)
    }
}

/// The words for a created, a changed and a deleted key.
pub(super) type ChangeLabels = [&'static str; 3];

/// Prints a part of a long output.
///
/// # Errors
/// The reader has closed the pipe.
pub(super) fn print(text: &str) -> io::Result<()> {
    io::stdout().write_all(sanitize::lines(text).as_bytes())
}

/// Formats a key. Control characters are escaped, because the terminal could interpret them.
pub(super) fn key(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.contains(char::is_control) => sanitize::line(text),
        _ => key.escape_ascii().to_string(),
    }
}

/// Warns about the corrupt bases that a view skipped.
pub(super) fn warn_of_damage(view: &View) {
    view.damages()
        .iter()
        .for_each(|reason| sanitize::note(&format!("another base was used, because {reason}")));
}

/// Formats the number of differing keys.
pub(super) fn keys_differ(count: usize) -> String {
    if count == 1 { "1 key differs".to_owned() } else { format!("{count} keys differ") }
}

/// Encodes bytes for JSON output, as etcdctl does.
pub(super) fn base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(bytes)
}

fn difference_as_text(
    style: Style,
    difference: &Difference,
    words: ChangeLabels,
    changed_at: Option<(i64, Option<Millis>)>,
) -> String {
    let mut text = format!("{} {}", words[label_index(difference)], key(&difference.kv().key));
    if let Some((revision, at)) = changed_at {
        text += &format!(", revision {revision}");
        text += &at.map(|at| format!(" at {}", format_time(at))).unwrap_or_default();
    }
    text.push('\n');
    if let Difference { old: Some(old), new: Some(new) } = difference {
        text += &style.value(Some(old), new);
        if old.lease != new.lease {
            text += &format!("    lease {:x} -> {:x}\n", old.lease, new.lease);
        }
    }
    text
}

/// Formats a differing key as one line of JSON.
fn difference_as_json(
    style: Style,
    difference: &Difference,
    words: ChangeLabels,
    changed_at: Option<(i64, Option<Millis>)>,
) -> String {
    let is_masked = style.masks([difference.old.as_ref(), difference.new.as_ref()]);
    let value =
        |kv: &Option<KeyValue>| kv.as_ref().filter(|_| !is_masked).map(|kv| base64(&kv.value));
    let line = json!({
        "key": base64(&difference.kv().key),
        "change": words[label_index(difference)],
        "revision": changed_at.map(|(revision, _)| revision),
        "time": changed_at.and_then(|(_, at)| at).map(format_time),
        "old": value(&difference.old),
        "new": value(&difference.new),
        "isMasked": is_masked,
    });
    format!("{line}\n")
}

fn label_index(difference: &Difference) -> usize {
    match difference {
        Difference { old: None, .. } => 0,
        Difference { new: None, .. } => 2,
        _ => 1,
    }
}
