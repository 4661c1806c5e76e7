//! What a commit, a read, a reopen and a defragmentation do, on real files and in memory.

mod blocks;
mod common;
mod conversion;
mod space;

use std::{
    collections::BTreeSet,
    ops::ControlFlow,
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
};

use bytes::Bytes;
use common::old_format::{edit, set_format_version};
use common::{MemMedium, Step, Workload, page_bytes, scan, scanned};
use etched_fuzz::Rng;
use etched_mvcc::{RawRecord, Record, Records, Revision, SavedIndex, VisitPart};
use etched_storage::{
    Applied, Commit, Durability, Error, FORMAT_VERSION, FillLimits, Margin, Options, Storage,
    Table, record_bytes,
};
use redb::TableDefinition;

fn open(path: &Path) -> (Storage, etched_storage::OpenedState) {
    Storage::open(path, Options::default()).expect("the directory exists")
}

fn record(text: &'static str) -> Record {
    Record { tombstone: false, bytes: Bytes::from_static(text.as_bytes()) }
}

fn at(index: u64) -> Commit {
    Commit { applied: Applied { index, term: 1 }, ..Commit::default() }
}

#[test]
fn new_file_is_empty_and_reported_as_created() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let (storage, opened_state) = open(&path);
    assert!(opened_state.created);
    assert_eq!(
        (opened_state.applied, opened_state.conf_state, opened_state.format),
        (Applied::default(), None, FORMAT_VERSION)
    );
    assert_eq!(opened_state.counts, Default::default());
    assert_eq!(storage.rows(Table::Lease).unwrap(), []);
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    drop(storage);
    assert!(!open(&path).1.created);
}

#[test]
fn missing_file_is_an_error_without_create_option() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { create: false, ..Options::default() };
    let error = Storage::open(&directory.path().join("db"), options).unwrap_err();
    assert!(matches!(error, Error::Missing { .. }), "{error}");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[test]
fn committed_data_survives_reopen() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let mut workload = Workload::new(21);
    for _ in 0..3 {
        let (storage, opened_state) = open(&path);
        assert_eq!(opened_state.applied, workload.model.applied);
        assert_eq!(opened_state.conf_state, workload.model.conf_state);
        assert_eq!(opened_state.counts.records, workload.model.records.len() as u64);
        workload.model.expect(&storage);
        workload.fill(&storage, 3, 40);
        workload.model.expect(&storage);
    }
}

#[test]
fn scan_returns_exact_range_and_stops_on_break() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(8);
    workload.fill(&storage, 2, 50);
    let from = Revision { main: 10, sub: 1 };
    let until = Revision { main: 60, sub: 1 };
    let expected = workload.model.records.range(from..until);
    let expected: Vec<_> = expected.map(|(at, record)| (*at, record.clone())).collect();
    assert_eq!(scan(&storage, from, until).unwrap(), expected);
    assert_eq!(scan(&storage, until, from).unwrap(), []);
    let mut seen = 0;
    let stop = &mut |_, _: RawRecord<'_>| {
        seen += 1;
        if seen == 3 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    Records::scan(&storage, from, until, stop).unwrap();
    assert_eq!(seen, 3);
    let nothing = Records::get(&storage, Revision { main: i64::MAX, sub: 0 });
    assert_eq!(nothing.unwrap(), None);
}

#[test]
fn parallel_scan_visits_every_record_once() {
    fn check<const THREADS: usize>(storage: &Storage, commit: &Commit) {
        let parts = scanned::<THREADS>(&storage.view()).unwrap();
        let mut found: Vec<_> = parts.into_iter().flatten().map(|(at, _)| at).collect();
        found.sort_unstable();
        assert!(found.iter().copied().eq(commit.records.iter().map(|(at, _)| *at)));
    }
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut commit = at(1);
    check::<2>(&storage, &commit);
    // Leave a gap as compaction does, and use more revisions than a thread claims at once.
    let mains = (2..12_000).chain(900_000..910_000);
    commit.records.extend(mains.map(|main| (Revision::start_of(main), record("x"))));
    let many = (0..5000).map(|sub| (Revision { main: 910_000, sub }, record("x")));
    commit.records.extend(many);
    storage.commit(&commit, Durability::Checkpoint).unwrap();
    check::<1>(&storage, &commit);
    check::<2>(&storage, &commit);
    check::<5>(&storage, &commit);
}

