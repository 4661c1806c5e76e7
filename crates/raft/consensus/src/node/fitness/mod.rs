//! Detects a leader that is starved of CPU or loses large packets even though its heartbeats arrive, and finds a better
//! successor.
//!
//! ```text
//! the leader's ticks are late ───────────────────────────┬─> its heartbeats ask for offers
//! a voter is stuck ──> the leader's large probes vanish ─┘                  │
//!  TransferDecision <── offer, in the response <── a follower's large probes reach a quorum without the leader
//! ```
//! A leader transfers leadership only to a follower that has offered to lead. The leader therefore stays in office if
//! all members have the same problem, or if its peers run etcd. This module makes the decision, and `stall.rs` performs
//! the transfer. Time is measured in rounds. A round lasts one election timeout, but at least one second.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::message::LeadershipOffer;

#[cfg(test)]
mod tests;

/// A round lasts one election timeout, and at least this long.
pub const ROUND_MIN: Duration = Duration::from_secs(1);
/// A leader counts as starved of CPU if its mean tick delay reaches this value in each of [`WINDOW_ROUNDS`] rounds. A
/// single long pause counts as one round.
const STARVED_LATENESS: Duration = Duration::from_millis(75);
/// Number of rounds over which a leader judges its own fitness.
pub const WINDOW_ROUNDS: u32 = 5;
/// A leader requests leadership offers after this many rounds in which its ticks were late.
const OFFER_REQUEST_ROUNDS: usize = 3;
/// A successor's tick delay must not exceed the leader's tick delay divided by this value, nor
/// [`SUCCESSOR_LATENESS_MAX`].
const SUCCESSOR_LATENESS_DIVISOR: u32 = 10;
const SUCCESSOR_LATENESS_MAX: Duration = Duration::from_millis(20);
/// A leader resigns after this many rounds in which it receives prompt offers but no quorum responds to its large
/// probes.
pub const OFFERED_ROUNDS: u32 = 2;
/// Rounds after which an offer request, an offer or a successful probe expires.
const STALE_ROUNDS: u32 = 2;
/// Number of rounds to wait before probing again after a quorum has responded to a probe.
const PROBE_COOLDOWN_ROUNDS: u32 = 3;
/// Number of rounds for which a member does not campaign after resigning. The member may have the longest log, and
/// would otherwise win the election again.
const YIELD_ROUNDS: u32 = 4;
/// Rounds for which a member that has resigned makes no offers, and does not try to resign again in the same term.
pub const RESIGN_COOLDOWN_ROUNDS: u32 = 60;
/// Number of rounds for which a successor keeps leading if it inherits its predecessor's problem. The cause is then the
/// leader's workload rather than the machine.
const INHERITED_ROUNDS: u32 = 600;

/// Why a leader resigns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransferReason {
    Starved,
    LosesLargePackets,
}

/// The decision to transfer the leadership to `successor`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TransferDecision {
    pub(super) reason: TransferReason,
    pub(super) successor: u64,
}

/// The raft state at a tick.
#[derive(Debug, Clone)]
pub(super) struct TickInput {
    pub(super) now: Duration,
    pub(super) term: u64,
    pub(super) is_leader: bool,
    pub(super) leader: u64,
    /// Whether the local member is a voter, does not avoid leadership, and may campaign now.
    pub(super) is_willing: bool,
    pub(super) disk_wait_time: Duration,
    pub(super) applied: u64,
    pub(super) commit: u64,
    pub(super) last: u64,
    /// The other voters that are not known to be down, each with the index that it has acknowledged.
    pub(super) peers: Vec<(u64, u64)>,
    /// The number of peers that form a quorum together with this member.
    pub(super) peers_for_quorum: usize,
}

/// The measurements on which the local member bases its decisions.
#[derive(Debug, Default)]
pub(super) struct Fitness {
    heartbeat: Duration,
    round: Duration,
    pace: TickStats,
    /// The members that the caller should probe, and the earliest time of the next probes.
    probes: (Vec<u64>, Duration),
    /// When each member last answered a large probe promptly.
    probe_passed_at: BTreeMap<u64, Duration>,
    offer_request: Option<OfferRequest>,
    can_lead: bool,
    leader_state: Option<LeaderState>,
    resigned_at: Option<Duration>,
}

