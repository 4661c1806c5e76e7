//! Redirects or delays calls that this member cannot serve at the moment
//! (`docs/decisions/0170-an-unfit-member-redirects-clients.md`).
//!
//! A member is unfit if calls that need a quorum would have to wait on it, while another member may be able to serve
//! them. A member is published once the cluster has committed its name and URLs.
//!
//! | state of the member | what happens to a call that needs a quorum |
//! | --- | --- |
//! | unfit, with the `RedirectClients` gate | fails with [`Error::Redirect`], if the Go client retries it elsewhere |
//! | unable to complete a login | a Go client's login that requires a leader fails in that way, even without the gate |
//! | not published | waits until the member is published or closes the connection |
//! | not published | a Go client's keep-alive stream fails with [`Error::Redirect`] instead, even without the gate |
//!
//! Until the member is published, even a local call is treated in this way if it requires a leader.
//!
//! Each of these decisions follows from the member's state and the call itself, and not from earlier calls.
//!
//! Invariant: a call is refused only before its handler runs. Otherwise a write could be applied twice.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_member::lifecycle::{Impairment, Phase};
use etched_mvcc::check;
use etched_net::grpc::{Body, FITNESS_PROBE, GrpcHeaders, GrpcRequestBody, Method};
use etched_net::http2::RefusedStream;
use etched_proto::etcdserverpb as pb;
use etched_settings::Gate;
use etched_watch::Stream;
use http::{Request, Response};
use prost::Message as _;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::{Call, ResponseFuture, stopped};
use crate::state::{Api, Frontend};

/// How long a rejection is delayed. The Go client gives up after 100 attempts, so 100 of these delays must last longer
/// than an election.
const HOLD: Duration = Duration::from_millis(100);
/// How long an unfit member delays an HTTP/2 handshake if the feature gate is enabled. This is well below etcdctl's
/// dial timeout of 2 seconds.
const HANDSHAKE_DELAY: Duration = Duration::from_millis(750);
/// The delay after a GOAWAY, which must last until the Go client has opened its next keep-alive stream. The client
/// pauses for 500 ms and then logs in, which takes 600 ms at a follower with 150 ms between members.
const DELAY_AFTER_GOAWAY: Duration = Duration::from_millis(1250);

/// The kind of client, which determines how it reacts to a rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::v3rpc) enum Client {
    /// The Go client, which retries the call at its next endpoint.
    Go,
    /// A probe from the gRPC proxy, which then avoids this member.
    Probe,
    /// A client of the JSON gateway, which is never redirected.
    Gateway,
    /// Any other client, which may give up after a rejection. Only its gRPC library retries, and only once, if the
    /// stream was reset with REFUSED_STREAM.
    Other,
}

impl Client {
    pub(in crate::v3rpc) fn new(
        headers: &GrpcHeaders<'_>,
        method: Method,
        request: &Request<GrpcRequestBody>,
    ) -> Self {
        match method {
            Method::HealthCheck if request.headers().contains_key(FITNESS_PROBE) => Self::Probe,
            _ if is_about_this_member(method) => Self::Other,
            _ if matches!(request.body(), GrpcRequestBody::Gateway(_)) => Self::Gateway,
            _ if headers.client_version.is_some() && !headers.through_gateway => Self::Go,
            _ => Self::Other,
        }
    }
}

/// Tracks whether an HTTP/2 connection is being closed with GOAWAY to redirect its client to other members.
#[derive(Debug, Default)]
pub struct Redirects {
    is_closing: Cell<bool>,
    changed: Notify,
    has_login: Cell<bool>,
}

impl Redirects {
    pub(in crate::v3rpc) fn record_login(&self) {
        self.has_login.set(true);
    }

    /// Whether the client has tried to log in on this connection. While authentication is disabled, nothing else shows
    /// that it has a password.
    pub(in crate::v3rpc) fn has_login(&self) -> bool {
        self.has_login.get()
    }

    /// Delays a new connection to an unfit member, so that the client's connections to other members become ready
    /// first. Without the feature gate, connections are delayed only for a short time after [`on_failure`] has closed a
    /// connection with GOAWAY.
    pub async fn delay_handshake(api: &Api) {
        let lifecycle = &api.member.lifecycle;
        if !lifecycle.phase().is_unfit() {
            return;
        }
        let last_goaway = *api.last_goaway.lock();
        let delay = match last_goaway {
            Some(at) if at.elapsed() < HANDSHAKE_DELAY => DELAY_AFTER_GOAWAY,
            _ if api.member.config.has(Gate::RedirectClients) => HANDSHAKE_DELAY,
            _ => return,
        };
        let _ = timeout(delay, lifecycle.wait_for(|phase| !phase.is_unfit())).await;
    }

    /// Completes when the connection should be sent GOAWAY.
    pub async fn until_closing(&self, frontend: &Frontend) {
        if frontend.latest().member.lifecycle.is_published() {
            return self.closing().await;
        }
        // Boxed to keep idle connections small.
        Box::pin(async {
            let wait_until_hidden_again =
                |api: Arc<Api>| async move { api.member.lifecycle.wait_until_hidden_again().await };
            tokio::select! {
                () = self.closing() => {}
                Ok(()) = frontend.across_restarts(wait_until_hidden_again) => self.close(),
            }
        })
        .await;
    }

