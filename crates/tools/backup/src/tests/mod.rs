//! Tests that back up a small cluster into real directories.

mod abandoned;
mod auth;
mod cluster;
mod encryption;
mod fault;
mod fuzz;
mod health;
mod listings;
mod losses;
mod moments;
mod restore;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etched_mvcc::Revision;
use object_store::local::LocalFileSystem;
use tempfile::TempDir;

use cluster::{Cluster, FIRST};
use fault::Killed;

use crate::merge::merge;
use crate::{
    Backup, BaseWriter, Error, KeyRange, Millis, PointInTime, Repository, State, Timeline,
    TimelineName, View, Writer,
};

const NAME: TimelineName = TimelineName { cluster: 0xabc, serial: 1 };

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

fn directory() -> (TempDir, Repository) {
    let directory = tempfile::tempdir().unwrap();
    let repository = Repository::open(directory.path().to_str().unwrap(), true).unwrap();
    (directory, repository)
}

/// The time of a revision in these tests.
fn time(revision: i64) -> Millis {
    1_800_000_000_000 + revision * 1000
}

async fn write_base(
    repository: &Repository,
    cluster: &Cluster,
    revision: i64,
    floor: i64,
) -> Result<(), Error> {
    let mut base = BaseWriter::new(repository.clone(), NAME).unwrap();
    // The snapshot also contains some later revisions, as it would on a busy cluster.
    for part in cluster.snapshot(revision + 3, floor).chunks(7000) {
        base.write(part).await?;
    }
    base.finish(revision, time(revision)).await.map(drop)
}

/// Writes the changes up to `last`, with several revisions per piece. Each watch response has `response` events, so
/// that some pieces end in the middle of a revision.
async fn write_changes(
    writer: &mut Writer,
    cluster: &Cluster,
    last: i64,
    response: usize,
) -> Result<(), Error> {
    let first = writer.begin_watch(time(writer.end().main - 1)).await?;
    let events = (first..=last).flat_map(|revision| cluster.events(revision)).collect::<Vec<_>>();
    let responses = events.chunks(response);
    let count = responses.len();
    for (number, events) in responses.enumerate() {
        let now = time(events.last().unwrap().kv.as_ref().unwrap().mod_revision);
        writer.add(events.to_vec(), number + 1 == count, now)?;
        if number % 5 == 4 {
            writer.save().await?;
        }
    }
    writer.save().await.map(drop)
}

async fn open(repository: &Repository) -> (Backup, Timeline) {
    let backup = Backup::open(repository.clone()).await.unwrap();
    let timeline = backup.timelines.last().unwrap().clone();
    (backup, timeline)
}

async fn view(repository: &Repository, revision: i64, keys: KeyRange) -> Result<View, Error> {
    let (backup, timeline) = open(repository).await;
    View::at(&backup, &timeline, revision, keys, &std::env::temp_dir()).await
}

async fn assert_same_keys(repository: &Repository, cluster: &Cluster, revision: i64) {
    let view = view(repository, revision, KeyRange::all()).await.unwrap();
    // A view can read every revision from the compact revision of its base onwards.
    for revision in [revision, view.base().floor.max(revision - 5)] {
        let keys: Result<Vec<_>, Error> = view.rows_at(revision).collect();
        assert_eq!(keys.unwrap(), cluster.keys(revision), "revision {revision}");
    }
}

fn spans(timeline: &Timeline) -> Vec<(i64, i64)> {
    timeline.spans().iter().map(|span| (span.first, span.last)).collect()
}

#[test]
fn every_revision_since_first_base_is_restorable() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(200);
    run(async {
        write_base(&repository, &cluster, 60, 30).await.unwrap();
        // Use two writers with different piece boundaries, and a third that starts at a later base.
        for (start, response) in [(61, 3), (61, 4), (121, 7)] {
            let start = Revision::start_of(start);
            let mut writer = Writer::new(repository.clone(), NAME, start, time(start.main - 1));
            write_changes(&mut writer, &cluster, 200, response).await.unwrap();
        }
        write_base(&repository, &cluster, 120, 100).await.unwrap();
        assert_eq!(spans(&open(&repository).await.1), [(30, 200)]);
        for revision in (30..=200).step_by(3).chain([59, 60, 61, 62, 63, 64, 119, 120, 121, 200]) {
            assert_same_keys(&repository, &cluster, revision).await;
        }
        for out_of_range in [29, 201] {
            let refused = view(&repository, out_of_range, KeyRange::all()).await;
            assert!(matches!(refused, Err(Error::NoRevision(_))), "revision {out_of_range}");
        }
    });
}

