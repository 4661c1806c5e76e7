//! Compares the work of each operation with a recorded baseline: allocations on the network thread and the raft thread,
//! bytes written to the WAL, and WAL syncs.
//!
//! ```text
//! Client ──socket──> listen::serve ──> Inbox ──> RaftThread::handle_events ──> CountedDisk
//! not counted        network thread                       raft thread       WAL
//! ```
//! No times are measured, so a busy machine gives the same numbers as an idle one. The parts of a member, which are
//! threads in a real server, run alternately on the test's thread. Each test has its own member, which is warmed up
//! until its tables have reached their final size. `work_tests/record.txt` holds the numbers per operation, for the dev
//! profile and the versions in `Cargo.lock`. These tests therefore also detect when a new version of a dependency does
//! more work.
//!
//! More work than recorded is a regression. An improvement must be recorded too, or it could be lost again unnoticed:
//!
//! ```text
//! ETCHED_RECORD_WORK=1 cargo test -p etched-server work_tests
//! ```

mod account;
pub(crate) mod client;
mod disk;
pub(crate) mod live;
pub(crate) mod member;
mod record;

use std::time::Duration;

use client::{Call, Client};
use etched_proto::etcdserverpb as pb;

use etched_apply::raft_request::RequestKind;

use account::{Account, allocated, logged};
use member::{Member, settle, with_member};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request as Op;
use record::{Work, check};

/// Number of keys, which are overwritten in turn.
const KEYS: usize = 100;
/// Number of concurrent requests during the warm-up. No workload uses more.
const CONCURRENT_CALLS_MAX: usize = 200;
/// Rounds of a workload before it is measured.
const WARM_UP_ROUNDS: usize = 20;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

fn key(number: usize) -> Vec<u8> {
    format!("key{number:08}").into_bytes()
}

fn put(number: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key(number % KEYS).into(),
        value: vec![b'v'; 64].into(),
        ..pb::PutRequest::default()
    }
}

/// A conditional write like those of Kubernetes, whose comparison succeeds.
fn compare_and_put(number: usize) -> pb::TxnRequest {
    let op = |request| pb::RequestOp { request: Some(request) };
    let put = put(number);
    let get = pb::RangeRequest { key: put.key.clone(), ..pb::RangeRequest::default() };
    let compare = pb::Compare {
        result: CompareResult::Greater as i32,
        target: CompareTarget::Mod as i32,
        key: put.key.clone(),
        target_union: Some(TargetUnion::ModRevision(0)),
        ..pb::Compare::default()
    };
    pb::TxnRequest {
        compare: vec![compare],
        success: vec![op(Op::RequestPut(put))],
        failure: vec![op(Op::RequestRange(get))],
    }
}

/// Runs `count` concurrent puts as one batch.
async fn puts(member: &mut Member, client: &mut Client, count: usize) {
    let mut calls = Vec::new();
    for number in 0..count {
        calls.push(client.unary(PUT, &put(number)).await);
    }
    member.replicate(count).await;
    for call in calls {
        call.read_response::<pb::PutResponse>().await;
    }
}

async fn transactions(member: &mut Member, client: &mut Client, count: usize) {
    let mut calls = Vec::new();
    for number in 0..count {
        calls.push(client.unary(TXN, &compare_and_put(number)).await);
    }
    member.replicate(count).await;
    for call in calls {
        assert!(call.read_response::<pb::TxnResponse>().await.succeeded);
    }
}

/// Runs `round` for `rounds` rounds, and returns the work per operation. Everything is flushed first, so that each
/// measurement starts from the same state. The member's clock is paused, because a slow read or renewal would cause
/// extra work.
async fn measure(
    member: &mut Member,
    client: &mut Client,
    rounds: usize,
    operations: usize,
    round: impl AsyncFn(&mut Member, &mut Client),
) -> Work {
    tokio::time::pause();
    // While a blocking task runs, a paused clock does not jump to the next timer.
    let (_measuring, measured) = tokio::sync::oneshot::channel::<()>();
    tokio::task::spawn_blocking(|| measured.blocking_recv());
    for _ in 0..WARM_UP_ROUNDS {
        round(member, client).await;
    }
    member.flush();
    settle().await;
    let totals = || (allocated(Account::Network), allocated(Account::Raft), logged());
    let before = totals();
    for _ in 0..rounds {
        round(member, client).await;
    }
    settle().await;
    tokio::time::resume();
    Work::between(before, totals(), rounds * operations)
}

