//! Line diffs of texts and values.

use std::time::Duration;

use serde::Serialize;
use similar::{ChangeTag, TextDiff};

use super::view::{Extent, Format, is_secret, view};

/// Number of unchanged lines shown around a difference.
const CONTEXT_LINES: usize = 3;
/// Maximum number of lines in a diff. Longer diffs are truncated.
const LINES_MAX: usize = 5_000;
/// Unchanged parts are elided from lines longer than this many bytes. `CONTEXT_BYTES` of context remain.
const LONG_LINE_BYTES: usize = 1_000;
const CONTEXT_BYTES: usize = 40;
/// After this timeout, the remaining text is treated as different. Texts of 1 MiB can take longer.
const DIFF_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Serialize, PartialEq, Eq)]
pub struct Line {
    /// `+`, `-`, a space, or `@` for lines that were left out.
    pub mark: char,
    pub text: String,
}

#[derive(Debug, Default, Serialize)]
pub struct Difference {
    pub lines: Vec<Line>,
    pub is_cut: bool,
    /// Whether a trailing newline was added or removed, which the lines do not show.
    pub has_other_end: bool,
    /// Whether a Secret's data is masked, which may hide some differences.
    pub is_masked: bool,
}

pub fn difference(old: &str, new: &str) -> Difference {
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(old, new);
    let mut lines = Vec::new();
    let mut next = 0;
    let has_other_end =
        !old.is_empty() && !new.is_empty() && old.ends_with('\n') != new.ends_with('\n');
    for group in diff.grouped_ops(CONTEXT_LINES) {
        let skipped = group.first().map_or(0, |op| op.old_range().start) - next;
        next = group.last().map_or(0, |op| op.old_range().end);
        if skipped > 0 {
            lines.push(Line { mark: '@', text: skipped.to_string() });
        }
        for change in group.iter().flat_map(|op| diff.iter_changes(op)) {
            if lines.len() >= LINES_MAX {
                return Difference { lines, is_cut: true, has_other_end, is_masked: false };
            }
            let mark = match change.tag() {
                ChangeTag::Equal => ' ',
                ChangeTag::Delete => '-',
                ChangeTag::Insert => '+',
            };
            let text = change.value().trim_end_matches('\n').to_owned();
            lines.push(Line { mark, text });
        }
    }
    Difference { lines, is_cut: false, has_other_end, is_masked: false }
}

/// Diffs two complete values in their most readable format. If that format hides the difference, as JSON does for
/// whitespace, a more exact format is used. `None` stands for a missing key.
pub fn difference_of_values(
    old: Option<&[u8]>,
    new: Option<&[u8]>,
    Extent { managed, masked, has_secret_key, .. }: Extent,
) -> Difference {
    if old == new {
        return Difference::default();
    }
    let is_masked =
        masked && [old, new].into_iter().flatten().any(|value| is_secret(value, has_secret_key));
    if is_masked {
        // A value that is no longer a Secret may still contain the Secret's data.
        let extent = Extent { whole: true, managed, masked, has_secret_key };
        let render = |value: Option<&[u8]>| match value {
            Some(value) if is_secret(value, has_secret_key) => {
                view(value, Some(Format::Yaml), extent).text
            }
            _ => String::new(),
        };
        return Difference { is_masked, ..difference(&render(old), &render(new)) };
    }
    let renderings =
        [(None, managed), (None, true), (Some(Format::Text), true), (Some(Format::Hex), true)];
    for (format, managed) in renderings {
        let extent = Extent { whole: true, managed, masked: false, has_secret_key };
        // An empty value has no lines in any format.
        let render = |value: Option<&[u8]>| {
            Some(view(value.filter(|value| !value.is_empty())?, format, extent))
        };
        let views = [render(old), render(new)];
        let is_mixed = matches!(&views, [Some(old), Some(new)] if old.format != new.format);
        if is_mixed || views.iter().flatten().any(|view| view.is_cut) {
            continue;
        }
        let [old, new] = views.map(|view| view.map(|view| view.text).unwrap_or_default());
        if old != new {
            let mut found = difference(&old, &new);
            shorten(&mut found.lines);
            return found;
        }
    }
    Difference::default()
}

