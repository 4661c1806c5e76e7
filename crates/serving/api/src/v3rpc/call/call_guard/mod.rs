//! Tells the metrics, the samples and the logs what a call received, what it sent, and how it ended.

mod audited;

use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_audit::{Audit, Outcome};
use etched_authentication::Credentials;
use etched_member::auth::callers::Authorizer;
use etched_member::lifecycle::{Impairment, Phase};
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb as pb;
use etched_watch::Stream;
use http::Response;
use prost::Message as _;
use tokio::time::Instant as Deadline;
use tonic::{Code, Status};

use super::phase_bound::end_when;
use super::trace::{PendingRequest, Trace};
use crate::activity::Party;
use crate::state::{ClientCounters, Frontend};
use etched_net::budget::Charge;
use etched_net::grpc::{self, Body, ChunkSource, Encoding, Framed, Method};

use audited::AuditedCall;

/// Records the end of a call exactly once. A guard that is dropped early counts the call as cancelled by the client.
pub(crate) struct CallGuard {
    frontend: Arc<Frontend>,
    method: Method,
    code: Code,
    client: ClientCounters,
    /// Who is behind the call.
    pub(crate) party: Arc<Party>,
    /// The request of a unary call, until its response is handed to the connection.
    pub(super) pending: OnceCell<PendingRequest>,
    /// The timing and audit state, which is `None` with the default settings. Boxed to keep the call's future small.
    details: Option<Box<Details>>,
    /// Whether the call's stream must end once the member has been without a leader for too long.
    pub(crate) requires_leader: bool,
    /// The call's part of the connection budget.
    pub(crate) charge: Charge,
    /// The part for the request of a call with a streaming response.
    pub(super) message_charge: Cell<Charge>,
}

struct Details {
    /// None if handling times are not measured.
    began: Option<Instant>,
    /// None without an audit log.
    audited: Option<RefCell<AuditedCall>>,
}

impl CallGuard {
    /// Creates the guard for a call. `caller` returns the client's credentials and address, and is called only if
    /// `is_audited` is set.
    pub(crate) fn new(
        frontend: &Arc<Frontend>,
        method: Method,
        requires_leader: bool,
        is_audited: bool,
        client: &ClientCounters,
        party: Arc<Party>,
        caller: impl FnOnce() -> (Credentials, Option<SocketAddr>),
    ) -> Self {
        let began = frontend.stopwatch();
        let client = client.clone();
        let audited = is_audited.then(|| {
            let (credentials, address) = caller();
            RefCell::new(AuditedCall::new(method, credentials, address))
        });
        let details =
            (began.is_some() || audited.is_some()).then(|| Box::new(Details { began, audited }));
        Self {
            frontend: Arc::clone(frontend),
            method,
            code: Code::Cancelled,
            client,
            party,
            pending: OnceCell::new(),
            details,
            requires_leader,
            charge: Charge::default(),
            message_charge: Cell::default(),
        }
    }

    fn audited(&self) -> Option<&RefCell<AuditedCall>> {
        self.details.as_ref()?.audited.as_ref()
    }

    /// Writes the call's outcome to the audit log, at most once. `None` means that the client cancelled the call.
    fn audit(&self, result: Option<Result<&Bytes, &Status>>) {
        self.with_audit(|call, authorizer, audit| call.end(authorizer, audit, result));
    }

    fn with_audit(&self, record: impl FnOnce(&mut AuditedCall, &Authorizer, &Audit)) {
        let Some(call) = self.audited() else { return };
        let member = &self.frontend.latest().member;
        if let Some(audit) = &member.audit {
            record(&mut call.borrow_mut(), &member.authorizer, audit);
        }
    }

    /// Records the request of a call that has a single request message.
    pub(crate) fn on_request(&self, request: &Bytes) {
        self.frontend.record_received(self.method, request.len());
        self.client.add_received(request.len());
        if self.method != Method::Sample {
            self.frontend.activity.windows.received(&self.party, request.len());
        }
        self.with_audit(|call, authorizer, audit| call.received(authorizer, audit, request));
    }

    /// Records the response of a unary call, before compression.
    pub(crate) fn on_response(&self, result: &Result<Framed, Status>) {
        let Ok(response) = result else { return };
        self.count_sent(response.len());
        if self.audited().is_some() {
            self.audit(Some(Ok(&response.summary())));
        }
    }

