//! The memory that a member has for requests and answers. A [`Share`] is the only kind of permit for it.
//!
//! The rule: a request never waits for something that only the client of another stream, or a quorum that it does not
//! need, can release. So there are three kinds of pools:
//!
//! | pool | who waits for it | what its holders wait for |
//! | --- | --- | --- |
//! | `unqueued`, `unsent` | nobody | anything |
//! | `reads` | reads | the disk; their client, until the share [is due](Share::is_due) |
//! | `write_requests`, `write_answers` | requests that need a quorum | the same, and the quorum |
//!
//! A request acquires permits in the order `write_requests`, `write_answers`, `reads`, and never waits for a pool of
//! which it holds a permit.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_budgets::Budgets;
use etched_watch::ShelfLimits;
use tokio::time::Instant;

use crate::turns::{CallerId, Claim, Rule, Turn, Turns, Used, Verdict};

/// Requests and responses up to this size need no permit, because their stream alone needs as much memory.
pub(crate) const SMALL_BYTES: usize = 8 << 10;
/// Larger responses are never given to a connection in one piece.
pub(crate) const LARGE_BYTES: usize = 1 << 20;
/// How long a client may hold a permit while others wait.
pub(crate) const HOLD: Duration = Duration::from_secs(1);
/// How often a blocked holder checks whether it must release its permit.
pub(crate) const TICK: Duration = Duration::from_millis(100);

/// See the module.
#[derive(Debug)]
pub(crate) struct Memory {
    /// The memory limit that the pools are parts of.
    pub(crate) limit: Option<usize>,
    /// Large writes, from their first bytes to their outcome.
    pub(crate) write_requests: MemoryPool,
    /// All other requests.
    pub(crate) unqueued: MemoryPool,
    /// Answers that are sent in chunks.
    pub(crate) reads: MemoryPool,
    /// Chunked responses to requests that need a quorum after they have acquired their permit.
    pub(crate) write_answers: MemoryPool,
    /// Answers that a connection gets in one piece, which is faster. They cannot be taken back.
    pub(crate) unsent: MemoryPool,
    /// Bytes that all watch streams divide among themselves.
    pub(crate) events: usize,
    /// Has a reference for each response that is sent in chunks.
    pub(crate) senders: Arc<()>,
}

impl Memory {
    pub(crate) fn new(budgets: Budgets) -> Self {
        let Budgets { limit, requests, .. } = budgets;
        Self {
            limit,
            // The last fifth is for requests that wait.
            write_requests: MemoryPool::new(requests / 5 * 2),
            unqueued: MemoryPool::new(requests / 5 * 2),
            reads: MemoryPool::new(budgets.read_answers()),
            write_answers: MemoryPool::new(budgets.write_answers()),
            unsent: MemoryPool::new(budgets.unsent()),
            events: budgets.events(),
            senders: Arc::default(),
        }
    }

    /// The limits for large events. Without a memory limit, they all stay in memory.
    pub(crate) fn shelf(&self) -> Option<ShelfLimits> {
        let outboxes = self.events;
        self.limit.map(|limit| ShelfLimits { outboxes, budget: outboxes.max(limit / 16) })
    }

    /// Bytes of the largest response that a caller may get in one piece now.
    pub(crate) fn one_piece_max(&self, caller: CallerId) -> usize {
        self.unsent.room(caller).clamp(SMALL_BYTES, LARGE_BYTES)
    }

    /// Counts a response in one piece until the connection has written it.
    pub(crate) fn count_unsent(&self, caller: CallerId, data: Bytes) -> Bytes {
        if data.len() <= SMALL_BYTES {
            return data;
        }
        Bytes::from_owner(Counted { _share: self.unsent.share_now(caller, data.len()), data })
    }
}

struct Counted {
    data: Bytes,
    _share: Share,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The size of a pool in bytes. One caller gets at most half of it, unless a single permit needs more.
#[derive(Debug)]
struct Capacity(usize);

impl Rule for Capacity {
    fn judge(&mut self, claim: Claim, used: Used) -> Verdict {
        if used.by_caller > 0 && used.by_caller + claim.size > self.0 / 2 {
            Verdict::Skip
        } else if used.by_all + claim.size > self.0 {
            Verdict::Stop
        } else {
            Verdict::Admit
        }
    }
}

/// A memory budget that is divided fairly among callers.
#[derive(Debug)]
pub(crate) struct MemoryPool {
    pub(crate) bytes: usize,
    turns: Turns<Capacity>,
}

impl MemoryPool {
    pub(crate) fn new(bytes: usize) -> Self {
        Self { bytes, turns: Turns::new(Capacity(bytes)) }
    }

