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

const DIRECTORY: &str = "/data/member/snap";
const LOG: &str = "/data/member/wal";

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
    let (hash, revision) = member.reader.hash_kv(0).expect("the current revision");
    let lessor = member.leases.lessor();
    let mut ids = lessor.leases();
    ids.sort_unstable();
    let lease = |id| {
        let lease =
            lessor.time_to_live(id, member.lifecycle.now(), true).expect("it is in the list");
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
    propose(member, RequestKind::Put, &put).await.expect("a working disk");
}

/// Writes something to every table of the database.
async fn fill(member: &MemberState) {
    for (id, ttl) in [(7, 600), (8, 700)] {
        let grant = pb::LeaseGrantRequest { id, ttl }.encode_to_vec();
        let granted = member.proposals.submit(NoCredentials, RequestKind::LeaseGrant, &grant).await;
        assert!(granted.is_ok_and(|outcome| outcome.result.is_ok()));
    }
    let put = pb::PutRequest { key: "leased".into(), lease: 7, ..Default::default() };
    propose(member, RequestKind::Put, &put).await.expect("a working disk");
    let role = pb::AuthRoleAddRequest { name: "role".to_owned() };
    propose(member, RequestKind::AuthRoleAdd, &role).await.expect("a working disk");
    for kind in [ConfChangeKind::AddLearnerNode, ConfChangeKind::RemoveNode] {
        change_member(member, kind, 9).await;
    }
    // This comes last, because the alarm blocks further puts.
    set_alarm(member, AlarmAction::Activate).await;
}

/// Starts a member on `disk`, puts one key for each of `numbers`, calls `look`, and stops the member cleanly.
fn live<T>(
    disk: &SimDisk,
    numbers: std::ops::Range<u32>,
    look: impl AsyncFn(&MemberState) -> T,
) -> (State, T) {
    let booted = start_as(disk, config()).expect("a whole directory");
    let seen = with_member(booted, async |member, _| {
        for number in numbers {
            put(&member, number).await;
        }
        let seen = look(&member).await;
        (state(&member), seen)
    });
    disk.restart(Loss::Process);
    seen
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
    member.internals().flush.commit_now().await.expect("the flusher writes all");
    sent(&member.store.view())
}

/// Returns a snapshot's mark (its index, term and membership), and the snapshot's contents in both formats.
pub(crate) fn sent(view: &View) -> (SnapshotMark, [Body; 2]) {
    let mut bytes = Vec::new();
    let at = view.applied();
    let written = etched_datadir::snapshot::write(view, |part| {
        bytes.extend_from_slice(&part.bytes);
        Ok(())
    });
    bytes.truncate(written.expect("a whole store") as usize);
    let mut rows = Vec::new();
    let written = rows::write(view, &|| true, |part| {
        rows.extend(part);
        Ok(())
    });
    written.expect("a whole store");
    let conf_state = view.conf_state().cloned();
    let mark = SnapshotMark { index: at.index, term: at.term, conf_state };
    let body = |are_rows, bytes: Vec<u8>| Body { are_rows, bytes: bytes.into() };
    (mark, [body(false, bytes), body(true, rows)])
}

/// Returns the disk and state of a lagging member, and a snapshot in each format that brings the member up to date.
fn laggard() -> (SimDisk, State, [Sent; 2]) {
    let ahead = SimDisk::new();
    live(&ahead, 0..60, async |_| ());
    let (state, (mark, bodies)) = live(&ahead, 60..90, async |member| {
        fill(member).await;
        snapshot(member).await
    });
    let behind = SimDisk::new();
    let (old, ()) = live(&behind, 0..30, async |_| ());
    let sent = |body| Sent { mark: mark.clone(), body, state: state.clone() };
    (behind, old, bodies.map(sent))
}

/// Returns the whole body as an incoming stream.
fn incoming(Body { are_rows, bytes }: &Body) -> IncomingSnapshot {
    let (sender, pieces) = mpsc::channel(3);
    let middle = bytes.len().min(4099);
    for part in [Some(bytes.slice(..middle)), Some(bytes.slice(middle..)), None] {
        sender.try_send(part).expect("there is room");
    }
    IncomingSnapshot { are_rows: *are_rows, chunks: pieces }
}

