//! An administrator who adds members that never start, mistypes their URLs and ids, and removes them again.

use std::rc::Rc;
use std::time::Duration;

use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::super::client::{Client, ROOT, rpc};
use super::super::plan::below;
use super::super::world::World;

/// Nothing listens at these URLs. The second one is useless, but has the form that etcd requires.
const LEARNER_URLS: [&str; 2] = ["http://127.0.0.1:98", "http://:"];
const VOTER_URL: &str = "http://127.0.0.1:99";
const INVALID_URLS: [&str; 5] = [
    "http://127.0.0.1:238000",
    "127.0.0.1:99",
    "http://127.0.0.1:238O",
    "htp://127.0.0.1:99",
    "http://127.0.0.1",
];

/// The learner may stay, so that the members restart with it.
pub(super) async fn add_learner(world: &Rc<World>, rng: &mut Rng) {
    let client = &Client::any(world, ROOT, rng);
    let Some(id) = add(client, LEARNER_URLS[0], true, rng).await else { return };
    sleep(below(rng, Duration::from_secs(10))).await;
    make_mistakes(client, id, rng).await;
    let promoted = client.call::<()>(&rpc::PROMOTE_MEMBER, &pb::MemberPromoteRequest { id }).await;
    assert!(promoted.is_err(), "a learner that has never started is promoted");
    if rng.chance(50) {
        let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![LEARNER_URLS[1].into()] };
        let _ = client.call::<()>(&rpc::UPDATE_MEMBER, &request).await;
    }
    if rng.chance(70) {
        let _ = client.call::<()>(&rpc::REMOVE_MEMBER, &pb::MemberRemoveRequest { id }).await;
    }
}

/// Returns when the voter is gone again. As with etcd, a single member would lose its quorum forever.
pub(in super::super) async fn add_voter(world: &Rc<World>, time: Duration, rng: &mut Rng) {
    if world.machines.len() == 1 {
        return;
    }
    let client = &Client::any(world, ROOT, rng);
    if let Some(id) = add(client, VOTER_URL, false, rng).await {
        make_mistakes(client, id, rng).await;
    }
    sleep(time).await;
    // An addition without a response can take effect until the cluster has recovered.
    loop {
        let began = Instant::now();
        let request = pb::MemberListRequest { linearizable: true };
        if let Ok(pb::MemberListResponse { members, .. }) =
            client.call(&rpc::LIST_MEMBERS, &request).await
        {
            match members.iter().find(|member| member.peer_ur_ls == [VOTER_URL]) {
                Some(pb::Member { id, .. }) => {
                    let request = pb::MemberRemoveRequest { id: *id };
                    let _ = client.call::<()>(&rpc::REMOVE_MEMBER, &request).await;
                }
                None if world.is_healthy_since(began) => return,
                None => {}
            }
        }
        sleep(Duration::from_millis(500)).await;
    }
}

/// Returns the id of the new member. A first attempt may have a typo.
async fn add(client: &Client, url: &str, is_learner: bool, rng: &mut Rng) -> Option<u64> {
    let request = |url: &str| pb::MemberAddRequest { peer_ur_ls: vec![url.into()], is_learner };
    if rng.chance(50) {
        let typo = rng.pick(&INVALID_URLS);
        let result = client.call::<()>(&rpc::ADD_MEMBER, &request(typo)).await;
        assert!(result.is_err(), "a member is added with an invalid URL: {typo}");
    }
    match client.call::<pb::MemberAddResponse>(&rpc::ADD_MEMBER, &request(url)).await {
        Ok(response) => {
            client.world.count("added members", 1);
            Some(response.member.expect("the new member").id)
        }
        Err(status) => {
            let is_invalid =
                status.code() == Code::InvalidArgument && status.message().contains("URL");
            assert!(!is_invalid, "a valid URL is refused: {status}");
            None
        }
    }
}

async fn make_mistakes(client: &Client, id: u64, rng: &mut Rng) {
    let request = pb::MemberRemoveRequest { id: id ^ (1 << rng.below(64)) };
    let result = client.call::<()>(&rpc::REMOVE_MEMBER, &request).await;
    assert!(result.is_err(), "a member that does not exist is removed");
    let taken = &rng.one_of(&client.world.machines).peer_url;
    let url = if rng.chance(30) { taken } else { rng.pick(&INVALID_URLS) };
    let request = pb::MemberUpdateRequest { id, peer_ur_ls: vec![url.into()] };
    let result = client.call::<()>(&rpc::UPDATE_MEMBER, &request).await;
    assert!(result.is_err(), "a member gets a URL that is invalid or taken: {url}");
}
