//! Tests restores from snapshots that no member could start from, and tests a crash at every step of a restore.

use std::io;
use std::path::{Path, PathBuf};

use etched_bolt::etcd::{self, Revision};
use etched_bolt::{Builder, Database, Layout};
use etched_datadir::error::RestoreError;
use etched_datadir::restore::*;
use etched_fuzz::Rng;
use etched_member::testing::with_member;
use etched_proto::mvccpb::KeyValue;
use etched_sim::{Loss, SimDisk};
use etched_storage::Options;
use etched_wal::disk::Disk;
use prost::Message;

use crate::start_with_log;
use crate::two_logs::copy;

/// A snapshot from a real etcd 3.7.1. `HASH` holds the HashKV result, the revision and the compact revision that etcd
/// reported.
const SNAPSHOT: &[u8] = include_bytes!("../../../../files/bolt/tests/fixtures/etcd-3.7.1.snapshot");
const HASH: (u32, i64, i64) = (1_178_598_391, 14, 6);

fn plan(wal_dir: Option<&str>) -> Restore {
    Restore {
        snapshot: PathBuf::new(),
        skip_hash_check: true,
        data_dir: "/data".into(),
        wal_dir: wal_dir.map(PathBuf::from),
        name: "default".to_owned(),
        members: [("default".to_owned(), vec!["http://localhost:2380".to_owned()])].into(),
        token: "etcd-cluster".to_owned(),
        bump_revision: None,
    }
}

fn restore_on(disk: &SimDisk, plan: &Restore, snapshot: &[u8]) -> Result<(), RestoreError> {
    let open_store = |path: &Path, options: Options| {
        disk.open_store(path, Options { cache_bytes: 1 << 20, ..options })
    };
    let options = etched_wal::Options::default();
    let log = etched_wal::Options { segment_bytes: 16 << 10, background_threads: false, ..options };
    let target = RestoreDisk { disk: disk.clone(), open_store: &open_store, log };
    let database = Database::open(snapshot.to_vec()).expect("the snapshot has a valid meta page");
    target.restore(plan, &database, &mut |_, _| ())
}

/// Starts a member in the default directory, and returns its hash, revision and compact revision.
fn start_and_hash(disk: &SimDisk, wal_dir: Option<&str>) -> Result<(u32, i64, i64), String> {
    let parts = start_with_log(disk, wal_dir)?;
    let reader = &parts.state.reader;
    let (hash, revision) = reader.hash_kv(0).expect("the current revision can be hashed");
    Ok((hash.hash, revision, reader.compact_revision()))
}

fn names(disk: &SimDisk) -> Vec<String> {
    disk.list(Path::new("/data")).unwrap_or_default()
}

/// Runs one crash case, and returns whether the crash happened.
fn crash_case(wal_dir: Option<&str>, crash_at: u64, loss: Loss) -> bool {
    let case = format!("log {wal_dir:?}, crash after {crash_at}, {loss:?}");
    let disk = SimDisk::new();
    disk.create_dir(Path::new("/logs")).expect("the disk has no fault");
    disk.crash_after(crash_at);
    let restored = restore_on(&disk, &plan(wal_dir), SNAPSHOT);
    let crashed = disk.has_crashed();
    assert!(crashed || restored.is_ok(), "{case}: {restored:?}");
    disk.restart(loss);
    let entries = names(&disk);
    if entries == ["member"] {
        assert_eq!(start_and_hash(&disk, wal_dir), Ok(HASH), "{case}");
        return crashed;
    }
    assert!(restored.is_err(), "{case}: a restore that reported success was lost");
    if entries == [Restore::UNFINISHED] {
        let error =
            start_and_hash(&disk, wal_dir).expect_err("an unfinished restore prevents startup");
        assert!(error.contains("has not ended"), "{case}: {error}");
    } else {
        assert_eq!(entries, [""; 0], "{case}");
    }
    if let Err(error) = restore_on(&disk, &plan(wal_dir), SNAPSHOT) {
        // A WAL directory outside the data directory is renamed into place just before the restore completes, so a
        // crash can leave it behind. A later restore must not remove it automatically.
        let dir = wal_dir.unwrap_or_else(|| panic!("{case}, again: {error}"));
        assert!(matches!(error, RestoreError::Wal(etched_wal::Error::Exists { .. })), "{case}");
        disk.remove_dir(Path::new(dir)).expect("the disk has no fault");
        restore_on(&disk, &plan(wal_dir), SNAPSHOT)
            .expect("the restore succeeds without the old WAL");
    }
    assert_eq!(names(&disk), ["member"], "{case}");
    assert_eq!(start_and_hash(&disk, wal_dir), Ok(HASH), "{case}, again");
    crashed
}

