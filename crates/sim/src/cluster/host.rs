//! One simulated machine: a disk, and the member that runs on it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::time::Duration;

use etched_consensus::{
    ConfChange, ConfChangeKind, Config, EntryKind, Error, InitialState, Node, Output, Role, Writer,
    force_new_cluster, keep_committed, mark_to_open_at,
};
use etched_proto::raftpb::{ConfState, Message, MessageType};
use etched_wal::disk::Disk as _;
use etched_wal::{Entry, HardState, Options, SnapshotMark, Wal};

use super::network::Packet;
use super::store::{Store, sorted};
use super::up::{Job, RunningMember};
use super::world::World;
use crate::{Loss, SimDisk};
use etched_fuzz::Rng;

pub(crate) const ELECTION_TICKS: usize = 5;
/// What a step stands for.
pub(crate) const STEP: Duration = Duration::from_millis(20);
/// Steps from one tick to the next.
pub(crate) const TICK_STEPS: u64 = 5;

const DIR: &str = "/data/wal";

/// Steps that a removed member lives on when another member knows of the removal.
const LIVES_ON: u64 = 50;
/// Steps that an idle member may take until its disk says that what it applied is committed.
const SETTLES: u64 = 100;

/// A machine.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) id: u64,
    disk: SimDisk,
    /// What a start finds beside the log: the store's last checkpoint.
    checkpoint: Store,
    /// Snapshots that came and have not taken its place.
    received: Vec<Store>,
    pub(crate) up: Option<RunningMember>,
    lives: u64,
    /// It has applied its own removal.
    pub(crate) is_removed: bool,
    /// When it ends for good because another member knows of its removal.
    pub(crate) leaves_at: u64,
    /// What it had applied at some steps, from when on it ran without a break.
    settled: VecDeque<(u64, u64)>,
    pub(crate) sleeps_until: u64,
    /// Nothing reaches the disk before.
    pub(crate) disk_stalls_until: u64,
}

impl Host {
    /// A machine with an empty disk. Those of `founders` have a log that begins with them.
    pub(crate) fn new(id: u64, founders: &[u64]) -> Self {
        let (disk, founds) = (SimDisk::new(), founders.contains(&id));
        disk.create_dir(Path::new("/data")).expect("an empty disk");
        let checkpoint = Store {
            founders: founders.len() as u64,
            conf_state: ConfState {
                voters: if founds { founders.to_vec() } else { Vec::new() },
                ..ConfState::default()
            },
            ..Store::default()
        };
        if founds {
            let wal = Wal::create(disk.clone(), Path::new(DIR), b"", &options());
            let entry = |(index, node_id): (u64, &u64)| Entry {
                term: 1,
                index,
                kind: EntryKind::ConfChange,
                data: ConfChange {
                    id: 0,
                    kind: ConfChangeKind::AddNode,
                    node_id: *node_id,
                    context: bytes::Bytes::new(),
                }
                .encode(),
            };
            let entries: Vec<Entry> = (1..).zip(founders).map(entry).collect();
            let state = HardState { term: 1, vote: 0, commit: founders.len() as u64 };
            let mut wal = wal.expect("an empty disk");
            wal.save(Some(&state), &entries, true).expect("an empty disk");
        }
        Self {
            id,
            disk,
            checkpoint,
            received: Vec::new(),
            up: None,
            lives: 0,
            is_removed: false,
            leaves_at: u64::MAX,
            settled: VecDeque::new(),
            sleeps_until: 0,
            disk_stalls_until: 0,
        }
    }

    pub(crate) fn is_awake(&self, step: u64) -> bool {
        self.up.is_some() && self.sleeps_until <= step
    }

    /// Whether it can be started. A removed member can as long as no other member knows of the removal. (A real one
    /// whose checkpoint has its own removal refuses to start; then the operator has to force the member that is left.)
    pub(crate) fn may_start(&self, step: u64) -> bool {
        self.up.is_none() && self.leaves_at > step
    }

    /// Starts with the contents of the disk, which may fail during the start.
    pub(crate) fn start(&mut self, world: &mut World) {
        self.start_as(world, None);
    }

    /// Comes up as the only member with all entries up to `sure`, whatever the others had. They are gone for good.
    /// False for a member that was removed: it cannot go on alone.
    pub(crate) fn force(&mut self, sure: u64, world: &mut World) -> bool {
        let before = world.checks.outcome.forced;
        self.start_as(world, Some(sure));
        let goes_on = world.checks.outcome.forced > before;
        if goes_on {
            // Nobody is left who refuses it.
            self.leaves_at = u64::MAX;
        }
        goes_on
    }

