//! Simulates a power failure at every step of a workload. Reopening must yield the state of one commit: the last
//! acknowledged checkpoint, or the one in progress.

mod common;

use std::ops::ControlFlow;

use common::old_format::downgraded;
use common::{MemMedium, Model, Step, Workload, write_at};
use etched_fuzz::Rng;
use etched_mvcc::{RawRecord, Revision, SavedIndex};
use etched_storage::{Durability, FillLimits, IndexStatus, Margin, Options, Storage};

/// A commit and its position among the disk operations.
struct Written {
    from: usize,
    until: usize,
    durable: bool,
    after: Model,
}

/// Which unsynced operations survive the crash.
#[derive(Debug, Clone, Copy)]
enum Surviving {
    Nothing,
    Everything,
    Some(u64),
}

/// A disk that replays operations one at a time and can crash after each.
#[derive(Default)]
struct Replayed {
    synced: Vec<Vec<u8>>,
    unsynced: Vec<Vec<Step>>,
    /// The file that the main path refers to after a power failure, if no unsynced operations survive.
    durable: Option<usize>,
    main: Option<usize>,
    copy: Option<usize>,
}

impl Replayed {
    fn replay_step(&mut self, step: &Step) {
        match step {
            Step::CreateCopy(id) => {
                assert_eq!(*id, self.synced.len());
                self.synced.push(Vec::new());
                self.unsynced.push(Vec::new());
                self.copy = Some(*id);
            }
            Step::Write(id, ..) | Step::SetLen(id, _) => self.unsynced[*id].push(step.clone()),
            Step::Sync(id) => {
                for step in std::mem::take(&mut self.unsynced[*id]) {
                    apply_step(&mut self.synced[*id], &step);
                }
            }
            Step::Install => self.main = self.copy.take(),
            Step::SyncDirectory => self.durable = self.main,
            Step::Discard => self.copy = None,
        }
    }

    /// Returns the contents of the main file that the next startup would find after a crash.
    fn crash(&self, surviving: Surviving) -> Option<Vec<u8>> {
        let mut random = Rng::new(if let Surviving::Some(seed) = surviving { seed } else { 0 });
        let id = match surviving {
            Surviving::Nothing => self.durable,
            Surviving::Everything => self.main,
            Surviving::Some(_) if random.below(2) == 0 => self.durable,
            Surviving::Some(_) => self.main,
        }?;
        Some(self.crash_file(id, surviving, &mut random))
    }

    fn crash_file(&self, id: usize, surviving: Surviving, random: &mut Rng) -> Vec<u8> {
        let mut file = self.synced[id].clone();
        for step in &self.unsynced[id] {
            let keep = match surviving {
                Surviving::Nothing => false,
                Surviving::Everything => true,
                Surviving::Some(_) => random.below(2) == 0,
            };
            match step {
                // A write may be torn at a sector boundary.
                Step::Write(id, offset, data)
                    if matches!(surviving, Surviving::Some(_)) && !keep =>
                {
                    let sectors = data.len() / 512;
                    if sectors > 1 && random.below(2) == 0 {
                        let part = data[..512 * random.below(sectors)].to_vec();
                        apply_step(&mut file, &Step::Write(*id, *offset, part));
                    }
                }
                step if keep => apply_step(&mut file, step),
                _ => {}
            }
        }
        file
    }
}

fn apply_step(file: &mut Vec<u8>, step: &Step) {
    match step {
        Step::Write(_, offset, data) => write_at(file, *offset, data),
        Step::SetLen(_, len) => file.resize(*len as usize, 0),
        other => panic!("{other:?} does not change a file"),
    }
}

fn run(seed: u64) -> (Vec<Step>, Vec<Written>) {
    let medium = MemMedium::default();
    let mut written = Vec::new();
    let (storage, _) = medium.open().expect("a store opens on an empty disk");
    let mut workload = Workload::new(seed);
    let created =
        Written { from: 0, until: medium.steps(), durable: true, after: workload.model.clone() };
    written.push(created);
    let mut cleanings = 0;
    for round in 0..8 {
        let durable = round % 3 == 2;
        if round == 5 {
            written.extend(defragment(&medium, &storage, &mut workload));
            continue;
        }
        if round == 1 || round == 3 {
            written.extend(save_index(&medium, &storage, &mut workload));
        }
        let from = medium.steps();
        let commit = workload.commit(12);
        let durability = if durable { Durability::Checkpoint } else { Durability::Buffered };
        storage.commit(&commit, durability).expect("the disk has space");
        let after = workload.model.clone();
        written.push(Written { from, until: medium.steps(), durable, after });
        cleanings += u32::from(storage.clean(0, Margin::None).expect("the disk has space"));
    }
    assert!(cleanings > 0, "seed {seed} never cleans");
    // Dropping the store with buffered commits must change nothing, so crashes are simulated during the drop too.
    drop(storage);
    let steps = medium.disk().steps.clone();
    (steps, written)
}

