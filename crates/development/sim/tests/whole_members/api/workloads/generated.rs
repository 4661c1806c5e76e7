//! Clients that send generated requests, alone or at the same moment through different members. The model checks
//! every response and every error.

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_proto::authpb::{Permission, permission};
use etched_proto::etcdserverpb as pb;
use prost::Message;
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::super::client::rpc::{self, Rpc};
use super::super::client::{APP, Client, PASSWORD, ROOT};
use super::super::generator::{Generator, Target};
use super::super::history::{GUEST, KEYS, LAST, SECRETS};
use super::super::model::Span;
use super::super::plan::{Auth, below, millis};
use super::super::world::World;
use super::{keys, leases};

/// The name of a user, and of a role, that concurrent calls add, change and delete.
const VISITOR: &str = "visitor";

/// What the calls of a race have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    Key,
    Lease,
    User,
}

pub(super) async fn run(world: &Rc<World>, rng: &mut Rng) {
    let has_users = world.settings.auth != Auth::Off;
    let user = if has_users { rng.pick(&[APP, APP, ROOT, GUEST, GUEST]) } else { APP };
    let client = Client::any(world, user, rng);
    let pause = millis(rng, &[1, 100, 600]);
    for _ in 0..rng.pick(&[20, 40]) {
        if world.is_over() {
            break;
        }
        send(&client, &Target::default(), rng).await;
        sleep(below(rng, pause)).await;
    }
}

/// In each round, one client of each member calls within a round trip of the others. A single member gets two clients.
pub(super) async fn race(world: &Rc<World>, subject: Subject, rng: &mut Rng) {
    let size = world.machines.len();
    let user = if subject == Subject::User { ROOT } else { APP };
    let mut clients: Vec<Rc<Client>> =
        (0..size.max(2)).map(|index| Rc::new(Client::at(world, user, index % size, rng))).collect();
    if subject == Subject::User {
        clients.push(Client::any(world, VISITOR, rng));
    }
    let target = Target {
        key: Some(keys::any_key(rng.pick(&[KEYS, SECRETS, LAST]), rng)),
        lease: (subject == Subject::Lease).then(|| rng.pick(&[1, 2, -1])),
    };
    for _ in 0..rng.pick(&[8, 16]) {
        if world.is_over() {
            break;
        }
        let spread = world.settings.peer_latency * rng.pick(&[0, 2]);
        let start = |client: &Rc<Client>| {
            let client = Rc::clone(client);
            let target = target.clone();
            let mut rng = Rng::new(rng.next_u64());
            spawn_local(async move {
                sleep(below(&mut rng, spread)).await;
                compete(&client, subject, &target, &mut rng).await;
            })
        };
        for call in Vec::from_iter(clients.iter().map(start)) {
            call.await.expect("a panic ends the process");
        }
        world.count("races", 1);
        sleep(below(rng, Duration::from_millis(400))).await;
    }
}

async fn compete(client: &Client, subject: Subject, target: &Target, rng: &mut Rng) {
    match (subject, target.lease) {
        (Subject::User, _) if client.user == ROOT => change_visitor(client, rng).await,
        (Subject::Lease, Some(id)) if rng.chance(60) => use_lease(client, id, rng).await,
        _ => send(client, target, rng).await,
    }
}

async fn send(client: &Client, target: &Target, rng: &mut Rng) {
    let request = Generator::new(&client.world, target, rng).request();
    client.world.count("generated requests", 1);
    let _ = keys::execute(client, request).await;
}

async fn use_lease(client: &Client, id: i64, rng: &mut Rng) {
    let ttl = rng.pick(&[0, 2, 2, 5, 5, i64::MAX]);
    match rng.below(4) {
        0 | 1 => call(client, &rpc::GRANT, pb::LeaseGrantRequest { id, ttl }).await,
        2 => call(client, &rpc::REVOKE, pb::LeaseRevokeRequest { id }).await,
        _ => _ = leases::time_to_live(client, id).await,
    }
}

/// Additions are more likely than removals, so that the visitor often has some rights.
async fn change_visitor(client: &Client, rng: &mut Rng) {
    use permission::Type::{Read, Readwrite, Write};
    let name = VISITOR.to_owned();
    let role = rng.pick(&[VISITOR, VISITOR, GUEST]).to_owned();
    let password = PASSWORD.to_owned();
    let Span { key, end: range_end } = Span::prefix(rng.pick(&[KEYS, SECRETS, LAST]));
    match rng.below(18) {
        0 | 1 => {
            let user = pb::AuthUserAddRequest { name, password, ..Default::default() };
            call(client, &rpc::ADD_USER, user).await;
        }
        2 | 3 => call(client, &rpc::ADD_ROLE, pb::AuthRoleAddRequest { name }).await,
        4..=7 => {
            call(client, &rpc::GRANT_ROLE, pb::AuthUserGrantRoleRequest { user: name, role }).await;
        }
        8..=10 => {
            let perm_type = rng.pick(&[Read, Write, Readwrite]) as i32;
            let perm = Some(Permission { perm_type, key, range_end });
            let grant = pb::AuthRoleGrantPermissionRequest { name, perm };
            call(client, &rpc::GRANT_PERMISSION, grant).await;
        }
        11 => {
            let revocation = pb::AuthRoleRevokePermissionRequest { role: name, key, range_end };
            call(client, &rpc::REVOKE_PERMISSION, revocation).await;
        }
        12 | 13 => {
            call(client, &rpc::REVOKE_ROLE, pb::AuthUserRevokeRoleRequest { name, role }).await
        }
        14 => {
            let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            call(client, &rpc::CHANGE_PASSWORD, change).await;
        }
        15 | 16 => call(client, &rpc::DELETE_ROLE, pb::AuthRoleDeleteRequest { role: name }).await,
        _ => call(client, &rpc::DELETE_USER, pb::AuthUserDeleteRequest { name }).await,
    }
}

/// The client itself compares the outcome with the model.
async fn call(client: &Client, rpc: &Rpc, request: impl Message) {
    let _ = client.call::<()>(rpc, &request).await;
}
