//! Receiving a snapshot on a disk that loses every unsynced byte.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use etched_apply::raft_request::RequestKind;
use etched_authentication::NoCredentials;
use etched_cluster::state::Cluster;
use etched_consensus::{Append, ConfChangeKind, Writer};
use etched_datadir::rows;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::peers::receive_snapshot::{IncomingSnapshot, StoreBuilder};
use etched_member::state::member::MemberState;
use etched_member::testing::{config, propose, with_member};
use etched_mvcc::{Record, Revision};
use etched_proto::etcdserverpb as pb;
use etched_proto::etcdserverpb::alarm_request::AlarmAction;
use etched_proto::mvccpb::KeyValue;
use etched_sim::{Loss, SimDisk};
use etched_storage::{Commit, Durability, Options, View};
use etched_wal::disk::Disk as _;
use etched_wal::{HardState, SnapshotMark, Wal};
use prost::Message as _;
use tokio::sync::mpsc;

use crate::{change_member, roles, set_alarm, start_after, start_as};

const SNAP_DIR: &str = "/data/member/snap";
const WAL_DIR: &str = "/data/member/wal";

/// The state of a member, for comparisons.
#[derive(Debug, Clone, PartialEq)]
struct State {
    hash: u32,
    revision: i64,
    /// Each lease with its TTL and its keys.
    leases: Vec<(i64, i64, Vec<Bytes>)>,
    roles: Vec<String>,
    /// Members, alarms and versions.
    cluster: Cluster,
}

fn state(member: &MemberState) -> State {
    let (hash, revision) = member.reader.hash_kv(0).expect("the current revision can be hashed");
    let lessor = member.leases.lessor();
    let mut ids = lessor.leases();
    ids.sort_unstable();
    let lease = |id| {
        let lease =
            lessor.time_to_live(id, member.lifecycle.now(), true).expect("a listed lease exists");
        (id, lease.granted, lease.keys)
    };
    let leases = ids.into_iter().map(lease).collect();
    let cluster = member.cluster.read().clone();
    State { hash: hash.hash, revision, leases, roles: roles(member), cluster }
}

async fn put(member: &MemberState, number: u32) {
    let key = format!("key{}", number % 17).into();
    let value = vec![b'v'; 150].into();
    let put = pb::PutRequest { key, value, ..Default::default() };
    propose(member, RequestKind::Put, &put).await.expect("the disk has no fault");
}

/// Writes something to every table of the database.
async fn fill(member: &MemberState) {
    for (id, ttl) in [(7, 600), (8, 700)] {
        let grant = pb::LeaseGrantRequest { id, ttl }.encode_to_vec();
        let granted = member.proposals.submit(NoCredentials, RequestKind::LeaseGrant, &grant).await;
        assert!(granted.is_ok_and(|outcome| outcome.result.is_ok()));
    }
    let put = pb::PutRequest { key: "leased".into(), lease: 7, ..Default::default() };
    propose(member, RequestKind::Put, &put).await.expect("the disk has no fault");
    let role = pb::AuthRoleAddRequest { name: "role".to_owned() };
    propose(member, RequestKind::AuthRoleAdd, &role).await.expect("the disk has no fault");
    for kind in [ConfChangeKind::AddLearnerNode, ConfChangeKind::RemoveNode] {
        change_member(member, kind, 9).await;
    }
    // This comes last, because the alarm blocks further puts.
    set_alarm(member, AlarmAction::Activate).await;
}

/// Starts a member on `disk`, puts one key for each of `numbers`, calls `inspect`, and stops the member cleanly.
fn run_member<T>(
    disk: &SimDisk,
    numbers: std::ops::Range<u32>,
    inspect: impl AsyncFn(&MemberState) -> T,
) -> (State, T) {
    let parts = start_as(disk, config()).expect("the data directory is valid");
    let inspection = with_member(parts, async |member, _| {
        for number in numbers {
            put(&member, number).await;
        }
        let inspection = inspect(&member).await;
        (state(&member), inspection)
    });
    disk.restart(Loss::Process);
    inspection
}

/// A snapshot as a leader sends it.
struct Sent {
    mark: SnapshotMark,
    body: Body,
    state: State,
}

