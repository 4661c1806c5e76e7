//! Decides whether a member that cannot join its cluster is visible to gRPC clients
//! (`docs/decisions/0171-an-unjoined-member-hides.md`).
//!
//! While the rest of the cluster is working, this member stays hidden, so that clients use the other members. Otherwise
//! this member becomes visible, because it may have the last copy of the data. The decision is based on what [`probe`]
//! learns about the other voters.

mod probe;

use std::time::{Duration, Instant};

use etched_settings::Gate;
use futures_util::future::join_all;

use crate::state::clock;
use crate::state::member::MemberState;
use probe::VoterState;

/// The visibility changes only after the probes have given the same result for this many election timeouts. Neither an
/// election among the peers nor a normal join takes that long.
const GRACE_ELECTION_TIMEOUTS: u32 = 5;

/// The state of the rest of the cluster, according to one round of probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OtherVoters {
    /// Either a peer reports a leader, or a quorum consists of running peers that do not report whether they have a
    /// leader.
    Working,
    /// A quorum of the peers is running, but has no leader.
    WithoutLeader,
    TooFew,
}

impl OtherVoters {
    /// Evaluates the probe results. The count `voters` includes this member, unless it is a learner.
    fn from_states(others: &[VoterState], voters: usize) -> Self {
        let is_quorum = |predicate: fn(&&VoterState) -> bool| {
            others.iter().filter(predicate).count() > voters / 2
        };
        if others.contains(&VoterState::HasLeader)
            || is_quorum(|voter| **voter == VoterState::Running)
        {
            Self::Working
        } else if is_quorum(|voter| **voter != VoterState::Absent) {
            Self::WithoutLeader
        } else {
            Self::TooFew
        }
    }
}

/// The visibility, as derived from successive rounds of probes.
#[derive(Debug, Default)]
struct Decision {
    is_visible: bool,
    has_probed: bool,
    /// The time since which every round has contradicted `is_visible`.
    contradicted_since: Option<Instant>,
}

impl Decision {
    /// Returns whether the visibility has changed.
    fn update(&mut self, others: OtherVoters, now: Instant, grace_period: Duration) -> bool {
        let is_first = !std::mem::replace(&mut self.has_probed, true);
        if self.is_visible == (others != OtherVoters::Working) {
            self.contradicted_since = None;
            return false;
        }
        let since = *self.contradicted_since.get_or_insert(now);
        let changes = now - since >= grace_period || is_first && others == OtherVoters::TooFew;
        if changes {
            self.is_visible = !self.is_visible;
            self.contradicted_since = None;
        }
        changes
    }
}

/// Keeps the visibility of an unpublished member up to date, and returns when the member is published.
pub async fn run(member: &MemberState) {
    tokio::select! {
        biased;
        () = member.lifecycle.published() => {}
        () = update_visibility(member) => member.lifecycle.published().await,
    }
}

async fn update_visibility(member: &MemberState) {
    if !member.config.has(Gate::HideUnjoinedMember) {
        return set_visible(member, true);
    }
    let interval = member.config.election_timeout;
    let mut decision = Decision::default();
    loop {
        let others = survey(member).await;
        let is_first = !decision.has_probed;
        if decision.update(others, clock::now(), GRACE_ELECTION_TIMEOUTS * interval) || is_first {
            set_visible(member, decision.is_visible);
        }
        tokio::time::sleep(interval).await;
    }
}

async fn survey(state: &MemberState) -> OtherVoters {
    if state.lifecycle.has_leader_contact() {
        return OtherVoters::Working;
    }
    let members = state.cluster.members();
    let voters = || members.iter().filter(|member| !member.is_learner);
    let others = voters().filter(|voter| !voter.has_id(state.member_id));
    let states = join_all(others.map(|voter| {
        probe::ask(&state.config, &state.identity, &state.peers.client, voter, &members)
    }))
    .await;
    OtherVoters::from_states(&states, voters().count())
}

fn set_visible(member: &MemberState, is_visible: bool) {
    member.lifecycle.set_visible(is_visible);
    if is_visible {
        tracing::warn!("there is no quorum yet; serving serializable reads, status and snapshots");
    } else {
        tracing::warn!(
            "what-to-do" = "check the peer network and the peer certificates. To read this member's data with \
                            etcdctl, restart it with --feature-gates=HideUnjoinedMember=false",
            "a quorum of the other members runs, but this member has not joined them; holding gRPC connections"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::OtherVoters::{TooFew, WithoutLeader, Working};
    use super::VoterState::{Absent, HasLeader, Leaderless, Running};
    use super::*;

    #[test]
    fn peers_count_as_working_if_they_have_a_leader_or_form_a_quorum() {
        let rows: [(&str, &[VoterState], usize, OtherVoters); 13] = [
            ("healthy peers", &[HasLeader, HasLeader], 3, Working),
            (
                "only one healthy peer is reachable",
                &[HasLeader, Absent, Absent, Absent],
                5,
                Working,
            ),
            ("peers that refuse the certificate, or run etcd", &[Running, Running], 3, Working),
            ("a lone survivor", &[Absent, Absent], 3, TooFew),
            ("one is dead, and the link to the other is blocked", &[Absent, Leaderless], 3, TooFew),
            ("one is dead, and the other refuses the certificate", &[Absent, Running], 3, TooFew),
            ("no member can talk to another", &[Leaderless, Leaderless], 3, WithoutLeader),
            ("one of two has no leader", &[Running, Leaderless], 3, WithoutLeader),
            ("two survivors of five", &[Running, Absent, Absent, Absent], 5, TooFew),
            ("three others of five", &[Running, Running, Running, Leaderless], 5, Working),
            ("the other one of two voters", &[Running], 2, TooFew),
            ("a learner whose only voter runs", &[Running], 1, Working),
            ("a learner whose only voter is dead", &[Absent], 1, TooFew),
        ];
        for (name, others, voters, expected) in rows {
            assert_eq!(OtherVoters::from_states(others, voters), expected, "{name}");
        }
    }

    /// The visibility after each round, with one round a second: `v` is visible, and `.` hidden.
    fn timeline(rounds: &[&[OtherVoters]]) -> String {
        let mut decision = Decision::default();
        let start = clock::now();
        let states = (0..).zip(rounds.concat()).map(|(second, others)| {
            decision.update(others, start + Duration::from_secs(second), Duration::from_secs(5));
            if decision.is_visible { 'v' } else { '.' }
        });
        states.collect()
    }

    #[test]
    fn lone_survivor_accepts_clients_immediately() {
        assert_eq!(
            timeline(&[&[TooFew, WithoutLeader], &[Working; 5], &[TooFew, Working]]),
            "vvvvvvvvv"
        );
    }

    #[test]
    fn member_refuses_clients_again_if_it_cannot_join_its_working_peers() {
        assert_eq!(timeline(&[&[TooFew], &[Working; 7]]), "vvvvvv..");
    }

    #[test]
    fn member_keeps_refusing_clients_during_a_brief_peer_outage() {
        assert_eq!(
            timeline(&[&[WithoutLeader; 3], &[Working, TooFew, Working, WithoutLeader]]),
            "......."
        );
    }

    #[test]
    fn member_accepts_clients_once_its_peers_stop_working() {
        assert_eq!(timeline(&[&[Working], &[TooFew; 7]]), "......vv");
        assert_eq!(timeline(&[&[WithoutLeader; 7]]), ".....vv");
    }
}