    /// The most bytes that one permit counts for. So only one oversized permit exists at a time, and small ones still
    /// fit.
    pub(crate) const fn share_max(&self) -> usize {
        self.bytes - self.bytes / 5
    }

    pub(crate) fn used(&self, caller: CallerId) -> Used {
        self.turns.used(caller)
    }

    /// Bytes that are free for a caller.
    pub(crate) fn room(&self, caller: CallerId) -> usize {
        let Used { by_all, by_caller } = self.turns.used(caller);
        self.bytes.saturating_sub(by_all).min((self.bytes / 2).saturating_sub(by_caller))
    }

    /// See [`Turns::has_too_many`].
    pub(crate) fn has_too_many(&self, caller: CallerId, most: usize) -> bool {
        self.turns.has_too_many(caller, most)
    }

    /// Waits for a share.
    pub(crate) fn share(
        &self,
        caller: CallerId,
        bytes: usize,
    ) -> impl Future<Output = Share> + Send + use<> {
        let (turns, most) = (self.turns.clone(), self.share_max());
        async move {
            let queued = turns.take(caller, Claim::of(bytes.min(most)));
            Share::of(queued.await, bytes, most)
        }
    }

    /// Returns a permit if one is available without waiting.
    pub(crate) fn try_share(&self, caller: CallerId, bytes: usize) -> Option<Share> {
        let most = self.share_max();
        let turn = self.turns.try_take(caller, Claim::of(bytes.min(most)))?;
        Some(Share::of(turn, bytes, most))
    }

    /// Returns a permit for memory that is already in use, even if the pool is exhausted.
    pub(crate) fn share_now(&self, caller: CallerId, bytes: usize) -> Share {
        Share::of(self.turns.take_now(caller, bytes), bytes, usize::MAX)
    }
}

/// Reserves bytes of a pool until it is dropped. The read task owns it, because a read keeps running and using memory
/// after its client has disconnected.
#[derive(Debug)]
pub(crate) struct Share {
    turn: Turn<Capacity>,
    bytes: usize,
    /// The pool is charged for at most this many bytes.
    counted_max: usize,
    due_at: Instant,
}

impl Share {
    fn of(turn: Turn<Capacity>, bytes: usize, counted_max: usize) -> Self {
        Self { turn, bytes, counted_max, due_at: Instant::now() + HOLD }
    }

    pub(crate) const fn caller(&self) -> CallerId {
        self.turn.caller
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn resize(&mut self, bytes: usize) {
        if std::mem::replace(&mut self.bytes, bytes) != bytes {
            self.turn.resize(bytes.min(self.counted_max));
        }
    }

    /// Lets the permit expire after `time` from now.
    pub(crate) fn hold_for(&mut self, time: Duration) {
        self.due_at = Instant::now() + time;
    }

    /// Whether the permit has expired.
    pub(crate) fn is_late(&self) -> bool {
        Instant::now() >= self.due_at
    }

    /// Whether the permit must be released, because it has expired and others wait.
    pub(crate) fn is_due(&self) -> bool {
        self.is_late() && self.is_wanted()
    }

    /// Whether others wait for the pool.
    pub(crate) fn is_wanted(&self) -> bool {
        self.turn.others_wait()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    const BUSY: CallerId = CallerId::Connection(1);
    const QUIET: CallerId = CallerId::Connection(2);

    async fn gets(share: impl Future<Output = Share>) -> Option<Share> {
        tokio::time::timeout(HOLD, share).await.ok()
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn one_caller_cannot_take_the_whole_pool_with_many_answers() {
        let pool = MemoryPool::new(8);
        let first = gets(pool.share(BUSY, 3)).await.expect("it is free");
        assert!(!first.is_due());
        let mut second = pin!(pool.share(BUSY, 3));
        assert!(gets(second.as_mut()).await.is_none());
        assert!(gets(pool.share(QUIET, 5)).await.is_some());
        assert!(first.is_due());
        drop(first);
        assert!(gets(second).await.is_some());
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn an_answer_that_is_larger_than_the_pool_leaves_room_only_for_small_ones() {
        let pool = MemoryPool::new(8);
        let mut large = gets(pool.share(BUSY, 20)).await.expect("it is free");
        assert!(gets(pool.share(QUIET, 1)).await.is_some());
        assert!(gets(pool.share(QUIET, 2)).await.is_none());
        large.resize(6);
        assert!(gets(pool.share(QUIET, 2)).await.is_some());
    }
}
