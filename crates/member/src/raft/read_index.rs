//! Batches linearizable reads and lease renewals into shared ReadIndex rounds. A single member needs no rounds.
//!
//! ```text
//! add ──> new ──begin──> round (id) ──confirm(this id or a later one)──> answered
//!                          └── no response, or a new leader: another round begins
//! ```
//! A read that arrives during a round waits for the next one, because the current round may predate a write that the
//! read must see. Any round that starts after a read is valid for it. A round is therefore never abandoned, and its
//! response counts however late it arrives.

use std::time::{Duration, Instant};

use crate::raft::interface::event::{ReadWaiter, RenewalWaiter};

/// A request that waits for a round.
#[derive(Debug)]
pub(super) enum Reader {
    Read(ReadWaiter),
    /// A lease renewal, and the time at which it started to wait.
    Renewal(RenewalWaiter, Instant),
}

impl Reader {
    fn is_cancelled(&self) -> bool {
        match self {
            Self::Read(waiter) => waiter.is_closed(),
            Self::Renewal(waiter, _) => waiter.is_closed(),
        }
    }
}

/// Readers that wait for a round.
#[derive(Debug)]
pub(super) struct PendingReads {
    /// Readers for which no round has started yet.
    new: Vec<Reader>,
    /// Readers covered by a round, oldest first. Each is paired with the id of the first round that started after it
    /// arrived.
    covered: Vec<(u64, Reader)>,
    /// A round without a response after this time may be lost, and another round is started.
    retry_after: Duration,
    /// When to start another round for `covered`.
    retry_at: Option<Instant>,
    /// Whether there was no leader at the last attempt. If set, the readers in `new` also wait for `retry_at`.
    is_leaderless: bool,
    /// Since when readers have waited without any response, and when that was last logged.
    unanswered: Option<(Instant, Instant)>,
}

impl PendingReads {
    pub(super) fn new(retry_after: Duration) -> Self {
        let new = Vec::new();
        let covered = Vec::new();
        Self { new, covered, retry_after, retry_at: None, is_leaderless: false, unanswered: None }
    }

    pub(super) fn add(&mut self, reader: Reader) {
        self.new.push(reader);
    }

