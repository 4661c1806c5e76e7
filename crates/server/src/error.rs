//! The errors of the library.

use std::sync::Arc;
use std::{fmt, io};

use etched_datadir::error::StartError;
use etched_member::lifecycle::{Cause, Failure};

/// Why a member could not start, or had to stop. The message is one line that names the cause.
#[derive(Debug, Clone)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Arc<io::Error>>,
}

/// The kind of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting, a certificate or the token signing key is invalid.
    Settings,
    /// Another server uses the data directory.
    DirectoryInUse,
    /// One of the member's listen addresses is already in use.
    AddressInUse,
    /// The data directory cannot be used in its current state.
    Data,
    /// The member's settings or data conflict with its cluster, or the member cannot find the cluster or was removed
    /// from it.
    Cluster,
    /// Any other cause, such as an error of the operating system.
    Other,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), source: None }
    }

    /// Describes a failed system call. `action` completes "cannot ...".
    pub(crate) fn io(action: &str, source: io::Error) -> Self {
        StartError::Io { action: action.to_owned(), source }.into()
    }

    /// Returns the kind of this error.
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.message)
    }
}

// A derived implementation would return the `Arc`, which callers cannot downcast to the error inside.
impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self.source.as_deref()?)
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        use StartError as E;
        let kind = match &error {
            E::Tls(_) | E::NoCertificate { .. } | E::AuthToken(_) => ErrorKind::Settings,
            E::Io { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
                ErrorKind::AddressInUse
            }
            E::Io { .. } | E::MemoryLock { .. } => ErrorKind::Other,
            E::Removed
            | E::Bootstrap(_)
            | E::Discovery { .. }
            | E::ClusterIsNewer { .. }
            | E::Inconsistent { .. } => ErrorKind::Cluster,
            _ => ErrorKind::Data,
        };
        let message = error.to_string();
        let source = match error {
            E::Io { source, .. } | E::TakenOver { source, .. } => Some(Arc::new(source)),
            _ => None,
        };
        Self { kind, message, source }
    }
}

impl From<Failure> for Error {
    fn from(Failure { cause, message }: Failure) -> Self {
        let kind = match cause {
            Cause::Data(_) => ErrorKind::Data,
            Cause::NoSpace | Cause::Other => ErrorKind::Other,
        };
        Self::new(kind, message)
    }
}
