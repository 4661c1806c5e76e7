//! Handles a single gRPC call: reads its message, enforces its deadline, and completes it.

use std::cell::Cell;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_member::network_thread::deadlines;
use etched_mvcc::check;
use etched_proto::as_go::{self, Malformed};
use etched_proto::etcdserverpb as pb;
use etched_proto::schema::Schema;
use futures_util::FutureExt as _;
use http::{Request, Response};
use prost::Message;
use tokio::sync::watch as watch_channel;
use tokio::time::Instant as Deadline;
use tonic::{Code, Status};

use super::read_pool::on_read_pool;
use crate::activity::{Access, Parties};
use crate::state::memory::SMALL_BYTES;
use crate::state::{Api, ClientCounters, Frontend};
use call_guard::CallGuard;
use etched_net::budget::{Account, Charge};
use etched_net::grpc::{self, Body, Encoding, Framed, GrpcRequestBody, MessageReader, Method};
use etched_net::origin::{CallContext, CallerId, CallerResolver};
use intake::RequestMemory;
use slow::SlowRequest;
use trace::PendingRequest;

pub(super) mod call_guard;
pub(super) mod held;
pub(crate) mod intake;
pub(super) mod phase_bound;
pub(super) mod redirect;
pub(super) mod slow;
mod trace;
pub(super) mod traced;

use redirect::{Client, Redirects};

/// Responses up to this size are compressed on the network thread.
const GZIP_INLINE_BYTES: usize = 64 << 10;

/// A boxed response future, allocated at its exact size. Otherwise every call would need a future as large as the
/// largest method's, and would move it several times.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Response<Body>>>>;

/// The connection state that all calls on a connection share.
pub type ConnectionRef = Rc<ConnectionInfo>;

/// The addresses, counters and shutdown state of a connection.
pub struct ConnectionInfo {
    /// What the connection and its calls hold in memory.
    pub account: Account,
    /// The number of LeaseGrant calls so far.
    pub lease_grants: Cell<u32>,
    /// The local address, if requests are traced. None for a unix socket.
    pub local: Option<SocketAddr>,
    /// The address of the client. None for a unix socket.
    pub remote: Option<SocketAddr>,
    /// The request counters of the connection's client.
    pub requests: ClientCounters,
    /// Determines the caller ID of each call, which is used for fair queueing and memory accounting.
    pub origins: CallerResolver,
    /// The names of the connection's client, for samples and the log.
    pub(crate) parties: Parties,
    /// Tracks whether the connection is being closed to redirect the client to other members.
    pub redirects: Redirects,
    /// Becomes true when the server stops.
    pub stop: watch_channel::Receiver<bool>,
    /// A receiver of [`Shared::draining`](crate::state::Shared::draining), or `None` for a peer connection.
    pub drain_guard: Cell<Option<watch_channel::Receiver<()>>>,
}

/// Waits until the server stops.
pub(super) async fn stopped(connection: ConnectionRef) {
    let mut receiver = connection.stop.clone();
    // An error means that the server has stopped already.
    let _ = receiver.wait_for(|stop| *stop).await;
}

/// A gRPC call in progress.
pub(super) struct Call {
    pub(super) frontend: Arc<Frontend>,
    pub(super) connection: ConnectionRef,
    pub(super) context: CallContext,
    pub(super) method: Method,
    pub(super) encoding: Encoding,
    /// The client's deadline.
    pub(super) deadline: Option<Deadline>,
    pub(super) guard: CallGuard,
    pub(super) client: Client,
    /// Whether this is a keep-alive stream whose token is newer than this member's applied state. Such a token was
    /// issued by another member.
    pub(super) has_foreign_token: bool,
}

