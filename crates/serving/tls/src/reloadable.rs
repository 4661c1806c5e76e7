//! A value loaded from files, and reloaded when they change.
//!
//! The files are checked on every handshake. Reading a file's size, timestamps and inode takes a microsecond and needs
//! no notifications. Two changes in quick succession may leave the same timestamps, so the files are reread on every
//! check until [`TIMESTAMP_GRANULARITY`] has passed since the last observed change. After that the result is cached,
//! even a failure, so that a broken file is not parsed on every handshake.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::Error;

/// A generous bound on the interval within which two changes of a file may leave the same timestamp.
const TIMESTAMP_GRANULARITY: Duration = Duration::from_secs(2);
/// Delay before a failed load is retried. This applies to failures that may resolve without a change to the file: the
/// file was unreadable, or its certificate is not valid yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A value and the files it came from.
#[derive(Clone)]
pub(crate) struct Reloadable<T> {
    paths: Vec<PathBuf>,
    seen: Vec<FileStamp>,
    /// When the current stamps were first seen.
    since: Instant,
    reread: Reread,
    /// The stamps of the files that last failed to load, so that each failure is logged once.
    failure: Option<Vec<FileStamp>>,
    value: T,
}

/// When to reread files whose stamps have not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reread {
    /// At the next check, because the content may have changed without a change of the stamps.
    Immediately,
    /// Not before this instant.
    After(Instant),
    /// Never: equal stamps mean equal content.
    OnChange,
}

/// A point in time on both clocks. File times are compared with the wall clock, and waits use the monotonic clock.
#[derive(Debug, Clone, Copy)]
struct Moment {
    wall_clock: SystemTime,
    monotonic: Instant,
}

impl Moment {
    fn now() -> Self {
        Self { wall_clock: SystemTime::now(), monotonic: Instant::now() }
    }
}

/// The metadata that reveals a change of a file. None if the file does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FileStamp(Option<FileMetadata>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct FileMetadata {
    file_id: (u64, u64),
    bytes: u64,
    modified: (i64, i64),
    /// The ctime, which is not preserved when a file is copied. The ctime lies in the future if the clock was set back,
    /// or if a file server's clock is ahead. In that case, the age of the change is measured from when the stamp was
    /// first seen.
    changed: (i64, i64),
}

impl FileStamp {
    fn from_path(path: &Path) -> Self {
        let meta = std::fs::metadata(path).ok();
        Self(meta.map(|meta| FileMetadata {
            file_id: (meta.dev(), meta.ino()),
            bytes: meta.len(),
            modified: (meta.mtime(), meta.mtime_nsec()),
            changed: (meta.ctime(), meta.ctime_nsec()),
        }))
    }

    /// Whether the last change is old enough that another change would produce a different stamp.
    fn is_settled(&self, wall_clock: SystemTime) -> bool {
        let Some(seen) = &self.0 else { return true };
        let now = wall_clock.duration_since(UNIX_EPOCH).unwrap_or_default();
        let age = i64::try_from(now.as_secs()).unwrap_or(i64::MAX).saturating_sub(seen.changed.0);
        // The age is in whole seconds, so the strict comparison makes up for the truncation.
        u64::try_from(age).is_ok_and(|age| age > TIMESTAMP_GRANULARITY.as_secs())
    }
}

impl<T: PartialEq> Reloadable<T> {
    /// Reads the files for the first time.
    pub(crate) fn new(
        paths: &[&Path],
        load: impl FnOnce() -> Result<T, Error>,
    ) -> Result<Self, Error> {
        Self::new_at(paths, load, Moment::now())
    }

    fn new_at(
        paths: &[&Path],
        load: impl FnOnce() -> Result<T, Error>,
        now: Moment,
    ) -> Result<Self, Error> {
        let mut watched = Reloadable::unread(paths, (), now);
        watched.seen = watched.stat_files();
        watched.reread = watched.next_reread(now);
        Ok(watched.with_value(load()?))
    }

    /// Starts with `value`, for files that have not been loaded yet.
    pub(crate) fn with_initial_value(value: T, paths: &[&Path]) -> Self {
        Reloadable::unread(paths, (), Moment::now()).with_value(value)
    }

