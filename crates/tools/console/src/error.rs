//! Errors shown by the page, worded as sentences that say what to do.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use etched_client::{Error, NoResponse, is_too_large};
use tonic::{Code, Status};

use crate::backup::BackupError;

/// etcd's error messages, each with the console's wording.
const REFUSALS: [(&str, &str); 4] = [
    ("mvcc: required revision is a future revision", "the cluster has not reached this revision"),
    (
        "mvcc: database space exceeded",
        "the cluster rejects new data, because the NOSPACE alarm is active",
    ),
    ("corrupt cluster", "the cluster rejected the request, because the CORRUPT alarm is active"),
    ("rpc not supported for learner", "this member is a learner; use the endpoint of another one"),
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("cannot reach the cluster: {0}")]
    Unreachable(String),
    #[error("the cluster did not respond in time")]
    NoResponse,
    #[error("the request needs a leader, but the cluster has none")]
    NoLeader,
    #[error("{0}")]
    Refused(String),
    #[error("permission denied: none of your roles allows this request")]
    Denied,
    #[error("this cluster requires authentication; start the console with --user NAME:PASSWORD")]
    NoUser,
    #[error(
        "this revision was removed by a compaction; with --backup, the console reads it from a backup"
    )]
    Compacted,
    #[error("the events before revision {0} were compacted")]
    EventsCompacted(i64),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("the key has changed since it was loaded; nothing was written")]
    Conflict,
    #[error("a key with this name already exists; nothing was written")]
    Exists,
    #[error("this lease has expired or was revoked")]
    NoLease,
    #[error("the cluster did not confirm the change; check whether it was applied")]
    OutcomeUnknown,
    #[error(
        "the request is too large for the cluster, or the response is too large for the console"
    )]
    TooLarge,
    #[error(
        "this value is too large for a transaction, so writing it could overwrite a concurrent write; nothing was written"
    )]
    ValueTooLarge,
    #[error("{0}")]
    BadRequest(&'static str),
}

impl StoreError {
    /// Maps a known error message of etcd to the console's error.
    fn from_message(text: &str) -> Option<Self> {
        Some(match text.strip_prefix("etcdserver: ").unwrap_or(text) {
            "mvcc: required revision has been compacted" => Self::Compacted,
            "no leader" => Self::NoLeader,
            "requested lease not found" => Self::NoLease,
            "context deadline exceeded" => Self::NoResponse,
            text if text.starts_with("request timed out") => Self::NoResponse,
            text => {
                Self::Refused(REFUSALS.iter().find(|(message, _)| *message == text)?.1.to_owned())
            }
        })
    }

    fn refused(text: &str) -> Self {
        let text = text.strip_prefix("etcdserver: ").unwrap_or(text);
        Self::Refused(format!("the cluster rejected the request: {text}"))
    }

    /// The page repeats a read for as long as it fails with `SERVICE_UNAVAILABLE`.
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Unreachable(_) | Self::NoResponse | Self::NoLeader => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Refused(_) | Self::TooLarge | Self::ValueTooLarge | Self::NoUser => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Self::Denied => StatusCode::FORBIDDEN,
            Self::Compacted | Self::EventsCompacted(_) | Self::Backup(BackupError::NoRevision) => {
                StatusCode::GONE
            }
            Self::Backup(_) | Self::OutcomeUnknown => StatusCode::BAD_GATEWAY,
            Self::Conflict | Self::Exists | Self::NoLease => StatusCode::CONFLICT,
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
        }
    }

    /// Returns the message capitalised and with a full stop.
    pub(crate) fn to_sentence(&self) -> String {
        let mut text = self.to_string();
        if let Some(first) = text.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        text + "."
    }
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        match error {
            _ if error.needs_user() => Self::NoUser,
            Error::Unavailable(_) | Error::Tls { .. } => Self::Unreachable(error.to_string()),
            Error::PermissionDenied(_) => Self::Denied,
            Error::Login(_) => Self::Refused(error.to_string()),
            Error::Unauthenticated(text) | Error::Refused(text) => Self::refused(&text),
        }
    }
}

impl From<Status> for StoreError {
    fn from(status: Status) -> Self {
        if NoResponse::caused(&status) {
            return Self::NoResponse;
        }
        Self::from_message(status.message()).unwrap_or_else(|| match Error::from(status.clone()) {
            _ if is_too_large(&status) => Self::TooLarge,
            Error::Unavailable(_) if is_connection_lost(&status) => {
                Self::Unreachable("the connection was lost".to_owned())
            }
            Error::Unavailable(outage) => Self::refused(&outage.to_string()),
            error => error.into(),
        })
    }
}

impl IntoResponse for StoreError {
    fn into_response(self) -> Response {
        (self.status(), Json(serde_json::json!({ "error": self.to_sentence() }))).into_response()
    }
}

/// Whether the connection or the member was lost. Transport errors have the code `Unknown`. A full disk or an alarm is
/// also transient, but the page reports it as a rejected request.
pub(crate) fn is_connection_lost(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled)
        && matches!(status.clone().into(), Error::Unavailable(_))
}
