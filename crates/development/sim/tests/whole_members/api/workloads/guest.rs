//! A user whose permissions are repeatedly revoked and granted. A call that starts and ends while they are revoked must
//! not succeed.

use std::rc::Rc;

use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use tokio::time::sleep;

use super::super::client::{Client, Style, rpc};
use super::super::history::{GUEST, SECRETS};
use super::super::model::Span;
use super::super::plan::{below, millis};
use super::super::world::World;
use super::{keys, leases};

/// The calls differ in how the server checks the caller's rights.
#[derive(Clone, Copy)]
enum Operation {
    Put,
    TimeToLive,
    Grant,
    ListLeases,
    RangeStream,
    Range,
}

/// `ListLeases` counts twice, because it is the only call that a member serves without a quorum.
const OPERATIONS: [Operation; 7] = {
    use Operation::*;
    [Put, TimeToLive, Grant, ListLeases, ListLeases, RangeStream, Range]
};

pub(super) async fn run(world: &Rc<World>, rng: &mut Rng) {
    let client = Client::any(world, GUEST, rng);
    let pause = millis(rng, &[200, 1000]);
    // A call that waits at a lagging member keeps a client from its other habits, so most clients have only one.
    let count = rng.pick(&[1, 1, 4]);
    let operations: Vec<Operation> = (0..count).map(|_| rng.pick(&OPERATIONS)).collect();
    for _ in 0..40 {
        if world.is_over() {
            break;
        }
        let before = world.history().rights;
        let has_access = use_rights(&client, rng.pick(&operations), rng).await;
        if before.denied_since.is_some() && before == world.history().rights {
            assert!(!has_access, "a revoked permission is used");
            world.count("denials", 1);
        }
        sleep(below(rng, pause)).await;
    }
}

/// Makes one kind of call. Returns whether it has read or written a secret.
async fn use_rights(client: &Client, operation: Operation, rng: &mut Rng) -> bool {
    let Span { key, end } = Span::prefix(SECRETS);
    let secrets = pb::RangeRequest { key, range_end: end, ..Default::default() };
    match operation {
        Operation::Put => keys::put(client, SECRETS, 0, rng).await,
        Operation::TimeToLive => list_keys_of_lease(client, rng).await,
        Operation::Grant => {
            // Only the token matters for this call, and the client checks that.
            let _ = client.call::<()>(&rpc::GRANT, &pb::LeaseGrantRequest { ttl: 2, id: 0 }).await;
            false
        }
        Operation::ListLeases => {
            let _ = client.call::<()>(&rpc::LEASES, &pb::LeaseLeasesRequest {}).await;
            false
        }
        Operation::RangeStream if client.style != Style::Json => {
            keys::range_stream(client, &secrets, rng).await.is_ok()
        }
        Operation::RangeStream | Operation::Range => keys::range(client, &secrets).await.is_ok(),
    }
}

async fn list_keys_of_lease(client: &Client, rng: &mut Rng) -> bool {
    let (ids, is_auth_enabled) = {
        let history = client.world.history();
        let live = history.leases.iter().filter(|(_, lease)| lease.revoked.is_none());
        (Vec::from_iter(live.map(|(id, _)| *id)), history.rights.is_auth_enabled)
    };
    if ids.is_empty() {
        return false;
    }
    let keys = leases::time_to_live(client, rng.pick(&ids)).await;
    let are_secrets = keys.iter().all(|key| key.starts_with(SECRETS.as_bytes()));
    assert!(are_secrets || !is_auth_enabled, "TimeToLive shows a forbidden key: {keys:?}");
    !keys.is_empty()
}
