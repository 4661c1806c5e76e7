//! An operator who asks about the state of the members, typically because something is wrong.

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use pb::downgrade_request::DowngradeAction;
use prost::Message;
use tokio::time::{Instant, sleep};

use super::super::client::rpc::{self, Rpc};
use super::super::client::{Client, ROOT};
use super::super::plan::{Fault, below};
use super::super::world::World;

pub(super) async fn run(world: &Rc<World>, rng: &mut Rng) {
    let client = &Client::any(world, ROOT, rng);
    for _ in 0..15 {
        if world.is_over() {
            break;
        }
        match rng.below(8) {
            0 => _ = client.call::<()>(&rpc::STATUS, &pb::StatusRequest {}).await,
            1 | 2 => _ = client.call::<()>(&rpc::LEASES, &pb::LeaseLeasesRequest {}).await,
            3 => {
                ask_quorum(client, &rpc::LIST_MEMBERS, pb::MemberListRequest { linearizable: true })
                    .await
            }
            4 => ask_quorum(client, &rpc::ALARM, pb::AlarmRequest::default()).await,
            5 => {
                let action = DowngradeAction::Cancel as i32;
                ask_quorum(
                    client,
                    &rpc::DOWNGRADE,
                    pb::DowngradeRequest { action, ..Default::default() },
                )
                .await;
            }
            _ => compare_hash(client).await,
        }
        sleep(below(rng, Duration::from_secs(2))).await;
    }
}

/// Makes a call that must not succeed at an isolated member.
async fn ask_quorum(client: &Client, rpc: &Rpc, request: impl Message) {
    let began = Instant::now();
    let reply = client.call_within::<()>(rpc, &request, Some(Duration::from_secs(10))).await;
    let fault = client.world.liveness.lasting(began, Duration::ZERO);
    let isolated = fault
        .filter(|disturbance| disturbance.fault == Fault::Isolate)
        .and_then(|disturbance| disturbance.machine);
    let is_alone =
        reply.instances.last().is_some_and(|instance| Some(instance.machine) == isolated);
    assert!(!(is_alone && reply.result.is_ok()), "a call succeeds without a quorum");
}

async fn compare_hash(client: &Client) {
    let request = pb::HashKvRequest { revision: 0 };
    let Ok(response) = client.call::<pb::HashKvResponse>(&rpc::HASH_KV, &request).await else {
        return;
    };
    let span = (response.compact_revision, response.hash_revision);
    let first = *client.world.history().hashes.entry(span).or_insert(response.hash);
    assert_eq!(first, response.hash, "two hashes of the same revisions differ: {span:?}");
}