    pub(crate) fn value(&self) -> &T {
        &self.value
    }

    /// Whether the files have changed since the last check.
    pub(crate) fn has_changed(&self) -> bool {
        self.stat_files() != self.seen
    }

    /// If the last load failed, makes the next check reread the files.
    pub(crate) fn retry(&mut self) {
        if self.has_failed() {
            self.reread = Reread::Immediately;
        }
    }

    /// Whether the last reload failed, so that the value is older than the files.
    pub(crate) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Reloads the files if they have changed. Returns whether the value has changed.
    ///
    /// If the new files are unusable, the value remains unchanged, and the failure is logged once.
    pub(crate) fn refresh(&mut self, load: impl FnOnce() -> Result<T, Error>) -> bool {
        self.refresh_at(load, Moment::now())
    }

    fn refresh_at(&mut self, load: impl FnOnce() -> Result<T, Error>, now: Moment) -> bool {
        // Collect the stamps before reading the files, so that the next check detects a change that happens during the
        // read.
        let seen = self.stat_files();
        if seen != self.seen {
            self.seen = seen;
            self.since = now.monotonic;
            self.reread = Reread::Immediately;
        }
        match self.reread {
            Reread::Immediately => {}
            Reread::After(time) if now.monotonic >= time => {}
            Reread::After(_) | Reread::OnChange => return false,
        }
        let loaded = load();
        self.reread = match &loaded {
            Err(Error::File { .. } | Error::Unfit { .. }) => {
                Reread::After(now.monotonic + RETRY_INTERVAL)
            }
            _ => self.next_reread(now),
        };
        self.apply_load_result(loaded)
    }

    fn apply_load_result(&mut self, loaded: Result<T, Error>) -> bool {
        match loaded {
            Ok(value) => {
                self.failure = None;
                let changed = value != self.value;
                if changed {
                    tracing::info!(files = self.names(), "reloaded TLS files");
                    self.value = value;
                }
                changed
            }
            Err(error) => {
                let error = error.to_string();
                if self.failure.as_ref() != Some(&self.seen) {
                    tracing::error!(
                        files = self.names(),
                        error,
                        "failed to reload TLS files; what was read before stays in force"
                    );
                    self.failure = Some(self.seen.clone());
                }
                false
            }
        }
    }
}

impl<T> Reloadable<T> {
    fn unread(paths: &[&Path], value: T, now: Moment) -> Self {
        let paths = paths.iter().map(|path| (*path).to_owned()).collect();
        Self {
            paths,
            seen: Vec::new(),
            since: now.monotonic,
            reread: Reread::Immediately,
            failure: None,
            value,
        }
    }

    fn with_value<U>(self, value: U) -> Reloadable<U> {
        let Self { paths, seen, since, reread, failure, .. } = self;
        Reloadable { paths, seen, since, reread, failure, value }
    }

    fn stat_files(&self) -> Vec<FileStamp> {
        self.paths.iter().map(|path| FileStamp::from_path(path)).collect()
    }

    /// Decides when to reread the files that have just been loaded.
    fn next_reread(&self, now: Moment) -> Reread {
        let unchanged_for = now.monotonic.saturating_duration_since(self.since);
        let settled = unchanged_for > TIMESTAMP_GRANULARITY
            || self.seen.iter().all(|stamp| stamp.is_settled(now.wall_clock));
        if settled { Reread::OnChange } else { Reread::Immediately }
    }

    fn names(&self) -> String {
        self.paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ")
    }
}

