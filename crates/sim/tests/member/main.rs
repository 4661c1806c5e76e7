//! Tests a whole member on a disk that loses every unsynced byte: WAL, flush, checkpoint and compaction.
//!
//! Each case runs writers until the scheduled crash, discards what a power cut may lose, restarts, and compares the
//! state with what was acknowledged. A failing case prints its parameters, which reproduce the crash at the same
//! operation.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use etched_apply::raft_request::{AuthRequest, RequestKind};
use etched_apply::response::{ApplyResponse, AuthResponse};
use etched_authentication::{Credentials, NoCredentials};
use etched_cluster::member::Member;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_fuzz::Rng;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::raft::interface::event::{Event, Waiter};
use etched_member::start::bootstrap::MemberParts;
use etched_member::state::config::Config;
use etched_member::state::member::MemberState;
use etched_member::testing::{self, config, propose, with_member};
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use etched_sim::{Loss, SimDisk};
use etched_wal::disk::Disk;
use prost::Message;
use tokio::sync::{oneshot, watch};
use tokio::task::LocalSet;

mod faults;
mod received_snapshot;
mod restore;
mod same_log;
mod takeover;
mod two_logs;
mod with_others;

const MAIN: &str = "/data/member/snap/db";
const COPY: &str = "/data/member/snap/db.new";

fn start(disk: &SimDisk) -> Result<MemberParts<SimDisk>, String> {
    start_as(disk, config())
}

/// Starts a member with its WAL in `wal_dir`.
fn start_with_log(disk: &SimDisk, wal_dir: Option<&str>) -> Result<MemberParts<SimDisk>, String> {
    start_as(disk, Config { wal_dir: wal_dir.map(PathBuf::from), ..config() })
}

/// Starts a member the way the server does.
fn start_as(disk: &SimDisk, config: Config) -> Result<MemberParts<SimDisk>, String> {
    start_after(disk, config, &ReceivedSnapshots::default())
}

/// Starts a member in a process that has already received snapshots.
fn start_after(
    disk: &SimDisk,
    config: Config,
    received: &ReceivedSnapshots,
) -> Result<MemberParts<SimDisk>, String> {
    let open = |path: &Path, options| disk.open_store(path, options);
    testing::start(disk, &open, config, received)
}

/// The writes that the member has acknowledged.
#[derive(Debug, Default)]
struct Acknowledged {
    /// The key and value of each put, by revision.
    puts: BTreeMap<i64, (String, String)>,
    compacted: i64,
    roles: Vec<String>,
    /// The number of role names used so far, whether or not adding the role succeeded.
    role_names: u64,
}

/// Runs puts, compactions and defragmentations until the disk crashes or a fixed number of requests is reached.
async fn write(
    member: Arc<MemberState>,
    end: watch::Receiver<bool>,
    rng: &mut Rng,
    done: &mut Acknowledged,
) {
    let mut copies = Vec::new();
    write_concurrently(&member, end, rng, done, &mut copies).await;
    for copy in copies {
        // Even a rejected defragmentation must stop using the disk before the next start.
        let _ = copy.await.expect("a defragmentation does not panic");
    }
}

async fn write_concurrently(
    member: &Arc<MemberState>,
    mut end: watch::Receiver<bool>,
    rng: &mut Rng,
    done: &mut Acknowledged,
    copies: &mut Vec<
        tokio::task::JoinHandle<Result<(), etched_member::store::flush::defragment::Error>>,
    >,
) {
    for number in 0..120 {
        if number % 40 == 30 {
            let copy = etched_member::store::flush::defragment::run(Arc::clone(member));
            copies.push(tokio::task::spawn_local(copy));
        }
        let revision = member.reader.current_revision();
        if number % 25 == 24 && revision > done.compacted + 10 {
            let target = revision - 5;
            let request = pb::CompactionRequest { revision: target, physical: number % 2 == 0 };
            let compact = propose(member, RequestKind::Compaction, &request);
            let outcome = tokio::select! {
                outcome = compact => outcome,
                _ = end.wait_for(|ended| *ended) => return,
            };
            if outcome.is_some() {
                done.compacted = target;
            }
            continue;
        }
        if number % 10 == 3 {
            done.role_names += 1;
            let name = format!("role{}", done.role_names);
            let request = pb::AuthRoleAddRequest { name: name.clone() };
            let added = propose(member, RequestKind::AuthRoleAdd, &request);
            let outcome = tokio::select! {
                outcome = added => outcome,
                _ = end.wait_for(|ended| *ended) => return,
            };
            done.roles.extend(outcome.map(|_| name));
            continue;
        }
        let key = format!("key{}", rng.below_u64(20));
        let value = format!("{number}-{}", "v".repeat(rng.below_u64(200) as usize));
        let put = pb::PutRequest {
            key: key.clone().into(),
            value: value.clone().into(),
            ..Default::default()
        };
        let put = propose(member, RequestKind::Put, &put);
        let outcome = tokio::select! {
            outcome = put => outcome,
            _ = end.wait_for(|ended| *ended) => return,
        };
        let Some(revision) = outcome else { return };
        done.puts.insert(revision, (key, value));
    }
}

