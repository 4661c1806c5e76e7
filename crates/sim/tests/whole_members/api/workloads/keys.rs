//! Reads and writes. Each response must equal the history at its revision.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use pb::compare::{CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::super::client::{ABORTED, APP, Client, Style, is, is_refusal, rpc};
use super::super::history::{BULK, History, KEYS, SECRETS, Span};
use super::super::plan::{below, millis};
use super::super::world::World;

#[derive(Clone, Copy)]
enum Operation {
    Put,
    Delete,
    Txn,
    Compare,
    Range,
    RangeStream,
}

pub(super) async fn run(world: &Rc<World>, rng: &mut Rng) {
    use Operation::*;
    let client = Client::any(world, APP, rng);
    let all = [Put, Put, Put, Delete, Txn, Txn, Compare, Range, Range, RangeStream];
    let habits: Vec<Operation> = (0..rng.pick(&[2, 8])).map(|_| rng.pick(&all)).collect();
    let pause = millis(rng, &[1, 100, 600, 1200, 1200]);
    for _ in 0..rng.pick(&[15, 30, 50]) {
        if world.is_over() {
            break;
        }
        let prefix = rng.pick(&[KEYS, KEYS, SECRETS]);
        match rng.pick(&habits) {
            Put => _ = put(&client, prefix, 0, rng).await,
            Delete => delete(&client, prefix, rng).await,
            Txn => compare_and_swap(&client, prefix, rng).await,
            Compare => compare(&client, prefix, rng).await,
            RangeStream if client.style != Style::Json => {
                let request = any_range(world, prefix, rng);
                let _ = range_stream(&client, &request, rng).await;
            }
            Range | RangeStream => _ = range(&client, &any_range(world, prefix, rng)).await,
        }
        sleep(below(rng, pause)).await;
    }
}

/// Keeps the revision rising, as the leases of Kubernetes nodes do. Without it, a member that misses events or log entries
/// would often have nothing to miss.
pub(super) async fn pulse(world: &Rc<World>, rng: &mut Rng) {
    let size = world.machines.len();
    let machine =
        world.settings.victim.map_or_else(|| rng.below(size), |victim| (victim + 1) % size);
    let client = Client::at(world, APP, machine, rng);
    let compactions = rng.pick(&[0, 20]);
    while !world.is_over() {
        put(&client, rng.pick(&[KEYS, KEYS, SECRETS]), 0, rng).await;
        if rng.chance(compactions) {
            super::admin::compact(world, rng).await;
        }
        sleep(below(rng, Duration::from_secs(2))).await;
    }
}

/// Checks that every member has all data.
pub(in super::super) async fn read_everywhere(world: &Rc<World>, rng: &mut Rng) {
    let revision = world.history().revision();
    world.history().seen = revision;
    for machine in 0..world.machines.len() {
        let client = Client::at(world, APP, machine, rng);
        let all = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
        range(&client, &all).await.expect("a restarted cluster serves reads");
    }
}

/// Fills the queues of watchers, and may compact what they have not read yet.
pub(super) async fn burst(world: &Rc<World>, rng: &mut Rng) {
    let client = Client::grpc(world, APP, rng);
    for _ in 0..rng.pick(&[6, 14]) {
        let request = pb::PutRequest {
            key: format!("{BULK}{}", rng.below(8)).into(),
            value: new_value(world, 200_000),
            ..Default::default()
        };
        let _ = client.call::<()>(&rpc::PUT, &request).await;
    }
    let Span { key, end } = Span::prefix(BULK);
    let request = pb::DeleteRangeRequest { key, range_end: end, prev_kv: false };
    let result = client.call::<pb::DeleteRangeResponse>(&rpc::DELETE, &request).await;
    let Ok(response) = result else { return };
    world.history().observe(response.header, 0);
    if rng.chance(50) {
        super::admin::compact(world, rng).await;
    }
}

pub(super) fn any_key(prefix: &str, rng: &mut Rng) -> Bytes {
    let keys = rng.pick(&[2, 14]);
    format!("{prefix}{}", rng.below(keys)).into()
}

pub(super) fn any_span(prefix: &str, rng: &mut Rng) -> Span {
    if rng.chance(50) { Span::prefix(prefix) } else { Span::key(any_key(prefix, rng)) }
}

fn any_value(world: &World, rng: &mut Rng) -> Bytes {
    let is_large = rng.chance(world.settings.large_values);
    new_value(world, if is_large { rng.pick(&[3000, 9000, 30_000]) } else { 0 })
}

fn new_value(world: &World, padding: usize) -> Bytes {
    format!("{}:{}", world.count("values", 1), "x".repeat(padding)).into()
}

