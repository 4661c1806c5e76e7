//! Numbers, booleans and durations as Go's `flag` and `strconv` read and print them.

use std::borrow::Cow;
use std::fmt;
use std::time::Duration;

pub use etched_proto::text::quote;

/// Why a value is invalid, with Go's error text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValueError(pub String);

impl fmt::Display for ValueError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for ValueError {}

/// Why a number cannot be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NumberError {
    /// The text is not a number.
    Syntax,
    /// The number is out of range.
    Range,
}

impl NumberError {
    /// Returns the corresponding error of Go's `flag` package.
    pub fn flag_error(self) -> ValueError {
        ValueError(match self {
            Self::Syntax => "parse error".into(),
            Self::Range => "value out of range".into(),
        })
    }

    /// Returns the corresponding error of Go's `strconv` package.
    pub fn strconv_error(self, function: &str, text: &str) -> ValueError {
        let reason = match self {
            Self::Syntax => "invalid syntax",
            Self::Range => "value out of range",
        };
        ValueError(format!("strconv.{function}: parsing {}: {reason}", quote(text)))
    }
}

/// Formats an I/O error as Go does, for example `no such file or directory`.
pub fn io_reason(error: &std::io::Error) -> String {
    with_go_error_texts(&error.to_string()).into_owned()
}

/// Replaces Rust's texts for OS errors by Go's, which operators search for: `Address already in use (os error 98)`
/// becomes `address already in use`.
pub fn with_go_error_texts(text: &str) -> Cow<'_, str> {
    const NUMBER: &str = " (os error ";
    let mut output = String::new();
    let mut rest = text;
    while let Some((before, suffix)) = rest.split_once(NUMBER) {
        let reason = suffix.split_once(')').and_then(|(number, suffix)| {
            let rust_text = std::io::Error::from_raw_os_error(number.parse().ok()?).to_string();
            let (words, _) = rust_text.split_once(NUMBER)?;
            Some((before.strip_suffix(words)?, words.to_owned(), suffix))
        });
        match reason {
            Some((before, words, suffix)) => {
                let (first, others) = words.split_at(1);
                output.extend([before, &first.to_ascii_lowercase(), others]);
                rest = suffix;
            }
            None => {
                output.extend([before, NUMBER]);
                rest = suffix;
            }
        }
    }
    match output.is_empty() {
        true => Cow::Borrowed(text),
        false => Cow::Owned(output + rest),
    }
}

/// Parses a boolean. Accepts only `1`, `t`, `T`, `true`, `TRUE`, `True` and the corresponding forms of false.
///
/// # Errors
/// [`NumberError::Syntax`].
pub fn parse_bool(text: &str) -> Result<bool, NumberError> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(NumberError::Syntax),
    }
}

/// An unsigned number of at most `bits` bits; `0x`, `0o`, `0b`, a leading 0 and `_` are understood.
///
/// # Errors
/// [`NumberError`].
pub fn parse_unsigned(text: &str, bits: u32) -> Result<u64, NumberError> {
    let (radix, digits, prefixed) = match text.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &text[2..], true),
        [b'0', b'o' | b'O', ..] => (8, &text[2..], true),
        [b'0', b'b' | b'B', ..] => (2, &text[2..], true),
        [b'0', _, ..] => (8, &text[1..], true),
        _ => (10, text, false),
    };
    // Underscores stand between digits, or between a prefix and a digit.
    let misplaced = digits.ends_with('_') || digits.contains("__");
    let misplaced = misplaced || (digits.starts_with('_') && !prefixed);
    let digits: String = digits.chars().filter(|character| *character != '_').collect();
    if misplaced || digits.is_empty() || !digits.chars().all(|digit| digit.is_digit(radix)) {
        return Err(NumberError::Syntax);
    }
    let number = u64::from_str_radix(&digits, radix).map_err(|_| NumberError::Range)?;
    if bits < 64 && number >> bits != 0 { Err(NumberError::Range) } else { Ok(number) }
}

