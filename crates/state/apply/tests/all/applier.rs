//! Tests that entries change the state in raft log order. They use no threads, files or clock.

use bytes::Bytes;
use etched_apply::applier::{FINISHED_COMPACTION, Notice, Options, SCHEDULED_COMPACTION};
use etched_apply::error::Error;
use etched_apply::quota::visit_deletions;
use etched_apply::raft_request::{self, Request, RequestKind};
use etched_apply::response::ApplyResponse;
use etched_mvcc::Revision;
use etched_proto::etcdserverpb as pb;
use etched_proto::membershippb::ClusterVersionSetRequest;
use etched_storage::Table;
use pb::alarm_request::AlarmAction::{Activate, Deactivate, Get};
use pb::request_op::Request as Op;

use crate::support::{Member, grant, put, revoke};

fn txn(success: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = success.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn deletion(key: &'static str) -> Op {
    Op::RequestDeleteRange(pb::DeleteRangeRequest { key: key.into(), ..Default::default() })
}

fn compaction(revision: i64) -> Request {
    Request::Compaction(pb::CompactionRequest { revision, physical: false })
}

fn alarm(action: pb::alarm_request::AlarmAction) -> Request {
    let alarm = pb::AlarmType::Nospace as i32;
    Request::Alarm(pb::AlarmRequest { action: action as i32, member_id: 7, alarm })
}

#[test]
fn batch_produces_a_single_storage_commit() {
    let mut member = Member::new();
    assert!(matches!(
        member.apply(grant(5)).response,
        Ok(ApplyResponse::LeaseGranted { id: 5, ttl: 60 })
    ));
    assert!(member.apply(put("a", 5)).response.is_ok());
    assert_eq!(member.refused(put("b", 6)), Error::LeaseNotFound);
    let batch = member.finish_batch();
    assert_eq!((batch.commit.applied.index, batch.commit.records.len()), (4, 1));
    assert!(matches!(batch.commit.rows[..], [(Table::Lease, ..)]));
    assert!(!batch.revoked_leases);
    assert!(member.apply(revoke(5)).response.is_ok());
    let batch = member.finish_batch();
    assert_eq!(batch.commit.records.len(), 1, "the key goes with its lease");
    assert!(batch.revoked_leases);
}

#[test]
fn nospace_alarm_rejects_puts_but_allows_deletes() {
    let mut member = Member::new();
    let raised = member.apply(alarm(Activate)).notice.expect("a new alarm produces a notice");
    assert!(matches!(*raised, Notice::AlarmRaised { member_id: 7, .. }));
    assert!(member.apply(alarm(Activate)).notice.is_none(), "it is raised already");
    assert_eq!(member.refused(put("a", 0)), Error::NoSpace);
    let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    assert!(member.apply(Request::DeleteRange(delete)).response.is_ok());
    let writes = txn([Op::RequestPut(pb::PutRequest { key: "a".into(), ..Default::default() })]);
    assert_eq!(member.refused(Request::Txn(writes)), Error::NoSpace);
    member.accept([Request::Txn(txn([deletion("a")]))]);
    assert!(member.apply(alarm(Deactivate)).notice.is_some());
    assert!(member.apply(put("a", 0)).response.is_ok());
}

#[test]
fn alarm_list_omits_alarm_activated_without_type() {
    let mut member = Member::new();
    let none = pb::AlarmRequest { action: Activate as i32, member_id: 8, alarm: 0 };
    member.accept([Request::Alarm(none), alarm(Activate)]);
    let all = pb::AlarmRequest { action: Get as i32, ..Default::default() };
    let Ok(ApplyResponse::Alarms(alarms)) = member.apply(Request::Alarm(all)).response else {
        panic!()
    };
    assert_eq!(alarms, [pb::AlarmMember { member_id: 7, alarm: pb::AlarmType::Nospace as i32 }]);
}

#[test]
fn key_overwritten_without_lease_survives_revoke() {
    let mut member = Member::new();
    member.accept([grant(5), put("a", 5), put("b", 5), put("a", 0)]);
    member.finish_batch();
    member.accept([revoke(5)]);
    assert_eq!(member.finish_batch().commit.records.len(), 1, "only b is deleted");
}

#[test]
fn lease_checkpoint_is_persisted_with_option_or_from_version_3_6() {
    for (persists_checkpoints, version, rows) in
        [(false, "3.5.0", 0), (true, "3.5.0", 1), (false, "3.6.0", 1)]
    {
        let mut member = Member::with(Options { persists_checkpoints, max_learners: 1 });
        let version = ClusterVersionSetRequest { ver: version.to_owned() };
        member.accept([Request::ClusterVersionSet(version), grant(5)]);
        member.finish_batch();
        let checkpoints = vec![pb::LeaseCheckpoint { id: 5, remaining_ttl: 30 }];
        member.accept([Request::LeaseCheckpoint(pb::LeaseCheckpointRequest { checkpoints })]);
        assert_eq!(member.finish_batch().commit.rows.len(), rows);
    }
}

#[test]
fn records_reach_watch_hub_and_are_evicted_after_flush() {
    let mut member = Member::new();
    member.accept([put("a", 0), put("b", 0)]);
    assert_eq!(member.applier.revision(), 3);
    let record_bytes = member.finish_batch().record_bytes;
    assert_eq!(member.state.hub.current_revision(), 3);
    assert!(member.applier.memory_bytes() >= record_bytes);
    member.applier.evict_flushed(Revision::start_of(3));
    assert_eq!(member.applier.memory_bytes(), 0);
}

#[test]
fn compaction_persists_scheduled_then_finished_revision() {
    let row = |name: &'static [u8], revision: u8| {
        let value = [0, 0, 0, 0, 0, 0, 0, revision, b'_', 0, 0, 0, 0, 0, 0, 0, 0];
        (Table::Meta, Bytes::from_static(name), Some(Bytes::copy_from_slice(&value)))
    };
    let mut member = Member::new();
    member.accept((0..200).map(|nth| put(&(nth % 100).to_string(), 0)));
    assert!(!member.applier.is_sweeping());
    member.accept([compaction(150)]);
    assert_eq!(member.finish_batch().commit.rows, [row(SCHEDULED_COMPACTION, 150)]);
    drop(member.applier.take_hash_jobs());
    assert_eq!(member.applier.sweep(1).expect("a compaction is pending").finished, None);
    // A second compaction is applied while the first compaction is still removing records.
    member.accept([compaction(201)]);
    member.finish_batch();
    drop(member.applier.take_hash_jobs());
    while member.applier.is_sweeping() {
        member.applier.sweep(1).expect("the compaction is unfinished");
    }
    assert_eq!(member.finish_batch().commit.rows.last(), Some(&row(FINISHED_COMPACTION, 201)));
}

