//! Tests converting an etcd data directory on a disk that loses every unsynced byte. Also tests directories that must
//! be rejected.

use std::io;
use std::path::Path;

use bytes::Bytes;
use etched_apply::raft_request::RequestKind;
use etched_authentication::NoCredentials;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_datadir::takeover::*;
use etched_member::start::bootstrap::MemberParts;
use etched_member::start::bootstrap::open_storage::open_storage;
use etched_member::state::member::MemberState;
use etched_member::testing::{config, propose, with_member};
use etched_proto::etcdserverpb as pb;
use etched_proto::membershippb::ClusterVersionSetRequest;
use etched_settings::Config;
use etched_sim::{Loss, SimDisk};
use etched_storage::{Error as StorageError, OpenedState, Storage};
use etched_wal::disk::{Disk, DiskFile, OpenMode};
use etched_wal::{Entry, EntryKind, HardState, SnapshotMark, Wal};
use prost::Message as _;

use crate::{STORE_PATH, start_as};

const BACKUP_PATH: &str = "/data/member/snap/db.etcd-3.7";
const WAL_DIR: &str = "/data/member/wal";
/// The number of synced bytes in the last WAL segment. These bytes cover only the segment's header.
const SYNCED_BYTES: usize = 512;

/// A directory as a killed etcd leaves it: a database, and a WAL with later entries.
struct EtcdDataDir {
    database: Vec<u8>,
    segments: Vec<(String, Vec<u8>)>,
    state: State,
}

/// The hash, revision and key count of a database.
type State = (u32, i64, usize);

fn state(member: &MemberState) -> State {
    let (hash, revision) = member.reader.hash_kv(0).expect("the current revision can be hashed");
    (hash.hash, revision, member.reader.key_count())
}

async fn put(member: &MemberState, number: u32) {
    let key = format!("key{}", number % 17).into();
    let value = vec![b'v'; 150].into();
    let put = pb::PutRequest { key, value, ..Default::default() };
    propose(member, RequestKind::Put, &put).await.expect("the disk has no fault");
}

/// Returns the member's data as an etcd database file.
fn database_of(member: &MemberState) -> Vec<u8> {
    let mut bytes = Vec::new();
    let written = etched_datadir::snapshot::write(&member.store.view(), |part| {
        bytes.extend_from_slice(&part.bytes);
        Ok(())
    });
    bytes.truncate(written.expect("the store is readable") as usize);
    bytes
}

impl EtcdDataDir {
    fn new() -> Self {
        let disk = SimDisk::new();
        // Write enough that the WAL records a snapshot and its first segment is deleted.
        with_member(start_as(&disk, config()).expect("a new member starts"), async |member, _| {
            for number in 0..120 {
                put(&member, number).await;
            }
            let request = pb::CompactionRequest { revision: 60, physical: true };
            propose(&member, RequestKind::Compaction, &request)
                .await
                .expect("the disk has no fault");
        });
        disk.restart(Loss::Process);
        let config = Config { checkpoint_log_bytes: u64::MAX, ..config() };
        let mut found = None;
        with_member(
            start_as(&disk, config).expect("the member shut down cleanly"),
            async |member, _| {
                for number in 0..20 {
                    put(&member, number).await;
                }
                let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
                let granted = member
                    .proposals
                    .submit(NoCredentials, RequestKind::LeaseGrant, &grant.encode_to_vec())
                    .await;
                granted.expect("the disk has no fault").result.expect("the lease is granted");
                let role = pb::AuthRoleAddRequest { name: "role".to_owned() };
                propose(&member, RequestKind::AuthRoleAdd, &role)
                    .await
                    .expect("the disk has no fault");
                member.internals().flush.commit_now().await.expect("the flush succeeds");
                let database = database_of(&member);
                for number in 0..10 {
                    put(&member, number).await;
                }
                found = Some((database, state(&member)));
                disk.crash_after(0);
            },
        );
        disk.restart(Loss::Process);
        let (database, state) = found.expect("the closure stored its result");
        Self { database, segments: wal_segments(&disk), state }
    }

    fn to_disk(&self) -> SimDisk {
        let disk = SimDisk::new();
        for directory in
            [Path::new(STORE_PATH).parent().expect("the directory exists"), Path::new(WAL_DIR)]
        {
            disk.create_dir(directory).expect("the disk has no fault");
        }
        disk.put(Path::new(STORE_PATH), &self.database).expect("the disk has no fault");
        for (name, bytes) in &self.segments {
            disk.put(&Path::new(WAL_DIR).join(name), bytes).expect("the disk has no fault");
        }
        disk
    }