#[test]
fn crash_during_restore_leaves_a_complete_or_replaceable_directory() {
    let outside = Some("/logs/wal");
    let unsynced = Loss::Unsynced;
    let torn = Loss::Torn(1);
    for (wal_dir, loss) in
        [(None, unsynced), (None, torn), (outside, unsynced), (outside, Loss::Process)]
    {
        let mut crashes = 0;
        while crash_case(wal_dir, crashes, loss) {
            crashes += 1;
        }
        assert!(crashes > 40, "only {crashes} steps");
    }
}

/// After a failed sync, the next process still reads the unsynced data from the page cache, but a power cut loses it.
#[test]
fn failed_fsync_does_not_damage_a_completed_or_retried_restore() {
    for syncs in 0.. {
        let disk = SimDisk::new();
        disk.fail_sync_after(syncs);
        let restored = restore_on(&disk, &plan(None), SNAPSHOT);
        let has_failed = !disk.will_fail_sync();
        disk.fail_sync_after(u64::MAX);
        disk.restart(Loss::Process);
        if restored.is_err() {
            restore_on(&disk, &plan(None), SNAPSHOT).expect("the disk has no fault");
        }
        disk.restart(Loss::Unsynced);
        assert_eq!(start_and_hash(&disk, None), Ok(HASH), "sync {syncs}");
        if !has_failed {
            assert!(syncs > 5, "only {syncs} syncs");
            break;
        }
    }
}

#[test]
fn restore_on_a_full_disk_fails_cleanly_and_can_be_retried() {
    let needed = {
        let disk = SimDisk::new();
        restore_on(&disk, &plan(None), SNAPSHOT).expect("the disk has no fault");
        disk.reserved_bytes()
    };
    for wal_dir in [None, Some("/logs/wal")] {
        for capacity in (0..needed).step_by(needed as usize / 16) {
            let disk = SimDisk::new();
            disk.create_dir(Path::new("/logs")).expect("the disk has no fault");
            disk.set_capacity(Some(capacity));
            let error = restore_on(&disk, &plan(wal_dir), SNAPSHOT)
                .expect_err("the restore fails on a full disk");
            let error = error.to_string();
            let case = format!("log {wal_dir:?}, {capacity} bytes");
            assert!(error.to_lowercase().contains("no space left on"), "{case}: {error}");
            assert!(!error.contains("restart"), "{case}: {error}");
            assert_eq!(error.lines().count(), 1, "{case}: {error}");
            assert_eq!(names(&disk), [""; 0], "{case}: {error}");
            let logs = disk.list(Path::new("/logs")).expect("the disk has no fault");
            assert_eq!(logs, [""; 0], "{case}: {error}");
            disk.set_capacity(None);
            restore_on(&disk, &plan(wal_dir), SNAPSHOT).expect("there is enough space");
            assert_eq!(start_and_hash(&disk, wal_dir), Ok(HASH), "{case}");
        }
    }
}

#[test]
fn snapshots_of_older_etcd_releases_restore_with_the_same_hash() {
    let etcd_3_5 = include_bytes!("../../../../files/bolt/tests/fixtures/etcd-3.5.35.snapshot");
    let etcd_3_6 = include_bytes!("../../../../files/bolt/tests/fixtures/etcd-3.6.16.snapshot");
    for (snapshot, hash) in [(&etcd_3_5[..], 1_518_002_149), (etcd_3_6, 264_231_349)] {
        let disk = SimDisk::new();
        restore_on(&disk, &plan(None), snapshot).expect("the disk has no fault");
        assert_eq!(start_and_hash(&disk, None), Ok((hash, 10, 5)));
    }
}

