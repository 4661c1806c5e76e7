//! The reasons why a member is in standby or impaired. Members export them as the label `reason`.

/// What a member in standby waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitReason {
    /// The member has no usable data, and its peers cannot help yet.
    NeedsPeers,
    /// The member's disk is full.
    FullDisk,
    /// The member's data is an older copy.
    OlderCopy,
    /// The member's history differs from the cluster's.
    OtherHistory,
    /// A quorum has different data.
    Outvoted,
}

impl WaitReason {
    /// Returns the metric label for this reason.
    pub const fn name(self) -> &'static str {
        self.describe().0
    }

    /// Returns the reason with this metric label, if this release knows it.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::NeedsPeers, Self::FullDisk, Self::OlderCopy, Self::OtherHistory, Self::Outvoted]
            .into_iter()
            .find(|reason| reason.name() == name)
    }

    /// Returns the metric label, and a phrase that completes the sentence "this member ...".
    pub const fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::NeedsPeers => ("needs_peers", "waits for a repair or for its cluster"),
            Self::FullDisk => ("full_disk", "waits for space on its disk"),
            Self::OlderCopy => ("older_copy", "waits for an operator: its data is an older copy"),
            Self::OtherHistory => {
                ("other_history", "waits for an operator: it has another history")
            }
            Self::Outvoted => ("outvoted", "waits for an operator: a quorum has other data"),
        }
    }
}

/// The reasons why a running member cannot serve all calls, in order of decreasing severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impairment {
    /// The member has not reached a quorum since it started.
    Unpublished,
    /// There has been no leader for several election timeouts.
    NoLeader,
    /// Log entries are pending, and none has been applied for a request timeout.
    Stalled,
    /// There has been no leader for longer than an election usually takes.
    Electing,
    /// A leader is known, but it does not return a read index.
    CutOff,
    /// Committed entries are pending, and none has been applied for an election timeout.
    Behind,
    /// `Electing`, `CutOff` or `Behind` has ended, but the member has not caught up with a read index since.
    Recovering,
    /// A defragmentation is running. Set only with the `StopGRPCServiceOnDefrag` gate.
    Defragmenting,
}

impl Impairment {
    /// All impairments, in the order of their declaration.
    pub const ALL: [Self; 8] = [
        Self::Unpublished,
        Self::NoLeader,
        Self::Stalled,
        Self::Electing,
        Self::CutOff,
        Self::Behind,
        Self::Recovering,
        Self::Defragmenting,
    ];

    /// Returns the first impairment with this metric label, if this release knows it.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|impairment| impairment.describe().0 == name)
    }

    /// Returns the metric label, and a phrase that completes the sentence "this member ...".
    pub const fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Unpublished => ("unpublished", "has had no quorum since its start"),
            Self::NoLeader | Self::Electing => ("no_leader", "has no leader"),
            Self::CutOff => ("cut_off", "gets no responses from its leader"),
            Self::Behind => {
                ("behind", "does not apply committed writes; check its disk and network")
            }
            Self::Stalled => ("stalled", "applies no writes; check the disks of all members"),
            Self::Recovering => ("recovering", "catches up after an interruption"),
            Self::Defragmenting => ("defragmenting", "is defragmenting its database"),
        }
    }
}