    /// Returns the directory with an edited database. For each `(from, to)` pair, every occurrence of `from` is
    /// replaced with `to`, which must have the same length.
    fn edited(&self, edits: &[(&str, &str)]) -> SimDisk {
        let mut database = self.database.clone();
        for (from, to) in edits {
            assert_eq!(from.len(), to.len());
            let offsets = database.windows(from.len()).enumerate();
            let offsets: Vec<usize> = offsets
                .filter(|(_, bytes)| *bytes == from.as_bytes())
                .map(|(offset, _)| offset)
                .collect();
            assert!(!offsets.is_empty(), "{from:?} is not in the database");
            for offset in offsets {
                database[offset..offset + to.len()].copy_from_slice(to.as_bytes());
            }
        }
        let disk = self.to_disk();
        disk.put(Path::new(STORE_PATH), &database).expect("the disk has no fault");
        disk
    }

    /// Returns the directory with a new WAL that holds `entries`, which start at index 1 and are all committed.
    fn with_log(&self, entries: &[Entry]) -> SimDisk {
        let disk = self.to_disk();
        disk.remove_dir(Path::new(WAL_DIR)).expect("the disk has no fault");
        let metadata = b"\x08\x01\x10\x02";
        let options = etched_wal::Options::default();
        let mut wal = Wal::create(disk.clone(), Path::new(WAL_DIR), metadata, &options)
            .expect("the WAL is valid");
        let commit = entries.len() as u64;
        let term = entries.last().expect("the WAL is not empty").term;
        wal.save(Some(&HardState { term, vote: 1, commit }), entries, true)
            .expect("the WAL is valid");
        wal.close().expect("the WAL is valid");
        disk
    }
}

fn wal_segments(disk: &SimDisk) -> Vec<(String, Vec<u8>)> {
    let names = disk.list(Path::new(WAL_DIR)).expect("the WAL is valid").into_iter();
    let names = names.filter(|name| name.ends_with(".wal"));
    names
        .map(|name| {
            (name.clone(), disk.read(&Path::new(WAL_DIR).join(name)).expect("the file exists"))
        })
        .collect()
}

fn names(disk: &SimDisk) -> Vec<String> {
    disk.list(Path::new(STORE_PATH).parent().expect("the directory exists"))
        .expect("the directory exists")
}

fn open(disk: &SimDisk, path: &Path) -> Result<(Storage, OpenedState), StorageError> {
    let options = etched_storage::Options { cache_bytes: 1 << 20, ..Default::default() };
    disk.open_store(path, options)
}

fn start(disk: &SimDisk) -> Result<MemberParts<SimDisk>, String> {
    start_as(disk, config())
}

/// Asserts that the start fails with a one-line error containing `expected`, and changes nothing.
fn assert_rejected(disk: &SimDisk, expected: &str) {
    let before = (disk.read(Path::new(STORE_PATH)).expect("the file exists"), names(disk));
    let Err(error) = start(disk) else {
        panic!("the takeover succeeded; expected the error: {expected}")
    };
    assert!(error.contains(expected) && error.lines().count() == 1, "{error}");
    assert!(
        (disk.read(Path::new(STORE_PATH)).expect("the file exists"), names(disk)) == before,
        "{error}"
    );
}

#[test]
fn takeover_replays_wal_entries_missing_from_the_database() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    let parts = start(&disk).expect("the data directory is valid");
    assert_eq!(state(&parts.state), etcd_dir.state);
    assert!(parts.state.leases.lessor().exists(7));
    assert_eq!(parts.state.auth.revision(), 2);
    assert_eq!(disk.read(Path::new(BACKUP_PATH)).expect("the backup exists"), etcd_dir.database);
    assert_eq!(names(&disk), ["db", "db.etcd-3.7"]);
    let last = with_member(parts, async |member, _| {
        put(&member, 1).await;
        state(&member)
    });
    disk.restart(Loss::Unsynced);
    let restarted = start(&disk).expect("the converted directory opens");
    assert_eq!(state(&restarted.state), last);
}

