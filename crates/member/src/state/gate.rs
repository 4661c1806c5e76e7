//! Declares the feature gates. The flag, its help, the metrics and the library all use this one table.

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
    CompactHashCheck, Alpha, true, "compare hashes with the other members at every compaction";
    FastLeaseKeepAlive, Beta, true, "answer a keepalive of a known lease without waiting for apply";
    InitialCorruptCheck, Alpha, false, "compare hashes with the other members before serving";
    LeaseCheckpoint, Alpha, false, "keep the remaining time of leases over a change of leader";
    LeaseCheckpointPersist, Alpha, false, "keep it over a restart too; needs LeaseCheckpoint";
    PriorityRequest, Alpha, false, "let lease revokes pass when requests pile up; changes nothing here";
    SetMemberLocalAddr, Alpha, false, "dial peers from the address in initial-advertise-peer-urls";
    StopGRPCServiceOnDefrag, Alpha, false, "report NOT_SERVING while a defragmentation runs";
    TxnModeWriteWithSharedBuffer, Beta, true, "share one read buffer inside a transaction; changes nothing here";
    FastFailover, Own, true, "replace a dead leader at once, and repeat the writes it lost";
    AvoidLeadership, Own, false, "lead only while no other member can";
    SelfRepair, Own, true, "compare data with the other members, and replace a damaged store by theirs";
    HideUnjoinedMember, Own, true, "hold gRPC connections while this member cannot join the others, and they have a quorum";
    AutoJoin, Own, false, "join as a learner without a command, also after the loss of the log or the volume";
    AlwaysJoin, Own, false, "with AutoJoin: also after a removal, and however many members have lost their volumes";
    AutoDisarm, Own, true, "disarm NOSPACE when there is space again";
    AutoDefrag, Own, true, "defragment when much of the store's file is unused";
    CompactNearQuota, Own, false, "compact the oldest revisions near the quota";
    KeepLogForAbsentMembers, Own, true, "keep up to 256 MiB of log in memory for members that are away";
    HoldClusterVersion, Own, false, "keep the cluster version of an older etcd, so that this etcd can come back";
    ReplaceUselessLeader, Own, true, "transfer the leadership if the leader is starved, or its links lose large packets";
    NonBlockingDefrag, Newer, true, "serve requests during a defragmentation, as etcd 3.8 does; changes nothing here";
    RedirectClients, Own, false, "send Go's clients to their other endpoints while this member cannot serve";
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
                Some("what is committed is applied already when a keepalive comes")
            }
            Self::PriorityRequest => Some(
                "requests do not pile up between commit and apply here, and ended leases are revoked ahead of all",
            ),
            Self::TxnModeWriteWithSharedBuffer => Some("it concerns buffers of bbolt"),
            Self::NonBlockingDefrag => Some("a defragmentation never blocks requests"),
            _ => None,
        }
    }
}
