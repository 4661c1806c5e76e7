//! Keeps the full disk of one member from stopping the writes of its cluster.
//!
//! ```text
//! the disk is full ──> are the others a quorum with space? ─┬─ no ──> alarm NOSPACE; ask again later
//!                                                           └─ yes ─> no alarm; standby, unless space gets free soon
//! ```
//! etcd exits on a full disk, and its cluster goes on. The alarm is better only if the cluster could not.

use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_apply::raft_request::Field;
use etched_proto::etcdserverpb::alarm_request::AlarmAction;
use etched_proto::etcdserverpb::{AlarmRequest, AlarmType};
use etched_wal::disk::Disk;
use prost::Message as _;

use super::monitor;
use crate::state::clock;
use crate::state::gate::Gate;
use crate::state::member::MemberState;
use crate::state::repair::damage::{Finding, FullDisk};
use crate::state::repair::files::RepairFiles;

/// The pause between two surveys. A follower has this time to free space, as one that replays a compaction does.
const INTERVAL: Duration = Duration::from_secs(2);

/// Returns when it has stopped the member.
pub(crate) async fn run<D: Disk>(shared: &MemberState, files: &RepairFiles<D>) {
    let disk = &shared.store.disk;
    while shared.config.has(Gate::SelfRepair) {
        disk.holds_alarm.store(true, Ordering::Release);
        disk.found_full.notified().await;
        let (mut has_waited, mut free_bytes) = (false, u64::MAX);
        while disk.lacks_space() {
            free_bytes = free_bytes.min(files.free_bytes());
            let (cluster_id, members) = (shared.cluster_id, shared.members());
            let others = monitor::urls_of_others(shared);
            let survey = monitor::ask(&shared.config, &shared.peers, &others).await;
            let is_spared = survey.is_quorum_with_space(cluster_id, &members);
            disk.holds_alarm.store(is_spared, Ordering::Release);
            if !is_spared {
                shared.raise(AlarmType::Nospace);
            } else if disk.lacks_space()
                && (has_waited || shared.is_leader())
                && withdraw_alarm(shared).await
            {
                return shared.stop_for(Finding::FullDisk(FullDisk {
                    cluster_id,
                    members,
                    free_bytes,
                }));
            }
            has_waited = true;
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

/// Disarms an alarm that this member raised while the others needed it. Returns false if there is no leader for that.
async fn withdraw_alarm(shared: &MemberState) -> bool {
    let (member_id, alarm) = (shared.member_id, AlarmType::Nospace as i32);
    let is_active = shared.cluster().alarms.contains(&(member_id, alarm));
    if !shared.config.has(Gate::AutoDisarm)
        || !shared.store.own_alarm.may_stand(is_active, clock::now())
    {
        return true;
    }
    let request = AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
    let outcome = shared.propose_as_server(Field::Alarm, &request.encode_to_vec());
    // A member that takes no entries does not learn the outcome.
    let _ = tokio::time::timeout(shared.config.request_timeout(), outcome).await;
    shared.leader() != 0
}