#[test]
fn takeover_builds_the_index_during_the_conversion() {
    let disk = EtcdDataDir::new().to_disk();
    let open = |path: &Path, options| disk.open_store(path, options);
    for is_first in [true, false] {
        let opened = open_storage(&config(), &disk, &open, &Default::default());
        let (opened, _) = opened.expect("the data directory is valid");
        let indexed = opened.indexing.map(|indexing| indexing.records());
        assert_eq!(indexed, is_first.then_some(opened.boot.counts.records));
    }
}

#[test]
fn crash_during_takeover_leaves_a_valid_etcd_or_etched_directory() {
    let etcd_dir = EtcdDataDir::new();
    let mut failures_after_rename = 0;
    let torn = (1..=etched_fuzz::gate_or_all(1, 2)).map(Loss::Torn);
    for loss in [Loss::Process, Loss::Unsynced].into_iter().chain(torn) {
        for crash_at in 0.. {
            let case = format!("crash after {crash_at}, {loss:?}");
            let disk = etcd_dir.to_disk();
            disk.crash_after(crash_at);
            let error = start(&disk).err();
            let completed = error.is_none() && !disk.has_crashed();
            disk.restart(loss);
            if names(&disk).iter().all(|name| name != "db") {
                panic!("{case}: there is no store");
            }
            let store = disk.read(Path::new(STORE_PATH)).expect("the file exists");
            let error = error.unwrap_or_default();
            let is_converted = store.starts_with(b"redb");
            // If a crash interrupts a rename, the caller cannot know whether it took effect.
            let is_outcome_known = loss == Loss::Process && !error.contains("cannot rename");
            if is_outcome_known && error.contains("cannot convert the etcd") {
                assert!(!is_converted, "{case}: {error}");
            } else if is_outcome_known && error.contains("converted the etcd") {
                assert!(is_converted, "{case}: {error}");
                failures_after_rename += 1;
            }
            if !is_converted {
                assert!(store == etcd_dir.database, "{case}: etcd's database was changed");
                assert!(wal_segments(&disk) == etcd_dir.segments, "{case}: its log was changed");
            }
            let parts = start(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
            assert_eq!(state(&parts.state), etcd_dir.state, "{case}");
            assert_eq!(names(&disk), ["db", "db.etcd-3.7"], "{case}");
            assert!(
                disk.read(Path::new(BACKUP_PATH)).expect("the backup exists") == etcd_dir.database,
                "{case}"
            );
            if completed {
                break;
            }
        }
    }
    assert_eq!(
        failures_after_rename, 1,
        "only the fsync after the rename fails with a converted store"
    );
}

/// A killed etcd's last WAL writes may be in the page cache but not on disk.
#[test]
fn power_loss_after_takeover_does_not_leave_the_store_ahead_of_the_wal() {
    let etcd_dir = EtcdDataDir::new();
    let (name, bytes) = etcd_dir.segments.last().expect("the WAL is valid");
    let path = Path::new(WAL_DIR).join(name);
    for crash_at in 0.. {
        let disk = etcd_dir.to_disk();
        disk.put(&path, &bytes[..SYNCED_BYTES]).expect("the disk has no fault");
        let file = disk.open(&path, OpenMode::Write).expect("the file exists");
        file.write_at(SYNCED_BYTES as u64, &bytes[SYNCED_BYTES..]).expect("the disk has no fault");
        drop(file);
        disk.crash_after(crash_at);
        let completed = start(&disk).is_ok() && !disk.has_crashed();
        disk.restart(Loss::Unsynced);
        if disk.read(Path::new(STORE_PATH)).expect("the file exists").starts_with(b"redb") {
            let parts = start(&disk).unwrap_or_else(|error| panic!("after {crash_at}: {error}"));
            assert_eq!(state(&parts.state), etcd_dir.state, "after {crash_at}");
        }
        if completed {
            break;
        }
    }
}

/// After a failed sync, the next process still reads the unsynced data from the page cache, but a power cut loses it.
#[test]
fn failed_fsync_during_takeover_leaves_a_valid_etcd_or_etched_directory() {
    let etcd_dir = EtcdDataDir::new();
    for syncs in 0.. {
        let disk = etcd_dir.to_disk();
        disk.fail_sync_after(syncs);
        drop(start(&disk));
        let has_failed = !disk.will_fail_sync();
        disk.fail_sync_after(u64::MAX);
        for loss in [Loss::Process, Loss::Unsynced] {
            disk.restart(loss);
            let case = format!("sync {syncs}, {loss:?}");
            let parts = start(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
            assert_eq!(state(&parts.state), etcd_dir.state, "{case}");
        }
        if !has_failed {
            assert!(syncs > 10, "only {syncs} syncs");
            break;
        }
    }
}

/// A disk on which every rename fails.
#[derive(Debug, Clone)]
struct NoRename(SimDisk);

impl Disk for NoRename {
    type File = etched_sim::SimFile;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Self::File> {
        self.0.open(path, mode)
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.link(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.list(dir)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_dir(dir)
    }

    fn create_new_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.create_new_dir(dir)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }
}

#[test]
fn failed_rename_keeps_the_backup_name_for_the_retry() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    let paths = config().paths();
    let result = take_over(&NoRename(disk.clone()), &paths, 1, &|path, _| open(&disk, path));
    let error = result.expect_err("the rename fails").to_string();
    assert!(error.contains("cannot convert") && error.contains("rename"), "{error}");
    assert_eq!(names(&disk), ["db", "db.etcd-3.7"]);
    let result = take_over(&NoRename(disk.clone()), &paths, 1, &|path, _| open(&disk, path));
    assert!(result.is_err());
    assert_eq!(names(&disk), ["db", "db.etcd-3.7"]);
    start(&disk).expect("the data directory is valid");
}

#[test]
fn open_failure_is_not_reported_as_an_etcd_conversion_error() {
    // No path below a device can be opened, even by root.
    let paths = Config { data_dir: "/dev/null".into(), ..config() }.paths();
    let disk = EtcdDataDir::new().to_disk();
    let result = take_over(&etched_wal::disk::RealDisk, &paths, 1, &|path, _| open(&disk, path));
    let error = result.map(|_| ()).expect_err("a path below a device cannot be opened").to_string();
    assert!(error.starts_with("cannot open /dev/null/member/snap/db: "), "{error}");
}

#[test]
fn existing_backup_database_is_not_overwritten() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    disk.put(Path::new(BACKUP_PATH), b"of an earlier time").expect("the disk has no fault");
    start(&disk).expect("the data directory is valid");
    assert_eq!(names(&disk), ["db", "db.etcd-3.7", "db.etcd-3.7-2"]);
    assert_eq!(
        disk.read(Path::new(BACKUP_PATH)).expect("the backup exists"),
        b"of an earlier time"
    );
}

