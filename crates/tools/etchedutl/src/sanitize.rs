//! Prevents text from a cluster, a backup or a data directory from controlling the terminal or forging lines.
//!
//! [`lines`] filters a command's whole output. A name inserted into a report also needs [`line()`], because only the
//! call site knows that a line break is part of the name. The escapes use JSON syntax, so escaping JSON output does not
//! change its values.

use std::fmt::Write as _;
use std::io::{self, Write as _};

/// Escapes control characters, including line breaks, and characters that change the direction of the text.
pub(crate) fn line(text: &str) -> String {
    escape(text, is_special)
}

/// As [`line()`], but keeps line feeds and tabs.
pub(crate) fn lines(text: &str) -> String {
    escape(text, |character| is_special(character) && !matches!(character, '\n' | '\t'))
}

/// Prints lines on standard output. The reader may have closed the pipe.
pub(crate) fn print(text: &str) {
    let _ = io::stdout().write_all(lines(text).as_bytes());
}

/// Prints one line on standard error.
pub(crate) fn note(text: &str) {
    eprintln!("{}", line(text));
}

fn is_special(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

fn escape(text: &str, needs_escape: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if needs_escape(character) {
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped
}
