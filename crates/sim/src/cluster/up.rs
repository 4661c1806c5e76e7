//! A running member: its node, its log, and its unfinished work.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use etched_consensus::{Append, ConfChangeKind, Entry, Error, Node, Writer};
use etched_proto::raftpb::{Message, MessageType};

use super::network::Packet;
use super::store::{Applied, Store, sorted};
use super::world::World;
use crate::SimDisk;

/// Work for the log, in order.
#[derive(Debug)]
pub(super) enum Job {
    Append(Append),
    Checkpoint(Store),
}

/// A running member.
#[derive(Debug)]
pub(crate) struct RunningMember {
    pub(crate) node: Node,
    pub(super) writer: Writer<SimDisk>,
    pub(crate) store: Store,
    pub(super) jobs: VecDeque<(u64, Job)>,
    /// Reads that are under way: what each must see.
    pub(crate) reads: BTreeMap<u64, u64>,
    /// Reads that wait until an index is applied: index, what must be seen.
    pub(super) ready: Vec<(u64, u64)>,
    /// Writes whose clients wait here.
    pub(crate) writes: BTreeMap<u64, ()>,
    /// Membership changes whose clients wait here.
    pub(crate) changes: BTreeSet<u64>,
    /// Snapshots on their way: for whom, from when on.
    pub(super) making: Vec<(u64, u64)>,
    /// Made, by whom they are for and their index.
    pub(super) made: BTreeMap<(u64, u64), Store>,
    /// Snapshots that are being sent: when the transport tells of it, to whom, whether they arrive.
    pub(super) sending: Vec<(u64, u64, bool)>,
    /// Committed and not applied yet.
    pub(super) pending: VecDeque<Entry>,
    /// Terms of the entries that are on the disk.
    pub(super) on_disk: BTreeMap<u64, u64>,
    pub(super) was_leader: bool,
}

impl RunningMember {
    pub(super) fn write_all(&mut self, appends: Vec<Append>) -> Result<(), Error> {
        for append in &appends {
            if append.snapshot.is_some() {
                self.on_disk.clear();
            }
            if let Some(first) = append.entries.first() {
                self.on_disk.split_off(&first.index);
            }
            let terms = append.entries.iter().map(|entry| (entry.index, entry.term));
            self.on_disk.extend(terms);
        }
        if let Some(number) = self.writer.write_all(appends)? {
            self.node.persisted(number);
        }
        Ok(())
    }

    /// The node has written all of its log itself; what is applied has not changed by that. What is committed may have come
    /// just now: a member that has not applied yet that there are others writes its log like a lone one, and has a leader.
    pub(super) fn all_is_on_disk(&mut self) {
        let from = self.store.index + 1;
        self.on_disk.split_off(&from);
        let node = &self.node;
        let indexes = from..=node.last_index();
        self.on_disk.extend(indexes.filter_map(|index| Some((index, node.term_of(index)?))));
    }

    pub(super) fn send(&mut self, messages: Vec<Message>, world: &mut World) {
        for message in messages {
            let to = message.to();
            if message.r#type() == MessageType::MsgSnap {
                self.send_snapshot(message, world);
                continue;
            }
            let letter = Packet { message, state: None };
            let arrives = world.network.send(letter, world.step, 0, &mut world.rng);
            if arrives.is_none() && world.rng.chance(30) {
                self.node.report_unreachable(to);
            }
        }
    }

    /// As the transport does: one at a time to each, and it always says what became of it, though what it says may be
    /// wrong.
    fn send_snapshot(&mut self, message: Message, world: &mut World) {
        let to = message.to();
        let metadata = message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let index = metadata.map_or(0, |metadata| metadata.index());
        let state = self.made.remove(&(to, index));
        if state.is_none() || self.sending.iter().any(|(_, other, _)| *other == to) {
            self.node.report_snapshot(to, false);
            return;
        }
        let takes = world.rng.below_u64(world.snapshot_delay + 1);
        let letter = Packet { message, state };
        let arrives = world.network.send(letter, world.step, takes, &mut world.rng);
        let said = arrives.is_some() && !world.rng.chance(10);
        self.sending.push((arrives.unwrap_or(world.step + takes), to, said));
    }

    /// What became of snapshots that were sent.
    pub(super) fn report_snapshots(&mut self, step: u64) {
        let due = self.sending.extract_if(.., |(at, ..)| *at <= step);
        for (_, to, arrived) in due.collect::<Vec<_>>() {
            self.node.report_snapshot(to, arrived);
        }
    }

    pub(super) fn offer_snapshots(&mut self, step: u64) {
        let due = self.making.extract_if(.., |(_, at)| *at <= step);
        for (peer, _) in due.collect::<Vec<_>>() {
            // Nothing is applied yet: then there is nothing to send.
            if self.store.index > 0 {
                let index = self.store.index;
                self.made.retain(|(other, _), _| *other != peer);
                if self.node.offer_snapshot(peer, &self.store.mark()) {
                    self.made.insert((peer, index), self.store.clone());
                }
            }
        }
    }

    /// Applies so many entries of those that are committed.
    pub(super) fn apply_some(&mut self, id: u64, world: &mut World) -> Result<(), Error> {
        while world.applies_left > 0
            && let Some(entry) = self.pending.pop_front()
        {
            world.applies_left -= 1;
            self.apply(id, &entry, world)?;
            self.node.applied(entry.index);
        }
        self.answer_reads(id, world);
        Ok(())
    }

    fn apply(&mut self, id: u64, entry: &Entry, world: &mut World) -> Result<(), Error> {
        let is_new = world.checks.is_new(entry.index);
        match self.store.apply(entry) {
            Applied::Nothing => {}
            Applied::Write(write) => {
                if self.writes.remove(&write).is_some() {
                    world.checks.written(entry.index);
                }
            }
            Applied::Change(change) => {
                self.store.conf_state = sorted(self.node.apply_conf_change(&change)?);
                world.checks.outcome.changes += u64::from(is_new);
                // A member answers its own removal when another one knows of it.
                let is_own = change.kind == ConfChangeKind::RemoveNode && change.node_id == id;
                if !is_own && self.changes.remove(&change.id) {
                    world.answered = true;
                }
            }
        }
        world.checks.state(id, &self.store);
        Ok(())
    }

    fn answer_reads(&mut self, id: u64, world: &mut World) {
        let applied = self.store.index;
        for (index, must_see) in self.ready.extract_if(.., |(index, _)| *index <= applied) {
            world.checks.read(id, must_see, index, applied);
        }
    }
}
