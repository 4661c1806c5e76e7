//! Detects packet loss from the TCP segment counters that etched members export.
//!
//! Only the leader's links carry enough traffic to measure during an observation.

use super::commands::on_machine;
use crate::cluster::Member;
use crate::probe::{ALL, Probe};
use crate::report::{Condition, Finding};

const SENT: &str = "etched_peer_sent_segments_total";
const LOST: &str = "etched_peer_lost_segments_total";
/// The fraction of lost segments at which a link is reported. Matches the `EtcdPacketLoss` alert.
const LOST_SHARE: f64 = 0.02;
/// Minimum number of lost segments to report. Fewer losses may be coincidence.
const LOST_MIN: f64 = 4.0;

/// Counts of the TCP segments exchanged between the leader and some followers, in both directions.
struct Segments {
    sent: f64,
    lost: f64,
}

impl Segments {
    fn between(leader: &Member, followers: &[&Member]) -> Self {
        let count = |name| {
            let one_way = |from: &Member, to: &Member| {
                from.probe.growth(name, ("peer", &format!("{:x}", to.id()))).max(0.0)
            };
            followers
                .iter()
                .map(|follower| one_way(leader, follower) + one_way(follower, leader))
                .sum()
        };
        Self { sent: count(SENT), lost: count(LOST) }
    }

    /// Describes the packet loss, or returns `None` if it is below the threshold.
    fn evidence(&self, other_end: &str) -> Option<String> {
        let Self { sent, lost } = *self;
        (lost >= LOST_MIN.max(sent * LOST_SHARE)).then(|| {
            format!("Between it and {other_end}, {lost} of {sent} TCP segments were lost.")
        })
    }
}

pub(super) fn findings(members: &[&Member], leader: Option<u64>) -> Vec<Finding> {
    let Some(leader) = members.iter().find(|member| Some(member.id()) == leader) else {
        return Vec::new();
    };
    let link = |follower: &Member| Segments::between(leader, &[follower]);
    // A link between two etcd members has no counters at either end.
    let followers: Vec<_> =
        members.iter().copied().filter(|member| link(member).sent > 0.0).collect();
    // If all links lose packets, attribute the loss to the leader, which is one end of every link.
    let all = Segments::between(leader, &followers);
    let has_share_of_loss = |link: Segments| link.lost / link.sent > all.lost / all.sent / 4.0;
    if followers.len() > 1
        && followers.iter().all(|follower| has_share_of_loss(link(follower)))
        && let Some(evidence) = all.evidence("its followers")
    {
        return vec![slow_link(leader, evidence)];
    }
    let caveat = match followers.len() {
        1 => {
            " No other link has packet statistics, so the fault can also be on the leader's machine."
        }
        _ => "",
    };
    let other_end = format!("the leader {}", leader.name());
    let finding =
        |follower| Some(slow_link(follower, link(follower).evidence(&other_end)? + caveat));
    followers.into_iter().filter_map(finding).collect()
}

pub(super) fn has_lost_segments(probe: &Probe) -> bool {
    probe.growth(LOST, ALL) > 0.0
}

pub(super) fn slow_link(member: &Member, evidence: String) -> Finding {
    Finding::for_member(Condition::LinkSlow, member, "exchanges messages with the others slowly")
        .evidence(evidence)
        .advise(
            "On its machine, look for lost packets, a saturated link and slow requests in its log.",
            on_machine(member, "ss -ti"),
        )
}