    /// Index up to which the disk must know by now that all is committed.
    pub(crate) fn surely_committed(&self, step: u64) -> u64 {
        let sleeps = self.settled.back().is_none_or(|(at, _)| at + 1 < step);
        let old = self.settled.iter().rfind(|(at, _)| !sleeps && at + SETTLES <= step);
        old.map_or(0, |(_, index)| *index)
    }

    fn start_as(&mut self, world: &mut World, forced: Option<u64>) {
        self.lives += 1;
        self.settled.clear();
        match self.open(world, forced) {
            Ok(up) => {
                self.is_removed = up.store.removed.contains(&self.id);
                self.up = Some(up);
            }
            Err(error) => {
                assert!(self.disk.has_crashed(), "{}: does not start: {error}", self.id);
                self.crash(world);
            }
        }
    }

    fn open(&mut self, world: &mut World, forced: Option<u64>) -> Result<RunningMember, Error> {
        let dir = Path::new(DIR);
        let (mut wal, contents, mark) = if etched_wal::exists(&self.disk, dir)? {
            let mut marks = etched_wal::valid_snapshots(&self.disk, dir)?;
            marks.retain(|mark| self.reaches(mark));
            let newest = marks.iter().map(|mark| mark.index).max();
            let applied = newest.map_or(0, |newest| newest.max(self.checkpoint.index));
            let mark = mark_to_open_at(marks, applied, world.catch_up_entries as u64);
            let mark = mark.expect("a log has a mark that the store reaches");
            let (wal, contents) = Wal::open(self.disk.clone(), dir, &mark, &options())?;
            // Not before: what was read of the log is sure to be on disk only now.
            if let Some(store) = self.received_at(&mark).cloned() {
                self.checkpoint = store;
            }
            (wal, contents, mark)
        } else {
            let wal = Wal::create(self.disk.clone(), dir, b"", &options())?;
            (wal, Default::default(), SnapshotMark::default())
        };
        let store = self.checkpoint.clone();
        let mut start = InitialState {
            hard_state: contents.hard_state,
            mark: (mark.index, mark.term),
            entries: contents.entries,
            conf_state: store.conf_state.clone(),
            applied: store.index,
        };
        if let Some(sure) = forced {
            self.go_alone(&mut start, &mut wal, sure, world)?;
        }
        let on_disk = start.entries.iter().map(|entry| (entry.index, entry.term)).collect();
        let config = Config {
            id: self.id,
            election_ticks: ELECTION_TICKS,
            pre_vote: !world.seed.is_multiple_of(4),
            fast_failover: true,
            avoids_leadership: false,
            catch_up_entries: world.catch_up_entries,
            flow: world.flow,
            boot: self.lives,
            seed: Some(world.seed),
        };
        Ok(RunningMember {
            writer: Writer::new(wal, start.hard_state),
            node: Node::new(&config, start)?,
            store,
            jobs: VecDeque::new(),
            reads: BTreeMap::new(),
            ready: Vec::new(),
            writes: BTreeMap::new(),
            changes: BTreeSet::new(),
            making: Vec::new(),
            made: BTreeMap::new(),
            sending: Vec::new(),
            pending: VecDeque::new(),
            on_disk,
            was_leader: false,
        })
    }

    /// As `--force-new-cluster`.
    fn go_alone(
        &self,
        start: &mut InitialState,
        wal: &mut Wal<SimDisk>,
        sure: u64,
        world: &mut World,
    ) -> Result<(), Error> {
        let (id, mut store) = (self.id, self.checkpoint.clone());
        let is_sole_voter = store.has_sole_voter(id);
        let mut agreed = !is_sole_voter;
        keep_committed(start, is_sole_voter, |entry| {
            store.follow(entry);
            agreed &= !store.has_sole_voter(id);
            Ok::<_, Error>(store.has_sole_voter(id))
        })?;
        if store.removed.contains(&id) {
            return Ok(());
        }
        world.checks.force(start.hard_state.commit, sure, agreed);
        let ConfState { voters, learners, .. } = &store.conf_state;
        let others = voters.iter().chain(learners.iter().filter(|learner| **learner != id));
        let members: Vec<u64> = others.copied().collect();
        let context = bytes::Bytes::from_static(b"{}");
        let (forced, state) = force_new_cluster(id, &members, context, start.hard_state);
        wal.save(Some(&state), &forced, true)?;
        start.hard_state = state;
        start.entries.extend(forced);
        Ok(())
    }