    fn count_sent(&self, bytes: usize) {
        self.client.add_sent(bytes);
        if self.method != Method::Sample {
            self.frontend.activity.windows.sent(&self.party, bytes);
        }
    }

    /// Whether the request has been slow so far. See [`PendingRequest::is_slow`].
    pub(super) fn is_slow(&self) -> bool {
        self.pending
            .get()
            .is_some_and(|request| request.is_slow(&self.frontend.config, self.method))
    }

    /// Ends the request of a unary call with `code`. The result logs it when it is dropped, if it is slow by then.
    pub(super) fn take_trace(&mut self, code: Code) -> Option<Trace> {
        let request = self.pending.take()?;
        Trace::new(&request, &self.frontend.latest().member, self.method, &self.party, code)
    }

    /// Called at the end of a call that fails.
    pub(crate) fn fail(self, status: &Status) {
        self.audit(Some(Err(status)));
        self.finish(status.code());
    }

    /// Called when a watch stream begins.
    pub(crate) fn on_watch_stream(&self, stream: &Arc<Stream>) -> WatchAudit {
        self.client.add_stream(stream);
        self.frontend.activity.streams.add(stream, &self.party);
        let address = self.audited().and_then(|call| call.borrow().address());
        WatchAudit { address, party: Arc::clone(&self.party) }
    }

    /// Called at the end of the call.
    pub(crate) fn finish(mut self, code: Code) {
        self.code = code;
    }

    /// Builds the call's streaming response. The call ends when the stream does.
    pub(crate) fn stream(
        self,
        source: impl ChunkSource + 'static,
        encoding: Encoding,
        deadline: Option<Deadline>,
    ) -> Response<Body> {
        if self.method == Method::Snapshot {
            // Audit the call now, because the client receives data even if it does not wait for the stream to end.
            self.audit(Some(Ok(&Bytes::new())));
        }
        let mut response = grpc::stream(source, encoding, deadline);
        if self.requires_leader {
            let lacks_leader = |phase: Phase| phase.has(Impairment::NoLeader);
            response = end_when(&self.frontend, lacks_leader, Error::NoLeader, response);
        }
        response.map(|body| match body {
            Body::Stream(source) => Body::Stream(Box::pin(GuardedStream { source, guard: self })),
            other => other,
        })
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.audit(None);
        if self.is_slow() {
            drop(self.take_trace(self.code));
        }
        let began = self.details.as_ref().and_then(|details| details.began);
        self.frontend.record_handled(self.method, self.code, began);
    }
}

/// Writes rejected watches to the audit log. A rejection does not end the stream.
pub(crate) struct WatchAudit {
    address: Option<SocketAddr>,
    /// Who opened the stream.
    pub(crate) party: Arc<Party>,
}

impl WatchAudit {
    pub(crate) fn log_refusal(
        &self,
        member: &MemberState,
        credentials: &Credentials,
        create: pb::WatchCreateRequest,
        error: Error,
    ) {
        let Some(audit) = member.audit.as_ref() else { return };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        let request = pb::WatchRequest { request_union }.encode_to_vec().into();
        let origin = audited::origin(&member.authorizer, credentials, self.address);
        audit.on_call_end(
            &origin,
            Method::Watch.path(),
            Some(&request),
            Outcome::Refused(error.status().1),
        );
    }
}

struct GuardedStream {
    source: Pin<Box<dyn ChunkSource>>,
    guard: CallGuard,
}

impl ChunkSource for GuardedStream {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let chunk = ready!(self.source.as_mut().poll_chunk(cx));
        match &chunk {
            Some(Ok(bytes)) => self.guard.count_sent(bytes.len()),
            Some(Err(status)) => {
                self.guard.audit(Some(Err(status)));
                self.guard.code = status.code();
            }
            None => self.guard.code = Code::Ok,
        }
        Poll::Ready(chunk)
    }

    fn is_inside_message(&self) -> bool {
        self.source.is_inside_message()
    }

    fn rest_of_message(&self) -> Option<Pin<Box<dyn ChunkSource>>> {
        self.source.rest_of_message()
    }
}