#[test]
fn parallel_scan_stops_when_one_thread_breaks() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut commit = at(1);
    commit.records.extend((2..100_000).map(|main| (Revision::start_of(main), record("x"))));
    storage.commit(&commit, Durability::Checkpoint).unwrap();
    let seen = AtomicUsize::new(0);
    let mut visits = [(); 2].map(|()| {
        |_: Revision, _: RawRecord<'_>| match seen.fetch_add(1, Ordering::Relaxed) {
            0 => ControlFlow::Break(()),
            _ => ControlFlow::Continue(()),
        }
    });
    let parts = &mut visits.each_mut().map(|visit| visit as &mut VisitPart<'_>);
    storage.view().scan_all(parts).unwrap();
    assert!(seen.into_inner() < commit.records.len());
}

#[test]
fn view_is_isolated_from_later_commits() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(4);
    workload.fill(&storage, 2, 30);
    let view = storage.view();
    let before = workload.model.clone();
    for _ in 0..5 {
        workload.fill(&storage, 2, 30);
    }
    for (revision, record) in &before.records {
        assert_eq!(view.get(*revision).unwrap().as_ref(), Some(record));
    }
    assert_eq!(view.applied(), before.applied);
    workload.model.expect(&storage);
}

#[test]
fn concurrent_readers_see_whole_commits() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let storage = Arc::new(storage);
    let done = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..3)
        .map(|_| {
            let storage = Arc::clone(&storage);
            let done = Arc::clone(&done);
            thread::spawn(move || {
                while !done.load(Ordering::Acquire) {
                    let view = storage.view();
                    // Each commit adds one record of two parts and one row.
                    let index = view.applied().index;
                    assert_eq!(view.counts().records, index * 2);
                    assert_eq!(view.rows(Table::Cluster).unwrap().len() as u64, index.min(1));
                    if index > 0 {
                        let newest = Revision { main: index as i64, sub: 1 };
                        assert!(view.get(newest).unwrap().is_some());
                    }
                }
            })
        })
        .collect();
    for index in 1..=200 {
        let mut commit = at(index);
        let main = index as i64;
        commit.records = vec![
            (Revision { main, sub: 0 }, record("a")),
            (Revision { main, sub: 1 }, record("b")),
        ];
        commit.rows = vec![(Table::Cluster, "v".into(), Some("3.7.0".into()))];
        let durable = index % 20 == 0;
        storage
            .commit(&commit, if durable { Durability::Checkpoint } else { Durability::Buffered })
            .unwrap();
    }
    done.store(true, Ordering::Release);
    readers.into_iter().for_each(|reader| reader.join().unwrap());
}

#[test]
fn out_of_order_commit_is_rejected_without_changes() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(2);
    workload.fill(&storage, 2, 10);
    let last = *workload.model.records.keys().last().unwrap();
    let applied = workload.model.applied;
    let older_index =
        Commit { applied: Applied { index: applied.index - 1, ..applied }, ..Commit::default() };
    let repeated = Commit { applied, records: vec![(last, record("x"))], ..Commit::default() };
    let next = Revision { main: last.main + 1, sub: 0 };
    let equal = Commit {
        applied,
        records: vec![(next, record("x")), (next, record("y"))],
        ..Commit::default()
    };
    for wrong in [older_index, repeated, equal] {
        let error = storage.commit(&wrong, Durability::Buffered).unwrap_err();
        assert!(matches!(error, Error::OutOfOrder { .. }), "{error}");
    }
    workload.model.expect(&storage);
    // This also holds after compaction has removed the highest record.
    storage.remove_records(&[last]).unwrap();
    let again = Commit { applied, records: vec![(last, record("x"))], ..Commit::default() };
    assert!(storage.commit(&again, Durability::Buffered).is_err());
}

