//! The auth store holds users, roles and simple tokens, and decides whether a request is allowed. Passwords and
//! credentials are verified in `etched-authentication`.
//!
//! ```text
//! apply   -- enable, add_user, grant_permission, ... --> Store --> rows for storage
//! apply   -- authorize(caller of the entry, request) -->   |   --> Ok, or why not
//! readers -- authorize(caller of the call, request) --->   |
//! start   -- restore(rows)
//! network threads -- assign, look up (prefix, now) --> SimpleTokens
//! ```
//!
//! [`Store`] is replicated: every member derives the same state from the same raft log, including the results of
//! [`Store::authorize`] during apply. [`SimpleTokens`] is local to a member and is not persisted.
//!
//! Invariants:
//! - One function authorizes a whole request: nested transactions, both branches of each, compares, previous values,
//!   and the keys of leases.
//! - A user's roles are sorted bytewise. A user's permissions are the union of its roles' permissions.
//! - While authentication is enabled, the root user exists and has the root role.
//! - Every stored change increments the revision, except for enabling authentication.
//!
//! The crate does not hash passwords, sign tokens, read a clock (`now` is an argument) or generate random numbers. The
//! caller does those before it proposes a change.

mod authorize;
mod error;
mod go_sort;
mod intervals;
mod permissions;
mod roles;
mod row;
mod store;
mod token;
mod users;

pub use authorize::{Action, LeaseKeys};
pub use error::Error;
pub use row::{RestoreError, Row, Table};
pub use store::{Password, Store};
pub use token::{
    SIMPLE_TOKEN_TTL, SimpleTokens, TOKEN_PREFIX_LEN, TOKENS_MAX, prefix_from_random, split_token,
};

/// The user and the role that may do everything.
pub const ROOT: &str = "root";

/// The user who made a request, as recorded in the header of its raft entry. The default is anonymous.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Caller {
    /// Name of the user.
    pub username: String,
    /// Revision of the auth store when the user was authenticated. 0 if there is no user.
    pub revision: u64,
}

impl Caller {
    /// Whether there is no user.
    pub fn is_anonymous(&self) -> bool {
        self.username.is_empty() && self.revision == 0
    }

    /// Returns the caller for a client certificate whose subject has `common_name`. `revision` is the auth store's
    /// current revision.
    ///
    /// Returns `None` if the request came through the JSON gateway, because the certificate then belongs to the
    /// gateway. An empty common name yields an unknown user, not an anonymous caller.
    pub fn from_certificate(
        common_name: &str,
        through_gateway: bool,
        revision: u64,
    ) -> Option<Self> {
        (!through_gateway).then(|| Self { username: common_name.to_owned(), revision })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_identifies_caller_except_through_gateway() {
        let alice = Caller { username: "alice".to_owned(), revision: 7 };
        assert_eq!(Caller::from_certificate("alice", false, 7), Some(alice));
        assert_eq!(Caller::from_certificate("alice", true, 7), None);
        let nameless = Caller::from_certificate("", false, 7).unwrap();
        assert!(!nameless.is_anonymous());
        assert!(Caller::default().is_anonymous());
    }
}
