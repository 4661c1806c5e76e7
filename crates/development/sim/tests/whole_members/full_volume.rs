//! Checks that a database recovers from a full volume. The volume fills up with the keys of one lease, the lease ends,
//! and the operator compacts the history and disarms the alarm. Writes must then work again.
//! [`run_random_workload`] does the same with random data and faults.

use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_authentication::NoCredentials;
use etched_fuzz::Rng;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb::{self as pb, InternalRaftRequest};
use prost::Message;

use crate::clients::{has_ended, spawn};
use crate::cluster::Cluster;

const VOLUME_BYTES: u64 = 14 << 20;
const LEASE: i64 = 300;
/// The lease TTL, which is longer than the time needed to fill the volume.
const TTL: Duration = Duration::from_secs(30);
/// Keys are long, so that a tombstone needs a large fraction of the space of the record that it deletes.
const KEY_BYTES: usize = 1000;
const VALUE_BYTES: usize = 2800;
const KEYS_PER_TXN: usize = 50;

/// Runs the scenario on a single-member cluster. The lease is revoked if `is_revoked` is set, and expires otherwise.
pub(crate) fn check(cluster: &mut Cluster<'_>, is_revoked: bool, seed: u64) {
    let running = cluster.leader().expect("the cluster has a leader");
    let member = Arc::clone(&running.member.state);
    cluster.hosts[member.member_id.get() as usize - 1].disk.set_store_volume(VOLUME_BYTES);
    let mut client = spawn(running, |member| fill(member, seed));
    cluster.run_until(TTL, "a volume does not fill up", |_| has_ended(&mut client));
    if is_revoked {
        let lease_revoke = Some(pb::LeaseRevokeRequest { id: LEASE });
        cluster.propose_as_root(InternalRaftRequest { lease_revoke, ..Default::default() });
    }
    cluster.run_until(2 * TTL, "a lease does not end on a full volume", |_| {
        !member.leases.lessor().exists(LEASE)
    });
    let mut client = spawn(cluster.leader().expect("the single member is the leader"), compact);
    cluster.run_until(10 * TTL, "a compaction hangs on a full volume", |_| has_ended(&mut client));
    cluster.run_until(TTL, "a full volume stays full", |cluster| {
        let alarms = member.cluster.read().alarms.clone();
        alarms.iter().for_each(|(member_id, alarm)| cluster.disarm(*member_id, *alarm));
        alarms.is_empty() && member.space.check_quota(1).is_ok()
    });
}

async fn propose(
    member: &MemberState,
    kind: RequestKind,
    request: impl Message,
) -> Result<(), Error> {
    member.proposals.submit(NoCredentials, kind, &request.encode_to_vec()).await?.result.map(drop)
}

/// Puts keys with one lease until a put is rejected.
async fn fill(member: Arc<MemberState>, seed: u64) -> Result<(), String> {
    let grant = pb::LeaseGrantRequest { id: LEASE, ttl: TTL.as_secs() as i64 };
    let mut rng = Rng::new(seed);
    let mut result = propose(&member, RequestKind::LeaseGrant, grant).await;
    while result.is_ok() {
        let mut put = || pb::PutRequest {
            key: rng.bytes(KEY_BYTES).into(),
            value: rng.bytes(VALUE_BYTES).into(),
            lease: LEASE,
            ..Default::default()
        };
        let op = |_| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put())) };
        let txn =
            pb::TxnRequest { success: (0..KEYS_PER_TXN).map(op).collect(), ..Default::default() };
        result = match member.space.check_quota(1) {
            Ok(()) => propose(&member, RequestKind::Txn, txn).await,
            refused => refused,
        };
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    member.alarms.wait_for_nospace_alarm().await;
    match result {
        Err(Error::NoSpace) if !member.cluster.read().alarms.is_empty() => Ok(()),
        other => Err(format!("a full volume raises no alarm: {other:?}")),
    }
}

/// Removes all history.
async fn compact(member: Arc<MemberState>) -> Result<(), String> {
    let revision = member.reader.current_revision();
    if revision == member.reader.compact_revision() {
        return Ok(());
    }
    let compaction = pb::CompactionRequest { revision, physical: true };
    let compacted = propose(&member, RequestKind::Compaction, compaction).await;
    compacted.map_err(|error| format!("a compaction fails on a full volume: {error:?}"))
}