#[test]
fn remove_records_deletes_present_and_skips_absent_records() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(6);
    workload.fill(&storage, 3, 60);
    let before = storage.sizes().unwrap().live_bytes;
    let mut revisions: Vec<_> = workload.model.records.keys().copied().step_by(2).collect();
    revisions.push(Revision::start_of(1 << 40));
    storage.remove_records(&revisions).unwrap();
    workload.model.records.retain(|revision, _| !revisions.contains(revision));
    workload.model.expect(&storage);
    assert!(storage.sizes().unwrap().live_bytes < before);
}

/// A store with these records, after a checkpoint.
fn store_with(records: &[(Revision, Record)]) -> (MemMedium, Storage) {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().expect("a store opens on an empty disk");
    let commit = Commit { records: records.to_vec(), ..at(1) };
    storage.commit(&commit, Durability::Checkpoint).expect("the disk has space");
    (medium, storage)
}

#[test]
fn cleaning_a_nearly_full_volume_leaves_no_more_pages_than_a_new_file_has() {
    let mut random = Rng::new(7);
    for length in [100, 1000, 1500] {
        let records = noise(std::iter::repeat_n(length, (2 << 20) / length));
        let (gone, kept): (Vec<_>, Vec<_>) =
            records.iter().cloned().partition(|_| random.chance(50));
        let (medium, storage) = store_with(&records);
        let removed = gone.iter().map(|(revision, _)| *revision).collect();
        storage.commit(&Commit { removed, ..at(2) }, Durability::Buffered).unwrap();
        medium.disk().total = 256 << 20;
        medium.disk().available = Some(90 << 20);
        blocks::clean_all(&storage);
        storage.commit(&at(2), Durability::Checkpoint).unwrap();
        let pages = page_bytes(&medium);
        let min = page_bytes(&store_with(&kept).0);
        assert!(pages <= min + min / 20, "{length}: {pages} for {min}");
    }
}

#[test]
fn removal_writes_only_its_marks() {
    for (length, step) in [(100, 30), (100, 100), (1000, 8), (1000, 12), (1500, 7), (3000, 4)] {
        let records = noise(std::iter::repeat_n(length, (2 << 20) / length));
        let (medium, storage) = store_with(&records);
        let removed: Vec<_> = records.iter().step_by(step).map(|(at, _)| *at).collect();
        // The marks, the state row and redb's system tables.
        let max = 16;
        medium.disk().steps.clear();
        storage.commit(&Commit { removed, ..at(2) }, Durability::Checkpoint).unwrap();
        let mut pages = BTreeSet::new();
        for step in &medium.disk().steps {
            if let Step::Write(_, offset, data) = step {
                pages.extend(offset / 4096..(offset + data.len() as u64).div_ceil(4096));
            }
        }
        let written = pages.len();
        assert!(written <= max, "one in {step} of {length} bytes: {written}, not {max}");
    }
}

#[test]
fn random_removals_leave_exactly_the_other_records() {
    let mut random = Rng::for_test("random_removals_leave_exactly_the_other_records");
    for _ in 0..30 {
        let usual = random.pick(&[30, 600, 1500]);
        let subs = random.pick(&[1, 3, 500]);
        let length = |_| match random.below(30) {
            0 => 4050 + random.below(30),
            1 => random.below(20_000),
            _ => random.below(usual),
        };
        let mut records = noise((0..400).map(length));
        for ((revision, _), number) in records.iter_mut().zip(0..) {
            *revision = Revision { main: 2 + number / subs, sub: number % subs };
        }
        let all: Vec<Revision> = records.iter().map(|(revision, _)| *revision).collect();
        let (medium, storage) = store_with(&records);
        // Later rounds also remove records that were already removed.
        for index in 2..6 {
            let percent = random.pick(&[2, 20, 50, 80]);
            let mut removed: Vec<_> =
                all.iter().copied().filter(|_| random.chance(percent)).collect();
            for _ in 0..random.pick(&[0, 0, 5]) {
                removed.insert(random.below(removed.len() + 1), random.pick(&all));
            }
            records.retain(|(revision, _)| !removed.contains(revision));
            storage.commit(&Commit { removed, ..at(index) }, Durability::Checkpoint).unwrap();
            assert!(
                scan(&storage, Revision::default(), Revision::start_of(1000)).unwrap() == records
            );
        }
        drop(storage);
        assert_eq!(medium.open().unwrap().1.counts.records, records.len() as u64);
    }
}