/// The contents of a snapshot, either in etched's row format or as an etcd database file.
#[derive(Clone)]
pub(crate) struct Body {
    are_rows: bool,
    bytes: Bytes,
}

async fn snapshot(member: &MemberState) -> (SnapshotMark, [Body; 2]) {
    member.internals().flush.commit_now().await.expect("the flush succeeds");
    sent(&member.store.view())
}

/// Returns a snapshot's mark (its index, term and membership), and the snapshot's contents in both formats.
pub(crate) fn sent(view: &View) -> (SnapshotMark, [Body; 2]) {
    let mut bytes = Vec::new();
    let applied = view.applied();
    let written = etched_datadir::snapshot::write(view, |part| {
        bytes.extend_from_slice(&part.bytes);
        Ok(())
    });
    bytes.truncate(written.expect("the store is readable") as usize);
    let mut rows = Vec::new();
    let written = rows::write(view, &|| true, |part| {
        rows.extend(part);
        Ok(())
    });
    written.expect("the store is readable");
    let conf_state = view.conf_state().cloned();
    let mark = SnapshotMark { index: applied.index, term: applied.term, conf_state };
    let body = |are_rows, bytes: Vec<u8>| Body { are_rows, bytes: bytes.into() };
    (mark, [body(false, bytes), body(true, rows)])
}

/// Returns the disk and state of a lagging member, and a snapshot in each format that brings the member up to date.
fn lagging_follower() -> (SimDisk, State, [Sent; 2]) {
    let leader_disk = SimDisk::new();
    run_member(&leader_disk, 0..60, async |_| ());
    let (state, (mark, bodies)) = run_member(&leader_disk, 60..90, async |member| {
        fill(member).await;
        snapshot(member).await
    });
    let follower_disk = SimDisk::new();
    let (old, ()) = run_member(&follower_disk, 0..30, async |_| ());
    let sent = |body| Sent { mark: mark.clone(), body, state: state.clone() };
    (follower_disk, old, bodies.map(sent))
}

/// Returns the whole body as an incoming stream.
fn incoming(Body { are_rows, bytes }: &Body) -> IncomingSnapshot {
    let (sender, chunks) = mpsc::channel(3);
    let middle = bytes.len().min(4099);
    for part in [Some(bytes.slice(..middle)), Some(bytes.slice(middle..)), None] {
        sender.try_send(part).expect("there is enough space");
    }
    IncomingSnapshot { are_rows: *are_rows, chunks }
}

/// Builds a database from an incoming snapshot.
pub(crate) fn take(
    disk: &SimDisk,
    received_snapshots: &ReceivedSnapshots,
    mark: &SnapshotMark,
    body: &Body,
) -> io::Result<()> {
    let open = |path: &Path, options| disk.open_store(path, options);
    let builder = StoreBuilder { disk, open: &open, should_continue: &|| true };
    builder.build(received_snapshots, Path::new(SNAP_DIR), mark, incoming(body))
}

/// Receives a snapshot as a member does, up to and including recording it in the WAL.
fn receive(disk: &SimDisk, sent: &Sent) -> Result<ReceivedSnapshots, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let received_snapshots = ReceivedSnapshots::default();
    take(disk, &received_snapshots, &sent.mark, &sent.body).map_err(|error| text(&error))?;
    let dir = Path::new(WAL_DIR);
    let options = etched_wal::Options::default();
    let marks = etched_wal::valid_snapshots(disk, dir).map_err(|error| text(&error))?;
    let newest =
        marks.into_iter().max_by_key(|mark| mark.index).expect("the WAL has a snapshot record");
    let opened = Wal::open(disk.clone(), dir, &newest, &options);
    let (wal, contents) = opened.map_err(|error| text(&error))?;
    let hard_state = HardState { commit: sent.mark.index, ..contents.hard_state };
    let append =
        Append { number: 1, snapshot: Some(sent.mark.clone()), hard_state, entries: Vec::new() };
    let mut writer = Writer::new(wal, contents.hard_state);
    writer.write(&append).map_err(|error| text(&error))?;
    Ok(received_snapshots)
}

