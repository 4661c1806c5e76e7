//! Names of the objects of a backup.
//!
//! Names contain revisions and times, so a listing alone shows what can be restored. Revisions are zero-padded, so
//! names sort in revision order.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use etched_mvcc::Revision;

/// Milliseconds since 1970, in UTC.
pub type Millis = i64;

/// Returns the current system time.
pub(crate) fn now() -> Millis {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Millis::try_from(since.as_millis()).unwrap_or(Millis::MAX)
}

/// The suffix of an unencrypted object's name. `zstd -d` can decompress such an object.
const SUFFIX: &str = ".zst";
/// The suffix of an encrypted object's name, which follows the checksum.
const ENCRYPTED_SUFFIX: &str = ".zst.age";

/// Returns an object's name given the checksum of its encrypted bytes. `None` means that the object is not encrypted.
pub(crate) fn with_checksum(plain: &str, checksum: Option<u32>) -> String {
    let stem = plain.strip_suffix(SUFFIX).unwrap_or(plain);
    format!("{stem}{}", Suffix(checksum))
}

/// The checksum in the name of an encrypted object.
pub(crate) fn checksum_from_name(name: &str) -> Option<u32> {
    u32::from_str_radix(name.strip_suffix(ENCRYPTED_SUFFIX)?.rsplit_once('-')?.1, 16).ok()
}

struct Suffix(Option<u32>);

impl fmt::Display for Suffix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(checksum) => write!(f, "-{checksum:08x}{ENCRYPTED_SUFFIX}"),
            None => f.write_str(SUFFIX),
        }
    }
}

/// Identifies a timeline by its cluster and the number of times that the cluster was rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimelineName {
    pub cluster: u64,
    pub serial: u32,
}

/// The name of a piece, which is an object that holds the changes in `start..end`. `end` falls inside a revision if
/// that revision continues in the next piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Piece {
    pub start: Revision,
    pub end: Revision,
    /// Start of the time range covered. At this time, the cluster had made exactly the changes before `start`.
    pub since: Millis,
    /// End of the time range covered. At this time, the cluster had made exactly the changes before `end`.
    pub until: Millis,
    /// The checksum of the object, if it is encrypted.
    pub checksum: Option<u32>,
}

/// The name of a base, which describes a full snapshot including its history. The snapshot contains all changes up to
/// `revision`, and possibly later changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Base {
    pub revision: i64,
    /// Declared before `floor`, so that the newest base of a revision sorts last.
    pub time: Millis,
    /// The snapshot's compact revision.
    pub floor: i64,
    pub id: u32,
}

/// The name of a stored state: members, alarms, users and roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateName {
    pub revision: i64,
    pub time: Millis,
    /// The checksum of the object, if it is encrypted.
    pub checksum: Option<u32>,
}

impl fmt::Display for TimelineName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}-{:04}", self.cluster, self.serial)
    }
}

impl fmt::Display for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { start, end, since, until, checksum } = self;
        write!(f, "{:019}.{}-{:019}.{}", start.main, start.sub, end.main, end.sub)?;
        write!(f, "-{since}-{until}{}", Suffix(*checksum))
    }
}

impl fmt::Display for Base {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { revision, floor, time, id } = self;
        write!(f, "{revision:019}-{floor:019}-{time}-{id:08x}{SUFFIX}")
    }
}

impl fmt::Display for StateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:019}-{}{}", self.revision, self.time, Suffix(self.checksum))
    }
}

/// Splits an object's name at hyphens. Returns `None` unless there are exactly `N` fields.
fn parts<const N: usize>(name: &str) -> Option<[&str; N]> {
    let encrypted = || Some(name.strip_suffix(ENCRYPTED_SUFFIX)?.rsplit_once('-')?.0);
    let parts: Vec<&str> = name.strip_suffix(SUFFIX).or_else(encrypted)?.split('-').collect();
    parts.try_into().ok()
}

pub(crate) fn main_revision(text: &str) -> Option<i64> {
    text.parse().ok().filter(|main| Revision::start_of(*main).is_possible())
}

fn revision(text: &str) -> Option<Revision> {
    let (main, sub) = text.split_once('.')?;
    let revision = Revision { main: main.parse().ok()?, sub: sub.parse().ok()? };
    revision.is_possible().then_some(revision)
}

impl FromStr for TimelineName {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        let (cluster, serial) = name.split_once('-').ok_or(())?;
        let cluster = u64::from_str_radix(cluster, 16).map_err(|_| ())?;
        let read = Self { cluster, serial: serial.parse().map_err(|_| ())? };
        // The name must be exactly the one that a writer would use.
        (read.to_string() == name).then_some(read).ok_or(())
    }
}

/// Parses a name, accepting only the exact form that `Display` writes.
fn parse_canonical<T: fmt::Display>(name: &str, read: impl FnOnce() -> Option<T>) -> Result<T, ()> {
    read().filter(|read| read.to_string() == name).ok_or(())
}

impl FromStr for Piece {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        parse_canonical(name, || {
            let [start, end, since, until] = parts(name)?;
            let start = revision(start)?;
            let end = revision(end)?;
            let since = since.parse().ok()?;
            let until = until.parse().ok()?;
            (start <= end && since <= until).then_some(Self {
                start,
                end,
                since,
                until,
                checksum: checksum_from_name(name),
            })
        })
    }
}

impl FromStr for Base {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        parse_canonical(name, || {
            let [revision, floor, time, id] = parts(name)?;
            Some(Self {
                revision: main_revision(revision)?,
                floor: main_revision(floor)?,
                time: time.parse().ok()?,
                id: u32::from_str_radix(id, 16).ok()?,
            })
        })
    }
}

impl FromStr for StateName {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, ()> {
        parse_canonical(name, || {
            let [revision, time] = parts(name)?;
            Some(Self {
                revision: main_revision(revision)?,
                time: time.parse().ok()?,
                checksum: checksum_from_name(name),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_names_round_trip_and_invalid_names_are_rejected() {
        let start = Revision { main: 7, sub: 2 };
        let end = Revision::start_of(1 << 61);
        let piece = Piece {
            start,
            end,
            since: 1_798_107_593_000,
            until: 1_798_107_594_001,
            checksum: None,
        };
        let encrypted = Piece { checksum: Some(0xab), ..piece };
        assert_eq!(with_checksum(&piece.to_string(), Some(0xab)).parse(), Ok(encrypted));
        assert_eq!(piece.to_string().parse(), Ok(piece));
        let base = Base { revision: 12, floor: 3, time: 1_798_107_593_000, id: 0xab };
        assert_eq!(base.to_string().parse(), Ok(base));
        let timeline = TimelineName { cluster: 0xcdf8_181b_8e54_1f2a, serial: 2 };
        assert_eq!(timeline.to_string().parse(), Ok(timeline));
        let state = StateName { revision: 9, time: 5, checksum: Some(7) };
        assert_eq!(state.to_string().parse(), Ok(state));
        for invalid in ["", "-", "a-b-c-d.zst", "7.0-8.0-1-2.zst", "lost+found"] {
            assert_eq!(invalid.parse::<Piece>(), Err(()), "{invalid}");
            assert_eq!(invalid.parse::<Base>(), Err(()), "{invalid}");
            assert_eq!(invalid.parse::<TimelineName>(), Err(()), "{invalid}");
        }
        assert_eq!(Base { revision: i64::MAX, ..base }.to_string().parse::<Base>(), Err(()));
        let backwards = Piece { start: end, end: start, since: 1, until: 2, checksum: None };
        assert_eq!(backwards.to_string().parse::<Piece>(), Err(()));
    }
}