#[test]
fn second_open_is_rejected_until_first_is_dropped() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let first = open(&path).0;
    let error = Storage::open(&path, Options::default()).unwrap_err();
    assert!(matches!(error, Error::InUse { .. }), "{error}");
    drop(first);
    open(&path);
}

#[test]
fn open_keeps_locked_copy_and_removes_stale_copy() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let copy = directory.path().join("db.new");
    std::fs::write(&copy, "half").unwrap();
    let lock_holder = std::fs::File::open(&copy).unwrap();
    lock_holder.try_lock().unwrap();
    let error = Storage::open(&path, Options::default()).unwrap_err();
    assert!(matches!(error, Error::InUse { .. }), "{error}");
    drop(lock_holder);
    drop(open(&path));
    std::fs::write(&copy, "half").unwrap();
    open(&path);
    assert!(!copy.exists());
}

#[test]
fn invalid_path_gives_one_line_error_with_path() {
    let directory = tempfile::tempdir().unwrap();
    for path in [directory.path().join("none/db"), directory.path().to_owned()] {
        let line = Storage::open(&path, Options::default()).unwrap_err().to_string();
        assert!(line.contains(path.to_str().unwrap()) && !line.contains('\n'), "{line}");
    }
}

#[test]
fn newer_format_is_rejected_with_upgrade_hint() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    drop(open(&path));
    set_format_version(&path, FORMAT_VERSION + 1);
    let error = Storage::open(&path, Options::default()).unwrap_err();
    assert!(matches!(error, Error::TooNew { found: 5, known: 4, .. }), "{error}");
    assert!(error.to_string().contains("start a newer etched"));
}

#[test]
fn compressible_records_shrink_and_round_trip_on_all_read_paths() {
    let directory = tempfile::tempdir().unwrap();
    let (storage, _) = open(&directory.path().join("db"));
    let object = |main: i64| {
        let text = format!("{{\"name\":\"SETTING_{main}\",\"value\":\"v\"}},").repeat(150);
        (Revision { main, sub: 0 }, Record { tombstone: false, bytes: text.into() })
    };
    // Mix in short records, which are not compressed.
    let short = |main: i64| (Revision { main, sub: 0 }, record("short"));
    let records: Vec<_> =
        (2..400).map(|main| if main % 3 == 0 { short(main) } else { object(main) }).collect();
    let commit = Commit { records: records.clone(), ..at(1) };
    storage.commit(&commit, Durability::Checkpoint).unwrap();
    let bytes: usize = records.iter().map(|(_, record)| record.bytes.len()).sum();
    assert!(storage.sizes().unwrap().live_bytes < bytes as u64 / 4);
    let places: Vec<Revision> = records.iter().map(|(at, _)| *at).collect();
    for _ in 0..2 {
        let mut found = Vec::new();
        Records::get_many(&storage, &places, &mut found).unwrap();
        let wanted: Vec<_> = records.iter().map(|(_, record)| Some(record.clone())).collect();
        assert_eq!(found, wanted);
        let all = scan(&storage, Revision::default(), Revision { main: 1000, sub: 0 });
        assert_eq!(all.unwrap(), records);
        storage.defragment().unwrap();
    }
}

/// Records that do not compress, from revision 2 on.
fn noise(lengths: impl Iterator<Item = usize>) -> Vec<(Revision, Record)> {
    let mut random = Rng::new(3);
    let record = |(length, main)| {
        (Revision::start_of(main), Record { tombstone: false, bytes: random.bytes(length).into() })
    };
    lengths.zip(2..).map(record).collect()
}

