//! Tests that after any crash, the WAL holds a prefix of what was written, including everything that `save` made
//! durable.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::path::Path;

use bytes::Bytes;
use etched_fuzz::Rng;
use etched_proto::raftpb::ConfState;
use etched_sim::{Loss, SimDisk};
use etched_wal::{Contents, Entry, EntryKind, HardState, Options, SnapshotMark, Wal, exists};

const DIR: &str = "/data/member/wal";
const METADATA: &[u8] = b"\x08\x01\x10\x02";

fn options(model: &Model) -> Options {
    Options {
        segment_bytes: 8 << 10,
        background_threads: model.background_threads,
        ..Options::default()
    }
}

/// One record written by `Wal::save` or `Wal::save_snapshot`.
#[derive(Debug, Clone)]
enum Record {
    Entry(Entry),
    State(HardState),
    Mark(SnapshotMark),
}

/// A model of the WAL: all records in the order they were submitted.
#[derive(Debug, Clone, Default)]
struct Model {
    records: Vec<Record>,
    /// The number of records that are guaranteed to be durable.
    durable: usize,
    /// Segments are created and removed on background threads.
    background_threads: bool,
}

/// The state that results from replaying the records.
#[derive(Debug, Clone, Default, PartialEq)]
struct LogState {
    entries: Vec<Entry>,
    state: HardState,
    marks: Vec<u64>,
}

impl LogState {
    fn add(&mut self, record: &Record) {
        match record {
            Record::Entry(entry) => {
                self.entries.truncate(entry.index as usize - 1);
                self.entries.push(entry.clone());
            }
            Record::State(state) => self.state = *state,
            Record::Mark(mark) => self.marks.push(mark.index),
        }
    }

    fn last_index(&self) -> u64 {
        self.entries.len() as u64
    }

    fn mark(&self, index: u64) -> SnapshotMark {
        let entry = index.checked_sub(1).map(|at| &self.entries[at as usize]);
        SnapshotMark {
            index,
            term: entry.map_or(0, |entry| entry.term),
            conf_state: entry.map(|_| ConfState { voters: vec![1], ..ConfState::default() }),
        }
    }

    /// Returns the newest snapshot mark at which the WAL can be opened.
    fn newest_valid_mark(&self) -> u64 {
        let valid = self.marks.iter().filter(|&&mark| mark <= self.state.commit);
        valid.copied().max().unwrap_or(0)
    }
}

impl Model {
    fn sum(&self, records: usize) -> LogState {
        let mut sum = LogState::default();
        self.records[..records].iter().for_each(|record| sum.add(record));
        sum
    }

    fn all(&self) -> LogState {
        self.sum(self.records.len())
    }

    /// Checks the recovered contents against the model, and resets the model to them.
    fn check_recovered(&mut self, mark: &SnapshotMark, contents: &Contents) -> Result<(), String> {
        let mut sum = self.sum(self.durable);
        for kept in self.durable..=self.records.len() {
            if kept > self.durable {
                sum.add(&self.records[kept - 1]);
            }
            let entries_after_mark = sum.entries.get(mark.index as usize..).unwrap_or_default();
            let newest = sum.newest_valid_mark() == mark.index;
            if newest && entries_after_mark == contents.entries && sum.state == contents.hard_state
            {
                self.records.truncate(kept);
                self.durable = kept;
                return Ok(());
            }
        }
        Err(format!("no prefix of {self:#?} with all durable records gives {contents:#?}"))
    }
}

fn random_data(rng: &mut Rng) -> Bytes {
    let len = match rng.below_u64(6) {
        0 => 0,
        1 | 2 => rng.below_u64(40),
        3 | 4 => rng.below_u64(700),
        _ => rng.below_u64(3000),
    };
    // Include zeros, because they look like unwritten space.
    let byte = if rng.chance(30) { 0 } else { rng.below_u64(256) as u8 };
    vec![byte; len as usize].into()
}

