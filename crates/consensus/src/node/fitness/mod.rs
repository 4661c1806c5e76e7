//! Detects a leader that is unfit although its heartbeats arrive, and finds a better successor.
//!
//! ```text
//! the leader's ticks are late ───────────────────────────┬─> its heartbeats ask for offers
//! a voter is stuck ──> the leader's large probes vanish ─┘                  │
//!         Verdict <── offer, in the response <── a follower's large probes reach a quorum without the leader
//! ```
//! A leader transfers its leadership only to a follower that has offered to lead. So it stays if all members have the
//! same problem, or if its peers run etcd. This module only decides; `stall.rs` acts. Times are counted in rounds. A
//! round is an election timeout, and at least a second.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::message::Offer;

#[cfg(test)]
mod tests;

const ROUND_MIN: Duration = Duration::from_secs(1);
/// A leader is starved of CPU if its mean tick delay reaches this in each of [`JUDGED_ROUNDS`] rounds. A single long
/// pause counts as one round.
const STARVED: Duration = Duration::from_millis(75);
const JUDGED_ROUNDS: usize = 5;
/// A leader requests offers after this many late rounds.
const ASKS_AFTER: usize = 3;
/// A successor's tick delay must be at most the leader's divided by this, and at most [`PUNCTUAL`].
const BETTER_TIMES: u32 = 10;
const PUNCTUAL: Duration = Duration::from_millis(20);
/// Rounds in which a leader must get prompt offers, but no responses to its large probes.
const OFFERED_ROUNDS: u32 = 2;
/// Rounds after which a question, an offer or a passed probe does not count any more.
const STALE_ROUNDS: u32 = 2;
/// Rounds without probes after a quorum has answered them.
const REST_ROUNDS: u32 = 3;
/// Rounds in which a member that has given up lets the others campaign. It may have the longest log, and would win.
const YIELD_ROUNDS: u32 = 4;
/// Rounds in which a member that has given up makes no offer, and does not try again in the same term.
const NO_RETURN_ROUNDS: u32 = 60;
/// Rounds for which a successor keeps leading if it has the problem from the start. The cause is then the leader's
/// workload, and not the machine.
const INHERITED_ROUNDS: u32 = 600;

/// Why a leader gives up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trouble {
    Starved,
    LosesLargePackets,
}

/// The decision to transfer the leadership to `successor`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) trouble: Trouble,
    pub(super) successor: u64,
}

/// What raft knows at a tick.
#[derive(Debug, Clone)]
pub(super) struct Facts {
    pub(super) now: Duration,
    pub(super) term: u64,
    pub(super) is_leader: bool,
    pub(super) leader: u64,
    /// Whether this member votes and wants to lead.
    pub(super) is_willing: bool,
    pub(super) disk_waits: Duration,
    pub(super) applied: u64,
    pub(super) commit: u64,
    pub(super) last: u64,
    /// The other voters that are not known to be down, each with the index that it has acknowledged.
    pub(super) others: Vec<(u64, u64)>,
    /// The number of peers that form a quorum together with this member.
    pub(super) needed: usize,
}

/// The evidence that one member has.
#[derive(Debug, Default)]
pub(super) struct Fitness {
    heartbeat: Duration,
    round: Duration,
    pace: Pace,
    /// The members that the caller should probe, and the earliest time of the next probes.
    probes: (Vec<u64>, Duration),
    /// When each member last answered a large probe promptly.
    passed: BTreeMap<u64, Duration>,
    question: Option<Question>,
    can_lead: bool,
    leading: Option<Leading>,
    gave_up: Option<Duration>,
}

/// How well this member keeps up.
#[derive(Debug, Default)]
struct Pace {
    /// The beginning of this round, and its ticks so far.
    current: Option<(Duration, u32)>,
    /// The mean lateness of the ticks in each of the last rounds, the newest first.
    lateness: VecDeque<Duration>,
    /// The commit index at the beginning of this round, and of the one before it.
    commits: [u64; 2],
}

/// The last heartbeat that has asked for offers.
#[derive(Debug, Clone, Copy)]
struct Question {
    term: u64,
    asked: Duration,
    heard: Duration,
}

/// What a leader has seen in its term.
#[derive(Debug, Default)]
struct Leading {
    term: u64,
    followers: BTreeMap<u64, Follower>,
    doubt: Option<Doubt>,
    asks: bool,
    /// The leadership is not transferred before this time.
    stays_until: Duration,
    /// The last time at which this leader had any trouble.
    troubled: Duration,
}

#[derive(Debug)]
struct Follower {
    matched: u64,
    /// When it last acknowledged more entries, or had all.
    advanced: Duration,
    heard: Duration,
    offer: Option<Offer>,
}

