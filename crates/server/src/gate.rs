//! Feature gates as a type, so that the compiler finds a misspelt one.

use etched_member::config::{FEATURES, Feature};

/// A feature gate, as `--feature-gates` names it. Those without an effect in etched are left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Gate {
    /// Compares the hashes of compactions between members.
    CompactHashCheck,
    /// Compares the data with that of other members before it serves.
    InitialCorruptCheck,
    /// Replicates the remaining time of leases.
    LeaseCheckpoint,
    /// Stores that time too.
    LeaseCheckpointPersist,
    /// Connects to other members from the advertised peer address.
    SetMemberLocalAddr,
    /// Reports NOT_SERVING during a defragmentation.
    StopGRPCServiceOnDefrag,
    /// Replaces a dead leader at once.
    FastFailover,
    /// Leads only if no other member can.
    AvoidLeadership,
    /// Replaces a damaged store with that of another member.
    SelfRepair,
    /// Joins the cluster as a new member if it has no log, or a damaged one.
    AutoJoin,
    /// Ends alarm NOSPACE when there is space again.
    AutoDisarm,
    /// Shrinks the file when much of it is free.
    AutoDefrag,
    /// Compacts the oldest history near the quota.
    CompactNearQuota,
    /// Keeps the entries that an absent member lacks.
    KeepLogForAbsentMembers,
}

impl Gate {
    /// Its name, stage and default.
    pub(crate) fn feature(self) -> Feature {
        let name = format!("{self:?}");
        *FEATURES.iter().find(|feature| feature.name == name).expect("each gate has a default")
    }
}

#[cfg(test)]
mod tests {
    use super::Gate::*;
    use super::*;

    #[test]
    fn each_gate_that_has_an_effect_of_its_own_is_a_variant() {
        let gates = [
            CompactHashCheck,
            InitialCorruptCheck,
            LeaseCheckpoint,
            LeaseCheckpointPersist,
            SetMemberLocalAddr,
            StopGRPCServiceOnDefrag,
            FastFailover,
            AvoidLeadership,
            SelfRepair,
            AutoJoin,
            AutoDisarm,
            AutoDefrag,
            CompactNearQuota,
            KeepLogForAbsentMembers,
        ];
        let known = gates.map(Gate::feature);
        let others = FEATURES.iter().filter(|feature| !known.contains(feature));
        let others: Vec<_> = others.map(|feature| feature.name).collect();
        assert_eq!(
            others,
            [
                "AllAlpha",
                "AllBeta",
                "FastLeaseKeepAlive",
                "PriorityRequest",
                "TxnModeWriteWithSharedBuffer"
            ]
        );
    }
}