    fn close(&self) {
        self.is_closing.set(true);
        self.changed.notify_waiters();
    }

    async fn closing(&self) {
        if !self.is_closing.get() {
            self.changed.notified().await;
        }
    }
}

/// Whether `call` may have to be redirected or delayed in the member's current phase.
pub(super) fn applies(call: &Call, api: &Api) -> bool {
    let phase = api.member.lifecycle.phase();
    match call.client {
        Client::Probe => phase.is_unfit(),
        _ => !phase.is_published() || is_redirected(call, phase),
    }
}

/// Whether `call` is redirected in this phase. Calls that need only local state are exempted separately.
fn is_redirected(call: &Call, phase: Phase) -> bool {
    // The Go client logs in before each keep-alive stream, without a deadline. If that login waited here, the client's
    // leases would expire. It requires a leader, so it has asked not to wait, and is redirected even without the gate.
    // A member that is only `Behind` must still serve it, because the client may have no other endpoint.
    let is_impatient_login = call.method == Method::Authenticate && call.guard.requires_leader;
    if is_impatient_login && call.client == Client::Go && is_stuck(phase) {
        return true;
    }
    // The Go client reopens a keep-alive stream for as long as it takes, so a rejection costs it nothing, and lets it
    // reach its other endpoints.
    let is_early_renewal =
        call.method == Method::LeaseKeepAlive && phase.has(Impairment::Unpublished);
    if is_early_renewal && call.client == Client::Go {
        return true;
    }
    let is_unfit = match call.method {
        // The Go client does not retry these streams after a rejection.
        Method::RangeStream | Method::Observe | Method::Snapshot => false,
        Method::Watch => misses_events(call)(phase),
        // Lease renewals do not need the disk, so disk problems are no reason to redirect them.
        Method::LeaseKeepAlive => phase.lacks_quorum(),
        _ => phase.is_unfit(),
    };
    is_unfit && call.client == Client::Go && call.frontend.config.has(Gate::RedirectClients)
}

/// Whether a member in this phase cannot be expected to apply new entries before a request times out.
fn is_stuck(phase: Phase) -> bool {
    phase.lacks_quorum() || phase.has(Impairment::Unpublished) || phase.has(Impairment::Stalled)
}

/// Returns a predicate for the phases in which a watch should move to another member. A watch that requires a leader
/// does not move when quorum is lost, because it receives etcd's "no leader" error instead.
fn misses_events(call: &Call) -> fn(Phase) -> bool {
    fn lags(phase: Phase) -> bool {
        [Impairment::Unpublished, Impairment::Behind, Impairment::CutOff]
            .into_iter()
            .any(|impairment| phase.has(impairment))
    }
    if call.guard.requires_leader { lags } else { |phase| lags(phase) || phase.lacks_quorum() }
}

/// Completes when `call` should be redirected. Used while the call waits for this member to apply the entry that issued
/// the call's token.
pub(in crate::v3rpc) async fn until_unfit(call: &Call) {
    let is_repeated = call.client == Client::Go
        && !matches!(call.method, Method::RangeStream | Method::Observe | Method::Snapshot);
    let can_redirect = is_repeated && call.frontend.config.has(Gate::RedirectClients);
    // Redirect renewals even without the feature gate, so that a lease does not expire because its client is waiting on
    // a member that cannot apply the token.
    let renews = is_repeated && call.method == Method::LeaseKeepAlive;
    let must_leave = |phase: Phase| can_redirect && phase.is_unfit() || renews && is_stuck(phase);
    call.frontend.wait_for_phase(must_leave).await;
    sleep(HOLD).await;
}

/// Helps the client of a call that has failed with `status` to reach another member.
///
/// The Go client authenticates before it opens each stream. With two endpoints and round-robin balancing, the
/// authentication would always go to the other member, and the stream to this member. Streams are therefore reset with
/// REFUSED_STREAM, which gRPC retries without authenticating again. That does not work for a keep-alive stream, which
/// reaches another member only while the client has no ready connection to this member, so the connection is closed.
/// Without the feature gate, the connection is closed only if the token proves that the client has another endpoint.
pub(super) fn on_failure(call: &Call, status: &Status, response: &mut Response<Body>) {
    use Method::{LeaseKeepAlive, Observe, RangeStream, Watch};
    let member = &call.frontend.latest().member;
    let is_go = call.client == Client::Go;
    let is_stream = matches!(call.method, Watch | LeaseKeepAlive | RangeStream | Observe);
    if (is_stream || !is_go) && Error::from_status(status) == Some(Error::Redirect) {
        response.extensions_mut().insert(RefusedStream);
    }
    let may_send_goaway = || {
        call.has_foreign_token
            || member.auth.is_enabled() && member.config.has(Gate::RedirectClients)
    };
    if is_go
        && call.method == LeaseKeepAlive
        && member.lifecycle.phase().is_unfit()
        && may_send_goaway()
    {
        *call.frontend.last_goaway.lock() = Some(Instant::now());
        call.connection.redirects.close();
    }
}

