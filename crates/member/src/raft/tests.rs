//! Tests of [`RaftThread`] that run without threads. Each test controls the clock, and decides when disk writes
//! complete.

use std::time::Duration;

use etched_cluster::initial::InitialMember;
use etched_cluster::member::Member;
use etched_consensus::ConfChangeKind;
use etched_proto::authpb::UserAddOptions;
use etched_proto::{etcdserverpb as pb, raftpb};
use etched_settings::{Config, Gate};
use etched_sim::SimDisk;
use prost::Message as _;
use tokio::sync::oneshot;

use super::*;
use crate::start::bootstrap::MemberParts;
use crate::testing;

const MINUTE: Duration = Duration::from_secs(60);

/// A single member.
fn member() -> RaftThread<SimDisk> {
    let MemberParts { raft_thread, .. } =
        testing::start_as(&SimDisk::new(), testing::config()).expect("the member starts");
    raft_thread
}

fn propose(
    raft_thread: &mut RaftThread<SimDisk>,
    kind: RequestKind,
    message: &impl prost::Message,
) {
    let id = raft_thread.member.raft.ids.next();
    let data = raft_request::encode_message(id, kind, message);
    raft_thread.on_event(Event::Propose { id, data, waiter: None }).expect("the disk works");
}

fn put(raft_thread: &mut RaftThread<SimDisk>) {
    propose(
        raft_thread,
        RequestKind::Put,
        &pb::PutRequest { key: "k".into(), ..Default::default() },
    );
}

fn change(raft_thread: &mut RaftThread<SimDisk>, kind: ConfChangeKind, node_id: u64) {
    // A change without a waiting client is not proposed.
    std::mem::forget(request_change(raft_thread, kind, node_id));
}

/// Submits a membership change as a client would, and returns the receiver for its outcome.
fn request_change(
    raft_thread: &mut RaftThread<SimDisk>,
    kind: ConfChangeKind,
    node_id: u64,
) -> oneshot::Receiver<Outcome> {
    let is_learner = kind == ConfChangeKind::AddLearnerNode;
    let context = Member { id: node_id, is_learner, ..Member::default() }.json();
    let change = ConfChange { id: raft_thread.member.raft.ids.next(), kind, node_id, context };
    let (sender, response) = oneshot::channel();
    let waiter = Waiter { thread: 0, sender };
    raft_thread.on_event(Event::Reconfigure { change, waiter }).expect("the disk works");
    response
}

/// Writes the queued appends and returns the resulting event, without delivering it to the raft thread.
fn persisted(raft_thread: &RaftThread<SimDisk>) -> Event {
    let mut events = Vec::new();
    raft_thread.log.run_once(usize::MAX).expect("the disk works");
    raft_thread.member.raft.inbox.take(&mut events);
    events
        .into_iter()
        .rfind(|event| matches!(event, Event::Persisted(_)))
        .expect("an append was queued")
}

/// Runs the raft thread at `now` until `done` returns true. Whenever a disk write completes, another is already in
/// flight.
fn write_until(
    raft_thread: &mut RaftThread<SimDisk>,
    now: Instant,
    done: impl Fn(&RaftThread<SimDisk>) -> bool,
) {
    while !done(raft_thread) {
        let written = persisted(raft_thread);
        put(raft_thread);
        raft_thread.advance(now).expect("the disk works");
        raft_thread.on_event(written).expect("the disk works");
        raft_thread.advance(now).expect("the disk works");
        // A membership change is applied only after all earlier entries, so this takes two iterations.
        for _ in 0..2 {
            drop(raft_thread.apply.drain().expect("the disk works"));
            raft_thread.advance(now).expect("the disk works");
        }
    }
}

