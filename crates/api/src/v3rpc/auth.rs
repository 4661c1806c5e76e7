//! `etcdserverpb.Auth`.
//!
//! Every call goes through the log, even a read. So it is linearizable, and apply decides whether its caller is
//! allowed. Passwords do not get into the log: they are hashed or checked before.

use std::sync::Arc;

use bytes::Bytes;
use etched_apply::answer::{Answer, AuthAnswer};
use etched_apply::error::Error;
use etched_apply::raft_request::Field;
use etched_auth_store::Action;
use etched_authentication::{Credentials, HasCredentials, NoCredentials, Passwords};
use etched_proto::etcdserverpb as pb;
use prost::Message;
use tonic::Status;

use super::reply::reply;
use crate::state::Api;
use etched_net::grpc::Framed;

/// Most bytes in the name of a user or role. This is the limit for a key in a bbolt file, and snapshots have the names
/// there.
const NAME_BYTES_MAX: usize = 32_768;

fn check_name(name: &str) -> Result<(), Error> {
    if name.len() > NAME_BYTES_MAX { Err(Error::RequestTooLarge) } else { Ok(()) }
}

/// Proposes a request, and returns its answer.
async fn ask(
    shared: &Api,
    credentials: impl HasCredentials,
    field: Field,
    body: &[u8],
) -> Result<(pb::ResponseHeader, AuthAnswer), Status> {
    if shared.auth.is_enabled() && shared.may_be_signed_out(credentials.credentials()) {
        // Apply checks only the name of the caller. A new password may have ended its token.
        shared.catch_up_for_proposal().await?;
    }
    let outcome = shared.writes.propose(credentials, field, body, 0).await?;
    match shared.answer(outcome.result)? {
        Answer::Auth(answer) => Ok((shared.header(outcome.revision), *answer)),
        _ => Err(mismatch()),
    }
}

fn mismatch() -> Status {
    debug_assert!(false, "apply answered another request");
    Status::internal("etched: the answer does not belong to the request")
}

/// Defines methods that change something and have an empty answer.
macro_rules! changes {
    ($($name:ident: $request:ident => $field:ident, $response:ident;)*) => {
        $(pub(super) async fn $name(
            shared: Arc<Api>,
            _: pb::$request,
            body: Bytes,
            credentials: Credentials,
        ) -> Result<Framed, Status> {
            let (header, _) = ask(&shared, &credentials, Field::$field, &body).await?;
            reply(&pb::$response { header: Some(header) })
        })*
    };
}

changes! {
    enable: AuthEnableRequest => AuthEnable, AuthEnableResponse;
    disable: AuthDisableRequest => AuthDisable, AuthDisableResponse;
    user_delete: AuthUserDeleteRequest => AuthUserDelete, AuthUserDeleteResponse;
    user_grant_role: AuthUserGrantRoleRequest => AuthUserGrantRole, AuthUserGrantRoleResponse;
    user_revoke_role: AuthUserRevokeRoleRequest => AuthUserRevokeRole, AuthUserRevokeRoleResponse;
    role_delete: AuthRoleDeleteRequest => AuthRoleDelete, AuthRoleDeleteResponse;
    role_revoke_permission: AuthRoleRevokePermissionRequest =>
        AuthRoleRevokePermission, AuthRoleRevokePermissionResponse;
}

/// Refuses a grant that would report success and leave an older right in force. Apply must stay as in etcd. A revocation
/// and a grant in its place would not be atomic: between them, the role's reads would fail and its watches would end.
pub(super) async fn role_grant_permission(
    shared: Arc<Api>,
    request: pb::AuthRoleGrantPermissionRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    shared.catch_up_for_proposal().await?;
    if shared.auth.users().grant_leaves_other_right(&request) {
        shared.require(&credentials, Action::Admin)?;
        return Err(Status::failed_precondition(
            "etched: the role would keep its older permission for this range; revoke that permission first, or \
             grant readwrite",
        ));
    }
    let outcome =
        shared.writes.propose(&credentials, Field::AuthRoleGrantPermission, &body, 0).await?;
    shared.answer(outcome.result)?;
    reply(&pb::AuthRoleGrantPermissionResponse { header: Some(shared.header(outcome.revision)) })
}

pub(super) async fn role_add(
    shared: Arc<Api>,
    request: pb::AuthRoleAddRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    check_name(&request.name)?;
    let (header, _) = ask(&shared, &credentials, Field::AuthRoleAdd, &body).await?;
    reply(&pb::AuthRoleAddResponse { header: Some(header) })
}

pub(super) async fn status(
    shared: Arc<Api>,
    _: pb::AuthStatusRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    match ask(&shared, &credentials, Field::AuthStatus, &body).await? {
        (header, AuthAnswer::Status { enabled, revision }) => reply(&pb::AuthStatusResponse {
            header: Some(header),
            enabled,
            auth_revision: revision,
        }),
        _ => Err(mismatch()),
    }
}

