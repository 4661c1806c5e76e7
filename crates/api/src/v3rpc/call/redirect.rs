//! Sends clients that have a choice to other members while this one cannot serve
//! (`docs/decisions/0170-an-unfit-member-redirects-clients.md`).
//!
//! Go's client repeats a call at its next endpoint after [`Error::Redirect`]. A member gives this error before it is
//! published, and with the gate `RedirectClients` whenever it is unfit. A call that keeps coming back has no better
//! endpoint, and is admitted.
//!
//! Invariant: a unary call is refused only before its handler runs. Otherwise a write could be applied twice.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::BuildHasher as _;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_member::lifecycle::{Impairment, Lifecycle, Phase};
use etched_member::state::gate::Gate;
use etched_mvcc::check;
use etched_net::grpc::{Body, FITNESS_PROBE, GrpcHeaders, GrpcRequestBody, Method};
use etched_net::http2::RefusedStream;
use etched_proto::etcdserverpb as pb;
use http::{Request, Response};
use prost::Message as _;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{Call, ResponseFuture, stopped};
use crate::v3rpc::phase_bound::end_when;

/// An unpublished member delays each HTTP/2 handshake. This is well below etcdctl's dial timeout.
const HANDSHAKE_DELAY: Duration = Duration::from_millis(750);
/// The delay of a refusal. The client repeats some calls without a pause, and gives others up after 100 attempts.
const HOLD: Duration = Duration::from_millis(100);
/// The same for a call whose attempts can be recognised.
const SHORT_HOLD: Duration = Duration::from_millis(10);
/// A call is admitted when it has been coming back for this time.
const ADMIT_AFTER: Duration = Duration::from_millis(500);
/// It also needs this many attempts, because those of a slow or distant client may come here a few times by chance.
const ATTEMPTS_MIN: u32 = 10;
/// Equal requests are attempts of one call if their deadlines lie in one interval of this length.
const DEADLINE_PRECISION: Duration = Duration::from_millis(125);
/// The next attempt of a call comes within this time, also from far away.
const ATTEMPT_GAP_MAX: Duration = Duration::from_millis(400);
/// From nearby, it comes within this time. The equal calls of a loop that polls come later.
const PROMPT_GAP_MAX: Duration = Duration::from_millis(100);
/// When two different local reads were admitted in a row, those of the same connection are served at once for this time.
const SERVE_LOCAL_READS_FOR: Duration = Duration::from_secs(3);
/// Most refused calls that a connection remembers. Further ones are refused at each attempt.
const CALLS_MAX: usize = 4096;

/// What the sender of a call does after a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::v3rpc) enum Client {
    /// It repeats the call at its next endpoint.
    Go,
    /// The gRPC proxy avoids this member.
    Probe,
    /// It uses JSON, and is never refused. As on etcd, its call waits until the member is published.
    Gateway,
    /// It may give up.
    Other,
}

impl Client {
    pub(in crate::v3rpc) fn new(
        head: &GrpcHeaders<'_>,
        method: Method,
        request: &Request<GrpcRequestBody>,
    ) -> Self {
        match method {
            Method::HealthCheck if request.headers().contains_key(FITNESS_PROBE) => Self::Probe,
            // These concern the member that gets them.
            Method::Status
            | Method::Hash
            | Method::HashKv
            | Method::Defragment
            | Method::MoveLeader
            | Method::HealthCheck
            | Method::HealthList
            | Method::HealthWatch => Self::Other,
            _ if matches!(request.body(), GrpcRequestBody::Gateway(_)) => Self::Gateway,
            _ if head.client_version.is_some() && !head.through_gateway => Self::Go,
            _ => Self::Other,
        }
    }
}

/// The refused calls of one connection.
#[derive(Debug, Default)]
pub struct Redirects(RefCell<Attempts>);