#[test]
fn disk_stall_before_becoming_leader_does_not_extend_leases() {
    let mut raft_thread = member();
    let mut now = clock::now();
    propose(&mut raft_thread, RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 5 });
    change(&mut raft_thread, ConfChangeKind::AddNode, 9);
    raft_thread.advance(now).expect("the disk works");
    drop(raft_thread.apply.drain().expect("the disk works"));
    put(&mut raft_thread);
    let until = now + MINUTE;
    while now < until {
        raft_thread.advance(now).expect("the disk works");
        now += raft_thread.member.config.heartbeat_interval;
    }
    assert!(!raft_thread.node.is_leader(), "the leader steps down without a quorum");
    assert!(raft_thread.node.disk_wait_time() > MINUTE / 2);
    let mut lessor = raft_thread.member.leases.lessor.lock();
    let now = now.duration_since(raft_thread.member.lifecycle.started);
    lessor.promote(now, Duration::ZERO);
    assert_eq!(lessor.expired(now + Duration::from_secs(4), 10), [0; 0]);
    assert_eq!(lessor.expired(now + Duration::from_secs(6), 10), [7]);
}

/// A leader with the leases 7 and 8, whose WAL is written asynchronously. `prepare` proposes entries beforehand.
fn leader_with_leases(prepare: impl Fn(&mut RaftThread<SimDisk>)) -> RaftThread<SimDisk> {
    let mut raft_thread = member();
    let now = clock::now();
    for id in [7, 8] {
        propose(&mut raft_thread, RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id, ttl: 2 });
    }
    raft_thread.advance(now).expect("the disk works");
    prepare(&mut raft_thread);
    change(&mut raft_thread, ConfChangeKind::AddLearnerNode, 9);
    raft_thread.advance(now).expect("the disk works");
    assert!(!raft_thread.node.is_sole_leader(), "the WAL is now written asynchronously");
    raft_thread
}

/// Runs the expiry pass with this number while an anonymous client revokes lease 7 and grants it again. Returns the
/// remaining leases.
fn regrant_during_expiry(raft_thread: &mut RaftThread<SimDisk>, pass: u32) -> Vec<i64> {
    let now = raft_thread.member.lifecycle.started;
    propose(raft_thread, RequestKind::LeaseRevoke, &pb::LeaseRevokeRequest { id: 7 });
    propose(raft_thread, RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 600 });
    raft_thread.advance(now).expect("the disk works");
    // Both leases expire before these requests are on disk.
    let later = raft_thread.member.lifecycle.now() + Duration::from_millis(2500) * pass;
    assert_eq!(raft_thread.member.leases.lessor.lock().expired(later, 0), [0; 0]);
    raft_thread.propose_due_leases(now);
    leases_after_apply(raft_thread)
}

fn leases_after_apply(raft_thread: &mut RaftThread<SimDisk>) -> Vec<i64> {
    let now = raft_thread.member.lifecycle.started;
    raft_thread.advance(now).expect("the disk works");
    let last = raft_thread.node.last_index();
    write_until(raft_thread, now, |raft_thread| raft_thread.applied >= last);
    raft_thread.member.leases.lessor.lock().leases()
}

#[test]
fn lease_expiry_does_not_revoke_a_new_lease_with_the_same_id() {
    assert_eq!(regrant_during_expiry(&mut leader_with_leases(|_| {}), 1), [7]);
}

#[test]
fn checkpoint_of_a_revoked_lease_does_not_shorten_a_new_lease_with_the_same_id() {
    let config = Config {
        lease_checkpoint_interval: Duration::from_nanos(1),
        gates: [(Gate::LeaseCheckpoint, true)].into(),
        ..testing::config()
    };
    let parts = testing::start_as(&SimDisk::new(), config).expect("the member starts");
    let mut raft_thread = parts.raft_thread;
    let now = clock::now();
    let member = Arc::clone(&raft_thread.member);
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    propose(&mut raft_thread, RequestKind::LeaseGrant, &grant);
    raft_thread.advance(now).expect("the disk works");
    change(&mut raft_thread, ConfChangeKind::AddLearnerNode, 9);
    raft_thread.advance(now).expect("the disk works");
    propose(&mut raft_thread, RequestKind::LeaseRevoke, &pb::LeaseRevokeRequest { id: 7 });
    propose(&mut raft_thread, RequestKind::LeaseGrant, &grant);
    raft_thread.advance(now).expect("the disk works");
    // The old lease has 100 seconds left, and is due for a checkpoint before these requests are on disk.
    member.leases.lessor.lock().checkpoint(7, 100, false, Duration::ZERO);
    member.leases.lessor.lock().promote(Duration::ZERO, Duration::ZERO);
    raft_thread.propose_due_leases(now);
    raft_thread.advance(now).expect("the disk works");
    let last = raft_thread.node.last_index();
    write_until(&mut raft_thread, now, |raft_thread| raft_thread.applied >= last);
    let mut lessor = member.leases.lessor.lock();
    lessor.promote(Duration::ZERO, Duration::ZERO);
    let lease = lessor.time_to_live(7, Duration::ZERO, false).expect("the new lease exists");
    assert!(lease.remaining > Some(500), "{:?}", lease.remaining);
}

