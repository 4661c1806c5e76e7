//! Formats keys and their changes as text and as JSON.

use std::io::{self, Write as _};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use etched_backup::{Difference, KeyValue, Millis, View};
use etched_console::differing_lines;
use serde_json::json;

use super::format_time;
use crate::sanitize;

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

/// Appends `lines` to `text`, indented by four spaces.
pub(super) fn indent<'l>(text: &mut String, lines: impl IntoIterator<Item = &'l str>) {
    for line in lines {
        text.push_str("    ");
        text.push_str(&line.replace('\r', "\\r"));
        text.push('\n');
    }
}

/// Formats a differing key as text. `changed_at` holds the revision and time of its last change, if known.
pub(super) fn difference(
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
        let lines = differing_lines(&old.value, &new.value);
        indent(&mut text, lines.iter().map(String::as_str));
        if old.lease != new.lease {
            text += &format!("    lease {:x} -> {:x}\n", old.lease, new.lease);
        }
    }
    text
}

/// Formats a differing key as one line of JSON.
pub(super) fn difference_as_json(
    difference: &Difference,
    words: ChangeLabels,
    changed_at: Option<(i64, Option<Millis>)>,
) -> String {
    let value = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| base64(&kv.value));
    let line = json!({
        "key": base64(&difference.kv().key),
        "change": words[label_index(difference)],
        "revision": changed_at.map(|(revision, _)| revision),
        "time": changed_at.and_then(|(_, at)| at).map(format_time),
        "old": value(&difference.old),
        "new": value(&difference.new),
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
