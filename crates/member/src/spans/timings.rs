//! Records when each recent proposal of this member passed the raft thread, the WAL, the quorum and apply.
//!
//! Nobody knows beforehand which request will be slow, so the times of all proposals are recorded, in tables that are
//! allocated once. The clock is read once per batch. Only a traced or slow request looks its times up.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_wal::IoTimes;
use parking_lot::Mutex;

/// Number of proposals whose times are kept. If more are in flight, the oldest have no stages.
const PROPOSALS_MAX: usize = 4096;
/// Number of WAL writes, and of commits, that are kept. A proposal that waits longer for apply lacks that stage.
const BATCHES_MAX: usize = 512;

/// The times of the recent proposals.
#[derive(Debug)]
pub(crate) struct Timings(Mutex<State>);

#[derive(Debug)]
struct State {
    /// Indexed by the low bits of the request id, which come from a counter.
    proposals: Box<[Option<Proposal>]>,
    writes: Batches<LogWrite>,
    /// Empty for a single member.
    commits: Batches<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Proposal {
    id: u64,
    taken: Instant,
    /// The index of its entry, and when applying it began and ended.
    applied: Option<(u64, Instant, Instant)>,
}

/// The most recent batches of entries, each with the index of its last entry.
#[derive(Debug)]
struct Batches<T>(VecDeque<(u64, T)>);

#[derive(Debug, Clone, Copy)]
pub(super) struct LogWrite {
    pub(super) began: Instant,
    pub(super) written: Instant,
    pub(super) synced: Instant,
}

/// The times of one proposal.
#[derive(Debug)]
pub struct Stages {
    /// When the raft thread dequeued the proposal.
    pub(super) taken: Instant,
    /// The WAL write before its own, which it may have had to wait for.
    pub(super) earlier_log: Option<LogWrite>,
    pub(super) log: Option<LogWrite>,
    /// `None` for a single member.
    pub(super) committed: Option<Instant>,
    pub(super) applied: Option<(Instant, Instant)>,
}

impl Default for Timings {
    fn default() -> Self {
        let proposals = vec![None; PROPOSALS_MAX].into();
        Self(Mutex::new(State { proposals, writes: Batches::new(), commits: Batches::new() }))
    }
}

impl Timings {
    /// Records that the raft thread has dequeued `proposals`.
    pub(crate) fn taken(&self, proposals: &[(u64, Bytes)]) {
        let taken = Instant::now();
        let mut state = self.0.lock();
        for &(id, _) in proposals {
            state.proposals[position(id)] = Some(Proposal { id, taken, applied: None });
        }
    }

    /// Records a WAL write up to `last_index` that has just completed. `times` holds the durations of its writes and
    /// fsyncs.
    pub(crate) fn logged(&self, last_index: u64, times: &IoTimes) {
        if times.writes.is_empty() {
            return;
        }
        let synced = Instant::now();
        let written = synced - times.syncs.iter().sum::<Duration>();
        let began = written - times.writes.iter().sum::<Duration>();
        self.0.lock().writes.push(last_index, LogWrite { began, written, synced });
    }

    /// Records that the entries up to `last_index` are committed in a cluster, and now wait for the apply thread.
    pub(crate) fn committed(&self, last_index: u64) {
        self.0.lock().commits.push(last_index, Instant::now());
    }

    /// Records that applying the entry at `index` started at `began` and lasted for `took`.
    pub(crate) fn applied(&self, id: u64, index: u64, began: Instant, took: Duration) {
        let mut state = self.0.lock();
        if let Some(proposal) = state.proposals[position(id)].as_mut().filter(|own| own.id == id) {
            proposal.applied = Some((index, began, began + took));
        }
    }

    /// Returns the times of a proposal, unless it has not reached the raft thread or has been forgotten.
    pub(crate) fn stages(&self, id: u64) -> Option<Stages> {
        let state = self.0.lock();
        let Proposal { taken, applied, .. } =
            state.proposals[position(id)].filter(|proposal| proposal.id == id)?;
        let index = applied.map(|(index, ..)| index);
        let write = index.and_then(|index| state.writes.position(index));
        let commit = index.and_then(|index| state.commits.position(index));
        Some(Stages {
            taken,
            earlier_log: write.and_then(|at| at.checked_sub(1)).map(|at| state.writes.0[at].1),
            log: write.map(|at| state.writes.0[at].1),
            committed: commit.map(|at| state.commits.0[at].1),
            applied: applied.map(|(_, began, ended)| (began, ended)),
        })
    }
}

const fn position(id: u64) -> usize {
    (id % PROPOSALS_MAX as u64) as usize
}

impl<T> Batches<T> {
    fn new() -> Self {
        Self(VecDeque::with_capacity(BATCHES_MAX))
    }

    fn push(&mut self, last_index: u64, batch: T) {
        if self.0.len() == BATCHES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((last_index, batch));
    }

    /// Finds the batch with the entry at `index`. The search runs backwards, because a new leader may have replaced an
    /// earlier entry with that index.
    fn position(&self, index: u64) -> Option<usize> {
        match self.0.iter().rposition(|(last, _)| *last < index) {
            Some(before) => Some(before + 1).filter(|at| *at < self.0.len()),
            None => (1..BATCHES_MAX).contains(&self.0.len()).then_some(0),
        }
    }
}

impl Stages {
    /// The stages of a proposal that was sent at `sent`, each with its name, beginning and end.
    pub(super) fn since(
        &self,
        sent: Instant,
    ) -> impl Iterator<Item = (&'static str, Instant, Instant)> {
        [
            Some(("queue", sent, self.taken)),
            self.log.map(|log| ("log write", log.began, log.written)),
            self.log.map(|log| ("fdatasync", log.written, log.synced)),
            self.committed.map(|committed| ("quorum", self.taken, committed)),
            self.applied.map(|(began, ended)| ("apply", began, ended)),
        ]
        .into_iter()
        .flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposal_has_its_stages_until_a_later_one_takes_its_place() {
        let timings = Timings::default();
        let sent = Instant::now();
        let millis = Duration::from_millis;
        let times =
            |sync| IoTimes { writes: vec![millis(1)], syncs: vec![millis(2), millis(sync)] };
        timings.taken(&[(6, Bytes::new()), (7, Bytes::new())]);
        for (last_index, sync) in [(4, 1), (5, 3), (5, 9)] {
            timings.logged(last_index, &times(sync));
        }
        timings.committed(5);
        timings.applied(7, 5, Instant::now(), millis(1));
        let stages = timings.stages(7).expect("the proposal is recent");
        let names: Vec<&str> = stages.since(sent).map(|(name, ..)| name).collect();
        assert_eq!(names, ["queue", "log write", "fdatasync", "quorum", "apply"]);
        let sync = stages.since(sent).nth(2).map(|(_, began, ended)| ended - began);
        assert_eq!(sync, Some(millis(5)));
        timings.taken(&[(7 + PROPOSALS_MAX as u64, Bytes::new())]);
        assert!(timings.stages(7).is_none() && timings.stages(6).is_some());
    }

    #[test]
    fn entry_is_not_attributed_to_a_later_batch_once_its_own_is_forgotten() {
        let mut batches = Batches::new();
        assert_eq!(batches.position(1), None);
        (1..=BATCHES_MAX as u64 + 10).for_each(|index| batches.push(index, ()));
        assert_eq!(batches.0.len(), BATCHES_MAX);
        assert_eq!([5, 12, 9999].map(|index| batches.position(index)), [None, Some(1), None]);
    }
}