/// Copies the data directory to a new disk.
pub(crate) fn copy(disk: &SimDisk) -> SimDisk {
    let copy = SimDisk::new();
    for directory in [SNAP_DIR, WAL_DIR].map(Path::new) {
        copy.create_dir(directory).expect("the disk has no fault");
        for name in disk.list(directory).expect("the directory exists") {
            let path = directory.join(name);
            copy.put(&path, &disk.read(&path).expect("the file exists"))
                .expect("the disk has no fault");
        }
    }
    copy
}

const fn mark_at(index: u64) -> SnapshotMark {
    SnapshotMark { index, term: 1, conf_state: None }
}

/// Returns a copy of the database in which the `meta` bucket holds the index and term of `mark`.
fn with_consistent_index(database: &Body, mark: &SnapshotMark) -> Body {
    let mut bytes = database.bytes.to_vec();
    for (name, number) in [("consistent_index", mark.index), ("term", mark.term)] {
        let value = number.to_be_bytes();
        // In the file, each value directly follows its key. Longer keys that end with the same name are skipped,
        // because no eight-byte number follows them.
        let ends = bytes.windows(name.len()).enumerate();
        let ends = ends.filter(|(_, found)| *found == name.as_bytes());
        let ends: Vec<usize> = ends.map(|(start, _)| start + name.len()).collect();
        let offset = ends.into_iter().rfind(|end| bytes[*end..].starts_with(&[0; 6]));
        bytes[offset.expect("the snapshot contains the byte pattern")..][..value.len()]
            .copy_from_slice(&value);
    }
    Body { bytes: bytes.into(), ..*database }
}

/// Returns the snapshot files left next to the database file.
fn leftover_files(disk: &SimDisk) -> Vec<String> {
    let names = disk.list(Path::new(SNAP_DIR)).expect("the directory exists").into_iter();
    names.filter(|name| name.ends_with(".snap.db") || name.starts_with("tmp")).collect()
}

#[test]
fn crash_during_snapshot_receive_leaves_the_old_or_the_new_state() {
    let (follower_disk, old, sent) = lagging_follower();
    sent.iter().for_each(|sent| crash_at_each_step(&follower_disk, &old, sent));
}

fn crash_at_each_step(follower_disk: &SimDisk, old: &State, sent: &Sent) {
    let disk = copy(follower_disk);
    let begin = disk.operations();
    let received_snapshots = receive(&disk, sent).expect("the disk has no fault");
    let receive_operations = disk.operations() - begin;
    let parts =
        start_after(&disk, config(), &received_snapshots).expect("the data directory is valid");
    assert!(
        received_snapshots.take_prepared(sent.mark.index).is_none(),
        "startup consumed the prepared store"
    );
    assert_eq!(state(&parts.state), sent.state);
    drop(parts);
    let total_operations = disk.operations() - begin;
    assert!(
        receive_operations > 50 && total_operations > receive_operations + 40,
        "{receive_operations} of {total_operations}"
    );
    // The WAL preallocates in the background, so the number of operations in a start varies slightly.
    let never = total_operations + 100;
    for step in (0..total_operations).chain([never]) {
        let loss = if step % 4 == 3 { Loss::Torn(step) } else { Loss::Unsynced };
        let case = format!("crash in step {step}, then {loss:?}");
        let disk = copy(follower_disk);
        disk.crash_after(step);
        let received_snapshots = receive(&disk, sent).ok();
        let started = received_snapshots
            .as_ref()
            .map(|received| start_after(&disk, config(), received).is_ok());
        let received = received_snapshots.is_some();
        let crashed = disk.has_crashed();
        disk.restart(loss);
        let (after, ()) = run_member(&disk, 0..0, async |_| ());
        if received {
            assert_eq!(after, sent.state, "{case}: the snapshot in the WAL is installed");
        } else {
            assert!(after == *old || after == sent.state, "{case}: {after:?}");
        }
        assert_eq!(leftover_files(&disk), [""; 0], "{case}");
        if step == never {
            assert!(started == Some(true) && !crashed, "{case}");
            run_member(&disk, 0..0, async |member| {
                set_alarm(member, AlarmAction::Deactivate).await
            });
            let (later, ()) = run_member(&disk, 200..205, async |_| ());
            assert_eq!(later.revision, sent.state.revision + 5, "the member accepts new writes");
        }
    }
}