#[test]
fn locked_database_is_rejected_until_unlocked() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    let etcd = disk.open(Path::new(STORE_PATH), OpenMode::Write).expect("the file exists");
    assert!(etcd.try_lock().expect("the disk has no fault"));
    assert_rejected(&disk, "in use");
    drop(etcd);
    start(&disk).expect("the data directory is valid");
}

#[test]
fn takeover_on_a_full_disk_leaves_the_directory_unchanged() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    disk.set_capacity(Some(disk.reserved_bytes() + 8192));
    assert_rejected(&disk, "cannot convert");
    disk.set_capacity(None);
    start(&disk).expect("there is enough space");
}

#[test]
fn mismatched_database_and_wal_are_rejected() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    disk.remove_dir(Path::new(WAL_DIR)).expect("the disk has no fault");
    assert_rejected(&disk, "is missing");
    let entry = |index| Entry { term: 9, index, ..Entry::default() };
    let ahead = etcd_dir.with_log(&[entry(1)]);
    assert_rejected(&ahead, "the write-ahead log ends at 1");
    assert_rejected(&ahead, "start etcd once more");
    let long: Vec<Entry> = (1..400).map(entry).collect();
    assert_rejected(&etcd_dir.with_log(&long), "term 9 in the write-ahead log");
}

#[test]
fn directory_with_two_wals_is_rejected() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    disk.create_dir(Path::new("/logs")).expect("the disk has no fault");
    for (name, bytes) in &etcd_dir.segments {
        disk.put(&Path::new("/logs").join(name), bytes).expect("the disk has no fault");
    }
    let start_with_wal_dir =
        || start_as(&disk, Config { wal_dir: Some("/logs".into()), ..config() });
    let error = start_with_wal_dir().err().expect("startup fails with two WALs");
    assert!(error.contains("cannot convert") && error.contains("another one in /logs"), "{error}");
    assert!(disk.read(Path::new(STORE_PATH)).expect("the file exists") == etcd_dir.database);
    disk.remove_dir(Path::new(WAL_DIR)).expect("the disk has no fault");
    assert_eq!(
        state(&start_with_wal_dir().expect("the data directory is valid").state),
        etcd_dir.state
    );
}