/// Returns whether the put has succeeded.
pub(super) async fn put(client: &Client, prefix: &str, lease: i64, rng: &mut Rng) -> bool {
    let world = &client.world;
    let request = pb::PutRequest {
        key: any_key(prefix, rng),
        value: any_value(world, rng),
        lease,
        prev_kv: rng.chance(30),
        ..Default::default()
    };
    let floor = world.history().seen;
    let result = client.call::<pb::PutResponse>(&rpc::PUT, &request).await;
    let history = &mut *world.history();
    match &result {
        Ok(response) => {
            let revision = history.observe(response.header, floor + 1);
            check_written(history, &request, revision);
            let before = history.get(&request.key, revision - 1).filter(|_| request.prev_kv);
            assert!(response.prev_kv == before, "a put returns another previous value: {revision}");
            world.count("writes", 1);
        }
        Err(status) if is_refusal(status) => history.refuse(&request.value),
        Err(_) => {}
    }
    result.is_ok()
}

fn check_written(history: &History, put: &pb::PutRequest, revision: i64) {
    let is_it = |kv: KeyValue| kv.mod_revision == revision && kv.value == put.value;
    assert!(history.get(&put.key, revision).is_some_and(is_it), "a write is lost: {revision}");
}

async fn delete(client: &Client, prefix: &str, rng: &mut Rng) {
    let span = if rng.chance(15) { Span::prefix(prefix) } else { Span::key(any_key(prefix, rng)) };
    let request = pb::DeleteRangeRequest {
        key: span.key.clone(),
        range_end: span.end.clone(),
        prev_kv: true,
    };
    let floor = client.world.history().seen;
    let result = client.call::<pb::DeleteRangeResponse>(&rpc::DELETE, &request).await;
    let Ok(response) = result else { return };
    let history = &mut *client.world.history();
    let changes = i64::from(response.deleted > 0);
    let revision = history.observe(response.header, floor + changes);
    let before = history.range(&span, revision - changes);
    assert!(history.range(&span, revision).is_empty(), "a deletion is lost: {revision}");
    assert_eq!(response.deleted, before.len() as i64, "a deletion counts other keys");
    assert!(response.prev_kvs == before, "a deletion returns other keys: {revision}");
    client.world.count("writes", 1);
}

/// A transaction without operations, with which a client asks whether a key is unchanged.
async fn compare(client: &Client, prefix: &str, rng: &mut Rng) {
    let key = any_key(prefix, rng);
    let floor = client.world.history().seen;
    let guess = modified(&client.world.history(), &key, floor);
    let request =
        pb::TxnRequest { compare: vec![is_modified_at(&key, guess)], ..Default::default() };
    let Ok(response) = client.call::<pb::TxnResponse>(&rpc::TXN, &request).await else { return };
    let history = &mut *client.world.history();
    let revision = history.observe(response.header, floor);
    let holds = modified(history, &key, revision) == guess;
    assert_eq!(response.succeeded, holds, "a comparison is wrong: {revision}");
}

fn modified(history: &History, key: &Bytes, revision: i64) -> i64 {
    history.get(key, revision).map_or(0, |kv| kv.mod_revision)
}