/// Grows the tables of pending requests to their final size.
async fn warm_up(member: &mut Member, client: &mut Client) {
    for _ in 0..4 {
        puts(member, client, CONCURRENT_CALLS_MAX).await;
    }
    transactions(member, client, CONCURRENT_CALLS_MAX).await;
}

#[test]
fn single_and_batched_put_costs_match_the_baseline() {
    with_member(async |member, client| {
        warm_up(member, client).await;
        let single = measure(member, client, 200, 1, async |member, client| {
            puts(member, client, 1).await;
        });
        check("put", &single.await);
        let batched = measure(member, client, 20, 50, async |member, client| {
            puts(member, client, 50).await;
        });
        check("put in a batch of 50", &batched.await);
    });
}

#[test]
fn single_and_batched_compare_and_put_costs_match_the_baseline() {
    with_member(async |member, client| {
        warm_up(member, client).await;
        let single = measure(member, client, 200, 1, async |member, client| {
            transactions(member, client, 1).await;
        });
        check("compare and put", &single.await);
        let batched = measure(member, client, 20, 50, async |member, client| {
            transactions(member, client, 50).await;
        });
        check("compare and put in a batch of 50", &batched.await);
    });
}

/// Loads 100,000 keys, and flushes them to the database file.
fn load_keys(member: &mut Member) {
    for part in 0..5 {
        let keys = (0..20_000).map(|number| pb::PutRequest {
            key: key(part * 20_000 + number).into(),
            value: vec![b'v'; 64].into(),
            ..pb::PutRequest::default()
        });
        member.load(RequestKind::Put, keys);
        member.flush();
    }
    assert_eq!(member.state.reader.key_count(), 100_000);
}

#[test]
fn range_request_costs_match_the_baseline() {
    let single_key = pb::RangeRequest { key: key(50_000).into(), ..pb::RangeRequest::default() };
    let all = pb::RangeRequest { key: "key".into(), range_end: "kez".into(), ..Default::default() };
    let page = pb::RangeRequest { limit: 500, ..all.clone() };
    let count = pb::RangeRequest { count_only: true, ..all.clone() };
    with_member(async |member, client| {
        warm_up(member, client).await;
        load_keys(member);
        let reads = [
            ("read of one key", single_key, 1),
            ("page of 500 of 100,000 keys with their count", page, 100_000),
            ("count of 100,000 keys", count, 100_000),
        ];
        for (name, request, expected_count) in reads {
            let work = measure(member, client, 100, 1, async |_, client| {
                let response: pb::RangeResponse =
                    client.unary(RANGE, &request).await.read_response().await;
                assert_eq!(response.count, expected_count);
            });
            check(name, &work.await);
        }
    });
}

#[test]
fn watch_event_cost_for_100_watchers_matches_the_baseline() {
    with_member(async |member, client| {
        warm_up(member, client).await;
        let mut streams: Vec<Call> = Vec::new();
        for _ in 0..10 {
            let mut stream = client.open(WATCH).await;
            for _ in 0..10 {
                let create = pb::WatchCreateRequest { key: key(0).into(), ..Default::default() };
                let create = pb::watch_request::RequestUnion::CreateRequest(create);
                stream.send(&pb::WatchRequest { request_union: Some(create) });
            }
            stream.skip(10).await;
            streams.push(stream);
        }
        let streams = tokio::sync::Mutex::new(streams);
        let work = measure(member, client, 50, 1, async |member, _| {
            member.load(RequestKind::Put, [put(0)]);
            for stream in &mut *streams.lock().await {
                stream.skip(10).await;
            }
        });
        check("put that 100 watchers on 10 streams see", &work.await);
    });
}

#[test]
fn lease_keepalive_cost_matches_the_baseline() {
    with_member(async |member, client| {
        warm_up(member, client).await;
        let ttl = Duration::from_secs(3600 * 24).as_secs() as i64;
        member.load(RequestKind::LeaseGrant, [pb::LeaseGrantRequest { id: 7, ttl }]);
        let stream = tokio::sync::Mutex::new(client.open(KEEP_ALIVE).await);
        let work = measure(member, client, 200, 1, async |_, _| {
            let mut stream = stream.lock().await;
            stream.send(&pb::LeaseKeepAliveRequest { id: 7 });
            stream.skip(1).await;
        });
        check("lease keepalive", &work.await);
    });
}
