//! `etcdserverpb.Lease/LeaseKeepAlive`: reads renewals, checks their permissions, and sends their responses.
//!
//! ```text
//! requests received so far ──> batch ──> Renewals ──> responses
//! ```
//! The stream keeps reading requests while earlier renewals are pending. The renewals themselves are implemented in
//! [`etched_member::leases`]. While the member restarts on a snapshot, the stopped run keeps forwarding them to the
//! leader, until the next run serves clients.

use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_member::auth::callers::Authorizer;
use etched_member::leases::stream::{Renewals, Renewed};
use etched_member::lifecycle::{Impairment, Lifecycle, Phase};
use etched_member::spans;
use etched_member::state::clock;
use etched_member::state::member::MemberState;
use etched_permissions::Action;
use etched_proto::etcdserverpb as pb;
use etched_settings::Config;
use http::{Request, Response};
use tokio::task::coop::unconstrained;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::activity::Party;
use crate::state::Frontend;
use crate::v3rpc::call::intake;
use crate::v3rpc::call::redirect::Client;
use crate::v3rpc::call::{Call, ConnectionRef, decode_streamed, stopped};
use crate::v3rpc::responses::response_stream::{self, Disconnected, ResponseStream};
use etched_net::grpc::{Body, GrpcRequestBody, MessageReader, Method, take_turn};
use etched_net::origin::CallContext;

/// Maximum number of renewals in one batch. A full batch occupies the thread for less than a millisecond.
const BATCH_MAX: usize = 2048;
/// The same for JSON, which takes longer to decode.
const JSON_BATCH_MAX: usize = 128;
/// The memory of a pending renewal and its response, in queues that grow by doubling.
const RENEWAL_BYTES: usize = 384;
/// Shutdown does not end a stream that is younger than this, because many clients open a stream for each renewal. An
/// older stream gets no extra time, so that its client learns of the stop when its other calls begin to fail.
const STOP_GRACE: Duration = Duration::from_millis(300);

/// What is known about the client of a stream.
struct Renewer {
    party: Arc<Party>,
    client: Client,
    /// Whether only this stream can tell the client that there is no leader. The Go client ends the sessions that
    /// require a leader when a keep-alive stream fails with that error. With a password, it cannot open another stream
    /// without a leader, because it logs in first. Its sessions would then outlive their leases.
    awaits_no_leader: bool,
}

pub(crate) fn keep_alive(
    call: Call,
    request: Request<GrpcRequestBody>,
    credentials: Credentials,
) -> Response<Body> {
    let reader = call.reader(request);
    let Call { frontend, connection, context, encoding, deadline, guard, client, .. } = call;
    let logs_in = credentials.token().is_some() || connection.redirects.has_login();
    let party = Arc::clone(&guard.party);
    let renewer = Renewer { party, client, awaits_no_leader: guard.requires_leader && logs_in };
    let (sender, responses) = ResponseStream::new(Arc::clone(&frontend), Method::LeaseKeepAlive);
    spans::spawn_local(async move {
        let work = async |responses: &mut response_stream::Sender| {
            run(&frontend, context, &credentials, reader, responses, &connection, renewer).await
        };
        response_stream::run(work, sender, std::future::pending()).await;
    });
    guard.stream(responses, encoding, deadline)
}

