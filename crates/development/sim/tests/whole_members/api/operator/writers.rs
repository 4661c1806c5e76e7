//! Clients that write through all members, and a record of the writes that must survive.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_fuzz::Rng;
use etched_proto::etcdserverpb::request_op::Request;
use etched_proto::etcdserverpb::response_op::Response;
use etched_proto::etcdserverpb::{self as pb, RequestOp, ResponseOp};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::super::client::{APP, Client, is, is_outage, rpc};
use super::super::model::Span;
use super::super::world::World;

/// The prefix of the keys that the operator writes by mistake.
pub(super) const MISTAKES: &str = "mistake/";
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Record {
    /// Acknowledged keys. Each one is written once.
    pub(super) kept: Vec<String>,
    /// Keys that the operator wants to undo. A write need not survive if it was made to a database that contains one of
    /// these keys.
    pub(super) mistakes: Vec<String>,
    /// While set, writes are not recorded, because etcd would lose them too.
    pub(super) is_suspended: bool,
    /// The number of acknowledged writes, including those that are not recorded.
    pub(super) acknowledged: u64,
    /// A machine that the operator has taken out of the clients' endpoints.
    pub(super) avoided: Option<usize>,
}

/// Each machine has one client, which keeps its connection and its token through all procedures.
pub(super) async fn run(world: Rc<World>, record: Rc<RefCell<Record>>, mut rng: Rng) {
    let machines = 0..world.machines.len();
    let client = |index| Rc::new(Client::at(&world, APP, index, &mut rng));
    let clients: Vec<_> = machines.clone().map(client).collect();
    let mut writes = JoinSet::new();
    for number in 0..usize::MAX {
        sleep(WRITE_INTERVAL).await;
        let is_open = |index: &usize| {
            let api = world.machines[*index].api();
            api.is_some_and(|api| api.member.lifecycle.is_published())
                && record.borrow().avoided != Some(*index)
        };
        let open: Vec<usize> = machines.clone().filter(is_open).collect();
        if let Some(index) = open.get(number % open.len().max(1)) {
            writes.spawn_local(write(
                Rc::clone(&clients[*index]),
                format!("k/{number}"),
                Rc::clone(&record),
            ));
        }
    }
}

/// Writes `key`. A member that acknowledges the write must also contain the previously acknowledged write. Otherwise
/// the cluster has a split brain.
async fn write(client: Rc<Client>, key: String, record: Rc<RefCell<Record>>) {
    let before = record.borrow().kept.last().cloned();
    let known_mistakes = record.borrow().mistakes.len();
    let was_suspended = record.borrow().is_suspended;
    let range = |Span { key, end }| {
        Request::RequestRange(pb::RangeRequest { key, range_end: end, ..Default::default() })
    };
    let requests = [
        Request::RequestPut(pb::PutRequest { key: key.clone().into(), ..Default::default() }),
        range(Span { key: before.as_ref().unwrap_or(&key).clone().into(), end: "".into() }),
        range(Span::prefix(MISTAKES)),
    ];
    let success = requests.map(|request| RequestOp { request: Some(request) }).into();
    let txn = pb::TxnRequest { success, ..Default::default() };
    let pb::TxnResponse { responses, .. } = match client.call(&rpc::TXN, &txn).await {
        Ok(response) => response,
        Err(status) => return assert!(is_temporary(&status), "a write is rejected: {status}"),
    };
    let mut record = record.borrow_mut();
    record.acknowledged += 1;
    let is_avoided = record.avoided == Some(client.endpoints[0]);
    // The operator decides to undo a mistake, and with it all writes that are in flight.
    let is_undone = known_mistakes < record.mistakes.len();
    if was_suspended || record.is_suspended || is_avoided || is_undone {
        return;
    }
    if let Some(before) = before {
        let has_before = !keys_of(&responses[1]).is_empty();
        assert!(has_before, "a cluster is split: {key} is acknowledged without {before}");
    }
    if !keys_of(&responses[2]).iter().any(|mistake| record.mistakes.contains(mistake)) {
        record.kept.push(key);
    }
}

/// Procedures may interrupt a write, but must never cause a denied, throttled or invalid one.
fn is_temporary(status: &Status) -> bool {
    is_outage(status)
        || status.code() == Code::DeadlineExceeded
        || is(status, Error::NotSupportedForLearner)
}

fn keys_of(response: &ResponseOp) -> Vec<String> {
    let Some(Response::ResponseRange(range)) = &response.response else {
        panic!("a Range has another response: {response:?}");
    };
    range.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}
