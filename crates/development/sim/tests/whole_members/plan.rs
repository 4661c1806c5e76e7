//! The list of external events that a seed generates for a cluster.
//!
//! Each action has its own seed, and message loss and delay use separate random numbers. Removing actions therefore
//! leaves the rest of a run largely unchanged, which allows shrinking a failure.

use etched_fuzz::Rng;

/// Something that happens at one step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Action {
    pub(crate) step: u64,
    pub(crate) kind: Kind,
    /// The seed for the action's random details.
    pub(crate) seed: u64,
}

/// The kind of an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A client proposes a request.
    Propose,
    /// The leader gets a burst of valid puts, which fills the streams of slow watchers. A compaction may follow.
    Burst,
    /// Users and roles are created, and authentication is enabled.
    EnableAuth,
    /// A linearizable read.
    Read,
    /// A client renews all leases.
    Renew,
    /// A client starts a watch, or resumes it on another member.
    Watch,
    /// A client reads its watch events.
    Receive,
    /// A member reads old events for slow watches.
    CatchUp,
    Defragment,
    Crash,
    /// The disk fails at one of its next operations.
    CrashSoon,
    /// The process is killed and started again at once, while messages for it are still in flight.
    Restart,
    /// The WAL disk or the database disk becomes slow, hung or full.
    DiskFault,
    RepairDisks,
    Start,
    /// The process is paused.
    Pause,
    /// Creates a new network partition.
    Partition,
    /// The leader is starved of CPU.
    Starve,
    /// The leader's links lose large messages.
    LoseLargeMessages,
    /// Ends the three faults above.
    Heal,
    ChangeMember,
    RemoveVoter,
    TransferLeader,
    /// The leader's process is killed.
    KillLeader,
    /// The leader keeps running, but refuses or resets the connections of some members.
    Refuse,
    /// A member's store is damaged, and is replaced with a copy from another member.
    Repair,
}

/// Each kind with its default weight.
const SHARES: [(Kind, u64); 23] = [
    (Kind::Propose, 300),
    (Kind::Burst, 10),
    (Kind::EnableAuth, 3),
    (Kind::Read, 40),
    (Kind::Renew, 30),
    (Kind::Watch, 20),
    (Kind::Receive, 60),
    (Kind::CatchUp, 40),
    (Kind::Defragment, 4),
    (Kind::Crash, 6),
    (Kind::CrashSoon, 6),
    (Kind::Restart, 4),
    (Kind::DiskFault, 6),
    (Kind::RepairDisks, 12),
    (Kind::Start, 25),
    (Kind::Pause, 4),
    (Kind::Partition, 6),
    (Kind::Heal, 8),
    (Kind::ChangeMember, 8),
    (Kind::TransferLeader, 4),
    (Kind::KillLeader, 4),
    (Kind::Refuse, 8),
    (Kind::Repair, 10),
];

/// Draws actions of all kinds.
pub(crate) fn mixed(seed: u64) -> Vec<Action> {
    let mut rng = Rng::new(seed);
    let shares = SHARES.map(|(kind, share)| {
        let needed = matches!(kind, Kind::Propose | Kind::Start | Kind::Receive);
        let multiplier = if needed { rng.pick(&[2, 4]) } else { rng.pick(&[0, 1, 2, 2, 4, 10]) };
        (kind, share * multiplier)
    });
    let total_shares: u64 = shares.iter().map(|(_, share)| share).sum();
    let steps = 400 + rng.below_u64(800);
    let mut actions: Vec<Action> = (0..100 + rng.below(400))
        .map(|_| {
            let mut remaining = rng.below_u64(total_shares);
            let drawn = shares.iter().find(|(_, share)| {
                let is_drawn = remaining < *share;
                remaining = remaining.saturating_sub(*share);
                is_drawn
            });
            let kind = drawn.map_or(Kind::Propose, |(kind, _)| *kind);
            Action { step: 1 + rng.below_u64(steps), kind, seed: rng.next_u64() }
        })
        .collect();
    // These faults last until the next `Heal`, and need seconds to have an effect, so a few are enough.
    for _ in 0..rng.pick(&[0, 0, 0, 1, 2]) {
        let kind = rng.pick(&[Kind::Starve, Kind::LoseLargeMessages]);
        actions.push(Action { step: 1 + rng.below_u64(steps), kind, seed: rng.next_u64() });
    }
    actions.sort_by_key(|action| action.step);
    actions
}

/// Draws removals of voters in quick succession, with a few other actions between them.
pub(crate) fn removals(seed: u64) -> Vec<Action> {
    let mut rng = Rng::new(seed);
    let removal_chance = rng.pick(&[0, 5, 30, 100]);
    let mut actions = Vec::new();
    for step in 0..150 {
        let other = rng.pick(&[Kind::Start, Kind::Start, Kind::Read, Kind::TransferLeader]);
        for (kind, chance) in
            [(Kind::RemoveVoter, removal_chance), (Kind::Propose, 20), (other, 10)]
        {
            if rng.chance(chance) {
                actions.push(Action { step, kind, seed: rng.next_u64() });
            }
        }
    }
    actions
}