impl Call {
    /// Attributes the call to the user with these credentials, for fair queueing and for samples.
    pub(super) fn with_credentials(mut self, credentials: &Credentials) -> Self {
        let member = &self.frontend.latest().member;
        if !member.auth.is_enabled() {
            return self;
        }
        let parties = &self.connection.parties;
        let user = || {
            let has_user =
                credentials.token().is_some() || credentials.certificate_user().is_some();
            let name = has_user.then(|| member.authorizer.caller_name(credentials));
            let name = name.filter(|name| !name.is_empty())?;
            parties.set_user(name.clone());
            Some(name)
        };
        let caller = self.connection.origins.caller(credentials, user);
        // The resolver remembers only the most recent credentials, so their user is the one that was set last.
        if let (CallerId::User(_), Some(party)) = (caller, parties.user()) {
            self.guard.party = party;
        }
        // These streams need no permits.
        if !matches!(self.method, Method::Watch | Method::LeaseKeepAlive) {
            self.context.caller = caller;
        }
        self
    }

    /// Runs a unary method: reads the message, calls the handler, and returns its response. If a restart on a snapshot
    /// fails a read, the handler is called again with the next run.
    pub(super) fn unary<M, F>(
        self,
        request: Request<GrpcRequestBody>,
        handler: impl FnOnce(Arc<Api>, CallContext, M, Bytes) -> F + Clone + 'static,
    ) -> ResponseFuture
    where
        M: Message + Default + 'static,
        F: Future<Output = Result<Framed, Status>> + 'static,
    {
        let method = self.method;
        self.unary_bytes(request, move |api, context, body| async move {
            let (message, body) = decode(method, body)?;
            handler(api, context, message, body).await
        })
    }

    /// As [`Self::unary`], for a handler that decodes the message itself.
    pub(super) fn unary_bytes<F>(
        self,
        request: Request<GrpcRequestBody>,
        handler: impl FnOnce(Arc<Api>, CallContext, Bytes) -> F + Clone + 'static,
    ) -> ResponseFuture
    where
        F: Future<Output = Result<Framed, Status>> + 'static,
    {
        let reader = self.reader(request);
        Box::pin(async move {
            let result = self.with_deadline(self.handle_unary(reader, handler)).await;
            self.finish(result)
        })
    }

    async fn handle_unary<F>(
        &self,
        reader: MessageReader,
        handler: impl FnOnce(Arc<Api>, CallContext, Bytes) -> F + Clone,
    ) -> Result<Framed, Status>
    where
        F: Future<Output = Result<Framed, Status>>,
    {
        // The message stays charged to the memory budget until the response is ready, because it waits for admission
        // and for apply.
        let (body, context, _memory) = self.read_unary_body(reader).await?;
        let _charge = self.receive(&body)?;
        let mut api = match self.frontend.try_serving().filter(|api| !redirect::applies(self, api))
        {
            Some(api) => api,
            // Boxed to keep the call's future small.
            None => Box::pin(self.admit(&body)).await?,
        };
        let request = self.guard.pending.get_or_init(|| PendingRequest::begin(body.clone()));
        let result = loop {
            let run = api.run;
            match request.time(handler.clone()(api, context, body.clone())).await {
                Err(_) if self.frontend.has_restarted(run) && is_repeatable(self.method, &body) => {
                    api = Box::pin(self.admit(&body)).await?;
                }
                Err(status) if status.code() == Code::ResourceExhausted => {
                    break Box::pin(self.refuse_after_alarm(status)).await;
                }
                result => break result,
            }
        };
        let result = self.log_outcome(request, &body, result);
        match (result?, self.encoding) {
            (message, Encoding::Identity) => Ok(message),
            // A large message was already compressed under its memory permit.
            (message, Encoding::Gzip) if message.is_large() => Ok(message),
            (message, Encoding::Gzip) if message.len() <= GZIP_INLINE_BYTES => message.gzip(),
            (message, Encoding::Gzip) => Box::pin(self.compress(message)).await,
        }
    }

    /// Waits until a run of the member accepts the call, and returns that run.
    async fn admit(&self, body: &Bytes) -> Result<Arc<Api>, Status> {
        if redirect::applies(self, &*self.frontend.serving().await?) {
            redirect::admit(self, body).await?;
        }
        Ok(self.frontend.serving().await?)
    }

