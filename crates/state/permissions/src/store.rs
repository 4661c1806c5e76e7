//! The replicated state of authentication.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bytes::Bytes;
use etched_proto::authpb;
use prost::Message;

use crate::permissions::Permissions;
use crate::row::{ENABLED, REVISION, StoredUser};
use crate::{Error, ROOT, RestoreError, Row};

/// The users, the roles, and whether authentication is enabled.
///
/// A method that changes something returns the rows that storage has to write. If it returns an error or no rows,
/// nothing has changed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Store {
    /// None if authentication has never been enabled. As in etcd, the row does not exist until then.
    enabled: Option<bool>,
    /// At least 1 after [`Store::init_revision`].
    revision: u64,
    pub(crate) users: BTreeMap<Bytes, User>,
    pub(crate) roles: BTreeMap<Bytes, authpb::Role>,
    /// See [`Store::memory_bytes`].
    pub(crate) memory_bytes: usize,
}

/// The memory of a user or a role, without its names and lists.
const ENTRY_BYTES: usize = 384;
/// The memory of an element of a list, without its names and keys.
const ELEMENT_BYTES: usize = 128;

pub(crate) fn user_bytes(user: &StoredUser) -> usize {
    let roles: usize = user.roles.iter().map(|role| ELEMENT_BYTES + role.len()).sum();
    ENTRY_BYTES + user.name.len() + user.password.len() + roles
}

pub(crate) fn role_bytes(role: &authpb::Role) -> usize {
    ENTRY_BYTES + role.name.len() + permissions_bytes(&role.key_permission)
}

pub(crate) fn permissions_bytes(permissions: &[authpb::Permission]) -> usize {
    permissions.iter().map(|held| ELEMENT_BYTES + held.key.len() + held.range_end.len()).sum()
}

/// A user with its merged permissions.
#[derive(Debug, Clone)]
pub(crate) struct User {
    pub(crate) stored: StoredUser,
    /// Merged lazily by the first request after a change. A role may be granted thousands of ranges one by one, and
    /// merging after each grant would delay apply.
    permissions: OnceLock<Permissions>,
}

/// Compares only the stored users, because the permissions depend on the roles.
impl PartialEq for User {
    fn eq(&self, other: &Self) -> bool {
        self.stored == other.stored
    }
}

impl User {
    fn new(stored: StoredUser) -> Self {
        Self { stored, permissions: OnceLock::new() }
    }

    #[cfg(test)]
    pub(crate) fn is_merged(&self) -> bool {
        self.permissions.get().is_some()
    }

    pub(crate) fn has_role(&self, role: &str) -> bool {
        self.stored.roles.iter().any(|name| name == role)
    }

    /// Whether the user has the root role. This is called for every key of a request. As in etcd, the lookup relies on
    /// the roles being sorted.
    pub(crate) fn is_root(&self) -> bool {
        self.stored.find_role(ROOT).is_ok()
    }

    pub(crate) fn has_password(&self) -> bool {
        !self.stored.options.is_some_and(|options| options.no_password)
    }
}

/// The stored password of a user.
#[derive(Clone, PartialEq, Eq)]
pub struct Password {
    /// The bcrypt hash as text. None if the user does not exist.
    pub hash: Option<Bytes>,
    /// Revision of the auth store at which the hash was read.
    pub revision: u64,
}

impl Store {
    /// Loads a store from its rows.
    ///
    /// # Errors
    /// [`RestoreError`] for the first invalid row.
    pub fn restore<K: AsRef<[u8]>>(
        auth: impl IntoIterator<Item = (K, Bytes)>,
        users: impl IntoIterator<Item = (K, Bytes)>,
        roles: impl IntoIterator<Item = (K, Bytes)>,
    ) -> Result<Self, RestoreError> {
        let mut store = Self::default();
        for (key, value) in auth {
            match key.as_ref() {
                ENABLED => store.enabled = Some(value[..] == [1]),
                REVISION => {
                    let bytes = <[u8; 8]>::try_from(&value[..])
                        .map_err(|_| RestoreError::Revision(value.len()))?;
                    store.revision = u64::from_be_bytes(bytes);
                }
                _ => {}
            }
        }
        for (key, value) in roles {
            let role = authpb::Role::decode(value).map_err(|error| RestoreError::Role {
                name: lossy_name(key.as_ref()),
                reason: error.to_string(),
            })?;
            store.memory_bytes += role_bytes(&role);
            store.roles.insert(Bytes::copy_from_slice(key.as_ref()), role);
        }
        for (key, value) in users {
            let stored = StoredUser::decode(value).map_err(|error| RestoreError::User {
                name: lossy_name(key.as_ref()),
                reason: error.to_string(),
            })?;
            store.memory_bytes += user_bytes(&stored);
            store.users.insert(Bytes::copy_from_slice(key.as_ref()), User::new(stored));
        }
        Ok(store)
    }