/// Builds a database from an incoming snapshot.
pub(crate) fn take(
    disk: &SimDisk,
    announced: &ReceivedSnapshots,
    mark: &SnapshotMark,
    body: &Body,
) -> io::Result<()> {
    let open = |path: &Path, options| disk.open_store(path, options);
    let builder = StoreBuilder { disk, open: &open, should_continue: &|| true };
    builder.build(announced, Path::new(DIRECTORY), mark, incoming(body))
}

/// Receives a snapshot as a member does, up to and including recording it in the WAL.
fn receive(disk: &SimDisk, sent: &Sent) -> Result<ReceivedSnapshots, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let announced = ReceivedSnapshots::default();
    take(disk, &announced, &sent.mark, &sent.body).map_err(|error| text(&error))?;
    let dir = Path::new(LOG);
    let options = etched_wal::Options::default();
    let marks = etched_wal::valid_snapshots(disk, dir).map_err(|error| text(&error))?;
    let newest = marks.into_iter().max_by_key(|mark| mark.index).expect("the log has one");
    let opened = Wal::open(disk.clone(), dir, &newest, &options);
    let (wal, contents) = opened.map_err(|error| text(&error))?;
    let hard_state = HardState { commit: sent.mark.index, ..contents.hard_state };
    let append =
        Append { number: 1, snapshot: Some(sent.mark.clone()), hard_state, entries: Vec::new() };
    let mut writer = Writer::new(wal, contents.hard_state);
    writer.write(&append).map_err(|error| text(&error))?;
    Ok(announced)
}

/// Copies the data directory to a new disk.
pub(crate) fn copy(disk: &SimDisk) -> SimDisk {
    let copy = SimDisk::new();
    for directory in [DIRECTORY, LOG].map(Path::new) {
        copy.create_dir(directory).expect("a working disk");
        for name in disk.list(directory).expect("a folder") {
            let path = directory.join(name);
            copy.put(&path, &disk.read(&path).expect("there")).expect("a working disk");
        }
    }
    copy
}

const fn stands(index: u64) -> SnapshotMark {
    SnapshotMark { index, term: 1, conf_state: None }
}

/// Returns a copy of the database in which the `meta` bucket holds the index and term of `mark`.
fn said_at(database: &Body, mark: &SnapshotMark) -> Body {
    let mut bytes = database.bytes.to_vec();
    for (name, number) in [("consistent_index", mark.index), ("term", mark.term)] {
        let value = number.to_be_bytes();
        // In the file, each value directly follows its key. Longer keys that end with the same name are skipped,
        // because no eight-byte number follows them.
        let ends = bytes.windows(name.len()).enumerate();
        let ends = ends.filter(|(_, found)| *found == name.as_bytes());
        let ends: Vec<usize> = ends.map(|(start, _)| start + name.len()).collect();
        let at = ends.into_iter().rfind(|end| bytes[*end..].starts_with(&[0; 6]));
        bytes[at.expect("it has them")..][..value.len()].copy_from_slice(&value);
    }
    Body { bytes: bytes.into(), ..*database }
}

/// Returns the snapshot files left next to the database file.
fn left(disk: &SimDisk) -> Vec<String> {
    let names = disk.list(Path::new(DIRECTORY)).expect("a folder").into_iter();
    names.filter(|name| name.ends_with(".snap.db") || name.starts_with("tmp")).collect()
}

#[test]
fn crash_during_snapshot_receive_leaves_the_old_or_the_new_state() {
    let (behind, old, sent) = laggard();
    sent.iter().for_each(|sent| crash_at_each_step(&behind, &old, sent));
}