#[test]
fn multi_page_records_have_little_space_overhead() {
    for length in [4150, 5000, 10_300, 33_000, 100_000, 262_200, 1 << 20] {
        let medium = MemMedium::default();
        let (storage, _) = medium.open().unwrap();
        let records = noise(std::iter::repeat_n(length, (2 << 20) / length));
        let bytes = records.len() * length;
        let revisions = records.iter().map(|(at, _)| *at);
        let revisions: Vec<Revision> = revisions.collect();
        storage.commit(&Commit { records, ..at(1) }, Durability::Checkpoint).unwrap();
        let pages = page_bytes(&medium) as usize;
        assert!((bytes..bytes + bytes / 4).contains(&pages), "{length}: {pages} for {bytes}");
        storage.remove_records(&revisions).unwrap();
        storage.commit(&at(2), Durability::Checkpoint).unwrap();
        assert!(page_bytes(&medium) < 20_000, "{length}: blocks are left");
        assert!(storage.sizes().unwrap().live_bytes < 100_000);
    }
}

#[test]
fn records_near_page_size_round_trip_on_all_read_paths() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let records = noise((4050..4080).chain(8120..8175).chain([10, 65_505, 65_506, 300_000]));
    storage.commit(&Commit { records: records.clone(), ..at(1) }, Durability::Checkpoint).unwrap();
    drop(storage);
    let (storage, _) = medium.open().unwrap();
    let revisions: Vec<Revision> = records.iter().map(|(at, _)| *at).collect();
    for _ in 0..2 {
        let mut found = Vec::new();
        Records::get_many(&storage, &revisions, &mut found).unwrap();
        for ((revision, record), found) in records.iter().zip(found) {
            assert!(
                found.as_ref() == Some(record) && storage.view().get(*revision).unwrap() == found
            );
        }
        assert!(scan(&storage, Revision::default(), Revision::start_of(1000)).unwrap() == records);
        storage.defragment().unwrap();
    }
}

#[test]
fn open_detects_externally_deleted_row() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let (storage, _) = open(&path);
    let mut commit = at(1);
    commit.rows.push((Table::Auth, "authEnabled".into(), Some("1".into())));
    storage.commit(&commit, Durability::Checkpoint).unwrap();
    drop(storage);
    let db = redb::Database::open(&path).unwrap();
    let write_txn = db.begin_write().unwrap();
    let auth: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("auth");
    write_txn.open_table(auth).unwrap().remove(b"authEnabled".as_slice()).unwrap();
    write_txn.commit().unwrap();
    drop(db);
    let error = Storage::open(&path, Options::default()).unwrap_err();
    assert!(matches!(error, Error::Damaged { .. }), "{error}");
    assert!(error.to_string().contains("row counts"), "{error}");
}

#[test]
fn defrag_shrinks_file_and_preserves_data_and_open_views() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    let (storage, _) = open(&path);
    let mut workload = Workload::new(31);
    workload.fill(&storage, 10, 300);
    let revisions: Vec<_> = workload.model.records.keys().copied().collect();
    let (gone, kept) = revisions.split_at(revisions.len() * 9 / 10);
    storage.remove_records(gone).unwrap();
    workload.model.records.retain(|revision, _| kept.contains(revision));
    let before = storage.sizes().unwrap();
    let view = storage.view();
    storage.defragment().unwrap();
    let after = storage.sizes().unwrap();
    assert!(after.file_bytes < before.file_bytes / 2, "{before:?} {after:?}");
    assert!(view.get(kept[0]).unwrap().is_some());
    workload.model.expect(&storage);
    workload.fill(&storage, 1, 10);
    drop((view, storage));
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
    workload.model.expect(&open(&path).0);
}

