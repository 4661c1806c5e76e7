//! Test members with simulated disks: an append is persisted when the test says so.

#![allow(dead_code, reason = "each test file uses its own part of this")]
#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use etched_consensus::{
    Append, ConfChange, Config, Entry, EntryKind, FlowLimits, InitialState, Node, Output,
    ReadState, SoftState,
};
use etched_proto::MemberId;
use etched_proto::raftpb::{ConfState, Message, MessageType};

pub(crate) const ELECTION_TICKS: usize = 5;

/// A member and its recorded output.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) node: Node,
    /// Appends that the disk has not finished.
    pub(crate) appends: Vec<Append>,
    /// Whether appends are persisted immediately.
    pub(crate) disk_works: bool,
    pub(crate) applied: Vec<Entry>,
    pub(crate) reads: Vec<ReadState>,
    pub(crate) soft_states: Vec<SoftState>,
    pub(crate) snapshots_wanted: Vec<u64>,
    /// Indexes of the installed snapshots.
    pub(crate) installed: Vec<u64>,
    /// Whether snapshot installation is deferred until the test allows it.
    pub(crate) holds_install: bool,
}

pub(crate) fn member_id(id: u64) -> MemberId {
    MemberId::new(id).unwrap()
}

pub(crate) fn config(id: u64) -> Config {
    Config {
        id: member_id(id),
        election_ticks: ELECTION_TICKS,
        pre_vote: true,
        fast_failover: true,
        avoids_leadership: false,
        catch_up_entries: 5,
        flow: FlowLimits::default(),
        boot: 100 + id,
        seed: Some(7),
    }
}

impl Member {
    pub(crate) fn new(id: u64, voters: &[u64], learners: &[u64]) -> Self {
        Self::from_config(&config(id), voters, learners)
    }

    pub(crate) fn from_config(config: &Config, voters: &[u64], learners: &[u64]) -> Self {
        let start = InitialState {
            hard_state: Default::default(),
            mark: etched_wal::EntryId::default(),
            entries: Vec::new(),
            conf_state: ConfState {
                voters: voters.to_vec(),
                learners: learners.to_vec(),
                ..ConfState::default()
            },
            applied: 0,
        };
        Self {
            node: Node::new(config, start).unwrap(),
            appends: Vec::new(),
            disk_works: true,
            applied: Vec::new(),
            reads: Vec::new(),
            soft_states: Vec::new(),
            snapshots_wanted: Vec::new(),
            installed: Vec::new(),
            holds_install: false,
        }
    }

    /// Advances the node until it is idle, and returns its messages. Appends are persisted only if `disk_works`.
    pub(crate) fn drain(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        loop {
            let output = self.node.advance();
            let has_more = self.take(output, &mut messages);
            if !has_more {
                return messages;
            }
        }
    }

    fn take(&mut self, output: Output, messages: &mut Vec<Message>) -> bool {
        let has_more = output.append.is_some() || !output.committed.is_empty();
        messages.extend(output.messages);
        self.soft_states.extend(output.soft_state);
        self.reads.extend(output.read_states);
        self.snapshots_wanted.extend(output.snapshots_wanted.into_iter().map(MemberId::get));
        if let Some(mark) = output.snapshot {
            self.installed.push(mark.index);
            if !self.holds_install {
                self.node.applied(mark.index);
            }
        }
        self.appends.extend(output.append);
        if self.disk_works {
            self.persist();
        }
        for entry in &output.committed {
            if entry.kind == EntryKind::ConfChange {
                let change = ConfChange::decode(entry.data.clone()).unwrap();
                self.node.apply_conf_change(&change).unwrap();
            }
        }
        if let Some(last) = output.committed.last() {
            self.node.applied(last.index);
        }
        self.applied.extend(output.committed);
        has_more
    }

    /// Completes all pending appends.
    pub(crate) fn persist(&mut self) {
        if let Some(last) = self.appends.drain(..).next_back() {
            self.node.persisted(last.number);
        }
    }

    pub(crate) fn texts(&self) -> Vec<String> {
        let texts = self.applied.iter().filter(|entry| entry.kind == EntryKind::Normal);
        let texts = texts.map(|entry| String::from_utf8_lossy(&entry.data).into_owned());
        texts.filter(|text| !text.is_empty()).collect()
    }
}

/// Members and the messages in flight between them.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(crate) members: BTreeMap<u64, Member>,
    pub(crate) wire: VecDeque<Message>,
    /// Partitioned members. Messages to and from them are dropped.
    pub(crate) partitioned: BTreeSet<u64>,
    /// Messages that `run_holding` has withheld from delivery.
    pub(crate) held: Vec<Message>,
    pub(crate) now: Duration,
}

impl Group {
    pub(crate) fn new(voters: &[u64]) -> Self {
        let members = voters.iter().map(|id| (*id, Member::new(*id, voters, &[]))).collect();
        Self { members, ..Self::default() }
    }

    pub(crate) fn at(&mut self, id: u64) -> &mut Member {
        self.members.get_mut(&id).unwrap()
    }

    /// Returns a group led by `id`, in which the first entry of the leader's term is committed on all members.
    pub(crate) fn led_by(id: u64, voters: &[u64]) -> Self {
        let mut group = Self::new(voters);
        group.at(id).node.campaign().unwrap();
        group.run();
        assert!(group.at(id).node.is_leader());
        group
    }

    pub(crate) fn run(&mut self) {
        self.run_holding(|_| false);
    }

    /// Delivers messages until none are in flight. Messages that match `should_hold` are diverted to `held`.
    pub(crate) fn run_holding(&mut self, should_hold: impl Fn(&Message) -> bool) {
        loop {
            for member in self.members.values_mut() {
                self.wire.extend(member.drain());
            }
            let Some(message) = self.wire.pop_front() else { return };
            if self.partitioned.contains(&message.from())
                || self.partitioned.contains(&message.to())
            {
                continue;
            }
            if should_hold(&message) {
                self.held.push(message);
            } else if let Some(member) = self.members.get_mut(&message.to()) {
                let _ = member.node.step(message);
            }
        }
    }

    pub(crate) fn tick(&mut self, id: u64) {
        self.now += Duration::from_millis(100);
        let now = self.now;
        self.at(id).node.tick(now);
    }

    /// Ticks the members `ids` until one of them becomes leader, and returns its id.
    pub(crate) fn elect(&mut self, ids: &[u64]) -> u64 {
        for _ in 0..20 * ELECTION_TICKS {
            for id in ids {
                self.tick(*id);
            }
            self.run();
            if let Some(id) = ids.iter().find(|id| self.members[*id].node.is_leader()) {
                return *id;
            }
        }
        panic!("no leader was elected");
    }

    pub(crate) fn propose(&mut self, id: u64, text: &str) -> bool {
        let data = Bytes::copy_from_slice(text.as_bytes());
        self.at(id).node.propose([data]).unwrap()
    }
}

pub(crate) fn filter_by_type(messages: &[Message], kind: MessageType) -> Vec<Message> {
    messages.iter().filter(|message| message.r#type() == kind).cloned().collect()
}
