//! Tests that lost objects are detected, and that pruned or never stored objects are not reported as lost.

use std::fs::{remove_dir_all, remove_file};

use etched_mvcc::Revision;

use super::cluster::Cluster;
use super::moments::write_timeline;
use super::{NAME, directory, objects, open, run, time, write_base, write_changes};
use crate::GapKind::{Lost, LostTimes, Pruned, Skipped, WithoutTimes};
use crate::merge::merge;
use crate::notes::Note;
use crate::prune::prune_at;
use crate::{
    CheckDepth, Error, GapKind, Repository, Retention, State, TimelineName, Writer, gaps, health,
    verify,
};

const NOTHING: Retention = Retention { hours: 0, days: 0 };

/// Writes a base at revision 20, one piece for each revision from 21 to 25, and a `Stored` note for these pieces.
async fn write_noted(repository: &Repository, cluster: &Cluster) -> Writer {
    write_base(repository, cluster, 20, 10).await.unwrap();
    let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
    for revision in 21..=25 {
        write_changes(&mut writer, cluster, revision, 1000).await.unwrap();
        note(repository, &writer).await;
    }
    writer
}

async fn note(repository: &Repository, writer: &Writer) {
    let (_, timeline) = open(repository).await;
    writer.note().unwrap().renew(repository, timeline.name, &timeline.notes).await.unwrap();
}

async fn detected_gaps(repository: &Repository) -> Vec<(i64, i64, GapKind)> {
    let (backup, timeline) = open(repository).await;
    let gaps = gaps(&backup, &timeline).await.unwrap();
    gaps.iter().map(|gap| (gap.first, gap.last, gap.kind)).collect()
}

async fn prune(repository: &Repository, keep: Retention) {
    prune_at(&open(repository).await.0, keep, false, time(100)).await.unwrap();
}

#[test]
fn loss_of_the_newest_change_files_is_reported() {
    let (directory, repository) = directory();
    let cluster = Cluster::new(50);
    run(async {
        write_noted(&repository, &cluster).await;
        assert_eq!(detected_gaps(&repository).await, []);
        for piece in &objects(directory.path(), "changes")[3..] {
            remove_file(piece).unwrap();
        }
        assert_eq!(detected_gaps(&repository).await, [(24, 25, Lost)]);
        let (backup, _) = open(&repository).await;
        let status = health(&backup, CheckDepth::Names).await;
        assert!(matches!(status, Err(Error::MissingRevisions { first: 24, last: 25 })));
        assert_eq!(verify(&backup, Some(23), None).await.unwrap().hash.revision, 23);
        Note::Skipped { first: 24, last: 40 }.store(&repository, NAME).await.unwrap();
        write_base(&repository, &cluster, 40, 30).await.unwrap();
        assert_eq!(detected_gaps(&repository).await, [(24, 25, Lost), (26, 29, Skipped)]);
        prune(&repository, NOTHING).await;
        assert_eq!(detected_gaps(&repository).await, [(10, 29, Pruned)]);
        assert_eq!(open(&repository).await.1.notes.iter().find(|note| note.is_stored()), None);
    });
}

#[test]
fn lost_timestamps_are_reported_until_pruned() {
    let (directory, repository) = directory();
    let cluster = Cluster::new(50);
    run(async {
        write_noted(&repository, &cluster).await;
        write_base(&repository, &cluster, 25, 10).await.unwrap();
        let pieces = objects(directory.path(), "changes");
        for at in [0, 3, 4] {
            remove_file(&pieces[at]).unwrap();
        }
        let lost = [(21, 21, LostTimes), (24, 25, LostTimes)];
        assert_eq!(detected_gaps(&repository).await, lost);
        remove_file(&objects(directory.path(), "bases")[0]).unwrap();
        assert_eq!(detected_gaps(&repository).await, lost, "without the first base");
        prune(&repository, NOTHING).await;
        assert_eq!(detected_gaps(&repository).await, []);
    });
}

#[test]
fn changes_left_unsaved_by_a_killed_writer_are_not_reported_as_lost() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(50);
    run(async {
        let mut killed = write_noted(&repository, &cluster).await;
        killed.add(cluster.events(26), true, time(26)).unwrap();
        note(&repository, &killed).await;
        write_base(&repository, &cluster, 30, 10).await.unwrap();
        let mut next = Writer::new(repository.clone(), NAME, Revision::start_of(31), time(30));
        assert_eq!(next.note(), None);
        write_changes(&mut next, &cluster, 40, 2).await.unwrap();
        note(&repository, &next).await;
        assert_eq!(detected_gaps(&repository).await, [(26, 30, WithoutTimes)]);
        let notes = open(&repository).await.1.notes;
        assert_eq!(
            notes.iter().filter(|note| note.is_stored()).count(),
            2,
            "each writer stores one note"
        );
    });
}

