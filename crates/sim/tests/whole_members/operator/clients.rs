//! Clients that write through all members, and a record of the writes that must survive.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_apply::raft_request::RequestKind;
use etched_member::state::member::MemberState;
use etched_proto::etcdserverpb::PutRequest;
use prost::Message as _;
use tokio::task::spawn_local;

use super::network::Wires;
use super::users;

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
    /// The name of a member that the operator has taken out of the clients' endpoints.
    pub(super) avoided: Option<String>,
    pub(super) faults: Vec<String>,
}

pub(super) fn has(member: &MemberState, key: &str) -> bool {
    member.reader.count(key.as_bytes(), b"") > 0
}

pub(super) async fn put(member: &MemberState, key: &str) -> bool {
    let request = PutRequest { key: key.to_owned().into(), ..Default::default() }.encode_to_vec();
    member
        .propose(users::app(), RequestKind::Put, &request)
        .await
        .is_ok_and(|outcome| outcome.result.is_ok())
}

pub(super) async fn run(wires: Rc<Wires>, record: Rc<RefCell<Record>>) {
    for number in 0_usize.. {
        tokio::time::sleep(Duration::from_millis(500)).await;
        let mut members = wires.members();
        members.retain(|peer| peer.state.lifecycle.is_published());
        members.retain(|peer| Some(&peer.state.config.name) != record.borrow().avoided.as_ref());
        if let Some(peer) = members.get(number % members.len().max(1)) {
            spawn_local(write(Arc::clone(&peer.state), number.to_string(), Rc::clone(&record)));
        }
    }
}

/// Writes `key`. A member that acknowledges the write must also contain the previously acknowledged write. Otherwise
/// the cluster has a split brain.
async fn write(member: Arc<MemberState>, key: String, record: Rc<RefCell<Record>>) {
    let before = record.borrow().kept.last().cloned();
    if !put(&member, &key).await {
        return;
    }
    let mut record = record.borrow_mut();
    record.acknowledged += 1;
    if record.is_suspended {
        return;
    }
    if let Some(before) =
        before.filter(|before| record.kept.contains(before) && !has(&member, before))
    {
        record
            .faults
            .push(format!("{} has acknowledged {key} without {before}", member.config.name));
    }
    if !record.mistakes.iter().any(|mistake| has(&member, mistake)) {
        record.kept.push(key);
    }
}
