//! The administrator's commands. They may fail during faults, and the history shows which of them took effect.

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_proto::authpb::{Permission, permission};
use etched_proto::etcdserverpb as pb;
use prost::Message;
use tokio::time::sleep;
use tonic::Code;

use super::super::client::rpc::{self, Rpc};
use super::super::client::{APP, Client, PASSWORD, ROOT};
use super::super::history::{GUEST, SECRETS, Span};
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
        must(client, &rpc::ADD_USER, user).await;
        must(client, &rpc::ADD_ROLE, pb::AuthRoleAddRequest { name: name.into() }).await;
        must(client, &rpc::GRANT_ROLE, role_grant(name)).await;
    }
    let everything = Span { key: "a".into(), end: "z".into() };
    must(client, &rpc::GRANT_PERMISSION, permission_grant(APP, everything)).await;
    must(client, &rpc::GRANT_PERMISSION, permission_grant(GUEST, Span::prefix(SECRETS))).await;
    if world.settings.auth == Auth::On {
        must(client, &rpc::ENABLE_AUTH, pb::AuthEnableRequest {}).await;
    }
}

async fn must(client: &Client, rpc: &Rpc, request: impl Message) {
    client.call::<()>(rpc, &request).await.expect("a new cluster takes the command");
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
    let time = below(rng, Duration::from_secs(8));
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
            sleep(time).await;
            command(client, &rpc::GRANT_ROLE, role_grant(GUEST)).await;
        }
        _ => {
            let Span { key, end } = Span::prefix(SECRETS);
            let revocation =
                pb::AuthRoleRevokePermissionRequest { role: name, key, range_end: end };
            command(client, &rpc::REVOKE_PERMISSION, revocation).await;
            sleep(time).await;
            let grant = permission_grant(GUEST, Span::prefix(SECRETS));
            command(client, &rpc::GRANT_PERMISSION, grant).await;
        }
    }
}

pub(super) async fn compact(world: &Rc<World>, rng: &mut Rng) {
    let revision = (world.history().seen - rng.pick(&[0, 0, 3, 20])).max(1);
    let request = pb::CompactionRequest { revision, physical: rng.chance(30) };
    command(&Client::any(world, ROOT, rng), &rpc::COMPACT, request).await;
}

pub(super) async fn defragment(world: &Rc<World>, rng: &mut Rng) {
    command(&Client::any(world, ROOT, rng), &rpc::DEFRAGMENT, pb::DefragmentRequest {}).await;
}

/// Adds a learner that never starts, possibly with a typo in its URL, and may remove it again.
pub(super) async fn add_learner(world: &Rc<World>, rng: &mut Rng) {
    let client = &Client::any(world, ROOT, rng);
    let url =
        rng.pick(&["http://127.0.0.1:99", "http://127.0.0.1:238000", "127.0.0.1:99", "http://:"]);
    let request = pb::MemberAddRequest { peer_ur_ls: vec![url.into()], is_learner: true };
    match client.call::<pb::MemberAddResponse>(&rpc::ADD_MEMBER, &request).await {
        Ok(response) if rng.chance(70) => {
            sleep(below(rng, Duration::from_secs(10))).await;
            let id = response.member.expect("the new member").id;
            command(client, &rpc::REMOVE_MEMBER, pb::MemberRemoveRequest { id }).await;
        }
        Err(status) if status.code() == Code::InvalidArgument => {
            assert_ne!(url, "http://127.0.0.1:99", "a valid URL is refused: {status}");
        }
        _ => {}
    }
}
