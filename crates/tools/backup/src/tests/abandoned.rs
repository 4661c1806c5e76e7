//! Tests how readers and pruning treat a timeline whose data the cluster lost.

use super::cluster::Cluster;
use super::moments::write_timeline;
use super::{NAME, directory, open, run, time};
use crate::notes::Note;
use crate::prune::prune_at;
use crate::{BaseWriter, CheckDepth, Error, Repository, Retention, TimelineName, health};

const NEXT: TimelineName = TimelineName { serial: 2, ..NAME };

/// Stores a base of the second timeline, later than all of the first.
async fn write_later_base(repository: &Repository, revision: i64) {
    let mut base = BaseWriter::new(repository.clone(), NEXT).unwrap();
    base.write(&Cluster::new(revision).snapshot(revision, 1)).await.unwrap();
    base.finish(revision, time(100 + revision)).await.unwrap();
}

async fn prune_all(repository: &Repository) {
    let nothing = Retention { hours: 0, days: 0 };
    prune_at(&open(repository).await.0, nothing, false, time(1_000_000)).await.unwrap();
}

async fn is_refused(repository: &Repository) -> bool {
    match health(&open(repository).await.0, CheckDepth::Names).await {
        Err(Error::Abandoned { .. }) => true,
        checked => checked.map(|_| false).unwrap(),
    }
}

#[test]
fn abandoned_timeline_is_reported_and_kept_until_its_loss_is_accepted() {
    let (_directory, repository) = directory();
    run(async {
        write_timeline(&repository, NAME, 20, 30).await;
        Note::Abandoned.store(&repository, NAME).await.unwrap();
        write_later_base(&repository, 50).await;
        let before = open(&repository).await.0.timelines[0].clone();
        prune_all(&repository).await;
        let (backup, _) = open(&repository).await;
        assert_eq!(backup.timelines[0], before);
        assert!(is_refused(&repository).await);
        backup.check_abandoned(&before).unwrap();
        for name in [NAME, NEXT] {
            let selected = backup.clone().select_timeline(&name.to_string()).unwrap();
            assert_eq!(health(&selected, CheckDepth::Names).await.unwrap().timeline, name);
            assert_eq!(selected.highest_revision, 50);
        }
        assert!(matches!(backup.accept_loss(&NEXT.to_string()).await, Err(Error::NotAbandoned(_))));
        backup.accept_loss(&NAME.to_string()).await.unwrap();
        assert!(!is_refused(&repository).await);
        prune_all(&repository).await;
        assert_eq!(open(&repository).await.0.timelines.len(), 1);
    });
}

#[test]
fn timeline_of_an_earlier_release_is_judged_by_its_revisions() {
    for (revisions, is_lost) in
        [(vec![5], true), (vec![1, 40], true), (vec![30], false), (vec![40], false)]
    {
        let (_directory, repository) = directory();
        run(async {
            write_timeline(&repository, NAME, 20, 30).await;
            for &revision in &revisions {
                write_later_base(&repository, revision).await;
            }
            assert_eq!(is_refused(&repository).await, is_lost, "{revisions:?}");
            // Pruning removes the evidence, and the cluster overtakes the old revision.
            prune_all(&repository).await;
            write_later_base(&repository, 60).await;
            assert_eq!(is_refused(&repository).await, is_lost, "{revisions:?}");
        });
    }
}

#[test]
fn released_timeline_may_have_a_higher_revision_than_the_newest() {
    let (_directory, repository) = directory();
    run(async {
        write_timeline(&repository, NAME, 20, 30).await;
        Note::Released.store(&repository, NAME).await.unwrap();
        write_later_base(&repository, 5).await;
        assert!(!is_refused(&repository).await);
    });
}