/// Attaches a key to lease 7 and enables authentication, so that an anonymous client may not revoke the lease.
fn protect_lease(raft_thread: &mut RaftThread<SimDisk>) {
    let name = "root".to_owned();
    let options = Some(UserAddOptions { no_password: true });
    let role = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
    let user = pb::AuthUserAddRequest { name, options, ..Default::default() };
    let put = pb::PutRequest { key: "k".into(), lease: 7, ..Default::default() };
    propose(raft_thread, RequestKind::Put, &put);
    raft_thread.advance(raft_thread.next_tick).expect("the disk works");
    propose(raft_thread, RequestKind::AuthUserAdd, &user);
    propose(raft_thread, RequestKind::AuthUserGrantRole, &role);
    propose(raft_thread, RequestKind::AuthEnable, &pb::AuthEnableRequest {});
    raft_thread.advance(raft_thread.next_tick).expect("the disk works");
}

#[test]
fn new_lease_survives_if_an_unapplied_entry_permits_the_revocation_of_the_old_one() {
    let mut raft_thread = leader_with_leases(protect_lease);
    let root = raft_thread.member.auth.internal_caller();
    let id = raft_thread.member.raft.ids.next();
    let data = raft_request::encode_with_caller(id, &root, RequestKind::AuthDisable, &[]);
    raft_thread.on_event(Event::Propose { id, data, waiter: None }).expect("the disk works");
    assert_eq!(regrant_during_expiry(&mut raft_thread, 1), [7]);
    assert!(!raft_thread.member.auth.is_enabled());
    // The skipped lease is gone, so its successor can be revoked.
    propose(&mut raft_thread, RequestKind::LeaseRevoke, &pb::LeaseRevokeRequest { id: 7 });
    assert_eq!(leases_after_apply(&mut raft_thread), [0; 0]);
}

#[test]
fn unauthorized_revoke_does_not_keep_an_expired_lease_alive() {
    let mut raft_thread = leader_with_leases(protect_lease);
    assert_eq!(regrant_during_expiry(&mut raft_thread, 1), [7]);
    assert_eq!(regrant_during_expiry(&mut raft_thread, 2), [0; 0]);
}

#[test]
fn time_as_sole_member_does_not_count_as_a_disk_stall() {
    let mut raft_thread = member();
    let began = clock::now();
    change(&mut raft_thread, ConfChangeKind::AddLearnerNode, 9);
    raft_thread.advance(began).expect("the disk works");
    change(&mut raft_thread, ConfChangeKind::RemoveNode, 9);
    raft_thread.advance(began).expect("the disk works");
    write_until(&mut raft_thread, began, |raft_thread| raft_thread.node.is_sole_leader());
    assert!(!raft_thread.node.syncs_inline());
    let later = began + MINUTE;
    change(&mut raft_thread, ConfChangeKind::AddNode, 8);
    raft_thread.advance(later).expect("the disk works");
    write_until(&mut raft_thread, later, |raft_thread| !raft_thread.node.is_sole_leader());
    raft_thread.advance(later + Duration::from_millis(200)).expect("the disk works");
    assert_eq!(raft_thread.node.disk_wait_time(), Duration::from_millis(200));
}

#[test]
fn leadership_transfer_drops_pending_lease_expiry_but_keeps_writes() {
    let mut raft_thread = member();
    let now = clock::now();
    propose(&mut raft_thread, RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 5 });
    change(&mut raft_thread, ConfChangeKind::AddNode, 9);
    raft_thread.advance(now).expect("the disk works");
    let transferee = MemberId::new(9).unwrap();
    raft_thread.on_event(Event::Transfer(transferee)).expect("the disk works");
    assert!(raft_thread.node.is_transferring_leadership());
    propose(&mut raft_thread, RequestKind::LeaseRevoke, &pb::LeaseRevokeRequest { id: 7 });
    put(&mut raft_thread);
    raft_thread.advance(now).expect("the disk works");
    assert_eq!(raft_thread.next_batch.len(), 1, "only the write is kept for the next leader");
}