/// Serves a keep-alive stream. The stream ends only after the responses to all earlier renewals.
async fn run(
    frontend: &Frontend,
    context: CallContext,
    credentials: &Credentials,
    mut reader: MessageReader,
    responses: &mut response_stream::Sender,
    connection: &ConnectionRef,
    Renewer { party, client, awaits_no_leader }: Renewer,
) -> Result<(), Status> {
    let mut api = frontend.latest();
    let mut next_run = Box::pin(frontend.serving_after(api.run));
    let mut renewals = Renewals::new(Arc::clone(&api.member));
    let batch_max = if reader.is_from_gateway() { JSON_BATCH_MAX } else { BATCH_MAX };
    let mut ids = Vec::new();
    let mut renewed = Vec::new();
    let mut end = None;
    let full_capacity = renewals.capacity();
    let mut queues = connection.account.queue();
    let mut must_catch_up = api.member.authorizer.may_have_auth();
    let grace_end = Instant::now() + STOP_GRACE;
    let mut stop = pin!(async {
        stopped(Rc::clone(connection)).await;
        sleep_until(grace_end).await;
        // Keep renewing while Lock calls delay shutdown, even if they are on this same connection.
        frontend.locking.closed().await;
        // Keep renewing until all other connections have drained. A slow client can prolong shutdown, and a client
        // without another endpoint must not lose its lease during that time.
        connection.drain_guard.take();
        frontend.draining.closed().await;
    });
    while end.is_none() || !renewals.is_empty() {
        let max_ids = if end.is_none() { renewals.capacity().min(batch_max) } else { 0 };
        let waits_since = renewals.waits_since().filter(|_| client == Client::Go);
        let mut next_api = None;
        tokio::select! {
            biased;
            next = &mut next_run => next_api = Some(next),
            () = &mut stop, if end.is_none() => {
                // The Go client retries a redirected renewal. Other clients receive their pending responses first, as
                // with etcd.
                if client == Client::Go && !renewals.is_empty() {
                    return Err(Error::Redirect.into());
                }
                end = Some(Err(Error::Stopped.into()));
            }
            result = renewals.next(&mut renewed), if !renewals.is_empty() => {
                match result {
                    Err(_) if frontend.has_restarted(api.run) => {
                        next_api = Some(frontend.serving().await?);
                    }
                    result => result?,
                }
                let leases = renewed.iter().map(|lease: &Renewed| (lease.id, lease.ttl));
                frontend.activity.renewers.add(&party, true, clock::now(), leases);
                reader.pause();
                if renewals.is_empty() {
                    spans::renewed();
                }
            }
            Some(error) = give_up(&api.member.config, &api.member.lifecycle, waits_since, awaits_no_leader) => {
                return Err(error.into());
            }
            ended = read(frontend, context, &party, &mut reader, &mut ids, max_ids), if max_ids > 0 => {
                spans::renew(&ids);
                if std::mem::take(&mut must_catch_up) {
                    Box::pin(catch_up(&api.member, &ids)).await;
                }
                let refused = remove_refused(&api.member, credentials, &mut ids).await;
                end = refused.map(|error| Err(error.into())).or(ended);
                renewals.add(&ids);
                queues.grow_to(full_capacity.saturating_sub(renewals.capacity()) * RENEWAL_BYTES);
                if connection.account.is_closed() {
                    return Err(Error::Stopped.into());
                }
                if ids.len() == batch_max {
                    // More requests may be waiting, but let the other tasks on this thread run first. Only JSON queues
                    // behind large responses, as its own responses do anyway.
                    if reader.is_from_gateway() {
                        Box::pin(take_turn()).await;
                    } else {
                        yield_now().await;
                    }
                }
            }
        }
        // A client that does not read can block this forever, so the stream keeps following the runs meanwhile.
        let mut sending = pin!(send(api.member.raft.header(0), &mut renewed, responses));
        let sent = loop {
            if let Some(next) = next_api.take() {
                api = next;
                next_run.set(frontend.serving_after(api.run));
                renewals.move_to(Arc::clone(&api.member));
            }
            tokio::select! {
                biased;
                sent = &mut sending => break sent,
                next = &mut next_run => next_api = Some(next),
            }
        };
        if sent.is_err() {
            return Ok(());
        }
    }
    end.unwrap_or(Ok(()))
}

/// Returns a redirect error once a renewal has waited for half an election timeout on a member that lacks a quorum. The
/// client abandons its lease unless another member renews the lease soon.
///
/// A stream that `awaits_no_leader` is redirected only if the member keeps its leader, because "no leader" will then
/// never come.
async fn give_up(
    config: &Config,
    lifecycle: &Lifecycle,
    waits_since: Option<Instant>,
    awaits_no_leader: bool,
) -> Option<Error> {
    let election = config.election_timeout;
    let mut deadline = waits_since? + election / 2;
    if awaits_no_leader {
        // Even a member that avoids leadership has given up on a silent leader by then.
        deadline += 3 * election;
    }
    let must_leave = |phase: Phase| match awaits_no_leader {
        true => phase.has(Impairment::CutOff),
        false => phase.lacks_quorum(),
    };
    lifecycle.wait_for(must_leave).await;
    sleep_until(deadline).await;
    must_leave(lifecycle.phase()).then_some(Error::Redirect)
}