fn is_modified_at(key: &Bytes, revision: i64) -> pb::Compare {
    pb::Compare {
        target: CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}

async fn compare_and_swap(client: &Client, prefix: &str, rng: &mut Rng) {
    let world = &client.world;
    let key = any_key(prefix, rng);
    let floor = world.history().seen;
    let guess = modified(&world.history(), &key, floor - rng.pick(&[0, 0, 5]));
    let put =
        pb::PutRequest { key: key.clone(), value: any_value(world, rng), ..Default::default() };
    let Span { key: first, end } = any_span(prefix, rng);
    let read = pb::RangeRequest { key: first, range_end: end, ..Default::default() };
    let op = |request| pb::RequestOp { request: Some(request) };
    let request = pb::TxnRequest {
        compare: vec![is_modified_at(&key, guess)],
        success: vec![op(Op::RequestPut(put.clone())), op(Op::RequestRange(read.clone()))],
        failure: vec![op(Op::RequestRange(read.clone()))],
    };
    let result = client.call::<pb::TxnResponse>(&rpc::TXN, &request).await;
    let history = &mut *world.history();
    let mut response = match result {
        Ok(response) => response,
        Err(status) if is_refusal(&status) => return history.refuse(&put.value),
        Err(_) => return,
    };
    let changes = i64::from(response.succeeded);
    let revision = history.observe(response.header, floor + changes);
    let holds = modified(history, &key, revision - changes) == guess;
    assert_eq!(response.succeeded, holds, "a transaction takes the wrong branch: {revision}");
    if holds {
        check_written(history, &put, revision)
    } else {
        history.refuse(&put.value)
    }
    let last = response.responses.pop().and_then(|last| last.response);
    let Some(OpResponse::ResponseRange(found)) = last else { panic!("a response is missing") };
    check_keys(history, &read, &found, revision);
    world.count("writes", 1);
}

fn any_range(world: &World, prefix: &str, rng: &mut Rng) -> pb::RangeRequest {
    let Span { key, end } = any_span(prefix, rng);
    let earlier = world.history().seen - rng.below(30) as i64;
    pb::RangeRequest {
        key,
        range_end: end,
        limit: rng.pick(&[0, 0, 3]),
        revision: if rng.chance(20) { earlier.max(0) } else { 0 },
        serializable: rng.chance(15),
        keys_only: rng.chance(10),
        count_only: rng.chance(5),
        ..Default::default()
    }
}

pub(super) async fn range(client: &Client, request: &pb::RangeRequest) -> Result<(), Status> {
    let floor = client.world.history().seen;
    let mut request = request.clone();
    // Also sort sometimes, because a sorted range takes a different code path.
    if floor % 5 == 0 {
        request.sort_order = SortOrder::Descend as i32;
        request.sort_target = SortTarget::Mod as i32;
    }
    let proxy = &client.world.proxy;
    let is_ordered =
        client.is_proxied() && client.world.settings.proxy.is_some_and(|it| it.ordering);
    let ordered = proxy.seen.get();
    let result = client.call::<pb::RangeResponse>(&rpc::RANGE, &request).await;
    if let (true, Ok(response)) = (is_ordered, &result) {
        let revision = client.world.history().observe(response.header, ordered);
        proxy.seen.update(|seen| seen.max(revision));
    }
    check_range(&client.world, &request, floor, result)
}

pub(super) async fn range_stream(
    client: &Client,
    request: &pb::RangeRequest,
    rng: &mut Rng,
) -> Result<(), Status> {
    let mut stream = client.open(&rpc::RANGE_STREAM).await;
    let floor = client.world.history().seen;
    let began = Instant::now();
    stream.send(request, true);
    let pause = millis(rng, &[0, 0, 0, 50, 2500]);
    let is_short_of_memory = client.world.settings.budgets.limit.is_some();
    let mut kvs = Vec::new();
    let mut last = pb::RangeResponse::default();
    let result = loop {
        sleep(below(rng, pause)).await;
        match stream.next::<pb::RangeStreamResponse>().await {
            Ok(Some(part)) => {
                last = part.range_response.unwrap_or_default();
                kvs.append(&mut last.kvs);
            }
            Ok(None) => break Ok(pb::RangeResponse { kvs, ..last }),
            // The simulation has no spill files. Short of memory, a member reads the rest of a message again, and cannot
            // send a status if a compaction prevents that. `check_range` verifies the compaction.
            Err(status) if status.message() == ABORTED && is_short_of_memory => {
                break Err(Error::Compacted.into());
            }
            Err(status) => break Err(status),
        }
    };
    if let Err(status) = &result {
        client.check_failure(&rpc::RANGE_STREAM, stream.place, began, status);
    }
    check_range(&client.world, request, floor, result)
}

fn check_range(
    world: &World,
    request: &pb::RangeRequest,
    floor: i64,
    result: Result<pb::RangeResponse, Status>,
) -> Result<(), Status> {
    let history = &mut *world.history();
    let floor = if request.serializable { 0 } else { floor };
    let response = result.inspect_err(|status| {
        let oldest = if request.revision > 0 { request.revision } else { floor };
        let is_false = is(status, Error::Compacted) && history.compacted <= oldest
            || is(status, Error::FutureRevision) && request.revision <= floor;
        assert!(!is_false, "a read is refused for its revision: {status}");
    })?;
    let current = history.observe(response.header, floor);
    let revision = if request.revision > 0 { request.revision } else { current };
    check_keys(history, request, &response, revision);
    world.count("reads", 1);
    Ok(())
}

fn check_keys(history: &History, request: &pb::RangeRequest, found: &pb::RangeResponse, at: i64) {
    let span = Span { key: request.key.clone(), end: request.range_end.clone() };
    let mut expected = history.range(&span, at);
    assert_eq!(found.count, expected.len() as i64, "a read counts other keys: revision {at}");
    if request.sort_order == SortOrder::Descend as i32 {
        expected.sort_by_key(|kv| -kv.mod_revision);
    }
    if request.count_only {
        expected.clear();
    }
    let has_more = request.limit > 0 && expected.len() as i64 > request.limit;
    if has_more {
        expected.truncate(request.limit as usize);
    }
    if request.keys_only {
        expected.iter_mut().for_each(|kv| kv.value.clear());
    }
    assert!(found.kvs == expected, "a read returns other keys: revision {at}, {request:?}");
    assert_eq!(found.more, has_more, "a read is wrong about further keys");
}
