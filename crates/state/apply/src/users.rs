//! Thread-safe access to a member's users and roles. Only the applier modifies them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use etched_permissions::{Action, Caller, LeaseKeys, Password, ROOT, Row, Store};
use etched_proto::etcdserverpb::AuthRoleGrantPermissionRequest;
use parking_lot::RwLock;

use crate::error::Error;
use crate::raft_request::{AuthRequest, Request};
use crate::response::AuthResponse;

/// The auth store. Its enabled flag and revision are mirrored in atomics, so that requests need no lock while
/// authentication is disabled.
pub struct Users {
    enabled: AtomicBool,
    revision: AtomicU64,
    store: RwLock<Store>,
}

impl Users {
    /// Wraps the auth store that was loaded at startup.
    pub fn new(store: Store) -> Self {
        Self {
            enabled: AtomicBool::new(store.is_enabled()),
            revision: AtomicU64::new(store.revision()),
            store: RwLock::new(store),
        }
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// Revision of the auth store.
    pub fn revision(&self) -> u64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Whether the user root exists. Without it, authentication cannot be enabled.
    pub fn has_root(&self) -> bool {
        self.store.read().user_roles(ROOT).is_ok()
    }

    /// See [`Store::was_disabled`].
    pub fn was_disabled(&self) -> bool {
        self.store.read().was_disabled()
    }

    /// See [`Store::memory_bytes`].
    pub fn memory_bytes(&self) -> usize {
        self.store.read().memory_bytes()
    }

    /// The names of all users.
    pub fn names(&self) -> Vec<String> {
        self.store.read().user_names()
    }

    /// See [`Store::grant_leaves_conflicting_permission`].
    pub fn grant_leaves_conflicting_permission(
        &self,
        request: &AuthRoleGrantPermissionRequest,
    ) -> bool {
        self.store.read().grant_leaves_conflicting_permission(request)
    }

    /// Checks that `caller` has permission for `action`.
    ///
    /// # Errors
    /// The reason why the action is denied.
    pub fn authorize(
        &self,
        caller: &Caller,
        action: Action<'_>,
        leases: &impl LeaseKeys,
    ) -> Result<(), Error> {
        Ok(self.store.read().authorize(caller, action, leases)?)
    }

    /// The stored password of a user.
    ///
    /// # Errors
    /// [`Error::AuthNotEnabled`], [`Error::NoPasswordUser`].
    pub fn password(&self, username: &str) -> Result<Password, Error> {
        Ok(self.store.read().password(username)?)
    }

    /// Like [`Self::password`], but also while authentication is disabled.
    ///
    /// # Errors
    /// [`Error::NoPasswordUser`].
    pub fn stored_password(&self, username: &str) -> Result<Password, Error> {
        Ok(self.store.read().stored_password(username)?)
    }

    /// Whether a user with this name exists.
    pub fn has_user(&self, name: &str) -> bool {
        self.store.read().user_roles(name).is_ok()
    }

    /// Serves a request that changes nothing.
    ///
    /// # Errors
    /// The user or role does not exist.
    pub fn read(&self, request: &AuthRequest) -> Result<AuthResponse, Error> {
        let store = self.store.read();
        Ok(match request {
            AuthRequest::AuthUserGet(request) => {
                AuthResponse::Names(store.user_roles(&request.name)?)
            }
            AuthRequest::AuthUserList(_) => AuthResponse::Names(store.user_names()),
            AuthRequest::AuthRoleList(_) => AuthResponse::Names(store.role_names()),
            AuthRequest::AuthRoleGet(request) => {
                AuthResponse::Permissions(store.role_permissions(&request.role)?)
            }
            _ => AuthResponse::Status { enabled: store.is_enabled(), revision: store.revision() },
        })
    }

    /// Applies the request in the entry at `index`. Returns the response and the changed rows.
    pub(crate) fn apply(
        &self,
        request: &AuthRequest,
        index: u64,
    ) -> Result<(AuthResponse, Vec<Row>), Error> {
        match request {
            AuthRequest::AuthStatus(_)
            | AuthRequest::AuthUserGet(_)
            | AuthRequest::AuthUserList(_)
            | AuthRequest::AuthRoleList(_)
            | AuthRequest::AuthRoleGet(_) => Ok((self.read(request)?, Vec::new())),
            AuthRequest::Authenticate(request) => {
                let store = self.store.read();
                store.authenticate(&request.name)?;
                // As in etcd, the token ends with the index of the previously applied entry.
                let assigned = format!("{}.{}", request.simple_token, index - 1);
                Ok((AuthResponse::Token { assigned, revision: store.revision() }, Vec::new()))
            }
            _ => {
                let request = with_hashed_password(request.clone(), index);
                let mut store = self.store.write();
                let result = apply_change(&mut store, &request);
                let is_unchanged =
                    store.revision() == self.revision() && store.is_enabled() == self.is_enabled();
                assert!(
                    is_unchanged || result.as_ref().is_ok_and(|rows| !rows.is_empty()),
                    "entry {index}: every change of the auth state is written to the database"
                );
                let rows = result?;
                self.revision.store(store.revision(), Ordering::Release);
                self.enabled.store(store.is_enabled(), Ordering::Release);
                Ok((AuthResponse::Done, rows))
            }
        }
    }
}

/// The permission that apply checks before it applies `request`. None if apply needs none.
pub fn permission_for(request: &Request) -> Option<Action<'_>> {
    Some(match request {
        Request::Put(request) => Action::Put(request),
        Request::DeleteRange(request) => Action::DeleteRange(request),
        Request::Txn(request) => Action::Txn(request),
        Request::LeaseRevoke(request) => Action::WriteLease(request.id),
        Request::Auth(request) => match &**request {
            AuthRequest::Authenticate(_) | AuthRequest::AuthStatus(_) => return None,
            AuthRequest::AuthUserGet(request) => Action::UserGet(&request.name),
            AuthRequest::AuthRoleGet(request) => Action::RoleGet(&request.role),
            _ => Action::Admin,
        },
        // These requests are authorized before they are proposed.
        Request::Compaction(_)
        | Request::LeaseGrant(_)
        | Request::Alarm(_)
        | Request::LeaseCheckpoint(_)
        | Request::ClusterVersionSet(_)
        | Request::ClusterMemberAttrSet(_)
        | Request::DowngradeInfoSet(_) => return None,
    })
}