/// A leader's check of its links. It lasts until a quorum has answered.
#[derive(Debug, Default)]
struct Doubt {
    since: Duration,
    answered: BTreeSet<u64>,
    /// Ticks in a row with a prompt offer. A pause of the leader adds none.
    offered_ticks: u32,
}

impl Pace {
    fn tick(&mut self, facts: &Facts, heartbeat: Duration, round: Duration) {
        let (began, ticks) =
            self.current.map_or((facts.now, 0), |(began, ticks)| (began, ticks + 1));
        self.current = Some((began, ticks));
        let took = facts.now.saturating_sub(began);
        if took >= round {
            self.lateness.push_front((took / ticks).saturating_sub(heartbeat));
            self.lateness.truncate(JUDGED_ROUNDS);
            self.commits = [facts.commit, self.commits[0]];
            self.current = Some((facts.now, 0));
        }
    }

    fn late_rounds(&self) -> usize {
        self.lateness.iter().take_while(|late| **late >= STARVED).count()
    }

    fn mean_lateness(&self) -> Option<Duration> {
        self.lateness.iter().sum::<Duration>().checked_div(self.lateness.len() as u32)
    }
}

impl Leading {
    /// Notes the progress of the voters. Returns whether one of them has been stuck or silent for a round.
    fn follow(&mut self, facts: &Facts, round: Duration) -> bool {
        let now = facts.now;
        self.followers.retain(|id, _| facts.others.iter().any(|(other, _)| other == id));
        for &(id, matched) in &facts.others {
            let new = Follower { matched, advanced: now, heard: now, offer: None };
            let follower = self.followers.entry(id).or_insert(new);
            if matched != follower.matched || matched == facts.last {
                (follower.matched, follower.advanced) = (matched, now);
            }
        }
        self.followers.values().any(|one| now >= one.advanced.min(one.heard) + round)
    }

    /// Of the followers whose offer fits, the one with the most entries, and then the nearest.
    fn best(&self, fits: impl Fn(&Follower, Offer) -> bool) -> Option<u64> {
        let ranks = self.followers.iter().filter_map(|(id, follower)| {
            let offer = follower.offer.filter(|offer| fits(follower, *offer))?;
            Some((follower.matched, offer.asked, *id))
        });
        ranks.max().map(|(.., id)| id)
    }
}

impl Fitness {
    pub(super) fn new(heartbeat: Duration, election_ticks: usize) -> Self {
        let round = (heartbeat * election_ticks as u32).max(ROUND_MIN);
        Self { heartbeat, round, ..Self::default() }
    }

    pub(super) fn tick(&mut self, facts: &Facts) -> Option<Verdict> {
        let (now, stale) = (facts.now, STALE_ROUNDS * self.round);
        self.pace.tick(facts, self.heartbeat, self.round);
        self.passed.retain(|_, at| now < *at + stale);
        let leading = self.leading.take().filter(|leading| leading.term == facts.term);
        self.can_lead = !facts.is_leader && self.examine_self(facts);
        // A successor needs a quorum without this leader.
        if !facts.is_leader || facts.others.len() <= facts.needed {
            return None;
        }
        let mut leading = leading.unwrap_or_else(|| self.begin_leading(facts));
        let verdict = self.judge(&mut leading, facts);
        if verdict.is_some() {
            self.gave_up = Some(now);
            leading.stays_until = now + NO_RETURN_ROUNDS * self.round;
        }
        self.leading = Some(leading);
        verdict
    }

    fn begin_leading(&self, facts: &Facts) -> Leading {
        let Facts { now, term, .. } = *facts;
        let inherits = self.question.is_some_and(|last| self.within(YIELD_ROUNDS, last.heard, now));
        let stays_until = if inherits { now + INHERITED_ROUNDS * self.round } else { now };
        Leading { term, stays_until, troubled: now, ..Leading::default() }
    }

