//! An administrator who adds, replaces and removes members, and mistypes their URLs and ids.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_cluster::initial::{ClusterState, InitialMember};
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use etched_sim::Loss;
use etched_wal::disk::Disk as _;
use tokio::time::sleep;
use tonic::Code;

use super::super::client::{Client, ROOT, is, rpc};
use super::super::machine::{Machine, Membership, initial};
use super::super::plan::{Fault, below};
use super::super::world::World;

/// The pause before a command is repeated.
const PAUSE: Duration = Duration::from_millis(500);

/// Nothing listens at these URLs. The second one is useless, but has the form that etcd requires.
const LEARNER_URLS: [&str; 2] = ["http://127.0.0.1:98", "http://:"];
const VOTER_URL: &str = "http://127.0.0.1:99";
pub(in super::super) const INVALID_URLS: [&str; 5] = [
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
        let request = pb::MemberUpdateRequest { id, peer_urls: vec![LEARNER_URLS[1].into()] };
        let _ = client.call::<()>(&rpc::UPDATE_MEMBER, &request).await;
    }
    if rng.chance(70) {
        let _ = client.call::<()>(&rpc::REMOVE_MEMBER, &pb::MemberRemoveRequest { id }).await;
    }
}

/// Returns when the voter is gone again.
pub(in super::super) async fn add_voter(world: &Rc<World>, duration: Duration, rng: &mut Rng) {
    let client = &Client::any(world, ROOT, rng);
    if let Some(id) = add(client, VOTER_URL, false, rng).await {
        make_mistakes(client, id, rng).await;
    }
    sleep(duration).await;
    loop {
        remove(client, VOTER_URL).await;
        // An addition without a response can take effect until a request timeout has passed.
        sleep(world.settings.config.request_timeout()).await;
        if find(client, VOTER_URL).await.is_none() {
            return;
        }
    }
}

/// Returns when the new member of `machine` is a voter, and serves clients.
pub(in super::super) async fn replace(world: &Rc<World>, machine: &Machine, rng: &mut Rng) {
    let url = &machine.peer_url;
    let client = &Client::at(world, ROOT, (machine.number + 1) % world.machines.len(), rng);
    machine.membership.set(Membership::Leaving);
    remove(client, url).await;
    sleep(below(rng, Duration::from_secs(2))).await;
    machine.membership.set(Membership::Removed);
    machine.kill(Loss::Process);
    sleep(PAUSE).await;
    let backup_path = format!("/removed{}", world.count("removed members", 1));
    machine
        .disk()
        .rename(&world.settings.config.data_dir, Path::new(&backup_path))
        .expect("the data directory exists");
    machine.disk().sync_dir(Path::new("/")).expect("the disk has no fault");
    while find(client, url).await.is_none() {
        add(client, url, rng.chance(60), rng).await;
        sleep(PAUSE).await;
    }
    loop {
        let members = list(client).await;
        let initial = |member: &pb::Member| InitialMember {
            name: if member.peer_urls == [url.as_str()] {
                initial(machine.number).name
            } else {
                format!("{:x}", member.id)
            },
            peer_urls: member.peer_urls.clone(),
        };
        machine.config.borrow_mut().initial_cluster = members.iter().map(initial).collect();
        machine.config.borrow_mut().initial_cluster_state = ClusterState::Existing;
        machine.membership.set(Membership::Joining);
        let added = members
            .iter()
            .find(|member| member.peer_urls == [url.as_str()])
            .expect("the added member is listed");
        if added.is_learner {
            promote(client, added.id, rng).await;
        } else if machine.api().is_some_and(|api| api.member.lifecycle.is_published()) {
            world.count("replaced members", 1);
            return machine.membership.set(Membership::Member);
        }
        sleep(PAUSE).await;
    }
}

/// A follower forwards the token to the leader. If the leader has restarted and forgotten that token, the call times out,
/// as in etcd. The administrator then runs the command again, with a new login.
async fn promote(client: &Client, id: u64, rng: &mut Rng) {
    let request = pb::MemberPromoteRequest { id };
    let result = client.call::<()>(&rpc::PROMOTE_MEMBER, &request).await;
    if result.is_err_and(|status| is(&status, Error::Timeout)) {
        let client = Client::at(&client.world, ROOT, client.endpoints[0], rng);
        let _ = client.call::<()>(&rpc::PROMOTE_MEMBER, &request).await;
    }
}

/// Retries until no member has this URL.
async fn remove(client: &Client, url: &str) {
    while let Some(id) = find(client, url).await {
        let _ = client.call::<()>(&rpc::REMOVE_MEMBER, &pb::MemberRemoveRequest { id }).await;
        sleep(PAUSE).await;
    }
}

async fn find(client: &Client, url: &str) -> Option<u64> {
    list(client).await.iter().find(|member| member.peer_urls == [url]).map(|member| member.id)
}

/// Retries until there is a quorum.
async fn list(client: &Client) -> Vec<pb::Member> {
    loop {
        let request = pb::MemberListRequest { linearizable: true };
        match client.call::<pb::MemberListResponse>(&rpc::LIST_MEMBERS, &request).await {
            Ok(response) => return response.members,
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// Returns the id of the new member. A first attempt may have a typo.
async fn add(client: &Client, url: &str, is_learner: bool, rng: &mut Rng) -> Option<u64> {
    let request = |url: &str| pb::MemberAddRequest { peer_urls: vec![url.into()], is_learner };
    if rng.chance(50) {
        let typo = rng.pick(&INVALID_URLS);
        let result = client.call::<()>(&rpc::ADD_MEMBER, &request(typo)).await;
        assert!(result.is_err(), "a member is added with an invalid URL: {typo}");
    }
    match client.call::<pb::MemberAddResponse>(&rpc::ADD_MEMBER, &request(url)).await {
        Ok(response) => {
            client.world.count("added members", 1);
            Some(response.member.expect("the response has the new member").id)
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
    let stays_taken = !client.world.settings.faults.contains(&Fault::Replace);
    let taken = &rng.one_of(&client.world.machines).peer_url;
    let url = if stays_taken && rng.chance(30) { taken } else { rng.pick(&INVALID_URLS) };
    let request = pb::MemberUpdateRequest { id, peer_urls: vec![url.into()] };
    let result = client.call::<()>(&rpc::UPDATE_MEMBER, &request).await;
    assert!(result.is_err(), "a member gets a URL that is invalid or taken: {url}");
}