    /// Sets the revision of a new store to 1. Does nothing if the store already has a revision.
    pub fn init_revision(&mut self) -> Vec<Row> {
        if self.revision == 0 { vec![self.next_revision()] } else { Vec::new() }
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled == Some(true)
    }

    /// Whether authentication was enabled once, and has been disabled since.
    pub fn was_disabled(&self) -> bool {
        self.enabled == Some(false)
    }

    /// The revision. It starts at 1, and each change of users and roles increases it by one.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Estimates the memory of all users and roles, without the merged permissions of each user.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Enables authentication. The revision does not change.
    ///
    /// # Errors
    /// [`Error::RootUserNotExist`], [`Error::RootRoleNotExist`].
    pub fn enable(&mut self) -> Result<Vec<Row>, Error> {
        if self.is_enabled() {
            return Ok(Vec::new());
        }
        let root = self.user(ROOT).ok_or(Error::RootUserNotExist)?;
        if !root.is_root() {
            return Err(Error::RootRoleNotExist);
        }
        self.enabled = Some(true);
        Ok(vec![Row::enabled(true)])
    }

    /// Disables authentication.
    pub fn disable(&mut self) -> Vec<Row> {
        if !self.is_enabled() {
            return Vec::new();
        }
        self.enabled = Some(false);
        vec![Row::enabled(false), self.next_revision()]
    }

    /// The stored password of `username`, for the check before a token is created.
    ///
    /// # Errors
    /// [`Error::NotEnabled`]; [`Error::NoPasswordUser`] for a user who can log in only by certificate.
    pub fn password(&self, username: &str) -> Result<Password, Error> {
        if !self.is_enabled() {
            return Err(Error::NotEnabled);
        }
        self.stored_password(username)
    }

    /// Like [`Self::password`], but also while authentication is disabled.
    ///
    /// # Errors
    /// [`Error::NoPasswordUser`].
    pub fn stored_password(&self, username: &str) -> Result<Password, Error> {
        let hash = match self.user(username) {
            Some(user) if !user.has_password() => return Err(Error::NoPasswordUser),
            Some(user) => Some(user.stored.password.clone()),
            None => None,
        };
        Ok(Password { hash, revision: self.revision })
    }

    /// Checks that a token may still be issued to `username`. The caller has already verified the password.
    ///
    /// # Errors
    /// [`Error::NotEnabled`]; [`Error::Failed`] if the user was deleted or no longer has a password.
    pub fn authenticate(&self, username: &str) -> Result<(), Error> {
        if !self.is_enabled() {
            return Err(Error::NotEnabled);
        }
        let user = self.user(username).ok_or(Error::Failed)?;
        if user.has_password() { Ok(()) } else { Err(Error::Failed) }
    }

    pub(crate) fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name.as_bytes())
    }

    pub(crate) fn role(&self, name: &str) -> Option<&authpb::Role> {
        self.roles.get(name.as_bytes())
    }

    /// Increments the revision, and returns the row to store along with the change.
    pub(crate) fn next_revision(&mut self) -> Row {
        self.revision += 1;
        Row::revision(self.revision)
    }

    /// Stores a user. Returns its row.
    pub(crate) fn put_user(&mut self, stored: StoredUser) -> Row {
        let row = Row::user(&stored);
        self.memory_bytes += user_bytes(&stored);
        if let Some(old) = self.users.insert(row.key.clone(), User::new(stored)) {
            self.memory_bytes -= user_bytes(&old.stored);
        }
        row
    }

    /// The permissions from the roles of a user. A role that does not exist allows nothing.
    pub(crate) fn permissions<'a>(&self, user: &'a User) -> &'a Permissions {
        user.permissions.get_or_init(|| {
            let roles = user.stored.roles.iter().filter_map(|role| self.roles.get(role));
            Permissions::merge(roles.flat_map(|role| &role.key_permission))
        })
    }

    /// Returns the rows to store after a role has changed: the role itself and a new revision, because its users'
    /// permissions have changed.
    pub(crate) fn role_changed(&mut self, name: &str) -> Result<Vec<Row>, Error> {
        let row = Row::role(self.role(name).ok_or(Error::RoleNotFound)?);
        for user in self.users.values_mut().filter(|user| user.has_role(name)) {
            user.permissions = OnceLock::new();
        }
        Ok(vec![row, self.next_revision()])
    }
}

fn lossy_name(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}