/// Measures how late the local member's ticks are, and records recent commit indexes to detect lag.
#[derive(Debug, Default)]
struct TickStats {
    /// When the current round began, and the number of ticks since.
    current: Option<(Duration, u32)>,
    /// The mean lateness of the ticks in each of the last rounds, the newest first.
    lateness: VecDeque<Duration>,
    /// The commit index at the start of the current round, and at the start of the previous round.
    commits: [u64; 2],
}

/// The most recent heartbeat that requested leadership offers.
#[derive(Debug, Clone, Copy)]
struct OfferRequest {
    term: u64,
    sent_at: Duration,
    received_at: Duration,
}

/// The leader's observations during its current term.
#[derive(Debug, Default)]
struct LeaderState {
    term: u64,
    followers: BTreeMap<u64, Follower>,
    link_check: Option<LinkCheck>,
    requests_offers: bool,
    /// The leadership is not transferred before this time.
    no_transfer_until: Duration,
    /// The last time at which this leader showed signs of being unfit.
    last_trouble_at: Duration,
}

#[derive(Debug)]
struct Follower {
    matched: u64,
    /// When the follower last acknowledged new entries, or was fully caught up.
    last_progress_at: Duration,
    last_response_at: Duration,
    offer: Option<LeadershipOffer>,
}

/// A leader's check for packet loss on its links, which lasts until a quorum has responded to large probes.
#[derive(Debug, Default)]
struct LinkCheck {
    since: Duration,
    responded: BTreeSet<u64>,
    /// Number of consecutive ticks with a prompt offer. Counting ticks excludes any time for which the leader was
    /// paused.
    offered_ticks: u32,
}

impl TickStats {
    fn tick(&mut self, input: &TickInput, heartbeat: Duration, round: Duration) {
        let (round_start, ticks) =
            self.current.map_or((input.now, 0), |(round_start, ticks)| (round_start, ticks + 1));
        self.current = Some((round_start, ticks));
        let elapsed = input.now.saturating_sub(round_start);
        if elapsed >= round {
            self.lateness.push_front((elapsed / ticks).saturating_sub(heartbeat));
            self.lateness.truncate(WINDOW_ROUNDS as usize);
            self.commits = [input.commit, self.commits[0]];
            self.current = Some((input.now, 0));
        }
    }

    fn late_rounds(&self) -> usize {
        self.lateness.iter().take_while(|lateness| **lateness >= STARVED_LATENESS).count()
    }

    fn mean_lateness(&self) -> Option<Duration> {
        self.lateness.iter().sum::<Duration>().checked_div(self.lateness.len() as u32)
    }
}

impl LeaderState {
    /// Records the voters' progress. Returns whether any voter has been stuck or silent for a round.
    fn track_progress(&mut self, input: &TickInput, round: Duration) -> bool {
        let now = input.now;
        self.followers.retain(|id, _| input.peers.iter().any(|(other, _)| other == id));
        for &(id, matched) in &input.peers {
            let new =
                Follower { matched, last_progress_at: now, last_response_at: now, offer: None };
            let follower = self.followers.entry(id).or_insert(new);
            if matched != follower.matched || matched == input.last {
                follower.matched = matched;
                follower.last_progress_at = now;
            }
        }
        self.followers
            .values()
            .any(|follower| now >= follower.last_progress_at.min(follower.last_response_at) + round)
    }

    /// Returns the follower with the longest log among those whose offer satisfies `is_eligible`. Ties go to the
    /// follower that has answered the most recent heartbeat, which is the nearest follower.
    fn best_successor(
        &self,
        is_eligible: impl Fn(&Follower, LeadershipOffer) -> bool,
    ) -> Option<u64> {
        let ranks = self.followers.iter().filter_map(|(id, follower)| {
            let offer = follower.offer.filter(|offer| is_eligible(follower, *offer))?;
            Some((follower.matched, offer.requested_at, *id))
        });
        ranks.max().map(|(.., id)| id)
    }
}