/// Makes one random call to the WAL. The records are added to the model before the call, and are marked as durable only
/// after the call succeeds.
fn random_step(rng: &mut Rng, wal: &mut Wal<SimDisk>, model: &mut Model) -> Result<(), ()> {
    let current = model.all();
    if rng.chance(12) && current.state.commit > 0 {
        let index = current.state.commit - rng.below_u64(current.state.commit.min(3));
        let mark = current.mark(index);
        model.records.push(Record::Mark(mark.clone()));
        wal.save_snapshot(&mark).map_err(drop)?;
        model.durable = model.records.len();
        if rng.chance(70) {
            wal.release_to(index).map_err(drop)?;
        }
        return Ok(());
    }
    let mut state = current.state;
    let mut entries = Vec::new();
    let mut next = current.last_index() + 1;
    // A torn write may have kept an entry of a new term, and lost the hard state that followed it.
    state.term = state.term.max(current.entries.last().map_or(1, |entry| entry.term));
    if rng.chance(10) {
        // A new leader replaces what was not committed.
        state.term += 1;
        state.vote = rng.below_u64(3);
        next -= rng.below_u64(next - state.commit);
    }
    let count = if rng.chance(20) { 0 } else { rng.below_u64(5) };
    for index in next..next + count {
        let data = random_data(rng);
        let conf_change = rng.chance(10) && !data.is_empty();
        let kind = if conf_change { EntryKind::ConfChange } else { EntryKind::Normal };
        entries.push(Entry { term: state.term, index, kind, data });
    }
    // As on a follower, the commit index may cover the entries that arrive with it.
    let last = if count > 0 { next + count - 1 } else { current.last_index() };
    state.commit += rng.below_u64(last.saturating_sub(state.commit) + 1);
    let synced = !entries.is_empty()
        || (state.term, state.vote) != (current.state.term, current.state.vote)
        || rng.chance(10);
    model.records.extend(entries.iter().cloned().map(Record::Entry));
    model.records.push(Record::State(state));
    wal.save(Some(&state), &entries, synced).map_err(drop)?;
    if synced {
        model.durable = model.records.len();
    }
    Ok(())
}

/// Starts like a server: creates the WAL if there is none, and otherwise opens it at the newest valid snapshot record.
fn start(disk: &SimDisk, model: &mut Model) -> Result<Wal<SimDisk>, etched_wal::Error> {
    let dir = Path::new(DIR);
    disk.create_parent();
    if !exists(disk, dir)? {
        assert_eq!(model.durable, 0, "the WAL with durable records was lost");
        model.records.clear();
        let wal = Wal::create(disk.clone(), dir, METADATA, &options(model))?;
        return Ok(wal);
    }
    let marks = etched_wal::valid_snapshots(disk, dir)?;
    let snapshot =
        marks.iter().max_by_key(|mark| mark.index).expect("the WAL has a snapshot record").clone();
    let (wal, contents) = Wal::open(disk.clone(), dir, &snapshot, &options(model))?;
    assert_eq!(contents.metadata, METADATA);
    model.check_recovered(&snapshot, &contents).unwrap_or_else(|error| panic!("{error}"));
    Ok(wal)
}

trait CreateParent {
    fn create_parent(&self);
}

impl CreateParent for SimDisk {
    /// Creates the WAL's parent directory, as the server does beforehand. A crash during this step is not under test.
    fn create_parent(&self) {
        use etched_wal::disk::Disk as _;
        let _ = self.create_dir(Path::new(DIR).parent().unwrap());
    }
}

/// Starts the WAL and runs `steps` random steps, stopping early if the disk crashes.
fn run(rng: &mut Rng, disk: &SimDisk, model: &mut Model, steps: u64) {
    match start(disk, model) {
        Ok(mut wal) => {
            for _ in 0..steps {
                if random_step(rng, &mut wal, model).is_err() {
                    assert!(disk.has_crashed(), "only a crash causes an error");
                    return;
                }
            }
        }
        Err(error) => assert!(disk.has_crashed(), "does not start: {error}"),
    }
}

