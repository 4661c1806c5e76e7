//! Authenticates callers and checks their permissions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::state::each_key;
use etched_authentication::{Auth, Credentials};
use etched_permissions::{Action, Caller, LeaseKeys};
use etched_settings::Config;

use crate::leases::table::Leases;
use crate::lifecycle::Lifecycle;
use crate::raft::interface::handle::RaftHandle;
use crate::state::reads::Reads;
use crate::state::timeouts::Timeouts;

/// Polling interval while waiting for a token's index to be applied. Followers lag by a few milliseconds.
const TOKEN_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Identifies callers and checks their permissions against the local users and roles.
pub struct Authorizer {
    pub(crate) config: Arc<Config>,
    pub(crate) auth: Arc<Auth>,
    pub(crate) leases: Arc<Leases>,
    pub(crate) raft: Arc<RaftHandle>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) timeouts: Arc<Timeouts>,
}

impl Authorizer {
    /// Identifies the user of a call by its token or certificate. The user is empty while authentication is disabled.
    ///
    /// # Errors
    /// [`Error::InvalidAuthToken`]: the token is not valid, even if the caller also has a valid certificate.
    pub fn caller(&self, credentials: &Credentials) -> Result<Caller, Error> {
        self.auth.caller(credentials, || self.lifecycle.now())
    }

    /// Returns the caller's name for the audit log; see [`Auth::caller_name`].
    pub fn caller_name(&self, credentials: &Credentials) -> String {
        self.auth.caller_name(credentials, || self.lifecycle.now())
    }

    /// Returns whether the caller's token may come from an entry that is not applied locally yet, so that its validity
    /// is unknown. Always false for a single member.
    pub fn is_token_ahead(&self, credentials: &Credentials) -> bool {
        let status = &self.raft.status;
        let applied = status.applied.load(Ordering::Acquire);
        !status.is_sole_leader.load(Ordering::Acquire)
            && self.auth.is_token_ahead(credentials, applied, || self.lifecycle.now())
    }

    /// Waits until this member has applied either the entry that issued the token or all committed entries. The second
    /// condition is needed because a token from before a restore has an index that the log may never reach.
    pub async fn catch_up_with_token(&self, credentials: &Credentials) {
        let applied = async {
            while self.is_token_ahead(credentials) {
                tokio::time::sleep(TOKEN_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = applied => {}
            _ = self.reads.wait_for_linearizable_read() => {}
        }
    }

    /// Checks that the caller has permission for `action`. Returns the revision of the auth store at the time of the
    /// check, or 0 while authentication is disabled.
    ///
    /// # Errors
    /// The reason why permission is denied.
    pub fn authorize(&self, credentials: &Credentials, action: Action<'_>) -> Result<u64, Error> {
        let revision = if self.auth.is_enabled() { self.auth.revision() } else { 0 };
        let caller = self.caller(credentials)?;
        self.authorize_caller(&caller, action)?;
        // An empty transaction needs no user.
        Ok(if caller.revision == 0 { revision } else { caller.revision })
    }

    /// Checks the permission of a caller that has already been identified.
    ///
    /// # Errors
    /// The reason why permission is denied.
    pub fn authorize_caller(&self, caller: &Caller, action: Action<'_>) -> Result<(), Error> {
        self.auth.authorize(caller, action, self)
    }

    /// Like [`Self::authorize`], for requests that etcd also serves with a token from an earlier revision. Returns the
    /// auth store's revision before the check, not the token's revision.
    ///
    /// # Errors
    /// The reason why permission is denied.
    pub fn authorize_at_store_revision(
        &self,
        credentials: &Credentials,
        action: Action<'_>,
    ) -> Result<u64, Error> {
        let revision = if self.auth.is_enabled() { self.auth.revision() } else { 0 };
        self.authorize(credentials, action)?;
        Ok(revision)
    }

    /// Checks that a response may still be sent, which requires that no user or role has changed since
    /// [`Self::authorize`] returned `revision`.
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

/// The keys of leases, for authorization.
impl LeaseKeys for Authorizer {
    fn try_for_each_key(
        &self,
        lease: i64,
        check: &mut dyn FnMut(&[u8]) -> Result<(), etched_permissions::Error>,
    ) -> Result<(), etched_permissions::Error> {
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
    fn anonymous_read_is_rejected_if_auth_is_enabled_during_the_read() {
        let member = start_as(&etched_sim::SimDisk::new(), config()).expect("the member starts");
        with_member(member, async |state, _| {
            let anonymous = Credentials::default();
            let range = pb::RangeRequest::default();
            let auth_revision = state
                .authorizer
                .authorize(&anonymous, Action::Range(&range))
                .expect("auth is disabled");
            let add = pb::AuthUserAddRequest { name: "root".into(), ..Default::default() };
            let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
            propose(&state, RequestKind::AuthUserAdd, &add).await.expect("the user is added");
            propose(&state, RequestKind::AuthUserGrantRole, &grant)
                .await
                .expect("the role is granted");
            assert_eq!(state.authorizer.check_auth_revision(auth_revision), Ok(()));
            propose(&state, RequestKind::AuthEnable, &pb::AuthEnableRequest {})
                .await
                .expect("auth is enabled");
            assert_eq!(state.authorizer.check_auth_revision(auth_revision), Err(Error::UserEmpty));
            let empty_txn =
                state.authorizer.authorize(&anonymous, Action::Txn(&pb::TxnRequest::default()));
            assert_eq!(
                empty_txn
                    .and_then(|auth_revision| state.authorizer.check_auth_revision(auth_revision)),
                Ok(())
            );
        });
    }
}
