//! Creates the root user and enables authentication, before the member serves its first client.
//!
//! ```text
//! publish name and URLs ──> add user root ──> grant role root ──> enable authentication ──> serve clients
//! ```
//! Every member runs these steps at every startup, as long as authentication is disabled and no key has ever been
//! written. A store that contains data is left unchanged, because its clients may not know the password. Another member
//! or an earlier start may have done some of the steps, so repeating a step is not an error. The password of an
//! existing root user is not changed.

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_audit::{Origin, Outcome};
use etched_authentication::{Auth, NoCredentials, Passwords};
use etched_datadir::error::StartError;
use etched_proto::etcdserverpb as pb;
use prost::Message;

use crate::state::config::{Config, RootPassword};
use crate::state::member::MemberState;

/// The name of the root user and of its role, as in etcd.
const ROOT: &str = "root";

/// Validates the root password, if one is configured. Only a new store uses it.
///
/// # Errors
/// The password is unreadable, empty or too long.
pub fn check(config: &Config) -> Result<(), StartError> {
    if config.root_password.is_some() { password(config).map(drop) } else { Ok(()) }
}

/// Returns the configured root password, after validating it.
fn password(config: &Config) -> Result<String, StartError> {
    let reason = match config.root_password.as_ref().map_or(Ok(""), RootPassword::read) {
        Err(reason) => reason,
        Ok("") => "it is empty",
        Ok(password) => match Passwords::check_length(password) {
            Ok(()) => return Ok(password.to_owned()),
            Err(error) => error.status().1,
        },
    };
    Err(StartError::Bootstrap(format!("cannot use the password for the user root: {reason}")))
}

/// The revision of a store without any change.
const FIRST_REVISION: i64 = 1;

/// Returns whether [`create`] still has to create the root user and enable authentication.
pub(crate) fn is_missing(member: &MemberState) -> bool {
    is_unprotected(&member.config, &member.auth)
        && member.reader.current_revision() <= FIRST_REVISION
}

/// Returns whether a root password is configured but authentication is disabled.
pub fn is_unprotected(config: &Config, auth: &Auth) -> bool {
    config.root_password.is_some() && !auth.is_enabled()
}

/// Warns if a root password is configured but authentication remains disabled.
pub fn report(member: &MemberState) {
    if is_unprotected(&member.config, &member.auth) {
        tracing::warn!(
            "authentication stays disabled: the root password only takes effect on an empty database"
        );
    }
}

/// Creates the root user and enables authentication, retrying on failure. Returns once authentication is enabled, the
/// store contains data, or the server stops.
pub(crate) async fn create(member: &MemberState) {
    while is_missing(member) {
        let error = match password(&member.config) {
            // An earlier start with a password was interrupted. Keep waiting, because clients must not reach an
            // unprotected store.
            Err(reason) => reason.to_string(),
            Ok(password) => match enable(member, password).await {
                Ok(()) => {
                    tracing::info!("created the user root and enabled authentication");
                    continue;
                }
                Err(Error::Stopped) => return,
                // Another member enabled authentication first.
                Err(_) if member.auth.is_enabled() => continue,
                Err(error) => error.status().1.to_owned(),
            },
        };
        tracing::warn!(error, "failed to create the user root; trying again");
        tokio::time::sleep(member.config.election_timeout).await;
    }
}

async fn enable(member: &MemberState, password: String) -> Result<(), Error> {
    let user = pb::AuthUserAddRequest {
        name: ROOT.to_owned(),
        hashed_password: member.auth.passwords.hash_for_request(password).await?,
        ..pb::AuthUserAddRequest::default()
    };
    match propose(member, RequestKind::AuthUserAdd, &user).await {
        Ok(()) | Err(Error::UserAlreadyExists) => {}
        Err(error) => return Err(error),
    }
    let role = pb::AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
    propose(member, RequestKind::AuthUserGrantRole, &role).await?;
    propose(member, RequestKind::AuthEnable, &pb::AuthEnableRequest {}).await
}

async fn propose(
    member: &MemberState,
    kind: RequestKind,
    request: &impl Message,
) -> Result<(), Error> {
    let outcome = member.proposals.submit(NoCredentials, kind, &request.encode_to_vec()).await?;
    outcome.result?;
    if let Some(audit) = member.audit.as_ref() {
        let method = match kind {
            RequestKind::AuthUserAdd => "etcdserverpb.Auth/UserAdd",
            RequestKind::AuthUserGrantRole => "etcdserverpb.Auth/UserGrantRole",
            _ => "etcdserverpb.Auth/AuthEnable",
        };
        let request = request.encode_to_vec().into();
        let response = bytes::Bytes::new();
        audit.on_call_end(&Origin::default(), method, Some(&request), Outcome::Done(&response));
    }
    Ok(())
}
