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
//! A request takes shares in the order `write_requests`, `write_answers`, `reads`, and never waits for a pool of which it
//! has a share.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_budgets::Budgets;
use etched_watch::ShelfLimits;
use tokio::time::Instant;

use crate::turns::{CallerId, Claim, Rule, Turn, Turns, Used, Verdict};

/// Requests and answers up to this size need no share. Their stream needs as much memory.
pub(crate) const SMALL_BYTES: usize = 8 << 10;
/// Larger answers are never given to a connection in one piece.
pub(crate) const LARGE_BYTES: usize = 1 << 20;
/// How long a client may keep a share while others wait.
pub(crate) const HOLD: Duration = Duration::from_secs(1);
/// Time between two checks of a share whose holder waits.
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
    /// Answers that are sent piece by piece.
    pub(crate) reads: MemoryPool,
    /// The same for requests that need a quorum after they have got their share.
    pub(crate) write_answers: MemoryPool,
    /// Answers that a connection gets in one piece, which is faster. They cannot be taken back.
    pub(crate) unsent: MemoryPool,
    /// Bytes that all watch streams divide among themselves.
    pub(crate) events: usize,
    /// Has a reference for each answer that is sent piece by piece.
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

    /// Bytes of the largest answer that a caller may get in one piece now.
    pub(crate) fn one_piece_max(&self, caller: CallerId) -> usize {
        self.unsent.room(caller).clamp(SMALL_BYTES, LARGE_BYTES)
    }

    /// Counts an answer in one piece until the connection has written it.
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

/// Bytes of a pool. One caller gets at most half of them, unless it needs more for a single share.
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

/// Memory that callers get in turn.
#[derive(Debug)]
pub(crate) struct MemoryPool {
    pub(crate) bytes: usize,
    turns: Turns<Capacity>,
}

impl MemoryPool {
    pub(crate) fn new(bytes: usize) -> Self {
        Self { bytes, turns: Turns::new(Capacity(bytes)) }
    }

    /// A larger share counts as this much. So there is only one of them at a time, and small ones fit beside it.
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

    /// A share, if it is free now.
    pub(crate) fn try_share(&self, caller: CallerId, bytes: usize) -> Option<Share> {
        let most = self.share_max();
        let turn = self.turns.try_take(caller, Claim::of(bytes.min(most)))?;
        Some(Share::of(turn, bytes, most))
    }

    /// A share for memory that is in use already.
    pub(crate) fn share_now(&self, caller: CallerId, bytes: usize) -> Share {
        Share::of(self.turns.take_now(caller, bytes), bytes, usize::MAX)
    }
}

/// A part of a pool, until it is dropped. It belongs to the read, because a read continues even if its client has
/// left, and needs its memory until it ends.
#[derive(Debug)]
pub(crate) struct Share {
    turn: Turn<Capacity>,
    bytes: usize,
    /// The pool counts at most so many of them.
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