#[test]
fn key_history_includes_compacted_changes() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(150);
    run(async {
        write_base(&repository, &cluster, 50, 1).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(51), time(50));
        write_changes(&mut writer, &cluster, 140, 6).await.unwrap();
        write_base(&repository, &cluster, 130, 129).await.unwrap();
        let (backup, timeline) = open(&repository).await;
        let key = b"/registry/pods/07";
        let scratch = std::env::temp_dir();
        let keys = KeyRange::single(key);
        let view =
            View::with_oldest_history(&backup, &timeline, 140, keys, &scratch).await.unwrap();
        let mut found = Vec::new();
        view.history(&mut |change| {
            let kv = change.event.kv.unwrap();
            found.push((kv.mod_revision, kv.value));
            Ok(())
        })
        .unwrap();
        let events = (FIRST..=140).flat_map(|revision| cluster.events(revision));
        let changes = events.filter_map(|event| event.kv).filter(|kv| kv.key == key[..]);
        let expected: Vec<_> = changes.map(|kv| (kv.mod_revision, kv.value)).collect();
        assert!(expected.len() > 5);
        assert_eq!(found, expected);
    });
}

/// Writes until the store fails. Returns the position after the last change that is known to be stored.
async fn write_until_killed(
    repository: &Repository,
    cluster: &Cluster,
) -> (Option<Revision>, bool) {
    if write_base(repository, cluster, 20, 10).await.is_err() {
        return (None, false);
    }
    let mut stored = Revision::start_of(21);
    let mut writer = Writer::new(repository.clone(), NAME, stored, time(20));
    for revision in 21..=60 {
        writer.add(cluster.events(revision), true, time(revision)).unwrap();
        if revision % 10 == 0 {
            if writer.save().await.is_err() {
                return (Some(stored), false);
            }
            stored = writer.end();
        }
        if revision == 40 && write_base(repository, cluster, 40, 35).await.is_err() {
            return (Some(stored), false);
        }
    }
    (Some(stored), true)
}

#[test]
fn killed_writer_loses_no_stored_data_and_next_writer_resumes() {
    let cluster = Cluster::new(80);
    let mut steps = 0;
    for remaining_writes in 1.. {
        let mut complete = true;
        for stores_last in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let store = LocalFileSystem::new_with_prefix(directory.path()).unwrap();
            let killed =
                Killed { directory: store, remaining_writes: remaining_writes.into(), stores_last };
            let clean = Repository::open(directory.path().to_str().unwrap(), true).unwrap();
            run(async {
                let (stored, completed) =
                    write_until_killed(&Repository::new("killed", Arc::new(killed)), &cluster)
                        .await;
                complete = completed;
                let Ok(backup) = Backup::open(clean.clone()).await else {
                    return assert!(stored.is_none());
                };
                let timeline = &backup.timelines[0];
                let Some(end) = timeline.end() else { return assert!(stored.is_none()) };
                assert!(Some(end) >= stored, "{end:?} {stored:?}");
                assert_same_keys(&clean, &cluster, end.main - 1).await;
                let mut next = Writer::new(clean.clone(), NAME, end, time(end.main));
                write_changes(&mut next, &cluster, 80, 9).await.unwrap();
                assert_eq!(spans(&open(&clean).await.1), [(10, 80)]);
                assert_same_keys(&clean, &cluster, 80).await;
            });
        }
        steps = remaining_writes;
        if complete {
            break;
        }
    }
    assert!(steps > 8, "there are {steps} steps");
}

fn objects(directory: &Path, kind: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory.join(NAME.to_string()).join(kind)).unwrap();
    let mut objects: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    objects.sort();
    objects
}