/// A new leader may have renewed the lease, so the old leader must not forward a revocation to it.
#[tokio::test(start_paused = true)]
async fn paused_leader_confirms_leadership_before_expiring_leases() {
    let mut raft_thread = member();
    propose(&mut raft_thread, RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id: 7, ttl: 5 });
    let checkpoints = vec![pb::LeaseCheckpoint { id: 7, remaining_ttl: 1 }];
    propose(
        &mut raft_thread,
        RequestKind::LeaseCheckpoint,
        &pb::LeaseCheckpointRequest { checkpoints },
    );
    change(&mut raft_thread, ConfChangeKind::AddNode, 9);
    raft_thread.advance(clock::now()).expect("the disk works");
    drop(raft_thread.apply.drain().expect("the disk works"));
    let state = Arc::clone(&raft_thread.member);
    state.leases.lessor.lock().promote(state.lifecycle.now(), Duration::ZERO);
    let expires_at = state.leases.lessor.lock().next_due().expect("the lease has a deadline");
    tokio::time::advance(expires_at + state.config.election_timeout).await;
    raft_thread.handle_events(&mut Vec::new()).expect("the disk works");
    assert!(raft_thread.node.is_leader() && raft_thread.leadership_check.is_some());
    assert!(
        raft_thread.next_batch.is_empty(),
        "no revocation is proposed before leadership is confirmed"
    );
    raft_thread.leadership_check = None;
    raft_thread.expiry.next_pass = clock::now();
    raft_thread.run_timers(clock::now());
    assert_eq!(raft_thread.next_batch.len(), 1, "the expired lease is revoked");
}

/// A paused leader cannot tell a new proposal from one that has waited in a socket since the pause began.
#[tokio::test(start_paused = true)]
async fn leader_confirmed_after_a_long_pause_accepts_forwarded_proposals() {
    let config = Config { max_learners: 2, ..testing::config() };
    let parts = testing::start_as(&SimDisk::new(), config).expect("the member starts");
    let mut raft_thread = parts.raft_thread;
    change(&mut raft_thread, ConfChangeKind::AddLearnerNode, 9);
    raft_thread.advance(clock::now()).expect("the disk works");
    tokio::time::advance(MINUTE).await;
    let to = Some(raft_thread.member.member_id.get());
    let proposal = raftpb::Message { to, ..proposed_addition(9, 10) };
    assert!(raft_thread.member.peers.incoming.try_add(&proposal));
    // The leader is the only voter, so it confirms its leadership in its next turn.
    raft_thread.check_leadership_after_pause();
    raft_thread.on_event(Event::Message(Box::new(proposal))).expect("the disk works");
    assert!(!raft_thread.forwarded.is_empty(), "the proposal waits for the confirmation");

    let now = clock::now();
    raft_thread.advance(now).expect("the disk works");
    put(&mut raft_thread);
    raft_thread.advance(now).expect("the disk works");
    let end = raft_thread.applied + 10;
    write_until(&mut raft_thread, now, |raft_thread| raft_thread.applied >= end);
    assert!(raft_thread.member.cluster.read().members.contains_key(&10));
}

/// The quota can be used up by clients of another member that has a higher quota.
#[test]
fn applied_writes_over_the_local_quota_raise_nospace() {
    let config = Config { quota_bytes: Some(2 << 20), ..testing::config() };
    let MemberParts { mut raft_thread, .. } =
        testing::start_as(&SimDisk::new(), config).expect("the member starts");
    let mut raises_with = |kind, message: &dyn Fn() -> Vec<u8>| {
        let id = raft_thread.member.raft.ids.next();
        let body = message();
        let data = raft_request::encode(id, kind, &body);
        let mut events = vec![Event::Propose { id, data, waiter: None }];
        raft_thread.handle_events(&mut events).expect("the disk works");
        // The member proposes the alarm through its own inbox.
        raft_thread.member.raft.inbox.take(&mut events);
        raft_thread.handle_events(&mut events).expect("the disk works");
        raft_thread.member.cluster.read().has_alarm(pb::AlarmType::Nospace)
    };
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    let put = || pb::PutRequest { key: "k".into(), value: value.clone(), ..Default::default() };
    let delete = || pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
    assert!(!raises_with(RequestKind::Put, &|| put().encode_to_vec()));
    assert!(
        !raises_with(RequestKind::Put, &|| put().encode_to_vec()),
        "the quota was not exceeded before this put"
    );
    assert!(
        !raises_with(RequestKind::DeleteRange, &|| delete().encode_to_vec()),
        "a deletion raises no alarm"
    );
    assert!(raises_with(RequestKind::Put, &|| put().encode_to_vec()));
}

