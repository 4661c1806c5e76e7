//! The stored form of users and roles: etcd's buckets `auth`, `authUsers` and `authRoles`.

use bytes::Bytes;
use etched_proto::authpb;
use prost::Message;

/// Key of the row that says whether authentication is enabled. The row does not exist before authentication is enabled
/// for the first time.
pub(crate) const ENABLED: &[u8] = b"authEnabled";
/// Key of the row with the revision.
pub(crate) const REVISION: &[u8] = b"authRevision";

/// A table of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Table {
    /// The bucket `auth`. The value of `authEnabled` is one byte, 0 or 1. The value of `authRevision` is a big-endian
    /// u64.
    Auth,
    /// The bucket `authUsers`, which maps each user name to an `authpb.User`.
    Users,
    /// The bucket `authRoles`, which maps each role name to an `authpb.Role`.
    Roles,
}

/// `authpb.User`, with the names of the roles as bytes. etcd 3.6 and older store names that are not UTF-8.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StoredUser {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) name: Bytes,
    /// The bcrypt hash as text; empty for a user without a password.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) password: Bytes,
    /// The user's role names, in sorted order.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub(crate) roles: Vec<Bytes>,
    /// `None` in rows written by old releases, in which every user has a password.
    #[prost(message, optional, tag = "4")]
    pub(crate) options: Option<authpb::UserAddOptions>,
}

impl StoredUser {
    /// The position of a role in `roles`, or the position at which to insert it.
    pub(crate) fn find_role(&self, role: &str) -> Result<usize, usize> {
        self.roles.binary_search_by(|name| name[..].cmp(role.as_bytes()))
    }
}

/// One change of a table: write `value` under `key`, or delete `key`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// The table.
    pub table: Table,
    /// The row's key.
    pub key: Bytes,
    /// The new value. None deletes the row.
    pub value: Option<Bytes>,
}

impl Row {
    pub(crate) fn enabled(enabled: bool) -> Self {
        let value: &'static [u8] = if enabled { &[1] } else { &[0] };
        Self {
            table: Table::Auth,
            key: Bytes::from_static(ENABLED),
            value: Some(Bytes::from_static(value)),
        }
    }

    pub(crate) fn revision(revision: u64) -> Self {
        let value = Some(Bytes::copy_from_slice(&revision.to_be_bytes()));
        Self { table: Table::Auth, key: Bytes::from_static(REVISION), value }
    }

    pub(crate) fn user(user: &StoredUser) -> Self {
        let value = Some(user.encode_to_vec().into());
        Self { table: Table::Users, key: user.name.clone(), value }
    }

    pub(crate) fn role(role: &authpb::Role) -> Self {
        let value = Some(role.encode_to_vec().into());
        Self { table: Table::Roles, key: role.name.clone(), value }
    }

    pub(crate) fn deleted(table: Table, name: &str) -> Self {
        Self { table, key: Bytes::copy_from_slice(name.as_bytes()), value: None }
    }
}

/// An error in a stored row.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The revision is not eight bytes long.
    #[error("the row authRevision of table auth has {0} bytes instead of 8")]
    Revision(usize),
    /// A user does not decode.
    #[error("the row of user {name} does not decode: {reason}")]
    User {
        /// The row's key.
        name: String,
        /// The error of the decoder.
        reason: String,
    },
    /// A role does not decode.
    #[error("the row of role {name} does not decode: {reason}")]
    Role {
        /// The row's key.
        name: String,
        /// The error of the decoder.
        reason: String,
    },
}
