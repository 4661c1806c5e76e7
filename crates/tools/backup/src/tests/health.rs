//! Tests that a backup is not reported as healthy when a restore would return different data.

use etched_mvcc::Revision;

use super::cluster::{Cluster, FIRST};
use super::{NAME, directory, open, run, time, write_base, write_changes};
use crate::check::{CheckDepth, WriterPosition, check};
use crate::fingerprint::KeyHashes;
use crate::format::Fingerprint;
use crate::prune::prune_at;
use crate::{BaseWriter, Error, Retention, Writer};

#[test]
fn snapshot_behind_cluster_revision_is_rejected_as_base() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(200);
    run(async {
        for (last, floor) in [(1, 1), (2, 1), (90, 90), (150, 30), (199, 1)] {
            let mut base = BaseWriter::new(repository.clone(), NAME).unwrap();
            for part in cluster.snapshot(last, floor).chunks(7000) {
                base.write(part).await.unwrap();
            }
            let stored_base = base.finish(200, time(200)).await;
            assert!(
                matches!(stored_base, Err(Error::OldSnapshot { snapshot_revision, .. }) if snapshot_revision == last),
                "{stored_base:?}"
            );
        }
        assert!(open(&repository).await.1.bases.is_empty());
    });
}

#[test]
fn incremental_key_fingerprint_matches_only_the_same_keys() {
    let cluster = Cluster::new(120);
    let read = |keys: &[crate::KeyValue], revision| {
        let mut sample = KeyHashes::default();
        keys.iter().for_each(|kv| sample.put(kv));
        sample.mark_complete(revision);
        sample
    };
    let mut incremental = read(&[], 1);
    for revision in FIRST..=120 {
        let events = cluster.events(revision);
        incremental.apply_events(&events[..1], false);
        assert!(
            read(&cluster.keys(revision - 1), 0).matches(&incremental.fingerprint()),
            "within {revision}"
        );
        incremental.apply_events(&events[1..], true);
        let mut keys = cluster.keys(revision);
        let fingerprint = incremental.fingerprint();
        assert_eq!(fingerprint.revision, revision);
        assert!(read(&keys, revision).matches(&fingerprint), "at {revision}");
        let partial = Fingerprint { is_whole: false, ..read(&keys[..1], revision).fingerprint() };
        assert!(
            read(&keys, revision).matches(&partial)
                && !read(&keys[1..], revision).matches(&partial)
        );
        keys.last_mut().unwrap().value = "another one".into();
        assert!(!read(&keys, revision).matches(&fingerprint), "at {revision}");
    }
}

#[test]
fn lookup_by_time_reports_ambiguity_after_a_clock_jump() {
    let cluster = Cluster::new(80);
    // Step the clock so that revisions 41 to 43 have the timestamps of revisions 61 to 63, or of revisions 21 to 23.
    for (step, requested_time) in [(20, 62), (-20, 22)] {
        let (_directory, repository) = directory();
        run(async {
            write_base(&repository, &cluster, 10, 1).await.unwrap();
            let mut writer =
                Writer::new(repository.clone(), NAME, Revision::start_of(11), time(10));
            for revision in 11..=80 {
                let clock_offset = if (41..=43).contains(&revision) { step } else { 0 };
                if [41, 44].contains(&revision) {
                    writer.set_clock(time(revision + clock_offset - 1));
                }
                writer.add(cluster.events(revision), true, time(revision + clock_offset)).unwrap();
                writer.save().await.unwrap();
            }
            let (backup, timeline) = open(&repository).await;
            assert_eq!(timeline.time_range(), Some((time(10), time(80))));
            let found = backup.revision_at(time(requested_time) + 1).await.unwrap();
            assert_eq!((found.revision, found.clock_overlap.is_some()), (requested_time, true));
            for unambiguous_time in [15, 70] {
                let found = backup.revision_at(time(unambiguous_time)).await.unwrap();
                assert_eq!((found.revision, found.clock_overlap), (unambiguous_time, None));
            }
        });
    }
}

#[test]
fn last_revision_before_gap_is_kept_for_daily_retention() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(80);
    run(async {
        write_base(&repository, &cluster, 20, 10).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        write_changes(&mut writer, &cluster, 40, 6).await.unwrap();
        write_base(&repository, &cluster, 70, 60).await.unwrap();
        for (days, is_kept) in [(2, true), (2, true), (1, false)] {
            let keep = Retention { hours: 0, days };
            prune_at(&open(&repository).await.0, keep, false, time(100_000)).await.unwrap();
            assert_eq!(open(&repository).await.1.newest_base(40).is_ok(), is_kept, "{days} days");
        }
    });
}

#[test]
fn check_of_a_running_backup_holds_only_the_pieces_after_its_base() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(200);
    run(async {
        write_base(&repository, &cluster, 20, 1).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        write_changes(&mut writer, &cluster, 200, 3).await.unwrap();
        write_base(&repository, &cluster, 150, 1).await.unwrap();
        let written = Some(WriterPosition { base: 150, end: writer.start(), note: None });
        let checked = |written| check(&repository, NAME, CheckDepth::Contents, written);

        let (whole, expected) = checked(None).await.unwrap();
        let (recent, health) = checked(written).await.unwrap();
        assert_eq!(health, expected);
        assert_eq!(recent.pieces, whole.chain(Revision::start_of(151)));
        assert!(2 * recent.pieces.len() < whole.pieces.len());

        repository.delete(&format!("{NAME}/changes/{}", recent.pieces[0])).await.unwrap();
        assert!(matches!(checked(written).await, Err(Error::MissingRevisions { first: 151, .. })));
    });
}
