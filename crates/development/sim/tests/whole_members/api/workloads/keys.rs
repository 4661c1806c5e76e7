//! Reads and writes. Each response must equal the model's.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use pb::compare::{CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;
use pb::response_op::Response as OpResponse;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::super::client::{APP, Client, Style, is_refusal, rpc};
use super::super::history::{BULK, History, KEYS, SECRETS};
use super::super::model::{Command, Span, State};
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
    let operations: Vec<Operation> = (0..rng.pick(&[2, 8])).map(|_| rng.pick(&all)).collect();
    let pause = millis(rng, &[1, 100, 600, 1200, 1200]);
    for _ in 0..rng.pick(&[15, 30, 50]) {
        if world.is_over() {
            break;
        }
        let prefix = rng.pick(&[KEYS, KEYS, SECRETS]);
        match rng.pick(&operations) {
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

pub(in super::super) fn any_key(prefix: &str, rng: &mut Rng) -> Bytes {
    let keys = rng.pick(&[2, 14]);
    format!("{prefix}{}", rng.below(keys)).into()
}

pub(super) fn any_span(prefix: &str, rng: &mut Rng) -> Span {
    if rng.chance(50) { Span::prefix(prefix) } else { Span::key(any_key(prefix, rng)) }
}

pub(in super::super) fn any_value(world: &World, rng: &mut Rng) -> Bytes {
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
    execute(client, Op::RequestPut(request)).await.is_ok()
}

async fn delete(client: &Client, prefix: &str, rng: &mut Rng) {
    let span = if rng.chance(15) { Span::prefix(prefix) } else { Span::key(any_key(prefix, rng)) };
    let request = pb::DeleteRangeRequest { key: span.key, range_end: span.end, prev_kv: true };
    let _ = execute(client, Op::RequestDeleteRange(request)).await;
}

/// A transaction without operations, with which a client asks whether a key is unchanged.
async fn compare(client: &Client, prefix: &str, rng: &mut Rng) {
    let key = any_key(prefix, rng);
    let seen_revision = client.world.history().seen;
    let guess = modified(&client.world.history(), &key, seen_revision);
    let request =
        pb::TxnRequest { compare: vec![is_modified_at(&key, guess)], ..Default::default() };
    let _ = execute(client, Op::RequestTxn(request)).await;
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
    let seen_revision = world.history().seen;
    let guess = modified(&world.history(), &key, seen_revision - rng.pick(&[0, 0, 5]));
    let put =
        pb::PutRequest { key: key.clone(), value: any_value(world, rng), ..Default::default() };
    let Span { key: first, end } = any_span(prefix, rng);
    let read = pb::RangeRequest { key: first, range_end: end, ..Default::default() };
    let op = |request| pb::RequestOp { request: Some(request) };
    let request = pb::TxnRequest {
        compare: vec![is_modified_at(&key, guess)],
        success: vec![op(Op::RequestPut(put)), op(Op::RequestRange(read.clone()))],
        failure: vec![op(Op::RequestRange(read))],
    };
    let _ = execute(client, Op::RequestTxn(request)).await;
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
    let seen_revision = client.world.history().seen;
    let mut request = request.clone();
    // Also sort sometimes, because a sorted range takes a different code path.
    if seen_revision % 5 == 0 {
        request.sort_order = SortOrder::Descend as i32;
        request.sort_target = SortTarget::Mod as i32;
    }
    execute(client, Op::RequestRange(request)).await
}

pub(super) async fn range_stream(
    client: &Client,
    request: &pb::RangeRequest,
    rng: &mut Rng,
) -> Result<(), Status> {
    let mut stream = client.open(&rpc::RANGE_STREAM).await;
    let start = Start::now(&client.world);
    let began = Instant::now();
    stream.send(request, true);
    let pause = millis(rng, &[0, 0, 0, 50, 2500]);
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
            Err(status) => break Err(status),
        }
    };
    client.check_end(&rpc::RANGE_STREAM, &stream, request, began, result.as_ref().err());
    let command = Command::Keys(Op::RequestRange(request.clone()));
    check_response(&client.world, &command, start, OpResponse::ResponseRange(result?));
    Ok(())
}

/// The state of the history when a call begins.
#[derive(Clone, Copy)]
struct Start {
    index: u64,
    seen: i64,
}

impl Start {
    fn now(world: &World) -> Self {
        let history = world.history();
        Self { index: history.index, seen: history.seen }
    }
}

/// Makes a call, and checks its response.
pub(super) async fn execute(client: &Client, request: Op) -> Result<(), Status> {
    let world = &client.world;
    let start = Start::now(world);
    let proxy_revision = world.proxy.seen.get();
    let result = match &request {
        Op::RequestRange(body) => {
            client.call(&rpc::RANGE, body).await.map(OpResponse::ResponseRange)
        }
        Op::RequestPut(body) => client.call(&rpc::PUT, body).await.map(OpResponse::ResponsePut),
        Op::RequestDeleteRange(body) => {
            client.call(&rpc::DELETE, body).await.map(OpResponse::ResponseDeleteRange)
        }
        Op::RequestTxn(body) => client.call(&rpc::TXN, body).await.map(OpResponse::ResponseTxn),
    };
    let command = Command::Keys(request);
    if result.as_ref().is_err_and(is_refusal) {
        world.history().refuse(&command);
    }
    let response = result?;
    let is_ordered =
        client.is_proxied() && world.settings.proxy.is_some_and(|proxy| proxy.ordering);
    if let (true, OpResponse::ResponseRange(range)) = (is_ordered, &response) {
        let revision = world.history().observe(range.header, proxy_revision);
        world.proxy.seen.update(|seen| seen.max(revision));
    }
    check_response(world, &command, start, response);
    Ok(())
}

fn check_response(world: &World, command: &Command, start: Start, mut response: OpResponse) {
    let history = &mut *world.history();
    let Start { index, seen } =
        if command.is_serializable() { Start { index: 0, seen: 0 } } else { start };
    let header = match &mut response {
        OpResponse::ResponseRange(body) => &mut body.header,
        OpResponse::ResponsePut(body) => &mut body.header,
        OpResponse::ResponseDeleteRange(body) => &mut body.header,
        OpResponse::ResponseTxn(body) => &mut body.header,
    };
    let revision = history.observe(*header, seen);
    *header = Some(pb::ResponseHeader { revision, ..Default::default() });
    let model = &mut history.model;
    let matches_model = if command.is_read() {
        let mut states =
            model.states_since(index).iter().filter(|state| state.revision == revision);
        let expected = |state: &State| model.evaluate(state, command).ok()?.response;
        states.any(|state| expected(state).as_ref() == Some(&response))
    } else {
        model.claim(index, command, &response)
    };
    assert!(matches_model, "a response differs from the model: {command:?}: {response:?}");
    world.count(if command.is_read() { "reads" } else { "writes" }, 1);
}