/// Rewrites the WAL, starting at its latest snapshot record. `change` can first edit the hard state and the entries.
fn rewrite(disk: &SimDisk, change: impl FnOnce(&mut HardState, &mut Vec<Entry>)) {
    let dir = Path::new(WAL_DIR);
    let marks = etched_wal::valid_snapshots(disk, dir).expect("the WAL is valid");
    let mark: SnapshotMark = marks.last().cloned().expect("the WAL has a snapshot record");
    let mut log = etched_wal::read(disk, dir, &mark, 0).expect("the WAL is valid");
    change(&mut log.hard_state, &mut log.entries);
    disk.remove_dir(dir).expect("the disk has no fault");
    let options = etched_wal::Options { segment_bytes: 16 << 10, ..Default::default() };
    let mut wal =
        Wal::create(disk.clone(), dir, &log.metadata, &options).expect("the WAL is valid");
    wal.save_snapshot(&mark).expect("the WAL is valid");
    wal.save(Some(&log.hard_state), &log.entries, true).expect("the WAL is valid");
    wal.close().expect("the WAL is valid");
}

/// Appends an entry with the next index to `entries`.
fn push(entries: &mut Vec<Entry>, kind: EntryKind, data: Bytes) {
    let last = entries.last().expect("the WAL is not empty");
    entries.push(Entry { term: last.term, index: last.index + 1, kind, data });
}

/// Appends a committed entry to the WAL.
fn append(disk: &SimDisk, kind: EntryKind, data: Bytes) {
    rewrite(disk, |hard_state, entries| {
        push(entries, kind, data);
        hard_state.commit = entries.last().expect("the WAL is not empty").index;
    });
}

fn conf_change(kind: ConfChangeKind, node_id: u64, context: &str) -> Bytes {
    let context = Bytes::copy_from_slice(context.as_bytes());
    ConfChange { id: 1, kind, node_id, context }.encode()
}

const LOCAL_ID: u64 = 0x8e9e_05c5_2164_694d;
/// A new member with the same peer URL as the existing member. Every server refuses to add it.
const DUPLICATE_URL_MEMBER: &str = r#"{"id":2748,"peerURLs":["http://localhost:2380"],"name":""}"#;

#[test]
fn cluster_member_is_taken_over_and_waits_for_its_peers() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    let other = r#"{"id":2748,"peerURLs":["http://b"],"name":""}"#;
    let change = conf_change(ConfChangeKind::AddNode, 0xabc, other);
    append(&disk, EntryKind::ConfChange, change);
    let parts = start(&disk).expect("the member starts");
    assert_eq!(parts.state.cluster.read().members.keys().collect::<Vec<_>>(), [&0xabc, &LOCAL_ID]);
    assert_eq!(state(&parts.state), etcd_dir.state);
    assert!(!parts.state.raft.is_leader() && !parts.state.lifecycle.is_published());
}

#[test]
fn conf_changes_rejected_by_etcd_have_no_effect() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    let rejected_changes = [
        conf_change(ConfChangeKind::AddNode, 0xabc, DUPLICATE_URL_MEMBER),
        conf_change(ConfChangeKind::RemoveNode, 0xabc, ""),
        conf_change(ConfChangeKind::AddNode, LOCAL_ID, r#"{"id":10276657743932975437,"name":"x"}"#),
        conf_change(
            ConfChangeKind::AddNode,
            LOCAL_ID,
            r#"{"id":10276657743932975437,"isPromote":true}"#,
        ),
    ];
    rewrite(&disk, |hard_state, entries| {
        // The first change replaces an entry that the database has already applied.
        entries[0].kind = EntryKind::ConfChange;
        entries[0].data = rejected_changes[0].clone();
        for change in &rejected_changes {
            push(entries, EntryKind::ConfChange, change.clone());
        }
        hard_state.commit = entries.last().expect("the WAL is not empty").index;
    });
    let parts = start(&disk).expect("the single member starts");
    let before = parts.state.cluster.read().clone();
    assert_eq!(before.members.keys().collect::<Vec<_>>(), [&LOCAL_ID]);
    assert!(before.removed.is_empty());
    assert_eq!(state(&parts.state), etcd_dir.state);
    let last = with_member(parts, async |member, _| {
        put(&member, 1).await;
        state(&member)
    });
    disk.restart(Loss::Unsynced);
    let restarted = start(&disk).expect("the converted directory opens");
    assert_eq!(state(&restarted.state), last);
    assert_eq!(*restarted.state.cluster.read(), before);
}

