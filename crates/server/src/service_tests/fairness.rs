//! Tests that a quiet client is served while another one floods the member. Revisions show the order in which writes
//! were served.

use etched_apply::raft_request::RequestKind;
use etched_proto::etcdserverpb as pb;
use etched_proto::v3lockpb::{LockRequest, LockResponse};
use pb::compare::{CompareResult, CompareTarget};
use pb::request_op::Request as Op;
use prost::Message;
use tokio::task::yield_now;

use crate::work_tests::client::{Call, Client};
use crate::work_tests::member::{Member, settle, with_member};

const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";

fn put(key: impl ToString, bytes: usize) -> pb::PutRequest {
    let key = key.to_string().into();
    let value = vec![b'v'; bytes].into();
    pb::PutRequest { key, value, ..Default::default() }
}

/// A write whose compare reads all keys of [`load_values`].
fn long_txn() -> pb::TxnRequest {
    let compare = pb::Compare {
        result: CompareResult::NotEqual as i32,
        target: CompareTarget::Value as i32,
        key: "0".into(),
        range_end: ":".into(),
        ..Default::default()
    };
    let success = vec![pb::RequestOp { request: Some(Op::RequestPut(put("flood", 0))) }];
    pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() }
}

fn load_values(member: &mut Member) {
    member.load(RequestKind::Put, (0..40).map(|key| put(key, 100_000)));
}

/// Sends a request this many times, and waits until the server has read them.
async fn send(
    member: &Member,
    client: &mut Client,
    path: &str,
    request: &impl Message,
    count: usize,
) -> Vec<Call> {
    let received = || member.state.metrics.received_bytes.get();
    let expected = received() + (count * request.encoded_len()) as u64;
    let mut calls = Vec::new();
    for _ in 0..count {
        calls.push(client.unary(path, request).await);
    }
    while received() < expected {
        yield_now().await;
    }
    settle().await;
    calls
}

/// Lets the raft thread work until `responses` is done.
async fn while_serving<T>(member: &mut Member, responses: impl Future<Output = T>) -> T {
    let serve = async {
        loop {
            member.turn();
            yield_now().await;
        }
    };
    tokio::select! {
        responses = responses => responses,
        never = serve => never,
    }
}

async fn revision_of(put: Call) -> i64 {
    put.read_response::<pb::PutResponse>().await.header.expect("the response has a header").revision
}

#[test]
fn write_overtakes_the_queued_writes_of_a_busy_connection() {
    with_member(async |member, busy| {
        let mut quiet = member.connect().await;
        let flood = send(member, busy, PUT, &put("flood", 10), 1000).await;
        let small = send(member, &mut quiet, PUT, &put("small", 10), 1).await.remove(0);
        let large = send(member, &mut quiet, PUT, &put("large", 200_000), 1).await.remove(0);
        while_serving(member, async {
            let small = revision_of(small).await;
            let large = revision_of(large).await;
            assert!(small < 300 && large < 350, "the writes have revisions {small} and {large}");
            let mut last = 0;
            for call in flood {
                let revision = revision_of(call).await;
                assert!(revision > last, "{revision} after {last}");
                last = revision;
            }
        })
        .await;
    });
}

#[test]
fn write_waits_for_only_one_long_txn_even_if_txns_are_cancelled() {
    for cancels in [false, true] {
        with_member(async |member, busy| {
            load_values(member);
            let before = member.state.reader.current_revision();
            let mut quiet = member.connect().await;
            let mut flood = send(member, busy, TXN, &long_txn(), 20).await;
            while cancels && !flood.is_empty() {
                drop(flood.remove(0));
                settle().await;
            }
            let small = send(member, &mut quiet, PUT, &put("small", 10), 1).await.remove(0);
            while_serving(member, async {
                assert_eq!(revision_of(small).await, before + 2);
                for call in flood {
                    assert!(call.read_response::<pb::TxnResponse>().await.succeeded);
                }
            })
            .await;
        });
    }
}

#[test]
fn lock_overtakes_queued_locks_of_another_connection() {
    const LOCK: &str = "/v3lockpb.Lock/Lock";
    with_member(async |member, busy| {
        member.load(RequestKind::LeaseGrant, [pb::LeaseGrantRequest { id: 1, ttl: 600 }]);
        let mut quiet = member.connect().await;
        let lock = |name: String| LockRequest { name: name.into(), lease: 1 };
        let mut flood = Vec::new();
        for number in 0..400 {
            flood.extend(send(member, busy, LOCK, &lock(number.to_string()), 1).await);
        }
        let call = send(member, &mut quiet, LOCK, &lock("quiet".into()), 1).await.remove(0);
        while_serving(member, async {
            let revision = call
                .read_response::<LockResponse>()
                .await
                .header
                .expect("the response has a header")
                .revision;
            assert!(revision < 300, "the lock has revision {revision}");
            for call in flood {
                call.read_response::<LockResponse>().await;
            }
        })
        .await;
    });
}
