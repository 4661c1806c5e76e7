//! Authenticates callers, and checks their permissions.

use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::state::each_key;
use etched_auth_store::{Action, Caller, LeaseKeys};
use etched_authentication::Credentials;

use crate::clock;
use crate::member_state::MemberState;

/// Time between two checks whether this member has applied the index of a token. Followers are some milliseconds
/// behind.
const AHEAD_PAUSE: Duration = Duration::from_millis(5);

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
    pub fn is_ahead(&self, credentials: &Credentials) -> bool {
        let status = &self.raft_status;
        let applied = status.applied.load(Ordering::Acquire);
        !status.is_sole_leader.load(Ordering::Acquire)
            && self.auth.is_ahead(credentials, applied, || self.now())
    }

    /// Waits while [`Self::is_ahead`] is true, but no longer than a request may take.
    pub async fn catch_up_with(&self, credentials: &Credentials) {
        let deadline = clock::now() + self.config.request_timeout();
        while self.is_ahead(credentials) && clock::now() < deadline {
            tokio::time::sleep(AHEAD_PAUSE).await;
        }
    }

    /// Checks that the caller has the permission for `asked`. Returns the revision of the auth store at the check, or 0
    /// while authentication is disabled.
    ///
    /// # Errors
    /// Why the caller has no permission.
    pub fn require(&self, credentials: &Credentials, asked: Action<'_>) -> Result<u64, Error> {
        let caller = self.caller(credentials)?;
        self.auth.authorize(&caller, asked, self)?;
        Ok(caller.revision)
    }

    /// As [`Self::require`], for requests that etcd also serves with a token of an earlier revision. So this returns
    /// the revision that the auth store had before the check, and not the revision of the token.
    ///
    /// # Errors
    /// Why the caller has no permission.
    pub fn require_of_store(
        &self,
        credentials: &Credentials,
        asked: Action<'_>,
    ) -> Result<u64, Error> {
        let revision = if self.auth.is_enabled() { self.auth.revision() } else { 0 };
        self.require(credentials, asked)?;
        Ok(revision)
    }

    /// Checks that an answer may still be sent. It may not if users or roles have changed since [`Self::require`]
    /// returned `revision`.
    ///
    /// # Errors
    /// [`Error::AuthOldRevision`].
    pub fn still_allowed(&self, revision: u64) -> Result<(), Error> {
        if revision != 0 && revision != self.auth.revision() {
            return Err(Error::AuthOldRevision);
        }
        Ok(())
    }
}

/// The keys of leases, for authorization.
impl LeaseKeys for MemberState {
    fn each_key(
        &self,
        lease: i64,
        check: &mut dyn FnMut(&[u8]) -> Result<(), etched_auth_store::Error>,
    ) -> Result<(), etched_auth_store::Error> {
        each_key(&self.lessor, lease, check)
    }
}
