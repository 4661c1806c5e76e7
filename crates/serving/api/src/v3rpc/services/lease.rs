//! `etcdserverpb.Lease`, except for renewals.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::quota;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::ApplyResponse;
use etched_authentication::{Auth, Credentials};
use etched_member::auth::callers::Authorizer;
use etched_member::cluster::leader::{self, rights};
use etched_member::leases::table::Leases;
use etched_member::lifecycle::Lifecycle;
use etched_member::raft::interface::handle::RaftHandle;
use etched_member::state::clock;
use etched_member::state::reads::Reads;
use etched_permissions::{Action, Caller, LeaseKeys};
use etched_proto::etcdserverpb as pb;
use prost::Message;
use tonic::Status;

use crate::activity::Party;
use crate::state::{Api, Frontend, limits};
use crate::v3rpc::read_pool::on_read_pool;
use crate::v3rpc::responses::buffered_response::{self, Reservation};
use crate::v3rpc::responses::estimate::{DELETE_COST, KEY_BYTES};
use crate::v3rpc::responses::reply::{mismatch, respond};
use etched_net::grpc::Framed;
use etched_net::origin::CallContext;

/// A list with more leases than this is sorted and encoded on the read pool. A shorter list also uses the read pool if
/// the keys of its leases need permission checks.
const INLINE_LEASES_MAX: usize = 1000;
/// Bytes of memory for each lease of a list.
const LISTED_BYTES: usize = 16;

/// Who asks for a lease.
#[derive(Clone)]
pub(crate) struct Grantee {
    pub(crate) party: Arc<Party>,
    /// The number of earlier grants on the same connection.
    pub(crate) asked_before: u32,
}

pub(crate) async fn grant(
    frontend: Arc<Frontend>,
    api: Arc<Api>,
    context: CallContext,
    mut request: pb::LeaseGrantRequest,
    mut body: Bytes,
    credentials: Credentials,
    Grantee { party, asked_before }: Grantee,
) -> Result<Framed, Status> {
    api.member.space.check_quota(quota::LEASE_COST)?;
    let api = frontend.authorize_proposal(api, &credentials, Action::Authenticated).await?;
    limits::check_leases(&api.member, asked_before)?;
    if request.id == etched_lease::NO_LEASE {
        request.id = unused_id(&api.member.leases, &api.member.raft);
        body = request.encode_to_vec().into();
    }
    let outcome =
        api.writes.execute(context, &credentials, RequestKind::LeaseGrant, &body, 0).await?;
    let ApplyResponse::LeaseGranted { id, ttl } = outcome.result? else { return Err(mismatch()) };
    api.activity.renewers.add(&party, false, clock::now(), [(id, ttl)]);
    let header = Some(api.member.raft.header(outcome.revision));
    respond(&pb::LeaseGrantResponse { header, id, ttl, error: String::new() })
}

/// Returns an unused lease ID. A generated ID may already be in use, because clients can choose their own IDs.
fn unused_id(leases: &Leases, raft: &RaftHandle) -> i64 {
    loop {
        let id = raft.next_lease_id();
        if !leases.lessor().exists(id) {
            return id;
        }
    }
}

pub(crate) async fn revoke(
    frontend: Arc<Frontend>,
    api: Arc<Api>,
    context: CallContext,
    request: pb::LeaseRevokeRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let api = frontend.authorize_proposal(api, &credentials, Action::Authenticated).await?;
    let _guard = api.member.space.admit_revocation(request.id).await?;
    let work = api.member.leases.lessor().key_count(request.id) * DELETE_COST;
    let outcome =
        api.writes.execute(context, &credentials, RequestKind::LeaseRevoke, &body, work).await?;
    outcome.result?;
    respond(&pb::LeaseRevokeResponse { header: Some(api.member.raft.header(outcome.revision)) })
}

pub(crate) async fn time_to_live(
    api: Arc<Api>,
    context: CallContext,
    request: pb::LeaseTimeToLiveRequest,
    credentials: Credentials,
) -> Result<Framed, Status> {
    api.member.authorizer.authorize(&credentials, Action::Authenticated)?;
    if request.keys {
        api.member.authorizer.authorize(&credentials, Action::ReadLease(request.id))?;
    }
    let pool = &api.memory.write_responses;
    let bytes = keys_bytes(&api.member.leases, &request);
    let reserved = Reservation::acquire(&api, context.caller, pool, bytes).await;
    let local = match api.member.raft.is_leader() {
        true => {
            local_time_to_live(
                &api.member.reads,
                &api.member.leases,
                &api.member.lifecycle,
                &request,
            )
            .await
        }
        false => Err(Error::LeaderChanged),
    };
    let is_forwarded = matches!(local, Err(Error::LeaderChanged));
    let found = match is_forwarded {
        true => Box::pin(leader::time_to_live(&api.member, request.id, request.keys)).await?,
        false => local?,
    };
    let none = || pb::LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
    let mut response = found.unwrap_or_else(none);
    // Since the first check, the lease may have gained keys and the caller may have lost permissions.
    let check =
        || authorize_response(&api.member.authorizer, &api.member.auth, &credentials, &response);
    let needs_rights =
        !response.keys.is_empty() || api.member.authorizer.may_lose_authentication(&credentials);
    if is_forwarded && needs_rights {
        // The leader did not check permissions, and this member may not yet have applied an entry that revokes a
        // permission.
        let catch_up = api.member.reads.wait_for_linearizable_read();
        Box::pin(rights::check_current(&api.member, &credentials, catch_up, check)).await?;
    } else {
        check()?;
    }
    response.header = Some(api.member.raft.header(api.member.reader.current_revision()));
    buffered_response::send(api, context, reserved, response).await
}