/// Defragments with commits between the steps, as on a live server. Buffered commits become durable when the copy is
/// installed, whereas checkpoints are already durable in the old file. The old file's space is released at the end.
fn defragment(medium: &MemMedium, storage: &Storage, workload: &mut Workload) -> Vec<Written> {
    let mut written = Vec::new();
    let mut copy = storage.begin_defragment().expect("the disk has space");
    for round in 0..4 {
        copy.step(3000).expect("the disk has space");
        let from = medium.steps();
        let durable = round == 1;
        let durability = if durable { Durability::Checkpoint } else { Durability::Buffered };
        storage.commit(&workload.commit(4), durability).expect("the disk has space");
        let until = medium.steps();
        let after = workload.model.clone();
        written.push(Written { from, until, durable, after });
    }
    let from = medium.steps();
    let mut old = copy.finish(|| true).expect("the disk has space");
    let until = medium.steps();
    let after = workload.model.clone();
    written.push(Written { from, until, durable: true, after });
    assert!(!old.has_readers());
    while old.shrink(30_000) {}
    assert!(medium.steps() > until + 2, "the old file is cut in steps");
    written
}

/// Saves an index whose blocks list the revisions, with commits between its steps.
fn save_index(medium: &MemMedium, storage: &Storage, workload: &mut Workload) -> Vec<Written> {
    let mut written = Vec::new();
    let mut writer = storage.index_writer();
    writer.begin();
    let revisions: Vec<Revision> = workload.model.records.keys().copied().collect();
    for (round, revisions) in revisions.chunks(revisions.len().div_ceil(2)).enumerate() {
        let block = revisions.iter().flat_map(|at| [at.main as u8, at.sub as u8]).collect();
        writer.add(&[block]).expect("the disk has space");
        let from = medium.steps();
        let durable = round == 0;
        let durability = if durable { Durability::Checkpoint } else { Durability::Buffered };
        storage.commit(&workload.commit(2), durability).expect("the disk has space");
        written.push(Written {
            from,
            until: medium.steps(),
            durable,
            after: workload.model.clone(),
        });
    }
    writer.finish().expect("the disk has space");
    while writer.remove_stale().expect("the disk has space") {}
    let from = medium.steps();
    writer.checkpoint(|| true).expect("the disk has space");
    written.push(Written {
        from,
        until: medium.steps(),
        durable: true,
        after: workload.model.clone(),
    });
    written
}

/// Returns the revisions that startup would load from an index written by [`save_index`].
fn revisions_of(index: &dyn SavedIndex) -> Vec<Revision> {
    let bytes: Vec<u8> = (0..index.blocks())
        .flat_map(|nth| index.block(nth).expect("the saved index is intact"))
        .collect();
    let listed = bytes.chunks(2).map(|pair| Revision { main: pair[0].into(), sub: pair[1].into() });
    let removed = index.removed().expect("the saved index is intact");
    let mut revisions: Vec<Revision> = listed.filter(|at| !removed.contains(at)).collect();
    let mut newer = |revision, _: RawRecord<'_>| {
        revisions.push(revision);
        ControlFlow::Continue(())
    };
    index.scan_newer(&mut [&mut newer]).expect("the saved index is intact");
    revisions
}

#[test]
fn new_index_replaces_old_rows_and_discard_removes_all_rows() {
    let medium = MemMedium::default();
    let mut workload = Workload::new(1);
    let (storage, _) = medium.open().unwrap();
    workload.fill(&storage, 3, 10);
    for _ in 0..10 {
        save_index(&medium, &storage, &mut workload);
    }
    let mut interrupted = storage.index_writer();
    interrupted.begin();
    interrupted.add(&[vec![0; 1000]]).unwrap();
    drop(interrupted);
    while storage.index_writer().remove_stale().unwrap() {}
    storage.index_writer().checkpoint(|| true).unwrap();
    drop(storage);
    let (storage, _) = medium.open().unwrap();
    let revisions: Vec<Revision> = workload.model.records.keys().copied().collect();
    assert_eq!(revisions_of(&storage.saved_index().unwrap().unwrap()), revisions);
    let before = storage.index_status();
    assert!((1..300).contains(&before.bytes), "{before:?}");
    workload.fill(&storage, 1, 10);
    assert!(storage.index_status().changed_bytes > before.changed_bytes);
    let mut writer = storage.index_writer();
    writer.discard().unwrap();
    while writer.remove_stale().unwrap() {}
    assert_eq!(storage.index_status(), IndexStatus { changed_bytes: None, bytes: 0 });
}

