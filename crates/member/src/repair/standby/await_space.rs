//! Keeps a member with a full disk in standby until it has more space or its cluster needs it.

use std::time::Duration;

use etched_wal::disk::Disk;

use super::standby_state::{StandbyHost, StandbyState, Step, Wait};
use crate::lifecycle::WaitReason;
use crate::repair::evidence::damage::FullDisk;
use crate::repair::protocol::survey::Survey;
use crate::state::clock;

/// The member starts when a volume has gained this much free space.
const GAINED_BYTES: u64 = 8 << 20;
/// The member also starts after this long. Free space does not reflect a raised quota, and the cluster may hold less
/// data by then.
const RETRY_INTERVAL: Duration = Duration::from_mins(5);

pub(super) fn step<D: Disk>(
    state: &StandbyState<'_, D, impl StandbyHost>,
    survey: &Survey,
    full_disk: &FullDisk,
) -> Step {
    let free = state.files.free_bytes();
    if free.saturating_sub(full_disk.free_bytes) >= GAINED_BYTES
        || clock::since(state.began) >= RETRY_INTERVAL
        || !survey.can_spare(full_disk)
    {
        return Step::Start;
    }
    let alternative = if survey.has_quorum() { "; or replace the member" } else { "" };
    Step::Wait(Wait {
        reason: WaitReason::FullDisk,
        local_state: format!("a full disk, with {free} free bytes"),
        cause: "the other members have space, and continue without this one".to_owned(),
        advice: format!("make space on the disk, and this member returns by itself{alternative}"),
    })
}