/// A signed number of 64 bits, written as [`parse_unsigned`] reads it, with an optional sign.
///
/// # Errors
/// [`NumberError`].
pub fn parse_signed(text: &str) -> Result<i64, NumberError> {
    let (negative, digits) = match text.as_bytes() {
        [b'-', ..] => (true, &text[1..]),
        [b'+', ..] => (false, &text[1..]),
        _ => (false, text),
    };
    let size = i128::from(parse_unsigned(digits, 64)?);
    i64::try_from(if negative { -size } else { size }).map_err(|_| NumberError::Range)
}

/// A signed number of nanoseconds, like Go's `time.Duration`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct GoDuration(pub i64);

/// Nanoseconds per unit. Includes both Unicode characters for the micro sign.
const UNITS: [(&str, i128); 8] = [
    ("ns", 1),
    ("us", 1_000),
    ("\u{b5}s", 1_000),
    ("\u{3bc}s", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

impl GoDuration {
    /// Parses a duration such as `300ms`, `-1.5h`, `2h45m` or `0`.
    ///
    /// # Errors
    /// [`ValueError`] with the message of Go's `time` package.
    pub fn parse(text: &str) -> Result<Self, ValueError> {
        let invalid = || ValueError(format!("time: invalid duration {}", quote(text)));
        let (negative, mut rest) = match text.as_bytes() {
            [b'-', ..] => (true, &text[1..]),
            [b'+', ..] => (false, &text[1..]),
            _ => (false, text),
        };
        if rest == "0" {
            return Ok(Self(0));
        }
        if rest.is_empty() {
            return Err(invalid());
        }
        let mut total: i128 = 0;
        while !rest.is_empty() {
            let (nanos, after) = parse_unit(rest, text)?;
            total += nanos;
            rest = after;
        }
        let signed = if negative { -total } else { total };
        i64::try_from(signed).map(Self).map_err(|_| invalid())
    }

    /// Converts to a `Duration`. A negative value becomes zero.
    pub fn to_duration(self) -> Duration {
        Duration::from_nanos(u64::try_from(self.0).unwrap_or(0))
    }
}

/// Reads one number with its unit from the start of `rest`, which is part of `text`.
fn parse_unit<'a>(rest: &'a str, text: &str) -> Result<(i128, &'a str), ValueError> {
    let invalid = || ValueError(format!("time: invalid duration {}", quote(text)));
    let is_number = |character: char| character.is_ascii_digit() || character == '.';
    let number_end = rest.find(|character| !is_number(character)).unwrap_or(rest.len());
    let (number, after) = rest.split_at(number_end);
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (integer.is_empty() && fraction.is_empty()) || fraction.contains('.') {
        return Err(invalid());
    }
    let unit_end = after.find(is_number).unwrap_or(after.len());
    let (unit, after) = after.split_at(unit_end);
    if unit.is_empty() {
        let words = format!("time: missing unit in duration {}", quote(text));
        return Err(ValueError(words));
    }
    let Some((_, nanos)) = UNITS.iter().find(|(name, _)| *name == unit) else {
        let unit = quote(unit);
        let text = quote(text);
        return Err(ValueError(format!("time: unknown unit {unit} in duration {text}")));
    };
    let integer: u64 =
        if integer.is_empty() { 0 } else { integer.parse().map_err(|_| invalid())? };
    // Digits after the 18th are below a nanosecond in every unit.
    let fraction = &fraction[..fraction.len().min(18)];
    let scale =
        10i128.pow(u32::try_from(fraction.len()).expect("the fraction has at most 18 digits"));
    let part: i128 =
        if fraction.is_empty() { 0 } else { fraction.parse().map_err(|_| invalid())? };
    Ok((i128::from(integer) * nanos + part * nanos / scale, after))
}

impl fmt::Display for GoDuration {
    /// Go's shortest form: `1h0m0s`, `1.5s`, `100ms`, `0s`.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanos = self.0.unsigned_abs();
        if self.0 < 0 {
            formatter.write_str("-")?;
        }
        match nanos {
            0 => formatter.write_str("0s"),
            1..1_000 => write!(formatter, "{nanos}ns"),
            1_000..1_000_000 => write!(formatter, "{}\u{b5}s", decimal(nanos, 3)),
            1_000_000..1_000_000_000 => write!(formatter, "{}ms", decimal(nanos, 6)),
            _ => {
                let minutes = nanos / 60_000_000_000;
                match (minutes / 60, minutes % 60) {
                    (0, 0) => {}
                    (0, minutes) => write!(formatter, "{minutes}m")?,
                    (hours, minutes) => write!(formatter, "{hours}h{minutes}m")?,
                }
                write!(formatter, "{}s", decimal(nanos % 60_000_000_000, 9))
            }
        }
    }
}

