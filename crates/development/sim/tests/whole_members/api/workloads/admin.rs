//! The administrator's commands. They may fail during faults, and the history shows which of them took effect.

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_proto::authpb::{Permission, permission};
use etched_proto::etcdserverpb as pb;
use prost::Message;
use tokio::time::{Instant, sleep};

use super::super::client::rpc::{self, Rpc};
use super::super::client::{APP, Client, PASSWORD, ROOT};
use super::super::history::{GUEST, KEYS, SECRETS};
use super::super::model::Span;
use super::super::plan::{Auth, below};
use super::super::world::World;

/// Creates the users before any fault.
pub(in super::super) async fn add_users(world: &Rc<World>, rng: &mut Rng) {
    if world.settings.auth == Auth::Off {
        return;
    }
    let client = &Client::at(world, ROOT, 0, rng);
    for name in [ROOT, APP, GUEST] {
        let password = PASSWORD.into();
        let user = pb::AuthUserAddRequest { name: name.into(), password, ..Default::default() };
        call_and_expect_ok(client, &rpc::ADD_USER, user).await;
        call_and_expect_ok(client, &rpc::ADD_ROLE, pb::AuthRoleAddRequest { name: name.into() })
            .await;
        call_and_expect_ok(client, &rpc::GRANT_ROLE, role_grant(name)).await;
    }
    // A change to a role must reach each of its users.
    let shared = pb::AuthUserGrantRoleRequest { user: APP.into(), role: GUEST.into() };
    call_and_expect_ok(client, &rpc::GRANT_ROLE, shared).await;
    let everything = Span { key: "a".into(), end: "z".into() };
    call_and_expect_ok(client, &rpc::GRANT_PERMISSION, permission_grant(APP, everything)).await;
    call_and_expect_ok(
        client,
        &rpc::GRANT_PERMISSION,
        permission_grant(GUEST, Span::prefix(SECRETS)),
    )
    .await;
    if world.settings.auth == Auth::On {
        call_and_expect_ok(client, &rpc::ENABLE_AUTH, pb::AuthEnableRequest {}).await;
    }
}

async fn call_and_expect_ok(client: &Client, rpc: &Rpc, request: impl Message) {
    client.call::<()>(rpc, &request).await.expect("a new cluster accepts the command");
}

async fn command(client: &Client, rpc: &Rpc, request: impl Message) {
    let _ = client.call::<()>(rpc, &request).await;
}

fn role_grant(name: &str) -> pb::AuthUserGrantRoleRequest {
    pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() }
}

fn permission_grant(role: &str, Span { key, end }: Span) -> pb::AuthRoleGrantPermissionRequest {
    let perm = Permission { perm_type: permission::Type::Readwrite as i32, key, range_end: end };
    pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) }
}

pub(super) async fn enable_auth(world: &Rc<World>, rng: &mut Rng) {
    command(&Client::any(world, ROOT, rng), &rpc::ENABLE_AUTH, pb::AuthEnableRequest {}).await;
}

/// Changes the guest's password, or takes its role or permission away for a while.
pub(super) async fn change_rights(world: &Rc<World>, rng: &mut Rng) {
    let client = &Client::any(world, ROOT, rng);
    let duration = below(rng, Duration::from_secs(8));
    let name = GUEST.to_owned();
    match rng.below(3) {
        0 => {
            let password = PASSWORD.into();
            let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            command(client, &rpc::CHANGE_PASSWORD, change).await;
        }
        1 => {
            let revocation = pb::AuthUserRevokeRoleRequest { name, role: GUEST.into() };
            command(client, &rpc::REVOKE_ROLE, revocation).await;
            sleep(duration).await;
            command(client, &rpc::GRANT_ROLE, role_grant(GUEST)).await;
        }
        _ => {
            let Span { key, end } = Span::prefix(SECRETS);
            let revocation =
                pb::AuthRoleRevokePermissionRequest { role: name, key, range_end: end };
            command(client, &rpc::REVOKE_PERMISSION, revocation).await;
            sleep(duration).await;
            let grant = permission_grant(GUEST, Span::prefix(SECRETS));
            command(client, &rpc::GRANT_PERMISSION, grant).await;
        }
    }
}

pub(super) async fn compact(world: &Rc<World>, rng: &mut Rng) {
    let retained = Instant::now()
        .checked_sub(world.settings.retention)
        .map_or(1, |time| world.history().revision_at(time));
    let revision = (world.history().seen - rng.pick(&[0, 0, 3, 20])).clamp(1, retained);
    let request = pb::CompactionRequest { revision, physical: rng.chance(30) };
    command(&Client::any(world, ROOT, rng), &rpc::COMPACT, request).await;
}

pub(super) async fn defragment(world: &Rc<World>, rng: &mut Rng) {
    command(&Client::any(world, ROOT, rng), &rpc::DEFRAGMENT, pb::DefragmentRequest {}).await;
}

/// Grants permissions for overlapping ranges to a new role. A grant must replace what the role had for its range.
pub(super) async fn change_role(world: &Rc<World>, rng: &mut Rng) {
    use permission::Type::{Read, Readwrite, Write};
    let client = &Client::any(world, ROOT, rng);
    let role = format!("role{}", world.count("roles", 1));
    command(client, &rpc::ADD_ROLE, pb::AuthRoleAddRequest { name: role.clone() }).await;
    for _ in 0..5 {
        let Span { key, end } = if rng.chance(50) { Span::prefix(KEYS) } else { Span::key(KEYS) };
        let new = Permission {
            perm_type: rng.pick(&[Read, Write, Readwrite]) as i32,
            key,
            range_end: end,
        };
        let grant =
            pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(new.clone()) };
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        // A grant without a response could take effect at any later time.
        let Ok(()) = client.call(&rpc::GRANT_PERMISSION, &grant).await else { return };
        let result = client.call::<pb::AuthRoleGetResponse>(&rpc::GET_ROLE, &request).await;
        let Ok(pb::AuthRoleGetResponse { perm: permissions, .. }) = result else { return };
        let is_wider = |old: &Permission| {
            old.range_end == new.range_end && *old != new && new.perm_type() != Readwrite
        };
        assert!(
            permissions.contains(&new) && !permissions.iter().any(is_wider),
            "a grant results in unexpected permissions: {permissions:?}"
        );
    }
}
