//! Tests of a single voter on a WAL: committed entries survive every crash, and no other entries are returned.

use std::path::Path;

use bytes::Bytes;
use etched_consensus::{Config, Entry, Error, FlowLimits, InitialState, Output, Role, Writer};
use etched_proto::raftpb::ConfState;
use etched_sim::{Loss, SimDisk};
use etched_wal::{EntryId, Options, SnapshotMark, Wal};

use crate::support::member_id;

const ID: u64 = 7;

fn config() -> Config {
    Config {
        id: member_id(ID),
        election_ticks: 10,
        pre_vote: true,
        fast_failover: true,
        avoids_leadership: false,
        catch_up_entries: 5,
        flow: FlowLimits::default(),
        boot: 1,
        seed: None,
    }
}

fn conf_state() -> ConfState {
    ConfState { voters: vec![ID], ..ConfState::default() }
}

fn dir() -> &'static Path {
    Path::new("/data/member/wal")
}

fn options() -> Options {
    Options { segment_bytes: 4096, ..Options::default() }
}

/// A single-member node with its WAL writer.
struct Node {
    node: etched_consensus::Node,
    writer: Writer<SimDisk>,
}

impl Node {
    fn advance(&mut self) -> Result<Output, Error> {
        self.node.advance_inline(&mut self.writer)
    }
}

/// Opens or creates the WAL, for a store that has applied up to `applied`.
fn open(disk: &SimDisk, applied: &SnapshotMark) -> Result<Node, Error> {
    let (wal, hard_state, entries) = if etched_wal::exists(disk, dir())? {
        let (wal, contents) = Wal::open(disk.clone(), dir(), applied, &options())?;
        (wal, contents.hard_state, contents.entries)
    } else {
        let wal = Wal::create(disk.clone(), dir(), b"metadata", &options())?;
        (wal, Default::default(), Vec::new())
    };
    let start = InitialState {
        hard_state,
        mark: EntryId { index: applied.index, term: applied.term },
        entries,
        conf_state: conf_state(),
        applied: applied.index,
    };
    let writer = Writer::new(wal, start.hard_state);
    Ok(Node { node: etched_consensus::Node::new(&config(), start)?, writer })
}

/// Makes the node leader, and returns the entries committed in the process.
fn lead(node: &mut Node) -> Result<Vec<Entry>, Error> {
    let mut committed = take(node)?;
    node.node.campaign()?;
    committed.extend(take(node)?);
    Ok(committed)
}

fn take(node: &mut Node) -> Result<Vec<Entry>, Error> {
    let output = node.advance()?;
    if let Some(last) = output.committed.last() {
        node.node.applied(last.index);
    }
    Ok(output.committed)
}

fn propose(node: &mut Node, texts: &[&str]) -> Result<Vec<Entry>, Error> {
    let batch = texts.iter().map(|text| Bytes::copy_from_slice(text.as_bytes()));
    assert!(node.node.propose(batch)?, "a leader takes proposals");
    take(node)
}

fn texts(entries: &[Entry]) -> Vec<String> {
    let text = |entry: &Entry| String::from_utf8_lossy(&entry.data).into_owned();
    entries.iter().map(text).filter(|text| !text.is_empty()).collect()
}

#[test]
fn sole_voter_becomes_leader_and_commits_its_first_entry() {
    let mut node =
        open(&SimDisk::new(), &SnapshotMark::default()).expect("the node opens with an empty log");
    assert!(!node.node.is_sole_leader());
    node.node.campaign().expect("a sole voter can campaign");
    let output = node.advance().expect("the disk works");
    assert_eq!(
        output.soft_state.map(|state| (state.leader, state.role)),
        Some((Some(member_id(ID)), Role::Leader))
    );
    assert_eq!(output.committed.len(), 1, "only the empty entry of the term is committed");
    assert!(node.node.is_sole_leader());
}

#[test]
fn batch_is_committed_with_one_fsync() {
    let disk = SimDisk::new();
    let mut node = open(&disk, &SnapshotMark::default()).expect("the node opens with an empty log");
    lead(&mut node).expect("the disk works");
    let before = disk.operations();
    let committed = propose(&mut node, &["a", "b", "c"]).expect("the disk works");
    assert_eq!(texts(&committed), ["a", "b", "c"]);
    assert_eq!(disk.operations() - before, 2, "there is one write and one sync");
}

