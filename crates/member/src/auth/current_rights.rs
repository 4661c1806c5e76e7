//! Catches up with the leader before a permission check, so that a request cannot use a permission that was revoked
//! before it started.
//!
//! Apply checks key writes, and a linearizable read waits for a read index anyway. This module covers the other
//! requests. Requests that need a quorum fail without a read index. Requests that one member serves alone must also
//! work on the last surviving member, so they fall back to the local users if no quorum responds. They do not have to
//! wait for a lagging member if the leader confirms the caller's permissions; see `cluster/leader/rights.rs`.

use std::time::Duration;

use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_permissions::Action;

use crate::auth::callers::Authorizer;
use crate::state::clock;

/// The leader counts as lost if no quorum confirms it within this many election timeouts. The timeout is needed because
/// a learner never forgets its leader.
const QUORUM_ELECTION_TIMEOUTS: u32 = 3;
/// Upper bound on the wait for a quorum. It is shorter than the timeouts of a read index and of etcdctl.
const QUORUM_WAIT_MAX: Duration = Duration::from_secs(3);

impl Authorizer {
    /// Returns whether authentication is enabled, or a single entry could enable it. If this returns false, frequent
    /// requests can skip the wait for a read index.
    pub fn may_have_auth(&self) -> bool {
        self.auth.is_enabled() || self.auth.users().has_root()
    }

    /// Like [`Self::authorize`], but first catches up with the leader if necessary. Used before proposing a request
    /// whose permission is not checked by apply.
    ///
    /// # Errors
    /// The reason why permission is denied. If permission is granted but there is no quorum, the error with which the
    /// proposal would fail.
    pub async fn authorize_linearizable(
        &self,
        credentials: &Credentials,
        action: Action<'_>,
    ) -> Result<(), Error> {
        let caught_up = match action {
            Action::Authenticated if !self.may_lose_authentication(credentials) => Ok(()),
            _ => self.catch_up_for_proposal().await,
        };
        self.authorize(credentials, action).and(caught_up)
    }

    /// Whether a log entry could invalidate the caller's authentication. No entry invalidates a certificate.
    pub fn may_lose_authentication(&self, credentials: &Credentials) -> bool {
        if !self.auth.is_enabled() {
            return self.may_have_auth();
        }
        !credentials.is_empty() && credentials.certificate_user().is_none()
    }

    /// Waits for a read index.
    ///
    /// # Errors
    /// The error that a proposal would return without a quorum.
    pub async fn catch_up_for_proposal(&self) -> Result<(), Error> {
        let started = clock::now();
        // Boxed to keep the future of a proposal small.
        match Box::pin(self.reads.wait_for_linearizable_read()).await {
            Err(Error::Timeout) => Err(self.timeouts.timeout_error(started)),
            result => result,
        }
    }

    /// Waits for a read index, unless there are no users or no quorum.
    ///
    /// # Errors
    /// [`Error::Timeout`]: there is a quorum, but this member does not catch up with it. [`Error::Stopped`].
    pub async fn catch_up_if_quorum(&self) -> Result<(), Error> {
        if !self.may_have_auth() || !self.reads.has_leader_soon().await {
            return Ok(());
        }
        let max_wait = QUORUM_WAIT_MAX.min(QUORUM_ELECTION_TIMEOUTS * self.config.election_timeout);
        tokio::select! {
            biased;
            result = self.reads.wait_for_linearizable_read() => result,
            Err(_) | Ok(Err(Error::Timeout)) = tokio::time::timeout(max_wait, self.reads.confirm_leader()) => Ok(()),
        }
    }
}
