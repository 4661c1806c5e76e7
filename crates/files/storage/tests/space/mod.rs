//! Tests a database on a volume that fills up, its estimated size, and failures after which it must remain usable.

use std::collections::VecDeque;

use etched_sim::{Loss, SimDisk};

use super::common::Model;
use super::*;

const VOLUME_BYTES: u64 = 8 << 20;

fn open_on(disk: &SimDisk) -> Storage {
    let options =
        Options { cache_bytes: 256 << 10, survives_full_disk: true, ..Options::default() };
    disk.open_store(Path::new("/db"), options).expect("a store opens on a full volume too").0
}

fn open_on_volume() -> (SimDisk, Storage) {
    let disk = SimDisk::new();
    disk.set_store_volume(VOLUME_BYTES);
    let storage = open_on(&disk);
    (disk, storage)
}

/// Removes records, and frees their pages.
fn remove<'a>(storage: &Storage, records: impl Iterator<Item = &'a (Revision, Record)>) {
    let revisions: Vec<Revision> = records.map(|(revision, _)| *revision).collect();
    let checkpoint = |removed: &[Revision]| {
        let commit = Commit { removed: removed.to_vec(), ..at(1) };
        storage.commit(&commit, Durability::Checkpoint).expect("removals fit on a full volume");
    };
    revisions.chunks(100).for_each(checkpoint);
    while storage.clean(0, Margin::None).expect("the file is intact") {
        (0..2).for_each(|_| checkpoint(&[]));
    }
    (0..2).for_each(|_| checkpoint(&[]));
}

fn add(storage: &Storage, records: &[(Revision, Record)]) -> Result<(), Error> {
    storage.commit(&Commit { records: records.to_vec(), ..at(1) }, Durability::Checkpoint)
}

#[test]
fn large_records_reuse_scattered_free_pages_until_disk_is_full() {
    let (_, storage) = open_on_volume();
    let records = noise([3900; 1300].into_iter().chain([20_000; 300]));
    let (small, large) = records.split_at(1300);
    add(&storage, small).unwrap();
    remove(&storage, small.iter().step_by(2));
    let accepted = 5 * large.chunks(5).take_while(|batch| add(&storage, batch).is_ok()).count();
    assert!((130..300).contains(&accepted), "{accepted} large records");
    assert!(storage.check().is_ok() && !storage.has_backlog());
    assert_eq!(Model::read(&storage).unwrap().records.len(), 650 + accepted);
}

#[test]
fn full_store_reuses_free_pages_without_hole_punching() {
    // Each case gives the new records' length, the run length of the removed old records, and how many new records must
    // fit.
    for (length, run, min) in [(3900, 1, 500), (20_000, 650, 100), (20_000, 1, 0)] {
        let (disk, storage) = open_on_volume();
        disk.disable_hole_punching();
        let records = noise([3900; 1300].into_iter().chain(vec![length; 5_000_000 / length]));
        let (old, new) = records.split_at(1300);
        add(&storage, old).unwrap();
        remove(&storage, old.chunks(run).step_by(2).flatten());
        let batch_size = 200_000 / length;
        let accepted = batch_size
            * new.chunks(batch_size).take_while(|batch| add(&storage, batch).is_ok()).count();
        assert!((min..new.len()).contains(&accepted), "{accepted} records of {length}");
        assert!(!storage.has_backlog());
        assert_eq!(Model::read(&storage).unwrap().records.len(), 650 + accepted);
        remove(&storage, records.iter());
        assert!(storage.has_space_for(VOLUME_BYTES / 2, Margin::Data).unwrap());
    }
}

#[test]
fn free_pages_are_kept_while_another_process_fills_disk() {
    let (disk, storage) = open_on_volume();
    let records = noise(std::iter::repeat_n(3900, 1300));
    let (old, new) = records.split_at(1000);
    add(&storage, old).unwrap();
    remove(&storage, old[..950].iter());
    let mut size = VOLUME_BYTES;
    for batch in new.chunks(30) {
        for _ in 0..2 {
            size -= storage.available_bytes();
            disk.set_store_volume(size);
            assert!(!storage.has_space_for(VOLUME_BYTES, Margin::Data).unwrap());
        }
        add(&storage, batch).unwrap();
        assert!(!storage.has_backlog());
    }
}

