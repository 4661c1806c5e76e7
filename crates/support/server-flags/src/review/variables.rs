//! Reads text files, and the lines `NAME=value` in them.

use std::io::Read as _;
use std::path::Path;

use etched_command_line::go_values::io_reason;

use super::words::{self, is_server};
use crate::environment::Environment;
use crate::text::decode_lossy;

/// Maximum file size. Larger files are rejected.
const BYTES_MAX: u64 = 1 << 20;

/// Reads a text file. As in systemd and YAML, a line can end with LF, CR LF or CR.
///
/// # Errors
/// Why the file cannot be read.
pub fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| io_reason(&error))? as u64 > BYTES_MAX {
        return Err("it is too large for a file of settings".to_owned());
    }
    Ok(decode_lossy(&bytes).replace("\r\n", "\n").replace('\r', "\n"))
}

/// The text without comment lines. A line that ends with a backslash is joined to the next one with `separator`.
pub(super) fn join_lines(text: &str, separator: &str) -> String {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with(['#', ';']));
    (lines.collect::<Vec<_>>().join("\n") + "\n").replace("\\\n", separator)
}

/// Parses lines such as `ETCD_NAME="a"`. Returns `None` if any line is not an assignment.
pub(super) fn parse(text: &str) -> Option<Environment> {
    parse_lines(text, |_| false)
}

/// Like [`parse`], but skips lines without `=`, such as `[Member]`, as systemd does. A line with a command or a flag is
/// not skipped: it belongs to a script or to a value of several lines, whose settings would remain unchecked.
pub(super) fn parse_like_systemd(text: &str) -> Option<Environment> {
    parse_lines(text, |line| {
        let first_word = line.trim_start_matches("exec ").split(' ').next().unwrap_or_default();
        let has_flag = line.split(' ').any(|word| word.starts_with("--"));
        !(line.contains('=') || has_flag || is_server(first_word))
    })
}

fn parse_lines(text: &str, is_skipped: fn(&str) -> bool) -> Option<Environment> {
    let variable = |line: &str| {
        let (name, value) = line.trim_start_matches("export ").split_once('=')?;
        let name = name.trim();
        let value = value.trim();
        let unquote = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        let value = unquote('"').or_else(|| unquote('\'')).unwrap_or(value);
        words::is_name(name).then(|| (name.to_owned(), value.to_owned()))
    };
    join_lines(text, "")
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !is_skipped(line))
        .map(variable)
        .collect()
}

/// Reads an environment file that another file refers to. An optional file may be missing, but not unreadable.
pub(super) fn load(path: &Path, is_optional: bool) -> Result<Environment, String> {
    load_with(path, is_optional, parse_like_systemd)
}

/// Like [`load`], but for Compose, which unlike systemd allows a comment after a value.
pub(super) fn load_commented(path: &Path, is_optional: bool) -> Result<Environment, String> {
    fn without_comment(line: &str) -> &str {
        let is_unquoted = |at: &usize| {
            ['"', '\''].iter().all(|quote| line[..*at].matches(*quote).count().is_multiple_of(2))
        };
        line.match_indices(" #").map(|(at, _)| at).find(is_unquoted).map_or(line, |at| &line[..at])
    }
    load_with(path, is_optional, |text| {
        parse(&text.lines().map(without_comment).collect::<Vec<_>>().join("\n"))
    })
}

fn load_with(
    path: &Path,
    is_optional: bool,
    parse: fn(&str) -> Option<Environment>,
) -> Result<Environment, String> {
    if is_optional && matches!(path.try_exists(), Ok(false)) {
        return Ok(Environment::new());
    }
    read_text(path)
        .and_then(|text| parse(&text).ok_or_else(|| "a line is not NAME=value".to_owned()))
        .map_err(|reason| format!("{}: {reason}", path.display()))
}