#[derive(Debug, Default)]
struct Attempts {
    /// The key is a hash of the request and its deadline.
    calls: HashMap<u64, RefusedCall>,
    /// The key of the last local read that kept coming back.
    last_local_read: Option<u64>,
    serves_local_reads_until: Option<Instant>,
    /// All attempts so far.
    count: u64,
    /// The end of a delayed handshake, or else the first attempt.
    since: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct RefusedCall {
    first_attempt: Instant,
    last_attempt: Instant,
    /// Each attempt in time adds one, and each late one subtracts one.
    score: u32,
    /// Only that of a stream.
    deadline: Option<Instant>,
}

impl Redirects {
    /// Lets a new client of an unpublished member connect to another member first.
    pub async fn delay_handshake(&self, lifecycle: &Lifecycle) {
        if !lifecycle.is_published() {
            lifecycle.wait_while_joining(HANDSHAKE_DELAY).await;
            self.0.borrow_mut().since = Some(Instant::now());
        }
    }
}

impl Attempts {
    fn key(&mut self, request: (&str, &[u8]), deadline: Option<Instant>, now: Instant) -> u64 {
        let since = *self.since.get_or_insert(now);
        let interval = deadline.map(|at| (at - since).as_millis() / DEADLINE_PRECISION.as_millis());
        self.calls.hasher().hash_one((request, interval))
    }

    fn recent(&self, key: u64, now: Instant) -> Option<RefusedCall> {
        self.calls.get(&key).copied().filter(|call| now - call.last_attempt < ATTEMPT_GAP_MAX)
    }

    /// Records an attempt. Returns whether its call has been coming back for [`ADMIT_AFTER`], mostly within `gap_max`.
    fn record(&mut self, key: u64, gap_max: Duration, now: Instant) -> bool {
        self.count += 1;
        if self.count.is_multiple_of(64) {
            self.calls.retain(|_, call| now - call.last_attempt < ATTEMPT_GAP_MAX);
        }
        let new = RefusedCall { first_attempt: now, last_attempt: now, score: 0, deadline: None };
        let mut call = self.recent(key, now).unwrap_or(new);
        let is_in_time = now - std::mem::replace(&mut call.last_attempt, now) < gap_max;
        call.score = if is_in_time { call.score + 1 } else { call.score.saturating_sub(1) };
        let age = now - call.first_attempt;
        let is_admitted = age >= ADMIT_AFTER && call.score >= ATTEMPTS_MIN;
        self.calls.remove(&key);
        // Equal calls that began together share an entry, so it outlasts the first admission.
        if (!is_admitted || age < ADMIT_AFTER + HOLD) && self.calls.len() < CALLS_MAX {
            self.calls.insert(key, call);
        }
        is_admitted
    }

    /// The same for a local read. An export from the last member would crawl if each of its pages had to keep coming back.
    fn record_local_read(&mut self, key: u64, now: Instant) -> bool {
        if self.serves_local_reads_until.is_some_and(|until| now < until) {
            return true;
        }
        let is_admitted = self.record(key, ATTEMPT_GAP_MAX, now);
        if is_admitted && self.last_local_read.replace(key).is_some_and(|last| last != key) {
            self.serves_local_reads_until = Some(now + SERVE_LOCAL_READS_FOR);
        }
        is_admitted
    }

    /// Records a stream that gRPC repeats once. Returns whether this may be the repetition.
    fn record_stream(
        &mut self,
        request: (&str, &[u8]),
        deadline: Option<Instant>,
        now: Instant,
    ) -> bool {
        let key = self.key(request, None, now);
        let is_same_call =
            |call: RefusedCall| deadline <= call.deadline.map(|at| at + 2 * SHORT_HOLD);
        if self.recent(key, now).is_some_and(is_same_call) {
            return true;
        }
        self.record(key, Duration::ZERO, now);
        self.calls.entry(key).and_modify(|call| call.deadline = deadline);
        false
    }

