//! A member that applies the log while random crashes, flushes and compactions interrupt it.

use etched_fuzz::Rng;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::raft::stepped::Error;
use etched_member::state::config::Config;
use etched_sim::{Loss, SimDisk};
use etched_wal::SnapshotMark;

use super::facts::{self, Facts};
use super::leader::{self, Leader};
use super::{Happened, SteppedMember};
use crate::received_snapshot as received;
use crate::{any_loss, start_after};

/// The random events that a member is subjected to. Chances are percentages, applied after each message.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fate {
    /// Maximum number of entries in one message.
    entries: u64,
    /// The usual maximum number of disk operations between a start and the next crash. 0 disables crashes.
    operations: u64,
    checkpoint_log_bytes: u64,
    /// The number of keys that one step of a compaction examines.
    compaction_batch: usize,
    sweep: u64,
    flush: u64,
    defragment: u64,
    save_index: u64,
    end: u64,
}

impl Fate {
    /// No random events. Applied changes are not flushed to the database file until the state is inspected.
    pub(super) const PLAIN: Self = Self {
        entries: 20,
        operations: 0,
        checkpoint_log_bytes: u64::MAX,
        compaction_batch: 100,
        sweep: 100,
        flush: 0,
        defragment: 0,
        save_index: 0,
        end: 0,
    };

    pub(super) fn draw(rng: &mut Rng) -> Self {
        let mut of = |choice: [u64; 3]| choice[rng.below_u64(3) as usize];
        Self {
            entries: of([4, 15, 50]),
            operations: of([25, 60, 200]),
            checkpoint_log_bytes: of([0, 3000, u64::MAX]),
            compaction_batch: of([1, 3, 100]) as usize,
            sweep: of([5, 30, 100]),
            flush: of([3, 10, 25]),
            defragment: of([0, 1, 4]),
            save_index: of([0, 5, 20]),
            end: of([0, 2, 8]),
        }
    }
}

/// A snapshot that a leader sends to a lagging follower.
pub(super) struct Snapshot {
    mark: SnapshotMark,
    bodies: [received::Body; 2],
}

pub(super) struct Follower {
    place: usize,
    fate: Fate,
    rng: Rng,
    disk: SimDisk,
    config: Config,
    /// `None` only while the member is starting.
    member: Option<SteppedMember>,
    happened: Happened,
}

impl Follower {
    pub(super) fn new(place: usize, fate: Fate, seed: u64) -> Self {
        let Fate { checkpoint_log_bytes, compaction_batch, .. } = fate;
        let mut follower = Self {
            place,
            fate,
            rng: Rng::new(seed),
            disk: SimDisk::new(),
            config: Config { checkpoint_log_bytes, compaction_batch, ..leader::config(place) },
            member: None,
            happened: Happened::default(),
        };
        follower.start(ReceivedSnapshots::default());
        follower
    }

    pub(super) fn happened(&self) -> Happened {
        Happened { operations: self.disk.operations(), ..self.happened }
    }

    fn member(&mut self) -> &mut SteppedMember {
        self.member.as_mut().expect("it has started")
    }

    fn applied(&mut self) -> u64 {
        self.member().applied()
    }

    pub(super) fn floor_and_revision(&mut self) -> (i64, i64) {
        let reader = &self.member().state.reader;
        (reader.compact_revision().max(0), reader.current_revision())
    }

    /// Starts the member with the snapshots that its process has `received`. If the disk crashes during startup, tries
    /// again as a new process, which has no received snapshots.
    fn start(&mut self, mut received: ReceivedSnapshots) {
        loop {
            if self.fate.operations > 0 {
                // Sometimes postpone the crash, so that long tasks can finish.
                let longer = self.rng.below_u64(5);
                self.disk.crash_after(self.rng.below_u64(self.fate.operations) << longer);
            }
            let booted = start_after(&self.disk, self.config.clone(), &received);
            let member = booted.map_err(Error::from).and_then(SteppedMember::new);
            match member {
                Ok(member) if !self.disk.has_crashed() => {
                    let index = member.state.internals().storage.index_status();
                    self.happened.from_saved_index += u64::from(index.changed_bytes.is_some());
                    self.member = Some(member);
                    return;
                }
                Ok(member) => drop(member),
                Err(error) => self.must_have_crashed(&error),
            }
            self.happened.at_start += 1;
            self.disk.restart(any_loss(&mut self.rng));
            received = ReceivedSnapshots::default();
        }
    }

    fn must_have_crashed(&self, error: &Error) {
        assert!(self.disk.has_crashed(), "member {}: {error}", self.place);
    }

    /// Crashes the member immediately, and restarts it.
    fn crash(&mut self, loss: Loss) {
        let member = self.member.take().expect("it has started");
        self.happened.half_swept += u64::from(member.is_sweeping());
        self.disk.restart(loss);
        // From here on, the old member cannot access any file.
        drop(member);
        self.start(ReceivedSnapshots::default());
    }

