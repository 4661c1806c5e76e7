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
use etched_net::grpc::{Body, FITNESS_PROBE, GrpcHeaders, Method};
use etched_net::http2::RefusedStream;
use etched_proto::etcdserverpb as pb;
use http::{HeaderMap, Response};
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
/// Most refused calls that a connection remembers. Further ones are refused at each attempt.
const CALLS_MAX: usize = 4096;

/// What the sender of a call does after a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::v3rpc) enum Client {
    /// It repeats the call at its next endpoint.
    Go,
    /// The gRPC proxy avoids this member.
    Probe,
    /// It may give up.
    Other,
}

impl Client {
    pub(in crate::v3rpc) fn new(
        head: &GrpcHeaders<'_>,
        method: Method,
        headers: &HeaderMap,
    ) -> Self {
        match method {
            Method::HealthCheck if headers.contains_key(FITNESS_PROBE) => Self::Probe,
            // These concern the member that gets them.
            Method::Status
            | Method::Snapshot
            | Method::Hash
            | Method::HashKv
            | Method::Defragment
            | Method::MoveLeader
            | Method::HealthCheck
            | Method::HealthList => Self::Other,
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
    /// The first and the last attempt of each call, and their number, by a hash of its request and its deadline.
    calls: HashMap<u64, (Instant, Instant, u32)>,
    /// All attempts so far.
    count: u64,
    /// The end of a delayed handshake, or else the first attempt.
    since: Option<Instant>,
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
    /// Records an attempt. Returns whether its call has been coming back for [`ADMIT_AFTER`].
    fn record(&mut self, request: (&str, &[u8]), deadline: Option<Instant>, now: Instant) -> bool {
        let since = *self.since.get_or_insert(now);
        let interval = deadline.map(|at| (at - since).as_millis() / DEADLINE_PRECISION.as_millis());
        let key = self.calls.hasher().hash_one((request, interval));
        let is_recent = |last: Instant| now - last < ATTEMPT_GAP_MAX;
        self.count += 1;
        if self.count.is_multiple_of(64) {
            self.calls.retain(|_, (_, last, _)| is_recent(*last));
        }
        let known = self.calls.remove(&key).filter(|(_, last, _)| is_recent(*last));
        let (first, count) = known.map_or((now, 1), |(first, _, count)| (first, count + 1));
        let is_admitted = now - first >= ADMIT_AFTER && count >= ATTEMPTS_MIN;
        // Equal calls that began together share an entry, so it outlasts the first admission.
        if (!is_admitted || now - first < ADMIT_AFTER + HOLD) && self.calls.len() < CALLS_MAX {
            self.calls.insert(key, (first, now, count));
        }
        is_admitted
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
    // Other streaming calls are not repeated.
    let is_repeated = !matches!(call.method, Method::RangeStream | Method::Observe);
    let is_unfit =
        |phase: Phase| phase.has(Impairment::Unpublished) || has_gate && phase.is_unfit();
    member
        .lifecycle
        .wait_for(|phase| call.client == Client::Go && is_repeated && is_unfit(phase))
        .await;
    tokio::time::sleep(HOLD).await;
}

/// The response to a call that is redirected before its dispatch.
pub(in crate::v3rpc) fn respond(call: Call) -> Response<Body> {
    let is_stream = matches!(call.method, Method::Watch | Method::LeaseKeepAlive);
    let mut response = call.finish(Err(Error::Redirect.into()));
    if is_stream {
        // After a status, the client would log in again. With two endpoints, the login would then always take the other
        // member, and the stream this one. gRPC repeats a refused stream by itself.
        response.extensions_mut().insert(RefusedStream);
    }
    response
}

/// Decides on a unary call for which [`applies`] holds.
pub(super) async fn admit_unary(call: &Call, body: &Bytes) -> Result<(), Status> {
    if call.client == Client::Probe {
        return Err(Error::NoLeader.into());
    }
    let (is_local, now) = (is_local_read(call.method, body), Instant::now());
    if is_local && call.shared.member.lifecycle.is_published() {
        return Ok(());
    }
    let attempts = &call.connection.redirects.0;
    let persists = attempts.borrow_mut().record((call.method.path(), body), call.deadline, now);
    if is_local {
        if persists || call.deadline.is_some_and(|at| at - now < HOLD) {
            return Ok(());
        }
        let has_waited = || attempts.borrow().has_waited_for_handshake(now);
        let refused = refuse(call, if has_waited() { HOLD } else { SHORT_HOLD }).await;
        return if has_waited() { Ok(()) } else { refused };
    }
    match call.deadline {
        // Attempts without a deadline look like the calls of a loop, which would then hang here.
        None => refuse(call, HOLD).await,
        Some(_) if !persists => refuse(call, SHORT_HOLD).await,
        Some(_) => wait_until_published(call).await,
    }
}

/// Opens a stream of watches or renewals, unless another member should.
pub(in crate::v3rpc) fn stream(
    call: Call,
    open: impl FnOnce(Call) -> Response<Body> + 'static,
) -> ResponseFuture {
    Box::pin(async move {
        if applies(&call) && refuse(&call, HOLD).await.is_err() {
            return respond(call);
        }
        let admitted = match call.method {
            // It would be silent, and its client would believe that nothing changes.
            Method::Watch => call.with_deadline(wait_until_published(&call)).await,
            _ => Ok(()),
        };
        if let Err(status) = admitted {
            return call.finish(Err(status));
        }
        let member = std::sync::Arc::clone(&call.shared.member);
        if (call.client, call.method) == (Client::Go, Method::Watch)
            && member.config.has(Gate::RedirectClients)
        {
            return end_when(&member.lifecycle, misses_events(&call), Error::Redirect, open(call));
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
        Method::Range => pb::RangeRequest::decode(body).is_ok_and(|range| range.serializable),
        Method::Txn => pb::TxnRequest::decode(body).is_ok_and(|txn| check::is_serializable(&txn)),
        Method::MemberList => {
            pb::MemberListRequest::decode(body).is_ok_and(|list| !list.linearizable)
        }
        Method::LeaseLeases => true,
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
        (0..100).find(|n| attempts.record(("Put", b"k"), Some(at(60_000 + n * drift)), at(n * gap)))
    }

    #[test]
    fn a_call_that_keeps_coming_back_is_admitted() {
        assert_eq!(first_admitted(35, 0), Some(15));
        assert_eq!(first_admitted(200, 0), Some(9));
    }

    #[test]
    fn the_equal_calls_of_a_loop_are_not_admitted() {
        assert_eq!(first_admitted(35, 35), None);
        assert_eq!(first_admitted(500, 0), None);
    }
}
