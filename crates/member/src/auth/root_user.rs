//! Creates the root user and enables authentication, before the member serves its first client.
//!
//! ```text
//! publish name and URLs ──> add user root ──> grant role root ──> enable authentication ──> serve clients
//! ```
//! A member with a root password serves no client while authentication is off, unless an operator has disabled it. The
//! member decides once it has caught up, because its own store may be out of date.
//!
//! It runs these steps if no key has been written since the cluster was created or restored, or if root is the only
//! user and has the configured password. Otherwise it exits, because one member's setting must not lock out the clients
//! of a whole cluster. Another member or an earlier start may have done some of the steps, so repeating a step is not
//! an error. The password of an existing root user is not changed.

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_audit::{Origin, Outcome};
use etched_authentication::{Auth, NoCredentials, Passwords};
use etched_datadir::error::StartError;
use etched_proto::etcdserverpb as pb;
use etched_settings::{Config, RootPassword};
use prost::Message;

use crate::state::member::MemberState;

/// The name of the root user and of its role, as in etcd.
const ROOT: &str = "root";

/// Validates the root password, if one is configured. A store without the root user needs it.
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

/// Why a member exits instead of enabling authentication.
const HAS_CLIENTS: &str = "a root password is set, but this cluster has data and no authentication. \
     Enabling it now could lock out its clients. To keep anonymous access, remove ETCD_ROOT_PASSWORD and \
     ETCD_ROOT_PASSWORD_FILE. To protect the data, run etcdctl user add root, etcdctl user grant-role root root and \
     etcdctl auth enable at a member that runs without these variables, and then start this member again";

/// Returns whether the member must not serve clients until [`create`] has succeeded.
pub(crate) fn is_missing(member: &MemberState) -> bool {
    let users = member.auth.users();
    is_unprotected(&member.config, &member.auth)
        && (!users.was_disabled() || users.names().is_empty())
}

/// Returns whether the cluster is new or restored, or whether an earlier attempt has already added the root user.
async fn may_enable(member: &MemberState) -> bool {
    let revision = member.reader.current_revision();
    revision <= FIRST_REVISION
        || member.repair.history.lock().origin == Some(revision)
        || member.auth.users().names() == [ROOT] && has_configured_password(member).await
}

async fn has_configured_password(member: &MemberState) -> bool {
    let Ok(password) = password(&member.config) else { return false };
    let stored = || member.auth.users().stored_password(ROOT);
    matches!(member.auth.passwords.check(&password, stored).await, Ok(Some(_)))
}

/// Returns whether a root password is configured but authentication is disabled.
pub fn is_unprotected(config: &Config, auth: &Auth) -> bool {
    config.root_password.is_some() && !auth.is_enabled()
}

/// Warns if a root password is configured but authentication remains disabled.
pub fn report(member: &MemberState) {
    if is_unprotected(&member.config, &member.auth) {
        tracing::warn!("authentication stays disabled: an operator has disabled it");
    }
}

/// Creates the root user and enables authentication if that is due, retrying on failure. The member must have caught
/// up. Returns whether it may serve clients. If not, it is stopping.
pub(crate) async fn create(member: &MemberState) -> bool {
    // Check again afterwards, because clients can write as soon as another member has enabled authentication.
    if is_missing(member) && !may_enable(member).await && is_missing(member) {
        member.fail(&HAS_CLIENTS);
        return false;
    }
    while is_missing(member) {
        let needs_user = !member.auth.users().has_root();
        let password = match needs_user.then(|| password(&member.config)).transpose() {
            Ok(password) => password,
            Err(reason) => {
                member.fail(&reason);
                return false;
            }
        };
        match enable(member, password).await {
            Ok(()) => tracing::info!("created the user root and enabled authentication"),
            Err(Error::Stopped) => return false,
            // Another member enabled authentication first.
            Err(_) if member.auth.is_enabled() => {}
            Err(error) => {
                let error = error.status().1;
                tracing::warn!(error, "failed to create the user root; trying again");
                tokio::time::sleep(member.config.election_timeout).await;
            }
        }
    }
    true
}

/// Runs the three steps. There is no `password` if the user exists.
async fn enable(member: &MemberState, password: Option<String>) -> Result<(), Error> {
    if let Some(password) = password {
        let user = pb::AuthUserAddRequest {
            name: ROOT.to_owned(),
            hashed_password: member.auth.passwords.hash_for_request(password).await?,
            ..pb::AuthUserAddRequest::default()
        };
        match propose(member, RequestKind::AuthUserAdd, &user).await {
            Ok(()) | Err(Error::UserAlreadyExists) => {}
            Err(error) => return Err(error),
        }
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
