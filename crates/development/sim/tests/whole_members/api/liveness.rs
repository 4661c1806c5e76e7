//! The record of faults, and what the cluster still owes its clients during them. `docs/FAILOVER.md` has the promises.
//!
//! | faults | who must be served promptly |
//! | --- | --- |
//! | none for a while | every client |
//! | all at one machine | the clients of the other machines, after a failover |
//! | a single one | also the clients that are steered away from that machine |

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use etched_consensus::DISK_STALL_MAX;
use etched_settings::Config;
use tokio::time::Instant;

use super::plan::Fault;

/// Once all members serve again, their clients and peers have reconnected after this time.
const RECONNECTION: Duration = Duration::from_secs(1);
/// A single member only has to start, and its clients to reconnect.
const RECOVERY_ALONE: Duration = Duration::from_secs(2);
/// After this time, a faulty member redirects clients, and the proxy avoids it. A hanging disk takes longest to notice.
pub(super) const STEERING: Duration = DISK_STALL_MAX;

#[derive(Debug, Clone, Copy)]
pub(super) struct Disturbance {
    pub(super) fault: Fault,
    /// None if the fault is not limited to one member.
    pub(super) machine: Option<usize>,
    pub(super) hits_leader: bool,
    pub(super) began: Instant,
    /// The planned end.
    pub(super) until: Instant,
    pub(super) ended: Option<Instant>,
}

pub(super) struct Liveness {
    size: usize,
    /// After this time without a fault, a cluster must work. It covers an election and a request timeout.
    recovery: Duration,
    /// The other members have replaced a lost leader after this time, even if the first election has failed.
    failover: Duration,
    /// A split vote delays a leader by at most this time: two election timeouts, and then a new election. Raft relies on
    /// chance to avoid split votes, so about one failover in a thousand has three in a row.
    split_vote: Duration,
    all: RefCell<Vec<Disturbance>>,
    /// The first candidate of each term.
    candidates: RefCell<BTreeMap<u64, usize>>,
    /// The terms in which a fault has led to two candidates and no winner, and when the second candidate was first seen.
    split_votes: RefCell<BTreeMap<u64, Instant>>,
    /// The terms that have had a leader.
    won: RefCell<BTreeSet<u64>>,
    /// Since when all faults have been repaired and all members have served.
    recovered_at: Cell<Option<Instant>>,
}

impl Liveness {
    pub(super) fn new(size: usize, config: &Config) -> Self {
        let split_vote = 3 * config.election_timeout;
        Self {
            size,
            recovery: config.election_timeout + config.request_timeout(),
            failover: 2 * config.election_timeout + split_vote,
            split_vote,
            all: RefCell::default(),
            candidates: RefCell::default(),
            split_votes: RefCell::default(),
            won: RefCell::default(),
            recovered_at: Cell::new(None),
        }
    }

    pub(super) fn record_candidate(&self, term: u64, machine: usize) {
        let first = *self.candidates.borrow_mut().entry(term).or_insert(machine);
        let now = Instant::now();
        if first != machine && !self.since(now).is_empty() && !self.won.borrow().contains(&term) {
            self.split_votes.borrow_mut().entry(term).or_insert(now);
        }
    }

    pub(super) fn record_winner(&self, term: u64) {
        self.won.borrow_mut().insert(term);
        self.split_votes.borrow_mut().remove(&term);
    }

    /// Notes whether the cluster serves, if it is recovering from a fault.
    pub(super) fn record_recovery(&self, is_serving: impl FnOnce() -> bool) {
        let now = Instant::now();
        if self.is_repaired_since(now) && !self.is_healthy_since(now) {
            self.recovered_at.update(|at| at.or(Some(now)).filter(|_| is_serving()));
        }
    }

    /// Whether the cluster has visibly recovered before `time`. That ends the excuse for calls that begin later.
    pub(super) fn has_recovered_before(&self, time: Instant) -> bool {
        self.recovered_at.get().is_some_and(|at| at + RECONNECTION <= time)
    }

    /// The numbers of elections with a winner, and of split votes.
    pub(super) fn elections(&self) -> (usize, usize) {
        (self.won.borrow().len(), self.split_votes.borrow().len())
    }

    /// Whether a split vote may have left the cluster without a leader at some point since `time`.
    pub(super) fn has_split_vote_since(&self, time: Instant) -> bool {
        self.split_votes.borrow().values().any(|at| time < *at + self.split_vote)
    }

    /// Records a fault while `effect` runs.
    pub(super) async fn during(&self, disturbance: Disturbance, effect: impl Future<Output = ()>) {
        let index = self.all.borrow().len();
        self.all.borrow_mut().push(disturbance);
        self.recovered_at.take();
        effect.await;
        self.all.borrow_mut()[index].ended = Some(Instant::now());
    }