    /// Whether there is a state at or above the mark to begin with.
    fn reaches(&self, mark: &SnapshotMark) -> bool {
        mark.index <= self.checkpoint.index || self.received_at(mark).is_some()
    }

    /// A snapshot that came for this mark and has not taken the place of the checkpoint.
    fn received_at(&self, mark: &SnapshotMark) -> Option<&Store> {
        let fits = |store: &&Store| (store.index, store.term) == (mark.index, mark.term);
        self.received.iter().find(fits).filter(|store| store.index > self.checkpoint.index)
    }

    /// The machine loses what it has in memory, and of its disk what a crash may take.
    pub(crate) fn crash(&mut self, world: &mut World) {
        self.up = None;
        world.checks.outcome.crashes += 1;
        let rng = &mut world.rng;
        let loss = match rng.below_u64(4) {
            0 => Loss::Process,
            1 => Loss::Unsynced,
            _ => Loss::Torn(rng.next_u64()),
        };
        self.disk.restart(loss);
        self.sleeps_until = 0;
        world.checks.note(&[self.id, world.step]);
    }

    /// The disk fails at one of its next operations.
    pub(crate) fn crash_soon(&mut self, rng: &mut Rng) {
        self.disk.crash_after(rng.below_u64(6));
    }

    pub(crate) fn tick(&mut self, step: u64) {
        if let Some(up) = &mut self.up {
            up.node.tick(STEP * step as u32);
        }
    }

    pub(crate) fn receive(&mut self, letter: Packet<Store>, world: &mut World) {
        let Some(up) = &mut self.up else { return };
        let is_snapshot = letter.message.r#type() == MessageType::MsgSnap;
        if is_snapshot {
            // The file is whole and synced before raft hears of it.
            self.received.push(letter.state.expect("a snapshot travels with its state"));
        }
        if up.node.step(letter.message).is_err() {
            world.checks.outcome.refused += 1;
        }
    }

    /// The state is to be made durable, in its turn.
    pub(crate) fn checkpoint(&mut self, step: u64) {
        if let Some(up) = &mut self.up
            && up.store.index > self.checkpoint.index
        {
            let store = up.store.clone();
            if up.jobs.is_empty() {
                up.jobs.push_back((step, Job::Checkpoint(store)));
            } else {
                let at = up.jobs.back().map_or(step, |(at, _)| *at);
                up.jobs.push_back((at, Job::Checkpoint(store)));
            }
        }
    }

    /// One line about it.
    pub(crate) fn summary(&self) -> String {
        let Self { id, lives, is_removed, checkpoint, .. } = self;
        let Some(RunningMember { node, store, jobs, .. }) = &self.up else {
            return format!("{id}: down, removed {is_removed}, checkpoint {}", checkpoint.index);
        };
        format!(
            "{id}: life {lives}, term {}, leader {}, last {}, commit {}, applied {}, jobs {}, {:?} {:?}",
            node.term(),
            node.leader(),
            node.last_index(),
            node.commit(),
            store.index,
            jobs.len(),
            store.conf_state.voters,
            store.conf_state.learners
        )
    }

    /// Everything that is due: the disk's work, then what the node says to it.
    pub(crate) fn work(&mut self, world: &mut World) {
        if let Err(error) = self.try_work(world) {
            assert!(self.disk.has_crashed(), "{}: fails without a fault: {error}", self.id);
            self.crash(world);
        }
    }

    fn try_work(&mut self, world: &mut World) -> Result<(), Error> {
        if self.leaves_at <= world.step {
            self.up = None;
        }
        self.note_applied(world.step);
        world.applies_left = world.applies;
        self.write_log(world.step, world.catch_up_entries as u64)?;
        loop {
            let Some(up) = &mut self.up else { return Ok(()) };
            up.report_snapshots(world.step);
            up.offer_snapshots(world.step);
            let output = if up.node.syncs_inline() && up.jobs.is_empty() {
                let output = up.node.advance_inline(&mut up.writer)?;
                up.all_is_on_disk();
                output
            } else {
                up.node.advance()
            };
            world.checks.committed = world.checks.committed.max(up.node.commit());
            let is_quiet = is_empty(&output);
            self.take(output, world)?;
            if is_quiet || self.up.is_none() {
                return Ok(());
            }
        }
    }