fn crash_at_each_step(behind: &SimDisk, old: &State, sent: &Sent) {
    let disk = copy(behind);
    let begin = disk.operations();
    let announced = receive(&disk, sent).expect("a working disk");
    let received_by = disk.operations() - begin;
    let booted = start_after(&disk, config(), &announced).expect("a whole directory");
    assert!(announced.take_prepared(sent.mark.index).is_none(), "the start has used it");
    assert_eq!(state(&booted.state), sent.state);
    drop(booted);
    let all = disk.operations() - begin;
    assert!(received_by > 50 && all > received_by + 40, "{received_by} of {all}");
    // The WAL preallocates in the background, so the number of operations in a start varies slightly.
    let never = all + 100;
    for step in (0..all).chain([never]) {
        let loss = if step % 4 == 3 { Loss::Torn(step) } else { Loss::Unsynced };
        let case = format!("crash in step {step}, then {loss:?}");
        let disk = copy(behind);
        disk.crash_after(step);
        let announced = receive(&disk, sent).ok();
        let started = announced.as_ref().map(|it| start_after(&disk, config(), it).is_ok());
        let received = announced.is_some();
        let crashed = disk.has_crashed();
        disk.restart(loss);
        let (after, ()) = live(&disk, 0..0, async |_| ());
        if received {
            assert_eq!(after, sent.state, "{case}: it is in the log");
        } else {
            assert!(after == *old || after == sent.state, "{case}: {after:?}");
        }
        assert_eq!(left(&disk), [""; 0], "{case}");
        if step == never {
            assert!(started == Some(true) && !crashed, "{case}");
            live(&disk, 0..0, async |member| set_alarm(member, AlarmAction::Deactivate).await);
            let (more, ()) = live(&disk, 200..205, async |_| ());
            assert_eq!(more.revision, sent.state.revision + 5, "it goes on");
        }
    }
}

/// After a failed sync, the next process still reads the unsynced data from the page cache, but a power cut loses it.
#[test]
fn failed_fsync_during_snapshot_receive_leaves_the_old_or_the_new_state() {
    let (behind, old, sent) = laggard();
    for sent in &sent {
        let steps = (0..).take_while(|syncs| fails_sync(&behind, &old, sent, *syncs)).count();
        assert!(steps > 10, "only {steps} syncs");
    }
}

/// Returns whether a sync failed after `syncs` successful ones.
fn fails_sync(behind: &SimDisk, old: &State, sent: &Sent, syncs: u64) -> bool {
    let disk = copy(behind);
    disk.fail_sync_after(syncs);
    let announced = receive(&disk, sent).ok();
    let is_received = announced.is_some();
    drop(announced.map(|it| start_after(&disk, config(), &it)));
    let has_failed = !disk.will_fail_sync();
    disk.fail_sync_after(u64::MAX);
    disk.restart(Loss::Process);
    let (after, ()) = live(&disk, 0..0, async |_| ());
    let is_whole = after == sent.state || !is_received && after == *old;
    assert!(is_whole, "sync {syncs}: {after:?}");
    disk.restart(Loss::Unsynced);
    assert_eq!(live(&disk, 0..0, async |_| ()).0, after, "sync {syncs}, then a power cut");
    has_failed
}

/// An offline defragmentation or another server may modify the file between two starts.
#[test]
fn received_store_modified_between_starts_is_reloaded() {
    let (disk, _, [_, sent]) = laggard();
    let announced = receive(&disk, &sent).expect("a working disk");
    let path = Path::new(DIRECTORY).join(format!("{:016x}.snap.db", sent.mark.index));
    let (storage, found) = disk.open_store(&path, Options::default()).expect("a whole store");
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
    storage.commit(&commit, Durability::Checkpoint).expect("a working disk");
    drop(storage);
    let booted = start_after(&disk, config(), &announced).expect("a whole directory");
    assert_eq!(booted.state.reader.current_revision(), main);
}

/// If an unusable database were accepted, the WAL would record the snapshot, and every later start would fail while
/// installing it.
#[test]
fn invalid_snapshot_database_is_rejected_before_reaching_raft() {
    let disk = SimDisk::new();
    disk.create_dir(Path::new(DIRECTORY)).expect("a working disk");
    let (_, (_, [database, rows])) = live(&SimDisk::new(), 0..30, snapshot);
    let half = |body: &Body| Body { bytes: body.bytes.slice(..body.bytes.len() / 2), ..*body };
    let changed = |body: &Body, from: &[u8], to: &[u8]| {
        let mut bytes = body.bytes.to_vec();
        let at = bytes.windows(from.len()).rposition(|bytes| bytes == from).expect("it has them");
        bytes[at..][..to.len()].copy_from_slice(to);
        Body { bytes: bytes.into(), ..*body }
    };
    let more = Body { bytes: [&rows.bytes[..], b"more"].concat().into(), ..rows };
    let cases = [
        (half(&database), "cut short"),
        // Rename one bucket to a name that only a later release could know.
        (changed(&database, b"meta", b"metz"), "metz"),
        (changed(&rows, b"meta", b"metz"), "metz"),
        (half(&rows), "the rows end early"),
        (changed(&rows, b"vvv", b"vwv"), "the rows are not those that were sent"),
        (changed(&rows, b"vvv", &[0xff; 3]), "the rows are not those that were sent"),
        (more, "unexpected data after the last row"),
    ];
    for (body, reason) in cases {
        let taken = take(&disk, &ReceivedSnapshots::default(), &stands(7), &body);
        let error = taken.expect_err(reason).to_string();
        assert!(error.contains(reason), "{error}");
        assert_eq!(left(&disk), [""; 0]);
    }
}