/// Covers etcd issue 13766: the data must stay consistent with its applied index.
#[test]
fn crash_at_any_step_recovers_a_commit_at_or_after_last_checkpoint() {
    let mut crashes = 0;
    for seed in 1..=3 {
        let (steps, written) = run(seed);
        let mut replayed = Replayed::default();
        for (position, step) in steps.iter().enumerate() {
            replayed.replay_step(step);
            let done = position + 1;
            for surviving in [
                Surviving::Nothing,
                Surviving::Everything,
                Surviving::Some(seed + 77 * done as u64),
            ] {
                crashes += usize::from(check(&replayed, surviving, done, &written));
            }
        }
    }
    assert!(crashes > 300, "only {crashes} crashes were tried");
}

fn check(replayed: &Replayed, surviving: Surviving, done: usize, written: &[Written]) -> bool {
    let Some(file) = replayed.crash(surviving) else { return false };
    let (storage, opened_state) = MemMedium::with_main(file)
        .open()
        .unwrap_or_else(|error| panic!("after step {done}, {surviving:?} kept: {error}"));
    let last_durable = written.iter().rposition(|commit| commit.durable && commit.until <= done);
    // The first file may be visible under its name before the rename is durable.
    let last_durable = last_durable.unwrap_or(0);
    let allowed =
        written[last_durable..].iter().filter(|commit| commit.from < done || commit.until <= done);
    let found = allowed.clone().find(|commit| commit.after.applied == opened_state.applied);
    let found = found.unwrap_or_else(|| {
        let allowed: Vec<_> = allowed.map(|commit| commit.after.applied).collect();
        panic!(
            "after step {done}, {surviving:?} kept: {:?} is none of {allowed:?}",
            opened_state.applied
        )
    });
    found.after.expect(&storage);
    if let Some(index) = storage.saved_index().expect("the saved index is intact") {
        let revisions: Vec<Revision> = found.after.records.keys().copied().collect();
        assert_eq!(revisions_of(&index), revisions, "after step {done}, {surviving:?} kept");
    }
    true
}

#[test]
fn conversion_survives_a_crash_at_any_step_and_resumes() {
    let medium = MemMedium::default();
    let mut workload = Workload::new(3);
    workload.fill(&medium.open().unwrap().0, 2, 60);
    let old = downgraded(&medium.main_bytes(), &workload.model);
    let fill = FillLimits { commit_bytes: 12_000, sync_bytes: 20_000, ..FillLimits::SMALL };
    let options = Options { fill, ..Options::default() };
    let medium = MemMedium::with_main(old.clone());
    drop(medium.open_with(options.clone()).unwrap());
    let steps = medium.disk().steps.clone();
    let mut replayed = Replayed {
        synced: vec![old.clone()],
        unsynced: vec![Vec::new()],
        durable: Some(0),
        main: Some(0),
        copy: None,
    };
    let mut steps_to_finish = Vec::new();
    for (done, step) in (1..).zip(&steps) {
        replayed.replay_step(step);
        assert!(replayed.synced[0] == old && replayed.unsynced[0].is_empty());
        for surviving in [Surviving::Nothing, Surviving::Everything, Surviving::Some(done)] {
            let mut medium = MemMedium::with_main(replayed.crash(surviving).unwrap());
            if let Some(id) = replayed.copy {
                medium = medium.with_copy(replayed.crash_file(id, surviving, &mut Rng::new(done)));
            }
            let opened = medium.open_with(options.clone());
            let (storage, _) =
                opened.unwrap_or_else(|error| panic!("{done}, {surviving:?}: {error}"));
            workload.model.expect(&storage);
            if replayed.copy.is_some() {
                steps_to_finish.push(medium.steps());
            }
        }
    }
    let fewest = steps_to_finish.into_iter().min().unwrap();
    assert!(fewest < steps.len() * 2 / 3, "{fewest} of {} steps were repeated", steps.len());
}

#[test]
fn drop_does_not_persist_buffered_commits() {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(9);
    workload.fill(&storage, 2, 10);
    let checkpoint = workload.model.clone();
    storage.commit(&workload.commit(10), Durability::Buffered).unwrap();
    drop(storage);
    let (storage, opened_state) = medium.open().unwrap();
    assert_eq!(opened_state.applied, checkpoint.applied);
    checkpoint.expect(&storage);
}

#[test]
fn storage_is_writable_after_crash_recovery() {
    let mut medium = MemMedium::default();
    let (mut storage, _) = medium.open().unwrap();
    let mut workload = Workload::new(11);
    for _ in 0..4 {
        workload.fill(&storage, 3, 20);
        // Take the current bytes, while the handle is still open.
        medium = MemMedium::with_main(medium.main_bytes());
        storage = medium.open().unwrap().0;
        workload.model.expect(&storage);
    }
}
