//! Checks that clients do not notice a leader's process exiting, and that no write is applied twice during the
//! failover.

use std::sync::Arc;
use std::time::Duration;

use etched_apply::raft_request::RequestKind;
use etched_authentication::NoCredentials;
use etched_fuzz::Rng;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb as pb;
use prost::Message as _;
use tokio::time::{Instant, sleep};

use crate::clients::{has_ended, spawn};
use crate::cluster::Cluster;

/// Kills `kills` leaders in a row, each as soon as it is elected, while clients use the other members.
pub(crate) fn check(cluster: &mut Cluster<'_>, kills: usize, rng: &mut Rng) {
    let world = &cluster.world;
    let config = &cluster.world.config;
    // Each election needs time for the notification of the leader's exit, a pre-vote, a vote and the new leader's first
    // entry. The client's request then needs additional time.
    let election = 4 * world.round_trip() + 3 * world.step_time();
    let bound = election * kills as u32 + 4 * world.round_trip() + config.heartbeat_interval;
    let limit = 2 * config.request_timeout();
    let until = Instant::now() + 2 * bound + config.election_timeout;
    let mut clients = Vec::new();
    for running in cluster.running() {
        for pause in [world.step_time(), config.heartbeat_interval] {
            clients.push(spawn(running, |member| write_and_read(member, pause, bound, until)));
        }
    }
    (0..4 + rng.below(8)).for_each(|_| cluster.step());
    for _ in 0..kills {
        cluster.run_until(limit, "no leader is elected", |cluster| cluster.leader().is_some());
        // Followers cannot notice the loss of a leader that they have not heard from yet.
        (0..=cluster.world.latency_steps + rng.below_u64(3)).for_each(|_| cluster.step());
        let index = cluster.leader().expect("the cluster has a leader").id() as usize - 1;
        clients
            .retain_mut(|client| !has_ended(client) && client.member_id != cluster.hosts[index].id);
        cluster.hosts[index].crash(0, &cluster.world);
    }
    cluster.run_until(limit + 2 * bound, "a client hangs", |_| {
        clients.retain_mut(|client| !has_ended(client));
        clients.is_empty()
    });
}

async fn write_and_read(
    member: Arc<MemberState>,
    pause: Duration,
    bound: Duration,
    until: Instant,
) -> Result<(), String> {
    let put = pb::PutRequest { key: "failover".into(), ..Default::default() }.encode_to_vec();
    while Instant::now() < until {
        let began = Instant::now();
        let (written, read) = tokio::join!(
            member.proposals.submit(NoCredentials, RequestKind::Put, &put),
            member.reads.wait_for_linearizable_read()
        );
        let error = written.err().or(read.err());
        let elapsed = began.elapsed();
        if error.is_some() || elapsed > bound {
            return Err(format!(
                "a client notices the failover: took {elapsed:?}, limit {bound:?}, {error:?}"
            ));
        }
        sleep(pause).await;
    }
    Ok(())
}