    /// Runs one step. Returns false if the member crashed during the step and was restarted.
    fn survives(&mut self, step: impl FnOnce(&mut SteppedMember) -> Result<(), Error>) -> bool {
        if let Err(error) = step(self.member()) {
            self.must_have_crashed(&error);
        }
        let crashed = self.disk.has_crashed();
        if crashed {
            self.happened.crashes += 1;
            let loss = any_loss(&mut self.rng);
            self.crash(loss);
        }
        !crashed
    }

    /// Applies the log up to `last`.
    pub(super) fn follow(&mut self, leader: &Leader, last: u64) {
        loop {
            let index = self.applied();
            let id = self.member().state.member_id;
            if index >= last {
                return;
            }
            let end = last.min(index + 1 + self.rng.below_u64(self.fate.entries));
            // The commit index often arrives later, and is then not persisted until the next write.
            let now = self.rng.chance(50);
            let commit = if now { end } else { index + 1 + self.rng.below_u64(end - index) };
            let message = leader.append(id, index, end, commit);
            if self.survives(|member| member.receive(message)) {
                assert_eq!(self.applied(), commit, "member {} took it", self.place);
                self.live();
            }
        }
    }

    /// Runs the random events between two messages.
    fn live(&mut self) {
        let Fate { sweep, flush, defragment, save_index, end, .. } = self.fate;
        if self.rng.chance(sweep) {
            self.survives(SteppedMember::sweep);
        }
        if self.rng.chance(flush) {
            self.survives(SteppedMember::flush);
        }
        if self.rng.chance(defragment) && self.survives(SteppedMember::defragment) {
            self.happened.copies += 1;
        }
        if self.rng.chance(save_index) {
            self.survives(SteppedMember::save_index);
        }
        if self.rng.chance(end) {
            self.end();
        }
    }

    fn end(&mut self) {
        let member = self.member.take().expect("it has started");
        self.happened.half_swept += u64::from(member.is_sweeping());
        if let Err(error) = member.stop() {
            self.must_have_crashed(&error);
        }
        self.disk.restart(any_loss(&mut self.rng));
        self.start(ReceivedSnapshots::default());
    }

    /// Restarts the member to install a received snapshot, usually within the same process.
    fn start_anew(&mut self, received: ReceivedSnapshots) {
        if self.rng.chance(20) {
            return self.end();
        }
        let member = self.member.take().expect("it has started");
        match member.stop() {
            Ok(()) if !self.disk.has_crashed() => self.start(received),
            ended => {
                ended.unwrap_or_else(|error| self.must_have_crashed(&error));
                self.disk.restart(any_loss(&mut self.rng));
                self.start(ReceivedSnapshots::default());
            }
        }
    }

    /// Applies the log up to `last`, and flushes everything to the database file.
    fn stand(&mut self, leader: &Leader, last: u64) {
        loop {
            self.follow(leader, last);
            // After a crash, the member may be behind `last` again.
            if self.survives(SteppedMember::flush) {
                return;
            }
        }
    }

    /// Returns a snapshot of the member's state at `index`.
    pub(super) fn snapshot(&mut self, leader: &Leader, index: u64) -> Snapshot {
        self.stand(leader, index);
        let (mark, bodies) = received::sent(&self.member().state.store.view());
        Snapshot { mark, bodies }
    }

    /// Delivers a snapshot to the member, and restarts the member to install the snapshot.
    pub(super) fn install(&mut self, leader: &Leader, snapshot: &Snapshot) {
        let Snapshot { mark, bodies } = snapshot;
        let body = &bodies[self.place % bodies.len()];
        while self.applied() < mark.index {
            let disk = self.disk.clone();
            let announced = ReceivedSnapshots::default();
            let message = leader.announce(self.member().state.member_id, mark);
            let taken = self.survives(|member| {
                received::take(&disk, &announced, mark, body)?;
                member.receive(message)
            });
            if taken {
                assert!(self.member().must_restart(), "member {} took it", self.place);
                self.start_anew(announced);
            }
        }
        self.happened.snapshots += 1;
    }

    /// Applies the whole log, and returns the member's state.
    pub(super) fn facts(&mut self, leader: &Leader) -> Facts {
        self.stand(leader, leader.last());
        facts::collect(&self.member().state, false)
    }

    /// Like `facts`, but also finishes all compactions.
    pub(super) fn last_facts(&mut self, leader: &Leader) -> Facts {
        self.disk.crash_after(u64::MAX / 2);
        self.stand(leader, leader.last());
        while self.member().is_sweeping() {
            self.survives(SteppedMember::sweep);
        }
        // Flush twice: once for the changes still queued from an earlier compaction step, and once for the rest.
        for _ in 0..2 {
            self.survives(SteppedMember::flush);
        }
        facts::collect(&self.member().state, true)
    }
}