/// Covers a user who restores without `--wal-dir`, and then starts with that flag as usual.
#[test]
fn stale_wal_in_another_directory_is_not_applied_to_a_restored_store() {
    let disk = SimDisk::new();
    let old = Path::new("/logs/wal");
    let parts = start_with_log(&disk, Some("/logs/wal")).expect("a new member starts");
    with_member(parts, async |_, _| ());
    disk.restart(Loss::Process);
    disk.remove_dir(Path::new("/data")).expect("the disk has no fault");
    restore_on(&disk, &plan(None), SNAPSHOT).expect("the snapshot is valid");
    let error = start_and_hash(&disk, Some("/logs/wal")).expect_err("startup fails with two WALs");
    let expected = "a write-ahead log in /data/member/wal and another one in /logs/wal";
    assert!(error.contains(expected) && !error.contains('\n'), "{error}");
    // Try both remedies that the error suggests.
    assert_eq!(start_and_hash(&disk, None), Ok(HASH));
    disk.restart(Loss::Process);
    disk.remove_dir(old).expect("the disk has no fault");
    let inside = Path::new("/data/member/wal");
    copy(&disk, inside, old);
    disk.remove_dir(inside).expect("the disk has no fault");
    assert_eq!(start_and_hash(&disk, Some("/logs/wal")), Ok(HASH));
}

#[test]
fn leftover_restore_directory_does_not_affect_an_existing_member() {
    let disk = SimDisk::new();
    restore_on(&disk, &plan(None), SNAPSHOT).expect("the disk has no fault");
    disk.create_dir(&Path::new("/data").join(Restore::UNFINISHED)).expect("the disk has no fault");
    assert_eq!(start_and_hash(&disk, None), Ok(HASH));
    let error = restore_on(&disk, &plan(None), SNAPSHOT)
        .expect_err("a restore over an existing member fails");
    assert!(matches!(error, RestoreError::Io { action: "mkdir", .. }), "{error}");
    assert_eq!(start_and_hash(&disk, None), Ok(HASH));
}

/// Builds an etcd database from these rows, which must be in ascending order.
fn database(rows: &[(&str, &[u8], &[u8])]) -> Vec<u8> {
    let (layout, _) = filled(Builder::measure(), rows);
    filled(Builder::write(layout, Vec::new()).expect("writing to a Vec cannot fail"), rows).1
}

fn filled<W: io::Write>(mut builder: Builder<W>, rows: &[(&str, &[u8], &[u8])]) -> (Layout, W) {
    for name in etcd::BUCKETS {
        builder.bucket(name.as_bytes()).expect("buckets and keys are in ascending order");
        for (_, key, value) in rows.iter().filter(|(bucket, ..)| *bucket == name) {
            builder.put(key, value).expect("buckets and keys are in ascending order");
        }
    }
    builder.finish().expect("the database matches the measured layout")
}

fn revision(main: i64, sub: i64) -> Vec<u8> {
    Revision { main, sub, tombstone: false }.encode(&mut [0; Revision::BYTES_MAX]).to_vec()
}

fn put(main: i64, version: i64) -> Vec<u8> {
    let key = "k".into();
    let value = "v".into();
    KeyValue { key, create_revision: 1, mod_revision: main, version, value, lease: 0 }
        .encode_to_vec()
}

/// Returns the error from restoring a database with these rows.
fn restore_error(rows: &[(&str, &[u8], &[u8])], bump: Option<u64>) -> String {
    restore_error_for_file(&database(rows), bump)
}

fn restore_error_for_file(file: &[u8], bump: Option<u64>) -> String {
    let disk = SimDisk::new();
    let wal_dir = Some("/logs/wal");
    disk.create_dir(Path::new("/logs")).expect("the disk has no fault");
    let bad = Restore { bump_revision: bump, ..plan(wal_dir) };
    let error = restore_on(&disk, &bad, file).expect_err("the restore fails").to_string();
    assert_eq!(error.lines().count(), 1, "{error}");
    assert_eq!(names(&disk), [""; 0], "a failed restore leaves no files: {error}");
    assert_eq!(disk.list(Path::new("/logs")).unwrap_or_default(), [""; 0]);
    restore_on(&disk, &plan(wal_dir), SNAPSHOT).expect("the retried restore succeeds");
    assert_eq!(start_and_hash(&disk, wal_dir), Ok(HASH));
    error
}

