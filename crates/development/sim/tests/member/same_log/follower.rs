//! A member that applies the log while random crashes, flushes and compactions interrupt it.

use etched_fuzz::Rng;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::raft::stepped::Error;
use etched_settings::Config;
use etched_sim::{Loss, SimDisk};
use etched_wal::SnapshotMark;

use super::facts::{self, Facts};
use super::leader::{self, Leader};
use super::{Stats, SteppedMember};
use crate::received_snapshot as received;
use crate::{any_loss, start_after};

/// The random events that a member is subjected to. Chances are percentages, applied after each message.
#[derive(Debug, Clone, Copy)]
pub(super) struct Schedule {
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

impl Schedule {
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
        let mut pick = |choice: [u64; 3]| choice[rng.below_u64(3) as usize];
        Self {
            entries: pick([4, 15, 50]),
            operations: pick([25, 60, 200]),
            checkpoint_log_bytes: pick([0, 3000, u64::MAX]),
            compaction_batch: pick([1, 3, 100]) as usize,
            sweep: pick([5, 30, 100]),
            flush: pick([3, 10, 25]),
            defragment: pick([0, 1, 4]),
            save_index: pick([0, 5, 20]),
            end: pick([0, 2, 8]),
        }
    }
}

/// A snapshot that a leader sends to a lagging follower.
pub(super) struct Snapshot {
    mark: SnapshotMark,
    bodies: [received::Body; 2],
}

pub(super) struct Follower {
    position: usize,
    schedule: Schedule,
    rng: Rng,
    disk: SimDisk,
    config: Config,
    /// `None` only while the member is starting.
    member: Option<SteppedMember>,
    stats: Stats,
}

impl Follower {
    pub(super) fn new(position: usize, schedule: Schedule, seed: u64) -> Self {
        let Schedule { checkpoint_log_bytes, compaction_batch, .. } = schedule;
        let mut follower = Self {
            position,
            schedule,
            rng: Rng::new(seed),
            disk: SimDisk::new(),
            config: Config { checkpoint_log_bytes, compaction_batch, ..leader::config(position) },
            member: None,
            stats: Stats::default(),
        };
        follower.start(ReceivedSnapshots::default());
        follower
    }

    pub(super) fn stats(&self) -> Stats {
        Stats { operations: self.disk.operations(), ..self.stats }
    }

