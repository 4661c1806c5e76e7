//! A simulated leader, which builds the messages that replicate the log to the followers. It receives no responses.

use etched_cluster::initial::InitialMember;
use etched_consensus::Entry;
use etched_member::start::bootstrap::initial_cluster::InitialCluster;
use etched_proto::raftpb::{self, MessageType};
use etched_settings::Config;
use etched_wal::SnapshotMark;

/// The number of running members.
pub(super) const FOLLOWERS: usize = 4;

/// Returns the configuration of the member at index `position`. The last member is the leader.
pub(super) fn config(position: usize) -> Config {
    let member = |position| InitialMember {
        name: format!("member{position}"),
        peer_urls: vec![format!("http://127.0.1.{position}:2380")],
    };
    Config {
        name: member(position).name,
        initial_cluster: (0..=FOLLOWERS).map(member).collect(),
        log_beside: false,
        // Small segments, so that the WAL is truncated from time to time.
        log_segment_bytes: 4 << 10,
        snapshot_catch_up_entries: 10,
        ..etched_member::testing::config()
    }
}

pub(super) struct Leader {
    id: u64,
    /// The number of bootstrap entries, which each member writes itself at its first start.
    first: u64,
    entries: Vec<Entry>,
}

impl Leader {
    pub(super) fn new() -> Self {
        let cluster = InitialCluster::for_new_cluster(&config(FOLLOWERS))
            .expect("the configuration is valid");
        let first = cluster.initial_members.len() as u64;
        Self { id: cluster.member_id, first, entries: Vec::new() }
    }

    pub(super) fn extend(&mut self, entries: Vec<Entry>) {
        self.entries.extend(entries);
    }

    pub(super) fn last(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    fn term_of(&self, index: u64) -> u64 {
        let position = index.checked_sub(self.first + 1);
        position.map_or(1, |position| self.entries[position as usize].term)
    }

    fn message(&self, kind: MessageType, to: u64) -> raftpb::Message {
        raftpb::Message {
            r#type: Some(kind as i32),
            from: Some(self.id),
            to: Some(to),
            term: Some(self.term_of(self.last())),
            ..raftpb::Message::default()
        }
    }

    /// Returns an append message with the entries after `index` up to `last`, and with commit index `commit`.
    pub(super) fn append(&self, to: u64, index: u64, last: u64, commit: u64) -> raftpb::Message {
        let entries = &self.entries[(index - self.first) as usize..(last - self.first) as usize];
        let entry = |entry: &Entry| raftpb::Entry {
            r#type: Some(entry.kind as i32),
            term: Some(entry.term),
            index: Some(entry.index),
            data: Some(entry.data.clone()),
        };
        raftpb::Message {
            log_term: Some(self.term_of(index)),
            index: Some(index),
            entries: entries.iter().map(entry).collect(),
            commit: Some(commit),
            ..self.message(MessageType::MsgApp, to)
        }
    }

    /// Returns the raft message for a snapshot whose database the follower has already received.
    pub(super) fn announce(&self, to: u64, mark: &SnapshotMark) -> raftpb::Message {
        let metadata = raftpb::SnapshotMetadata {
            conf_state: mark.conf_state.clone(),
            index: Some(mark.index),
            term: Some(mark.term),
        };
        let snapshot = raftpb::Snapshot { metadata: Some(metadata), ..Default::default() };
        raftpb::Message { snapshot: Some(snapshot), ..self.message(MessageType::MsgSnap, to) }
    }
}
