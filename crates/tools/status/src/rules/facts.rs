//! Facts shared by all rules: the state of each member, and whether the cluster commits entries.

use crate::cluster::{Cluster, LinkFault, Member};
use crate::state::State;

pub(super) struct Facts<'c> {
    pub(super) cluster: &'c Cluster,
    pub(super) states: Vec<(&'c Member, State<'c>)>,
}

impl<'c> Facts<'c> {
    pub(super) fn new(cluster: &'c Cluster) -> Self {
        Self {
            cluster,
            states: cluster
                .members
                .iter()
                .map(|member| (member, State::new(cluster, member)))
                .collect(),
        }
    }

    pub(super) fn members(&self, matches: impl Fn(State<'c>) -> bool) -> Vec<&'c Member> {
        self.states.iter().filter(|(_, state)| matches(*state)).map(|(member, _)| *member).collect()
    }

    pub(super) fn voters(&self, matches: impl Fn(State<'c>) -> bool) -> Vec<&'c Member> {
        self.members(matches).into_iter().filter(|member| !member.listed.is_learner).collect()
    }

    pub(super) fn leader(&self) -> Option<&'c Member> {
        let id = self.cluster.leader()?;
        self.cluster.members.iter().find(|member| member.id() == id)
    }

    pub(super) fn lacks_quorum(&self) -> bool {
        self.voters(|state| !state.is_unavailable()).len() < self.cluster.quorum()
    }

    /// Whether the cluster commits entries, or `None` if unknown. A linearizable read proves that a quorum of processes
    /// is working, but not that their disks are.
    pub(super) fn commits(&self) -> Option<bool> {
        self.cluster.responding().next()?;
        let count = |wanted| self.voters(|state| state == wanted).len();
        if self.lacks_quorum() && (self.cluster.is_listed || self.cluster.leader().is_none()) {
            Some(false)
        } else if count(State::Serving) > 0 {
            Some(true)
        } else {
            let unknown = self.voters(State::is_unknown).len();
            (count(State::Running) == 0 && unknown < self.cluster.quorum()).then_some(false)
        }
    }

    /// Returns the faults of the link between two members, each with a description.
    pub(super) fn link(&self, member: &Member, other: &Member) -> Vec<(LinkFault, String)> {
        let describe = |(at, from): (&Member, &Member)| {
            let fault = self.cluster.link_fault(at, from.id())?;
            let verb = match fault {
                LinkFault::Refused => "gets \"connection refused\" at the peer port of",
                LinkFault::Tls => "fails the TLS handshake with",
                LinkFault::OtherCluster => "finds a different cluster ID at the peer URL of",
                LinkFault::Version => "has a version that is incompatible with the version of",
                LinkFault::Disconnected => "has no connection to",
                LinkFault::Silent => "receives no messages from",
            };
            Some((fault, format!("{} {verb} {}.", at.name(), from.name())))
        };
        [(member, other), (other, member)].into_iter().filter_map(describe).collect()
    }

    /// The faults of all links of a member.
    pub(super) fn links(&self, member: &Member) -> Vec<(LinkFault, String)> {
        let others = self.cluster.members.iter().filter(|other| other.id() != member.id());
        others.flat_map(|other| self.link(member, other)).collect()
    }
}

pub(super) fn names(members: &[&Member]) -> String {
    members.iter().map(|member| member.name()).collect::<Vec<_>>().join(", ")
}

pub(super) fn sentences(all: impl IntoIterator<Item = String>) -> String {
    all.into_iter().collect::<Vec<_>>().join(" ")
}

/// Like [`sentences`], for a list whose length clients decide.
pub(super) fn listed(all: impl ExactSizeIterator<Item = String>) -> String {
    /// Further sentences are only counted.
    const SENTENCES_MAX: usize = 10;
    let more = all.len().saturating_sub(SENTENCES_MAX);
    sentences(
        all.take(SENTENCES_MAX).chain((more > 0).then(|| format!("{more} more are not shown."))),
    )
}