    /// Compresses a response on the read pool, and charges it to the `unsent` memory pool in the meantime. The caller
    /// boxes this future to keep the futures of other calls small.
    async fn compress(&self, message: Framed) -> Result<Framed, Status> {
        let _unsent = self.frontend.memory.unsent.force_acquire(self.context.caller, message.len());
        on_read_pool(self.context.caller, move || message.gzip()).await
    }

    /// Returns the error `status`. If the error is "no space", first waits until the NOSPACE alarm is raised, so that
    /// the rejected client can see the alarm.
    async fn refuse_after_alarm(&self, status: Status) -> Result<Framed, Status> {
        if Error::from_status(&status) == Some(Error::NoSpace) {
            self.frontend.latest().member.alarms.wait_for_nospace_alarm().await;
        }
        Err(status)
    }

    /// Counts the outcome, and logs a slow or audited request. The result is passed by value, because the call's future
    /// would otherwise reserve space for it.
    fn log_outcome(
        &self,
        pending: &PendingRequest,
        body: &Bytes,
        result: Result<Framed, Status>,
    ) -> Result<Framed, Status> {
        let method = self.method;
        let party = &*self.guard.party;
        let took = pending.answered();
        // A sample waits on purpose.
        if took > self.frontend.config.slow_request_time() && method != Method::Sample {
            let member = &*self.frontend.latest().member;
            let request = body.clone();
            SlowRequest { member, method, party, request, took, result: &result }.report();
        }
        let windows = &self.frontend.activity.windows;
        if let Ok(response) = &result
            && windows.is_any_open()
        {
            let accesses = Access::of_call(method, body, response);
            windows.accessed(&self.frontend.latest().member.authorizer, party, &accesses);
        }
        self.guard.on_response(&result);
        result
    }

    /// Cancels `work` at the client's deadline.
    pub(super) fn with_deadline<T>(
        &self,
        work: impl Future<Output = Result<T, Status>>,
    ) -> impl Future<Output = Result<T, Status>> {
        // Use a combinator, because an async block would store `work` twice and double the future's size.
        let timed = deadlines::with_deadline(self.deadline, work);
        timed.map(|result| result.unwrap_or_else(|_| Err(grpc::deadline_exceeded())))
    }

    /// Reads the only message of a call with a streaming response.
    pub(super) async fn read_single_message<M: Message + Default>(
        &self,
        request: Request<GrpcRequestBody>,
    ) -> Result<M, Status> {
        let mut reader = self.reader(request);
        let body = intake::next(&self.frontend, self.context, &mut reader)
            .await?
            .ok_or_else(|| Status::internal("unexpected EOF"))?;
        self.guard.message_charge.set(self.receive(&body)?);
        let message = decode_streamed(self.method, body.clone())?;
        if intake::next(&self.frontend, self.context, &mut reader).await?.is_some() {
            return Err(Status::internal(
                "cardinality violation: received multiple request messages for \
                 non-client-streaming RPC",
            ));
        }
        self.admit(&body).await?;
        Ok(message)
    }

    /// Reads the message of a unary call. The returned context records whether the call has waited for memory.
    async fn read_unary_body(
        &self,
        mut reader: MessageReader,
    ) -> Result<(Bytes, CallContext, RequestMemory), Status> {
        let mut memory = RequestMemory::default();
        let mut context = self.context;
        let next = reader.next_with_capacity(|cx, progress| {
            memory.poll(cx, &self.frontend, &mut context, intake::is_queued(self.method), progress)
        });
        let body = match next.await {
            Ok(Some(body)) => body,
            // For a unary call, etcd's library returns these two errors without a status code.
            Ok(None) => return Err(Status::unknown("EOF")),
            Err(_) if reader.is_truncated() => return Err(Status::unknown("unexpected EOF")),
            Err(status) => return Err(status),
        };
        Ok((body, context, memory))
    }

    /// Admits the only message of a call. Nothing may decode the message before this, not even the audit log.
    fn receive(&self, body: &Bytes) -> Result<Charge, Status> {
        let bytes = held::by_message(&self.frontend.config, self.method, body)?;
        let charge = self.connection.account.admit(self.method.span(), bytes)?;
        self.guard.on_request(body);
        Ok(charge)
    }

