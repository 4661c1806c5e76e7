//! Tests the queue of a lock: which keys are deleted when a waiting client leaves.

use std::time::Duration;

use etched_apply::raft_request::{self, RequestKind};
use etched_member::raft::interface::event::Event;
use etched_proto::etcdserverpb as pb;
use etched_proto::v3lockpb::{LockRequest, LockResponse};

use crate::work_tests::client::{Call, Client};
use crate::work_tests::member::{Member, settle, with_member};

/// Longer than the maximum backoff between two deletion attempts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

async fn lock(client: &mut Client, lease: i64) -> Call {
    client.unary("/v3lockpb.Lock/Lock", &LockRequest { name: "n".into(), lease }).await
}

/// The keys of the lock, in order.
fn keys(member: &Member) -> Vec<String> {
    let reader = &member.state.reader;
    // All keys with the prefix `n/`.
    let all = pb::RangeRequest { key: "n/".into(), range_end: "n0".into(), ..Default::default() };
    let (found, _) = reader.range(&all).expect("the range succeeds");
    let text = |kv: &bytes::Bytes| {
        let kv: etched_proto::mvccpb::KeyValue =
            prost::Message::decode(kv.clone()).expect("the key-value pair decodes");
        String::from_utf8(kv.key.to_vec()).expect("the text is valid UTF-8")
    };
    found.kvs.iter().map(text).collect()
}

#[test]
fn cancelled_lock_waiter_key_is_deleted_despite_auth_changes() {
    with_member(async |member, client| {
        let grants = [1, 2].map(|id| pb::LeaseGrantRequest { id, ttl: 600 });
        member.load(RequestKind::LeaseGrant, grants);
        member.add_root();
        let holder = lock(client, 1).await;
        member.replicate(1).await;
        holder.read_response::<LockResponse>().await;
        let waiter = lock(client, 2).await;
        member.replicate(1).await;
        settle().await;
        assert_eq!(keys(member), ["n/1", "n/2"]);

        drop(waiter);
        let mut deletion = member.proposed(1).await;
        // No client requested this deletion: the server proposed it. The preceding raft entry enables authentication,
        // so the deletion is denied.
        member.load(RequestKind::AuthEnable, [pb::AuthEnableRequest {}]);
        member.round(&mut deletion);
        assert_eq!(keys(member), ["n/1", "n/2"], "refused");
        // Another call with the same lease arrives in between, and must not adopt the key that is about to be deleted.
        disable_auth(member);
        let second = lock(client, 2).await;
        settle().await;
        let retry = tokio::time::timeout(RETRY_TIMEOUT, member.replicate(1));
        retry.await.expect("the deletion is retried");
        assert_eq!(keys(member), ["n/1"]);
        member.replicate(1).await;
        until_waiting(member, 1).await;
        assert_eq!(keys(member), ["n/1", "n/2"], "the key is created again");
        member.load(RequestKind::DeleteRange, [delete("n/1")]);
        assert_eq!(second.read_response::<LockResponse>().await.key, "n/2");
        assert_eq!(keys(member), ["n/2"]);
    });
}

/// Disables authentication with an internal request, because no user has the permission to do so.
fn disable_auth(member: &mut Member) {
    let id = member.state.raft.next_id();
    let caller = member.state.auth.internal_caller();
    let data = raft_request::encode_with_caller(id, &caller, RequestKind::AuthDisable, &[]);
    member.round(&mut vec![Event::Propose { id, data, waiter: None }]);
    assert!(!member.state.auth.is_enabled());
}

/// Waits until `calls` calls are queued for the lock. Each call watches its own key and the key of its predecessor in
/// the queue.
async fn until_waiting(member: &Member, calls: usize) {
    while member.state.hub.counters().watchers < 2 * calls {
        tokio::task::yield_now().await;
    }
}

fn delete(key: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), ..Default::default() }
}

/// Acquires the lock with lease 1, and returns two calls with lease 2 that are waiting for it.
async fn two_waiting_calls(member: &mut Member, client: &mut Client) -> (Call, Call) {
    let grants = [1, 2].map(|id| pb::LeaseGrantRequest { id, ttl: 600 });
    member.load(RequestKind::LeaseGrant, grants);
    let holder = lock(client, 1).await;
    member.replicate(1).await;
    holder.read_response::<LockResponse>().await;
    let first = lock(client, 2).await;
    member.replicate(1).await;
    let second = lock(client, 2).await;
    member.replicate(1).await;
    (first, second)
}

#[test]
fn lock_key_is_kept_while_another_call_with_the_same_lease_waits() {
    with_member(async |member, client| {
        let (first, second) = two_waiting_calls(member, client).await;
        until_waiting(member, 2).await;

        drop(first);
        settle().await;
        member.load(RequestKind::DeleteRange, [delete("n/1")]);
        assert_eq!(second.read_response::<LockResponse>().await.key, "n/2");
        assert_eq!(keys(member), ["n/2"]);
    });
}

#[test]
fn lock_key_is_deleted_when_the_last_call_of_its_lease_is_cancelled() {
    with_member(async |member, client| {
        let (first, second) = two_waiting_calls(member, client).await;
        settle().await;
        drop((first, second));
        member.replicate(1).await;
        assert_eq!(keys(member), ["n/1"]);
    });
}