#[test]
fn defrag_includes_concurrent_commits() {
    for seed in 100..120 {
        println!("seed {seed}");
        let medium = MemMedium::default();
        let (storage, _) = medium.open().unwrap();
        let mut workload = Workload::new(seed);
        workload.fill(&storage, 3, 40);
        let mut copy = storage.begin_defragment().unwrap();
        let mut steps = 0;
        // Use records of a few hundred bytes, so that the copy catches up with the commits.
        while copy.step(12_000).unwrap() {
            if workload.random.below(3) > 0 {
                let durable = workload.random.below(4) == 0;
                let durability =
                    if durable { Durability::Checkpoint } else { Durability::Buffered };
                storage.commit(&workload.commit(6), durability).unwrap();
                workload.model.expect(&storage);
            }
            steps += 1;
        }
        assert!(steps > 2, "{steps} steps show nothing");
        storage.commit(&workload.commit(5), Durability::Buffered).unwrap();
        copy.finish(|| true).unwrap();
        workload.model.expect(&storage);
        storage.commit(&workload.commit(5), Durability::Buffered).unwrap();
        workload.model.expect(&storage);
        workload.fill(&storage, 1, 5);
        drop(storage);
        workload.model.expect(&medium.open().unwrap().0);
    }
}

#[test]
fn aborted_defrag_leaves_file_unchanged() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(37);
    workload.fill(&storage, 3, 30);
    let mut copy = storage.begin_defragment().unwrap();
    copy.step(1000).unwrap();
    assert!(medium.disk().copy.is_some());
    drop(copy);
    assert_eq!(medium.disk().copy, None);
    let mut copy = storage.begin_defragment().unwrap();
    while copy.step(5000).unwrap() {}
    storage.commit(&workload.commit(5), Durability::Buffered).unwrap();
    let error = copy.finish(|| false).unwrap_err();
    assert!(matches!(error, Error::Stopped { .. }), "{error}");
    assert_eq!(medium.disk().copy, None);
    assert_eq!(medium.disk().main, Some(0));
    workload.model.expect(&storage);
    workload.fill(&storage, 1, 5);
    storage.defragment().unwrap();
    workload.model.expect(&storage);
}

#[test]
fn disk_full_during_defrag_aborts_only_the_defrag() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(39);
    workload.fill(&storage, 3, 300);
    let mut copy = storage.begin_defragment().unwrap();
    copy.step(10_000).unwrap();
    medium.disk().available = Some(1000);
    let error = copy.step(10_000).unwrap_err();
    assert!(matches!(error, Error::NoSpace { usable: true, .. }), "{error}");
    // Now the disk reports that it is full only on a write.
    medium.disk().overreports_space = true;
    let error = loop {
        match copy.step(1 << 20) {
            Ok(true) => {}
            Ok(false) => break copy.finish(|| true).unwrap_err(),
            Err(error) => break error,
        }
    };
    assert!(matches!(error, Error::NoSpace { usable: true, .. }), "{error}");
    medium.disk().available = None;
    medium.disk().overreports_space = false;
    workload.fill(&storage, 1, 5);
    workload.model.expect(&storage);
}

#[test]
fn full_disk_rejects_commit_until_space_is_freed() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(41);
    workload.fill(&storage, 3, 30);
    let model = workload.model.clone();
    let commit = workload.commit(30);
    medium.disk().available = Some(1000);
    let error = storage.commit(&commit, Durability::Buffered).unwrap_err();
    assert!(matches!(error, Error::NoSpace { usable: true, .. }), "{error}");
    model.expect(&storage);
    let error = storage.defragment().unwrap_err();
    assert!(matches!(error, Error::NoSpace { usable: true, .. }), "{error}");
    medium.disk().available = None;
    storage.commit(&commit, Durability::Checkpoint).unwrap();
    workload.model.expect(&storage);
}