/// A fixed order makes the stores of members with the same log identical.
#[test]
fn initial_voters_are_sorted_by_id() {
    let member = |number| InitialMember {
        name: format!("member{number}"),
        peer_urls: vec![format!("http://127.0.1.{number}:2380")],
    };
    let initial_cluster = (0..5).map(member).collect();
    let config = Config { name: member(0).name, initial_cluster, ..testing::config() };
    let MemberParts { raft_thread, .. } =
        testing::start_as(&SimDisk::new(), config).expect("the member starts");
    let voters = raft_thread.node.conf_state().voters;
    assert!(voters.len() == 5 && voters.is_sorted(), "{voters:?}");
}

/// raft replaces a change with an empty entry if the previous change has not been applied yet.
#[test]
fn concurrent_conf_changes_from_a_peer_are_all_applied() {
    let config = Config { max_learners: 3, ..testing::config() };
    let parts = testing::start_as(&SimDisk::new(), config).expect("the member starts");
    let mut raft_thread = parts.raft_thread;
    let now = clock::now();
    change(&mut raft_thread, ConfChangeKind::AddLearnerNode, 9);
    raft_thread.advance(now).expect("the disk works");
    for node_id in [10, 11] {
        let to = Some(raft_thread.member.member_id.get());
        let proposal = raftpb::Message { to, ..proposed_addition(9, node_id) };
        assert!(raft_thread.member.peers.incoming.try_add(&proposal));
        raft_thread.on_event(Event::Message(Box::new(proposal))).expect("the disk works");
    }
    raft_thread.advance(now).expect("the disk works");
    let end = raft_thread.applied + 10;
    write_until(&mut raft_thread, now, |raft_thread| raft_thread.applied >= end);
    let members = raft_thread.member.cluster.read().members.keys().copied().collect::<Vec<_>>();
    assert!([9, 10, 11].iter().all(|id| members.contains(id)), "{members:?}");
}

/// A leader closes its streams to a removed member, so the message with the commit index can be lost.
#[tokio::test]
async fn removal_of_the_local_member_succeeds_once_a_peer_reports_it_as_removed() {
    let mut raft_thread = member();
    let now = clock::now();
    let state = Arc::clone(&raft_thread.member);
    tokio::spawn(Arc::clone(&state.raft.mailboxes[0]).complete_requests());
    change(&mut raft_thread, ConfChangeKind::AddNode, 9);
    raft_thread.advance(now).expect("the disk works");
    let _other = request_change(&mut raft_thread, ConfChangeKind::AddNode, 10);
    let response =
        request_change(&mut raft_thread, ConfChangeKind::RemoveNode, state.member_id.get());
    raft_thread.advance(raft_thread.next_tick).expect("the disk works");
    assert_eq!(
        raft_thread.waiters.proposals.lock().len(),
        2,
        "nothing is committed without member 9"
    );
    state.lifecycle.stop_as_removed();
    // The response does not wait for the next tick.
    raft_thread.advance(raft_thread.next_tick - Duration::from_millis(1)).expect("the disk works");
    assert_eq!(
        raft_thread.waiters.proposals.lock().len(),
        1,
        "the result of the other change is not known"
    );
    let Ok(ApplyResponse::Members(members)) = response.await.expect("a response arrives").result
    else {
        panic!("expected the removal to succeed");
    };
    assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [9]);
}

