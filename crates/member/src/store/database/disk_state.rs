//! Tracks whether the disk is full, and which changes the member still accepts in that case.
//!
//! ```text
//!            no space           no space
//! Writable ──────────> Full ──────────> Exhausted
//!    ^                 │  ^ <──────────   │      space for deletions
//!    │           space │  │ no space      │ space
//!    │                 v  │               │
//!    └──────────── Recovered <────────────┘
//!      no alarm
//! ```
//! The flusher updates the state of the database file, and the WAL writer updates the state of the WAL. Any thread may
//! read these states. This module measures nothing, and raises no alarm.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8};

use tokio::sync::Notify;

/// The state of the database file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileState {
    /// All changes fit.
    Writable,
    /// New records do not fit. Tombstones do.
    Full,
    /// Tombstones do not fit either.
    Exhausted,
    /// New records fit again, but the NOSPACE alarm is still active.
    Recovered,
}

use FileState::{Exhausted, Full, Recovered, Writable};

/// The state of the disk for the database file and for the log.
#[derive(Debug, Default)]
pub(crate) struct DiskState {
    /// A [`FileState`]. Only the flusher changes it.
    file: AtomicU8,
    /// Whether the disk has no space for the next WAL file.
    log_is_full: AtomicBool,
    /// Whether a WAL write or fsync has failed because the volume was full.
    pub(crate) log_lacked_space: AtomicBool,
    /// Set while the peers may be able to continue without this member. A full disk then does not raise the alarm yet.
    pub(crate) defers_alarm: AtomicBool,
    /// Notified when an operation runs out of space.
    pub(crate) found_full: Notify,
}

impl DiskState {
    pub(crate) fn file(&self) -> FileState {
        [Writable, Full, Exhausted, Recovered][usize::from(self.file.load(Relaxed))]
    }

    /// Returns the state before the change.
    fn change(&self, next: impl FnOnce(FileState) -> FileState) -> FileState {
        let before = self.file();
        self.file.store(next(before) as u8, Relaxed);
        before
    }

    /// Records that a commit did not fit. Returns the previous state.
    pub(crate) fn on_commit_no_space(&self) -> FileState {
        self.change(|state| match state {
            Writable | Recovered => Full,
            Full | Exhausted => Exhausted,
        })
    }

    /// Records the flusher's measurement of whether new records fit.
    pub(crate) fn set_records_fit(&self, fit: bool) {
        self.change(|state| match state {
            Full | Exhausted if fit => Recovered,
            Recovered if !fit => Full,
            same => same,
        });
    }

    /// Records that tombstones fit again.
    pub(crate) fn on_tombstones_fit(&self) {
        self.change(|state| if state == Exhausted { Full } else { state });
    }

    /// Records that the NOSPACE alarm is not active.
    pub(crate) fn on_alarm_disarmed(&self) {
        self.change(|state| if state == Recovered { Writable } else { state });
    }

    /// Records the result of preallocating the next WAL file. Returns whether the WAL has just become full.
    pub(crate) fn set_log_full(&self, is_full: bool) -> bool {
        !self.log_is_full.swap(is_full, Relaxed) && is_full
    }

    pub(crate) fn log_is_full(&self) -> bool {
        self.log_is_full.load(Relaxed)
    }

    /// Whether new records do not fit into the database file.
    pub(crate) fn file_is_full(&self) -> bool {
        matches!(self.file(), Full | Exhausted)
    }

    /// Whether the log or the database file has no space for new data.
    pub(crate) fn lacks_space(&self) -> bool {
        self.log_is_full() || self.file_is_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_file_becomes_writable_once_it_has_space_and_the_alarm_is_disarmed() {
        let disk = DiskState::default();
        assert_eq!([(); 3].map(|()| disk.on_commit_no_space()), [Writable, Full, Exhausted]);
        disk.on_alarm_disarmed();
        disk.set_records_fit(false);
        assert_eq!(disk.file(), Exhausted);
        disk.on_tombstones_fit();
        assert!(disk.file() == Full && disk.lacks_space());
        disk.set_records_fit(true);
        assert!(disk.file() == Recovered && !disk.lacks_space());
        disk.set_records_fit(false);
        assert_eq!(disk.file(), Full);
        disk.set_records_fit(true);
        disk.on_alarm_disarmed();
        assert_eq!(disk.file(), Writable);
    }

    #[test]
    fn full_wal_is_reported_once() {
        let disk = DiskState::default();
        let reports = [true, true, false, true].map(|is_full| disk.set_log_full(is_full));
        assert_eq!(reports, [true, false, false, true]);
        assert!(disk.lacks_space() && !disk.file_is_full());
    }
}
