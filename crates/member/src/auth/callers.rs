//! Authenticates callers, and checks their permissions: when a request begins, and for as long as a watch lasts.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::AuthRequest;
use etched_apply::state::each_key;
use etched_auth_store::{Action, Caller, LeaseKeys};
use etched_authentication::Credentials;
use etched_proto::etcdserverpb::WatchCreateRequest;
use etched_watch::{Access, PermissionCheck, Stream, WatchCreateError};

use crate::state::member::MemberState;

/// Time between two checks whether this member has applied the index of a token. Followers are some milliseconds
/// behind.
const TOKEN_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl MemberState {
    /// Returns the user of a call, by its token or certificate. The user is empty while authentication is disabled.
    ///
    /// # Errors
    /// [`Error::InvalidAuthToken`]: the token is not valid. A valid certificate does not help then.
    pub fn caller(&self, credentials: &Credentials) -> Result<Caller, Error> {
        self.auth.caller(credentials, || self.now())
    }

    /// Whether the token of a caller may come from an entry that this member has not applied yet. Then this member does
    /// not know whether the token is valid. A single member has applied all of its tokens.
    pub fn is_token_ahead(&self, credentials: &Credentials) -> bool {
        let status = &self.raft.status;
        let applied = status.applied.load(Ordering::Acquire);
        !status.is_sole_leader.load(Ordering::Acquire)
            && self.auth.is_token_ahead(credentials, applied, || self.now())
    }

    /// Waits until this member has applied the entry of the token, or all committed entries. A token from before a
    /// restore has an index that the log may never reach.
    pub async fn catch_up_with_token(&self, credentials: &Credentials) {
        let applied = async {
            while self.is_token_ahead(credentials) {
                tokio::time::sleep(TOKEN_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = applied => {}
            _ = self.wait_for_linearizable_read() => {}
        }
    }

    /// Checks that the caller has the permission for `action`. Returns the revision of the auth store at the check, or 0
    /// while authentication is disabled.
    ///
    /// # Errors
    /// Why the caller has no permission.
    pub fn authorize(&self, credentials: &Credentials, action: Action<'_>) -> Result<u64, Error> {
        let revision = if self.auth.is_enabled() { self.auth.revision() } else { 0 };
        let caller = self.caller(credentials)?;
        self.auth.authorize(&caller, action, self)?;
        // An empty transaction needs no user.
        Ok(if caller.revision == 0 { revision } else { caller.revision })
    }

    /// As [`Self::authorize`], for requests that etcd also serves with a token of an earlier revision. So this returns
    /// the revision that the auth store had before the check, and not the revision of the token.
    ///
    /// # Errors
    /// Why the caller has no permission.
    pub fn authorize_at_store_revision(
        &self,
        credentials: &Credentials,
        action: Action<'_>,
    ) -> Result<u64, Error> {
        let revision = if self.auth.is_enabled() { self.auth.revision() } else { 0 };
        self.authorize(credentials, action)?;
        Ok(revision)
    }

    /// Checks that a response may still be sent. It may not if users or roles have changed since [`Self::authorize`]
    /// returned `revision`.
    ///
    /// # Errors
    /// [`Error::AuthOldRevision`]; [`Error::UserEmpty`] if authentication was enabled since then.
    pub fn check_auth_revision(&self, revision: u64) -> Result<(), Error> {
        if revision == 0 && self.auth.is_enabled() {
            return Err(Error::UserEmpty);
        }
        if revision != 0 && revision != self.auth.revision() {
            return Err(Error::AuthOldRevision);
        }
        Ok(())
    }
}

/// The reason for a watch that is refused or ended. It has the form of a gRPC status of Go, because etcd's clients read
/// it.
pub fn watch_refusal(error: Error) -> String {
    let (code, text) = error.status();
    format!("rpc error: code = {code:?} desc = {text}")
}

impl MemberState {
    /// Creates a watch that gets only events that its user may read. The token is checked only now. As in etcd, an
    /// invalid start revision is refused first. `seen` is that of [`Stream::create_after`].
    ///
    /// # Errors
    /// Why the caller has no permission. The stream has no response then. It has one for the inner error.
    pub fn create_watch(
        &self,
        stream: &Stream,
        credentials: &Credentials,
        seen: i64,
        create: &WatchCreateRequest,
    ) -> Result<Result<i64, WatchCreateError>, Error> {
        if create.start_revision < 0 {
            return Ok(stream.create_after(seen, create));
        }
        let caller = self.caller(credentials)?;
        let user = match caller.username.as_str() {
            // Authentication may be enabled later.
            "" => credentials.certificate_user().unwrap_or_default(),
            user => user,
        };
        stream.create_for(user, seen, create, || {
            self.auth.authorize(&caller, Action::Watch(create), self)
        })
    }

    /// Called after `change` of users or roles is applied, and before any later entry is.
    ///
    /// A role is edited by a revocation and a grant. So a watch survives until an event is due that its user may not see.
    pub(crate) fn end_forbidden_watches(&self, change: &AuthRequest) {
        let may_forbid = matches!(
            change,
            AuthRequest::AuthEnable(_)
                | AuthRequest::AuthUserDelete(_)
                | AuthRequest::AuthUserRevokeRole(_)
                | AuthRequest::AuthRoleDelete(_)
                | AuthRequest::AuthRoleRevokePermission(_)
                // It replaces an older permission for the same keys.
                | AuthRequest::AuthRoleGrantPermission(_)
        );
        if !may_forbid || !self.auth.is_enabled() {
            return;
        }
        let access = |user: &str, key: Bytes, range_end: Bytes| {
            if user.is_empty() {
                // The client may have a password. It logs in for a new stream, but it would give up a canceled watch.
                return Access::Closed;
            }
            // No token is checked, so no revision of the auth store is too new for this caller.
            let caller = Caller { username: user.to_owned(), revision: u64::MAX };
            let users = Arc::clone(self.auth.users());
            let refusal = move |key, range_end| {
                let watch = WatchCreateRequest { key, range_end, ..Default::default() };
                users.authorize(&caller, Action::Watch(&watch), &NoLeases).err().map(watch_refusal)
            };
            match (refusal(key, range_end), change) {
                (None, _) => Access::Full,
                // A later user with the same name may be somebody else.
                (Some(reason), AuthRequest::AuthUserDelete(deleted)) if deleted.name == user => {
                    Access::Canceled(reason)
                }
                (Some(_), _) => Access::Guarded(PermissionCheck(Box::new(move |key| {
                    refusal(Bytes::copy_from_slice(key), Bytes::new())
                }))),
            }
        };
        self.wakes.wake(self.hub.recheck_permissions(access));
    }
}

/// For the permission to watch, which depends on no lease.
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

/// The keys of leases, for authorization.
impl LeaseKeys for MemberState {
    fn try_for_each_key(
        &self,
        lease: i64,
        check: &mut dyn FnMut(&[u8]) -> Result<(), etched_auth_store::Error>,
    ) -> Result<(), etched_auth_store::Error> {
        each_key(&self.leases.lessor, lease, check)
    }
}

#[cfg(test)]
mod tests {
    use etched_apply::raft_request::RequestKind;
    use etched_proto::etcdserverpb as pb;

    use super::*;
    use crate::testing::{config, propose, start_as, with_member};

    #[test]
    fn an_anonymous_read_is_not_answered_if_authentication_was_enabled_during_it() {
        let member = start_as(&etched_sim::SimDisk::new(), config()).expect("a member");
        with_member(member, async |shared, _| {
            let (nobody, range) = (Credentials::default(), pb::RangeRequest::default());
            let allowed = shared.authorize(&nobody, Action::Range(&range)).expect("no users");
            let add = pb::AuthUserAddRequest { name: "root".into(), ..Default::default() };
            let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
            propose(&shared, RequestKind::AuthUserAdd, &add).await.expect("added");
            propose(&shared, RequestKind::AuthUserGrantRole, &grant).await.expect("granted");
            assert_eq!(shared.check_auth_revision(allowed), Ok(()));
            propose(&shared, RequestKind::AuthEnable, &pb::AuthEnableRequest {})
                .await
                .expect("enabled");
            assert_eq!(shared.check_auth_revision(allowed), Err(Error::UserEmpty));
            let empty = shared.authorize(&nobody, Action::Txn(&pb::TxnRequest::default()));
            assert_eq!(empty.and_then(|allowed| shared.check_auth_revision(allowed)), Ok(()));
        });
    }
}
