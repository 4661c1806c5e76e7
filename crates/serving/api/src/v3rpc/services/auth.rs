//! `etcdserverpb.Auth`.
//!
//! Every call goes through the raft log, even a read. Calls are therefore linearizable, and are authorized during
//! apply. Plaintext passwords never enter the raft log: they are hashed or verified beforehand.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::{AuthRequest, RequestKind};
use etched_apply::response::{ApplyResponse, AuthResponse, Outcome};
use etched_authentication::{Credentials, Passwords};
use etched_member::auth::exposure;
use etched_member::state::member::MemberState;
use etched_net::origin::CallContext;
use etched_permissions::Action;
use etched_proto::etcdserverpb as pb;
use prost::Message;
use tonic::{Request, Status};

use crate::admission::writes::ProposalQueue;
use crate::state::limits;
use crate::tonic_services::auth_server::Auth;
use crate::v3rpc::responses::reply::{Reply, mismatch};

/// Maximum length of a user or role name. Snapshots store these names as bbolt keys, which have this limit.
const NAME_BYTES_MAX: usize = 32_768;
/// A password change up to this size is never refused for lack of memory.
const PASSWORD_CHANGE_BYTES: usize = 1 << 10;

fn check_name(name: &str) -> Result<(), Error> {
    if name.len() > NAME_BYTES_MAX { Err(Error::RequestTooLarge) } else { Ok(()) }
}

type Header = Option<pb::ResponseHeader>;

/// The service for one call.
pub(crate) struct AuthService {
    pub(crate) member: Arc<MemberState>,
    pub(crate) writes: ProposalQueue,
    pub(crate) context: CallContext,
    pub(crate) credentials: Credentials,
    /// The request as the client encoded it, for the raft log.
    pub(crate) body: Bytes,
}

impl AuthService {
    /// Proposes a request, and returns its response.
    async fn propose(
        &self,
        credentials: &Credentials,
        kind: RequestKind,
        body: &[u8],
    ) -> Result<(Header, AuthResponse), Status> {
        if self.member.auth.is_enabled()
            && self.member.authorizer.may_lose_authentication(credentials)
        {
            // The apply step checks only the user name, so catch up first: a password change that this member has not
            // applied yet may have invalidated the token.
            self.member.authorizer.catch_up_for_proposal().await?;
        }
        let outcome = self.execute(credentials, kind, body).await?;
        match outcome.result? {
            ApplyResponse::Auth(response) => {
                Ok((Some(self.member.raft.header(outcome.revision)), *response))
            }
            _ => Err(mismatch()),
        }
    }

    /// Passes a request to the admission queue, unless it would exceed the budget for users and roles.
    async fn execute(
        &self,
        credentials: &Credentials,
        kind: RequestKind,
        body: &[u8],
    ) -> Result<Outcome, Status> {
        use RequestKind::{
            AuthRoleAdd, AuthRoleGet, AuthRoleGrantPermission, AuthRoleList, AuthUserAdd,
            AuthUserChangePassword, AuthUserGrantRole, AuthUserList,
        };
        let may_grow = match kind {
            AuthUserAdd | AuthUserGrantRole | AuthRoleAdd | AuthRoleGrantPermission => true,
            // A client can send any bytes as the hash.
            AuthUserChangePassword => body.len() > PASSWORD_CHANGE_BYTES,
            _ => false,
        };
        if may_grow && let Err(refusal) = limits::check_users(&self.member, body.len()) {
            self.member.authorizer.authorize(credentials, Action::Admin)?;
            return Err(refusal);
        }
        // These requests can copy most of the store, so few of them may be in flight if it is large.
        let work = match kind {
            AuthUserList | AuthRoleList | AuthRoleGet | AuthRoleGrantPermission => {
                self.member.auth.users().memory_bytes()
            }
            _ => 0,
        };
        let body = Bytes::copy_from_slice(body);
        self.writes.execute(self.context, credentials, kind, &body, work).await
    }

    /// Proposes the client's request, for methods whose response is only a header.
    async fn forward(&self, kind: RequestKind) -> Result<Header, Status> {
        Ok(self.propose(&self.credentials, kind, &self.body).await?.0)
    }

    /// Proposes the client's request, for methods that return a list of names.
    async fn propose_for_names(&self, kind: RequestKind) -> Result<(Header, Vec<String>), Status> {
        match self.propose(&self.credentials, kind, &self.body).await? {
            (header, AuthResponse::Names(names)) => Ok((header, names)),
            _ => Err(mismatch()),
        }
    }