fn random_loss(rng: &mut Rng) -> Loss {
    match rng.below_u64(4) {
        0 => Loss::Process,
        1 => Loss::Unsynced,
        _ => Loss::Torn(rng.next_u64()),
    }
}

#[test]
fn crash_at_any_step_keeps_durable_records_and_adds_none() {
    let script_seed = 7;
    let total = {
        let disk = SimDisk::new();
        run(&mut Rng::new(script_seed), &disk, &mut Model::default(), 30);
        disk.operations()
    };
    assert!(total > 60, "the script is too short: {total} operations");
    let mut losses = vec![Loss::Process, Loss::Unsynced];
    losses.extend((0..12).map(Loss::Torn));
    for step in 0..total {
        for loss in &losses {
            let disk = SimDisk::new();
            let mut model = Model::default();
            disk.crash_after(step);
            run(&mut Rng::new(script_seed), &disk, &mut model, 30);
            assert!(disk.has_crashed());
            disk.restart(*loss);
            start(&disk, &mut model)
                .unwrap_or_else(|error| panic!("crash at step {step}, {loss:?}: {error}"));
        }
    }
}

#[test]
fn wal_survives_repeated_crashes_including_during_open() {
    for seed in 0..150 {
        let mut rng = Rng::new(seed);
        let background_threads = seed % 2 == 1;
        let disk = SimDisk::new();
        let mut model = Model { background_threads, ..Model::default() };
        for _ in 0..12 {
            // With few operations, the crash hits while the WAL is being opened or repaired.
            let operations = if rng.chance(40) { rng.below_u64(8) } else { rng.below_u64(80) };
            disk.crash_after(operations);
            run(&mut rng, &disk, &mut model, 40);
            disk.restart(random_loss(&mut rng));
        }
        start(&disk, &mut model).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn same_seed_gives_the_same_run() {
    let trace = || {
        let mut rng = Rng::new(3);
        let disk = SimDisk::new();
        let mut model = Model::default();
        disk.crash_after(90);
        run(&mut rng, &disk, &mut model, 40);
        disk.restart(Loss::Torn(5));
        start(&disk, &mut model).unwrap();
        (disk.operations(), model.records.len(), rng.next_u64())
    };
    assert_eq!(trace(), trace());
}

/// A killed process may leave its writes only in the page cache. The next process must make those writes durable before
/// acting on them.
#[test]
fn unsynced_records_survive_power_loss_after_make_durable() {
    let newest_mark_after_power_loss = |is_made_durable: bool| {
        let disk = SimDisk::new();
        let dir = Path::new(DIR);
        disk.create_parent();
        let options = options(&Model::default());
        let mut wal = Wal::create(disk.clone(), dir, METADATA, &options).unwrap();
        let conf_state = Some(ConfState { voters: vec![1], ..ConfState::default() });
        wal.save(Some(&HardState { term: 1, vote: 1, commit: 0 }), &[], true).unwrap();
        wal.save_snapshot(&SnapshotMark { index: 7, term: 1, conf_state }).unwrap();
        // Kill the process after the record is written, but before it is synced.
        disk.crash_after(1);
        wal.save(Some(&HardState { term: 1, vote: 1, commit: 7 }), &[], true).unwrap_err();
        drop(wal);
        disk.restart(Loss::Process);
        let newest = |disk: &SimDisk| {
            let marks = etched_wal::valid_snapshots(disk, dir).unwrap();
            marks.iter().map(|mark| mark.index).max()
        };
        assert_eq!(newest(&disk), Some(7));
        if is_made_durable {
            etched_wal::make_durable(&disk, dir).unwrap();
        }
        disk.restart(Loss::Unsynced);
        newest(&disk)
    };
    assert_eq!(newest_mark_after_power_loss(false), Some(0));
    assert_eq!(newest_mark_after_power_loss(true), Some(7));
}
