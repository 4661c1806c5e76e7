//! Checks a user's permission when a watch is created, and again whenever users or roles change.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::{AuthRequest, Request};
use etched_apply::response::AuthResponse;
use etched_apply::users::Users;
use etched_authentication::{Auth, Credentials};
use etched_permissions::{Action, Caller, LeaseKeys};
use etched_proto::etcdserverpb::{AuthUserGetRequest, AuthUserListRequest, WatchCreateRequest};
use etched_watch::{Access, Hub, PermissionCheck, Stream, WatchCreateError};
use rustc_hash::FxHashSet;

use crate::auth::callers::Authorizer;
use crate::watch::wakes::StreamWakers;

/// Formats the reason for rejecting or canceling a watch. It uses the format of a Go gRPC status, because etcd's
/// clients parse it.
pub fn watch_refusal(error: Error) -> String {
    let (code, text) = error.status();
    format!("rpc error: code = {code:?} desc = {text}")
}

impl Authorizer {
    /// Creates a watch that receives only events that its user may read. The token is checked only at creation. As in
    /// etcd, an invalid start revision is rejected first. For `seen_revision`, see [`Stream::create_after`].
    ///
    /// # Errors
    /// The outer error means that permission is denied, or that the member is restarting, and no response is queued on
    /// the stream. For the inner error, a response is queued.
    pub fn create_watch(
        &self,
        stream: &Stream,
        credentials: &Credentials,
        seen_revision: i64,
        create: &WatchCreateRequest,
    ) -> Result<Result<i64, WatchCreateError>, Error> {
        if create.start_revision < 0 {
            return Ok(stream.create_after(seen_revision, create));
        }
        let caller = self.caller(credentials)?;
        let user = match caller.username.as_str() {
            // Record the certificate's user even while authentication is disabled, because it may be enabled later.
            "" => credentials.certificate_user().unwrap_or_default(),
            user => user,
        };
        stream.create_for(user, seen_revision, create, || {
            // The next run may already have checked the hub's watches against newer users.
            if self.lifecycle.is_restarting() {
                return Err(Error::Stopped);
            }
            self.authorize_caller(&caller, Action::Watch(create))
        })
    }
}

/// If `request` deletes a role, returns the users who have that role. Called before the request is applied.
pub(crate) fn holders_of_deleted_role(users: &Users, request: &Request) -> FxHashSet<String> {
    if let Request::Auth(request) = request
        && let AuthRequest::AuthRoleDelete(deleted) = &**request
    {
        let all = names(users, &AuthRequest::AuthUserList(AuthUserListRequest::default()));
        return all.into_iter().filter(|user| has_role(users, user, &deleted.role)).collect();
    }
    FxHashSet::default()
}

fn has_role(users: &Users, user: &str, role: &str) -> bool {
    let request = AuthRequest::AuthUserGet(AuthUserGetRequest { name: user.to_owned() });
    names(users, &request).iter().any(|name| name == role)
}

fn names(users: &Users, request: &AuthRequest) -> Vec<String> {
    if let Ok(AuthResponse::Names(names)) = users.read(request) { names } else { Vec::new() }
}

/// Rechecks the watches of the users who may have lost a permission. Called after `change` to users or roles is
/// applied, and before any later entry. `former_holders` comes from [`holders_of_deleted_role`].
///
/// Editing a role requires a revocation followed by a grant. A watch therefore stays open until it would deliver an
/// event that its user may not read.
pub(crate) fn end_forbidden_watches(
    auth: &Auth,
    hub: &Hub,
    stream_wakers: &StreamWakers,
    change: &AuthRequest,
    former_holders: &FxHashSet<String>,
) {
    if !auth.is_enabled() {
        return;
    }
    let users = auth.users();
    let is_affected: Box<dyn FnMut(&str) -> bool> = match change {
        AuthRequest::AuthEnable(_) => Box::new(|_| true),
        AuthRequest::AuthUserDelete(request) => Box::new(|user| user == request.name),
        AuthRequest::AuthUserRevokeRole(request) => Box::new(|user| user == request.name),
        AuthRequest::AuthRoleDelete(_) => Box::new(|user| former_holders.contains(user)),
        AuthRequest::AuthRoleRevokePermission(request) => {
            Box::new(|user| has_role(users, user, &request.role))
        }
        // A grant replaces an older permission for the same keys.
        AuthRequest::AuthRoleGrantPermission(request) => {
            Box::new(|user| has_role(users, user, &request.name))
        }
        _ => return,
    };
    let wakes = hub.recheck_permissions_of(is_affected, |user, key, range_end| {
        let is_deleted =
            matches!(change, AuthRequest::AuthUserDelete(deleted) if deleted.name == user);
        access(users, user, is_deleted, key, range_end)
    });
    stream_wakers.wake(wakes);
}

/// Decides what happens to a watch of `user` while authentication is enabled.
pub(super) fn access(
    users: &Arc<Users>,
    user: &str,
    is_deleted: bool,
    key: Bytes,
    range_end: Bytes,
) -> Access {
    if user.is_empty() {
        // Close the stream instead of canceling the watch. The client may have a password, with which it
        // authenticates when it reopens a closed stream, but it would abandon a canceled watch.
        return Access::Closed;
    }
    // No token is involved, so use the maximum revision to pass the check for a stale auth revision.
    let caller = Caller { username: user.to_owned(), revision: u64::MAX };
    let users = Arc::clone(users);
    let refusal = move |key, range_end| {
        let watch = WatchCreateRequest { key, range_end, ..Default::default() };
        users.authorize(&caller, Action::Watch(&watch), &NoLeases).err().map(watch_refusal)
    };
    match refusal(key, range_end) {
        None => Access::Full,
        // A user created later with the same name may be a different person.
        Some(reason) if is_deleted => Access::Canceled(reason),
        Some(_) => Access::Guarded(PermissionCheck(Box::new(move |key| {
            refusal(Bytes::copy_from_slice(key), Bytes::new())
        }))),
    }
}

/// A stub without leases. The permission to watch does not depend on any lease.
struct NoLeases;

impl LeaseKeys for NoLeases {
    fn try_for_each_key(
        &self,
        _: i64,
        _: &mut dyn FnMut(&[u8]) -> Result<(), etched_permissions::Error>,
    ) -> Result<(), etched_permissions::Error> {
        Ok(())
    }
}
