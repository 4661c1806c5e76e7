//! The model's users and roles, and the permissions that each command needs.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etched_apply::error::Error;
use etched_proto::authpb::permission::Type;
use etched_proto::etcdserverpb::request_op::Request;

use super::command::{Command, UserCommand};
use super::keys::{Span, operations};
use super::validation::require;

/// The role that permits everything.
const ROOT_ROLE: &str = "root";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller<'a> {
    /// Empty for an anonymous caller.
    pub(crate) name: &'a str,
    /// The revision of the users at which a member has accepted the caller's token.
    pub(crate) revision: u64,
}

#[derive(Clone)]
pub(crate) struct Users {
    pub(crate) is_enabled: bool,
    pub(crate) revision: u64,
    /// The roles of each user.
    users: BTreeMap<String, BTreeSet<String>>,
    roles: BTreeMap<String, BTreeMap<Span, Type>>,
}

/// Returns the keys of a lease.
type KeysOf<'a> = &'a dyn Fn(i64) -> Vec<Bytes>;

impl Default for Users {
    fn default() -> Self {
        Self { is_enabled: false, revision: 1, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

impl Users {
    /// Whether `user` has the same roles in `other`, with the same permissions.
    pub(crate) fn has_same_rights(&self, other: &Self, user: &str) -> bool {
        let roles = self.users.get(user);
        roles == other.users.get(user)
            && roles.into_iter().flatten().all(|role| self.roles.get(role) == other.roles.get(role))
    }

    pub(super) fn apply(&mut self, command: &UserCommand) -> Result<(), Error> {
        match command {
            UserCommand::Enable => {
                self.is_enabled = true;
                return Ok(());
            }
            UserCommand::AddUser(user) => {
                require(!self.users.contains_key(user), Error::UserAlreadyExists)?;
                self.users.insert(user.clone(), BTreeSet::new());
            }
            UserCommand::DeleteUser(user) => {
                _ = self.users.remove(user).ok_or(Error::UserNotFound)?
            }
            UserCommand::ChangePassword(user) => _ = self.user(user)?,
            UserCommand::AddRole(role) => {
                require(!self.roles.contains_key(role), Error::RoleAlreadyExists)?;
                self.roles.insert(role.clone(), BTreeMap::new());
            }
            UserCommand::DeleteRole(role) => {
                self.roles.remove(role).ok_or(Error::RoleNotFound)?;
                self.users.values_mut().for_each(|roles| _ = roles.remove(role));
            }
            UserCommand::GrantRole { user, role } => {
                self.user(user)?;
                self.role(role)?;
                if !self.user(user)?.insert(role.clone()) {
                    return Ok(());
                }
            }
            UserCommand::RevokeRole { user, role } => {
                require(self.user(user)?.remove(role), Error::RoleNotGranted)?;
            }
            UserCommand::GrantPermission { role, permission } => {
                let span = Span::new(&permission.key, &permission.range_end);
                self.role(role)?.insert(span, permission.perm_type());
            }
            UserCommand::RevokePermission { role, span } => {
                self.role(role)?.remove(span).ok_or(Error::PermissionNotGranted)?;
            }
        }
        self.revision += 1;
        Ok(())
    }

    /// All users have the same password.
    pub(super) fn check_login(&self, user: &str) -> Result<(), Error> {
        require(self.is_enabled, Error::AuthNotEnabled)?;
        require(self.users.contains_key(user), Error::AuthFailed)
    }

    pub(super) fn authorize(
        &self,
        caller: Caller<'_>,
        command: &Command,
        keys_of: KeysOf<'_>,
    ) -> Result<(), Error> {
        match *command {
            _ if !self.is_enabled => Ok(()),
            Command::Login(_) => Ok(()),
            Command::Keys(ref request) => self.authorize_keys(caller, request, keys_of),
            Command::Revoke(id) | Command::Renew(id) => {
                self.authorize_lease(caller, Access::Write, keys_of(id))
            }
            _ if caller.name.is_empty() => Err(Error::UserEmpty),
            Command::Grant { .. } | Command::ListLeases => Ok(()),
            Command::TimeToLive(id) => self.authorize_lease(caller, Access::Read, keys_of(id)),
            Command::Compact(_) | Command::Users(_) => {
                require(self.users.contains_key(caller.name), Error::UserNotFound)?;
                require(self.is_root(caller.name), Error::PermissionDenied)
            }
        }
    }

    /// Whether the permissions of a user together cover a span.
    pub(crate) fn permits(&self, user: &str, access: Access, span: &Span) -> bool {
        let excluded = if access == Access::Read { Type::Write } else { Type::Read };
        let roles = self.users.get(user).into_iter().flatten();
        let granted = roles
            .flat_map(|role| &self.roles[role])
            .filter(|(_, permission_type)| **permission_type != excluded);
        let mut granted: Vec<(Bytes, Bytes)> = granted.map(|(span, _)| bounds(span)).collect();
        granted.sort();
        let (first, end) = bounds(span);
        let extend = |covered: Bytes, (from, until): (Bytes, Bytes)| {
            if from <= covered { covered.max(until) } else { covered }
        };
        self.is_root(user) || granted.into_iter().fold(first, extend) >= end
    }

    /// Whether a role has permissions for several ranges that begin with `key`.
    pub(crate) fn has_overlap(&self, role: &str, key: &Bytes) -> bool {
        self.roles.get(role).is_some_and(|permissions| {
            permissions.keys().filter(|span| span.key == key).count() > 1
        })
    }

    fn authorize_keys(
        &self,
        caller: Caller<'_>,
        request: &Request,
        keys_of: KeysOf<'_>,
    ) -> Result<(), Error> {
        let read = |key, end| self.authorize_span(caller, Access::Read, &Span::new(key, end));
        let write = |span: Span, wants_previous: bool| {
            self.authorize_span(caller, Access::Write, &span)?;
            if wants_previous { self.authorize_span(caller, Access::Read, &span) } else { Ok(()) }
        };
        match request {
            Request::RequestRange(range) => read(&range.key, &range.range_end),
            Request::RequestPut(put) => {
                write(Span::key(put.key.clone()), put.prev_kv)?;
                let attached = if put.lease == 0 { Vec::new() } else { keys_of(put.lease) };
                self.authorize_lease(caller, Access::Write, attached)
            }
            Request::RequestDeleteRange(delete) => {
                write(Span::new(&delete.key, &delete.range_end), delete.prev_kv)
            }
            Request::RequestTxn(txn) => {
                txn.compare
                    .iter()
                    .try_for_each(|compare| read(&compare.key, &compare.range_end))?;
                operations(txn)
                    .try_for_each(|operation| self.authorize_keys(caller, operation, keys_of))
            }
        }
    }

    fn authorize_lease(
        &self,
        caller: Caller<'_>,
        access: Access,
        keys: Vec<Bytes>,
    ) -> Result<(), Error> {
        if self.is_root(caller.name) {
            return Ok(());
        }
        keys.into_iter().try_for_each(|key| self.authorize_span(caller, access, &Span::key(key)))
    }

    fn authorize_span(&self, caller: Caller<'_>, access: Access, span: &Span) -> Result<(), Error> {
        require(!caller.name.is_empty(), Error::UserEmpty)?;
        require(caller.revision >= self.revision, Error::AuthOldRevision)?;
        require(self.permits(caller.name, access, span), Error::PermissionDenied)
    }

    fn is_root(&self, user: &str) -> bool {
        self.users.get(user).is_some_and(|roles| roles.contains(ROOT_ROLE))
    }

    fn user(&mut self, name: &str) -> Result<&mut BTreeSet<String>, Error> {
        self.users.get_mut(name).ok_or(Error::UserNotFound)
    }

    fn role(&mut self, name: &str) -> Result<&mut BTreeMap<Span, Type>, Error> {
        self.roles.get_mut(name).ok_or(Error::RoleNotFound)
    }
}

/// The first key of a span, and the first key after it. No key of the simulation begins with the byte 255.
fn bounds(span: &Span) -> (Bytes, Bytes) {
    let end = match span.end[..] {
        [0] => Bytes::from_static(&[255]),
        // A range without keys still needs the permission for its first key.
        _ => span.end.clone().max([&span.key[..], &[0]].concat().into()),
    };
    (span.key.clone(), end)
}
