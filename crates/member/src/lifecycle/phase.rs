//! The phase of a member, which says what the member is doing and why. The client ports, the health probes and the
//! state metric all depend on the phase.
//!
//! ```text
//! Starting <──> Waiting <──> Repairing
//!    └──> CatchingUp ──> Serving <──> Impaired
//!             └─────────────┴────────────┴──> Stopping
//! ```
//! Each run of a member begins with `Starting`. The supervisor decides whether to start another run after `Stopping`.

use std::fmt;

pub use etched_conditions::{Impairment, WaitReason};
use etched_prometheus::Family;

use crate::repair::evidence::damage::DamageKind;

/// The state of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The member is checking and opening its files.
    Starting,
    /// The member is in standby and modifies no files.
    Waiting(WaitReason),
    /// The member is in standby and is fetching a store or an id from a peer.
    Repairing(DamageKind),
    /// Raft runs, but the cluster has not committed this member's name and URLs yet. Clients are not accepted.
    CatchingUp,
    Serving,
    /// The member accepts clients but cannot serve every request. The set is never empty.
    Impaired(Impairments),
    Stopping {
        reason: StopReason,
        is_published: bool,
    },
}

/// A set of impairments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Impairments(u8);

/// Why a run ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    Requested,
    /// The cluster has removed the member for good.
    Removed,
    /// Raft has installed a snapshot from the leader, and the member restarts from that snapshot.
    Snapshot,
    Failed,
}

/// What changes the phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transition {
    Wait(WaitReason),
    Repair(DamageKind),
    /// The store and the log are open.
    Opened,
    Published,
    /// Sets or clears an impairment.
    Set(Impairment, bool),
    Stop(StopReason),
}

impl Phase {
    /// Returns the phase after `transition`. A transition that is invalid in the current phase is ignored.
    #[must_use]
    pub fn next(self, transition: Transition) -> Self {
        use Impairment::Unpublished;
        use Transition::{Opened, Published, Repair, Set, Stop, Wait};
        let is_standby = matches!(self, Self::Starting | Self::Waiting(_) | Self::Repairing(_));
        match (self, transition) {
            (_, Wait(reason)) if is_standby => Self::Waiting(reason),
            (_, Repair(kind)) if is_standby => Self::Repairing(kind),
            (_, Opened) if is_standby => Self::CatchingUp,
            (Self::CatchingUp | Self::Impaired(_), Published) => self.with(Unpublished, false),
            (Self::CatchingUp, Set(Unpublished, true)) => self.with(Unpublished, true),
            (Self::Serving | Self::Impaired(_), Set(impairment, is_set))
                if impairment != Unpublished =>
            {
                self.with(impairment, is_set)
            }
            // Any other stop reason leads to a faster shutdown, so it overrides a requested stop.
            (_, Stop(reason))
                if matches!(self.stop_reason(), None | Some(StopReason::Requested)) =>
            {
                Self::Stopping { reason, is_published: self.is_published() }
            }
            _ => self,
        }
    }

    fn with(self, impairment: Impairment, is_set: bool) -> Self {
        let others = self.impairments().0 & !(1 << impairment as u8);
        match others | (u8::from(is_set) << impairment as u8) {
            0 => Self::Serving,
            bits => Self::Impaired(Impairments(bits)),
        }
    }

    fn impairments(self) -> Impairments {
        if let Self::Impaired(impairments) = self { impairments } else { Impairments(0) }
    }

    pub fn has(self, impairment: Impairment) -> bool {
        self.impairments().0 & (1 << impairment as u8) != 0
    }

    /// Returns whether the cluster has committed this member's name and URLs, either in this run or before a restart to
    /// install a snapshot.
    pub fn is_published(self) -> bool {
        match self {
            Self::Stopping { is_published, .. } => is_published,
            _ => self.accepts_clients() && !self.has(Impairment::Unpublished),
        }
    }

    pub fn accepts_clients(self) -> bool {
        matches!(self, Self::Serving | Self::Impaired(_))
    }

    /// Whether this member cannot get a confirmation from a quorum.
    pub fn lacks_quorum(self) -> bool {
        self.has(Impairment::Electing) || self.has(Impairment::CutOff)
    }

    /// Returns whether calls that need a quorum would block on this member, although another member might be able to
    /// serve them.
    pub fn is_unfit(self) -> bool {
        self.lacks_quorum()
            || [Impairment::Unpublished, Impairment::Behind, Impairment::Recovering]
                .iter()
                .any(|impairment| self.has(*impairment))
    }