/// Hashes the plaintext password in an etcd 3.4 entry. A new member can receive such entries from a leader that has
/// since been upgraded. If the new member skipped these entries, it would lack the root user and never enable
/// authentication.
///
/// etcd uses a random salt. Here the salt is derived from the entry, so that every replay produces the same state.
fn with_hashed_password(mut request: AuthRequest, index: u64) -> AuthRequest {
    /// The default of `--bcrypt-cost`.
    const COST: u32 = 10;
    let (name, plaintext, hashed) = match &mut request {
        AuthRequest::AuthUserAdd(user) => (&user.name, &user.password, &mut user.hashed_password),
        AuthRequest::AuthUserChangePassword(user) => {
            (&user.name, &user.password, &mut user.hashed_password)
        }
        _ => return request,
    };
    if hashed.is_empty() && !plaintext.is_empty() {
        let mut bytes = index.to_be_bytes().into_iter().chain(name.bytes());
        let salt = std::array::from_fn(|_| bytes.next().unwrap_or(0));
        let hash = bcrypt::hash_with_salt(plaintext, COST, salt)
            .expect("the cost is in bcrypt's valid range");
        *hashed = BASE64_STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA));
    }
    request
}

/// Applies a change of users and roles.
fn apply_change(store: &mut Store, request: &AuthRequest) -> Result<Vec<Row>, Error> {
    Ok(match request {
        AuthRequest::AuthEnable(_) => store.enable()?,
        AuthRequest::AuthDisable(_) => store.disable(),
        AuthRequest::AuthUserAdd(request) => store.add_user(request)?,
        AuthRequest::AuthUserDelete(request) => store.delete_user(&request.name)?,
        AuthRequest::AuthUserChangePassword(request) => store.change_password(request)?,
        AuthRequest::AuthUserGrantRole(request) => {
            store.grant_role(&request.user, &request.role)?
        }
        AuthRequest::AuthUserRevokeRole(request) => {
            store.revoke_role(&request.name, &request.role)?
        }
        AuthRequest::AuthRoleAdd(request) => store.add_role(request)?,
        AuthRequest::AuthRoleDelete(request) => store.delete_role(&request.role)?,
        AuthRequest::AuthRoleGrantPermission(request) => store.grant_permission(request)?,
        AuthRequest::AuthRoleRevokePermission(request) => store.revoke_permission(request)?,
        AuthRequest::Authenticate(_)
        | AuthRequest::AuthStatus(_)
        | AuthRequest::AuthUserGet(_)
        | AuthRequest::AuthUserList(_)
        | AuthRequest::AuthRoleList(_)
        | AuthRequest::AuthRoleGet(_) => Vec::new(),
    })
}
