//! Tests which timeline and revision are selected for a given time.

use etched_mvcc::Revision;
use etched_proto::mvccpb::event::EventType;
use etched_proto::mvccpb::{Event, KeyValue};

use super::cluster::Cluster;
use super::{NAME, directory, objects, open, run, time, write_base, write_changes};
use crate::prune::prune_at;
use crate::{BaseWriter, Error, Repository, Retention, TimelineName, VerifyError, Writer, verify};

/// Writes a timeline with a base at revision `first`, followed by the changes up to revision `last`.
pub(super) async fn write_timeline(
    repository: &Repository,
    name: TimelineName,
    first: i64,
    last: i64,
) {
    let cluster = Cluster::new(last);
    let mut base = BaseWriter::new(repository.clone(), name).unwrap();
    base.write(&cluster.snapshot(first, 1)).await.unwrap();
    base.finish(first, time(first)).await.unwrap();
    let mut writer =
        Writer::new(repository.clone(), name, Revision::start_of(first + 1), time(first));
    write_changes(&mut writer, &cluster, last, 1000).await.unwrap();
}

#[test]
fn late_events_are_recorded_as_a_pause_across_change_files() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(80);
    run(async {
        write_base(&repository, &cluster, 20, 10).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        writer.add(cluster.events(21), true, time(21)).unwrap();
        writer.save().await.unwrap();
        assert!(!writer.is_late(time(22)) && writer.is_late(time(40)));
        // The watch lags: revisions up to 40 arrive only at the time of revision 45.
        writer.await_revision(40, time(40));
        for revision in 22..=45 {
            writer.add(cluster.events(revision), true, time(45)).unwrap();
            if revision % 10 == 0 {
                writer.save().await.unwrap();
            }
            if revision == 40 {
                assert!(writer.is_late(time(45)));
                writer.await_revision(45, time(45));
            }
            if revision == 30 {
                assert_eq!(open(&repository).await.1.spans()[0].until, time(21));
            }
        }
        writer.add(cluster.events(46), true, time(46)).unwrap();
        writer.save().await.unwrap();
        let (backup, _) = open(&repository).await;
        for (at, revision, pause) in [
            (21, 21, None),
            (30, 21, Some((time(21), time(40)))),
            (40, 40, None),
            (43, 40, Some((time(40), time(45)))),
            (45, 45, None),
            (46, 46, None),
        ] {
            let found = backup.revision_at(time(at)).await.unwrap();
            assert_eq!((found.revision, found.pause), (revision, pause), "{at}");
        }
    });
}

#[test]
fn missing_change_file_fails_verification_of_latest_revision() {
    let (directory, repository) = directory();
    let cluster = Cluster::new(80);
    run(async {
        write_base(&repository, &cluster, 20, 10).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        for revision in 21..=23 {
            writer.add(cluster.events(revision), true, time(revision)).unwrap();
            writer.save().await.unwrap();
        }
        std::fs::remove_file(&objects(directory.path(), "changes")[1]).unwrap();
        let (backup, _) = open(&repository).await;
        let last = verify(&backup, None, None).await;
        let Err(VerifyError::Backup(Error::MissingRevisions { first: 22, last: 22 })) = last else {
            panic!("{last:?}");
        };
        assert_eq!(verify(&backup, Some(21), None).await.unwrap().hash.revision, 21);
    });
}

#[test]
fn verify_picks_newest_timeline_regardless_of_cluster_id() {
    let (_directory, repository) = directory();
    let restored = TimelineName { cluster: NAME.cluster - 1, serial: 1 };
    run(async {
        write_timeline(&repository, NAME, 20, 30).await;
        write_timeline(&repository, restored, 40, 50).await;
        let (backup, _) = open(&repository).await;
        assert_eq!(verify(&backup, None, None).await.unwrap().timeline, restored);
        assert_eq!(backup.revision_at(time(30)).await.unwrap().timeline, NAME);
        let in_gap = backup.revision_at(time(35)).await;
        assert!(matches!(in_gap, Err(Error::AfterEnd { end }) if end == time(30)));
    });
}

#[test]
fn overlapping_timelines_require_explicit_selection() {
    let (_directory, repository) = directory();
    let other = TimelineName { cluster: NAME.cluster + 1, serial: 1 };
    run(async {
        write_timeline(&repository, NAME, 20, 60).await;
        write_timeline(&repository, other, 30, 40).await;
        let (backup, _) = open(&repository).await;
        assert!(matches!(backup.newest(|_| true), Err(Error::TwoTimelines(..))));
        assert!(matches!(backup.revision_at(time(35)).await, Err(Error::TwoTimelines(..))));
        assert_eq!(backup.revision_at(time(50)).await.unwrap().timeline, NAME);
        let chosen = backup.select_timeline(&other.to_string()).unwrap();
        assert_eq!(chosen.revision_at(time(35)).await.unwrap().timeline, other);
    });
}

#[test]
fn prune_keeps_old_timeline_until_next_has_a_base() {
    let (_directory, repository) = directory();
    let next = TimelineName { serial: 2, ..NAME };
    let keep = Retention { hours: 1, days: 1 };
    let now = time(1_000_000);
    run(async {
        write_timeline(&repository, NAME, 20, 30).await;
        let mut writer = Writer::new(repository.clone(), next, Revision::start_of(2), now - 1);
        writer.advance_time(now);
        writer.save().await.unwrap();
        assert_eq!(
            prune_at(&open(&repository).await.0, keep, false, now).await.unwrap().objects.len(),
            0
        );
        write_timeline(&repository, next, 40, 50).await;
        let keep_all = Retention { hours: u32::MAX, days: u32::MAX };
        assert_eq!(
            prune_at(&open(&repository).await.0, keep_all, false, now).await.unwrap().objects.len(),
            0
        );
        assert_eq!(prune_at(&open(&repository).await.0, keep, false, now).await.unwrap().bases, 1);
    });
}

#[test]
fn memory_of_small_deletions_counts_toward_the_change_file_limit() {
    let (_directory, repository) = directory();
    let mut writer = Writer::new(repository, NAME, Revision::start_of(2), 0);
    let kv = KeyValue { key: "k".into(), mod_revision: 2, ..KeyValue::default() };
    let event = Event { r#type: EventType::Delete.into(), kv: Some(kv), ..Event::default() };
    writer.add(vec![event; (8 << 20) / size_of::<Event>()], false, 1).unwrap();
    assert!(writer.is_full());
}
