//! Keeps one member's full disk from blocking writes in the whole cluster.
//!
//! ```text
//! disk full ──> do the peers with space form a quorum? ─────┬─ no ──> raise NOSPACE; check again later
//!                                                           └─ yes ─> no alarm; standby, unless space is freed soon
//! ```
//! etcd exits on a full disk, and its cluster keeps working. Raising the alarm is better only if the cluster could not
//! continue without this member.

use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_apply::raft_request::RequestKind;
use etched_proto::etcdserverpb::alarm_request::AlarmAction;
use etched_proto::etcdserverpb::{AlarmRequest, AlarmType};
use etched_settings::Gate;
use etched_wal::disk::Disk;
use prost::Message as _;

use super::monitor;
use crate::repair::evidence::damage::{DataFault, FullDisk};
use crate::repair::evidence::files::RepairFiles;
use crate::repair::protocol::survey::Survey;
use crate::state::member::MemberState;
use crate::store::upkeep::alarm;

/// Interval between peer surveys. It gives a follower time to free space, for example by replaying a compaction.
const INTERVAL: Duration = Duration::from_secs(2);

/// Watches for a full disk, and returns after stopping the member because of one.
pub(crate) async fn run<D: Disk>(member: &MemberState, files: &RepairFiles<D>) {
    let disk = &member.store.disk;
    while member.config.has(Gate::SelfRepair) {
        disk.defers_alarm.store(true, Ordering::Release);
        disk.found_full.notified().await;
        let mut has_waited = false;
        let mut free_bytes = u64::MAX;
        while disk.lacks_space() {
            let free_now = files.free_bytes();
            free_bytes = free_bytes.min(free_now);
            let usable_bytes = free_now.saturating_add(member.store.measured_sizes().total_bytes);
            let members = member.cluster.members();
            let survey = monitor::survey_members(member).await;
            let full_disk =
                FullDisk { own: member.identity.as_caller(), members, free_bytes, usable_bytes };
            let can_leave = survey.can_spare(&full_disk);
            if !can_leave && disk.defers_alarm.load(Ordering::Acquire) {
                // Write the marker now, because the member may restart before it has applied its alarm.
                alarm::set_own_marker(
                    &member.lifecycle.threads,
                    &member.store.pins,
                    &files.paths,
                    true,
                )
                .await;
            }
            disk.defers_alarm.store(can_leave, Ordering::Release);
            if !can_leave {
                member.alarms.raise_alarm(AlarmType::Nospace);
            } else if disk.lacks_space()
                && (has_waited || member.raft.is_leader())
                && disarm_own_alarm(member, &survey).await
            {
                return member.stop_for(DataFault::FullDisk(full_disk));
            }
            has_waited = true;
            tokio::time::sleep(INTERVAL).await;
        }
        // Wake the rejected clients, which are waiting for an alarm that will not be raised.
        member.raft.alarm_raised.notify_waiters();
    }
}

/// Disarms this member's NOSPACE alarm. The member may be unaware of the alarm, because it accepts no entries while its
/// disk is full. Returns false if the next survey has to confirm that the alarm is gone.
async fn disarm_own_alarm(member: &MemberState, survey: &Survey) -> bool {
    if !member.config.has(Gate::AutoDisarm) {
        return true;
    }
    let member_id = member.member_id.get();
    let alarm = AlarmType::Nospace as i32;
    let request = AlarmRequest { action: AlarmAction::Deactivate as i32, member_id, alarm };
    let outcome = member.proposals.submit_as_server(RequestKind::Alarm, &request.encode_to_vec());
    let _ = tokio::time::timeout(member.config.election_timeout, outcome).await;
    member.raft.leader().is_some()
        && !survey.views().any(|view| view.alarms.contains(&(member_id, alarm)))
}