    fn member(&mut self) -> &mut SteppedMember {
        self.member.as_mut().expect("the member is running")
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
            if self.schedule.operations > 0 {
                // Sometimes postpone the crash, so that long tasks can finish.
                let shift = self.rng.below_u64(5);
                self.disk.crash_after(self.rng.below_u64(self.schedule.operations) << shift);
            }
            let parts = start_after(&self.disk, self.config.clone(), &received);
            let member = parts.map_err(Error::from).and_then(SteppedMember::new);
            match member {
                Ok(member) if !self.disk.has_crashed() => {
                    let index = member.state.internals().storage.index_status();
                    self.stats.from_saved_index += u64::from(index.changed_bytes.is_some());
                    self.member = Some(member);
                    return;
                }
                Ok(member) => drop(member),
                Err(error) => self.assert_crashed(&error),
            }
            self.stats.startup_crashes += 1;
            self.disk.restart(any_loss(&mut self.rng));
            received = ReceivedSnapshots::default();
        }
    }

    fn assert_crashed(&self, error: &Error) {
        assert!(self.disk.has_crashed(), "member {}: {error}", self.position);
    }

    /// Crashes the member immediately, and restarts it.
    fn crash(&mut self, loss: Loss) {
        let member = self.member.take().expect("the member is running");
        self.stats.interrupted_compactions += u64::from(member.is_sweeping());
        self.disk.restart(loss);
        // From here on, the old member cannot access any file.
        drop(member);
        self.start(ReceivedSnapshots::default());
    }

    /// Runs one step. Returns false if the member crashed during the step and was restarted.
    fn survives(&mut self, step: impl FnOnce(&mut SteppedMember) -> Result<(), Error>) -> bool {
        if let Err(error) = step(self.member()) {
            self.assert_crashed(&error);
        }
        let crashed = self.disk.has_crashed();
        if crashed {
            self.stats.crashes += 1;
            let loss = any_loss(&mut self.rng);
            self.crash(loss);
        }
        !crashed
    }

    /// Applies the log up to `last`.
    pub(super) fn follow(&mut self, leader: &Leader, last: u64) {
        loop {
            let index = self.applied();
            let id = self.member().state.member_id.get();
            if index >= last {
                return;
            }
            let end = last.min(index + 1 + self.rng.below_u64(self.schedule.entries));
            // The commit index often arrives later, and is then not persisted until the next write.
            let commits_all = self.rng.chance(50);
            let commit =
                if commits_all { end } else { index + 1 + self.rng.below_u64(end - index) };
            let message = leader.append(id, index, end, commit);
            if self.survives(|member| member.receive(message)) {
                assert_eq!(
                    self.applied(),
                    commit,
                    "member {} processed the message",
                    self.position
                );
                self.run_background_work();
            }
        }
    }

    /// Runs the random events between two messages.
    fn run_background_work(&mut self) {
        let Schedule { sweep, flush, defragment, save_index, end, .. } = self.schedule;
        if self.rng.chance(sweep) {
            self.survives(SteppedMember::sweep);
        }
        if self.rng.chance(flush) {
            self.survives(SteppedMember::flush);
        }
        if self.rng.chance(defragment) && self.survives(SteppedMember::defragment) {
            self.stats.defragmentations += 1;
        }
        if self.rng.chance(save_index) {
            self.survives(SteppedMember::save_index);
        }
        if self.rng.chance(end) {
            self.end();
        }
    }

    fn end(&mut self) {
        let member = self.member.take().expect("the member is running");
        self.stats.interrupted_compactions += u64::from(member.is_sweeping());
        if let Err(error) = member.stop() {
            self.assert_crashed(&error);
        }
        self.disk.restart(any_loss(&mut self.rng));
        self.start(ReceivedSnapshots::default());
    }

    /// Restarts the member to install a received snapshot, usually within the same process.
    fn restart_from_snapshot(&mut self, received: ReceivedSnapshots) {
        if self.rng.chance(20) {
            return self.end();
        }
        let member = self.member.take().expect("the member is running");
        match member.stop() {
            Ok(()) if !self.disk.has_crashed() => self.start(received),
            result => {
                result.unwrap_or_else(|error| self.assert_crashed(&error));
                self.disk.restart(any_loss(&mut self.rng));
                self.start(ReceivedSnapshots::default());
            }
        }
    }

    /// Applies the log up to `last`, and flushes everything to the database file.
    fn catch_up_and_flush(&mut self, leader: &Leader, last: u64) {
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
        self.catch_up_and_flush(leader, index);
        let (mark, bodies) = received::sent(&self.member().state.store.view());
        Snapshot { mark, bodies }
    }

    /// Delivers a snapshot to the member, and restarts the member to install the snapshot.
    pub(super) fn install(&mut self, leader: &Leader, snapshot: &Snapshot) {
        let Snapshot { mark, bodies } = snapshot;
        let body = &bodies[self.position % bodies.len()];
        while self.applied() < mark.index {
            let disk = self.disk.clone();
            let received_snapshots = ReceivedSnapshots::default();
            let message = leader.announce(self.member().state.member_id.get(), mark);
            let survived = self.survives(|member| {
                received::take(&disk, &received_snapshots, mark, body)?;
                member.receive(message)
            });
            if survived {
                assert!(
                    self.member().must_restart(),
                    "member {} processed the message",
                    self.position
                );
                self.restart_from_snapshot(received_snapshots);
            }
        }
        self.stats.snapshots += 1;
    }

    /// Applies the whole log, and returns the member's state.
    pub(super) fn facts(&mut self, leader: &Leader) -> Facts {
        self.catch_up_and_flush(leader, leader.last());
        facts::collect(&self.member().state, false)
    }

    /// Like `facts`, but also finishes all compactions.
    pub(super) fn last_facts(&mut self, leader: &Leader) -> Facts {
        self.disk.crash_after(u64::MAX / 2);
        self.catch_up_and_flush(leader, leader.last());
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
