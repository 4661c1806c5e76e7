//! Converts every redb failure into an [`Error`] that includes the file's path.
//!
//! redb trusts its pages, so a damaged page can make it panic. During each call into redb, a thread-local holds the
//! path. If panics unwind, they are caught here. If they abort, as in release builds, the program's panic hook gets its
//! message from [`describe_panic`].

use std::{
    any::Any,
    cell::RefCell,
    io,
    panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind},
    sync::{Arc, OnceLock},
};

use crate::error::{Error, Result};

thread_local! {
    static CURRENT_FILE: RefCell<Option<Arc<str>>> = const { RefCell::new(None) };
}

/// Returns a message for the operator if `panic` occurred in a call into the database file on this thread.
///
/// Intended for the panic hook of a program built with `panic = "abort"`, which should print the message and exit.
pub fn describe_panic(panic: &PanicHookInfo<'_>) -> Option<String> {
    let file = CURRENT_FILE.try_with(|current| current.borrow().clone()).ok()??;
    Some(panic_error(&file, panic.payload()).to_string())
}

fn panic_error(file: &str, payload: &(dyn Any + Send)) -> Error {
    let text = payload
        .downcast_ref::<String>()
        .map(String::as_str)
        .or_else(|| payload.downcast_ref::<&str>().copied())
        .unwrap_or("no message");
    // Collapse multi-line assertion messages into one line.
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    Error::Damaged { file: file.to_owned(), what: format!("redb gave up: {text}") }
}

/// Converts the failures of one file into errors with its path, and remembers the first one.
#[derive(Debug)]
pub(crate) struct ErrorGuard {
    file: Arc<str>,
    first_failure: OnceLock<String>,
    /// The first failure that indicates corrupt or unreadable data.
    pub(crate) damage: OnceLock<String>,
    /// Set if a write or a sync has failed on a full volume.
    pub(crate) out_of_space: OnceLock<()>,
}

impl ErrorGuard {
    pub(crate) fn new(file: &str) -> Self {
        Self {
            file: file.into(),
            first_failure: OnceLock::new(),
            damage: OnceLock::new(),
            out_of_space: OnceLock::new(),
        }
    }

    pub(crate) fn file(&self) -> String {
        self.file.to_string()
    }

    /// Runs `call`, which uses redb, and converts a panic into an error.
    pub(crate) fn run<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<T> {
        let before = CURRENT_FILE.replace(Some(Arc::clone(&self.file)));
        let result = catch_unwind(AssertUnwindSafe(call));
        CURRENT_FILE.set(before);
        result.unwrap_or_else(|payload| {
            Err(self.record_failure(panic_error(&self.file, payload.as_ref())))
        })
    }

    /// Like [`run`](Self::run), for a read that returns redb's errors.
    pub(crate) fn read<T>(
        &self,
        call: impl FnOnce() -> std::result::Result<T, redb::Error>,
    ) -> Result<T> {
        self.run(|| call().map_err(|error| self.redb("read", error)))
    }

    pub(crate) fn damaged(&self, what: impl Into<String>) -> Error {
        self.record_failure(Error::Damaged { file: self.file(), what: what.into() })
    }

    pub(crate) fn io(&self, action: &'static str, source: io::Error) -> Error {
        if is_full(&source) {
            if source.kind() != io::ErrorKind::FileTooLarge {
                self.out_of_space.get_or_init(|| ());
            }
            return self.record_failure(Error::NoSpace { file: self.file(), usable: false });
        }
        if source.kind() == io::ErrorKind::UnexpectedEof {
            return self.damaged("it is cut short");
        }
        self.record_failure(Error::Io { file: self.file(), action, source })
    }

    /// Wraps the error of an operation that did not touch the file. The file remains usable.
    pub(crate) fn nonfatal_io(&self, action: &'static str, source: io::Error) -> Error {
        Error::Io { file: self.file(), action, source }
    }

    /// Fails if any earlier call has failed, because the state of the file is then unknown.
    pub(crate) fn check(&self) -> Result<()> {
        if self.first_failure.get().is_some() { Err(self.stopped()) } else { Ok(()) }
    }

    fn stopped(&self) -> Error {
        let first =
            self.first_failure.get().map_or("redb cannot continue", String::as_str).to_owned();
        Error::Stopped { file: self.file(), first }
    }

    /// Converts a redb error into an [`Error`].
    pub(crate) fn redb(&self, action: &'static str, error: impl Into<redb::Error>) -> Error {
        let file = self.file();
        match error.into() {
            redb::Error::DatabaseAlreadyOpen | redb::Error::LockProtocolMismatch => {
                Error::InUse { file }
            }
            redb::Error::Io(source) if source.kind() == io::ErrorKind::InvalidData => {
                self.damaged(source.to_string())
            }
            redb::Error::Io(source) => self.io(action, source),
            redb::Error::PreviousIo
            | redb::Error::DatabaseClosed
            | redb::Error::LockPoisoned(_) => {
                let first =
                    self.first_failure.get().map_or("a read failed", String::as_str).to_owned();
                Error::Stopped { file, first }
            }
            redb::Error::UpgradeRequired(version) => Error::Foreign {
                file,
                what: format!("its redb format version {version} is not one this build reads"),
            },
            redb::Error::Corrupted(what) => self.damaged(what),
            other => self.damaged(other.to_string()),
        }
    }

    fn record_failure(&self, error: Error) -> Error {
        self.first_failure.get_or_init(|| error.to_string());
        if error.is_damage() {
            self.damage.get_or_init(|| error.to_string());
        }
        error
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::FileTooLarge
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redb_panic_becomes_one_line_error_with_path() {
        let guard = ErrorGuard::new("some/db");
        let error = guard.run::<()>(|| panic!("two\n  lines")).unwrap_err();
        let line = "database file some/db is damaged: redb gave up: two lines";
        assert_eq!(error.to_string(), line);
        let later = guard.redb("write", redb::Error::PreviousIo);
        assert!(later.to_string().contains(line), "{later}");
    }

    #[test]
    fn disk_full_is_distinguished_from_other_errors() {
        let guard = ErrorGuard::new("some/db");
        let full = redb::Error::Io(io::ErrorKind::StorageFull.into());
        assert!(guard.redb("write", full).is_no_space());
        let other = redb::Error::Io(io::ErrorKind::PermissionDenied.into());
        assert!(!guard.redb("write", other).is_no_space());
    }
}