    pub(super) fn reader(&self, request: Request<GrpcRequestBody>) -> MessageReader {
        let limit = self.frontend.config.message_limit();
        MessageReader::new(request.into_body(), self.encoding, limit)
    }

    pub(super) fn finish(mut self, result: Result<Framed, Status>) -> Response<Body> {
        match result {
            Ok(message) => {
                self.frontend.record_sent(self.method, 1, message.len());
                // Only a large response can become slow while it is sent.
                let is_timed = message.len() > SMALL_BYTES || self.guard.is_slow();
                let trace = if is_timed { self.guard.take_trace(Code::Ok) } else { None };
                self.guard.finish(Code::Ok);
                let memory = &self.frontend.memory;
                let caller = self.context.caller;
                let respond = |message| grpc::unary(message, self.encoding, self.deadline);
                match (message, trace) {
                    (Framed::Whole(bytes), None) => {
                        respond(memory.count_unsent(caller, bytes).into())
                    }
                    (Framed::Whole(bytes), Some(trace)) => {
                        respond(memory.hold_until_sent(caller, bytes, trace).into())
                    }
                    // A large message already holds a memory permit.
                    (large, trace) => {
                        respond(large).map(|body| trace::hold_until_sent(body, trace))
                    }
                }
            }
            Err(status) => {
                let mut response = grpc::error(&status);
                redirect::on_failure(&self, &status, &mut response);
                self.guard.fail(&status);
                response
            }
        }
    }
}

/// Whether a unary call can safely be repeated. Such a call is a read or a login, whose first token stays unused.
fn is_repeatable(method: Method, body: &Bytes) -> bool {
    match method {
        Method::Txn => {
            pb::TxnRequest::decode(body.clone()).is_ok_and(|txn| check::is_read_only(&txn))
        }
        Method::Range
        | Method::LeaseTimeToLive
        | Method::LeaseLeases
        | Method::MemberList
        | Method::Status
        | Method::Hash
        | Method::HashKv
        | Method::Authenticate
        | Method::AuthStatus
        | Method::UserGet
        | Method::UserList
        | Method::RoleGet
        | Method::RoleList => true,
        _ => false,
    }
}

/// Decodes a message. Also returns its bytes, in a form that etcd and etched decode in the same way.
pub(super) fn decode<M: Message + Default>(
    method: Method,
    body: Bytes,
) -> Result<(M, Bytes), Status> {
    match M::decode(body.clone()) {
        Ok(message) => Ok((message, body)),
        Err(_) => {
            let body = rewrite_like_etcd(method, &body).map_err(malformed)?;
            let message = M::decode(body.clone()).map_err(|_| malformed(Malformed::Wire))?;
            Ok((message, body))
        }
    }
}

/// Decodes a message of a stream. Its fields are copied, because they may be kept for a long time and would otherwise
/// keep the connection's whole buffer in memory.
pub(super) fn decode_streamed<M: Message + Default>(
    method: Method,
    body: Bytes,
) -> Result<M, Status> {
    M::decode(&*body).or_else(|_| {
        let decoded = rewrite_like_etcd(method, &body)
            .and_then(|body| M::decode(&*body).map_err(|_| Malformed::Wire));
        decoded.map_err(|error| {
            Status::internal(format!("grpc: failed to unmarshal the received message: {error}"))
        })
    })
}

/// Rewrites a message that prost rejects. Decoding the result with prost yields what etcd would decode from the
/// original bytes.
pub(super) fn rewrite_like_etcd(method: Method, body: &[u8]) -> Result<Bytes, Malformed> {
    // The health service is not etcd's, and none of its messages are in the schema.
    let descriptor = Schema::get().method(method.path()).ok_or(Malformed::Wire)?;
    as_go::rewrite(descriptor.input, body)
}

/// The status for a malformed message, with the text of etcd's gRPC library.
pub(super) fn malformed(error: Malformed) -> Status {
    Status::internal(format!("grpc: error unmarshalling request: {error}"))
}