    /// Proposes a login. If most members have lost their WAL, it can wait forever behind a write. The member then
    /// issues a token that only it knows, because a snapshot of its open files may be the last copy of the data.
    async fn log_in(
        &self,
        request: pb::InternalAuthenticateRequest,
    ) -> Result<(Header, AuthResponse), Status> {
        let MemberState { auth, config, lifecycle, raft, reader, .. } = &*self.member;
        let anonymous = Credentials::default();
        let body = request.encode_to_vec();
        let proposed = self.propose(&anonymous, RequestKind::Authenticate, &body);
        if !raft.lacks_wal() {
            return proposed.await;
        }
        if let Ok(response) = tokio::time::timeout(config.election_timeout, proposed).await {
            return response;
        }
        let assigned = format!("{}.{}", request.simple_token, raft.log_position().applied);
        auth.after_apply(&AuthRequest::Authenticate(request), false, lifecycle.now());
        let token = AuthResponse::Token { assigned, revision: auth.revision() };
        Ok((Some(raft.header(reader.current_revision())), token))
    }

    /// Verifies the password. Returns the auth store's revision at the time of the check.
    async fn check_password(&self, request: &pb::AuthenticateRequest) -> Result<u64, Error> {
        let stored = || self.member.auth.password(&request.name);
        let revision = self.member.auth.passwords.check(&request.password, stored).await?;
        revision.ok_or(Error::AuthFailed)
    }

    /// Hashes a password for the raft log. A caller without permission to change users is rejected before the costly
    /// hash. Apply checks the permission again.
    async fn hash_password(&self, password: String) -> Result<String, Error> {
        Passwords::check_length(&password)?;
        if self.member.auth.is_enabled() {
            self.member.reads.wait_for_linearizable_read().await?;
            self.member.authorizer.authorize(&self.credentials, Action::Admin)?;
        }
        self.member.auth.passwords.hash_for_request(password).await
    }
}