/// Adds or removes a learner, which does not have to be running.
async fn change_member(state: &MemberState, kind: ConfChangeKind, node_id: u64) {
    let member = Member { id: node_id, is_learner: true, ..Member::default() };
    let change = ConfChange { id: state.raft.next_id(), kind, node_id, context: member.json() };
    let (sender, response) = oneshot::channel();
    state.raft.mailbox().send(Event::Reconfigure { change, waiter: Waiter { thread: 0, sender } });
    response.await.expect("a working disk").result.expect("a change that can be");
}

/// Checks that every acknowledged write is present at its revision, unless it was compacted.
fn check(member: &MemberState, done: &Acknowledged, case: &str) {
    let floor = member.reader.compact_revision();
    let current = member.reader.current_revision();
    assert!(
        done.compacted == 0 || floor >= done.compacted,
        "{case}: an acknowledged compaction is gone"
    );
    if let Some((last, _)) = done.puts.last_key_value() {
        assert!(current >= *last, "{case}: revision {current} is below an acknowledged {last}");
    }
    let roles = roles(member);
    for role in &done.roles {
        assert!(roles.contains(role), "{case}: the acknowledged {role} is gone");
    }
    let changes = member.auth.revision() - 1;
    assert_eq!(
        changes,
        roles.len() as u64,
        "{case}: roles and their revision are not of one index"
    );
    for (revision, (key, value)) in &done.puts {
        if *revision < floor {
            continue;
        }
        let found = member.reader.kv_at(key.as_bytes(), *revision).expect("a readable revision");
        let found = found.expect("an acknowledged put is there");
        let found = KeyValue::decode(found).expect("a KeyValue");
        assert_eq!(found.value, value.as_bytes(), "{case}: {key} at {revision}");
        assert_eq!(found.mod_revision, *revision, "{case}: {key}");
    }
}

fn roles(member: &MemberState) -> Vec<String> {
    let list = AuthRequest::AuthRoleList(pb::AuthRoleListRequest::default());
    match member.auth.users().read(&list) {
        Ok(AuthResponse::Names(names)) => names,
        other => panic!("{other:?}"),
    }
}

/// Picks a random kind of data loss.
fn any_loss(rng: &mut Rng) -> Loss {
    match rng.below_u64(3) {
        0 => Loss::Process,
        1 => Loss::Unsynced,
        _ => Loss::Torn(rng.below_u64(u64::MAX)),
    }
}

