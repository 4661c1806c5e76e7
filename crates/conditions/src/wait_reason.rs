//! The reasons why a member is in standby. The member and its peers export them as the label `reason`.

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