/// The keys of a lease, as listed in a response.
struct ResponseKeys<'a>(&'a [Bytes]);

impl LeaseKeys for ResponseKeys<'_> {
    fn try_for_each_key(
        &self,
        _: i64,
        check: &mut dyn FnMut(&[u8]) -> Result<(), etched_permissions::Error>,
    ) -> Result<(), etched_permissions::Error> {
        self.0.iter().try_for_each(|key| check(key))
    }
}

/// Checks that the caller may see the keys in `response`.
fn authorize_response(
    authorizer: &Authorizer,
    auth: &Auth,
    credentials: &Credentials,
    response: &pb::LeaseTimeToLiveResponse,
) -> Result<(), Error> {
    let caller = authorizer.caller(credentials)?;
    for action in [Action::Authenticated, Action::ReadLease(response.id)] {
        auth.authorize(&caller, action, &ResponseKeys(&response.keys))?;
    }
    Ok(())
}

/// Estimates the size of the keys in the response.
fn keys_bytes(leases: &Leases, request: &pb::LeaseTimeToLiveRequest) -> usize {
    if !request.keys {
        return 0;
    }
    let lessor = leases.lessor();
    let mean = lessor.attached_bytes().checked_div(lessor.attached_count()).unwrap_or_default();
    lessor.key_count(request.id) * (mean + KEY_BYTES)
}

/// Looks up the lease in the local lessor, on the leader. Returns None if the lease does not exist.
async fn local_time_to_live(
    reads: &Reads,
    leases: &Leases,
    lifecycle: &Lifecycle,
    request: &pb::LeaseTimeToLiveRequest,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Error> {
    reads.wait_for_linearizable_read().await?;
    let found = leases.lessor().time_to_live(request.id, lifecycle.now(), request.keys);
    let Some(lease) = found else { return Ok(None) };
    Ok(Some(pb::LeaseTimeToLiveResponse {
        header: None,
        id: request.id,
        // The remaining time is unknown if this member has just lost or gained leadership.
        ttl: lease.remaining.ok_or(Error::LeaderChanged)?,
        granted_ttl: lease.granted,
        keys: lease.keys,
    }))
}

pub(crate) async fn leases(
    api: Arc<Api>,
    context: CallContext,
    _: pb::LeaseLeasesRequest,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let begin = || match api.member.auth.is_enabled() {
        true => ListAuthorizer::begin(&api.member.authorizer, &credentials),
        false => Ok(None),
    };
    let catch_up = api.member.authorizer.catch_up_if_quorum();
    let check = rights::check_current(&api.member, &credentials, catch_up, begin).await?;
    let count = api.member.leases.lessor().lease_count();
    let reserved =
        Reservation::acquire(&api, context.caller, &api.memory.reads, count * LISTED_BYTES).await;
    let listing = api.member.leases.lessor().listing();
    let header = Some(api.member.raft.header(api.member.reader.current_revision()));
    let is_short = check.is_none() && listing.count() <= INLINE_LEASES_MAX;
    let task_api = Arc::clone(&api);
    let response = move || {
        let ids = listing.ids();
        check.map_or(Ok(()), |check| check.authorize_all(&task_api.member.authorizer, &ids))?;
        let leases = ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
        Ok(pb::LeaseLeasesResponse { header, leases })
    };
    let response =
        if is_short { response() } else { on_read_pool(context.caller, response).await }?;
    buffered_response::send(api, context, reserved, response).await
}

/// Checks the permission to list leases. A user other than root must be able to read all keys of each lease. There may
/// be many keys, so this does not run on the network thread.
struct ListAuthorizer {
    caller: Caller,
    /// The revision of the auth store before the check.
    revision: u64,
}

impl ListAuthorizer {
    /// Starts the check. Returns `None` if the caller has admin rights, so that no keys need to be checked.
    fn begin(authorizer: &Authorizer, credentials: &Credentials) -> Result<Option<Self>, Error> {
        let revision =
            authorizer.authorize_at_store_revision(credentials, Action::Authenticated)?;
        if authorizer.authorize(credentials, Action::Admin).is_ok() {
            return Ok(None);
        }
        Ok(Some(Self { caller: authorizer.caller(credentials)?, revision }))
    }

    fn authorize_all(&self, authorizer: &Authorizer, leases: &[i64]) -> Result<(), Error> {
        for lease in leases {
            authorizer.authorize_caller(&self.caller, Action::ReadLease(*lease))?;
        }
        authorizer.check_auth_revision(self.revision)
    }
}