#[test]
fn wal_with_two_learners_is_taken_over_if_max_learners_allows() {
    let etcd_dir = EtcdDataDir::new();
    let learners = |disk: &SimDisk| {
        for id in [0xabc_u64, 0xdef] {
            let member =
                format!(r#"{{"id":{id},"peerURLs":["http://{id}:2380"],"isLearner":true}}"#);
            let change = conf_change(ConfChangeKind::AddLearnerNode, id, &member);
            append(disk, EntryKind::ConfChange, change);
        }
        // This promotion succeeds only if the second learner was added.
        let promote =
            conf_change(ConfChangeKind::AddNode, 0xdef, r#"{"id":3567,"isPromote":true}"#);
        append(disk, EntryKind::ConfChange, promote);
    };
    let disk = etcd_dir.to_disk();
    learners(&disk);
    let two = Config { max_learners: 2, ..config() };
    let parts = start_as(&disk, two).expect("the member starts");
    let cluster = parts.state.cluster.read().clone();
    assert_eq!(cluster.members.keys().collect::<Vec<_>>(), [&0xabc, &0xdef, &LOCAL_ID]);
    assert!(!cluster.members[&0xdef].is_learner);
}

#[test]
fn member_with_its_own_removal_in_the_wal_is_rejected() {
    let disk = EtcdDataDir::new().to_disk();
    let removal = conf_change(ConfChangeKind::RemoveNode, LOCAL_ID, "");
    append(&disk, EntryKind::ConfChange, removal);
    assert_rejected(&disk, "is not in the cluster's member list (members: none)");
}

#[test]
fn unreadable_conf_change_is_rejected_before_any_modification() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    let change = conf_change(ConfChangeKind::AddNode, 0xabc, "{");
    append(&disk, EntryKind::ConfChange, change);
    assert_rejected(&disk, "its member does not read");
    let disk = etcd_dir.to_disk();
    append(&disk, EntryKind::ConfChangeV2, Bytes::from_static(b"\x0a\x02\x18\x05"));
    assert_rejected(&disk, "several members at once");
}

#[test]
fn wal_missing_committed_entries_is_rejected() {
    let disk = EtcdDataDir::new().to_disk();
    rewrite(&disk, |hard_state, entries| {
        hard_state.commit = entries.last().expect("the WAL is not empty").index + 1;
    });
    assert_rejected(&disk, "it has lost its end");
}

#[test]
fn wal_commit_index_may_lag_the_database() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.to_disk();
    let marks = etched_wal::valid_snapshots(&disk, Path::new(WAL_DIR)).expect("the WAL is valid");
    let mark = marks.last().expect("the WAL has a snapshot record").index;
    rewrite(&disk, |hard_state, _| hard_state.commit = mark);
    let parts = start(&disk).expect("the data directory is valid");
    assert_eq!(state(&parts.state), etcd_dir.state);
}

/// An entry that sets the cluster's version.
fn set_version(ver: &str) -> Bytes {
    let request = ClusterVersionSetRequest { ver: ver.to_owned() };
    etched_apply::raft_request::encode_message(1, RequestKind::ClusterVersionSet, &request)
}

#[test]
fn directory_with_a_newer_cluster_version_is_rejected() {
    let etcd_dir = EtcdDataDir::new();
    for (ver, expected) in [
        ("3.8.0", "run `ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl downgrade enable 3.7`"),
        ("3.9.0", "server version is lower than determined cluster version"),
        ("x", "cluster version \"x\" is none"),
    ] {
        let disk = etcd_dir.to_disk();
        append(&disk, EntryKind::Normal, set_version(ver));
        assert_rejected(&disk, expected);
    }
    let newer = [("clusterVersion3.7.0", "clusterVersion3.9.0")];
    assert_rejected(
        &etcd_dir.edited(&newer),
        "server version is lower than determined cluster version",
    );
    let schema = [("storageVersion3.7.0", "storageVersion3.9.0")];
    assert_rejected(&etcd_dir.edited(&schema), "its storage version is 3.9.0");
}

