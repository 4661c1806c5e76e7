//! Keeps a member with a full disk in standby until it has more space or its cluster needs it.

use std::time::Duration;

use etched_wal::disk::Disk;

use super::round::{StandbyHost, StandbyState, Step, Wait};
use crate::lifecycle::WaitReason;
use crate::repair::evidence::damage::FullDisk;
use crate::repair::evidence::survey::Survey;
use crate::state::clock;

/// The member starts when a volume has gained this much free space.
const GAINED_BYTES: u64 = 8 << 20;
/// The member also starts after this long. Free space does not reflect a raised quota, and the cluster may hold less
/// data by then.
const RETRY_INTERVAL: Duration = Duration::from_mins(5);

pub(super) fn step<D: Disk>(
    round: &StandbyState<'_, D, impl StandbyHost>,
    survey: &Survey,
    found: &FullDisk,
) -> Step {
    let free = round.files.free_bytes();
    if free.saturating_sub(found.free_bytes) >= GAINED_BYTES
        || clock::since(round.began) >= RETRY_INTERVAL
        || !survey.can_spare(found)
    {
        return Step::Start;
    }
    let otherwise = if survey.has_quorum() { "; or replace the member" } else { "" };
    Step::Wait(Wait {
        reason: WaitReason::FullDisk,
        local_state: format!("a full disk, with {free} free bytes"),
        cause: "the other members have space, and continue without this one".to_owned(),
        advice: format!("make space on the disk, and this member returns by itself{otherwise}"),
    })
}