impl Fitness {
    pub(super) fn new(heartbeat: Duration, election_ticks: usize) -> Self {
        let round = (heartbeat * election_ticks as u32).max(ROUND_MIN);
        Self { heartbeat, round, ..Self::default() }
    }

    pub(super) fn tick(&mut self, input: &TickInput) -> Option<TransferDecision> {
        let now = input.now;
        let stale = STALE_ROUNDS * self.round;
        self.pace.tick(input, self.heartbeat, self.round);
        self.probe_passed_at.retain(|_, at| now < *at + stale);
        let leader_state =
            self.leader_state.take().filter(|leader_state| leader_state.term == input.term);
        self.can_lead = !input.is_leader && self.check_can_lead(input);
        // A successor must be able to form a quorum without the current leader.
        if !input.is_leader || input.peers.len() <= input.peers_for_quorum {
            return None;
        }
        let mut leader_state = leader_state.unwrap_or_else(|| self.begin_leading(input));
        let decision = self.decide_transfer(&mut leader_state, input);
        if decision.is_some() {
            self.resigned_at = Some(now);
            leader_state.no_transfer_until = now + RESIGN_COOLDOWN_ROUNDS * self.round;
        }
        self.leader_state = Some(leader_state);
        decision
    }

    fn begin_leading(&self, input: &TickInput) -> LeaderState {
        let TickInput { now, term, .. } = *input;
        let inherits =
            self.offer_request.is_some_and(|last| self.within(YIELD_ROUNDS, last.received_at, now));
        let no_transfer_until = if inherits { now + INHERITED_ROUNDS * self.round } else { now };
        LeaderState { term, no_transfer_until, last_trouble_at: now, ..LeaderState::default() }
    }

    fn decide_transfer(
        &mut self,
        leader_state: &mut LeaderState,
        input: &TickInput,
    ) -> Option<TransferDecision> {
        let now = input.now;
        let round = self.round;
        let are_probes_lost = self.check_links(leader_state, input);
        let late_rounds = self.pace.late_rounds();
        if are_probes_lost || late_rounds > 0 {
            leader_state.last_trouble_at = now;
        } else if !self.within(WINDOW_ROUNDS, leader_state.last_trouble_at, now) {
            leader_state.no_transfer_until = now;
        }
        leader_state.requests_offers = (are_probes_lost || late_rounds >= OFFER_REQUEST_ROUNDS)
            && now >= leader_state.no_transfer_until;
        if !leader_state.requests_offers {
            return None;
        }
        // Only prompt offers count. On a link that is merely congested, heartbeats wait in the same queue as the
        // probes, so the offers are late too.
        let prompt_successor = leader_state
            .best_successor(|_, offer| now <= offer.requested_at + self.heartbeat + round / 2);
        if let Some(link_check) = leader_state.link_check.as_mut().filter(|_| are_probes_lost) {
            link_check.offered_ticks =
                if prompt_successor.is_some() { link_check.offered_ticks + 1 } else { 0 };
            if link_check.offered_ticks * self.heartbeat >= OFFERED_ROUNDS * round {
                return Some(TransferDecision {
                    reason: TransferReason::LosesLargePackets,
                    successor: prompt_successor?,
                });
            }
        }
        let local_lateness =
            *self.pace.lateness.iter().min().filter(|_| late_rounds == WINDOW_ROUNDS as usize)?;
        let successor = leader_state.best_successor(|follower, offer| {
            self.within(STALE_ROUNDS, offer.requested_at, now)
                && offer.lateness
                    <= SUCCESSOR_LATENESS_MAX.min(local_lateness / SUCCESSOR_LATENESS_DIVISOR)
                && follower.matched >= self.pace.commits[1]
        })?;
        Some(TransferDecision { reason: TransferReason::Starved, successor })
    }

