//! Declares the feature gates. The flag, its help, the metrics and the library all use this one table.

use std::fmt;

/// The origin of a gate, and its stage in etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Alpha,
    Beta,
    /// Beta in etcd 3.8; rejected by etcd 3.7.
    Newer,
    /// Specific to etched.
    Own,
}

macro_rules! gates {
    ($($name:ident, $stage:ident, $default:literal, $help:literal;)*) => {
        /// A feature gate, as `--feature-gates` names it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Gate {
            $(#[doc = $help] $name,)*
        }

        impl Gate {
            /// All gates of etcd 3.7, sorted by name, followed by the gates that etcd 3.7 lacks.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            const fn row(self) -> (&'static str, Stage, bool, &'static str) {
                match self {
                    $(Self::$name => (stringify!($name), Stage::$stage, $default, $help),)*
                }
            }
        }
    };
}

gates! {
    CompactHashCheck, Alpha, true, "compare data hashes between members at every compaction";
    FastLeaseKeepAlive, Beta, true, "renew a known lease without waiting for pending entries to be applied";
    InitialCorruptCheck, Alpha, false, "compare data hashes with the other members before serving clients";
    LeaseCheckpoint, Alpha, false, "preserve the remaining TTL of leases across leader changes";
    LeaseCheckpointPersist, Alpha, false, "also preserve the remaining TTL across restarts; requires LeaseCheckpoint";
    PriorityRequest, Alpha, false, "give lease revocations priority under overload; has no effect in etched";
    SetMemberLocalAddr, Alpha, false, "connect to peers from the address in --initial-advertise-peer-urls";
    StopGRPCServiceOnDefrag, Alpha, false, "report NOT_SERVING to gRPC health checks during a defragmentation";
    TxnModeWriteWithSharedBuffer, Beta, true, "share one read buffer within a transaction; has no effect in etched";
    FastFailover, Own, true, "replace a dead leader immediately, and retry the writes that were lost with it";
    AvoidLeadership, Own, false, "act as leader only if no other member can";
    SelfRepair, Own, true, "compare data with the other members, and replace a corrupt database with a peer's copy";
    AutoJoin, Own, false, "join the cluster automatically as a learner, including after the loss of the WAL or the volume";
    AlwaysJoin, Own, false, "with AutoJoin, also rejoin after being removed, and regardless of how many members have lost their volumes";
    AutoDisarm, Own, true, "clear the NOSPACE alarm once space is available again";
    AutoDefrag, Own, true, "defragment automatically when much of the database file is unused";
    CompactNearQuota, Own, false, "compact the oldest revisions when the database approaches its quota";
    KeepLogForAbsentMembers, Own, true, "keep up to 256 MiB of raft log in memory, so that an offline member can catch up";
    HoldClusterVersion, Own, false, "keep the cluster version of an older etcd, so that you can roll back to that etcd";
    ReplaceUselessLeader, Own, true, "transfer leadership if the leader is starved of CPU, or if its links drop large packets";
    NonBlockingDefrag, Newer, true, "serve requests during a defragmentation, as etcd 3.8 does; etched always does this";
    RedirectClients, Own, false, "redirect Go clients to their other endpoints while this member cannot serve requests";
    HideUnjoinedMember, Own, true, "leave gRPC connections waiting while this member cannot join a cluster that has a quorum without it";
    EagerWatchProgress, Own, true, "after a progress request, notify the stream's watchers of new revisions for 120 ms";
}