    fn note_applied(&mut self, step: u64) {
        let slept = self.settled.back().is_some_and(|(at, _)| at + 1 < step);
        if slept || self.disk_stalls_until > step {
            self.settled.clear();
        }
        if let Some(up) = &self.up {
            self.settled.push_back((step, up.store.index));
            if self.settled.len() as u64 > 2 * SETTLES {
                self.settled.pop_front();
            }
        }
    }

    fn write_log(&mut self, step: u64, kept: u64) -> Result<(), Error> {
        let Some(up) = &mut self.up else { return Ok(()) };
        if self.disk_stalls_until > step {
            return Ok(());
        }
        let mut appends = Vec::new();
        while let Some((_, job)) = up.jobs.pop_front_if(|(at, _)| *at <= step) {
            match job {
                Job::Append(append) => appends.push(append),
                Job::Checkpoint(store) => {
                    up.write_all(std::mem::take(&mut appends))?;
                    up.writer.sync_commit(store.index)?;
                    // One that is older than an installed snapshot is not written any more.
                    if store.index > self.checkpoint.index {
                        self.received.retain(|other| other.index > store.index);
                        let mark = store.mark();
                        self.checkpoint = store;
                        up.writer.checkpointed(&mark, kept)?;
                    }
                }
            }
        }
        up.write_all(appends)
    }

    fn take(&mut self, output: Output, world: &mut World) -> Result<(), Error> {
        let Some(up) = &mut self.up else { return Ok(()) };
        // Who leads and says so; what is in memory alone is nobody's business.
        let leads = |message: &Message| {
            let kind = message.r#type();
            matches!(kind, MessageType::MsgApp | MessageType::MsgHeartbeat | MessageType::MsgSnap)
        };
        if let Some(message) = output.messages.iter().find(|message| leads(message)) {
            world.checks.leader(self.id, self.lives, message.term());
        }
        if up.node.is_sole_leader() {
            world.checks.leader(self.id, self.lives, up.node.term());
        }
        if let Some(soft) = output.soft_state {
            let is_leader = soft.role == Role::Leader;
            if up.was_leader && !is_leader && self.disk_stalls_until > world.step {
                world.checks.outcome.stalls += 1;
            }
            up.was_leader = is_leader;
        }
        up.send(output.messages, world);
        if let Some(append) = output.append {
            let earliest = up.jobs.back().map_or(0, |(at, _)| *at);
            let at = world.step + world.rng.below_u64(world.disk_delay + 1);
            up.jobs.push_back((at.max(earliest), Job::Append(append)));
        }
        if let Some(mark) = output.snapshot {
            let fits = |store: &&Store| (store.index, store.term) == (mark.index, mark.term);
            let store = self.received.iter().rfind(fits).expect("it came before its message");
            let members = sorted(mark.conf_state.unwrap_or_default());
            assert_eq!(store.conf_state.voters, members.voters, "{}: its members", self.id);
            self.checkpoint = store.clone();
            up.store = store.clone();
            self.received.retain(|store| store.index > mark.index);
            up.pending.clear();
            up.node.applied(mark.index);
            world.checks.outcome.snapshots += 1;
            world.checks.state(self.id, &up.store);
        }
        for entry in &output.committed {
            let on_disk = up.on_disk.get(&entry.index);
            assert_eq!(on_disk, Some(&entry.term), "{}: {} is not on disk", self.id, entry.index);
        }
        up.pending.extend(output.committed);
        for state in output.read_states {
            if let Some(must_see) = up.reads.remove(&state.id) {
                up.ready.push((state.index, must_see));
            }
        }
        up.apply_some(self.id, world)?;
        let at = world.step + world.rng.below_u64(20);
        up.making.extend(output.snapshots_wanted.into_iter().map(|peer| (peer, at)));
        self.is_removed = up.store.removed.contains(&self.id);
        Ok(())
    }

    /// Another member refuses it as one that was removed.
    pub(crate) fn is_refused(&mut self, world: &mut World) {
        if self.leaves_at != u64::MAX {
            return;
        }
        self.leaves_at = world.step + world.rng.below_u64(LIVES_ON);
        if self.up.as_ref().is_some_and(|up| !up.changes.is_empty()) {
            world.answered = true;
        }
    }
}

fn options() -> Options {
    Options { segment_bytes: 16 << 10, ..Options::default() }
}

fn is_empty(output: &Output) -> bool {
    output.soft_state.is_none()
        && output.messages.is_empty()
        && output.append.is_none()
        && output.snapshot.is_none()
        && output.committed.is_empty()
        && output.read_states.is_empty()
        && output.snapshots_wanted.is_empty()
}
