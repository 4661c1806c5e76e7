//! What this member does after a change of users and roles: it ends tokens, forgets checked passwords and writes a log line.

use std::time::Duration;

use etched_apply::raft_request::AuthRequest;
use etched_auth_store::{Caller, ROOT, SimpleTokens};

use super::{Auth, TokenProvider};

impl Auth {
    /// Called after a request was applied at `now`. `changed` is whether users or roles changed.
    pub fn after_apply(&self, request: &AuthRequest, changed: bool, now: Duration) {
        if changed {
            self.passwords.invalidate_cache(self.revision());
        }
        match request {
            // A login at a member with JWT has an empty prefix. It is not registered, because anybody could guess that
            // token.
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

    fn with_simple_tokens(&self, change: impl FnOnce(&mut SimpleTokens)) {
        if let TokenProvider::Simple(tokens) = &self.tokens {
            change(&mut tokens.lock());
        }
    }

    /// The caller for this member's own requests, such as the revocation of an expired lease: root, or an empty name
    /// while authentication is disabled.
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
            let (name, role) = (&request.user, &request.role);
            tracing::info!(
                "user-name" = name,
                "added-role-name" = role,
                "granted a role to a user"
            );
        }
        AuthRequest::AuthUserRevokeRole(request) => {
            let (name, role) = (&request.name, &request.role);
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