    /// Begins a round if one is due. `request_read_index` returns the id of the round, or None without a leader.
    pub(super) fn begin(&mut self, now: Instant, request_read_index: impl FnOnce() -> Option<u64>) {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.purge();
            self.is_leaderless = false;
        } else if self.new.is_empty() || self.is_leaderless {
            return;
        }
        if self.new.is_empty() && self.covered.is_empty() {
            return;
        }
        self.retry_at = Some(now + self.retry_after);
        match request_read_index() {
            Some(id) => self.covered.extend(self.new.drain(..).map(|reader| (id, reader))),
            None => self.is_leaderless = true,
        }
    }

    /// Logs etcd's warnings while rounds get no response: one for each retry interval, and one for each `timeout`.
    pub(super) fn report_delay(&mut self, now: Instant, timeout: Duration) {
        if self.unanswered.take_if(|(since, _)| now >= *since + timeout).is_some() {
            tracing::warn!(
                ?timeout,
                "timed out waiting for read index response (local node might have slow network)"
            );
        }
        if self.next_attempt().is_none() {
            self.unanswered = None;
            return;
        }
        let (_, logged_at) = self.unanswered.get_or_insert((now, now));
        if now >= *logged_at + self.retry_after {
            *logged_at = now;
            tracing::warn!(
                "sent-request-id" = self.covered.last().map_or(0, |(id, _)| *id),
                "retry-timeout" = ?self.retry_after,
                "waiting for ReadIndex response took too long, retrying"
            );
        }
    }

    /// Called when there is a new leader. Rounds sent to the previous leader may be lost, so the next round starts
    /// immediately.
    pub(super) const fn leader_changed(&mut self, now: Instant) {
        self.retry_at = Some(now);
    }

    /// Called when a quorum has confirmed round `id`. Returns the readers that it covers.
    pub(super) fn confirm(&mut self, id: u64) -> Vec<Reader> {
        self.unanswered = None;
        let count = self.covered.partition_point(|(first, _)| *first <= id);
        self.covered.drain(..count).map(|(_, reader)| reader).collect()
    }

    /// Removes and returns all readers.
    pub(super) fn take_all(&mut self) -> Vec<Reader> {
        let covered = self.covered.drain(..).map(|(_, reader)| reader);
        covered.chain(self.new.drain(..)).collect()
    }

    /// Removes the readers whose clients have given up.
    pub(super) fn purge(&mut self) {
        self.new.retain(|reader| !reader.is_cancelled());
        self.covered.retain(|(_, reader)| !reader.is_cancelled());
    }

    /// Returns how long the oldest lease renewal has been waiting.
    pub(super) fn oldest_renewal_age(&self, now: Instant) -> Duration {
        let mut readers = self.covered.iter().map(|(_, reader)| reader).chain(&self.new);
        let wait = readers.find_map(|reader| match reader {
            Reader::Renewal(_, since) => Some(now.saturating_duration_since(*since)),
            Reader::Read(_) => None,
        });
        wait.unwrap_or_default()
    }

    /// When to call [`Self::begin`] next.
    pub(super) fn next_attempt(&self) -> Option<Instant> {
        self.retry_at.filter(|_| !self.new.is_empty() || !self.covered.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    const RETRY: Duration = Duration::from_millis(500);

    fn add(reads: &mut PendingReads) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        reads.add(Reader::Read(sender));
        receiver
    }

    #[test]
    fn read_index_round_confirms_only_reads_queued_before_it() {
        let mut reads = PendingReads::new(RETRY);
        let now = Instant::now();
        let _first = [add(&mut reads), add(&mut reads)];
        reads.begin(now, || Some(1));
        reads.begin(now, || panic!("no read is pending"));
        // This read began later, so the index of the first round may be too old for it.
        let _second = add(&mut reads);
        reads.begin(now, || Some(2));
        let _third = add(&mut reads);
        assert_eq!(reads.confirm(1).len(), 2);
        assert_eq!(reads.confirm(1).len(), 0);
        assert_eq!(reads.confirm(2).len(), 1);
    }

    #[test]
    fn reads_are_confirmed_by_a_response_to_either_attempt() {
        for confirmed_id in [1, 2] {
            let mut reads = PendingReads::new(RETRY);
            let now = Instant::now();
            let _reader = add(&mut reads);
            reads.begin(now, || Some(1));
            assert_eq!(reads.next_attempt(), Some(now + RETRY));
            reads.begin(now + RETRY, || Some(2));
            assert_eq!(reads.next_attempt(), Some(now + 2 * RETRY));
            assert_eq!(reads.confirm(confirmed_id).len(), 1);
            assert_eq!(reads.next_attempt(), None);
        }
    }

    #[test]
    fn reads_without_a_leader_wait_until_cancelled_or_a_leader_is_elected() {
        let mut reads = PendingReads::new(RETRY);
        let now = Instant::now();
        let cancelled = add(&mut reads);
        let _waiting = add(&mut reads);
        reads.begin(now, || None);
        reads.begin(now, || panic!("the retry is not due yet"));
        drop(cancelled);
        reads.begin(now + RETRY, || None);
        assert_eq!(reads.new.len(), 1);
        reads.leader_changed(now + RETRY);
        assert_eq!(reads.next_attempt(), Some(now + RETRY));
        reads.begin(now + RETRY, || Some(1));
        assert_eq!(reads.confirm(1).len(), 1);
        assert_eq!(reads.next_attempt(), None);
    }

    #[test]
    fn unconfirmed_reads_are_retried_after_a_leader_change() {
        let mut reads = PendingReads::new(RETRY);
        let now = Instant::now();
        let _reader = add(&mut reads);
        reads.begin(now, || Some(1));
        reads.leader_changed(now);
        let mut is_requested = false;
        reads.begin(now, || {
            is_requested = true;
            Some(2)
        });
        assert!(is_requested);
        assert_eq!(reads.confirm(2).len(), 1);
    }
}