#[test]
fn deletions_in_nested_transactions_are_visited() {
    let mut outer = txn([deletion("a"), Op::RequestTxn(txn([deletion("b")]))]);
    outer.failure = txn([deletion("c")]).success;
    let mut keys = Vec::new();
    let visited = visit_deletions(&outer, &mut |deletion| {
        keys.push(deletion.key.clone());
        if deletion.key == "c" { Err("refused") } else { Ok(()) }
    });
    assert_eq!(keys, ["a", "b", "c"]);
    assert_eq!(visited, Err("refused"));
}

#[test]
fn lease_revoke_entry_is_detected_and_legacy_id_is_decoded() {
    assert!(raft_request::is_lease_revoke(&raft_request::encode(1, RequestKind::LeaseRevoke, &[])));
    assert!(!raft_request::is_lease_revoke(&raft_request::encode(1, RequestKind::Put, &[])));
    assert_eq!(
        raft_request::decode(Bytes::from_static(b"\x08\x07\x22\x00"))
            .expect("the Put request decodes")
            .id,
        7
    );
}

#[test]
fn peer_error_text_matches_etcd() {
    assert_eq!(Error::MemberNotFound.peer_text(), "membership: ID not found");
    assert_eq!(Error::NoLeader.peer_text(), "etcdserver: no leader");
}

#[cfg(feature = "tonic")]
#[test]
fn error_converts_to_etcd_grpc_status() {
    let status = tonic::Status::from(Error::NoLeader);
    assert_eq!(
        (status.code(), status.message()),
        (tonic::Code::Unavailable, "etcdserver: no leader")
    );
}
