//! Resolves the revision or time that a user specifies to a revision in the backup.

use std::env::temp_dir;

use etched_backup::{AbandonedTimeline, Backup, Error, Millis, PointInTime, Timeline};
use etched_command_line::cobra::ParsedArguments;
use etched_command_line::flags;
use etched_status::shell_quote;
use jiff::ZonedDateTime;

use super::times::TimeArgument;
use super::{format_time, format_time_ceil};
use crate::Failure;

flags! {
    pub(super) AT = "at", String, "",
        "Point in time to restore: 2026-12-24T10:42:00Z, \"2026-12-24 10:42 UTC\", 9:05, \"yesterday 14:00\", \"5m ago\" or a Unix timestamp. A time without a zone is local time. Defaults to the end of the backup";
    pub(super) REVISION = "revision", u64, "0", "Revision to restore, instead of --at";
}

/// The revision or time that the user specified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RevisionSpec {
    /// The newest revision of the backup.
    Last,
    Revision(i64),
    Time(TimeArgument),
    /// An ambiguous number: a revision if the backup contains it, and otherwise a Unix timestamp.
    Number(i64, TimeArgument),
}

/// A revision that exists in the backup, together with its timeline.
pub(crate) struct ResolvedRevision {
    pub(crate) timeline: Timeline,
    pub(crate) revision: i64,
    /// The backup's end time, if the user specified no other point in time.
    pub(super) end: Option<Millis>,
}

impl RevisionSpec {
    /// The value of `--at` or `--revision`.
    pub(crate) fn from_flags(args: &ParsedArguments) -> Result<Self, Failure> {
        let revision = i64::try_from(args.get(&REVISION)).unwrap_or(i64::MAX);
        match (args.text(&AT), revision) {
            ("", 0) => Ok(Self::Last),
            ("", revision) => Ok(Self::Revision(revision)),
            (text, 0) => Self::parse_time(text, &ZonedDateTime::now()),
            _ => {
                let text = "--at and --revision cannot be used together";
                Err(Failure::BadArguments(text.to_owned()))
            }
        }
    }

    /// Parses a time, a revision or `now`.
    pub(super) fn parse(text: &str, now: &ZonedDateTime) -> Result<Self, Failure> {
        match (text.parse(), Self::parse_time(text, now)) {
            (Ok(revision), Ok(Self::Time(time))) => Ok(Self::Number(revision, time)),
            (Ok(revision), _) => Ok(Self::Revision(revision)),
            (_, time) => time,
        }
    }

    fn parse_time(text: &str, now: &ZonedDateTime) -> Result<Self, Failure> {
        if text == "now" {
            return Ok(Self::Last);
        }
        let invalid_time =
            |reason| Failure::BadArguments(format!("{text:?} is not a valid time: {reason}"));
        TimeArgument::parse(text, now).map(Self::Time).map_err(invalid_time)
    }

    /// Whether this resolves to the same revision on any machine and on any day.
    pub(super) fn is_absolute(self) -> bool {
        match self {
            Self::Last => false,
            Self::Revision(_) | Self::Number(..) => true,
            Self::Time(time) => time.is_absolute,
        }
    }

    /// Resolves the revision. Tells the user how the time was interpreted, and warns if the revision is uncertain.
    pub(crate) async fn resolve(self, backup: &Backup) -> Result<ResolvedRevision, String> {
        let has_revision =
            |revision| move |timeline: &Timeline| timeline.newest_base(revision).is_ok();
        let mut notes = Vec::new();
        let found = match self {
            Self::Last => last(backup).map_err(message)?,
            Self::Number(revision, time)
                if !backup.timelines.iter().any(has_revision(revision)) =>
            {
                at(backup, time, &mut notes).await?
            }
            Self::Revision(revision) | Self::Number(revision, _) => {
                let newest = backup.newest(has_revision(revision)).map_err(message)?;
                let timeline = newest.ok_or_else(|| message(Error::NoRevision(revision)))?.clone();
                notes.extend(
                    backup
                        .check_successor(&timeline)
                        .err()
                        .map(|error| format!("warning: {error}")),
                );
                ResolvedRevision { timeline, revision, end: None }
            }
            Self::Time(time) => at(backup, time, &mut notes).await?,
        };
        backup.check_abandoned(&found.timeline).map_err(message)?;
        if backup.timelines.len() > 1 {
            let revision = found.revision;
            let name = found.timeline.name;
            notes.push(format!(
                "revision {revision} refers to timeline {name}; use --timeline to choose another one"
            ));
        }
        // Check the decryption key before printing the remarks, so that the error is the only output if the key is
        // wrong.
        if !notes.is_empty()
            && found.timeline.bases.last().is_some_and(|base| base.revision <= found.revision)
        {
            backup.check_identity(&found.timeline).await.map_err(message)?;
        }
        notes.iter().for_each(|note| eprintln!("{note}"));
        Ok(found)
    }
}

