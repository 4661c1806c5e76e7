//! Parses times in the forms that people type. Input that contains an unrecognised word is rejected.

use jiff::civil::{Date, Time};
use jiff::tz::{Offset, TimeZone};
use jiff::{Timestamp, ZonedDateTime};

const FORMAT_HINT: &str = "use a format such as 2026-12-24T10:42:00Z, \"2026-12-24 10:42 UTC\", 9:05, \"yesterday 14:00\", \"5m ago\" or seconds since 1970";
/// The minimum number of digits in a Unix timestamp. A shorter number is more likely to be a revision.
const SECONDS_DIGITS: usize = 10;

/// A time that a user has given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TimeArgument {
    pub(super) timestamp: Timestamp,
    /// The UTC offset of the time zone in which the time was interpreted.
    offset: Offset,
    /// Whether the input denotes the same instant on any machine and on any day.
    pub(super) is_absolute: bool,
}

impl TimeArgument {
    /// Parses a time. Without a date, it is the most recent such time before `now`. Without a zone, it uses the zone of
    /// `now`.
    ///
    /// # Errors
    /// Describes why the input is invalid.
    pub(super) fn parse(text: &str, now: &ZonedDateTime) -> Result<Self, &'static str> {
        let text = text.trim();
        let digits = text.strip_prefix('@').unwrap_or(text);
        if digits.starts_with(|c: char| c.is_ascii_digit())
            && digits.chars().all(|c| c.is_ascii_digit() || c == '.')
        {
            if digits == text && digits.find('.').unwrap_or(digits.len()) < SECONDS_DIGITS {
                return Err(
                    "use --revision for a revision, or a format such as 9:05 for a time of day",
                );
            }
            let since = format!("{digits}s").parse().map_err(|_| FORMAT_HINT)?;
            let timestamp = Timestamp::from_duration(since)
                .map_err(|_| "it is too large for a Unix timestamp in seconds")?;
            return Ok(Self { timestamp, offset: Offset::UTC, is_absolute: true });
        }
        if text.ends_with("ago") {
            let span = text.parse::<jiff::Span>().map_err(|_| FORMAT_HINT)?;
            return Ok(Self::from_zoned(&now.checked_add(span).map_err(|_| FORMAT_HINT)?, false));
        }
        if text.ends_with(']') {
            return Ok(Self::from_zoned(&text.parse().map_err(|_| FORMAT_HINT)?, true));
        }
        Self::parse_day_time_zone(text, now).or_else(|reason| {
            // Try the remaining ISO 8601 forms.
            match text.parse() {
                Ok(timestamp) => Ok(Self { timestamp, offset: Offset::UTC, is_absolute: true }),
                Err(_) => Self::parse_short_iso(text, now).ok_or(reason),
            }
        })
    }

    /// Reads local times such as `20261224T104200`, `2026-12-24 10` and `T10:42`.
    fn parse_short_iso(text: &str, now: &ZonedDateTime) -> Option<Self> {
        let (day, time_of_day) = text.split_once(['T', 't', ' '])?;
        if !time_of_day.chars().all(|c| c.is_ascii_digit() || ":.".contains(c)) {
            return None;
        }
        let time_of_day: Time = format!("T{time_of_day}").parse().ok()?;
        let day =
            if day.is_empty() { String::new() } else { day.parse::<Date>().ok()?.to_string() };
        Self::parse_day_time_zone(format!("{day} {time_of_day}").trim_start(), now).ok()
    }

    fn from_zoned(time: &ZonedDateTime, is_fixed: bool) -> Self {
        Self { timestamp: time.timestamp(), offset: time.offset(), is_absolute: is_fixed }
    }

    /// Reads `[DAY] [CLOCK] [ZONE]`.
    fn parse_day_time_zone(text: &str, now: &ZonedDateTime) -> Result<Self, &'static str> {
        let date = text
            .get(..10)
            .and_then(|date| date.parse::<Date>().ok())
            .filter(|_| text.as_bytes()[4] == b'-');
        let (word, after_word) = text.split_once(' ').unwrap_or((text, ""));
        let (days_back, rest) = match &*word.to_lowercase() {
            _ if date.is_some() => {
                (None, text[10..].strip_prefix(['T', 't', '_']).unwrap_or(&text[10..]))
            }
            "today" => (Some(0), after_word),
            "yesterday" => (Some(1), after_word),
            _ => (None, text),
        };
        let rest = rest.trim_start();
        let (time_of_day, zone) = rest.split_at(
            rest.find(|c: char| !c.is_ascii_digit() && !":.,".contains(c)).unwrap_or(rest.len()),
        );
        let time_of_day = match time_of_day.find(':') {
            // In `2026-12-24-10:42`, the last part is not an offset.
            None if time_of_day.is_empty()
                && date.is_some()
                && !text[10..].trim_start_matches(['T', 't', '_']).starts_with(['+', '-']) =>
            {
                Time::midnight()
            }
            Some(1) => format!("0{time_of_day}").parse().map_err(|_| FORMAT_HINT)?,
            Some(2) => time_of_day.parse().map_err(|_| FORMAT_HINT)?,
            _ => return Err(FORMAT_HINT),
        };
        let named_zone = time_zone(zone.trim())?;
        let is_fixed = date.is_some() && named_zone.is_some();
        let now = now.with_time_zone(named_zone.unwrap_or_else(|| now.time_zone().clone()));
        let is_yesterday = days_back.map_or(time_of_day > now.time(), |days| days == 1);
        let day = if is_yesterday {
            now.date().yesterday().map_err(|_| FORMAT_HINT)?
        } else {
            now.date()
        };
        let time = now
            .time_zone()
            .to_ambiguous_zoned_datetime(date.unwrap_or(day).to_datetime(time_of_day));
        let ambiguous = "this local time is skipped or repeated in this time zone: add the offset, such as +0100";
        Ok(Self::from_zoned(&time.unambiguous().map_err(|_| ambiguous)?, is_fixed))
    }
}

