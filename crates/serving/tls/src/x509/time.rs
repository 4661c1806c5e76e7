//! Parses the dates of a certificate.
//!
//! Beyond RFC 5280, Go accepts an offset from UTC, a UTCTime without seconds, and either type for any year.

use time::{Date, Month};

use super::der::Reader;
use super::rejection::{Malformed, require};

const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// Whether the next element is a date.
pub(super) fn is_next(reader: &Reader<'_>) -> bool {
    reader.next_is(UTC_TIME) || reader.next_is(GENERALIZED_TIME)
}

/// Reads a date, as seconds since 1970.
pub(super) fn read(reader: &mut Reader<'_>) -> Result<i64, Malformed> {
    let element = reader.any()?;
    let mut text = element.content;
    let century = match element.tag {
        GENERALIZED_TIME => two_digits(&mut text)?,
        UTC_TIME if text.first() >= Some(&b'5') => 19,
        UTC_TIME => 20,
        _ => return Err(Malformed),
    };
    let year = i32::from(century) * 100 + i32::from(two_digits(&mut text)?);
    let month = Month::try_from(two_digits(&mut text)?).map_err(|_| Malformed)?;
    let day = two_digits(&mut text)?;
    let hour = two_digits(&mut text)?;
    let minute = two_digits(&mut text)?;
    let has_seconds =
        element.tag == GENERALIZED_TIME || text.first().is_some_and(u8::is_ascii_digit);
    let second = if has_seconds { two_digits(&mut text)? } else { 0 };
    let local = Date::from_calendar_date(year, month, day)
        .and_then(|date| date.with_hms(hour, minute, second))
        .map_err(|_| Malformed)?;
    Ok(local.assume_utc().unix_timestamp() - offset(text)?)
}

/// Parses a time zone offset, in seconds ahead of UTC. An offset of zero must be written as `Z`.
fn offset(text: &[u8]) -> Result<i64, Malformed> {
    let (sign, mut digits) = match text {
        b"Z" => return Ok(0),
        [b'+', digits @ ..] => (1, digits),
        [b'-', digits @ ..] => (-1, digits),
        _ => return Err(Malformed),
    };
    let hours = i64::from(two_digits(&mut digits)?);
    let minutes = i64::from(two_digits(&mut digits)?);
    require(digits.is_empty() && hours <= 24 && minutes < 60 && hours + minutes > 0)?;
    Ok(sign * (hours * 60 + minutes) * 60)
}

fn two_digits(text: &mut &[u8]) -> Result<u8, Malformed> {
    match text.split_off(..2) {
        Some(&[tens @ b'0'..=b'9', ones @ b'0'..=b'9']) => Ok((tens - b'0') * 10 + (ones - b'0')),
        _ => Err(Malformed),
    }
}