#[test]
fn concurrent_writer_causes_no_false_gaps() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(50);
    run(async {
        let mut writer = write_noted(&repository, &cluster).await;
        write_base(&repository, &cluster, 30, 10).await.unwrap();
        let (backup, mut listed) = open(&repository).await;
        merge(&repository, NAME, &listed.pieces).await.unwrap();
        // Simulate a listing that missed both this piece and the merged one.
        listed.pieces.remove(1);
        write_changes(&mut writer, &cluster, 40, 2).await.unwrap();
        note(&repository, &writer).await;
        assert_eq!(gaps(&backup, &listed).await.unwrap(), []);
        prune(&repository, NOTHING).await;
        assert_eq!(gaps(&backup, &listed).await.unwrap(), []);
        assert_eq!(detected_gaps(&repository).await, []);
    });
}

#[test]
fn verify_reports_that_the_cluster_was_ahead_of_the_backup() {
    let (_directory, repository) = directory();
    run(async {
        write_timeline(&repository, NAME, 20, 30).await;
        let writer = Writer::new(repository.clone(), NAME, Revision::start_of(31), time(30));
        writer
            .save_state(&State { revision: 33, time: time(33), ..State::default() })
            .await
            .unwrap();
        let verified = verify(&open(&repository).await.0, None, None).await.unwrap();
        assert_eq!((verified.until, verified.later_revision), (Some(time(30)), Some(33)));
        assert_eq!(detected_gaps(&repository).await, []);
    });
}

async fn write_two_timelines(repository: &Repository, next: TimelineName) {
    write_timeline(repository, NAME, 20, 30).await;
    open(repository).await.0.record_timeline_start(next, time(40)).await.unwrap();
    write_timeline(repository, next, 40, 50).await;
    assert!(open(repository).await.0.lost.is_empty());
}

#[test]
fn missing_oldest_timeline_is_reported_until_pruned() {
    let same_cluster = TimelineName { serial: 2, ..NAME };
    let other = TimelineName { cluster: 1, ..NAME };
    for (next, part) in [(same_cluster, ""), (same_cluster, "bases"), (other, "")] {
        let (directory, repository) = directory();
        run(async {
            write_two_timelines(&repository, next).await;
            remove_dir_all(directory.path().join(NAME.to_string()).join(part)).unwrap();
            prune(&repository, Retention { hours: 0, days: 1 }).await;
            let (backup, _) = open(&repository).await;
            assert_eq!(backup.lost, [(NAME, time(30))].into());
            assert!(backup.select_timeline(&next.to_string()).unwrap().lost.is_empty());
            prune(&repository, NOTHING).await;
            assert!(open(&repository).await.0.lost.is_empty());
        });
    }
}

#[test]
fn interrupted_prune_never_reports_timeline_as_lost() {
    let (_directory, repository) = directory();
    run(async {
        write_two_timelines(&repository, TimelineName { serial: 2, ..NAME }).await;
        let planned = prune_at(&open(&repository).await.0, NOTHING, true, time(100)).await.unwrap();
        assert_eq!(open(&repository).await.0.notes_about(NAME).len(), 1);
        for name in planned.objects {
            repository.delete(&name).await.unwrap();
            assert!(open(&repository).await.0.lost.is_empty(), "after {name}");
        }
        assert_eq!(open(&repository).await.0.timelines.len(), 1);
    });
}

#[test]
fn lost_snapshot_is_reported_even_among_skipped_or_pruned_revisions() {
    for (note, kind) in
        [(Note::Skipped { first: 11, last: 40 }, Skipped), (Note::Pruned(40), Pruned)]
    {
        let (directory, repository) = directory();
        let cluster = Cluster::new(50);
        run(async {
            for revision in [10, 25, 40] {
                write_base(&repository, &cluster, revision, revision - 1).await.unwrap();
            }
            note.store(&repository, NAME).await.unwrap();
            assert_eq!(detected_gaps(&repository).await, [(11, 23, kind), (26, 38, kind)]);
            remove_file(&objects(directory.path(), "bases")[1]).unwrap();
            prune(&repository, Retention { hours: 1, days: 0 }).await;
            assert_eq!(
                detected_gaps(&repository).await,
                [(11, 23, kind), (24, 25, Lost), (26, 38, kind)]
            );
            prune(&repository, NOTHING).await;
            assert_eq!(detected_gaps(&repository).await, [(9, 38, Pruned)]);
        });
    }
}
