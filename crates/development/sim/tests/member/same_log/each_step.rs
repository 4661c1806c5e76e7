//! Tests a crash at each step of a compaction. `received_snapshot.rs` has similar tests for receiving a snapshot, and
//! the [`defragment`](etched_member::store::flush::defragment) module has them for copying the database file.

use bytes::Bytes;
use etched_apply::raft_request::{self, RequestKind};
use etched_consensus::Entry;
use etched_member::raft::stepped::Error;
use etched_proto::etcdserverpb as pb;
use etched_settings::Config;
use etched_sim::{Loss, SimDisk};
use prost::Message;

use super::SteppedMember;
use super::facts::{self, Facts};
use super::leader::{self, Leader};
use crate::received_snapshot::copy;
use crate::start_as;

/// The number of keys, which is more than one sweep step (a batch of compaction work) can process. Each key has
/// versions below and above the compact revision, and is deleted once, either before or after that revision.
const KEYS: i64 = 80;
const COMPACT_REVISION: i64 = 1 + 3 * KEYS;

/// A log that ends with a compaction.
fn log() -> Leader {
    let mut leader = Leader::new();
    let mut requests: Vec<(RequestKind, Vec<u8>)> = Vec::new();
    for round in 0..5 {
        for number in 0..KEYS {
            let key = Bytes::from(format!("key{number}"));
            requests.push(if (round + number) % 4 == 1 && round > 0 {
                let delete = pb::DeleteRangeRequest { key, ..Default::default() };
                (RequestKind::DeleteRange, delete.encode_to_vec())
            } else {
                let put =
                    pb::PutRequest { key, value: vec![b'v'; 99].into(), ..Default::default() };
                (RequestKind::Put, put.encode_to_vec())
            });
        }
    }
    let compaction = pb::CompactionRequest { revision: COMPACT_REVISION, physical: true };
    requests.push((RequestKind::Compaction, compaction.encode_to_vec()));
    let entry = |((kind, body), index): ((RequestKind, Vec<u8>), u64)| Entry {
        term: 1,
        index,
        data: raft_request::encode(index, kind, &body),
        ..Entry::default()
    };
    let entries = requests.into_iter().zip(leader.last() + 1..).map(entry).collect();
    leader.extend(entries);
    leader
}

fn start(disk: &SimDisk) -> Result<SteppedMember, Error> {
    // Sweep in small steps, and make each commit a checkpoint.
    let config = Config { compaction_batch: 1, checkpoint_log_bytes: 0, ..leader::config(0) };
    SteppedMember::new(start_as(disk, config)?)
}

fn replicate_up_to(member: &mut SteppedMember, leader: &Leader, last: u64) -> Result<(), Error> {
    match member.applied() {
        applied if applied < last => {
            member.receive(leader.append(member.state.member_id.get(), applied, last, last))
        }
        _ => Ok(()),
    }
}

/// Runs a whole compaction, from applying its entry to removing the last record.
fn compact(member: &mut SteppedMember, leader: &Leader) -> Result<Facts, Error> {
    replicate_up_to(member, leader, leader.last())?;
    while member.is_sweeping() {
        member.sweep()?;
        member.flush()?;
    }
    member.flush()?;
    Ok(facts::collect(&member.state, true))
}

/// Returns the disk of a member that has applied everything except the compaction.
fn before(leader: &Leader) -> SimDisk {
    let disk = SimDisk::new();
    let mut member = start(&disk).expect("the member starts on an empty disk");
    replicate_up_to(&mut member, leader, leader.last() - 1).expect("the disk has no fault");
    member.stop().expect("the disk has no fault");
    disk.restart(Loss::Process);
    disk
}

/// Runs one crash case, and returns whether the crash happened.
fn crash_case(
    before: &SimDisk,
    leader: &Leader,
    expected: &Facts,
    crash_at: u64,
    loss: Loss,
) -> bool {
    let case = format!("crash after {crash_at}, {loss:?}");
    let disk = copy(before);
    let mut member = start(&disk).expect("the disk has no fault");
    disk.crash_after(crash_at);
    let result = compact(&mut member, leader);
    let crashed = disk.has_crashed();
    assert!(crashed || result.is_ok(), "{case}");
    disk.restart(loss);
    // From here on, the old member cannot access any file.
    drop(member);
    let mut member = start(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
    let facts = compact(&mut member, leader).unwrap_or_else(|error| panic!("{case}: {error}"));
    if let Some(difference) = facts::difference(expected, &facts) {
        panic!("{case}: {difference}");
    }
    crashed
}

#[test]
fn crash_during_compaction_does_not_change_the_result() {
    let leader = log();
    let before = before(&leader);
    let mut member = start(&copy(&before)).expect("the disk has no fault");
    let expected = compact(&mut member, &leader).expect("the disk has no fault");
    let mut steps = 0;
    let loss = |step| if step % 3 == 2 { Loss::Torn(step) } else { Loss::Unsynced };
    while crash_case(&before, &leader, &expected, steps, loss(steps)) {
        steps += 1;
    }
    assert!(steps > 25, "only {steps} steps");
}