fn last(backup: &Backup) -> Result<ResolvedRevision, Error> {
    let timeline = backup.current_timeline(|_| true)?.clone();
    let span = timeline.last_span()?;
    Ok(ResolvedRevision { timeline, revision: span.last, end: Some(span.until) })
}

async fn at(
    backup: &Backup,
    requested: TimeArgument,
    notes: &mut Vec<String>,
) -> Result<ResolvedRevision, String> {
    let millis = requested.timestamp.as_millisecond();
    let moment = backup.revision_at(millis).await.map_err(|error| match error {
        Error::BeforeBegin { .. } | Error::AfterEnd { .. } => {
            format!("{}; you asked for {requested}", message(error))
        }
        error => message(error),
    });
    let PointInTime { timeline, revision, pause, clock_overlap } = moment?;
    notes.push(format!("at {requested}, the cluster had revision {revision}"));
    if let Some((since, until)) = pause {
        let since = format_time(since);
        let until = format_time_ceil(until);
        notes.push(format!(
            "the backup has no restore point between {since} and {until}: this is the state at {since}, and changes \
             after revision {revision} may have been made before the requested time"
        ));
    }
    if let Some(clock_overlap) = clock_overlap {
        notes.push(format!(
            "warning: {}; check the revision with \"backup history\" or \"backup diff\"",
            clock_overlap_warning(clock_overlap)
        ));
    }
    let found = backup.timelines.iter().find(|candidate| candidate.name == timeline);
    let mut timeline = found.expect("a point in time belongs to a listed timeline").clone();
    if let Some(noticed_at) = backup.late_auth_change(&timeline, millis).await.map_err(message)? {
        notes.push(format!(
            "warning: users or roles were changed in the 30 seconds before {}; only a restore to that time includes the change",
            format_time_ceil(noticed_at)
        ));
    }
    timeline.forget_states_after(millis);
    Ok(ResolvedRevision { timeline, revision, end: None })
}

/// Returns the warning for a time range that occurred twice because the clock was set back.
pub(super) fn clock_overlap_warning((since, until): (Millis, Millis)) -> String {
    format!(
        "the clock of the backup was set back, so the times between {} and {} are unreliable",
        format_time(since),
        format_time_ceil(until)
    )
}

/// Formats an error, adding the relevant times or the temporary directory.
pub(crate) fn message(error: Error) -> String {
    match error {
        Error::BeforeBegin { begin } => format!("{error} ({})", format_time_ceil(begin)),
        Error::AfterEnd { end } => format!("{error} ({})", format_time(end)),
        Error::NoRevision(_) => {
            format!("{error}; \"etchedutl backup list\" shows what can be restored")
        }
        Error::Io(_) => format!("{error}: TMPDIR is {}", temp_dir().display()),
        error => abandoned_message(error),
    }
}

/// Formats an error. For abandoned timelines, it says how to choose one and how to end the condition.
pub(super) fn abandoned_message(error: Error) -> String {
    let Error::Abandoned { repository, abandoned, later } = error else {
        return error.to_string();
    };
    let names: Vec<String> = abandoned.iter().map(|old| old.name.to_string()).collect();
    format!(
        "{}; add --timeline {} for the lost data, or --timeline {later} for the later data. To end this condition, \
         restore the cluster from the lost data and let the backup run, or accept the loss: etchedutl backup prune \
         --from {} --accept-loss {}",
        describe_abandoned(&abandoned),
        names.join(" or --timeline "),
        shell_quote(&repository),
        names.join(",")
    )
}

/// Says which data the cluster lost.
pub(crate) fn describe_abandoned(abandoned: &[AbandonedTimeline]) -> String {
    let describe = |old: &AbandonedTimeline| {
        format!("timeline {} (revision {} of {})", old.name, old.revision, format_time(old.until))
    };
    let timelines: Vec<String> = abandoned.iter().map(describe).collect();
    format!("the cluster lost the data of {}", timelines.join(" and of "))
}
