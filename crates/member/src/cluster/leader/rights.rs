//! `POST /auth/rights`: a lagging member asks the leader whether a user's permissions have changed. This module
//! implements both the client and the server.
//!
//! The member sends a digest of the user's password hash, roles and permissions. The leader waits for a read index and
//! compares the digest with its own. If they match, the missing entries revoke nothing from this user, so the member
//! can authorize the request without them. Otherwise the member must catch up. It must also catch up if the leader runs
//! etcd, which does not serve this path.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::AuthRequest;
use etched_apply::response::AuthResponse;
use etched_apply::users::Users;
use etched_authentication::{Auth, Credentials};
use etched_proto::{authpb, etcdserverpb as pb};
use http::StatusCode;
use prost::Message;
use tokio::time::{Instant, sleep};

use super::{LeaderResponse, PROTOBUF, forward_to_leader};
use crate::peers::links::client::PeerRequest;
use crate::state::blocking::{self, IfRefused};
use crate::state::member::MemberState;

/// The path at the leader's peer URLs. Its response is `true` or `false`.
pub const PATH: &str = "/auth/rights";

/// How long a call waits for the local member to catch up before querying the leader. The delay keeps healthy members
/// from sending such queries.
const ASK_AFTER: Duration = Duration::from_millis(250);

/// The body of a request.
#[derive(Clone, PartialEq, Message)]
pub struct RightsRequest {
    /// Empty for a caller without a valid token or certificate.
    #[prost(string, tag = "1")]
    user: String,
    /// The SHA-256 digest of this user's encoded [`Rights`], according to the sender's auth store.
    #[prost(bytes = "vec", tag = "2")]
    digest: Vec<u8>,
}

/// All replicated state that the authorization of one user depends on.
#[derive(Clone, PartialEq, Message)]
struct Rights {
    #[prost(bool, tag = "1")]
    is_auth_enabled: bool,
    /// A new password invalidates the user's simple tokens.
    #[prost(bytes = "bytes", tag = "2")]
    password_hash: Bytes,
    #[prost(message, repeated, tag = "3")]
    roles: Vec<authpb::Role>,
}

/// Identifies a state of the auth store. The revision alone is not enough, because AuthEnable does not increment it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct AuthVersion {
    is_enabled: bool,
    revision: u64,
}

impl AuthVersion {
    fn of(users: &Users) -> Self {
        Self { is_enabled: users.is_enabled(), revision: users.revision() }
    }
}

/// Runs `check` once the local copy of the caller's permissions is known to be current: either after `catch_up`
/// completes, or as soon as the leader confirms the permissions.
///
/// # Errors
/// Any error from `catch_up` or `check`.
pub async fn check_current<T>(
    member: &MemberState,
    credentials: &Credentials,
    catch_up: impl Future<Output = Result<(), Error>>,
    check: impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    // Boxed, because few calls get here.
    let confirmed = async { Box::pin(check_when_confirmed(member, credentials, &check)).await };
    tokio::select! {
        biased;
        caught_up = catch_up => caught_up.and_then(|()| check()),
        result = confirmed => result,
    }
}

/// Runs `check` once the leader confirms the caller's permissions. Sends one request per version of the local auth
/// store.
async fn check_when_confirmed<T>(
    member: &MemberState,
    credentials: &Credentials,
    check: &impl Fn() -> Result<T, Error>,
) -> Result<T, Error> {
    let user = || member.authorizer.caller(credentials).unwrap_or_default().username;
    let mut last_version = None;
    loop {
        sleep(ASK_AFTER).await;
        let version = AuthVersion::of(member.auth.users());
        if member.raft.is_leader() || last_version.replace(version) == Some(version) {
            continue;
        }
        let name = user();
        if ask_leader(member, name.clone()).await {
            let result = check();
            // Apply runs concurrently. The confirmation is valid only for the auth state and the user in the request.
            if version == AuthVersion::of(member.auth.users()) && name == user() {
                return result;
            }
        }
    }
}

/// Asks the leader whether its permissions for `user` match the local ones.
async fn ask_leader(member: &MemberState, user: String) -> bool {
    let Some(digest) = local_digest(&member.auth, user.clone()).await else { return false };
    let mut request = PeerRequest::post(PATH, RightsRequest { user, digest }.encode_to_vec());
    request.content_type = Some(PROTOBUF);
    request.idempotent = true;
    let deadline = Instant::now() + member.config.request_timeout();
    let confirmed =
        forward_to_leader(member, &request, deadline, |response| match response.status {
            StatusCode::OK => LeaderResponse::Done(Ok(response.body == "true")),
            StatusCode::REQUEST_TIMEOUT => LeaderResponse::Retry,
            _ => LeaderResponse::Done(Ok(false)),
        });
    confirmed.await == Ok(true)
}

/// Returns whether the local permissions of the user in `request` match the sender's digest. The caller must wait for a
/// read index first.
pub async fn are_equal(auth: &Auth, request: RightsRequest) -> bool {
    local_digest(auth, request.user).await == Some(request.digest)
}

/// Hashes the permissions of `user`. Returns `None` if the auth store changed during the read. Runs on a blocking
/// thread, because a user may have many permissions.
async fn local_digest(auth: &Auth, user: String) -> Option<Vec<u8>> {
    let users = Arc::clone(auth.users());
    let work = move || {
        let version = AuthVersion::of(&users);
        let encoded = rights_of(&users, user).encode_to_vec();
        (version == AuthVersion::of(&users)).then(|| digest(&SHA256, &encoded).as_ref().to_vec())
    };
    blocking::run(IfRefused::RunHere, work).await.flatten()
}

/// Collects the permissions of `user`. A user or role that does not exist has no permissions.
fn rights_of(users: &Users, user: String) -> Rights {
    let password_hash = users.password(&user).ok().and_then(|password| password.hash);
    let names = match users.read(&AuthRequest::AuthUserGet(pb::AuthUserGetRequest { name: user })) {
        Ok(AuthResponse::Names(names)) => names,
        _ => Vec::new(),
    };
    let role = |name: String| {
        let request = AuthRequest::AuthRoleGet(pb::AuthRoleGetRequest { role: name.clone() });
        let key_permission = match users.read(&request) {
            Ok(AuthResponse::Permissions(permissions)) => permissions,
            _ => Vec::new(),
        };
        authpb::Role { name: name.into(), key_permission }
    };
    Rights {
        is_auth_enabled: users.is_enabled(),
        password_hash: password_hash.unwrap_or_default(),
        roles: names.into_iter().map(role).collect(),
    }
}
