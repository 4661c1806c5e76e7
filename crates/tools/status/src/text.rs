//! Formats names, sizes and times for display.

pub use etched_system::binary_size_text as size;

/// Maximum number of characters shown of a string from the cluster.
const CHARACTERS_MAX: usize = 300;

/// Truncates `text`, and escapes characters that could control a terminal, start a new line or change the text
/// direction.
pub fn printable(text: &str) -> String {
    let escape = |character: char| match character {
        '"' | '\'' => character.to_string(),
        _ => character.escape_debug().to_string(),
    };
    text.chars().take(CHARACTERS_MAX).map(escape).collect()
}

pub fn millis(seconds: f64) -> String {
    format!("{:.*} ms", usize::from(seconds < 0.01), seconds * 1000.0)
}

/// Formats a Unix timestamp in UTC.
pub fn date(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds)
        .map_or_else(|_| seconds.to_string(), |time| time.to_string())
}

/// Formats a duration in the largest unit that fits twice.
pub fn duration(seconds: u64) -> String {
    let units = [(86_400, "d"), (3600, "h"), (60, "min")];
    let (length, unit) =
        units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / length)
}