    fn judge(&mut self, leading: &mut Leading, facts: &Facts) -> Option<Verdict> {
        let (now, round) = (facts.now, self.round);
        let (probes_vanish, late_rounds) =
            (self.check_links(leading, facts), self.pace.late_rounds());
        if probes_vanish || late_rounds > 0 {
            leading.troubled = now;
        } else if !self.within(JUDGED_ROUNDS as u32, leading.troubled, now) {
            leading.stays_until = now;
        }
        leading.asks = (probes_vanish || late_rounds >= ASKS_AFTER) && now >= leading.stays_until;
        if !leading.asks {
            return None;
        }
        // On a link that is merely full, the heartbeats wait in the same queue as the probes.
        let prompt = leading.best(|_, offer| now <= offer.asked + self.heartbeat + round / 2);
        if let Some(doubt) = leading.doubt.as_mut().filter(|_| probes_vanish) {
            doubt.offered_ticks = if prompt.is_some() { doubt.offered_ticks + 1 } else { 0 };
            if doubt.offered_ticks * self.heartbeat >= OFFERED_ROUNDS * round {
                return Some(Verdict { trouble: Trouble::LosesLargePackets, successor: prompt? });
            }
        }
        let own = *self.pace.lateness.iter().min().filter(|_| late_rounds == JUDGED_ROUNDS)?;
        let successor = leading.best(|follower, offer| {
            self.within(STALE_ROUNDS, offer.asked, now)
                && offer.lateness <= PUNCTUAL.min(own / BETTER_TIMES)
                && follower.matched >= self.pace.commits[1]
        })?;
        Some(Verdict { trouble: Trouble::Starved, successor })
    }

    /// Probes the leader's links after a follower was stuck or silent. Returns true if no quorum has responded for a
    /// round.
    fn check_links(&mut self, leading: &mut Leading, facts: &Facts) -> bool {
        let now = facts.now;
        if leading.doubt.take_if(|doubt| doubt.answered.len() >= facts.needed).is_some() {
            self.probes.1 = now + REST_ROUNDS * self.round;
        }
        if leading.follow(facts, self.round) && now >= self.probes.1 {
            leading.doubt.get_or_insert(Doubt { since: now, ..Doubt::default() });
        }
        let Some(doubt) = &leading.doubt else { return false };
        self.probe(facts);
        now >= doubt.since + self.round
    }

    /// Probes the links of a follower while its leader asks. Returns whether it could lead.
    fn examine_self(&mut self, facts: &Facts) -> bool {
        let now = facts.now;
        let is_asked = self.question.is_some_and(|last| {
            last.term == facts.term && self.within(STALE_ROUNDS, last.heard, now)
        });
        let has_failed = self.gave_up.is_some_and(|at| self.within(NO_RETURN_ROUNDS, at, now));
        if !is_asked || !facts.is_willing || has_failed {
            return false;
        }
        self.probe(facts);
        other_followers(facts).filter(|id| self.passed.contains_key(id)).count() >= facts.needed
            && facts.disk_waits < self.round / 2
            && facts.applied >= self.pace.commits[1]
    }

    fn probe(&mut self, facts: &Facts) {
        if facts.now >= self.probes.1 {
            self.probes = (other_followers(facts).collect(), facts.now + self.round);
        }
    }

    fn within(&self, rounds: u32, since: Duration, now: Duration) -> bool {
        now < since + rounds * self.round
    }

    pub(super) fn take_probes(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.probes.0)
    }

    /// A large probe was answered after `took`, or was refused. A refusal does not show that packets get lost.
    pub(super) fn probed(&mut self, peer: u64, took: Option<Duration>, now: Duration) {
        if took.is_some_and(|took| took <= self.round / 2) {
            self.passed.insert(peer, now);
        }
        if let Some(Leading { doubt: Some(doubt), .. }) = &mut self.leading {
            doubt.answered.insert(peer);
        }
    }

    /// Whether the heartbeats of this leader ask for offers.
    pub(super) fn asks(&self) -> bool {
        self.leading.as_ref().is_some_and(|leading| leading.asks)
    }

    /// The leader of `term` has asked for offers.
    pub(super) fn asked(&mut self, term: u64, asked: Duration, now: Duration) {
        self.question = Some(Question { term, asked, heard: now });
    }

    /// What this follower adds to its responses to the heartbeats of `term`.
    pub(super) fn offer(&self, term: u64) -> Option<Offer> {
        let question = self.question.filter(|last| self.can_lead && last.term == term)?;
        Some(Offer { asked: question.asked, lateness: self.pace.mean_lateness()? })
    }

    /// A follower has answered a heartbeat.
    pub(super) fn answered(&mut self, peer: u64, offer: Option<Offer>, now: Duration) {
        if let Some(follower) = self.leading.as_mut().and_then(|own| own.followers.get_mut(&peer)) {
            (follower.heard, follower.offer) = (now, offer.filter(|offer| offer.asked <= now));
        }
    }

    /// Whether this member has just given up, and lets the others campaign first.
    pub(super) fn yields(&self, now: Duration) -> bool {
        self.gave_up.is_some_and(|at| self.within(YIELD_ROUNDS, at, now))
    }
}

fn other_followers(facts: &Facts) -> impl Iterator<Item = u64> {
    facts.others.iter().map(|(id, _)| *id).filter(|id| *id != facts.leader)
}
