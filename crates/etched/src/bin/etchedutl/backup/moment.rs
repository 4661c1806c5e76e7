//! A revision of a backup, as a user names it.

use std::env::temp_dir;

use etched::cobra::{Flag, Kind, ParsedArguments};
use etched_backup::{Backup, Error, Millis, Moment, Timeline};
use jiff::civil::{DateTime, Time};
use jiff::{Timestamp, ZonedDateTime};

use super::{first_second, flag, time};
use crate::Failure;

pub(super) const AT: Flag = flag(
    "at",
    Kind::Text,
    "",
    "Moment to restore: 2026-12-24T10:42:00Z, or in local time \"2026-12-24 10:42\" or 10:42, or \"5m ago\". The default is the last one",
);
pub(super) const REVISION: Flag =
    flag("revision", Kind::Number, "0", "Revision to restore, instead of --at");

/// What a user asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The newest revision of the backup.
    Last,
    Revision(i64),
    Time(Millis),
}

/// A revision that the backup has.
pub(super) struct Found {
    pub(super) timeline: Timeline,
    pub(super) revision: i64,
    /// The end of the backup, if the user asked for no other moment.
    pub(super) end: Option<Millis>,
}

impl Wanted {
    /// The value of `--at` or `--revision`.
    pub(super) fn of(given: &ParsedArguments) -> Result<Self, Failure> {
        let revision = given.text(&REVISION).parse().unwrap_or(i64::MAX);
        match (given.text(&AT), revision) {
            ("", 0) => Ok(Self::Last),
            ("", revision) => Ok(Self::Revision(revision)),
            (text, 0) => Self::time(text, &ZonedDateTime::now()),
            _ => {
                let text = "--at and --revision cannot be used together";
                Err(Failure::BadArguments(text.to_owned()))
            }
        }
    }

    /// A time, a revision or `now`.
    pub(super) fn argument(text: &str, now: &ZonedDateTime) -> Result<Self, Failure> {
        text.parse().map(Self::Revision).or_else(|_| Self::time(text, now))
    }

    fn time(text: &str, now: &ZonedDateTime) -> Result<Self, Failure> {
        if text == "now" {
            return Ok(Self::Last);
        }
        let time = read_time(text, now).ok_or_else(|| {
            let text =
                format!("{text:?} is not a time: write 2026-12-24T10:42:00Z, 10:42 or \"5m ago\"");
            Failure::BadArguments(text)
        })?;
        Ok(Self::Time(time.as_millisecond()))
    }

    /// Finds the revision, and tells the user if changes may be missing in it.
    pub(super) async fn find(self, backup: &Backup) -> Result<Found, String> {
        let (timeline, revision, end) = self.locate(backup).await.map_err(message)?;
        if backup.timelines.len() > 1 {
            let name = timeline.name;
            eprintln!(
                "revision {revision} is that of timeline {name}; --timeline chooses another one"
            );
        }
        let mut timeline = timeline.clone();
        if let Self::Time(at) = self {
            timeline.forget_states_after(at);
        }
        Ok(Found { timeline, revision, end })
    }

    async fn locate(self, backup: &Backup) -> Result<(&Timeline, i64, Option<Millis>), Error> {
        match self {
            Self::Last => {
                let timeline = backup.newest(|_| true)?.ok_or(Error::NoBase)?;
                let span = timeline.last_span()?;
                Ok((timeline, span.last, Some(span.until)))
            }
            Self::Revision(revision) => {
                let newest = backup.newest(|timeline| timeline.newest_base(revision).is_ok())?;
                Ok((newest.ok_or(Error::NoRevision(revision))?, revision, None))
            }
            Self::Time(at) => {
                let Moment { timeline, revision, pause } = backup.at(at).await?;
                if let Some((since, until)) = pause {
                    let (since, until) = (time(since), first_second(until));
                    eprintln!(
                        "the backup has no moment between {since} and {until}: this is the state at {since}, \
                         and changes after revision {revision} may belong to it"
                    );
                }
                let found = backup.timelines.iter().find(|known| known.name == timeline);
                Ok((found.expect("a moment is in one of the timelines"), revision, None))
            }
        }
    }
}

/// An error with its times, or with the folder of the temporary files.
pub(super) fn message(error: Error) -> String {
    match error {
        Error::BeforeBegin { begin } => format!("{error}: at {}", first_second(begin)),
        Error::AfterEnd { end } => format!("{error}: at {}", time(end)),
        Error::NoRevision(_) => format!("{error}; \"etchedutl backup list\" shows what it has"),
        Error::Io(_) => format!("{error}: TMPDIR is {}", temp_dir().display()),
        error => error.to_string(),
    }
}

/// Reads a time. A time without a date is the last one before `now`.
fn read_time(text: &str, now: &ZonedDateTime) -> Option<Timestamp> {
    if let Ok(time) = text.parse::<Timestamp>() {
        return Some(time);
    }
    if text.ends_with("ago") {
        return Some(now.checked_add(text.parse::<jiff::Span>().ok()?).ok()?.timestamp());
    }
    let at = |time: DateTime| time.to_zoned_datetime(now.time_zone().clone()).ok();
    if let Ok(time) = text.parse::<DateTime>() {
        return at(time).map(|at| at.timestamp());
    }
    let time = text.parse::<Time>().ok()?;
    let today = at(now.date().to_datetime(time))?;
    if today <= *now {
        return Some(today.timestamp());
    }
    Some(at(now.date().yesterday().ok()?.to_datetime(time))?.timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_with_and_without_its_date_and_zone() {
        let now: ZonedDateTime = "2026-12-24T10:50:00+01:00[+01:00]".parse().unwrap();
        for (text, expected) in [
            ("2026-12-24T10:42:00Z", "2026-12-24T10:42:00Z"),
            ("2026-12-24T10:42:00+01:00", "2026-12-24T09:42:00Z"),
            ("2026-12-24T10:42", "2026-12-24T09:42:00Z"),
            ("2026-12-24 10:42:07.5", "2026-12-24T09:42:07.5Z"),
            ("2026-12-24", "2026-12-23T23:00:00Z"),
            ("10:42", "2026-12-24T09:42:00Z"),
            ("10:51:00", "2026-12-23T09:51:00Z"),
            ("5m ago", "2026-12-24T09:45:00Z"),
            ("1d 2h ago", "2026-12-23T07:50:00Z"),
        ] {
            let time = expected.parse::<Timestamp>().unwrap();
            assert_eq!(read_time(text, &now), Some(time), "{text}");
        }
        for wrong in ["", "5m", "yesterday", "25:00", "2026-13-01T00:00:00Z"] {
            assert_eq!(read_time(wrong, &now), None, "{wrong}");
        }
        assert_eq!(Wanted::argument("1042", &now).unwrap(), Wanted::Revision(1042));
        assert_eq!(Wanted::argument("now", &now).unwrap(), Wanted::Last);
    }
}
