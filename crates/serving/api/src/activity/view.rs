//! Decides what the caller of a sample may see, and what they have asked to see.

use bytes::Bytes;
use etched_apply::error::Error;
use etched_authentication::Credentials;
use etched_member::auth::callers::Authorizer;
use etched_permissions::{Action, Caller};
use etched_proto::etcdserverpb::RangeRequest;

use super::party::Party;

/// Keys and prefixes in a sample are truncated to this many bytes. A longer prefix in a request is refused.
pub(crate) const NAME_BYTES_MAX: usize = 256;

/// The part of a member's activity that one sample shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct View {
    /// The user who sees only their own calls, or `None` for an administrator.
    pub(super) user: Option<Caller>,
    /// The prefix of the keys that are of interest.
    pub(super) prefix: Bytes,
}

impl View {
    /// Returns the view of a caller. That of an ordinary user differs after every change of users or roles.
    ///
    /// # Errors
    /// The caller is not authenticated, or has a token from before such a change.
    pub(crate) fn new(
        authorizer: &Authorizer,
        credentials: &Credentials,
        prefix: &Bytes,
    ) -> Result<Self, Error> {
        let caller = authorizer.caller(credentials)?;
        let prefix = prefix.clone();
        if authorizer.authorize_caller(&caller, Action::Admin).is_ok() {
            return Ok(Self { user: None, prefix });
        }
        authorizer.authorize_caller(&caller, Action::Authenticated)?;
        authorizer.check_auth_revision(caller.revision)?;
        Ok(Self { user: Some(caller), prefix })
    }

    /// The user to whose calls the view is restricted.
    pub(crate) fn only_user(&self) -> Option<&str> {
        self.user.as_ref().map(|user| &*user.username)
    }

    /// Whether the calls, watchers, leases and certificate of `party` are shown.
    pub(super) fn shows(&self, party: &Party) -> bool {
        self.only_user().is_none_or(|user| party.user() == Some(user))
    }

    /// Whether the keys of this range may be named.
    pub(super) fn may_read(&self, authorizer: &Authorizer, key: &Bytes, range_end: &Bytes) -> bool {
        self.user.as_ref().is_none_or(|user| {
            let key = key.clone();
            let range_end = range_end.clone();
            let range = RangeRequest { key, range_end, ..RangeRequest::default() };
            authorizer.authorize_caller(user, Action::Range(&range)).is_ok()
        })
    }

    /// Whether a range can contain keys with the prefix.
    pub(super) fn overlaps(&self, key: &[u8], range_end: &[u8]) -> bool {
        let prefix = &self.prefix[..];
        key.starts_with(prefix) || (key < prefix && (range_end == b"\0" || range_end > prefix))
    }
}

/// Copies the part of a key that a sample shows.
pub(super) fn truncated(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(NAME_BYTES_MAX)])
}