/// After a failed sync, the next process still reads the unsynced data from the page cache, but a power cut loses it.
#[test]
fn failed_fsync_during_snapshot_receive_leaves_the_old_or_the_new_state() {
    let (follower_disk, old, sent) = lagging_follower();
    for sent in &sent {
        let steps =
            (0..).take_while(|syncs| fails_sync(&follower_disk, &old, sent, *syncs)).count();
        assert!(steps > 10, "only {steps} syncs");
    }
}

/// Returns whether a sync failed after `syncs` successful ones.
fn fails_sync(follower_disk: &SimDisk, old: &State, sent: &Sent, syncs: u64) -> bool {
    let disk = copy(follower_disk);
    disk.fail_sync_after(syncs);
    let received_snapshots = receive(&disk, sent).ok();
    let is_received = received_snapshots.is_some();
    drop(received_snapshots.map(|received| start_after(&disk, config(), &received)));
    let has_failed = !disk.will_fail_sync();
    disk.fail_sync_after(u64::MAX);
    disk.restart(Loss::Process);
    let (after, ()) = run_member(&disk, 0..0, async |_| ());
    let is_consistent = after == sent.state || !is_received && after == *old;
    assert!(is_consistent, "sync {syncs}: {after:?}");
    disk.restart(Loss::Unsynced);
    assert_eq!(run_member(&disk, 0..0, async |_| ()).0, after, "sync {syncs}, then a power cut");
    has_failed
}

/// An offline defragmentation or another server may modify the file between two starts.
#[test]
fn received_store_modified_between_starts_is_reloaded() {
    let (disk, _, [_, sent]) = lagging_follower();
    let received_snapshots = receive(&disk, &sent).expect("the disk has no fault");
    let path = Path::new(SNAP_DIR).join(format!("{:016x}.snap.db", sent.mark.index));
    let (storage, found) =
        disk.open_store(&path, Options::default()).expect("the store is readable");
    let main = sent.state.revision + 1;
    let pair = KeyValue {
        key: "more".into(),
        create_revision: main,
        mod_revision: main,
        version: 1,
        ..Default::default()
    };
    let record = Record { tombstone: false, bytes: pair.encode_to_vec().into() };
    let records = vec![(Revision::start_of(main), record)];
    let commit = Commit { applied: found.applied, records, ..Commit::default() };
    storage.commit(&commit, Durability::Checkpoint).expect("the disk has no fault");
    drop(storage);
    let parts =
        start_after(&disk, config(), &received_snapshots).expect("the data directory is valid");
    assert_eq!(parts.state.reader.current_revision(), main);
}

/// If an unusable database were accepted, the WAL would record the snapshot, and every later start would fail while
/// installing it.
#[test]
fn invalid_snapshot_database_is_rejected_before_reaching_raft() {
    let disk = SimDisk::new();
    disk.create_dir(Path::new(SNAP_DIR)).expect("the disk has no fault");
    let (_, (_, [database, rows])) = run_member(&SimDisk::new(), 0..30, snapshot);
    let half = |body: &Body| Body { bytes: body.bytes.slice(..body.bytes.len() / 2), ..*body };
    let changed = |body: &Body, from: &[u8], to: &[u8]| {
        let mut bytes = body.bytes.to_vec();
        let offset = bytes
            .windows(from.len())
            .rposition(|bytes| bytes == from)
            .expect("the snapshot contains the byte pattern");
        bytes[offset..][..to.len()].copy_from_slice(to);
        Body { bytes: bytes.into(), ..*body }
    };
    let trailing_data = Body { bytes: [&rows.bytes[..], b"more"].concat().into(), ..rows };
    let cases = [
        (half(&database), "cut short"),
        // Rename one bucket to a name that only a later release could know.
        (changed(&database, b"meta", b"metz"), "metz"),
        (changed(&rows, b"meta", b"metz"), "metz"),
        (half(&rows), "the rows end early"),
        (changed(&rows, b"vvv", b"vwv"), "the rows are not those that were sent"),
        (changed(&rows, b"vvv", &[0xff; 3]), "the rows are not those that were sent"),
        (trailing_data, "unexpected data after the last row"),
    ];
    for (body, reason) in cases {
        let result = take(&disk, &ReceivedSnapshots::default(), &mark_at(7), &body);
        let error = result.expect_err(reason).to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(leftover_files(&disk), [""; 0]);
    }
}