#[test]
fn deletions_may_use_reserved_space_on_a_full_disk() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(42);
    workload.fill(&storage, 3, 30);
    let usual = workload.commit(30);
    let last = Commit { margin: Margin::Deletions, ..usual.clone() };
    for available in (0..).step_by(10_000) {
        medium.disk().available = Some(available);
        let error = storage.commit(&usual, Durability::Buffered).unwrap_err();
        assert!(matches!(error, Error::NoSpace { usable: true, .. }), "{error}");
        if storage.commit(&last, Durability::Buffered).is_ok() {
            break;
        }
    }
    workload.model.expect(&storage);
    let needs = |margin| {
        (0..).step_by(10_000).find(|available| {
            medium.disk().available = Some(*available);
            storage.has_space_for(1 << 20, margin).unwrap()
        })
    };
    let margins = [Margin::None, Margin::LastDeletions, Margin::Deletions, Margin::Data];
    assert!(margins.map(needs).is_sorted_by(|less, more| less < more));
}

#[test]
fn estimated_record_size_is_an_upper_bound_on_disk_usage() {
    let mut random = Rng::new(44);
    for length in [30, 100, 600, 1500, 2100, 4000, 4060, 5000, 9000, 100_000] {
        let medium = MemMedium::default();
        let (storage, _) = medium.open().unwrap();
        // Every file has some overhead pages that hold no records.
        storage.commit(&at(1), Durability::Checkpoint).unwrap();
        let before = page_bytes(&medium);
        let records = (1..=(1 << 20) / length as i64).map(|main| {
            let bytes = std::iter::repeat_with(|| random.next_u64() as u8).take(length).collect();
            (Revision { main, sub: 0 }, Record { tombstone: false, bytes })
        });
        let commit = Commit { records: records.collect(), ..at(2) };
        storage.commit(&commit, Durability::Checkpoint).unwrap();
        storage.commit(&at(3), Durability::Checkpoint).unwrap();
        let added = page_bytes(&medium) - before;
        let known = commit.records.len() as u64 * record_bytes(length);
        assert!((added..added * 3 / 2).contains(&known), "{length}: {known}, took {added}");
    }
}

#[test]
fn disk_full_mid_commit_stops_storage_until_reopen() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(43);
    workload.fill(&storage, 3, 30);
    let model = workload.model.clone();
    let commit = workload.commit(30);
    let full = |medium: &MemMedium| {
        let mut disk = medium.disk();
        disk.available = Some(0);
        disk.overreports_space = true;
    };
    full(&medium);
    let error = storage.commit(&commit, Durability::Checkpoint).unwrap_err();
    assert!(matches!(error, Error::NoSpace { usable: false, .. }), "{error}");
    let error = storage.commit(&commit, Durability::Buffered).unwrap_err();
    assert!(matches!(error, Error::Stopped { .. }), "{error}");
    drop(storage);
    medium.disk().available = None;
    let (storage, opened_state) = medium.open().unwrap();
    assert_eq!(opened_state.applied, model.applied);
    model.expect(&storage);
    storage.commit(&commit, Durability::Checkpoint).unwrap();
}

#[test]
fn only_large_commits_use_longer_sync_interval() {
    const PIECE: usize = 64 << 10;
    let medium = MemMedium::default();
    // With a cache, redb would merge pages into writes that are longer than `PIECE`.
    let options = Options { unsynced_bytes: PIECE, cache_bytes: 0, ..Options::default() };
    let (storage, _) = medium.open_with(options).unwrap();
    let mut workload = Workload::new(1);
    for (revisions, pieces) in [(200, 4), (20, 1)] {
        let mut commit = workload.commit(revisions);
        for (_, record) in &mut commit.records {
            let noise = std::iter::repeat_with(|| workload.bytes(100)).flatten();
            record.bytes = noise.take(4000).collect();
        }
        let before = medium.steps();
        storage.commit(&commit, Durability::Checkpoint).unwrap();
        let written = |step: &Step| if let Step::Write(_, _, data) = step { data.len() } else { 0 };
        let disk = medium.disk();
        let between_syncs = disk.steps[before..].split(|step| matches!(step, Step::Sync(_)));
        let max = between_syncs.map(|steps| steps.iter().map(written).sum::<usize>()).max();
        assert_eq!(max.unwrap() / PIECE, pieces, "{revisions} revisions");
    }
}