/// Formats `number / 10^places` without trailing zeros.
fn decimal(number: u64, places: u32) -> String {
    let unit = 10u64.pow(places);
    let text = format!("{}.{:0width$}", number / unit, number % unit, width = places as usize);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn os_errors_use_go_wording() {
        for (text, go_text) in [
            (
                "cannot listen: Address already in use (os error 98)",
                "cannot listen: address already in use",
            ),
            (
                "a: Permission denied (os error 13); b: No space left on device (os error 28)!",
                "a: permission denied; b: no space left on device!",
            ),
            ("é (os error 13) (os error x) (os error", "é (os error 13) (os error x) (os error"),
            ("nothing", "nothing"),
        ] {
            assert_eq!(with_go_error_texts(text), go_text);
        }
    }

    #[test]
    fn durations_are_formatted_as_in_go() {
        for (nanos, text) in [
            (0, "0s"),
            (1, "1ns"),
            (1_500, "1.5\u{b5}s"),
            (100_000_000, "100ms"),
            (1_000_000_001, "1.000000001s"),
            (90_000_000_000, "1m30s"),
            (7_200_000_000_000, "2h0m0s"),
            (-10_000_000_000, "-10s"),
            (i64::MIN, "-2562047h47m16.854775808s"),
        ] {
            assert_eq!(GoDuration(nanos).to_string(), text);
        }
    }

    #[test]
    fn durations_are_parsed_as_in_go() {
        for (text, nanos) in [
            ("0", 0),
            ("+5s", 5_000_000_000),
            ("-1.5h", -5_400_000_000_000),
            ("1h15m30.918273645s", 4_530_918_273_645),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("3\u{b5}s", 3_000),
            ("1.000000001s", 1_000_000_001),
        ] {
            assert_eq!(GoDuration::parse(text), Ok(GoDuration(nanos)), "{text}");
        }
    }

    #[test]
    fn invalid_duration_errors_match_go_messages() {
        for (text, words) in [
            ("", "time: invalid duration \"\""),
            ("x", "time: invalid duration \"x\""),
            ("5", "time: missing unit in duration \"5\""),
            ("5d", "time: unknown unit \"d\" in duration \"5d\""),
            (".s", "time: invalid duration \".s\""),
            ("99999999999h", "time: invalid duration \"99999999999h\""),
        ] {
            assert_eq!(GoDuration::parse(text).unwrap_err().to_string(), words);
        }
    }

    #[test]
    fn integers_accept_go_base_prefixes_and_underscores() {
        for (text, number) in
            [("10", 10), ("0x1F", 31), ("0o17", 15), ("017", 15), ("0b11", 3), ("1_000", 1000)]
        {
            assert_eq!(parse_unsigned(text, 64), Ok(number), "{text}");
        }
        for text in ["", "-1", "+1", "1_", "_1", "08", "0x", "1.5", " 1", "1__0"] {
            assert_eq!(parse_unsigned(text, 64), Err(NumberError::Syntax), "{text:?}");
        }
        assert_eq!(parse_unsigned("4294967296", 32), Err(NumberError::Range));
        assert_eq!(parse_unsigned("99999999999999999999", 64), Err(NumberError::Range));
        assert_eq!(parse_signed("-9223372036854775808"), Ok(i64::MIN));
        assert_eq!(parse_signed("9223372036854775808"), Err(NumberError::Range));
    }
}
