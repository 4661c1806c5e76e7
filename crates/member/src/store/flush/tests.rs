//! Tests of the flusher, step by step. Most have a disk with little space.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::{Duration, Instant};

use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_cluster::member::Member;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_proto::etcdserverpb as pb;
use etched_settings::Config;
use etched_sim::{Loss, SimDisk};

use crate::raft::interface::event::{Event, Waiter};
use crate::raft::stepped::SteppedMember;
use crate::state::member::MemberState;
use crate::store::database::disk_state::FileState;
use crate::testing;

/// Number of keys in one request.
const KEYS: usize = 20_000;
/// Enough free space for removals, but not for a large deletion. On a large volume, deletions must leave 8 MiB free,
/// and the last deletions accepted on a full disk must leave 4 MiB. Each commit of removals needs 1 MiB.
const SPACE_FOR_REMOVALS: u64 = 5 << 20;

fn start(disk: &SimDisk) -> SteppedMember<SimDisk> {
    let config =
        Config { commit_bytes: 1 << 20, compaction_batch: usize::MAX, ..testing::config() };
    let parts = testing::start_as(disk, config).expect("the member starts");
    SteppedMember::new(parts).expect("the disk works")
}

fn put_many(member: &mut SteppedMember<SimDisk>, length: usize) {
    let put = |number| {
        let key = format!("many/{number:020}").into();
        let value = vec![b'v'; length].into();
        let put = pb::PutRequest { key, value, ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    let txn = pb::TxnRequest { success: (0..KEYS).map(put).collect(), ..Default::default() };
    member.propose(RequestKind::Txn, &txn).expect("the disk works");
}

fn all() -> pb::DeleteRangeRequest {
    let key = "many/".into();
    let range_end = "many0".into();
    pb::DeleteRangeRequest { key, range_end, ..Default::default() }
}

fn compact(member: &mut SteppedMember<SimDisk>) {
    let revision = member.state.reader.current_revision();
    let request = pb::CompactionRequest { revision, ..Default::default() };
    member.propose(RequestKind::Compaction, &request).expect("the disk works");
    while member.is_sweeping() {
        member.sweep().expect("the disk works");
    }
}

fn removing(member: &MemberState) -> usize {
    member.store.flush.removing.load(Ordering::Relaxed)
}

#[test]
fn compacted_records_are_removed_while_a_later_change_lacks_space() {
    let disk = SimDisk::new();
    let mut member = start(&disk);
    put_many(&mut member, 1);
    put_many(&mut member, 2);
    compact(&mut member);
    member.flush().expect("the disk has space");
    let dropped = removing(&member.state);
    assert!(dropped > KEYS / 2, "only one slice has been removed");
    member.propose(RequestKind::DeleteRange, &all()).expect("the disk works");
    disk.set_store_free_bytes(Some(SPACE_FOR_REMOVALS));
    member.flush().expect("a full disk is not an error");
    assert_eq!(removing(&member.state), 0);
    let state = Arc::clone(&member.state);
    assert!(state.reader.memory_bytes() > 0, "the tombstones do not fit on disk");
    disk.set_store_free_bytes(None);
    member.flush().expect("the disk has space");
    assert_eq!(state.reader.memory_bytes(), 0);
    drop((member, state));
    disk.restart(Loss::Unsynced);
    let restarted = start(&disk);
    assert_eq!(
        (restarted.state.reader.key_count(), restarted.state.reader.current_revision()),
        (0, 4)
    );
}

#[test]
fn leaderless_member_flushes_its_whole_log_even_if_space_is_low() {
    let disk = SimDisk::new();
    let mut member = start(&disk);
    put_many(&mut member, 1);
    // Without a leader, the member cannot raise its alarm.
    member.state.raft.status.leader.store(0, Ordering::Relaxed);
    disk.set_store_free_bytes(Some(2 * SPACE_FOR_REMOVALS + (4 << 20)));
    while member.state.reader.memory_bytes() > 0 {
        assert_ne!(member.state.store.disk.file(), FileState::Exhausted);
        member.flush().expect("the disk works");
    }
    assert_ne!(member.state.store.disk.file(), FileState::Writable);
    assert!(!member.state.cluster.has_nospace_alarm());
}

#[test]
fn externally_freed_space_is_detected_at_the_next_check() {
    let disk = SimDisk::new();
    let mut member = start(&disk);
    disk.set_store_free_bytes(Some(0));
    put_many(&mut member, 1);
    let is_full = |member: &SteppedMember<SimDisk>| member.state.space.disk_is_full();
    while !is_full(&member) {
        member.flush().expect("the disk works");
    }
    disk.set_store_free_bytes(None);
    member.flusher().next_space_check = Instant::now();
    member.flush().expect("the disk has space");
    assert!(!member.state.store.disk.file_is_full());
}

#[test]
fn put_rejected_by_a_peer_alarm_raises_no_local_alarm() {
    use pb::alarm_request::AlarmAction;
    let mut member = start(&SimDisk::new());
    let alarm = |action: AlarmAction| pb::AlarmRequest {
        action: action as i32,
        member_id: 7,
        alarm: pb::AlarmType::Nospace as i32,
    };
    member.propose(RequestKind::Alarm, &alarm(AlarmAction::Activate)).expect("the disk works");
    let state = Arc::clone(&member.state);
    // Simulate a member whose database file was full earlier, and whose own alarm has been disarmed.
    state.store.disk.on_commit_no_space();
    state.store.disk.set_records_fit(true);
    assert_eq!(state.space.check_quota(1), Err(Error::NoSpace));
    member.propose(RequestKind::Alarm, &alarm(AlarmAction::Deactivate)).expect("the disk works");
    assert!(!state.cluster.has_nospace_alarm());
    assert_eq!(state.space.check_quota(1), Ok(()));
}

#[test]
fn delete_only_txn_is_not_blocked_by_a_full_disk() {
    let mut member = start(&SimDisk::new());
    put_many(&mut member, 1);
    let state = Arc::clone(&member.state);
    state.store.disk.on_commit_no_space();
    state.store.flush.set_disk_capacity_bytes(0);
    let delete = pb::request_op::Request::RequestDeleteRange(all());
    let success = vec![pb::RequestOp { request: Some(delete) }];
    let txn = pb::TxnRequest { success, ..Default::default() };
    member.propose(RequestKind::Txn, &txn).expect("the disk works");
    assert_eq!(state.reader.key_count(), 0);
}

#[test]
fn delete_without_space_for_tombstones_is_rejected_before_proposal() {
    let disk = SimDisk::new();
    let mut member = start(&disk);
    put_many(&mut member, 1);
    member.flush().expect("the disk has space");
    let runtime =
        tokio::runtime::Builder::new_current_thread().build().expect("the runtime builds");
    let state = Arc::clone(&member.state);
    let mut admit = |deletion: &pb::DeleteRangeRequest| match state
        .space
        .admit_deletion(deletion)?
    {
        true => {
            let mut measured =
                std::pin::pin!(state.space.measure_deletions(vec![deletion.clone()]));
            let first = std::future::poll_fn(|cx| Poll::Ready(measured.as_mut().poll(cx)));
            assert!(runtime.block_on(first).is_pending(), "the check waits for the flusher");
            member.flush().expect("the flush succeeds");
            let second = std::future::poll_fn(|cx| Poll::Ready(measured.as_mut().poll(cx)));
            assert!(runtime.block_on(second).is_pending(), "the check waits for the measurement");
            member.settle().expect("the disk works");
            runtime.block_on(measured).map(drop)
        }
        false => Ok(()),
    };
    let small_deletion =
        pb::DeleteRangeRequest { range_end: "many/00000000000000000100".into(), ..all() };
    assert_eq!(admit(&all()), Ok(()));
    disk.set_store_free_bytes(Some(SPACE_FOR_REMOVALS));
    assert_eq!(admit(&all()), Err(Error::NoSpace));
    assert_eq!(admit(&small_deletion), Ok(()), "a small deletion fits");
    while state.store.disk.on_commit_no_space() != FileState::Exhausted {}
    assert_eq!(admit(&small_deletion), Err(Error::NoSpace));
}

#[tokio::test(flavor = "current_thread", start_paused = true)]
async fn commit_now_waits_for_the_batch_visible_to_readers() {
    let mut member = start(&SimDisk::new());
    member.propose(RequestKind::DeleteRange, &all()).expect("the disk works");
    let state = &member.state;
    let minute = Duration::from_secs(60);
    let status = &state.raft.status;
    // A flusher that has stopped answers at once.
    state.store.flush.stop();
    assert_eq!(state.backlog.commit_now().await, Err(Error::Stopped));
    let in_batch = status.visible.fetch_add(1, Ordering::AcqRel) + 1;
    assert_eq!(in_batch, status.applied.load(Ordering::Acquire) + 1);
    assert!(tokio::time::timeout(minute, state.backlog.commit_now()).await.is_err());
}

/// Puts random, incompressible keys and values of the given lengths, and flushes them to the database file.
fn put_random(member: &mut SteppedMember<SimDisk>, seed: u64, key: usize, value: usize) {
    let mut rng = etched_sim::Rng::new(seed);
    for _ in 0..50 {
        let key = rng.bytes(key).into();
        let value = rng.bytes(value).into();
        member
            .propose(RequestKind::Put, &pb::PutRequest { key, value, ..Default::default() })
            .expect("the disk works");
    }
    member.flush().expect("a full disk is not an error");
}

#[test]
fn records_in_both_file_and_memory_are_counted_once() {
    let mut member = start(&SimDisk::new());
    let value = etched_sim::Rng::new(1).bytes(1_000_000).into();
    let put = pb::PutRequest { key: "k".into(), value, ..Default::default() };
    member.propose(RequestKind::Put, &put).expect("the disk works");
    let state = Arc::clone(&member.state);
    let check = |when| {
        for bytes in [state.store.live_bytes(), state.store.sizes().in_use_bytes] {
            assert!((1_000_000..1_100_000).contains(&bytes), "{bytes} bytes {when}");
        }
    };
    check("in memory");
    while state.store.storage.view().counts().records == 0 {
        member.flusher().commit_waiting().expect("the disk works");
    }
    assert!(state.reader.memory_bytes() > 0);
    check("in both places");
    member.settle().expect("the disk works");
    check("in the file");
    member.copy_store().expect("the disk works");
    state.store.measure_file();
    check("in a copy");
}

#[test]
fn wal_is_retained_while_a_checkpoint_waits_for_space() {
    let disk = SimDisk::new();
    let mut member = start(&disk);
    disk.set_store_volume(1 << 30);
    put_random(&mut member, 1, 10, 1000);
    disk.set_hidden_usage(1 << 30);
    put_random(&mut member, 2, 10, 10_000);
    assert!(member.state.store.storage.has_backlog());
    member.flush().expect("a full disk is not an error");
    assert!(member.state.cluster.has_nospace_alarm());
    disk.restart(Loss::Process);
    assert_eq!(start(&disk).state.reader.key_count(), 100);
}

#[test]
fn oversized_index_is_not_saved() {
    use crate::store::upkeep::index::{Job, run_job};
    let mut member = start(&SimDisk::new());
    put_random(&mut member, 1, 8000, 8000);
    let state = &member.state;
    let mut between_steps = || assert_eq!(state.store.storage.index_status().bytes, 0);
    assert!(
        !run_job(&state.store, &state.reader, Job::Save, 1000, &mut between_steps)
            .expect("the disk works")
    );
}

#[test]
fn second_learner_survives_a_crash_and_restart_with_lower_max_learners() {
    let disk = SimDisk::new();
    let parts = testing::start_as(&disk, Config { max_learners: 2, ..testing::config() });
    let mut member = SteppedMember::new(parts.expect("the member starts")).expect("the disk works");
    for id in [7, 8] {
        let context = Member { id, is_learner: true, ..Member::default() }.json();
        let change = ConfChange { id, kind: ConfChangeKind::AddLearnerNode, node_id: id, context };
        let (sender, _response) = tokio::sync::oneshot::channel();
        let waiter = Waiter { thread: 0, sender };
        member.state.raft.inbox.push(Event::Reconfigure { change, waiter });
        member.settle().expect("the disk works");
    }
    assert_eq!(member.state.cluster.members().len(), 3);
    member.flush().expect("the disk works");
    drop(member);
    disk.restart(Loss::Unsynced);
    assert_eq!(start(&disk).state.cluster.members().len(), 3);
}
