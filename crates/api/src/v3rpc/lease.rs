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
use etched_proto::etcdserverpb as pb;
use prost::Message;
use tonic::Status;

use super::blocking::on_read_pool;
use super::estimate::{DELETE_COST, KEY_BYTES};
use super::reply::{mismatch, reply};
use super::whole_answer::{self, Reserved};
use crate::state::Api;
use etched_net::grpc::Framed;

/// A longer list of leases is sorted and encoded on the read pool. So is a list whose keys have to be checked.
const INLINE_LEASES_MAX: usize = 1000;
/// Bytes of memory for each lease of a list.
const LISTED_BYTES: usize = 16;

pub(super) async fn grant(
    shared: Arc<Api>,
    mut request: pb::LeaseGrantRequest,
    mut body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    shared.admit(quota::LEASE_COST)?;
    shared.require_current(&credentials, Action::SignedIn).await?;
    if request.id == etched_lease::NO_LEASE {
        request.id = free_id(&shared);
        body = request.encode_to_vec().into();
    }
    let outcome = shared.writes.propose(&credentials, Field::LeaseGrant, &body, 0).await?;
    let Answer::LeaseGranted { id, ttl } = shared.answer(outcome.result)? else {
        return mismatch();
    };
    let header = Some(shared.header(outcome.revision));
    reply(&pb::LeaseGrantResponse { header, id, ttl, error: String::new() })
}

/// An id that no lease has. A client may have chosen the next one for its own lease.
fn free_id(shared: &Api) -> i64 {
    loop {
        let id = shared.next_lease_id();
        if !shared.lessor().exists(id) {
            return id;
        }
    }
}

pub(super) async fn revoke(
    shared: Arc<Api>,
    request: pb::LeaseRevokeRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    shared.require_current(&credentials, Action::SignedIn).await?;
    let _turn = shared.admit_revocation(request.id).await?;
    let work = shared.lessor().key_count(request.id) * DELETE_COST;
    let outcome = shared.writes.propose(&credentials, Field::LeaseRevoke, &body, work).await?;
    shared.answer(outcome.result)?;
    reply(&pb::LeaseRevokeResponse { header: Some(shared.header(outcome.revision)) })
}

pub(super) async fn time_to_live(
    shared: Arc<Api>,
    request: pb::LeaseTimeToLiveRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    if request.keys {
        shared.require(&credentials, Action::ReadLease(request.id))?;
    }
    let (pool, bytes) = (&shared.memory.write_answers, keys_bytes(&shared, &request));
    let reserved = Reserved::of(&shared, pool, bytes).await;
    let here = match shared.is_leader() {
        true => time_here(&shared, &request).await,
        false => Err(Error::LeaderChanged),
    };
    let found = match here {
        Err(Error::LeaderChanged) => {
            Box::pin(time_at_leader(&shared, &request, &credentials)).await?
        }
        found => found?,
    };
    let none = || pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
    let mut response = found.unwrap_or_else(none);
    response.header = Some(shared.header(shared.reader.current_revision()));
    // The lease may have got more keys since the first check, and the caller may have lost rights.
    let (caller, keys) = (shared.caller(&credentials)?, ResponseKeys(&response.keys));
    for asked in [Action::SignedIn, Action::ReadLease(request.id)] {
        shared.auth.authorize(&caller, asked, &keys)?;
    }
    whole_answer::send(shared, reserved, response).await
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
    shared: &Api,
    request: &pb::LeaseTimeToLiveRequest,
    credentials: &Credentials,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Error> {
    let found = leader::time_to_live(shared, request.id, request.keys).await?;
    if found.as_ref().is_some_and(|lease| !lease.keys.is_empty())
        || shared.may_be_signed_out(credentials)
    {
        shared.wait_for_linearizable_read().await?;
    }
    Ok(found)
}

/// About the bytes of the keys in the answer.
fn keys_bytes(shared: &Api, request: &pb::LeaseTimeToLiveRequest) -> usize {
    if !request.keys {
        return 0;
    }
    let lessor = shared.lessor();
    let mean = lessor.attached_bytes().checked_div(lessor.attached_count()).unwrap_or_default();
    lessor.key_count(request.id) * (mean + KEY_BYTES)
}

/// The lease as the lessor of this leader has it. None if there is no such lease.
async fn time_here(
    shared: &Api,
    request: &pb::LeaseTimeToLiveRequest,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Error> {
    shared.wait_for_linearizable_read().await?;
    let found = shared.lessor().time_to_live(request.id, shared.now(), request.keys);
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
    shared: Arc<Api>,
    _: pb::LeaseLeasesRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    shared.catch_up_if_quorum().await?;
    let count = shared.lessor().lease_count();
    let reserved = Reserved::of(&shared, &shared.memory.reads, count * LISTED_BYTES).await;
    let listing = shared.lessor().listing();
    let header = Some(shared.header(shared.reader.current_revision()));
    let check = match shared.auth.is_enabled() {
        true => Checking::begin(&shared, &credentials)?,
        false => None,
    };
    let is_short = check.is_none() && listing.count() <= INLINE_LEASES_MAX;
    let checking = Arc::clone(&shared);
    let answer = move || {
        let ids = listing.ids();
        check.map_or(Ok(()), |check| check.every(&checking, &ids))?;
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
        Ok(pb::LeaseLeasesResponse { header, leases })
    };
    let answer = if is_short { answer() } else { on_read_pool(answer).await }?;
    whole_answer::send(shared, reserved, answer).await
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
    fn begin(shared: &Api, credentials: &Credentials) -> Result<Option<Self>, Error> {
        let revision = shared.require_of_store(credentials, Action::SignedIn)?;
        if shared.require(credentials, Action::Admin).is_ok() {
            return Ok(None);
        }
        Ok(Some(Self { caller: shared.caller(credentials)?, revision }))
    }

    fn every(&self, shared: &Api, leases: &[i64]) -> Result<(), Error> {
        for lease in leases {
            shared.auth.authorize(&self.caller, Action::ReadLease(*lease), &**shared)?;
        }
        shared.still_allowed(self.revision)
    }
}