/// Elides the unchanged parts of long lines, so that the difference is easy to find.
fn shorten(lines: &mut [Line]) {
    for line in
        lines.iter_mut().filter(|line| line.mark == ' ' && line.text.len() > LONG_LINE_BYTES)
    {
        elide(&mut line.text, 0, usize::MAX);
    }
    for index in 1..lines.len() {
        let [old, new] = &mut lines[index - 1..=index] else { continue };
        let min_length = old.text.len().min(new.text.len());
        if (old.mark, new.mark) != ('-', '+') || min_length <= LONG_LINE_BYTES {
            continue;
        }
        let a = old.text.bytes();
        let b = new.text.bytes();
        let start = a.clone().zip(b.clone()).take_while(|(a, b)| a == b).count();
        let end = a.rev().zip(b.rev()).take(min_length - start).take_while(|(a, b)| a == b).count();
        elide(&mut old.text, start, end);
        elide(&mut new.text, start, end);
    }
}

/// Replaces most of the first `start` and the last `end` bytes with an ellipsis.
fn elide(text: &mut String, start: usize, end: usize) {
    if end > CONTEXT_BYTES {
        let keep_until = text.ceil_char_boundary(text.len().saturating_sub(end) + CONTEXT_BYTES);
        text.replace_range(keep_until.., "…");
    }
    if start > CONTEXT_BYTES {
        text.replace_range(..text.floor_char_boundary(start - CONTEXT_BYTES), "…");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_marks_changed_lines_and_omits_distant_context() {
        let old = (0..20).map(|line| format!("{line}\n")).collect::<String>();
        let new = old.replace("10\n", "ten\n");
        let lines = difference(&old, &new).lines;
        let marks: String = lines.iter().map(|line| line.mark).collect();
        assert_eq!(marks, "@   -+   ");
        assert_eq!((&*lines[0].text, &*lines[4].text, &*lines[5].text), ("7", "10", "ten"));
        assert!(difference(&old, &old).lines.is_empty());
    }

    fn diff_lines_of_values(old: &[u8], new: &[u8]) -> Vec<String> {
        let lines = difference_of_values(Some(old), Some(new), Extent::default()).lines.into_iter();
        let changed = lines.filter(|line| matches!(line.mark, '+' | '-'));
        changed.map(|line| format!("{}{}", line.mark, line.text)).collect()
    }

    #[test]
    fn diff_switches_format_when_default_format_hides_change() {
        assert_eq!(
            diff_lines_of_values(br#"{"a":1}"#, br#"{"a": 1}"#),
            [r#"-{"a":1}"#, r#"+{"a": 1}"#]
        );
        let managed = |name| format!(r#"{{"metadata":{{"managedFields":["{name}"]}}}}"#);
        let lines = diff_lines_of_values(managed("a").as_bytes(), managed("b").as_bytes());
        assert_eq!(lines, [r#"-      "a""#, r#"+      "b""#]);
        assert!(diff_lines_of_values(b"a", b"\0")[0].starts_with("-00000000  61"));
        assert!(diff_lines_of_values(b"a", b"a").is_empty());
        assert!(difference_of_values(Some(b"a"), Some(b"a\n"), Extent::default()).has_other_end);
    }

    #[test]
    fn diff_shows_change_deep_inside_large_value() {
        let long = "é".repeat(1 << 18);
        let short = "é".repeat(CONTEXT_BYTES / 2);
        let [old, new] = ["a", "bc"].map(|word| format!("{long}{word}{long}"));
        let expected = [format!("-…{short}a{short}…"), format!("+…{short}bc{short}…")];
        assert_eq!(diff_lines_of_values(old.as_bytes(), new.as_bytes()), expected);
        let [old, new] = [1, 2].map(|byte| [vec![0; 1 << 17], vec![byte]].concat());
        assert!(diff_lines_of_values(&old, &new)[1].starts_with("+00020000  02"));
    }

    #[test]
    fn diff_of_large_unrelated_texts_is_truncated() {
        let text =
            |word: &str| (0..6_000).map(|line| format!("{word}{line}\n")).collect::<String>();
        assert!(difference(&text("a"), &text("b")).is_cut);
    }
}
