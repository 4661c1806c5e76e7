//! The memory that all large answers share. Callers get it in turn.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::turns::{Claim, Rule, Turn, Turns, Used, Verdict};
use etched_net::origin::Origin;

/// How long a client may keep a share while others wait.
pub(crate) const HOLD: Duration = Duration::from_secs(1);
/// Most MiB of answers that wait for slow clients on the disk.
const SPILLED_MIB_MAX: usize = 1024;

/// The memory for large answers.
#[derive(Debug)]
pub(crate) struct LargeAnswers {
    /// For windows of answers in key order.
    pub(crate) windows: MemoryPool,
    /// For answers that are in memory as a whole, and for large windows.
    pub(crate) whole: MemoryPool,
    /// For compressed answers. They are made from answers that have a share of the other pools.
    pub(crate) compressed: MemoryPool,
    /// One permit for each MiB.
    pub(crate) spilled: Arc<Semaphore>,
}

impl Default for LargeAnswers {
    fn default() -> Self {
        let budgets = etched_budgets::get();
        Self {
            windows: MemoryPool::new(budgets.windows),
            whole: MemoryPool::new(budgets.whole_answers),
            compressed: MemoryPool::new(budgets.windows),
            spilled: Arc::new(Semaphore::new(SPILLED_MIB_MAX)),
        }
    }
}

/// Bytes of a pool. One caller gets at most half of them, unless it needs more for a single answer. An answer that is
/// larger than the pool gets it alone.
#[derive(Debug)]
struct Capacity(usize);

impl Rule for Capacity {
    fn judge(&mut self, claim: Claim, used: Used) -> Verdict {
        if used.by_caller > 0 && used.by_caller + claim.size > self.0 / 2 {
            Verdict::Skip
        } else if used.by_all > 0 && used.by_all + claim.size > self.0 {
            Verdict::Stop
        } else {
            Verdict::Admit
        }
    }
}

/// A request without memory waits until its deadline.
#[derive(Debug)]
pub(crate) struct MemoryPool {
    pub(crate) bytes: usize,
    turns: Turns<Capacity>,
}

impl MemoryPool {
    pub(crate) fn new(bytes: usize) -> Self {
        Self { bytes, turns: Turns::new(Capacity(bytes)) }
    }

    /// Waits for a share for the call that runs.
    pub(crate) async fn share(&self, bytes: usize) -> Share {
        Share::of(self.turns.take(Origin::caller(), Claim::of(bytes)).await)
    }

    /// A share, if it is free now.
    pub(crate) fn try_share(&self, bytes: usize) -> Option<Share> {
        self.turns.try_take(Origin::caller(), Claim::of(bytes)).map(Share::of)
    }

    /// A share for memory that is in use already.
    pub(crate) fn share_now(&self, bytes: usize) -> Share {
        Share::of(self.turns.take_now(Origin::caller(), bytes))
    }
}

/// A part of a pool, until it is dropped. It belongs to the read, because a read continues even if its client has
/// left, and needs its memory until it ends.
#[derive(Debug)]
pub(crate) struct Share {
    turn: Turn<Capacity>,
    due_at: Instant,
}

impl Share {
    fn of(turn: Turn<Capacity>) -> Self {
        Self { turn, due_at: Instant::now() + HOLD }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.turn.size()
    }

    pub(crate) fn resize(&mut self, bytes: usize) {
        self.turn.resize(bytes);
    }

    /// The client has so much time from now on.
    pub(crate) fn hold_for(&mut self, time: Duration) {
        self.due_at = Instant::now() + time;
    }

    /// Whether the time of the client is over.
    pub(crate) fn is_late(&self) -> bool {
        Instant::now() >= self.due_at
    }

    /// Whether the client must give the share back, because its time is over and others wait.
    pub(crate) fn is_due(&self) -> bool {
        self.is_late() && self.turn.others_wait()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;
    use etched_net::origin::Origins;

    async fn gets(share: impl Future<Output = Share>) -> Option<Share> {
        tokio::time::timeout(HOLD, share).await.ok()
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn one_caller_cannot_take_the_whole_pool_with_many_answers() {
        let (pool, busy, quiet) = (MemoryPool::new(8), Origins::default(), Origins::default());
        let first = gets(busy.anonymous().scope(pool.share(3))).await.expect("it is free");
        assert!(!first.is_due());
        let mut second = pin!(busy.anonymous().scope(pool.share(3)));
        assert!(gets(second.as_mut()).await.is_none());
        assert!(gets(quiet.anonymous().scope(pool.share(5))).await.is_some());
        assert!(first.is_due());
        drop(first);
        assert!(gets(second).await.is_some());
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn an_answer_that_is_larger_than_the_pool_gets_it_alone() {
        let (pool, other) = (MemoryPool::new(8), Origins::default());
        let mut large = gets(pool.share(20)).await.expect("it is free");
        assert!(gets(other.anonymous().scope(pool.share(1))).await.is_none());
        large.resize(7);
        assert!(gets(other.anonymous().scope(pool.share(1))).await.is_some());
    }
}