    /// The faults that may have had an effect since `time`.
    pub(super) fn since(&self, time: Instant) -> Vec<Disturbance> {
        let recovery = if self.size == 1 { RECOVERY_ALONE } else { self.recovery };
        let all = self.all.borrow();
        all.iter()
            .filter(|disturbance| disturbance.ended.is_none_or(|end| time < end + recovery))
            .copied()
            .collect()
    }

    /// Whether the cluster has had no excuse for any failure since `time`. A missing voter is none.
    pub(super) fn is_healthy_since(&self, time: Instant) -> bool {
        self.since(time).iter().all(|disturbance| disturbance.fault == Fault::AddVoter)
            && !self.has_split_vote_since(time)
    }

    /// Like [`Self::is_healthy_since`], but ignores the proxy.
    pub(super) fn are_members_healthy_since(&self, time: Instant) -> bool {
        let is_harmless = |disturbance: &Disturbance| {
            matches!(disturbance.fault, Fault::AddVoter | Fault::KillProxy)
        };
        self.since(time).iter().all(is_harmless) && !self.has_split_vote_since(time)
    }

    /// Whether every fault had ended by `time`, although the cluster may still be recovering.
    pub(super) fn is_repaired_since(&self, time: Instant) -> bool {
        self.all.borrow().iter().all(|disturbance| disturbance.ended.is_some_and(|end| end <= time))
    }

    /// When the last of the current faults is planned to end.
    pub(super) fn repaired_at(&self) -> Option<Instant> {
        self.all
            .borrow()
            .iter()
            .filter(|disturbance| disturbance.ended.is_none())
            .map(|disturbance| disturbance.until)
            .max()
    }

    /// The only fault since `time`, if it leaves a quorum.
    pub(super) fn sole(&self, time: Instant) -> Option<Disturbance> {
        let [disturbance] = self.since(time)[..] else { return None };
        (self.size > 1 && disturbance.machine.is_some()).then_some(disturbance)
    }

    /// The only fault since `time`, if it had then lasted for `age`, and lasts until now.
    pub(super) fn lasting(&self, time: Instant, age: Duration) -> Option<Disturbance> {
        self.sole(time).filter(|disturbance| {
            disturbance.began + age <= time && Instant::now() < disturbance.until
        })
    }

    /// Whether all faults since `time` have hit the same member of a cluster.
    pub(super) fn has_one_victim_since(&self, time: Instant) -> bool {
        let faults = self.since(time);
        self.size > 1
            && faults.iter().all(|disturbance| {
                disturbance.machine.is_some() && disturbance.machine == faults[0].machine
            })
    }

    /// Whether `machine` has belonged to a working quorum since `time`, while another machine had faults.
    pub(super) fn spares(&self, machine: usize, time: Instant) -> bool {
        let faults = self.since(time);
        let Some(victim) = faults.first().and_then(|first| first.machine) else { return false };
        let has_disk_fault = faults.iter().any(Disturbance::is_disk_fault);
        let delay = if has_disk_fault { self.recovery } else { self.failover };
        // When one of several faults ends, the victim may become the leader while another one continues.
        // The victim may also resume a campaign that an earlier fault caused, and so depose the leader.
        let overlaps = |disturbance: &Disturbance| self.since(disturbance.began).len() > 1;
        let changed = |disturbance: &Disturbance| {
            disturbance.ended.filter(|_| overlaps(disturbance)).unwrap_or(disturbance.began)
        };
        machine < self.size
            && machine != victim
            && !self.has_split_vote_since(time)
            && faults.iter().all(|disturbance| {
                disturbance.machine == Some(victim) && changed(disturbance) + delay <= time
            })
    }
}

impl Disturbance {
    pub(super) fn is_disk_fault(&self) -> bool {
        matches!(self.fault, Fault::SlowDisk | Fault::HangLog | Fault::HangApply)
    }

    /// Whether the fault leaves clients without a response or an error.
    pub(super) fn is_silent(&self) -> bool {
        matches!(self.fault, Fault::PowerCut | Fault::Freeze | Fault::StallConnections)
    }

    /// Whether the member runs, and notices that it cannot serve.
    pub(super) fn makes_unfit(&self) -> bool {
        // A leader with a hanging disk first has to hand over.
        let hangs = matches!(self.fault, Fault::HangLog | Fault::HangApply) && !self.hits_leader;
        hangs || matches!(self.fault, Fault::Isolate | Fault::Exile)
    }
}