/// Parses a time zone. Returns `None` for an empty string.
fn time_zone(text: &str) -> Result<Option<TimeZone>, &'static str> {
    let unknown = "its zone must be UTC, an offset such as +0100, or a name such as Europe/Berlin";
    if text.is_empty() {
        return Ok(None);
    }
    // `+0000 UTC` is how Go prints the UTC zone.
    if ["Z", "UTC", "GMT", "+0000 UTC"].contains(&&*text.to_uppercase()) {
        return Ok(Some(TimeZone::UTC));
    }
    let Some(digits) = text.strip_prefix(['+', '-']) else {
        // Reject abbreviations such as CST, which can stand for several zones.
        return TimeZone::get(text).ok().filter(|_| text.contains('/')).map(Some).ok_or(unknown);
    };
    let (hours, minutes) = digits.split_once(':').or(digits.split_at_checked(2)).ok_or(unknown)?;
    let number = |text: &str, below: u8| {
        text.parse::<u8>().ok().filter(|number| text.len() == 2 && *number < below)
    };
    let minutes = if minutes.is_empty() { Some(0) } else { number(minutes, 60) };
    let (hours, minutes) = number(hours, 24).zip(minutes).ok_or(unknown)?;
    let seconds =
        (i32::from(hours) * 60 + i32::from(minutes)) * if text.starts_with('-') { -60 } else { 60 };
    Ok(Some(TimeZone::fixed(Offset::from_seconds(seconds).map_err(|_| unknown)?)))
}

impl std::fmt::Display for TimeArgument {
    /// Formats the time in the zone in which it was interpreted, and in UTC like all other times.
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { timestamp, offset, .. } = self;
        match offset.is_zero() {
            true => write!(out, "{timestamp:.0}"),
            false => write!(out, "{:.0} ({timestamp:.0})", timestamp.display_with_offset(*offset)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> ZonedDateTime {
        "2026-12-24T10:50:00+01:00[+01:00]".parse().unwrap()
    }

    #[test]
    fn time_is_parsed_with_optional_date_and_zone() {
        for (text, expected, is_fixed) in [
            ("2026-12-24T10:42:00Z", "2026-12-24T10:42:00Z", true),
            ("20261224T104200Z", "2026-12-24T10:42:00Z", true),
            ("2026-12-24T10:42:00+01:00", "2026-12-24T09:42:00Z", true),
            ("2026-12-24 10:42 UTC", "2026-12-24T10:42:00Z", true),
            ("2026-12-24 9:05:01 -0230", "2026-12-24T11:35:01Z", true),
            ("2026-12-24 10:42:00.5 +0000 UTC", "2026-12-24T10:42:00.5Z", true),
            ("1798108920", "2026-12-24T10:42:00Z", true),
            ("@1798108920.25", "2026-12-24T10:42:00.25Z", true),
            ("2026-12-24T10:42", "2026-12-24T09:42:00Z", false),
            ("2026-12-24 10:42:07.5", "2026-12-24T09:42:07.5Z", false),
            ("2026-12-24", "2026-12-23T23:00:00Z", false),
            ("20261224T104200", "2026-12-24T09:42:00Z", false),
            ("2026-12-24T1042", "2026-12-24T09:42:00Z", false),
            ("2026-12-24 10", "2026-12-24T09:00:00Z", false),
            ("T10:42", "2026-12-24T09:42:00Z", false),
            ("9:05", "2026-12-24T08:05:00Z", false),
            ("10:51:00", "2026-12-23T09:51:00Z", false),
            ("10:42 UTC", "2026-12-23T10:42:00Z", false),
            ("10:42+02:00", "2026-12-24T08:42:00Z", false),
            ("yesterday 14:00", "2026-12-23T13:00:00Z", false),
            ("Yesterday 9:00 utc", "2026-12-23T09:00:00Z", false),
            ("today 11:00", "2026-12-24T10:00:00Z", false),
            ("5m ago", "2026-12-24T09:45:00Z", false),
            ("1d 2h ago", "2026-12-23T07:50:00Z", false),
        ] {
            let time = TimeArgument::parse(text, &now()).expect(text);
            assert_eq!(
                (time.timestamp, time.is_absolute),
                (expected.parse().unwrap(), is_fixed),
                "{text}"
            );
        }
        let formatted = TimeArgument::parse("9:05", &now()).unwrap().to_string();
        assert_eq!(formatted, "2026-12-24T09:05:00+01:00 (2026-12-24T08:05:00Z)");
    }

    #[test]
    fn malformed_or_ambiguous_times_are_rejected() {
        for invalid in [
            "",
            "5m",
            "yesterday",
            "25:00",
            "2026-13-01T00:00:00Z",
            "1042",
            "10.42",
            "2026-12-24-10:42",
            "2026-12-24-1042",
            "9:05 pm",
            "10:42 CST",
            "10:42 +1",
            "10:42 UTC+1",
            "1798108920000",
            "24.12.2026 10:42",
            "2026-12-24T10:42:00+05:00[+01:00]",
        ] {
            assert!(TimeArgument::parse(invalid, &now()).is_err(), "{invalid}");
        }
        let berlin = now().with_time_zone(TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap());
        for ambiguous_or_skipped in ["2026-10-25 2:30", "2026-03-29 2:30"] {
            assert!(
                TimeArgument::parse(ambiguous_or_skipped, &berlin)
                    .unwrap_err()
                    .contains("add the offset")
            );
        }
    }
}