/// Waits for one request, then reads any further requests that have already arrived, up to `max_ids` in total. Returns
/// the stream's result if the stream has ended. Cancel safe: a dropped future has consumed no request.
async fn read(
    frontend: &Frontend,
    context: CallContext,
    party: &Party,
    reader: &mut MessageReader,
    ids: &mut Vec<i64>,
    max_ids: usize,
) -> Option<Result<(), Status>> {
    ids.clear();
    while ids.len() < max_ids {
        // Bypass tokio's cooperative budget, so that only the batch size limits this loop. Smaller batches would need
        // more rounds.
        let polled = {
            let mut next = pin!(unconstrained(intake::next(frontend, context, reader)));
            let must_wait = ids.is_empty();
            poll_fn(|cx| match next.as_mut().poll(cx) {
                Poll::Pending if must_wait => Poll::Pending,
                polled => Poll::Ready(polled),
            })
            .await
        };
        let Poll::Ready(next) = polled else {
            reader.pause();
            return None;
        };
        match next {
            Ok(Some(body)) => {
                frontend.record_received(Method::LeaseKeepAlive, body.len());
                frontend.activity.windows.received(party, body.len());
                match decode_streamed(Method::LeaseKeepAlive, body) {
                    Ok(pb::LeaseKeepAliveRequest { id }) => ids.push(id),
                    Err(status) => return Some(Err(status)),
                }
            }
            Ok(None) => return Some(Ok(())),
            Err(status) => {
                frontend.latest().member.metrics.stream_failed("receive", "lease-keepalive");
                return Some(Err(status));
            }
        }
    }
    None
}

/// Sends the responses in `renewed`, and empties it.
async fn send(
    header: pb::ResponseHeader,
    renewed: &mut Vec<Renewed>,
    responses: &mut response_stream::Sender,
) -> Result<(), Disconnected> {
    for Renewed { id, ttl, revision } in renewed.drain(..) {
        let header = Some(pb::ResponseHeader { revision, ..header });
        responses.push(&pb::LeaseKeepAliveResponse { header, id, ttl }).await?;
    }
    responses.flush().await
}

/// Waits until this member has applied all permission revocations that were committed before the stream was opened. A
/// lease must not expire because this member lags or its disk hangs, so the wait is limited to a tenth of the shortest
/// remaining TTL, and to half an election timeout.
async fn catch_up(member: &MemberState, ids: &[i64]) {
    let seconds = ids.iter().filter_map(|id| {
        let lease = member.leases.lessor().time_to_live(*id, member.lifecycle.now(), false)?;
        Some(u64::try_from(lease.remaining.unwrap_or(lease.granted)).unwrap_or(0))
    });
    let shortest = seconds.min().map_or(Duration::MAX, Duration::from_secs);
    let max_wait = (shortest / 10).min(member.config.election_timeout / 2);
    // On timeout, permissions are checked against the local auth store as it is.
    let _ = tokio::time::timeout(max_wait, member.reads.wait_for_linearizable_read()).await;
}

/// Removes the first lease that the caller may not renew from `ids`, along with all later leases. Returns the reason
/// for the rejection.
async fn remove_refused(
    member: &MemberState,
    credentials: &Credentials,
    ids: &mut Vec<i64>,
) -> Option<Error> {
    if ids.is_empty() || !member.auth.is_enabled() {
        return None;
    }
    let mut refused = first_refused(&member.authorizer, credentials, ids)?;
    if member.raft.is_leader() {
        // The permission may have been granted through another member, in an entry that this member has not applied
        // yet. A deposed leader refuses at once, like any follower, so that its client can log in and renew elsewhere.
        let caught_up = tokio::select! {
            biased;
            caught_up = member.reads.wait_for_linearizable_read() => caught_up,
            () = member.raft.wait_for_leader_other_than(member.raft.leader()) => Ok(()),
        };
        refused = match caught_up {
            Ok(()) => first_refused(&member.authorizer, credentials, ids)?,
            Err(error) => (refused.0, error),
        };
    }
    ids.truncate(refused.0);
    Some(refused.1)
}

/// Returns the index of the first lease that the caller may not renew, and the reason. To renew a lease, the caller
/// must be authenticated and must have write permission for all keys of the lease.
fn first_refused(
    authorizer: &Authorizer,
    credentials: &Credentials,
    ids: &[i64],
) -> Option<(usize, Error)> {
    let caller = match authorizer.caller(credentials) {
        Ok(caller) => caller,
        Err(error) => return Some((0, error)),
    };
    let authorize = |action| authorizer.authorize_caller(&caller, action);
    let refused = |(index, id): (usize, &i64)| {
        let allowed =
            authorize(Action::Authenticated).and_then(|()| authorize(Action::WriteLease(*id)));
        allowed.err().map(|error| (index, error))
    };
    ids.iter().enumerate().find_map(refused)
}