/// An etcd member that becomes leader again before replaying its WAL sends an outdated database (etcd issue 20426).
#[test]
fn snapshot_database_with_a_mismatched_index_or_term_is_rejected() {
    let (disk, old, [database, rows]) = lagging_follower();
    let SnapshotMark { index, term, .. } = database.mark;
    for (sent, mismatch) in [
        (&database, (index - 1, term)),
        (&rows, (index - 1, term)),
        (&database, (index + 1, term)),
        (&database, (index, term + 1)),
    ] {
        let mark = SnapshotMark { index: mismatch.0, term: mismatch.1, ..sent.mark.clone() };
        let received_snapshots = ReceivedSnapshots::default();
        let error = take(&disk, &received_snapshots, &mark, &sent.body)
            .expect_err("a mismatched snapshot is rejected");
        let reason = format!(
            "is at index {index} of term {term}, but its snapshot message specifies index {}",
            mismatch.0
        );
        assert!(
            error.to_string().contains(&reason) && !error.to_string().contains('\n'),
            "{error}"
        );
        assert_eq!(leftover_files(&disk), [""; 0]);
        assert!(received_snapshots.take_prepared(mark.index).is_none());
    }
    let (after, ()) = run_member(&disk, 0..0, async |_| ());
    assert_eq!(after, old);
    let received_snapshots = receive(&disk, &database).expect("the leader has caught up");
    let parts =
        start_after(&disk, config(), &received_snapshots).expect("the data directory is valid");
    assert_eq!(state(&parts.state), database.state);
}

#[test]
fn snapshot_file_is_kept_until_its_last_message_is_discarded() {
    let disk = SimDisk::new();
    let directory = Path::new(SNAP_DIR);
    disk.create_dir(directory).expect("the disk has no fault");
    let received_snapshots = ReceivedSnapshots::default();
    let (_, (_, [database, _])) = run_member(&SimDisk::new(), 0..1, snapshot);
    let receive_at = |index| {
        let body = with_consistent_index(&database, &mark_at(index));
        take(&disk, &received_snapshots, &mark_at(index), &body).expect("the disk has no fault");
    };
    receive_at(7);
    receive_at(7);
    receive_at(8);
    received_snapshots.discard(&disk, 7, directory);
    assert_eq!(leftover_files(&disk), ["0000000000000007.snap.db", "0000000000000008.snap.db"]);
    received_snapshots.discard(&disk, 7, directory);
    assert_eq!(leftover_files(&disk), ["0000000000000008.snap.db"]);
    received_snapshots.discard(&disk, 7, directory);
    receive_at(7);
    assert_eq!(leftover_files(&disk), ["0000000000000007.snap.db", "0000000000000008.snap.db"]);
}

#[test]
fn shutdown_aborts_building_a_store_from_a_snapshot() {
    let disk = SimDisk::new();
    disk.create_dir(Path::new(SNAP_DIR)).expect("the disk has no fault");
    let (_, (_, [database, rows])) = run_member(&SimDisk::new(), 0..30, snapshot);
    let open = |path: &Path, options| disk.open_store(path, options);
    for (body, checks_before_stop) in [(database, 5), (rows, 1)] {
        let checks = AtomicU64::new(0);
        let should_continue = || checks.fetch_add(1, Ordering::Relaxed) < checks_before_stop;
        let builder = StoreBuilder { disk: &disk, open: &open, should_continue: &should_continue };
        let received_snapshots = ReceivedSnapshots::default();
        let result =
            builder.build(&received_snapshots, Path::new(SNAP_DIR), &mark_at(7), incoming(&body));
        let error = result.expect_err("shutdown aborts the build").to_string();
        assert!(error.contains("the server is stopping"), "{error}");
        assert_eq!(leftover_files(&disk), [""; 0]);
    }
}