/// Admits, delays or redirects a call that has a single request message. Call this only if [`applies`] returned true.
pub(super) async fn admit(call: &Call, body: &Bytes) -> Result<(), Status> {
    if call.client == Client::Probe {
        return Err(Error::NoLeader.into());
    }
    let is_local = is_about_this_member(call.method) || is_local_read(call.method, body);
    if is_local
        && (!call.guard.requires_leader || call.frontend.latest().member.lifecycle.is_published())
    {
        return Ok(());
    }
    refuse_if_redirected(call).await?;
    wait_until_published(call).await
}

/// Opens a watch or keep-alive stream once the member is published, unless the call is redirected.
pub(in crate::v3rpc) fn stream(
    call: Call,
    open: impl FnOnce(Call) -> Response<Body> + 'static,
) -> ResponseFuture {
    Box::pin(async move {
        let admitted = async {
            refuse_if_redirected(&call).await?;
            wait_until_published(&call).await
        };
        match call.with_deadline(admitted).await {
            Ok(()) => open(call),
            Err(status) => call.finish(Err(status)),
        }
    })
}

/// Completes when a watch stream should end with [`Error::Redirect`]. Poll it only while the stream has no queued
/// responses.
pub(in crate::v3rpc) type WatchMove = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Returns a future that moves a Go client's watch stream to another member, or `None` if the client is of another kind
/// or the feature gate is disabled. The stream moves only if all its watchers set `progress_notify`, and they receive a
/// final progress notification first. A watcher without that option would resume from its last event, whose revision
/// may have been compacted.
pub(in crate::v3rpc) fn watch_move(call: &Call, stream: &Arc<Stream>) -> Option<WatchMove> {
    if call.client != Client::Go || !call.frontend.config.has(Gate::RedirectClients) {
        return None;
    }
    let frontend = Arc::clone(&call.frontend);
    let stream = Arc::clone(stream);
    let should_move = misses_events(call);
    Some(Box::pin(async move {
        loop {
            until_lasting(&frontend, should_move, 2 * frontend.config.election_timeout).await;
            if stream.queue_final_progress() {
                // Yield, so that the queued notifications are sent before this future completes.
                return tokio::task::yield_now().await;
            }
        }
    }))
}

/// Waits until `matches` has held continuously for `duration`.
async fn until_lasting(frontend: &Frontend, matches: fn(Phase) -> bool, duration: Duration) {
    loop {
        frontend.wait_for_phase(matches).await;
        if timeout(duration, frontend.wait_for_phase(|phase| !matches(phase))).await.is_err() {
            return;
        }
    }
}

/// Rejects a call that the feature gate redirects, unless the member recovers within [`HOLD`].
async fn refuse_if_redirected(call: &Call) -> Result<(), Status> {
    let lifecycle = &call.frontend.latest().member.lifecycle;
    if !is_redirected(call, lifecycle.phase()) {
        return Ok(());
    }
    let recovered = lifecycle.wait_for(|phase| phase == Phase::Serving);
    timeout(HOLD, recovered).await.map(drop).map_err(|_| Error::Redirect.into())
}

/// Waits until the member is published. The request timeout does not apply, because with etcd the client would still be
/// waiting for its connection.
async fn wait_until_published(call: &Call) -> Result<(), Status> {
    if call.frontend.latest().member.lifecycle.is_published() {
        return Ok(());
    }
    let goaway_sent = async {
        call.connection.redirects.closing().await;
        // The client must receive the GOAWAY before the error, or it could retry the call on this connection.
        sleep(HOLD).await;
    };
    // Boxed to keep the stream's future small.
    Box::pin(async {
        tokio::select! {
            biased;
            () = call.frontend.wait_for_phase(Phase::is_published) => Ok(()),
            () = stopped(Rc::clone(&call.connection)) => Err(Error::Stopped.into()),
            () = goaway_sent, if call.client != Client::Gateway => Err(Error::Redirect.into()),
        }
    })
    .await
}

const fn is_about_this_member(method: Method) -> bool {
    matches!(
        method,
        Method::Status
            | Method::Hash
            | Method::HashKv
            | Method::Defragment
            | Method::MoveLeader
            | Method::HealthCheck
            | Method::HealthList
            | Method::HealthWatch
    ) || method.is_extension()
}

fn is_local_read(method: Method, body: &Bytes) -> bool {
    let body = body.clone();
    match method {
        Method::Range | Method::RangeStream => {
            pb::RangeRequest::decode(body).is_ok_and(|range| range.serializable)
        }
        Method::Txn => pb::TxnRequest::decode(body).is_ok_and(|txn| check::is_serializable(&txn)),
        Method::MemberList => {
            pb::MemberListRequest::decode(body).is_ok_and(|list| !list.linearizable)
        }
        Method::LeaseLeases | Method::Snapshot => true,
        _ => false,
    }
}