    /// Whether the only call of this connection has been waiting for the handshake, as that of etcdctl does.
    fn has_waited_for_handshake(&self, arrived: Instant) -> bool {
        self.count == 1 && self.since.is_some_and(|since| arrived - since < HOLD)
    }
}

/// Whether this member would rather not serve `call` now.
pub(super) fn applies(call: &Call) -> bool {
    let member = &call.shared.member;
    let phase = match call.client {
        Client::Other => return false,
        Client::Gateway => return !member.lifecycle.is_published(),
        Client::Probe => return member.lifecycle.phase().is_unfit(),
        Client::Go => member.lifecycle.phase(),
    };
    let is_unfit = match call.method {
        Method::Watch => misses_events(call)(phase),
        // Renewals need no disk.
        Method::LeaseKeepAlive => phase.lacks_quorum(),
        _ => phase.is_unfit(),
    };
    phase.has(Impairment::Unpublished) || is_unfit && member.config.has(Gate::RedirectClients)
}

/// The phases in which a watch should move. One that requires a leader gets etcd's error if there is none.
fn misses_events(call: &Call) -> fn(Phase) -> bool {
    if call.guard.requires_leader {
        |phase| phase.has(Impairment::Behind) || phase.has(Impairment::CutOff)
    } else {
        |phase| phase.has(Impairment::Behind) || phase.lacks_quorum()
    }
}

/// Ends when a call that waits for this member's apply should go elsewhere.
pub(in crate::v3rpc) async fn until_unfit(call: &Call) {
    let member = &call.shared.member;
    let has_gate = member.config.has(Gate::RedirectClients);
    // `admit` decides on these streams.
    let is_repeated =
        !matches!(call.method, Method::RangeStream | Method::Observe | Method::Snapshot);
    let is_unfit =
        |phase: Phase| phase.has(Impairment::Unpublished) || has_gate && phase.is_unfit();
    member
        .lifecycle
        .wait_for(|phase| call.client == Client::Go && is_repeated && is_unfit(phase))
        .await;
    tokio::time::sleep(HOLD).await;
}

/// Lets gRPC itself repeat a redirected stream, once.
///
/// After a status, Go's client would give RangeStream and Observe up. For the others it would log in again. With two endpoints,
/// the login would then always take the other member, and the stream this one.
pub(super) fn mark_refused_stream(method: Method, status: &Status, response: &mut Response<Body>) {
    use Method::{LeaseKeepAlive, Observe, RangeStream, Watch};
    if matches!(method, Watch | LeaseKeepAlive | RangeStream | Observe)
        && status.message() == Error::Redirect.status().1
    {
        response.extensions_mut().insert(RefusedStream);
    }
}

/// Decides on a call with one request message, for which [`applies`] holds.
pub(super) async fn admit(call: &Call, body: &Bytes) -> Result<(), Status> {
    if call.client == Client::Probe {
        return Err(Error::NoLeader.into());
    }
    let (is_local, now) = (is_local_read(call.method, body), Instant::now());
    if call.client == Client::Gateway {
        return if is_local { Ok(()) } else { wait_until_published(call).await };
    }
    let is_published = call.shared.member.lifecycle.is_published();
    if is_local && is_published {
        return Ok(());
    }
    let (attempts, request) = (&call.connection.redirects.0, (call.method.path(), &body[..]));
    if matches!(call.method, Method::RangeStream | Method::Observe) {
        // A second refusal would fail the call.
        if !attempts.borrow_mut().record_stream(request, call.deadline, now) {
            return Err(Error::Redirect.into());
        }
        return if is_local { Ok(()) } else { wait_until_published(call).await };
    }
    let key = attempts.borrow_mut().key(request, call.deadline, now);
    if is_local {
        return admit_local_read(call, key, now).await;
    }
    let persists = attempts.borrow_mut().record(key, PROMPT_GAP_MAX, now);
    match call.deadline {
        // These attempts look like the calls of a fast loop. The gate says that clients have a choice.
        None if is_published => refuse(call, HOLD).await,
        _ if persists => wait_until_published(call).await,
        _ => refuse(call, SHORT_HOLD).await,
    }
}

async fn admit_local_read(call: &Call, key: u64, now: Instant) -> Result<(), Status> {
    let attempts = &call.connection.redirects.0;
    let persists = match call.deadline {
        Some(_) => attempts.borrow_mut().record_local_read(key, now),
        // This may be a loop, which says nothing about the other reads.
        None => attempts.borrow_mut().record(key, ATTEMPT_GAP_MAX, now),
    };
    if persists || call.deadline.is_some_and(|at| at - now < HOLD) {
        return Ok(());
    }
    let has_waited = || attempts.borrow().has_waited_for_handshake(now);
    let refused = refuse(call, if has_waited() { HOLD } else { SHORT_HOLD }).await;
    if has_waited() { Ok(()) } else { refused }
}

/// Opens a stream of watches or renewals, unless another member should.
pub(in crate::v3rpc) fn stream(
    call: Call,
    open: impl FnOnce(Call) -> Response<Body> + 'static,
) -> ResponseFuture {
    Box::pin(async move {
        let is_json = call.client == Client::Gateway;
        if !is_json && applies(&call) && refuse(&call, HOLD).await.is_err() {
            return call.finish(Err(Error::Redirect.into()));
        }
        // A watch would be silent, and its client would believe that nothing changes.
        if (is_json || call.method == Method::Watch)
            && let Err(status) = call.with_deadline(wait_until_published(&call)).await
        {
            return call.finish(Err(status));
        }
        let member = std::sync::Arc::clone(&call.shared.member);
        if (call.client, call.method) == (Client::Go, Method::Watch)
            && member.config.has(Gate::RedirectClients)
        {
            // A quiet watch resumes at its last event, which may be compacted. So a short pause must not move it.
            let lasting = 2 * member.config.election_timeout;
            return end_when(
                &member.lifecycle,
                misses_events(&call),
                lasting,
                Error::Redirect,
                open(call),
            );
        }
        open(call)
    })
}

/// Refuses a call after `hold`, unless the member recovers meanwhile.
async fn refuse(call: &Call, hold: Duration) -> Result<(), Status> {
    let recovered = call.shared.member.lifecycle.wait_for(|phase| phase == Phase::Serving);
    timeout(hold, recovered).await.map(drop).map_err(|_| Error::Redirect.into())
}

/// A client of etcd waits for its connection during this time, without the server's request timeout.
async fn wait_until_published(call: &Call) -> Result<(), Status> {
    tokio::select! {
        biased;
        () = call.shared.member.lifecycle.published() => Ok(()),
        () = stopped(Rc::clone(&call.connection)) => Err(Error::Stopped.into()),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// The first of 100 equal requests that is admitted. Their deadlines are `drift` milliseconds apart.
    fn first_admitted(gap: u64, drift: u64) -> Option<u64> {
        let (mut attempts, start) = (Attempts::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        (0..100).find(|n| {
            let key = attempts.key(("Put", b"k"), Some(at(60_000 + n * drift)), at(n * gap));
            attempts.record(key, PROMPT_GAP_MAX, at(n * gap))
        })
    }

    #[test]
    fn a_call_that_keeps_coming_back_is_admitted() {
        assert_eq!(first_admitted(35, 0), Some(15));
        assert_eq!(first_admitted(70, 0), Some(9));
    }

    #[test]
    fn the_equal_calls_of_a_loop_are_not_admitted() {
        assert_eq!(first_admitted(35, 35), None);
        assert_eq!(first_admitted(110, 0), None);
    }

    #[test]
    fn local_reads_are_served_at_once_only_after_two_different_ones_came_back() {
        let (mut attempts, mut now) = (Attempts::default(), Instant::now());
        let mut refusals = |key, pause| {
            now += pause;
            (0..100).find(|_| {
                now += Duration::from_millis(200);
                attempts.record_local_read(key, now)
            })
        };
        assert_eq!(
            [1, 1, 1, 2, 3].map(|key| refusals(key, Duration::ZERO)),
            [9, 9, 9, 9, 0].map(Some)
        );
        assert_eq!(refusals(4, SERVE_LOCAL_READS_FOR), Some(9));
    }
}