    /// Returns whether peers can end this phase without an operator's help.
    pub fn expects_help(self) -> bool {
        matches!(self, Self::Repairing(_) | Self::Waiting(WaitReason::NeedsPeers))
    }

    pub fn stop_reason(self) -> Option<StopReason> {
        if let Self::Stopping { reason, .. } = self { Some(reason) } else { None }
    }

    /// Whether this run ends so that the next one can begin with a received snapshot. Client connections stay open.
    pub fn is_restarting(self) -> bool {
        self.stop_reason() == Some(StopReason::Snapshot)
    }

    /// Appends the member state metric in the Prometheus text format.
    pub fn render(self, text: &mut String) {
        let (state, reason, _) = self.describe();
        Family::new(
            text,
            "etched_member_state",
            "gauge",
            "Always 1. The labels give the state of this member and the reason for it.",
        )
        .sample(&format!("reason=\"{reason}\",state=\"{state}\""), 1);
    }

    /// Returns the state label, the reason label, and a phrase that completes the sentence "this member ...".
    fn describe(self) -> (&'static str, &'static str, &'static str) {
        let (state, (reason, sentence)) = match self {
            Self::Starting => ("starting", ("", "is starting")),
            Self::Waiting(reason) => ("waiting", reason.describe()),
            Self::Repairing(kind) => ("repairing", (kind.name(), "repairs itself")),
            Self::CatchingUp => ("catching_up", ("", "catches up with its cluster")),
            Self::Serving => ("serving", ("", "serves")),
            Self::Impaired(Impairments(bits)) => {
                ("impaired", Impairment::ALL[bits.trailing_zeros() as usize].describe())
            }
            Self::Stopping { reason, .. } => ("stopping", reason.describe()),
        };
        (state, reason, sentence)
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "this member {}", self.describe().2)
    }
}

impl StopReason {
    const fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Requested => ("requested", "is stopping"),
            Self::Removed => ("removed", "was removed from its cluster"),
            Self::Snapshot => ("snapshot", "restarts on a snapshot"),
            Self::Failed => ("failed", "has failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Impairment::{NoLeader, Stalled, Unpublished};
    use super::StopReason::{Failed, Removed, Requested};
    use super::Transition::{Opened, Published, Repair, Set, Stop, Wait};
    use super::*;

    fn after(transitions: &[Transition]) -> Phase {
        transitions.iter().copied().fold(Phase::Starting, Phase::next)
    }

    #[test]
    fn phase_transitions_match_the_table() {
        let columns = [
            Wait(WaitReason::FullDisk),
            Repair(DamageKind::Store),
            Opened,
            Published,
            Set(Unpublished, true),
            Set(Unpublished, false),
            Set(NoLeader, true),
            Set(NoLeader, false),
            Stop(Removed),
        ];
        let standby = "full_disk store catching_up - - - - - removed";
        let rows: [(&[Transition], &str); 10] = [
            (&[], standby),
            (&[Wait(WaitReason::NeedsPeers)], standby),
            (&[Repair(DamageKind::Member)], standby),
            (&[Opened], "- - - serving unpublished - - - removed"),
            (&[Opened, Published], "- - - - - - no_leader - removed"),
            (&[Opened, Set(Unpublished, true)], "- - - serving - - unpublished - removed"),
            (&[Opened, Published, Set(NoLeader, true)], "- - - - - - - serving removed"),
            (
                &[Opened, Published, Set(NoLeader, true), Set(Stalled, true)],
                "- - - - - - - stalled removed",
            ),
            (&[Stop(Requested)], "- - - - - - - - removed"),
            (&[Stop(Failed)], "- - - - - - - - -"),
        ];
        for (path, expected) in rows {
            let phase = after(path);
            let cells = columns.map(|transition| match phase.next(transition).describe() {
                _ if phase.next(transition) == phase => "-",
                (name, "", _) | (_, name, _) => name,
            });
            assert_eq!(cells.join(" "), expected, "{phase:?}");
        }
    }

    #[test]
    fn stop_preserves_the_published_flag() {
        assert!(after(&[Opened, Published, Set(NoLeader, true), Stop(Removed)]).is_published());
        assert!(!after(&[Opened, Set(Unpublished, true), Stop(Removed)]).is_published());
    }
}