#[test]
fn interrupted_restore_still_blocks_the_start_after_a_failed_retry() {
    let disk = SimDisk::new();
    disk.create_dir(&Path::new("/data").join(Restore::UNFINISHED)).expect("the disk has no fault");
    let damaged = database(&[(etcd::KEY, &revision(5, 0), b"\xff")]);
    restore_on(&disk, &plan(None), &damaged).expect_err("the restore fails");
    disk.restart(Loss::Process);
    let error = start_and_hash(&disk, None).expect_err("an unfinished restore prevents startup");
    assert!(error.contains("has not ended"), "{error}");
    restore_on(&disk, &plan(None), SNAPSHOT).expect("the snapshot is valid");
    assert_eq!(start_and_hash(&disk, None), Ok(HASH));
}

#[test]
fn invalid_key_records_are_rejected() {
    let assert_rejected = |key: &[u8], value: &[u8], expected: &str| {
        let error = restore_error(&[(etcd::KEY, key, value)], None);
        assert!(
            error.starts_with("error during bucket key iteration, name: \"key\" err: "),
            "{error}"
        );
        assert!(error.contains(expected), "{error}");
    };
    let record_key = revision(5, 0);
    assert_rejected(&record_key, &put(5, 0), "record 5/0 is a put without a version");
    assert_rejected(&record_key, &put(5, -3), "record 5/0 is a put without a version");
    assert_rejected(&record_key, &put(5, i64::MAX), "has version 9223372036854775807");
    assert_rejected(&record_key, &put(4, 1), "record 5/0 says it is of revision 4");
    let unknown_field = [&put(5, 1)[..], &[0x38, 1]].concat();
    assert_rejected(&record_key, &unknown_field, "record 5/0 is not an encoded mvccpb.KeyValue");
    assert_rejected(&record_key, b"\xff", "record 5/0 is not an encoded mvccpb.KeyValue");
}

#[test]
fn out_of_range_revisions_are_rejected() {
    for (main, sub) in [(5, 1 << 32), (5, i64::MAX), (i64::MAX, 0), (i64::MIN, 0), (1 << 62, -1)] {
        let error = restore_error(&[(etcd::KEY, &revision(main, sub), &put(main, 1))], None);
        assert!(error.contains("has a revision that is out of range, key:"), "{error}");
    }
    for name in [etcd::meta::SCHEDULED_COMPACT_REV, etcd::meta::FINISHED_COMPACT_REV] {
        for main in [i64::MAX, (1 << 62) + 1, (1 << 61) + 1, -1] {
            let error = restore_error(&[(etcd::META, name.as_bytes(), &revision(main, 0))], None);
            assert!(error.contains("revision"), "{error}");
        }
        let error = restore_error(&[(etcd::META, name.as_bytes(), &[0; 8])], None);
        assert!(error.ends_with(&format!("row {name} of table meta holds no revision")), "{error}");
    }
    let record: [(&str, &[u8], &[u8]); 1] = [(etcd::KEY, &revision(5, 0), &put(5, 1))];
    for bump in [u64::MAX, i64::MAX as u64, (1 << 61) - 4] {
        let error = restore_error(&record, Some(bump));
        assert_eq!(error, format!("revision 5 cannot be raised by {bump}"));
    }
    let main = (1 << 61) + 1;
    let error = restore_error(&[(etcd::KEY, &revision(main, 0), &put(main, 1))], None);
    assert_eq!(error, format!("the snapshot's revision {main} is implausibly high"));
    let disk = SimDisk::new();
    let highest = Some((1 << 61) - 5);
    let plan = Restore { bump_revision: highest, ..plan(None) };
    restore_on(&disk, &plan, &database(&record)).expect("the highest allowed revision is accepted");
    assert_eq!(start_and_hash(&disk, None).map(|(_, revision, _)| revision), Ok(1 << 61));
}