#[tonic::async_trait]
impl Auth for AuthService {
    /// Grants a permission, but rejects a grant that would report success while leaving an older permission in force.
    /// The apply step cannot fix this, because it must behave as in etcd. Revoking the old permission and then granting
    /// the new one would not be atomic: in between, the role's reads would fail and its watches would end.
    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Reply<pb::AuthRoleGrantPermissionResponse> {
        self.member.authorizer.catch_up_for_proposal().await?;
        if self.member.auth.users().grant_leaves_conflicting_permission(request.get_ref()) {
            self.member.authorizer.authorize(&self.credentials, Action::Admin)?;
            return Err(Status::failed_precondition(
                "etched: the role would keep its older permission for this range; revoke that permission first, or \
                 grant readwrite",
            ));
        }
        let kind = RequestKind::AuthRoleGrantPermission;
        let outcome = self.execute(&self.credentials, kind, &self.body).await?;
        outcome.result?;
        let header = Some(self.member.raft.header(outcome.revision));
        Ok(pb::AuthRoleGrantPermissionResponse { header }.into())
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Reply<pb::AuthRoleAddResponse> {
        check_name(&request.get_ref().name)?;
        Ok(pb::AuthRoleAddResponse { header: self.forward(RequestKind::AuthRoleAdd).await? }.into())
    }

    async fn auth_status(
        &self,
        _: Request<pb::AuthStatusRequest>,
    ) -> Reply<pb::AuthStatusResponse> {
        match self.propose(&self.credentials, RequestKind::AuthStatus, &self.body).await? {
            (header, AuthResponse::Status { enabled, revision }) => {
                Ok(pb::AuthStatusResponse { header, enabled, auth_revision: revision }.into())
            }
            _ => Err(mismatch()),
        }
    }

    /// Checks a password, and returns a token.
    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Reply<pb::AuthenticateResponse> {
        let request = request.into_inner();
        self.member.reads.wait_for_linearizable_read().await?;
        loop {
            let checked_revision = match self.check_password(&request).await {
                Ok(revision) => revision,
                Err(error) => {
                    if error != Error::AuthNotEnabled {
                        let user = &request.name;
                        let error = error.status().1;
                        tracing::warn!(user, error, "invalid authentication was requested");
                    }
                    return Err(error.into());
                }
            };
            let internal = pb::InternalAuthenticateRequest {
                name: request.name.clone(),
                password: String::new(),
                simple_token: self.member.auth.generate_token_prefix(),
            };
            let (header, AuthResponse::Token { assigned, revision }) =
                self.log_in(internal).await?
            else {
                return Err(mismatch());
            };
            if self.member.lifecycle.is_restarting() {
                // This run does not see the snapshot's users, so the next run must verify the password again.
                return Err(Error::Stopped.into());
            }
            // The password may have changed between its verification and the issuing of the token.
            if checked_revision != self.member.auth.revision() {
                tracing::info!("revision when password checked became stale; retrying");
                continue;
            }
            let token = self.member.auth.token(request.name.clone(), assigned, revision).await;
            if token != Err(Error::AuthOldRevision) {
                return Ok(pb::AuthenticateResponse { header, token: token? }.into());
            }
        }
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Reply<pb::AuthUserAddResponse> {
        let mut request = request.into_inner();
        check_name(&request.name)?;
        let password = std::mem::take(&mut request.password);
        if !request.options.is_some_and(|options| options.no_password) {
            request.hashed_password = self.hash_password(password).await?;
        }
        let body = request.encode_to_vec();
        let (header, _) = self.propose(&self.credentials, RequestKind::AuthUserAdd, &body).await?;
        Ok(pb::AuthUserAddResponse { header }.into())
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Reply<pb::AuthUserChangePasswordResponse> {
        let mut request = request.into_inner();
        let password = std::mem::take(&mut request.password);
        if !password.is_empty() {
            request.hashed_password = self.hash_password(password).await?;
        }
        let body = request.encode_to_vec();
        let (header, _) =
            self.propose(&self.credentials, RequestKind::AuthUserChangePassword, &body).await?;
        Ok(pb::AuthUserChangePasswordResponse { header }.into())
    }

    async fn user_get(&self, _: Request<pb::AuthUserGetRequest>) -> Reply<pb::AuthUserGetResponse> {
        let (header, roles) = self.propose_for_names(RequestKind::AuthUserGet).await?;
        Ok(pb::AuthUserGetResponse { header, roles }.into())
    }

    async fn user_list(
        &self,
        _: Request<pb::AuthUserListRequest>,
    ) -> Reply<pb::AuthUserListResponse> {
        let (header, users) = self.propose_for_names(RequestKind::AuthUserList).await?;
        Ok(pb::AuthUserListResponse { header, users }.into())
    }

    async fn role_list(
        &self,
        _: Request<pb::AuthRoleListRequest>,
    ) -> Reply<pb::AuthRoleListResponse> {
        let (header, roles) = self.propose_for_names(RequestKind::AuthRoleList).await?;
        Ok(pb::AuthRoleListResponse { header, roles }.into())
    }

    async fn role_get(&self, _: Request<pb::AuthRoleGetRequest>) -> Reply<pb::AuthRoleGetResponse> {
        match self.propose(&self.credentials, RequestKind::AuthRoleGet, &self.body).await? {
            (header, AuthResponse::Permissions(perm)) => {
                Ok(pb::AuthRoleGetResponse { header, perm }.into())
            }
            _ => Err(mismatch()),
        }
    }

    async fn auth_enable(
        &self,
        _: Request<pb::AuthEnableRequest>,
    ) -> Reply<pb::AuthEnableResponse> {
        Ok(pb::AuthEnableResponse { header: self.forward(RequestKind::AuthEnable).await? }.into())
    }

    async fn auth_disable(
        &self,
        _: Request<pb::AuthDisableRequest>,
    ) -> Reply<pb::AuthDisableResponse> {
        // The member would exit afterwards, and so would all others with the same settings.
        if exposure::exposed_address(&self.member.config).is_some() {
            return Err(Status::failed_precondition(
                "etched: this server requires authentication; restart all members with ALLOW_NONE_AUTHENTICATION=yes first",
            ));
        }
        Ok(pb::AuthDisableResponse { header: self.forward(RequestKind::AuthDisable).await? }.into())
    }

    async fn user_delete(
        &self,
        _: Request<pb::AuthUserDeleteRequest>,
    ) -> Reply<pb::AuthUserDeleteResponse> {
        let header = self.forward(RequestKind::AuthUserDelete).await?;
        Ok(pb::AuthUserDeleteResponse { header }.into())
    }

    async fn user_grant_role(
        &self,
        _: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Reply<pb::AuthUserGrantRoleResponse> {
        let header = self.forward(RequestKind::AuthUserGrantRole).await?;
        Ok(pb::AuthUserGrantRoleResponse { header }.into())
    }

    async fn user_revoke_role(
        &self,
        _: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Reply<pb::AuthUserRevokeRoleResponse> {
        let header = self.forward(RequestKind::AuthUserRevokeRole).await?;
        Ok(pb::AuthUserRevokeRoleResponse { header }.into())
    }

    async fn role_delete(
        &self,
        _: Request<pb::AuthRoleDeleteRequest>,
    ) -> Reply<pb::AuthRoleDeleteResponse> {
        let header = self.forward(RequestKind::AuthRoleDelete).await?;
        Ok(pb::AuthRoleDeleteResponse { header }.into())
    }

    async fn role_revoke_permission(
        &self,
        _: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Reply<pb::AuthRoleRevokePermissionResponse> {
        let header = self.forward(RequestKind::AuthRoleRevokePermission).await?;
        Ok(pb::AuthRoleRevokePermissionResponse { header }.into())
    }
}
