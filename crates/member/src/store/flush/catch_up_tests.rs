//! Tests of a follower that catches up on a disk with little space. The test acts as the leader.

use std::ops::Range;

use bytes::Bytes;
use etched_apply::raft_request::{RequestKind, encode_message};
use etched_cluster::initial::InitialMember;
use etched_proto::{etcdserverpb as pb, raftpb};
use etched_settings::Config;
use etched_sim::{Loss, Rng, SimDisk};

use crate::raft::stepped::{SteppedMember, Thread};
use crate::testing;

type Member = SteppedMember<SimDisk>;

const MIB: u64 = 1 << 20;
const TERM: u64 = 2;
/// The log begins with an entry for each member.
const MEMBERS: u64 = 3;
/// Eight such records make 2 MiB.
const RECORD_BYTES: usize = 256 << 10;

fn start(disk: &SimDisk) -> Member {
    let member = |number| InitialMember {
        name: format!("member{number}"),
        peer_urls: vec![format!("http://127.0.1.{number}:2380")],
    };
    let config = Config {
        name: member(0).name,
        initial_cluster: (0..MEMBERS).map(member).collect(),
        commit_bytes: MIB as usize,
        log_beside: false,
        ..testing::config()
    };
    SteppedMember::new(testing::start_as(disk, config).expect("the member starts"))
        .expect("the disk works")
}

fn volume(bytes: u64) -> SimDisk {
    let disk = SimDisk::new();
    disk.set_store_volume(bytes);
    disk
}

fn puts(keys: Range<u8>) -> Vec<Bytes> {
    let put = |key: u8| {
        let value = Rng::new(key.into()).bytes(RECORD_BYTES).into();
        let put = pb::PutRequest { key: vec![key].into(), value, ..Default::default() };
        encode_message(1, RequestKind::Put, &put)
    };
    keys.map(put).collect()
}

/// Builds a message with the entries of `log` at `positions`. The first `committed` entries are committed.
fn append(
    member: &Member,
    log: &[Bytes],
    positions: Range<usize>,
    committed: usize,
) -> raftpb::Message {
    let to = member.state.member_id.get();
    let index = MEMBERS + positions.start as u64;
    let entry = |(index, data): (u64, &Bytes)| raftpb::Entry {
        term: Some(TERM),
        index: Some(index),
        data: Some(data.clone()),
        ..Default::default()
    };
    raftpb::Message {
        r#type: Some(raftpb::MessageType::MsgApp as i32),
        from: member.node().conf_state().voters.into_iter().find(|id| *id != to),
        to: Some(to),
        term: Some(TERM),
        log_term: Some(if index == MEMBERS { 1 } else { TERM }),
        index: Some(index),
        commit: Some(MEMBERS + committed as u64),
        entries: (index + 1..).zip(&log[positions]).map(entry).collect(),
        ..Default::default()
    }
}

/// Sends each missing entry in its own message, before the WAL writes any of them. `committed` is called with the
/// entry's position. Returns the member's resulting number of entries.
fn burst(member: &mut Member, log: &[Bytes], committed: impl Fn(usize) -> usize) -> usize {
    let count = |member: &Member| (member.node().last_index() - MEMBERS) as usize;
    for position in count(member)..log.len() {
        let message = append(member, log, position..position + 1, committed(position));
        crate::peers::receive(&member.state.raft, &member.state.peers, message)
            .expect("the message is valid");
    }
    member.settle().expect("the disk works");
    count(member)
}

#[test]
fn catch_up_entries_are_appended_only_as_fast_as_the_store_flushes() {
    let mut member = start(&volume(16 * MIB));
    let log = puts(0..16);
    assert_eq!(burst(&mut member, &log, |_| log.len()), 8);
    assert_eq!(burst(&mut member, &log, |_| log.len()), 8);
    while member.state.reader.memory_bytes() > 0 {
        member.flush().expect("the disk has space");
    }
    assert_eq!(burst(&mut member, &log, |_| log.len()), 16);
}

#[test]
fn catch_up_limit_is_relaxed_for_uncommitted_entries_or_a_large_disk() {
    let log = puts(0..34);
    assert_eq!(burst(&mut start(&volume(16 * MIB)), &log, |position| position), 33);
    assert_eq!(burst(&mut start(&volume(16 * MIB)), &log, |_| 0), 34);
    assert_eq!(burst(&mut start(&SimDisk::new()), &log, |_| log.len()), 34);
}

#[test]
fn flush_without_space_releases_the_wal_retained_for_peers() {
    let disk = SimDisk::new();
    let log = puts(0..9);
    let mut member = start(&disk);
    for count in 1..=log.len() {
        member.flush().expect("the disk has space");
        burst(&mut member, &log[..count], |_| count);
    }
    let before = disk.reserved_bytes();
    disk.set_store_free_bytes(Some(MIB + MIB / 8));
    member.flush().expect("a full disk is not an error");
    assert!(disk.reserved_bytes() + MIB < before);
    disk.restart(Loss::Unsynced);
    assert_eq!(start(&disk).node().last_index(), member.node().last_index());
}

/// Builds three rounds of 4 MiB of puts. After each round, all keys but one are deleted and compacted. Two rounds do
/// not fit into 8 MiB.
fn rounds() -> Vec<Bytes> {
    let mut log = Vec::new();
    for round in 0..3 {
        log.extend(puts(round..round + 16));
        let key = vec![round + 1].into();
        let range_end = vec![u8::MAX].into();
        let deletion = pb::DeleteRangeRequest { key, range_end, ..Default::default() };
        log.push(encode_message(1, RequestKind::DeleteRange, &deletion));
        let revision = 1 + 17 * i64::from(round + 1);
        let compaction = pb::CompactionRequest { revision, physical: false };
        log.push(encode_message(1, RequestKind::Compaction, &compaction));
    }
    log
}

/// Applies all of `log` before any of it reaches the database file.
fn apply_all(disk: &SimDisk, log: &[Bytes]) -> Member {
    let mut member = start(disk);
    member.receive(append(&member, log, 0..log.len(), log.len())).expect("the disk works");
    member
}

/// Runs the flusher until `done` returns true. The sweep runs only while the flusher is idle.
fn store_until(member: &mut Member, done: impl Fn(&Member) -> bool) {
    for _ in 0..200 {
        if done(member) {
            return;
        }
        if !member.has_work(Thread::Flusher) {
            member.sweep().expect("the disk works");
        }
        member.flush().expect("a full disk is not an error");
    }
    panic!("the store is stuck at {:?}", member.state.store.storage.applied());
}

#[test]
fn compaction_frees_space_for_blocked_flushes_even_after_a_crash() {
    let log = rounds();
    let outcome = |mut member: Member| {
        store_until(&mut member, |member| {
            let state = &member.state;
            !member.is_sweeping()
                && !state.store.flush.is_removing()
                && state.reader.memory_bytes() == 0
        });
        let hash = member.state.reader.hash_kv(0).expect("the store is intact");
        (hash, member.state.store.storage.view().counts().records)
    };
    let expected = outcome(apply_all(&SimDisk::new(), &log));
    let disk = volume(8 * MIB);
    let mut member = apply_all(&disk, &log);
    store_until(&mut member, |member| member.state.store.disk.file_is_full());
    let storage = &member.state.store.storage;
    let stored = storage.applied();
    let records = storage.view().counts().records;
    store_until(&mut member, |member| member.state.store.storage.view().counts().records < records);
    assert!(stored.index < member.applied() && member.state.reader.memory_bytes() > 0);
    disk.restart(Loss::Unsynced);
    assert_eq!(outcome(start(&disk)), expected);
}