#[test]
fn invalid_metadata_rows_are_rejected() {
    let unreadable: [(&str, &[u8], &[u8], &str); 7] = [
        (
            etcd::CLUSTER,
            b"clusterVersion",
            b"3.9.0",
            "server version is lower than determined cluster version",
        ),
        (etcd::LEASE, b"short", b"", "a row of the lease table has a key of 5 bytes instead of 8"),
        (etcd::LEASE, &[0, 0, 0, 0, 0, 0, 0, 7], b"\x08\x08", "the row of lease 7 holds lease 8"),
        (etcd::AUTH, b"authRevision", b"1", "authRevision of table auth has 1 bytes instead of 8"),
        (etcd::AUTH_USERS, b"u", b"\xff", "the row of user u does not decode"),
        (etcd::ALARM, b"\xff", b"", "table Alarm holds a row that does not read"),
        (etcd::CLUSTER, b"downgrade", b"{", "table Cluster holds a row that does not read"),
    ];
    for (bucket, key, value, expected) in unreadable {
        let error = restore_error(&[(bucket, key, value)], None);
        assert!(error.contains(expected), "{error}");
    }
    let error = restore_error(&[(etcd::META, b"tomorrow's", b"")], None);
    assert!(error.starts_with("key \"tomorrow's\" of bucket meta is nothing that"), "{error}");
}

#[test]
fn unsupported_storage_version_is_rejected() {
    for version in ["3.4.0", "3.9.0", "4.6.0"] {
        let error = restore_error(&[(etcd::META, b"storageVersion", version.as_bytes())], None);
        let expected = format!("the snapshot's storage version is {version:?}; ");
        assert!(error.starts_with(&expected), "{error}");
    }
}

#[test]
fn non_etcd_database_is_rejected() {
    for (name, other) in [(etcd::KEY, "kez"), (etcd::META, "metb")] {
        let mut file = database(&[]);
        let offset = file.windows(name.len()).position(|bytes| bytes == name.as_bytes());
        let offset = offset.expect("the database contains the bucket name");
        file[offset..offset + other.len()].copy_from_slice(other.as_bytes());
        let error = restore_error_for_file(&file, None);
        assert_eq!(error, format!("the snapshot has no bucket {name:?}: it is not etcd's"));
    }
}

#[test]
fn nested_bucket_is_rejected() {
    // An inline bucket: no root page, a sequence number, and an empty leaf.
    let mut value = vec![0; 32];
    value[16 + 8] = 2;
    for bucket in [etcd::LEASE, etcd::KEY, etcd::MEMBERS] {
        let mut file = database(&[(bucket, b"a nested one", &value)]);
        let offset = file.windows(12).position(|bytes| bytes == b"a nested one");
        // The first of the four numbers before the key holds the element's type.
        file[offset.expect("the database contains the bucket name") - 16] = 1;
        let error = restore_error_for_file(&file, None);
        let expected = format!("bucket \"a nested one\" in bucket {bucket:?} is nothing that");
        assert!(error.starts_with(&expected), "{error}");
    }
}

#[test]
fn corrupt_snapshot_restores_or_fails_cleanly_with_one_line() {
    let seed = std::env::var("ETCHED_SEED")
        .ok()
        .map_or(1, |seed| seed.parse().expect("ETCHED_SEED is a number"));
    println!("ETCHED_SEED={seed}");
    let mut rng = Rng::new(seed);
    let mut rejected = 0;
    for _ in 0..80 {
        let mut file = SNAPSHOT.to_vec();
        for _ in 0..=rng.below_u64(3) {
            // Skip the meta pages.
            let offset = 2 * 4096 + rng.below_u64(file.len() as u64 - 2 * 4096 - 32);
            file[offset as usize] ^= 1 << rng.below_u64(8);
        }
        let disk = SimDisk::new();
        match restore_on(&disk, &plan(None), &file) {
            Ok(()) => {
                start_and_hash(&disk, None).expect("the member starts from the restored data");
            }
            Err(error) => {
                assert_eq!(
                    (names(&disk), error.to_string().lines().count()),
                    (vec![], 1),
                    "{error}"
                );
                rejected += 1;
            }
        }
    }
    assert!((1..80).contains(&rejected), "{rejected} of 80 were refused");
}
