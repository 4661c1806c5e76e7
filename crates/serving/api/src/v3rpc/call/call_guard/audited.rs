//! Records what the audit log needs to know about a call: its sender, request and outcome.

use std::net::SocketAddr;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_audit::{Audit, Origin, Outcome, is_always_logged};
use etched_authentication::Credentials;
use etched_member::auth::callers::Authorizer;
use tonic::{Code, Status};

use etched_net::grpc::{Method, MethodKind};

/// The error that is logged for a call whose client has disconnected.
const CANCELLED: &str = "the client has cancelled the call";

pub(super) struct AuditedCall {
    method: Method,
    credentials: Credentials,
    address: Option<SocketAddr>,
    /// The user and address of the caller. For a call that may write, they are resolved when the request arrives,
    /// because the write can invalidate the call's token.
    origin: Option<Origin>,
    request: Option<Bytes>,
    has_ended: bool,
}

impl AuditedCall {
    pub(super) const fn new(
        method: Method,
        credentials: Credentials,
        address: Option<SocketAddr>,
    ) -> Self {
        Self { method, credentials, address, origin: None, request: None, has_ended: false }
    }

    pub(super) const fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    pub(super) fn received(&mut self, authorizer: &Authorizer, audit: &Audit, request: &Bytes) {
        if is_always_logged(self.method.path()) {
            let origin = origin(authorizer, &self.credentials, self.address);
            audit.on_call_start(&origin, self.method.path(), request);
            self.origin = Some(origin);
        }
        self.request = Some(request.clone());
    }

    /// Logs the call, at most once. A missing result means that the client cancelled the call.
    pub(super) fn end(
        &mut self,
        authorizer: &Authorizer,
        audit: &Audit,
        result: Option<Result<&Bytes, &Status>>,
    ) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        let has_begun = self.origin.is_some();
        let outcome = match result {
            Some(Ok(response)) if has_begun => Outcome::Done(response),
            Some(Err(status)) if has_begun && is_outcome_unknown(status) => {
                Outcome::Unknown(status.message())
            }
            Some(Err(status)) if self.is_refusal(status) => Outcome::Refused(status.message()),
            None if has_begun => Outcome::Unknown(CANCELLED),
            _ => return,
        };
        let origin = self.origin.take();
        let origin =
            origin.unwrap_or_else(|| self::origin(authorizer, &self.credentials, self.address));
        audit.on_call_end(&origin, self.method.path(), self.request.as_ref(), outcome);
    }

    /// Whether `status` counts as a rejection by the server. Cancellation by the client, an expired deadline, and the
    /// end of a stream at shutdown are not rejections.
    fn is_refusal(&self, status: &Status) -> bool {
        match status.code() {
            Code::Cancelled | Code::DeadlineExceeded => false,
            Code::Unavailable => self.method.kind() == MethodKind::Unary,
            _ => true,
        }
    }
}

pub(super) fn origin(
    authorizer: &Authorizer,
    credentials: &Credentials,
    address: Option<SocketAddr>,
) -> Origin {
    Origin { user: authorizer.caller_name(credentials), address }
}

/// Whether a write that failed with this status may still be applied. The code alone does not tell, because the lock
/// and election services report most errors as Unknown.
fn is_outcome_unknown(status: &Status) -> bool {
    let ambiguous = [
        Error::Timeout,
        Error::TimeoutLeaderFail,
        Error::TimeoutConnectionLost,
        Error::DeadlineExceeded,
        Error::Stopped,
    ];
    matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded)
        || Error::from_status(status).is_some_and(|error| ambiguous.contains(&error))
}
