//! The errors of the library.

use etched_datadir::error::StartError;

/// The error returned when [`Builder`](crate::Builder) cannot start or run a member. Its message is one line that names
/// the cause.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Box<dyn std::error::Error + Send + Sync>>,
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

    /// Returns the kind of this error.
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        use StartError as E;
        let kind = match &error {
            E::Tls(_) | E::NoCertificate { .. } | E::AuthToken(_) => ErrorKind::Settings,
            E::Io { source, .. } if source.kind() == std::io::ErrorKind::AddrInUse => {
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
            E::Io { source, .. } | E::TakenOver { source, .. } => Some(source.into()),
            _ => None,
        };
        Self { kind, message, source }
    }
}

/// The error that stopped a member, as a one-line message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MemberError(pub(crate) String);
