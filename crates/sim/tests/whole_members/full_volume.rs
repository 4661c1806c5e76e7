//! Checks that a store frees itself: its volume fills up with the keys of one lease, the lease ends, and the operator
//! compacts and disarms the alarm. Then writes must work again.

use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::raft_request::Field;
use etched_authentication::NoCredentials;
use etched_fuzz::Rng;
use etched_member::member_state::MemberState;
use etched_proto::etcdserverpb::{self as pb, InternalRaftRequest};
use prost::Message;

use crate::cluster::Cluster;
use crate::progress::{disarm, has_ended, spawn};

const VOLUME_BYTES: u64 = 14 << 20;
const LEASE: i64 = 300;
/// Longer than it takes to fill the volume.
const TTL: Duration = Duration::from_secs(30);
/// With long keys, the tombstones need a good part of the space that the records need.
const KEY_BYTES: usize = 1000;
const VALUE_BYTES: usize = 2800;
const KEYS_PER_TXN: usize = 50;

/// For a cluster of one member. Unless `is_revoked`, the lease expires.
pub(crate) fn check(cluster: &mut Cluster<'_>, is_revoked: bool, seed: u64) {
    let up = cluster.leader().expect("the cluster works");
    let shared = Arc::clone(&up.member.shared);
    cluster.hosts[shared.member_id as usize - 1].disk.set_store_volume(VOLUME_BYTES);
    let mut client = spawn(up, |shared| fill(shared, seed));
    cluster.run_until(TTL, "a volume does not get full", |_| has_ended(&mut client));
    if is_revoked {
        let lease_revoke = Some(pb::LeaseRevokeRequest { id: LEASE });
        cluster.propose_as_root(InternalRaftRequest { lease_revoke, ..Default::default() });
    }
    cluster.run_until(2 * TTL, "a lease does not end on a full volume", |_| {
        !shared.lessor().exists(LEASE)
    });
    let mut client = spawn(cluster.leader().expect("it is alone"), compact);
    cluster.run_until(10 * TTL, "a compaction hangs on a full volume", |_| has_ended(&mut client));
    cluster.run_until(TTL, "a full volume stays full", |cluster| {
        let alarms = shared.cluster().alarms.clone();
        alarms.iter().for_each(|(member_id, alarm)| disarm(cluster, *member_id, *alarm));
        alarms.is_empty() && shared.admit(1).is_ok()
    });
}

async fn propose(shared: &MemberState, field: Field, request: impl Message) -> Result<(), Error> {
    shared.propose(NoCredentials, field, &request.encode_to_vec()).await?.result.map(drop)
}

/// Puts keys of one lease until that is refused.
async fn fill(shared: Arc<MemberState>, seed: u64) -> Result<(), String> {
    let (grant, mut rng) =
        (pb::LeaseGrantRequest { id: LEASE, ttl: TTL.as_secs() as i64 }, Rng::new(seed));
    let mut result = propose(&shared, Field::LeaseGrant, grant).await;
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
        result = match shared.admit(1) {
            Ok(()) => propose(&shared, Field::Txn, txn).await,
            refused => refused,
        };
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    shared.wait_for_nospace_alarm().await;
    match result {
        Err(Error::NoSpace) if !shared.cluster().alarms.is_empty() => Ok(()),
        other => Err(format!("a full volume raises no alarm: {other:?}")),
    }
}

/// Removes all history.
async fn compact(shared: Arc<MemberState>) -> Result<(), String> {
    let revision = shared.reader.current_revision();
    let compaction = pb::CompactionRequest { revision, physical: true };
    let compacted = propose(&shared, Field::Compaction, compaction).await;
    compacted.map_err(|error| format!("a compaction fails on a full volume: {error:?}"))
}
