//! `etcdserverpb.Lease`, except for renewals.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::answer::Answer;
use etched_apply::error::Error;
use etched_apply::quota;
use etched_apply::raft_request::Field;
use etched_auth_store::{Action, Caller, LeaseKeys};
use etched_authentication::Credentials;
use etched_member::cluster::leader;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb as pb;
use prost::Message;
use tonic::Status;

use super::blocking::on_read_pool;
use super::estimate::{DELETE_COST, KEY_BYTES};
use super::reply::{mismatch, reply};
use super::whole_answer::{self, Reserved};
use crate::state::Api;
use etched_net::grpc::Framed;
use etched_net::origin::Origin;

/// A longer list of leases is sorted and encoded on the read pool. So is a list whose keys have to be checked.
const INLINE_LEASES_MAX: usize = 1000;
/// Bytes of memory for each lease of a list.
const LISTED_BYTES: usize = 16;

pub(super) async fn grant(
    api: Arc<Api>,
    origin: Origin,
    mut request: pb::LeaseGrantRequest,
    mut body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    api.member.admit(quota::LEASE_COST)?;
    api.member.require_current(&credentials, Action::SignedIn).await?;
    if request.id == etched_lease::NO_LEASE {
        request.id = free_id(&api.member);
        body = request.encode_to_vec().into();
    }
    let outcome = api.writes.propose(origin, &credentials, Field::LeaseGrant, &body, 0).await?;
    let Answer::LeaseGranted { id, ttl } = outcome.result? else { return Err(mismatch()) };
    let header = Some(api.member.header(outcome.revision));
    reply(&pb::LeaseGrantResponse { header, id, ttl, error: String::new() })
}

/// An id that no lease has. A client may have chosen the next one for its own lease.
fn free_id(member: &MemberState) -> i64 {
    loop {
        let id = member.raft.next_lease_id();
        if !member.lessor().exists(id) {
            return id;
        }
    }
}

pub(super) async fn revoke(
    api: Arc<Api>,
    origin: Origin,
    request: pb::LeaseRevokeRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    api.member.require_current(&credentials, Action::SignedIn).await?;
    let _turn = api.member.admit_revocation(request.id).await?;
    let work = api.member.lessor().key_count(request.id) * DELETE_COST;
    let outcome = api.writes.propose(origin, &credentials, Field::LeaseRevoke, &body, work).await?;
    outcome.result?;
    reply(&pb::LeaseRevokeResponse { header: Some(api.member.header(outcome.revision)) })
}

pub(super) async fn time_to_live(
    api: Arc<Api>,
    origin: Origin,
    request: pb::LeaseTimeToLiveRequest,
    credentials: Credentials,
) -> Result<Framed, Status> {
    api.member.require(&credentials, Action::SignedIn)?;
    if request.keys {
        api.member.require(&credentials, Action::ReadLease(request.id))?;
    }
    let (pool, bytes) = (&api.memory.write_answers, keys_bytes(&api.member, &request));
    let reserved = Reserved::of(&api, origin.caller, pool, bytes).await;
    let here = match api.member.is_leader() {
        true => time_here(&api.member, &request).await,
        false => Err(Error::LeaderChanged),
    };
    let found = match here {
        Err(Error::LeaderChanged) => {
            Box::pin(time_at_leader(&api.member, &request, &credentials)).await?
        }
        found => found?,
    };
    let none = || pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
    let mut response = found.unwrap_or_else(none);
    response.header = Some(api.member.header(api.member.reader.current_revision()));
    // The lease may have got more keys since the first check, and the caller may have lost rights.
    let (caller, keys) = (api.member.caller(&credentials)?, ResponseKeys(&response.keys));
    for asked in [Action::SignedIn, Action::ReadLease(request.id)] {
        api.member.auth.authorize(&caller, asked, &keys)?;
    }
    whole_answer::send(api, origin, reserved, response).await
}

/// The keys of a lease as a response names them.
struct ResponseKeys<'a>(&'a [Bytes]);

