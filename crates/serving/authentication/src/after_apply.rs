//! Local effects of a change to users or roles: invalidating tokens, clearing the password cache and logging the
//! change. Installing a snapshot also counts as a change.

use std::sync::Arc;
use std::time::Duration;

use etched_apply::raft_request::AuthRequest;
use etched_apply::users::Users;
use etched_permissions::{Caller, ROOT, SimpleTokens};

use super::{Auth, TokenProvider};

/// The simple tokens that are preserved while a member restarts from a snapshot, together with the users and roles from
/// before the restart.
pub struct SavedTokens {
    tokens: SimpleTokens,
    users: Arc<Users>,
}

impl Auth {
    /// Called after a request was applied at `now`. `changed` is whether users or roles changed.
    pub fn after_apply(&self, request: &AuthRequest, changed: bool, now: Duration) {
        if changed {
            self.passwords.invalidate_cache(self.revision());
        }
        match request {
            // If the member that served the login uses JWT, the simple token prefix is empty. Do not register an empty
            // prefix, because the token would be trivial to guess.
            AuthRequest::Authenticate(request) if !request.simple_token.is_empty() => {
                self.with_simple_tokens(|tokens| {
                    tokens.assign(request.simple_token.clone(), &request.name, now);
                });
            }
            AuthRequest::AuthUserDelete(request) => {
                self.with_simple_tokens(|tokens| tokens.invalidate_user(&request.name));
            }
            AuthRequest::AuthUserChangePassword(request) => {
                self.with_simple_tokens(|tokens| tokens.invalidate_user(&request.name));
            }
            AuthRequest::AuthDisable(_) if changed => {
                self.with_simple_tokens(SimpleTokens::clear);
            }
            _ => {}
        }
        log(request, !changed);
    }

    /// Copies the tokens of a member that has stopped. Its remaining calls still need them.
    pub fn copy_tokens(&self) -> SavedTokens {
        let mut tokens = SimpleTokens::default();
        self.with_simple_tokens(|current| tokens = current.clone());
        SavedTokens { tokens, users: Arc::clone(&self.users) }
    }

    /// Restores the tokens of users whose password hash is unchanged. `offset` is how much later the current clock
    /// started than the clock that `saved` used. No entry may be applied during this call.
    pub fn restore_tokens(&self, saved: SavedTokens, offset: Duration) {
        let SavedTokens { mut tokens, users: before } = saved;
        // While authentication is disabled this returns `None` for every user, so no token is kept.
        let hash = |users: &Users, name: &str| {
            users.password(name).ok().and_then(|password| password.hash)
        };
        tokens.retain_users(|name| {
            let current = hash(&self.users, name);
            current.is_some() && current == hash(&before, name)
        });
        tokens.change_clock(offset);
        self.with_simple_tokens(|current| *current = tokens);
    }

    fn with_simple_tokens(&self, change: impl FnOnce(&mut SimpleTokens)) {
        if let TokenProvider::Simple(tokens) = &self.tokens {
            change(&mut tokens.lock());
        }
    }

    /// Returns the caller for requests that the member makes itself, such as revoking an expired lease. This is root,
    /// or anonymous while authentication is disabled.
    pub fn internal_caller(&self) -> Caller {
        if !self.is_enabled() {
            return Caller::default();
        }
        Caller { username: ROOT.to_owned(), revision: self.revision() }
    }
}

/// Logs the change with etcd's text. Logs only names, and never a password or its hash.
fn log(request: &AuthRequest, unchanged: bool) {
    match request {
        AuthRequest::AuthEnable(_) if unchanged => {
            tracing::info!("authentication is already enabled; ignored auth enable request");
        }
        AuthRequest::AuthEnable(_) => tracing::info!("enabled authentication"),
        AuthRequest::AuthDisable(_) if unchanged => {}
        AuthRequest::AuthDisable(_) => tracing::info!("disabled authentication"),
        AuthRequest::AuthUserAdd(request) => {
            tracing::info!("user-name" = request.name, "added a user");
        }
        AuthRequest::AuthUserDelete(request) => {
            tracing::info!("user-name" = request.name, "deleted a user");
        }
        AuthRequest::AuthUserChangePassword(request) => {
            tracing::info!("user-name" = request.name, "changed a password of a user");
        }
        AuthRequest::AuthUserGrantRole(request) => {
            let name = &request.user;
            let role = &request.role;
            tracing::info!(
                "user-name" = name,
                "added-role-name" = role,
                "granted a role to a user"
            );
        }
        AuthRequest::AuthUserRevokeRole(request) => {
            let name = &request.name;
            let role = &request.role;
            tracing::info!(
                "user-name" = name,
                "revoked-role-name" = role,
                "revoked a role from a user"
            );
        }
        AuthRequest::AuthRoleAdd(request) => {
            tracing::info!("role-name" = request.name, "created a role");
        }
        AuthRequest::AuthRoleDelete(request) => {
            tracing::info!("role-name" = request.role, "deleted a role");
        }
        AuthRequest::AuthRoleGrantPermission(request) => {
            tracing::info!("user-name" = request.name, "granted/updated a permission to a user");
        }
        AuthRequest::AuthRoleRevokePermission(request) => {
            tracing::info!("role-name" = request.role, "revoked a permission on range");
        }
        _ => {}
    }
}
