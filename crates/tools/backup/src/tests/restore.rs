//! Tests of data directories that are restored from a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use etched_bolt::{Database, etcd};
use etched_datadir::etcd_release::Release;
use etched_datadir::restore::Restore;
use etched_mvcc::Revision;
use etched_proto::leasepb::Lease;
use etched_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::cluster::Cluster;
use super::{NAME, directory, objects, open, run, time, write_base, write_changes};
use crate::prune::prune_at;
use crate::restore::UNKNOWN_TTL;
use crate::{Error, RestoreError, RestoreOptions, Retention, TargetServer, Writer, restore};

fn plan(directory: &Path) -> Restore {
    let name = "default".to_owned();
    Restore {
        snapshot: "".into(),
        skip_hash_check: false,
        data_dir: directory.join("data"),
        wal_dir: None,
        members: BTreeMap::from([(name.clone(), vec!["http://localhost:2380".to_owned()])]),
        name,
        token: String::new(),
        bump_revision: None,
    }
}

/// Returns the keys and the lease TTLs in an etcd data directory.
fn contents(data_dir: &Path) -> (Vec<KeyValue>, BTreeMap<i64, i64>) {
    let file = File::open(data_dir.join("member/snap/db")).unwrap();
    let database = Database::open(file).unwrap();
    let mut keys = BTreeMap::new();
    let mut leases = BTreeMap::new();
    let bucket = |name: &str| database.root().bucket(name.as_bytes()).unwrap().unwrap();
    let mut records = bucket(etcd::KEY).entries().unwrap();
    while let Some(record) = records.next().unwrap() {
        let kv = KeyValue::decode(record.value).unwrap();
        match etcd::Revision::parse(record.key).unwrap().tombstone {
            true => keys.remove(&kv.key),
            false => keys.insert(kv.key.clone(), kv),
        };
    }
    let mut rows = bucket(etcd::LEASE).entries().unwrap();
    while let Some(row) = rows.next().unwrap() {
        let lease = Lease::decode(row.value).unwrap();
        leases.insert(lease.id, lease.ttl);
    }
    (keys.into_values().collect(), leases)
}

#[test]
fn restored_data_dir_has_keys_at_revision_and_only_attached_leases() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(120);
    run(async {
        write_base(&repository, &cluster, 60, 30).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(61), time(60));
        for revision in 61..=120 {
            writer.add(cluster.events(revision), true, time(revision)).unwrap();
        }
        writer.add_lease(2, 600);
        writer.save().await.unwrap();
        let (backup, timeline) = open(&repository).await;
        // Restore before the base, at the base, within the snapshot's extra revisions, and at the end.
        for revision in [30, 45, 60, 62, 120] {
            let out = tempfile::tempdir().unwrap();
            let plan = plan(out.path());
            let progress = Arc::default();
            let outcome = restore(
                &backup,
                &timeline,
                revision,
                RestoreOptions::default(),
                &plan,
                TargetServer::Etcd(Release::OWN),
                &progress,
            )
            .await;
            let restored = outcome.unwrap();
            let (keys, leases) = contents(&plan.data_dir);
            assert_eq!(keys, cluster.keys(revision), "revision {revision}");
            let attached_leases: BTreeSet<i64> =
                keys.iter().map(|kv| kv.lease).filter(|lease| *lease != 0).collect();
            assert!(leases.keys().eq(&attached_leases), "{leases:?}");
            let unknown = leases.values().filter(|ttl| **ttl == UNKNOWN_TTL).count();
            assert_eq!(restored.unknown_leases, unknown);
            let ttl = if revision > 60 { 600 } else { UNKNOWN_TTL };
            assert_eq!(leases.get(&2), Some(&ttl), "revision {revision}");
        }
    });
}

#[test]
fn corrupt_change_file_aborts_restore_and_leaves_no_data_dir() {
    let (place_directory, repository) = directory();
    let cluster = Cluster::new(80);
    run(async {
        write_base(&repository, &cluster, 20, 10).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        write_changes(&mut writer, &cluster, 80, 6).await.unwrap();
        let piece = objects(place_directory.path(), "changes").pop().unwrap();
        std::fs::write(piece, "no piece").unwrap();
        let (backup, timeline) = open(&repository).await;
        for server in [TargetServer::Etched, TargetServer::Etcd(Release::OWN)] {
            let out = tempfile::tempdir().unwrap();
            let plan = plan(out.path());
            let restored = restore(
                &backup,
                &timeline,
                80,
                RestoreOptions::default(),
                &plan,
                server,
                &Arc::default(),
            )
            .await;
            let Err(RestoreError::Backup(Error::Damaged { .. })) = restored else {
                panic!("{server:?}: {restored:?}");
            };
            assert!(!plan.data_dir.exists());
        }
    });
}

#[test]
fn restore_falls_back_to_older_base_and_reports_corruption() {
    let (place_directory, repository) = directory();
    let cluster = Cluster::new(80);
    run(async {
        write_base(&repository, &cluster, 20, 10).await.unwrap();
        let older = objects(place_directory.path(), "snapshots").remove(0);
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        write_changes(&mut writer, &cluster, 80, 6).await.unwrap();
        write_base(&repository, &cluster, 60, 50).await.unwrap();
        let snapshots = objects(place_directory.path(), "snapshots");
        let newer = snapshots.iter().find(|snapshot| **snapshot != older).unwrap();
        std::fs::write(newer.join("000000.zst"), "no part").unwrap();
        let (backup, timeline) = open(&repository).await;
        let restore_in = async |out: &Path| {
            restore(
                &backup,
                &timeline,
                80,
                RestoreOptions::default(),
                &plan(out),
                TargetServer::Etcd(Release::OWN),
                &Arc::default(),
            )
            .await
        };

        let out = tempfile::tempdir().unwrap();
        let restored = restore_in(out.path()).await.unwrap();
        assert_eq!(contents(&plan(out.path()).data_dir).0, cluster.keys(80));
        let [damage] = &restored.damaged_bases[..] else { panic!("{restored:?}") };
        assert!(damage.contains("is damaged"), "{damage}");

        let keep_nothing = Retention { hours: 0, days: 0 };
        assert_eq!(
            prune_at(&backup, keep_nothing, false, time(99)).await.unwrap_err().to_string(),
            *damage
        );
        assert!(older.exists(), "it is still needed");

        std::fs::remove_dir_all(older).unwrap();
        let out = tempfile::tempdir().unwrap();
        assert_eq!(restore_in(out.path()).await.unwrap_err().to_string(), *damage);
        assert!(!plan(out.path()).data_dir.exists());
    });
}