impl LeaseKeys for ResponseKeys<'_> {
    fn each_key(
        &self,
        _: i64,
        check: &mut dyn FnMut(&[u8]) -> Result<(), etched_auth_store::Error>,
    ) -> Result<(), etched_auth_store::Error> {
        self.0.iter().try_for_each(|key| check(key))
    }
}

/// Asks the leader, which checks no permission. So this member then catches up with the users that the leader had.
async fn time_at_leader(
    member: &MemberState,
    request: &pb::LeaseTimeToLiveRequest,
    credentials: &Credentials,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Error> {
    let found = leader::time_to_live(member, request.id, request.keys).await?;
    if found.as_ref().is_some_and(|lease| !lease.keys.is_empty())
        || member.may_be_signed_out(credentials)
    {
        member.wait_for_linearizable_read().await?;
    }
    Ok(found)
}

/// About the bytes of the keys in the response.
fn keys_bytes(member: &MemberState, request: &pb::LeaseTimeToLiveRequest) -> usize {
    if !request.keys {
        return 0;
    }
    let lessor = member.lessor();
    let mean = lessor.attached_bytes().checked_div(lessor.attached_count()).unwrap_or_default();
    lessor.key_count(request.id) * (mean + KEY_BYTES)
}

/// The lease as the lessor of this leader has it. None if there is no such lease.
async fn time_here(
    member: &MemberState,
    request: &pb::LeaseTimeToLiveRequest,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Error> {
    member.wait_for_linearizable_read().await?;
    let found = member.lessor().time_to_live(request.id, member.now(), request.keys);
    let Some(lease) = found else { return Ok(None) };
    Ok(Some(pb::LeaseTimeToLiveResponse {
        header: None,
        id: request.id,
        // This member has lost the leadership, or has only just got it, and does not know the remaining time.
        ttl: lease.remaining.ok_or(Error::LeaderChanged)?,
        granted_ttl: lease.granted,
        keys: lease.keys,
    }))
}

pub(super) async fn leases(
    api: Arc<Api>,
    origin: Origin,
    _: pb::LeaseLeasesRequest,
    credentials: Credentials,
) -> Result<Framed, Status> {
    api.member.catch_up_if_quorum().await?;
    let count = api.member.lessor().lease_count();
    let reserved = Reserved::of(&api, origin.caller, &api.memory.reads, count * LISTED_BYTES).await;
    let listing = api.member.lessor().listing();
    let header = Some(api.member.header(api.member.reader.current_revision()));
    let check = match api.member.auth.is_enabled() {
        true => Checking::begin(&api.member, &credentials)?,
        false => None,
    };
    let is_short = check.is_none() && listing.count() <= INLINE_LEASES_MAX;
    let checking = Arc::clone(&api);
    let answer = move || {
        let ids = listing.ids();
        check.map_or(Ok(()), |check| check.every(&checking.member, &ids))?;
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
        Ok(pb::LeaseLeasesResponse { header, leases })
    };
    let answer = if is_short { answer() } else { on_read_pool(origin.caller, answer).await }?;
    whole_answer::send(api, origin, reserved, answer).await
}

/// Checks the permission to list leases. A user other than root must be able to read all keys of each lease. There may
/// be many keys, so this does not run on the network thread.
struct Checking {
    caller: Caller,
    /// The revision of the auth store before the check.
    revision: u64,
}

impl Checking {
    /// None if there is nothing to check.
    fn begin(member: &MemberState, credentials: &Credentials) -> Result<Option<Self>, Error> {
        let revision = member.require_of_store(credentials, Action::SignedIn)?;
        if member.require(credentials, Action::Admin).is_ok() {
            return Ok(None);
        }
        Ok(Some(Self { caller: member.caller(credentials)?, revision }))
    }

    fn every(&self, member: &MemberState, leases: &[i64]) -> Result<(), Error> {
        for lease in leases {
            member.auth.authorize(&self.caller, Action::ReadLease(*lease), member)?;
        }
        member.still_allowed(self.revision)
    }
}