#[test]
fn non_leader_rejects_proposals() {
    let mut node =
        open(&SimDisk::new(), &SnapshotMark::default()).expect("the node opens with an empty log");
    assert!(!node.node.propose([Bytes::from_static(b"a")]).expect("no disk fault is injected"));
}

#[test]
fn crash_at_any_operation_keeps_committed_entries_and_adds_none() {
    for crash_at in 0..120 {
        for loss in [Loss::Unsynced, Loss::Torn(crash_at)] {
            run_until_crash(crash_at, loss);
        }
    }
}

fn run_until_crash(crash_at: u64, loss: Loss) {
    let disk = SimDisk::new();
    disk.crash_after(crash_at);
    let mut proposed = Vec::new();
    let mut acknowledged = Vec::new();
    let _ = (|| -> Result<(), Error> {
        let mut node = open(&disk, &SnapshotMark::default())?;
        lead(&mut node)?;
        for round in 0..100 {
            let text = format!("{round:03}{}", "x".repeat(100));
            proposed.push(text.clone());
            acknowledged.extend(texts(&propose(&mut node, &[&text])?));
        }
        Ok(())
    })();
    disk.restart(loss);
    let mut node = open(&disk, &SnapshotMark::default()).expect("the WAL opens after a crash");
    let recovered = texts(&lead(&mut node).expect("the disk works again"));
    assert!(
        recovered.len() >= acknowledged.len(),
        "crash at {crash_at}: an acknowledged entry is lost"
    );
    assert_eq!(
        recovered,
        proposed[..recovered.len()],
        "crash at {crash_at}: the entries differ from the proposals"
    );
    let after = propose(&mut node, &["after"]).expect("the disk works again");
    assert_eq!(texts(&after), ["after"]);
}

#[test]
fn checkpoint_truncates_the_wal_and_later_entries_are_replayed() {
    let disk = SimDisk::new();
    let mut node = open(&disk, &SnapshotMark::default()).expect("the node opens with an empty log");
    lead(&mut node).expect("the disk works");
    let long = "x".repeat(1000);
    let mut last = Entry::default();
    for _ in 0..20 {
        last = propose(&mut node, &[&long]).expect("the disk works").remove(0);
    }
    let mark = SnapshotMark { index: last.index, term: last.term, conf_state: Some(conf_state()) };
    node.writer.sync_commit(mark.index).expect("the disk works");
    node.writer.checkpointed(&mark, 0).expect("the disk works");
    propose(&mut node, &["behind the checkpoint"]).expect("the disk works");
    drop(node);
    disk.restart(Loss::Unsynced);
    let mut node = open(&disk, &mark).expect("the log goes back to the checkpoint");
    assert_eq!(texts(&lead(&mut node).expect("the disk works")), ["behind the checkpoint"]);
    drop(node);
    disk.restart(Loss::Unsynced);
    let error = open(&disk, &SnapshotMark::default()).err();
    assert!(matches!(error, Some(Error::Wal(_))), "the start of the log was removed: {error:?}");
}

#[test]
fn store_ahead_of_the_log_is_rejected() {
    let start = InitialState {
        hard_state: Default::default(),
        mark: EntryId::default(),
        entries: Vec::new(),
        conf_state: conf_state(),
        applied: 5,
    };
    let refused = etched_consensus::Node::new(&config(), start).err();
    assert!(matches!(refused, Some(Error::StoreAheadOfLog { applied: 5, last: 0 })));
}

/// The commit index on disk can lag behind the applied index, because a write that changes only the commit index is not
/// fsynced. raft-rs would panic if it were started in that state.
#[test]
fn applied_index_ahead_of_the_synced_commit_index_counts_as_committed() {
    let entry = |index| Entry { term: 1, index, ..Entry::default() };
    let start = InitialState {
        hard_state: etched_wal::HardState { term: 1, vote: ID, commit: 1 },
        mark: EntryId::default(),
        entries: (1..=5).map(entry).collect(),
        conf_state: conf_state(),
        applied: 4,
    };
    let node = etched_consensus::Node::new(&config(), start).expect("the log has the entries");
    assert_eq!(node.commit(), 4);
}