fn crash_case(seed: u64) {
    let mut rng = Rng::new(seed);
    let disk = SimDisk::new();
    let mut done = Acknowledged::default();
    for round in 0..4 {
        let crash_at = rng.below_u64(900);
        let loss = any_loss(&mut rng);
        let case = format!("seed {seed}, round {round}, crash after {crash_at}, {loss:?}");
        disk.crash_after(crash_at);
        if let Ok(booted) = start(&disk) {
            check(&booted.state, &done, &case);
            with_member(booted, async |member, end| write(member, end, &mut rng, &mut done).await);
        }
        disk.restart(loss);
        let booted = start(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
        check(&booted.state, &done, &case);
        restart_cleanly(&disk, booted, &case);
    }
}

/// Checks that a clean restart preserves the keys, the revision and the hash.
fn restart_cleanly(disk: &SimDisk, booted: MemberParts<SimDisk>, case: &str) {
    let state = |member: &MemberState| {
        let (hash, revision) = member.reader.hash_kv(0).expect("the current revision");
        (hash.hash, revision, member.reader.key_count())
    };
    let before = with_member(booted, async |member, _| state(&member));
    disk.restart(Loss::Unsynced);
    let again = start(disk).unwrap_or_else(|error| panic!("{case}, clean restart: {error}"));
    assert_eq!(state(&again.state), before, "{case}: a clean restart changed the store");
    with_member(again, async |_, _| ());
    disk.restart(Loss::Process);
}

/// A regression test for etcd issue 14370.
#[test]
fn crash_at_any_step_loses_no_acknowledged_write() {
    for seed in 0..etched_fuzz::gate_or_all(15, 60) {
        crash_case(seed);
    }
}

#[test]
fn unsynced_defragment_rename_survives_a_restart_and_power_loss() {
    let disk = SimDisk::new();
    let puts = async |member: Arc<MemberState>, _| {
        for number in 0..200 {
            let key = format!("key{number}").into();
            let value = vec![b'v'; 200].into();
            let put = pb::PutRequest { key, value, ..Default::default() };
            propose(&member, RequestKind::Put, &put).await.expect("a working disk");
        }
    };
    with_member(start(&disk).expect("a fresh member"), puts);
    let copied = disk.read(Path::new(MAIN)).expect("the store's file");
    disk.put(Path::new(COPY), &copied).expect("a working disk");
    disk.rename(Path::new(COPY), Path::new(MAIN)).expect("a working disk");
    disk.restart(Loss::Process);
    with_member(start(&disk).expect("the copy is whole"), puts);
    disk.restart(Loss::Unsynced);
    let booted = start(&disk).unwrap_or_else(|error| panic!("after the power cut: {error}"));
    assert_eq!(booted.state.reader.current_revision(), 401);
}

#[test]
fn wal_write_failure_stops_the_member_without_data_loss() {
    let disk = SimDisk::new();
    let booted = start(&disk).expect("a fresh member");
    let mut done = Acknowledged::default();
    let mut rng = Rng::new(1);
    with_member(booted, async |member, end| {
        write(Arc::clone(&member), end.clone(), &mut rng, &mut done).await;
        disk.set_read_only(true);
        write(member, end, &mut rng, &mut done).await;
    });
    assert!(done.puts.len() > 50);
    disk.set_read_only(false);
    disk.restart(Loss::Unsynced);
    let booted = start(&disk).expect("the disk works again");
    check(&booted.state, &done, "read-only disk");
}

#[test]
fn crash_during_the_first_start_preserves_the_member_identity() {
    for loss in [Loss::Process, Loss::Unsynced, Loss::Torn(3), Loss::Torn(4)] {
        for crash_at in 0.. {
            let disk = SimDisk::new();
            disk.crash_after(crash_at);
            let whole = start(&disk).is_ok_and(|_| !disk.has_crashed());
            disk.restart(loss);
            let case = format!("crash after {crash_at}, {loss:?}");
            let booted = start(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
            let cluster = booted.state.cluster.read().clone();
            let names: Vec<&str> = cluster.members.values().map(|own| own.name.as_str()).collect();
            assert_eq!(names, ["default"], "{case}");
            assert!(cluster.members.contains_key(&booted.state.member_id), "{case}");
            if whole {
                break;
            }
        }
    }
}

#[test]
fn defragmented_file_is_not_ahead_of_the_wal_commit_index() {
    let disk = SimDisk::new();
    let booted = start(&disk).expect("a fresh member");
    with_member(booted, async |member, _| {
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        propose(&member, RequestKind::Put, &put).await.expect("the disk works");
        member.internals().flush.commit_now().await.expect("the flusher writes all");
        etched_member::store::flush::defragment::run(Arc::clone(&member))
            .await
            .expect("there is room");
        disk.crash_after(0);
    });
    disk.restart(Loss::Unsynced);
    let storage = disk.open_store(Path::new(MAIN), Default::default());
    let (_, store) = storage.expect("a whole file");
    let dir = Path::new("/data/member/wal");
    let mark = Default::default();
    let options = etched_wal::Options::default();
    let (_, log) = etched_wal::Wal::open(disk, dir, &mark, &options).expect("a whole log");
    assert!(store.applied.index > 0, "the copy took the put along");
    let commit = log.hard_state.commit;
    assert!(commit >= store.applied.index, "{commit} is below {:?}", store.applied);
}

#[test]
fn token_from_the_wal_tail_is_invalid_after_a_restart() {
    let disk = SimDisk::new();
    let caller = |member: &MemberState, token: &str| {
        let token = http::HeaderValue::from_str(token).expect("letters");
        member.authorizer.caller(&Credentials::new(Some(&token), None, false))
    };
    let token = with_member(start(&disk).expect("a fresh member"), async |member, _| {
        let name = || etched_auth_store::ROOT.to_owned();
        let hashed_password = "aGFzaA==".to_owned();
        let user = pb::AuthUserAddRequest { name: name(), hashed_password, ..Default::default() };
        propose(&member, RequestKind::AuthUserAdd, &user).await.expect("a working disk");
        let role = pb::AuthUserGrantRoleRequest { user: name(), role: name() };
        propose(&member, RequestKind::AuthUserGrantRole, &role).await.expect("a working disk");
        let enable = pb::AuthEnableRequest {};
        propose(&member, RequestKind::AuthEnable, &enable).await.expect("a working disk");
        let simple_token = member.auth.generate_token_prefix();
        let login =
            pb::InternalAuthenticateRequest { name: name(), simple_token, ..Default::default() };
        let body = login.encode_to_vec();
        let outcome = member
            .proposals
            .submit(NoCredentials, RequestKind::Authenticate, &body)
            .await
            .expect("an answer");
        let Ok(ApplyResponse::Auth(response)) = outcome.result else { panic!("{outcome:?}") };
        let AuthResponse::Token { assigned, .. } = *response else { panic!("{response:?}") };
        assert!(caller(&member, &assigned).is_ok());
        // Crash now, before a later batch can record that this entry is committed.
        disk.crash_after(0);
        assigned
    });
    disk.restart(Loss::Unsynced);
    let again = start(&disk).expect("a whole log");
    assert!(again.state.auth.is_enabled());
    assert!(caller(&again.state, &token).is_err());
}

async fn set_alarm(member: &MemberState, action: pb::alarm_request::AlarmAction) {
    let alarm = pb::AlarmType::Nospace as i32;
    let request = pb::AlarmRequest { action: action as i32, member_id: 7, alarm };
    let outcome =
        member.proposals.submit(NoCredentials, RequestKind::Alarm, &request.encode_to_vec()).await;
    assert!(outcome.is_ok_and(|outcome| outcome.result.is_ok()), "{action:?}");
}

#[test]
fn clean_shutdown_removes_preallocated_wal_files() {
    let disk = SimDisk::new();
    let names = || disk.list("/data/member/wal".as_ref()).expect("a folder");
    for _ in 0..2 {
        let booted = start(&disk).expect("a member");
        with_member(booted, async |member, _| {
            let put = pb::PutRequest { key: "k".into(), ..Default::default() };
            assert!(propose(&member, RequestKind::Put, &put).await.is_some());
        });
        let names = names();
        assert!(names.iter().all(|name| name.ends_with(".wal")), "{names:?}");
    }
}

#[test]
fn full_memory_table_admits_alarms_and_deletes_and_drops_cancelled_puts() {
    use pb::alarm_request::AlarmAction;
    let disk = SimDisk::new();
    let MemberParts { state: member, raft_thread, flusher, .. } =
        start(&disk).expect("a fresh member");
    let raft_thread = std::thread::spawn(move || raft_thread.run());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let local = LocalSet::new();
    etched_member::network_thread::enter::enter(&local, &member, 0);
    local.block_on(&runtime.expect("a runtime without network"), async {
        let put = |length: usize| {
            let key = "k".into();
            let value = vec![b'v'; length].into();
            pb::PutRequest { key, value, ..Default::default() }.encode_to_vec()
        };
        let large = put(1 << 20);
        while member.reader.memory_bytes()
            < etched_member::store::database::flush_queue::MEMORY_TABLE_BYTES_MAX
        {
            member
                .proposals
                .submit(NoCredentials, RequestKind::Put, &large)
                .await
                .expect("there is memory");
        }
        let last = member.reader.current_revision();
        tokio::select! {
            biased;
            _ = member.proposals.submit(NoCredentials, RequestKind::Put, &large) => panic!("a put found memory"),
            () = set_alarm(&member, AlarmAction::Activate) => {}
        }
        let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let deleted = propose(&member, RequestKind::DeleteRange, &delete).await;
        assert_eq!(deleted, Some(last + 1), "what makes room passes");
        // The put was cancelled. The member notices the cancellation when it handles the next event.
        set_alarm(&member, AlarmAction::Deactivate).await;
        let flusher = flusher.expect("nobody took it");
        let flusher = std::thread::spawn(move || flusher.run());
        member.internals().flush.commit_now().await.expect("the flusher writes all");
        let outcome = member
            .proposals
            .submit(NoCredentials, RequestKind::Put, &put(1))
            .await
            .expect("there is memory again");
        assert_eq!(outcome.revision, last + 2, "the abandoned put is not carried out");
        member.store.stop_flusher();
        flusher.join().expect("no panic").expect("the flusher writes all");
    });
    member.raft.send(Event::Stop);
    raft_thread.join().expect("no panic").expect("a clean end");
}

#[test]
fn no_space_for_the_next_wal_segment_rejects_puts_but_allows_deletes() {
    let disk = SimDisk::new();
    // Avoid writes to the database file, which would also fail on the full disk. A slow machine may still trigger a
    // timed commit, but that commit is not a checkpoint. A checkpoint would free space, and so remove the reason for
    // the alarm.
    let config = Config { commit_bytes: usize::MAX, checkpoint_log_bytes: u64::MAX, ..config() };
    let booted = start_as(&disk, config).expect("a fresh member");
    with_member(booted, async |member, _| {
        disk.set_capacity(Some(disk.reserved_bytes()));
        let put =
            pb::PutRequest { key: "k".into(), value: vec![0; 1000].into(), ..Default::default() };
        let mut puts = 0;
        let body = put.encode_to_vec();
        while member.space.check_quota(1).is_ok() {
            // The alarm may be raised between the check and the put.
            member
                .proposals
                .submit(NoCredentials, RequestKind::Put, &body)
                .await
                .expect("the log takes what was let in");
            puts += 1;
            assert!(puts < 40, "the log has no room for all these");
        }
        let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        let deleted = member
            .proposals
            .submit(NoCredentials, RequestKind::DeleteRange, &delete.encode_to_vec())
            .await;
        assert!(deleted.is_ok_and(|deleted| deleted.result.is_ok()), "a delete is still taken");
        assert!(member.cluster.read().has_alarm(pb::AlarmType::Nospace));
        disk.set_capacity(None);
    });
}

#[test]
fn zero_size_request_is_admitted_over_the_quota() {
    let config = Config { quota_bytes: Some(1), ..config() };
    let booted = start_as(&SimDisk::new(), config).expect("a fresh member");
    assert!(booted.state.space.check_quota(0).is_ok());
    assert!(booted.state.space.check_quota(1).is_err());
}

#[test]
fn missing_store_is_rebuilt_only_from_a_complete_wal() {
    let put = async |member: &MemberState| {
        let put = pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        propose(member, RequestKind::Put, &put).await.expect("a working disk");
    };
    let disk = SimDisk::new();
    // Kill the member when only the WAL has been written.
    let booted = start(&disk).expect("a fresh member");
    with_member(booted, async |member, _| {
        put(&member).await;
        disk.crash_after(0);
    });
    disk.restart(Loss::Process);
    disk.remove(Path::new(MAIN)).expect("it was there");
    let booted = start(&disk).expect("the log has everything");
    assert_eq!(booted.state.reader.current_revision(), 2);
    // A clean shutdown writes a WAL record of the index that the database has reached.
    with_member(booted, async |member, _| put(&member).await);
    disk.restart(Loss::Process);
    disk.remove(Path::new(MAIN)).expect("it was there");
    let Err(error) = start(&disk) else { panic!("an empty store in place of one with keys") };
    assert!(error.contains(MAIN) && error.lines().count() == 1, "{error}");
    assert!(disk.read(Path::new(MAIN)).is_err(), "nothing is made in its place");
}

#[test]
fn wal_dir_may_end_in_a_slash() {
    let disk = SimDisk::new();
    for wal_dir in ["/logs/wal/", "/logs/wal/.", "/logs/wal"] {
        start_with_log(&disk, Some(wal_dir)).unwrap_or_else(|error| panic!("{wal_dir}: {error}"));
        assert_eq!(disk.list(Path::new("/logs")).expect("a folder"), ["wal"], "{wal_dir}");
        disk.restart(Loss::Process);
    }
}
