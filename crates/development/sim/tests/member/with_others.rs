//! Crash tests for a member of a multi-member cluster. Such a member writes its WAL on a separate thread.
//!
//! The other member is a learner that never starts. So the state after a crash depends only on this member's disk, and
//! each start waits for an election.

use super::*;

const LEARNER: u64 = 9;

/// Returns settings that make elections almost instant.
fn config() -> Config {
    Config {
        heartbeat_interval: Duration::from_millis(1),
        election_timeout: Duration::from_millis(10),
        ..super::config()
    }
}

/// Waits for a write, which completes once the member is the leader and has applied its whole WAL.
async fn settle(member: &MemberState, acked: &mut Acknowledged) {
    let put = pb::PutRequest { key: "settled".into(), ..Default::default() };
    let revision = propose(member, RequestKind::Put, &put).await.expect("the disk has no fault");
    acked.puts.insert(revision, ("settled".to_owned(), String::new()));
}

fn crash_case(seed: u64) {
    let mut rng = Rng::new(seed);
    let disk = SimDisk::new();
    let mut acked = Acknowledged::default();
    let first = start_as(&disk, config()).expect("the member starts on an empty disk");
    with_member(first, async |member, _| {
        change_member(&member, ConfChangeKind::AddLearnerNode, LEARNER).await;
    });
    disk.restart(Loss::Process);
    for round in 0..4 {
        let crash_at = rng.below_u64(900);
        let loss = any_loss(&mut rng);
        let case = format!("seed {seed}, round {round}, crash after {crash_at}, {loss:?}");
        disk.crash_after(crash_at);
        if let Ok(parts) = start_as(&disk, config()) {
            with_member(parts, async |member, stopped| {
                write(member, stopped, &mut rng, &mut acked).await
            });
        }
        disk.restart(loss);
        let parts = start_as(&disk, config()).unwrap_or_else(|error| panic!("{case}: {error}"));
        with_member(parts, async |member, _| {
            settle(&member, &mut acked).await;
            check(&member, &acked, &case);
            assert!(member.cluster.read().members.contains_key(&LEARNER), "{case}");
        });
        disk.restart(Loss::Process);
    }
}

#[test]
fn crash_at_any_step_of_the_wal_thread_loses_no_acknowledged_write() {
    for seed in 0..etched_fuzz::gate_or_all(6, 20) {
        crash_case(seed);
    }
}