/// What member `from` sends to the leader when one of its clients adds a learner.
fn proposed_addition(from: u64, node_id: u64) -> raftpb::Message {
    let member = Member { id: node_id, is_learner: true, ..Member::default() };
    let change = raftpb::ConfChange {
        id: Some(node_id),
        r#type: Some(raftpb::ConfChangeType::ConfChangeAddLearnerNode as i32),
        node_id: Some(node_id),
        context: Some(member.json()),
    };
    let entry = raftpb::Entry {
        r#type: Some(raftpb::EntryType::EntryConfChange as i32),
        data: Some(change.encode_to_vec().into()),
        ..raftpb::Entry::default()
    };
    raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgProp as i32),
        from: Some(from),
        entries: vec![entry],
        ..raftpb::Message::default()
    }
}

#[test]
fn held_proposals_wait_for_space_in_the_last_wal_segment() {
    let mut raft_thread = member();
    let now = clock::now();
    change(&mut raft_thread, ConfChangeKind::AddLearnerNode, 9);
    raft_thread.advance(now).expect("the disk works");
    raft_thread.log.run_once(usize::MAX).expect("the disk works");
    raft_thread.log.set_space(0, 1);
    put(&mut raft_thread);
    put(&mut raft_thread);
    raft_thread.advance(now).expect("the disk works");
    assert_eq!(raft_thread.waiting.len(), 2);
    let deadline = raft_thread.next_deadline();
    assert!(deadline.is_none_or(|at| at > now), "the raft thread waits for the WAL thread");
    raft_thread.log.set_space(0, 0);
    raft_thread.advance(now).expect("the disk works");
    assert_eq!(raft_thread.waiting.len(), 1, "one proposal is admitted when no append is queued");
}

#[test]
fn full_disk_is_reported_while_the_wal_still_has_room_for_peer_entries() {
    let disk = SimDisk::new();
    let config = Config { log_segment_bytes: 16 << 20, log_beside: false, ..testing::config() };
    let parts = testing::start_as(&disk, config).expect("the member starts");
    let mut raft_thread = parts.raft_thread;
    let now = clock::now();
    change(&mut raft_thread, ConfChangeKind::AddLearnerNode, 9);
    raft_thread.advance(now).expect("the disk works");
    disk.set_capacity(Some(disk.reserved_bytes()));
    let value = Bytes::from(vec![b'v'; 1 << 20]);
    for megabytes in 1.. {
        let put = pb::PutRequest { key: "k".into(), value: value.clone(), ..Default::default() };
        propose(&mut raft_thread, RequestKind::Put, &put);
        raft_thread.advance(now).expect("the disk works");
        raft_thread.log.run_once(usize::MAX).expect("the disk works");
        if raft_thread.member.store.disk.log_is_full() {
            break;
        }
        assert!(megabytes < 20, "the second segment has less than 16 MiB left");
    }
}

/// The Go client retries a write that timed out without a leader, so proposing it would apply it twice.
#[test]
fn write_that_timed_out_without_a_leader_is_not_proposed() {
    let mut raft_thread = member();
    let mut now = clock::now();
    change(&mut raft_thread, ConfChangeKind::AddNode, 9);
    while raft_thread.member.raft.leader().is_some() {
        raft_thread.advance(now).expect("the disk works");
        now += raft_thread.member.config.heartbeat_interval;
    }
    let [timed_out, _waiting] = [1, 2].map(|id| {
        let data = raft_request::encode_message(id, RequestKind::Put, &pb::PutRequest::default());
        let (sender, receiver) = oneshot::channel();
        let waiter = Some(Waiter { thread: 0, sender });
        raft_thread.on_event(Event::Propose { id, data, waiter }).expect("the disk works");
        receiver
    });
    raft_thread.advance(now).expect("the disk works");
    drop(timed_out);
    let heartbeat = raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgHeartbeat.into()),
        from: Some(9),
        to: Some(raft_thread.member.member_id.get()),
        term: Some(raft_thread.node.term() + 1),
        ..Default::default()
    };
    raft_thread.node.step(heartbeat).expect("the message is valid");
    raft_thread.drain_proposals().expect("the disk works");
    assert!(!raft_thread.has_proposals());
    assert_eq!([1, 2].map(|id| raft_thread.waiters.contains(id)), [false, true]);
}
