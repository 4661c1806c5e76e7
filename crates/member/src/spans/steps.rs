//! Divides the time of a request into steps, for the log line of a slow request.
//!
//! ```text
//! write:  queue ──> disk and quorum, side by side ──> apply ──> sending
//! read:   quorum ──> queue of the read pool ──> apply, which is the read itself ──> sending
//! ```
//! The code that waits notes it in a thread-local variable, which holds the [`Waits`] of the request that is being
//! polled. The steps never overlap: the quorum gets only the time in which the request did not also wait for the disk.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::timings::Stages;

thread_local! {
    static CURRENT: Cell<Waits> = const { Cell::new(Waits::NONE) };
}

/// What a request can wait for, apart from its proposal.
#[derive(Debug, Clone, Copy)]
pub enum Wait {
    /// Its turn.
    Queue,
    /// A read index.
    Quorum,
}

/// What one request has waited for so far.
#[derive(Debug, Clone, Copy)]
pub struct Waits {
    queue: Duration,
    quorum: Duration,
    open: Option<(Wait, Instant)>,
    /// The id of its last proposal, and when that was made.
    proposal: Option<(u64, Instant)>,
}

/// The time that a request has spent in each step. The rest of its time went into sending the response.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Steps {
    pub queue: Duration,
    pub quorum: Duration,
    pub disk: Duration,
    pub apply: Duration,
    /// Time in raft that cannot be divided, because the proposal was not applied or its times are forgotten.
    pub raft: Duration,
}

impl Wait {
    /// Notes that the current request waits from now on, until [`Self::end`].
    pub fn begin(self) {
        CURRENT.set(Waits { open: Some((self, Instant::now())), ..CURRENT.get() });
    }

    /// Ends the wait of the current request.
    pub fn end() {
        CURRENT.set(CURRENT.get().ended_at(Instant::now()));
    }
}

/// Notes that the current request has made a proposal at the time `sent`.
pub(super) fn proposed(id: u64, sent: Instant) {
    CURRENT.set(Waits { proposal: Some((id, sent)), ..CURRENT.get() });
}

impl Waits {
    /// The waits of a new request.
    pub const NONE: Self =
        Self { queue: Duration::ZERO, quorum: Duration::ZERO, open: None, proposal: None };

    /// Runs `poll` as part of the request, and adds what it waits for.
    pub fn during<T>(&mut self, poll: impl FnOnce() -> T) -> T {
        CURRENT.set(*self);
        let output = poll();
        *self = CURRENT.get();
        output
    }

    /// Divides the time from `began` to `ended`. `stages` looks up a proposal. For a request without a proposal,
    /// `is_write` tells whether it was still waiting for its turn.
    pub fn steps(
        self,
        began: Instant,
        ended: Instant,
        stages: impl FnOnce(u64) -> Option<Stages>,
        is_write: impl FnOnce() -> bool,
    ) -> Steps {
        let Self { queue, quorum, proposal, .. } = self.ended_at(ended);
        let queued_until = |time: Instant| Steps {
            queue: (time - began).saturating_sub(quorum),
            quorum,
            ..Steps::default()
        };
        let Some((id, sent)) = proposal else {
            let all = queued_until(ended);
            let apply = all.queue.saturating_sub(queue);
            return if is_write() { all } else { Steps { queue, apply, ..all } };
        };
        let Some(Stages { taken, earlier_log, log, committed, applied }) = stages(id) else {
            return Steps { raft: ended - sent, ..queued_until(sent) };
        };
        let Some(((_, applied), log)) = applied.zip(log) else {
            return Steps { raft: ended - taken, ..queued_until(taken) };
        };
        let durable = committed.unwrap_or(log.synced);
        let writes = earlier_log.into_iter().chain([log]);
        let disk = match committed {
            Some(_) => writes.map(|write| write.synced.min(durable) - write.began.max(taken)).sum(),
            None => durable - taken,
        };
        let quorum = quorum + (durable - taken).saturating_sub(disk);
        Steps { quorum, disk, apply: applied - durable, ..queued_until(taken) }
    }

    fn ended_at(mut self, now: Instant) -> Self {
        match self.open.take() {
            Some((Wait::Queue, since)) => self.queue += now - since,
            Some((Wait::Quorum, since)) => self.quorum += now - since,
            None => {}
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::super::timings::LogWrite;
    use super::*;

    /// Returns the milliseconds of queue, quorum, disk, apply and raft, for a request that lasts from 0 to 100 and is
    /// taken at 10. `writes` are the previous WAL write and its own.
    fn check(writes: [(u64, u64); 2], committed: Option<u64>, applied: Option<u64>) -> [u128; 5] {
        let zero = Instant::now();
        let at = |millis| zero + Duration::from_millis(millis);
        let [earlier_log, log] = writes.map(|(began, synced)| {
            Some(LogWrite { began: at(began), written: at(began), synced: at(synced) })
        });
        let applied = applied.map(|time| (at(time), at(time)));
        let stages =
            Stages { taken: at(10), earlier_log, log, committed: committed.map(at), applied };
        let waits = Waits { proposal: Some((1, at(5))), ..Waits::NONE };
        let Steps { queue, quorum, disk, apply, raft } =
            waits.steps(zero, at(100), |_| Some(stages), || true);
        [queue, quorum, disk, apply, raft].map(|step| step.as_millis())
    }

    #[test]
    fn write_is_divided_into_steps_that_do_not_overlap() {
        assert_eq!(check([(0, 9), (11, 80)], None, Some(95)), [10, 0, 70, 15, 0], "one member");
        assert_eq!(check([(0, 9), (10, 15)], Some(90), Some(95)), [10, 75, 5, 5, 0], "slow peers");
        assert_eq!(check([(0, 50), (50, 88)], Some(90), Some(95)), [10, 2, 78, 5, 0], "slow disk");
        assert_eq!(check([(0, 9), (10, 15)], None, None), [10, 0, 0, 0, 90], "not applied");
    }

    #[test]
    fn wait_of_a_canceled_read_counts_until_its_end() {
        let began = Instant::now();
        let second = Duration::from_secs(1);
        let waits = Waits { open: Some((Wait::Quorum, began + second)), ..Waits::NONE };
        let steps = waits.steps(began, began + 5 * second, |_| None, || false);
        assert_eq!(steps, Steps { quorum: 4 * second, apply: second, ..Steps::default() });
    }
}