impl Gate {
    /// The gate with this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|gate| gate.name() == name)
    }

    /// Returns the gate's name in `--feature-gates`.
    pub const fn name(self) -> &'static str {
        self.row().0
    }

    /// Returns whether the gate is enabled by default.
    pub const fn is_on_by_default(self) -> bool {
        self.row().2
    }

    /// Returns the gate's help text.
    pub const fn help(self) -> &'static str {
        self.row().3
    }

    /// Returns whether the gate also exists in etcd 3.7. `AllAlpha` and `AllBeta` affect only those gates.
    pub const fn is_of_etcd(self) -> bool {
        matches!(self.row().1, Stage::Alpha | Stage::Beta)
    }

    /// Returns whether the gate is beta rather than alpha.
    pub const fn is_beta(self) -> bool {
        matches!(self.row(), (_, Stage::Beta | Stage::Newer, ..) | (_, Stage::Own, true, _))
    }

    /// If this etcd gate has no effect in etched, returns the reason.
    pub const fn why_without_effect(self) -> Option<&'static str> {
        match self {
            Self::FastLeaseKeepAlive => {
                Some("committed entries are already applied when a keepalive arrives")
            }
            Self::PriorityRequest => Some(
                "requests do not queue between commit and apply, and expired leases are always revoked first",
            ),
            Self::TxnModeWriteWithSharedBuffer => Some("etched does not use bbolt"),
            Self::NonBlockingDefrag => Some("a defragmentation never blocks requests"),
            _ => None,
        }
    }
}

/// The state of every feature gate. A gate that has not been set has its default.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Gates {
    enabled: [bool; Gate::ALL.len()],
    all_alpha: bool,
    all_beta: bool,
}

impl Gates {
    /// Whether a gate is on.
    pub const fn is_on(&self, gate: Gate) -> bool {
        self.enabled[gate as usize]
    }

    /// Switches a gate on or off.
    pub const fn set(&mut self, gate: Gate, enabled: bool) {
        self.enabled[gate as usize] = enabled;
    }

    /// Switches all alpha gates of etcd, as `AllAlpha` does.
    pub fn set_all_alpha(&mut self, enabled: bool) {
        self.all_alpha = enabled;
        self.set_stage(Stage::Alpha, enabled);
    }

    /// Switches all beta gates of etcd, as `AllBeta` does.
    pub fn set_all_beta(&mut self, enabled: bool) {
        self.all_beta = enabled;
        self.set_stage(Stage::Beta, enabled);
    }

    fn set_stage(&mut self, stage: Stage, enabled: bool) {
        for gate in Gate::ALL.iter().filter(|gate| gate.row().1 == stage) {
            self.set(*gate, enabled);
        }
    }

    /// Returns the gates that differ from their defaults, with their states.
    pub fn changed(self) -> impl Iterator<Item = (Gate, bool)> {
        let states = Gate::ALL.iter().copied().zip(self.enabled);
        states.filter(|(gate, enabled)| gate.is_on_by_default() != *enabled)
    }

    /// Passes the name, whether it is beta, and the state of each series of `etcd_server_feature_enabled` to `report`.
    pub fn report(&self, mut report: impl FnMut(&'static str, bool, bool)) {
        report("AllAlpha", false, self.all_alpha);
        report("AllBeta", true, self.all_beta);
        for gate in Gate::ALL {
            report(gate.name(), gate.is_beta(), self.is_on(*gate));
        }
    }
}

impl Default for Gates {
    fn default() -> Self {
        let enabled = std::array::from_fn(|at| Gate::ALL[at].is_on_by_default());
        Self { enabled, all_alpha: false, all_beta: false }
    }
}

impl FromIterator<(Gate, bool)> for Gates {
    /// The last entry for a gate wins.
    fn from_iter<I: IntoIterator<Item = (Gate, bool)>>(switches: I) -> Self {
        let mut gates = Self::default();
        for (gate, enabled) in switches {
            gates.set(gate, enabled);
        }
        gates
    }
}

impl<const N: usize> From<[(Gate, bool); N]> for Gates {
    fn from(switches: [(Gate, bool); N]) -> Self {
        switches.into_iter().collect()
    }
}

impl fmt::Debug for Gates {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_map().entries(self.changed()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_one_feature_gate_keeps_the_other_defaults() {
        let mut gates = Gates::from([(Gate::LeaseCheckpoint, true)]);
        assert!(gates.is_on(Gate::LeaseCheckpoint) && gates.is_on(Gate::CompactHashCheck));
        gates.set(Gate::CompactHashCheck, false);
        let changed = [(Gate::CompactHashCheck, false), (Gate::LeaseCheckpoint, true)];
        assert_eq!(Vec::from_iter(gates.changed()), changed);
    }
}
