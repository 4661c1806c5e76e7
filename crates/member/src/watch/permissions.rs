//! Checks a user's permission when a watch is created, and again whenever users or roles change.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::AuthRequest;
use etched_apply::users::Users;
use etched_auth_store::{Action, Caller, LeaseKeys};
use etched_authentication::{Auth, Credentials};
use etched_proto::etcdserverpb::WatchCreateRequest;
use etched_watch::{Access, Hub, PermissionCheck, Stream, WatchCreateError};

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

/// Rechecks the permissions of all watches. Called after `change` to users or roles is applied, and before any
/// later entry.
///
/// Editing a role requires a revocation followed by a grant. A watch therefore stays open until it would deliver an
/// event that its user may not read.
pub(crate) fn end_forbidden_watches(
    auth: &Auth,
    hub: &Hub,
    stream_wakers: &StreamWakers,
    change: &AuthRequest,
) {
    let may_forbid = matches!(
        change,
        AuthRequest::AuthEnable(_)
                | AuthRequest::AuthUserDelete(_)
                | AuthRequest::AuthUserRevokeRole(_)
                | AuthRequest::AuthRoleDelete(_)
                | AuthRequest::AuthRoleRevokePermission(_)
                // A grant replaces an older permission for the same keys.
                | AuthRequest::AuthRoleGrantPermission(_)
    );
    if !may_forbid || !auth.is_enabled() {
        return;
    }
    let wakes = hub.recheck_permissions(|user, key, range_end| {
        let is_deleted =
            matches!(change, AuthRequest::AuthUserDelete(deleted) if deleted.name == user);
        access(auth.users(), user, is_deleted, key, range_end)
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
        _: &mut dyn FnMut(&[u8]) -> Result<(), etched_auth_store::Error>,
    ) -> Result<(), etched_auth_store::Error> {
        Ok(())
    }
}