/// An etcd member that becomes leader again before replaying its WAL sends an outdated database (etcd issue 20426).
#[test]
fn snapshot_database_with_a_mismatched_index_or_term_is_rejected() {
    let (disk, old, [database, rows]) = laggard();
    let SnapshotMark { index, term, .. } = database.mark;
    for (sent, at) in [
        (&database, (index - 1, term)),
        (&rows, (index - 1, term)),
        (&database, (index + 1, term)),
        (&database, (index, term + 1)),
    ] {
        let mark = SnapshotMark { index: at.0, term: at.1, ..sent.mark.clone() };
        let announced = ReceivedSnapshots::default();
        let error = take(&disk, &announced, &mark, &sent.body).expect_err("it does not fit");
        let reason = format!(
            "is at index {index} of term {term}, but its snapshot message specifies index {}",
            at.0
        );
        assert!(
            error.to_string().contains(&reason) && !error.to_string().contains('\n'),
            "{error}"
        );
        assert_eq!(left(&disk), [""; 0]);
        assert!(announced.take_prepared(mark.index).is_none());
    }
    let (after, ()) = live(&disk, 0..0, async |_| ());
    assert_eq!(after, old);
    let announced = receive(&disk, &database).expect("the leader has caught up");
    let booted = start_after(&disk, config(), &announced).expect("a whole directory");
    assert_eq!(state(&booted.state), database.state);
}

#[test]
fn snapshot_file_is_kept_until_its_last_message_is_discarded() {
    let disk = SimDisk::new();
    let directory = Path::new(DIRECTORY);
    disk.create_dir(directory).expect("a working disk");
    let announced = ReceivedSnapshots::default();
    let (_, (_, [database, _])) = live(&SimDisk::new(), 0..1, snapshot);
    let whole = |index| {
        let body = said_at(&database, &stands(index));
        take(&disk, &announced, &stands(index), &body).expect("a working disk");
    };
    whole(7);
    whole(7);
    whole(8);
    announced.discard(&disk, 7, directory);
    assert_eq!(left(&disk), ["0000000000000007.snap.db", "0000000000000008.snap.db"]);
    announced.discard(&disk, 7, directory);
    assert_eq!(left(&disk), ["0000000000000008.snap.db"]);
    announced.discard(&disk, 7, directory);
    whole(7);
    assert_eq!(left(&disk), ["0000000000000007.snap.db", "0000000000000008.snap.db"]);
}

#[test]
fn shutdown_aborts_building_a_store_from_a_snapshot() {
    let disk = SimDisk::new();
    disk.create_dir(Path::new(DIRECTORY)).expect("a working disk");
    let (_, (_, [database, rows])) = live(&SimDisk::new(), 0..30, snapshot);
    let open = |path: &Path, options| disk.open_store(path, options);
    for (body, looks) in [(database, 5), (rows, 1)] {
        let looked = AtomicU64::new(0);
        let goes_on = || looked.fetch_add(1, Ordering::Relaxed) < looks;
        let builder = StoreBuilder { disk: &disk, open: &open, should_continue: &goes_on };
        let announced = ReceivedSnapshots::default();
        let taken = builder.build(&announced, Path::new(DIRECTORY), &stands(7), incoming(&body));
        let error = taken.expect_err("it ends").to_string();
        assert!(error.contains("the server is stopping"), "{error}");
        assert_eq!(left(&disk), [""; 0]);
    }
}