/// Locks `value`, ignoring poisoning. Values are only replaced whole, so a panic cannot leave one half updated.
pub(crate) fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(path: &Path) -> Result<String, Error> {
        let text = String::from_utf8(crate::files::read(path)?).unwrap_or_default();
        match text.as_str() {
            "broken" => Err(Error::Malformed),
            _ => Ok(text),
        }
    }

    #[test]
    fn changed_file_is_reloaded_and_a_broken_one_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, "one").unwrap();
        let mut watched = Reloadable::new(&[&path], || text(&path)).unwrap();
        assert!(!watched.refresh(|| text(&path)));
        std::fs::write(&path, "two").unwrap();
        assert!(watched.refresh(|| text(&path)));
        std::fs::write(&path, "broken").unwrap();
        assert!(!watched.refresh(|| text(&path)));
        assert_eq!(watched.value(), "two");
        std::fs::remove_file(&path).unwrap();
        assert!(!watched.refresh(|| text(&path)));
        assert_eq!(watched.value(), "two");
        std::fs::write(&path, "three").unwrap();
        assert!(watched.refresh(|| text(&path)));
    }

    /// Returns the moment `seconds` from now, on both clocks.
    fn later(seconds: u64) -> Moment {
        let now = Moment::now();
        let monotonic = Duration::from_secs(seconds);
        Moment { wall_clock: now.wall_clock + monotonic, monotonic: now.monotonic + monotonic }
    }

    fn file(content: &str) -> (tempfile::TempDir, PathBuf) {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        std::fs::write(&path, content).unwrap();
        (directory, path)
    }

    fn date(path: &Path, time: SystemTime) {
        std::fs::File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
    }

    fn never<T>() -> Result<T, Error> {
        unreachable!("nothing changed")
    }

    #[test]
    fn old_unchanged_file_is_read_once() {
        let (_directory, path) = file("one");
        let mut watched = Reloadable::new_at(&[&path], || text(&path), later(60)).unwrap();
        assert!(!watched.refresh_at(never, later(60)));
    }

    #[test]
    fn recently_changed_file_is_reread_until_its_timestamp_is_reliable() {
        let (_directory, path) = file("one");
        date(&path, SystemTime::now() - Duration::from_secs(60));
        let mut watched = Reloadable::new(&[&path], || text(&path)).unwrap();
        let mut reads = 0;
        for seconds in [0, 1, 10, 10, 20] {
            watched.refresh_at(
                || {
                    reads += 1;
                    text(&path)
                },
                later(seconds),
            );
        }
        assert_eq!(reads, 3, "a copy may have an old date and be changed again in the same moment");
    }

    #[test]
    fn file_with_a_future_mtime_is_not_reread_forever() {
        let (_directory, path) = file("one");
        date(&path, SystemTime::now() + Duration::from_secs(1 << 20));
        let mut watched = Reloadable::new(&[&path], || text(&path)).unwrap();
        watched.refresh_at(|| text(&path), later(10));
        assert!(!watched.refresh_at(never, later(11)));
        std::fs::write(&path, "another").unwrap();
        assert!(watched.refresh_at(|| text(&path), later(12)));
    }

    #[test]
    fn clock_set_back_does_not_cause_endless_rereads() {
        let (_directory, path) = file("one");
        let clock_set_back = |seconds| {
            let moment = later(seconds);
            Moment { wall_clock: moment.wall_clock - Duration::from_secs(1 << 20), ..moment }
        };
        let mut watched = Reloadable::new_at(&[&path], || text(&path), clock_set_back(0)).unwrap();
        watched.refresh_at(|| text(&path), clock_set_back(10));
        assert!(!watched.refresh_at(never, clock_set_back(11)));
    }

    #[test]
    fn broken_file_is_parsed_once_until_it_changes() {
        let (_directory, path) = file("one");
        let mut watched = Reloadable::new(&[&path], || text(&path)).unwrap();
        std::fs::write(&path, "broken").unwrap();
        assert!(!watched.refresh_at(|| text(&path), later(10)));
        assert!(!watched.refresh_at(never, later(11)));
        std::fs::write(&path, "three").unwrap();
        assert!(watched.refresh_at(|| text(&path), later(12)));
    }

    #[test]
    fn unreadable_file_is_retried_after_a_delay() {
        let (_directory, path) = file("one");
        let mut watched = Reloadable::new(&[&path], || text(&path)).unwrap();
        std::fs::write(&path, "another").unwrap();
        let refused = || {
            let source = std::io::Error::from(std::io::ErrorKind::PermissionDenied);
            Err(Error::File { path: path.clone(), source })
        };
        let first = later(10);
        let soon = later(10);
        assert!(!watched.refresh_at(refused, first));
        assert!(!watched.refresh_at(never, Moment { monotonic: first.monotonic, ..soon }));
        assert!(watched.refresh_at(|| text(&path), later(12)));
    }
}