    /// Probes the leader's links after a follower was stuck or silent. Returns true if no quorum has responded for a
    /// round.
    fn check_links(&mut self, leader_state: &mut LeaderState, input: &TickInput) -> bool {
        let now = input.now;
        if leader_state
            .link_check
            .take_if(|link_check| link_check.responded.len() >= input.peers_for_quorum)
            .is_some()
        {
            self.probes.1 = now + PROBE_COOLDOWN_ROUNDS * self.round;
        }
        if leader_state.track_progress(input, self.round) && now >= self.probes.1 {
            leader_state.link_check.get_or_insert(LinkCheck { since: now, ..LinkCheck::default() });
        }
        let Some(link_check) = &leader_state.link_check else { return false };
        self.probe(input);
        now >= link_check.since + self.round
    }

    /// Probes this follower's links while its leader requests offers. Returns whether this follower could lead.
    fn check_can_lead(&mut self, input: &TickInput) -> bool {
        let now = input.now;
        let is_offer_requested = self.offer_request.is_some_and(|last| {
            last.term == input.term && self.within(STALE_ROUNDS, last.received_at, now)
        });
        let has_failed =
            self.resigned_at.is_some_and(|at| self.within(RESIGN_COOLDOWN_ROUNDS, at, now));
        if !is_offer_requested || !input.is_willing || has_failed {
            return false;
        }
        self.probe(input);
        other_followers(input).filter(|id| self.probe_passed_at.contains_key(id)).count()
            >= input.peers_for_quorum
            && input.disk_wait_time < self.round / 2
            && input.applied >= self.pace.commits[1]
    }

    fn probe(&mut self, input: &TickInput) {
        if input.now >= self.probes.1 {
            self.probes = (other_followers(input).collect(), input.now + self.round);
        }
    }

    fn within(&self, rounds: u32, since: Duration, now: Duration) -> bool {
        now < since + rounds * self.round
    }

    pub(super) fn take_probes(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.probes.0)
    }

    /// Records the result of a large probe. `round_trip` is the duration of a successful probe, or `None` if the probe
    /// was refused. A refusal is not evidence of packet loss.
    pub(super) fn on_probe_result(
        &mut self,
        peer: u64,
        round_trip: Option<Duration>,
        now: Duration,
    ) {
        if round_trip.is_some_and(|round_trip| round_trip <= self.round / 2) {
            self.probe_passed_at.insert(peer, now);
        }
        if let Some(LeaderState { link_check: Some(link_check), .. }) = &mut self.leader_state {
            link_check.responded.insert(peer);
        }
    }

    /// Whether the heartbeats of this leader ask for offers.
    pub(super) fn requests_offers(&self) -> bool {
        self.leader_state.as_ref().is_some_and(|leader_state| leader_state.requests_offers)
    }

    /// Records an offer request from the leader of `term`.
    pub(super) fn on_offer_request(&mut self, term: u64, sent_at: Duration, now: Duration) {
        self.offer_request = Some(OfferRequest { term, sent_at, received_at: now });
    }

    /// Returns the offer that this follower attaches to its heartbeat responses in `term`.
    pub(super) fn offer(&self, term: u64) -> Option<LeadershipOffer> {
        let request = self.offer_request.filter(|last| self.can_lead && last.term == term)?;
        Some(LeadershipOffer {
            requested_at: request.sent_at,
            lateness: self.pace.mean_lateness()?,
        })
    }

    /// Records a follower's heartbeat response and any offer that it carries.
    pub(super) fn on_heartbeat_response(
        &mut self,
        peer: u64,
        offer: Option<LeadershipOffer>,
        now: Duration,
    ) {
        if let Some(follower) =
            self.leader_state.as_mut().and_then(|state| state.followers.get_mut(&peer))
        {
            follower.last_response_at = now;
            follower.offer = offer.filter(|offer| offer.requested_at <= now);
        }
    }

    /// Whether the local member has just resigned, and therefore lets the other members campaign first.
    pub(super) fn defers_campaign(&self, now: Duration) -> bool {
        self.resigned_at.is_some_and(|at| self.within(YIELD_ROUNDS, at, now))
    }
}

fn other_followers(input: &TickInput) -> impl Iterator<Item = u64> {
    input.peers.iter().map(|(id, _)| *id).filter(|id| *id != input.leader)
}