#[test]
fn single_member_with_a_newer_version_is_downgraded_on_takeover() {
    let etcd_dir = EtcdDataDir::new();
    let disk = etcd_dir.edited(&[
        ("storageVersion3.7.0", "storageVersion3.8.0"),
        ("clusterVersion3.7.0", "clusterVersion3.8.0"),
    ]);
    let member = start(&disk).expect("the data directory is valid").state;
    assert_eq!(member.cluster.read().version, "3.7.0");
    assert_eq!(state(&member), etcd_dir.state);
}

#[test]
fn directory_older_than_etcd_3_4_is_rejected() {
    // Hide the `storageVersion` and `term` keys, which etcd does not write before 3.5. The cluster version is not 3.4
    // either, so the database appears to be older than 3.4.
    let rows = [("storageVersion", "storageVersioN"), ("term\0", "tern\0")];
    assert_rejected(&EtcdDataDir::new().edited(&rows), "it was written by an etcd older than 3.4");
}

#[test]
fn non_etcd_database_is_rejected() {
    assert_rejected(&EtcdDataDir::new().edited(&[("meta", "metb")]), "it is not etcd's");
}

#[test]
fn wal_without_a_snapshot_record_is_rejected() {
    let disk = EtcdDataDir::new().to_disk();
    // This entry is too long for the first segment, which is the only one with snapshot records.
    append(&disk, EntryKind::Normal, vec![0; 16 << 10].into());
    let (first, _) = wal_segments(&disk).into_iter().min().expect("the WAL is valid");
    disk.remove(&Path::new(WAL_DIR).join(first)).expect("the disk has no fault");
    assert_rejected(&disk, "no valid snapshot record");
}

#[test]
fn lease_checkpoint_in_the_wal_tail_is_applied() {
    let disk = EtcdDataDir::new().to_disk();
    let checkpoints = vec![pb::LeaseCheckpoint { id: 7, remaining_ttl: 5 }];
    let request = pb::LeaseCheckpointRequest { checkpoints };
    let entry =
        etched_apply::raft_request::encode_message(1, RequestKind::LeaseCheckpoint, &request);
    rewrite(&disk, |hard_state, entries| {
        hard_state.commit = entries.last().expect("the WAL is not empty").index;
        push(entries, EntryKind::Normal, entry);
    });
    let member = start(&disk).expect("the data directory is valid").state;
    let lease = member
        .leases
        .lessor()
        .time_to_live(7, member.lifecycle.now(), false)
        .expect("the lease exists");
    let remaining = lease.remaining.expect("this member leads");
    assert!((1..=6).contains(&remaining), "{remaining} of {}", lease.granted);
}

#[test]
fn unknown_request_type_is_rejected_before_any_modification() {
    let disk = EtcdDataDir::new().to_disk();
    append(&disk, EntryKind::Normal, Bytes::from_static(b"\xc2\x57\x00"));
    assert_rejected(&disk, "request 1400");
}

#[test]
fn corrupt_or_truncated_database_loads_or_fails_with_one_line() {
    let mut etcd_dir = EtcdDataDir::new();
    let intact = etcd_dir.database.clone();
    let mut rejected = 0;
    for offset in (0..intact.len()).step_by(101) {
        etcd_dir.database[offset] ^= 1 << (offset % 8);
        let disk = etcd_dir.to_disk();
        // bbolt has no checksums, so a changed value goes undetected.
        if let Err(error) = start(&disk) {
            assert_eq!(error.lines().count(), 1, "{error}");
            assert_eq!(names(&disk), ["db"], "byte {offset}: {error}");
            assert!(
                disk.read(Path::new(STORE_PATH)).expect("the file exists") == etcd_dir.database
            );
            rejected += 1;
        }
        etcd_dir.database[offset] = intact[offset];
    }
    assert!(rejected > 10, "{rejected}");
    for length in [0, 10, 1000, 4096, 8192, intact.len() - 4096, intact.len() - 1] {
        etcd_dir.database = intact[..length].to_vec();
        assert_rejected(&etcd_dir.to_disk(), "");
    }
}

#[test]
fn corrupt_wal_is_rejected_and_left_unchanged() {
    let mut etcd_dir = EtcdDataDir::new();
    let (_, first) = &mut etcd_dir.segments[0];
    first[300] ^= 4;
    let disk = etcd_dir.to_disk();
    assert_rejected(&disk, "damaged");
    assert!(wal_segments(&disk) == etcd_dir.segments);
}