/// Holes are punched after each step, even while commits are buffered, writes are waiting for space, or views are open.
#[test]
fn hole_punching_and_full_disk_lose_no_checkpointed_or_visible_rows() {
    let mut backlogs = 0;
    for seed in 0..6 {
        eprintln!("seed {seed}");
        let (disk, mut storage) = open_on_volume();
        let mut rng = Rng::new(seed);
        let mut workload = Workload::new(seed);
        let mut readers = VecDeque::new();
        // The last durable checkpoint, and those after it.
        let mut checkpoints = vec![Model::default()];
        for _ in 0..60 {
            let before = workload.model.clone();
            let commit = workload.commit(rng.below(80));
            let durability = rng.pick(&[Durability::Buffered, Durability::Checkpoint]);
            let left = storage.available_bytes().saturating_sub(rng.below_u64(40_000));
            disk.set_hidden_usage(if rng.chance(30) { left } else { 0 });
            match storage.commit(&commit, durability) {
                Ok(()) if durability == Durability::Checkpoint => {
                    checkpoints.push(workload.model.clone())
                }
                Ok(()) => {}
                Err(Error::NoSpace { usable: true, .. }) => workload.model = before,
                Err(error) => panic!("{error}"),
            }
            storage.clean(0, Margin::None).unwrap();
            backlogs += u32::from(storage.has_backlog());
            if rng.chance(60) {
                assert!(!storage.has_space_for(VOLUME_BYTES, Margin::Data).unwrap());
            }
            if !storage.has_backlog() {
                checkpoints.drain(..checkpoints.len() - 1);
            }
            storage.check_pages(0, 4 * VOLUME_BYTES as usize).unwrap();
            readers.push_front((storage.view(), workload.model.records.clone()));
            readers.truncate(1 + rng.below(12));
            for (view, records) in &readers {
                let [found] = scanned::<1>(view).unwrap();
                assert!(found.into_iter().eq(records.clone()));
            }
            if rng.chance(10) {
                disk.restart(rng.pick(&[Loss::Process, Loss::Unsynced, Loss::Torn(seed)]));
                readers.clear();
                storage = open_on(&disk);
                checkpoints.retain(|model| model.applied == storage.applied());
                workload.model = checkpoints.first().expect("no checkpoint is lost").clone();
            }
            workload.model.expect(&storage);
        }
    }
    assert!(backlogs > 10, "only {backlogs} commits have found no space");
}

#[test]
fn live_size_predicts_the_size_after_a_defragmentation() {
    for length in [30, 200, 1980, 2050, 9000, 150_000] {
        let records = noise(std::iter::repeat_n(length, (4 << 20) / (length + 300)));
        let (medium, storage) = store_with(&records);
        storage
            .remove_records(&Vec::from_iter(records.iter().step_by(3).map(|(at, _)| *at)))
            .unwrap();
        let live_bytes = storage.sizes().unwrap().live_bytes;
        let needed = storage.bytes_for_copy().unwrap();
        storage.defragment().unwrap();
        let pages = page_bytes(&medium);
        assert!(pages.abs_diff(live_bytes) < pages / 10, "{length}: {live_bytes} for {pages}");
        assert!(pages < needed, "{length}: {needed} for {pages}");
        assert_eq!(storage.sizes().unwrap().live_bytes, live_bytes);
    }
}

#[test]
fn failed_rename_or_space_query_aborts_only_the_defrag() {
    let directory = tempfile::tempdir().unwrap();
    let [original, renamed] = ["here", "away"].map(|name| directory.path().join(name));
    std::fs::create_dir(&original).unwrap();
    let (storage, _) = open(&original.join("db"));
    let mut workload = Workload::new(1);
    let copy = storage.begin_defragment().unwrap();
    let failed = copy.finish(|| std::fs::remove_file(original.join("db.new")).is_ok()).unwrap_err();
    assert!(failed.to_string().contains("put the copy in its place: No such"), "{failed}");
    workload.fill(&storage, 1, 5);
    std::fs::rename(&original, &renamed).unwrap();
    let failed = storage.defragment().unwrap_err();
    assert!(failed.to_string().contains("ask for the free space: No such"), "{failed}");
    workload.fill(&storage, 1, 5);
    drop(storage);
    workload.model.expect(&open(&renamed.join("db")).0);
}

#[test]
fn read_error_during_open_is_reported_as_damage() {
    let (medium, storage) = store_with(&noise(std::iter::repeat_n(1000, 20)));
    drop(storage);
    for readable in (0..).step_by(2048) {
        let medium = MemMedium::with_main(medium.main_bytes());
        medium.disk().readable = Some(readable);
        let Err(error) = medium.open() else { return assert!(readable > 0) };
        assert!(error.is_damage(), "after {readable} bytes: {error}");
    }
}