#[test]
fn corrupt_or_missing_change_file_is_detected() {
    let (directory, repository) = directory();
    let cluster = Cluster::new(80);
    run(async {
        write_base(&repository, &cluster, 20, 10).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        write_changes(&mut writer, &cluster, 80, 6).await.unwrap();
        let pieces = objects(directory.path(), "changes");
        let intact = std::fs::read(&pieces[1]).unwrap();
        let mut damaged = intact.clone();
        damaged[intact.len() / 2] ^= 1;
        // Try a corrupt piece, a truncated piece, and a valid piece stored under another piece's name.
        for wrong in
            [damaged, intact[..intact.len() - 1].to_vec(), std::fs::read(&pieces[0]).unwrap()]
        {
            std::fs::write(&pieces[1], wrong).unwrap();
            let Err(Error::Damaged { name, .. }) = view(&repository, 80, KeyRange::all()).await
            else {
                panic!("the damage was not found");
            };
            assert!(pieces[1].ends_with(&name), "{name}");
        }
        std::fs::remove_file(&pieces[1]).unwrap();
        let (_, timeline) = open(&repository).await;
        let last = timeline.pieces[0].end.main - 1;
        assert_eq!(spans(&timeline), [(10, last)]);
        assert_same_keys(&repository, &cluster, last).await;
        let part = std::fs::read_dir(objects(directory.path(), "snapshots")[0].as_path()).unwrap();
        std::fs::remove_file(part.last().unwrap().unwrap().path()).unwrap();
        assert!(matches!(view(&repository, 15, KeyRange::all()).await, Err(Error::Missing { .. })));
    });
}

#[test]
fn truncated_snapshot_is_rejected_as_base() {
    let (_directory, repository) = directory();
    let snapshot = Cluster::new(40).snapshot(40, 1);
    run(async {
        let mut base = BaseWriter::new(repository.clone(), NAME).unwrap();
        base.write(&snapshot[..snapshot.len() - 4096]).await.unwrap();
        assert!(matches!(base.finish(40, time(40)).await, Err(Error::Snapshot)));
    });
}

#[test]
fn merging_change_files_survives_kills_and_concurrent_readers() {
    let cluster = Cluster::new(80);
    let mut has_merged = false;
    for remaining_writes in 1.. {
        let (directory, repository) = directory();
        let store = LocalFileSystem::new_with_prefix(directory.path()).unwrap();
        let killed = Repository::new(
            "killed",
            Arc::new(Killed {
                directory: store,
                remaining_writes: remaining_writes.into(),
                stores_last: remaining_writes % 2 == 0,
            }),
        );
        run(async {
            write_base(&repository, &cluster, 20, 10).await.unwrap();
            let mut writer =
                Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
            write_changes(&mut writer, &cluster, 60, 2).await.unwrap();
            // Insert a pause, which merging must preserve.
            writer.begin_watch(time(65)).await.unwrap();
            write_changes(&mut writer, &cluster, 80, 2).await.unwrap();
            let (backup, before) = open(&repository).await;
            let mut reader = backup.changes(&before, 21..=80, KeyRange::all()).unwrap();
            let mut found = reader.next().await.unwrap().unwrap().changes;
            has_merged = merge(&killed, NAME, &before.pieces).await.is_ok();
            while let Some(part) = reader.next().await.unwrap() {
                found.extend(part.changes);
            }
            let events: Vec<_> = found.into_iter().map(|change| change.event).collect();
            assert_eq!(
                events,
                (21..=80).flat_map(|revision| cluster.events(revision)).collect::<Vec<_>>()
            );
            let (_, after) = open(&repository).await;
            assert_eq!((spans(&after), after.pauses()), (spans(&before), before.pauses()));
            for revision in [21, 45, 60, 61, 80] {
                assert_same_keys(&repository, &cluster, revision).await;
            }
            assert!(!has_merged || after.pieces.len() < 5, "{:?}", after.pieces);
        });
        if has_merged {
            break;
        }
    }
}

#[test]
fn directory_without_backup_is_rejected() {
    let (directory, repository) = directory();
    run(async {
        assert!(matches!(Backup::open(repository.clone()).await, Err(Error::Empty(_))));
        std::fs::write(directory.path().join("notes.txt"), "a file").unwrap();
        assert!(matches!(Backup::open(repository).await, Err(Error::Foreign(_))));
    });
    let absent = directory.path().join("absent");
    assert!(matches!(Repository::open(absent.to_str().unwrap(), false), Err(Error::Empty(_))));
    assert!(!absent.exists());
}

