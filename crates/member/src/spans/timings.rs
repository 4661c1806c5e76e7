//! Records when a traced proposal passes each stage in the raft thread and the WAL.
//!
//! A network thread registers the proposals of its traced calls by id. The raft thread and the log thread record times
//! only while a proposal is registered.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_wal::IoTimes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// Maximum number of WAL writes remembered until their entries are applied. If more are in flight, the oldest proposals
/// get no WAL spans.
const WRITES_MAX: usize = 1024;

/// The times of all traced proposals.
#[derive(Debug, Default)]
pub(crate) struct Timings {
    tracked: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    proposals: FxHashMap<u64, Stages>,
    /// The most recent WAL writes, each with the index of its last entry.
    writes: VecDeque<(u64, LogWrite)>,
    /// The commit time of the entries that are being applied. `None` for a single member.
    committed: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct LogWrite {
    began: Instant,
    written: Instant,
    synced: Instant,
}

/// The times of one proposal.
#[derive(Debug, Default)]
pub(super) struct Stages {
    /// When the raft thread dequeued the proposal.
    taken: Option<Instant>,
    log: Option<LogWrite>,
    committed: Option<Instant>,
    applied: Option<(Instant, Instant)>,
}

impl Timings {
    pub(super) fn track(&self, id: u64) {
        self.tracked.fetch_add(1, Ordering::Relaxed);
        self.state.lock().proposals.insert(id, Stages::default());
    }

    /// Stops tracking a proposal and returns its times.
    pub(super) fn untrack(&self, id: u64) -> Option<Stages> {
        let mut state = self.state.lock();
        let stages = state.proposals.remove(&id)?;
        self.tracked.fetch_sub(1, Ordering::Relaxed);
        if state.proposals.is_empty() {
            state.writes.clear();
        }
        Some(stages)
    }

    /// Returns whether no proposal is tracked. Tracking starts before a proposal enters the raft thread's inbox.
    fn is_idle(&self) -> bool {
        self.tracked.load(Ordering::Relaxed) == 0
    }

    /// Records that the raft thread has dequeued `proposals`.
    pub(crate) fn taken(&self, proposals: &[(u64, Bytes)]) {
        if self.is_idle() {
            return;
        }
        let now = Instant::now();
        let mut state = self.state.lock();
        for (id, _) in proposals {
            if let Some(stages) = state.proposals.get_mut(id) {
                stages.taken = Some(now);
            }
        }
    }

    /// Records a WAL write up to `last_index` that has just completed. `times` holds the durations of its writes and
    /// fsyncs.
    pub(crate) fn logged(&self, last_index: u64, times: &IoTimes) {
        if self.is_idle() || times.writes.is_empty() {
            return;
        }
        let synced = Instant::now();
        let written = synced - times.syncs.iter().sum::<Duration>();
        let began = written - times.writes.iter().sum::<Duration>();
        let mut state = self.state.lock();
        if state.writes.len() == WRITES_MAX {
            state.writes.pop_front();
        }
        state.writes.push_back((last_index, LogWrite { began, written, synced }));
    }

    /// Records the current time as the commit time of the next entries to be applied. `is_clustered` is false for a
    /// single member.
    pub(crate) fn committed(&self, is_clustered: bool) {
        if !self.is_idle() {
            self.state.lock().committed = is_clustered.then(Instant::now);
        }
    }

    /// Records that applying the entry at `index` started at `began` and lasted for `took`.
    pub(crate) fn applied(&self, id: u64, index: u64, began: Instant, took: Duration) {
        if self.is_idle() {
            return;
        }
        let mut state = self.state.lock();
        let State { proposals, writes, committed } = &mut *state;
        let Some(stages) = proposals.get_mut(&id) else { return };
        stages.log = writes.iter().find(|(last, _)| *last >= index).map(|(_, write)| *write);
        stages.committed = *committed;
        stages.applied = Some((began, began + took));
    }
}

impl Stages {
    /// The stages of a proposal that was sent at `sent`, each with its name, beginning and end.
    pub(super) fn since(
        &self,
        sent: Instant,
    ) -> impl Iterator<Item = (&'static str, Instant, Instant)> {
        [
            self.taken.map(|taken| ("queue", sent, taken)),
            self.log.map(|log| ("log write", log.began, log.written)),
            self.log.map(|log| ("fdatasync", log.written, log.synced)),
            self.taken.zip(self.committed).map(|(taken, committed)| ("quorum", taken, committed)),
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
    fn timings_are_recorded_only_for_tracked_proposals() {
        let timings = Timings::default();
        let sent = Instant::now();
        let millis = Duration::from_millis;
        let times = IoTimes { writes: vec![millis(1)], syncs: vec![millis(2), millis(3)] };
        let pass = || {
            timings.taken(&[(6, Bytes::new()), (7, Bytes::new())]);
            timings.logged(4, &times);
            timings.logged(5, &times);
            timings.committed(true);
            timings.applied(7, 5, Instant::now(), millis(1));
        };
        pass();
        assert!(timings.state.lock().writes.is_empty());
        timings.track(7);
        pass();
        let stages = timings.untrack(7).expect("the proposal is tracked");
        let names: Vec<&str> = stages.since(sent).map(|(name, ..)| name).collect();
        assert_eq!(names, ["queue", "log write", "fdatasync", "quorum", "apply"]);
        let sync = stages.since(sent).nth(2).map(|(_, began, ended)| ended - began);
        assert_eq!(sync, Some(millis(5)));
        assert!(timings.is_idle() && timings.state.lock().writes.is_empty());
    }
}
