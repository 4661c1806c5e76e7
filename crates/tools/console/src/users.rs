//! Lists the cluster's users and roles. etcd shows all of them to root. Other users see only themselves and their
//! roles.

use etched_client::Channel;
use etched_proto::authpb::permission::Type as Access;
use etched_proto::etcdserverpb as pb;
use serde::Serialize;

use crate::cluster::require_leader;
use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;

/// Maximum number of users, and of roles, per response.
const NAMES_MAX: usize = 100;

#[derive(Debug, Serialize)]
pub(crate) struct Users {
    is_enabled: bool,
    /// Whether the lists are complete, rather than limited to the console's user.
    is_all: bool,
    users: Vec<User>,
    roles: Vec<Role>,
}

#[derive(Debug, Serialize)]
struct User {
    name: String,
    roles: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Role {
    name: String,
    permissions: Vec<Permission>,
}

#[derive(Debug, Serialize)]
struct Permission {
    access: &'static str,
    key: Key,
    range_end: Key,
}

/// Sends a request to the Auth service.
macro_rules! ask {
    ($store:expr, $method:ident, $request:expr) => {{
        let ask = |channel: Channel| {
            let request = $request;
            async move { channel.auth().$method(request).await }
        };
        $store.read(ask).await
    }};
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn users(store: &Store) -> Result<Users, StoreError> {
    require_leader(store).await?;
    let is_enabled = match ask!(store, auth_status, pb::AuthStatusRequest {}) {
        Err(StoreError::Denied) => true,
        status => status?.enabled,
    };
    let (is_all, names) = match ask!(store, user_list, pb::AuthUserListRequest {}) {
        Err(StoreError::Denied) => (false, store.user_name().into_iter().collect()),
        list => (true, list?.users),
    };
    let mut users = Users { is_enabled, is_all, users: Vec::new(), roles: Vec::new() };
    for name in names.into_iter().take(NAMES_MAX) {
        let roles = ask!(store, user_get, pb::AuthUserGetRequest { name: name.clone() })?.roles;
        users.users.push(User { name, roles });
    }
    let names = if is_all {
        ask!(store, role_list, pb::AuthRoleListRequest {})?.roles
    } else {
        users.users.iter().flat_map(|user| user.roles.clone()).collect()
    };
    for name in names.into_iter().take(NAMES_MAX) {
        users.roles.push(role(store, name).await?);
    }
    Ok(users)
}

async fn role(store: &Store, name: String) -> Result<Role, StoreError> {
    let permissions = ask!(store, role_get, pb::AuthRoleGetRequest { role: name.clone() })?.perm;
    let permissions = permissions.into_iter().map(|permission| Permission {
        access: match permission.perm_type() {
            Access::Read => "read",
            Access::Write => "write",
            Access::Readwrite => "read and write",
        },
        key: Key(permission.key),
        range_end: Key(permission.range_end),
    });
    Ok(Role { name, permissions: permissions.collect() })
}