/// Checks a password, and returns a token.
pub(super) async fn authenticate(
    shared: Arc<Api>,
    request: pb::AuthenticateRequest,
    _: Bytes,
    _: Credentials,
) -> Result<Framed, Status> {
    shared.wait_for_linearizable_read().await?;
    loop {
        let checked = match check_password(&shared, &request).await {
            Ok(revision) => revision,
            Err(error) => {
                if error != Error::AuthNotEnabled {
                    let (user, error) = (&request.name, error.status().1);
                    tracing::warn!(user, error, "invalid authentication was requested");
                }
                return Err(error.into());
            }
        };
        let internal = pb::InternalAuthenticateRequest {
            name: request.name.clone(),
            password: String::new(),
            simple_token: shared.auth.draw_letters(),
        };
        let body = internal.encode_to_vec();
        let answer = ask(&shared, NoCredentials, Field::Authenticate, &body).await?;
        let (header, AuthAnswer::Token { assigned, revision }) = answer else {
            return Err(mismatch());
        };
        // The password may have been changed between its check and the token.
        if checked != shared.auth.revision() {
            tracing::info!("revision when password checked became stale; retrying");
            continue;
        }
        let token = shared.auth.token(request.name, assigned, revision).await?;
        return reply(&pb::AuthenticateResponse { header: Some(header), token });
    }
}

/// Checks the password. Returns the revision of the auth store at the check.
async fn check_password(shared: &Api, request: &pb::AuthenticateRequest) -> Result<u64, Error> {
    let stored = || shared.auth.password(&request.name);
    let revision = shared.auth.passwords.check(&request.password, stored).await?;
    revision.ok_or(Error::AuthFailed)
}

/// Hashes a password for the log. A caller that may not change users is refused before the costly hash. Apply checks
/// the permission again.
async fn hashed(
    shared: &Api,
    credentials: &Credentials,
    password: String,
) -> Result<String, Error> {
    Passwords::check_length(&password)?;
    if shared.auth.is_enabled() {
        shared.wait_for_linearizable_read().await?;
        shared.require(credentials, Action::Admin)?;
    }
    shared.auth.passwords.hash_for_request(password).await
}

pub(super) async fn user_add(
    shared: Arc<Api>,
    mut request: pb::AuthUserAddRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    check_name(&request.name)?;
    let password = std::mem::take(&mut request.password);
    if !request.options.is_some_and(|options| options.no_password) {
        request.hashed_password = hashed(&shared, &credentials, password).await?;
    }
    let body = request.encode_to_vec();
    let (header, _) = ask(&shared, &credentials, Field::AuthUserAdd, &body).await?;
    reply(&pb::AuthUserAddResponse { header: Some(header) })
}

pub(super) async fn user_change_password(
    shared: Arc<Api>,
    mut request: pb::AuthUserChangePasswordRequest,
    _: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let password = std::mem::take(&mut request.password);
    if !password.is_empty() {
        request.hashed_password = hashed(&shared, &credentials, password).await?;
    }
    let body = request.encode_to_vec();
    let (header, _) = ask(&shared, &credentials, Field::AuthUserChangePassword, &body).await?;
    reply(&pb::AuthUserChangePasswordResponse { header: Some(header) })
}

pub(super) async fn user_get(
    shared: Arc<Api>,
    _: pb::AuthUserGetRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let (header, roles) = names(&shared, &credentials, Field::AuthUserGet, &body).await?;
    reply(&pb::AuthUserGetResponse { header: Some(header), roles })
}

pub(super) async fn user_list(
    shared: Arc<Api>,
    _: pb::AuthUserListRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let (header, users) = names(&shared, &credentials, Field::AuthUserList, &body).await?;
    reply(&pb::AuthUserListResponse { header: Some(header), users })
}

pub(super) async fn role_list(
    shared: Arc<Api>,
    _: pb::AuthRoleListRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    let (header, roles) = names(&shared, &credentials, Field::AuthRoleList, &body).await?;
    reply(&pb::AuthRoleListResponse { header: Some(header), roles })
}

async fn names(
    shared: &Api,
    credentials: &Credentials,
    field: Field,
    body: &[u8],
) -> Result<(pb::ResponseHeader, Vec<String>), Status> {
    match ask(shared, credentials, field, body).await? {
        (header, AuthAnswer::Names(names)) => Ok((header, names)),
        _ => Err(mismatch()),
    }
}

pub(super) async fn role_get(
    shared: Arc<Api>,
    _: pb::AuthRoleGetRequest,
    body: Bytes,
    credentials: Credentials,
) -> Result<Framed, Status> {
    match ask(&shared, &credentials, Field::AuthRoleGet, &body).await? {
        (header, AuthAnswer::Permissions(perm)) => {
            reply(&pb::AuthRoleGetResponse { header: Some(header), perm })
        }
        _ => Err(mismatch()),
    }
}