/// Repeatedly fills the volumes with values of random sizes, and frees some of the space. The cluster's checks verify
/// that no member fails or loses an entry.
pub(crate) fn run_random_workload(cluster: &mut Cluster<'_>, rng: &mut Rng) {
    cluster.hosts.iter().for_each(|host| host.disk.set_store_volume(2 * VOLUME_BYTES));
    for lease in LEASE..LEASE + 3 {
        let index = rng.below(cluster.hosts.len());
        let fault = rng.below(3);
        let seed = rng.next_u64();
        if fault == 0 {
            cluster.hosts[index].disk.set_hidden_usage(2 * VOLUME_BYTES);
        } else if fault == 1 && cluster.hosts.len() > 1 {
            cluster.hosts[index].crash(seed, &cluster.world);
        }
        finish(cluster, "a volume does not fill up", |member| fill_at_random(member, lease, seed));
        let keys =
            cluster.leader().expect("the cluster has a leader").member.state.reader.key_count();
        if fault == 2 {
            cluster.hosts[index].crash(seed, &cluster.world);
        }
        cluster.hosts[index].disk.set_hidden_usage(0);
        if cluster.hosts[index].running.is_none() {
            cluster.hosts[index].start(&mut cluster.world);
        }
        finish(cluster, "a full volume cannot be freed", |member| free(member, keys));
        let lease_revoke = Some(pb::LeaseRevokeRequest { id: lease });
        cluster.propose_as_root(InternalRaftRequest { lease_revoke, ..Default::default() });
        cluster.run_until(TTL, "a lease is not revoked", |cluster| {
            cluster
                .leader()
                .is_some_and(|running| !running.member.state.leases.lessor().exists(lease))
        });
        finish(cluster, "a compaction hangs", compact);
        cluster.run_until(2 * TTL, "a full volume stays full", |cluster| {
            let Some(leader) = cluster.leader().map(|running| &running.member) else {
                return false;
            };
            let mut members =
                cluster.hosts.iter().flat_map(|host| &host.running).map(|running| &running.member);
            let alarms = leader.state.cluster.read().alarms.clone();
            let is_free = alarms.is_empty()
                && members.all(|other| {
                    other.applied() == leader.applied() && other.state.space.check_quota(1).is_ok()
                });
            alarms.iter().for_each(|(member_id, alarm)| cluster.disarm(*member_id, *alarm));
            is_free
        });
        let mut last = (0, cluster.world.now());
        cluster.run_until(2 * TTL, "an idle store keeps doing I/O", |cluster| {
            let operations: u64 =
                cluster.hosts.iter().map(|host| host.disk.store_operations()).sum();
            if operations != last.0 {
                last = (operations, cluster.world.now());
            }
            cluster.world.now() > last.1 + Duration::from_secs(5)
        });
    }
}

/// Runs a client at the leader.
fn finish<F>(cluster: &mut Cluster<'_>, failure: &str, client: impl FnOnce(Arc<MemberState>) -> F)
where
    F: Future<Output = Result<(), String>> + 'static,
{
    cluster.run_until(TTL, "there is no leader", |cluster| cluster.leader().is_some());
    let mut client = spawn(cluster.leader().expect("the cluster has a leader"), client);
    cluster.run_until(10 * TTL, failure, |_| has_ended(&mut client));
}

/// Puts keys until a put is rejected. The first byte of each key assigns it to one of three groups: keys in group 0 are
/// never deleted, keys in group 1 are attached to the lease, and keys in group 2 are deleted later.
async fn fill_at_random(member: Arc<MemberState>, id: i64, seed: u64) -> Result<(), String> {
    let mut rng = Rng::new(seed);
    let mut groups = [0, 1, 2, 1, 2].into_iter().cycle();
    let mut result =
        propose(&member, RequestKind::LeaseGrant, pb::LeaseGrantRequest { id, ttl: 3600 }).await;
    let sizes = [rng.pick(&[100, 1400, 2100, 3900]), rng.pick(&[3900, 20_000, 100_000, 1 << 20])];
    while result.is_ok() {
        let key_bytes = rng.pick(&[16, 16, KEY_BYTES]);
        let value_bytes = rng.pick(&sizes);
        let put = |group: u8| {
            let key = [vec![group], rng.bytes(key_bytes)].concat().into();
            let value = rng.bytes(value_bytes).into();
            let lease = if group == 1 { id } else { 0 };
            let put = pb::PutRequest { key, value, lease, ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let success =
            groups.by_ref().take((400_000 / value_bytes).clamp(1, 100)).map(put).collect();
        result = match member.space.check_quota(1) {
            Ok(()) => {
                propose(&member, RequestKind::Txn, pb::TxnRequest { success, ..Default::default() })
                    .await
            }
            refused => refused,
        };
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    match result {
        Err(Error::NoSpace) => Ok(()),
        other => Err(format!("a full volume gives another error: {other:?}")),
    }
}

/// Deletes the keys of group 2 in several batches. First checks that the member still has `keys` keys.
async fn free(member: Arc<MemberState>, keys: usize) -> Result<(), String> {
    let failed = |error| format!("a request fails on a full volume: {error:?}");
    member.reads.wait_for_raft_thread().await.map_err(failed)?;
    assert_eq!(member.reader.key_count(), keys, "acknowledged keys are lost");
    for part in 1..=4 {
        while member.space.admit_tombstones().is_err() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let range_end = if part < 4 { vec![2, part * 64] } else { vec![3] }.into();
        let deletion =
            pb::DeleteRangeRequest { key: vec![2].into(), range_end, ..Default::default() };
        propose(&member, RequestKind::DeleteRange, deletion).await.map_err(failed)?;
        compact(Arc::clone(&member)).await?;
    }
    Ok(())
}