#[test]
fn revision_at_returns_latest_revision_at_that_time() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(80);
    run(async {
        write_base(&repository, &cluster, 20, 10).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        for revision in 21..=40 {
            writer.add(cluster.events(revision), true, time(revision)).unwrap();
        }
        writer.advance_time(time(45));
        // No watch runs while five revisions are written. They then arrive in one batch.
        assert_eq!(writer.begin_watch(time(50)).await.unwrap(), 41);
        let missed = (41..=50).flat_map(|revision| cluster.events(revision)).collect();
        writer.add(missed, true, time(50) + 1).unwrap();
        writer.save().await.unwrap();
        let (backup, _) = open(&repository).await;
        let paused = Some((time(45), time(50)));
        for (at, revision, pause) in [
            (time(20), 20, None),
            (time(30) - 1, 29, None),
            (time(30), 30, None),
            (time(45), 40, None),
            (time(47), 40, paused),
            (time(50) + 1, 50, None),
        ] {
            let found = backup.revision_at(at).await.unwrap();
            assert_eq!(
                found,
                PointInTime { timeline: NAME, revision, pause, clock_overlap: None },
                "{at}"
            );
        }
        let begin = backup.revision_at(time(20) - 1).await;
        assert!(matches!(begin, Err(Error::BeforeBegin { begin }) if begin == time(20)));
        let end = backup.revision_at(time(51)).await;
        assert!(matches!(end, Err(Error::AfterEnd { end }) if end == time(50) + 1));
    });
}

#[test]
fn lease_ttls_and_cluster_state_are_found_by_revision() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(40);
    run(async {
        write_base(&repository, &cluster, 20, 10).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        for revision in 21..=23 {
            writer.add(cluster.events(revision), true, time(revision)).unwrap();
        }
        assert_eq!(writer.unknown_leases(), [1, 2, 3]);
        (1..=3).for_each(|id| writer.add_lease(id, 600 + id));
        assert!(writer.unknown_leases().is_empty());
        writer.save().await.unwrap();
        // The lease has expired by the time of the next TTL lookup.
        writer.add(cluster.events(24), true, time(24)).unwrap();
        writer.add_lease(3, 0);
        writer.save().await.unwrap();
        for (revision, raft_term) in [(20, 2), (23, 3)] {
            let state = State { revision, time: time(revision), raft_term, ..State::default() };
            writer.save_state(&state).await.unwrap();
        }
        let (backup, timeline) = open(&repository).await;
        for (revision, term) in [(19, None), (22, Some(2)), (24, Some(3))] {
            let state = backup.state(&timeline, revision).await.unwrap();
            assert_eq!(state.map(|state| state.raft_term), term);
        }
        let view = view(&repository, 24, KeyRange::all()).await.unwrap();
        assert_eq!((view.ttl(3).unwrap(), view.ttl(9).unwrap()), (Some(603), None));
    });
}

#[test]
fn watch_restart_mid_revision_neither_duplicates_nor_drops_events() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(40);
    let large_revision = (21..=30).find(|&revision| cluster.events(revision).len() > 2).unwrap();
    run(async {
        write_base(&repository, &cluster, large_revision - 1, 10).await.unwrap();
        let start = Revision::start_of(large_revision);
        let mut writer = Writer::new(repository.clone(), NAME, start, time(large_revision - 1));
        let mut fragment = cluster.events(large_revision);
        fragment.truncate(2);
        writer.add(fragment, false, time(large_revision)).unwrap();
        assert_eq!(writer.begin_watch(time(large_revision)).await.unwrap(), large_revision);
        writer.add(cluster.events(large_revision), true, time(large_revision)).unwrap();
        let skipped =
            writer.add(cluster.events(large_revision + 2), true, time(large_revision + 2));
        assert!(
            matches!(skipped, Err(Error::Gap { expected, actual }) if (expected, actual) == (large_revision + 1, large_revision + 2))
        );
        writer.save().await.unwrap();
        let (backup, timeline) = open(&repository).await;
        let mut changes =
            backup.changes(&timeline, large_revision..=large_revision, KeyRange::all()).unwrap();
        let mut found = Vec::new();
        while let Some(part) = changes.next().await.unwrap() {
            found.extend(part.changes.into_iter().map(|change| change.event));
        }
        assert_eq!(found, cluster.events(large_revision));
    });
}
