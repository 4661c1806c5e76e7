//! A member's memory budget for requests and responses. All of it is reserved through [`MemoryPermit`].
//!
//! A request must never wait for memory that only the client of another stream can release. A request that needs no
//! quorum must also never wait for memory whose holder is waiting for a quorum. There are therefore three kinds of
//! pools:
//!
//! | pool | requests that wait for this pool | what a permit holder may wait for |
//! | --- | --- | --- |
//! | `unqueued`, `unsent` | none | anything |
//! | `reads` | reads | the disk, or its client until the permit [must be released](MemoryPermit::must_release) |
//! | `write_requests`, `write_responses` | requests that need a quorum | as for `reads`, and also a quorum |
//!
//! A request acquires permits in the order `write_requests`, `write_responses`, `reads`. It never waits for a pool from
//! which it already holds a permit.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_system::Budgets;
use etched_watch::SpillLimits;
use tokio::time::Instant;

use crate::admission::{
    AdmissionDecision, AdmissionPolicy, CallerId, Demand, FairSemaphore, Permit, Usage,
};

/// Requests and responses up to this size need no permit, because the stream itself already uses this much memory.
pub(crate) const SMALL_BYTES: usize = 8 << 10;
/// Responses larger than this are always passed to the connection in chunks.
pub(crate) const LARGE_BYTES: usize = 1 << 20;
/// How long a response may hold its permit while other requests are waiting for memory.
pub(crate) const PERMIT_TTL: Duration = Duration::from_secs(1);
/// How often a task that is blocked while holding a permit checks whether it must release the permit.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The member's memory pools. The module documentation explains who may wait for each one.
#[derive(Debug)]
pub(crate) struct Memory {
    /// The memory limit from which the pool sizes are derived.
    pub(crate) limit: Option<usize>,
    /// See [`Budgets::hard_limit`].
    pub(crate) hard_limit: Option<usize>,
    /// See [`Budgets::is_machine_limit`].
    pub(crate) is_machine_limit: bool,
    /// Large write requests, from the arrival of their first bytes until their outcome is known.
    pub(crate) write_requests: MemoryPool,
    /// All other requests. No request waits for this pool.
    pub(crate) unqueued: MemoryPool,
    /// Responses that are sent in chunks.
    pub(crate) reads: MemoryPool,
    /// Chunked responses to requests that need a quorum after they have acquired their permit.
    pub(crate) write_responses: MemoryPool,
    /// Responses that are handed to the connection whole, which is faster. Their memory cannot be reclaimed.
    pub(crate) unsent: MemoryPool,
    /// The budget in bytes that all watch streams share.
    pub(crate) events: usize,
    /// Each chunked response in flight holds a clone, so the reference count tracks the number of these responses.
    pub(crate) senders: Arc<()>,
}

impl Memory {
    pub(crate) fn new(budgets: Budgets) -> Self {
        let Budgets { limit, hard_limit, is_machine_limit, requests, .. } = budgets;
        Self {
            limit,
            hard_limit,
            is_machine_limit,
            // The remaining fifth of the request budget is reserved for waiting requests.
            write_requests: MemoryPool::new(requests / 5 * 2),
            unqueued: MemoryPool::new(requests / 5 * 2),
            reads: MemoryPool::new(budgets.read_responses()),
            write_responses: MemoryPool::new(budgets.write_responses()),
            unsent: MemoryPool::new(budgets.unsent()),
            events: budgets.events(),
            senders: Arc::default(),
        }
    }

    /// Returns the total number of extra bytes that slow watch streams may queue beyond their per-stream limits.
    pub(crate) fn watch_reserve(&self) -> usize {
        const BYTES_MAX: usize = 64 << 20;
        self.limit.map_or(BYTES_MAX, |limit| BYTES_MAX.min(limit / 64))
    }

    /// Returns the budget for all watchers in bytes. Exceeding it is an error, so it follows the hard limit.
    pub(crate) fn watcher_budget(&self) -> usize {
        /// Enough for over a million watchers. Only a large machine allows more.
        const USUAL_BYTES: usize = 1 << 30;
        self.hard_limit.map_or(USUAL_BYTES, |limit| (limit / 2).min(USUAL_BYTES).max(limit / 32))
    }

    /// Returns the limits above which large watch events are spilled to disk. Without a memory limit, all events stay
    /// in memory.
    pub(crate) fn spill_limits(&self) -> Option<SpillLimits> {
        let outboxes = self.events;
        self.limit.map(|limit| SpillLimits { outboxes, budget: outboxes.max(limit / 16) })
    }

    /// Returns the size of the largest response that `caller` may currently be sent without chunking.
    pub(crate) fn unchunked_bytes_max(&self, caller: CallerId) -> usize {
        self.unsent.capacity_for(caller).clamp(SMALL_BYTES, LARGE_BYTES)
    }

    /// Charges an unchunked response to the budget until the connection has written it.
    pub(crate) fn count_unsent(&self, caller: CallerId, data: Bytes) -> Bytes {
        if data.len() <= SMALL_BYTES { data } else { self.hold_until_sent(caller, data, ()) }
    }

    /// As [`Self::count_unsent`], for a response of any size. `held` is dropped when the response has been written.
    pub(crate) fn hold_until_sent(
        &self,
        caller: CallerId,
        data: Bytes,
        held: impl Send + 'static,
    ) -> Bytes {
        let is_charged = data.len() > SMALL_BYTES;
        let permit = is_charged.then(|| self.unsent.force_acquire(caller, data.len()));
        Bytes::from_owner(PermittedBytes { data, _permit: permit, _held: held })
    }
}

struct PermittedBytes<T> {
    data: Bytes,
    _permit: Option<MemoryPermit>,
    _held: T,
}

impl<T> AsRef<[u8]> for PermittedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The admission policy of a pool, which holds the pool's size in bytes. One caller may use at most half of the pool,
/// unless a single permit needs more.
#[derive(Debug)]
struct MemoryPolicy(usize);

impl AdmissionPolicy for MemoryPolicy {
    fn decide(&mut self, demand: Demand, used: Usage) -> AdmissionDecision {
        if used.by_caller > 0 && used.by_caller + demand.size > self.0 / 2 {
            AdmissionDecision::Skip
        } else if used.total + demand.size > self.0 {
            AdmissionDecision::Stop
        } else {
            AdmissionDecision::Admit
        }
    }
}

/// A memory budget that is divided fairly among callers.
#[derive(Debug)]
pub(crate) struct MemoryPool {
    pub(crate) bytes: usize,
    semaphore: FairSemaphore<MemoryPolicy>,
}

impl MemoryPool {
    pub(crate) fn new(bytes: usize) -> Self {
        Self { bytes, semaphore: FairSemaphore::new(MemoryPolicy(bytes)) }
    }

    /// Returns the maximum number of bytes charged to the pool for one permit. The value is chosen so that only one
    /// oversized permit fits at a time, while leaving room for small permits.
    pub(crate) const fn permit_bytes_max(&self) -> usize {
        self.bytes - self.bytes / 5
    }

    pub(crate) fn used(&self, caller: CallerId) -> Usage {
        self.semaphore.used(caller)
    }

    /// See [`FairSemaphore::load`].
    pub(crate) fn load(&self) -> usize {
        self.semaphore.load()
    }

    /// Returns the number of bytes currently available to `caller`.
    pub(crate) fn capacity_for(&self, caller: CallerId) -> usize {
        let Usage { total, by_caller } = self.semaphore.used(caller);
        self.bytes.saturating_sub(total).min((self.bytes / 2).saturating_sub(by_caller))
    }

    /// See [`FairSemaphore::has_too_many_waiters`].
    pub(crate) fn has_too_many_waiters(&self, caller: CallerId, max_waiters: usize) -> bool {
        self.semaphore.has_too_many_waiters(caller, max_waiters)
    }

    /// Waits for a permit.
    pub(crate) fn acquire(
        &self,
        caller: CallerId,
        bytes: usize,
    ) -> impl Future<Output = MemoryPermit> + Send + use<> {
        let semaphore = self.semaphore.clone();
        let counted_max = self.permit_bytes_max();
        async move {
            let queued = semaphore.acquire(caller, Demand::from_bytes(bytes.min(counted_max)));
            MemoryPermit::new(queued.await, bytes, counted_max)
        }
    }

    /// Returns a permit if one is available without waiting.
    pub(crate) fn try_acquire(&self, caller: CallerId, bytes: usize) -> Option<MemoryPermit> {
        let counted_max = self.permit_bytes_max();
        let permit =
            self.semaphore.try_acquire(caller, Demand::from_bytes(bytes.min(counted_max)))?;
        Some(MemoryPermit::new(permit, bytes, counted_max))
    }

    /// Returns a permit for memory that is already in use, even if the pool is exhausted.
    pub(crate) fn force_acquire(&self, caller: CallerId, bytes: usize) -> MemoryPermit {
        MemoryPermit::new(self.semaphore.force_acquire(caller, bytes), bytes, usize::MAX)
    }
}

/// A reservation of bytes in a pool, which is released on drop. For a read, the task on the read pool owns the permit,
/// because the read keeps running and using memory after its client has disconnected.
#[derive(Debug)]
pub(crate) struct MemoryPermit {
    permit: Permit<MemoryPolicy>,
    bytes: usize,
    /// The pool is charged for at most this many bytes.
    counted_max: usize,
    expires_at: Instant,
}

impl MemoryPermit {
    fn new(permit: Permit<MemoryPolicy>, bytes: usize, counted_max: usize) -> Self {
        Self { permit, bytes, counted_max, expires_at: Instant::now() + PERMIT_TTL }
    }

    pub(crate) const fn caller(&self) -> CallerId {
        self.permit.caller
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn resize(&mut self, bytes: usize) {
        if std::mem::replace(&mut self.bytes, bytes) != bytes {
            self.permit.resize(bytes.min(self.counted_max));
        }
    }

    /// Makes the permit expire `ttl` from now.
    pub(crate) fn set_ttl(&mut self, ttl: Duration) {
        self.expires_at = Instant::now() + ttl;
    }

    /// Whether the permit has expired.
    pub(crate) fn is_expired(&self) -> bool {
        Instant::now() >= self.expires_at
    }

    /// Whether the permit must be released, because it has expired and other requests are waiting.
    pub(crate) fn must_release(&self) -> bool {
        self.is_expired() && self.has_waiters()
    }

    /// Whether other requests are waiting for the pool.
    pub(crate) fn has_waiters(&self) -> bool {
        self.permit.has_waiters()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    const BUSY: CallerId = CallerId::Connection(1);
    const QUIET: CallerId = CallerId::Connection(2);

    async fn wait_for_permit(permit: impl Future<Output = MemoryPermit>) -> Option<MemoryPermit> {
        tokio::time::timeout(PERMIT_TTL, permit).await.ok()
    }

    #[test]
    fn watchers_get_half_of_a_small_hard_limit_and_less_of_a_large_one() {
        let budget_mib = |limit_mib: usize| {
            let hard_limit = Some(limit_mib << 20);
            let budgets = Budgets { hard_limit, ..Budgets::for_limit(Some(1 << 20)) };
            Memory::new(budgets).watcher_budget() >> 20
        };
        assert_eq!([256, 2048, 16 << 10, 128 << 10].map(budget_mib), [128, 1024, 1024, 4096]);
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn one_caller_cannot_exhaust_the_pool() {
        let pool = MemoryPool::new(8);
        let first = wait_for_permit(pool.acquire(BUSY, 3)).await.expect("the pool is empty");
        assert!(!first.must_release());
        let mut second = pin!(pool.acquire(BUSY, 3));
        assert!(wait_for_permit(second.as_mut()).await.is_none());
        assert!(wait_for_permit(pool.acquire(QUIET, 5)).await.is_some());
        assert!(first.must_release());
        drop(first);
        assert!(wait_for_permit(second).await.is_some());
    }

    #[tokio::test(flavor = "current_thread", start_paused = true)]
    async fn oversized_response_leaves_room_only_for_small_ones() {
        let pool = MemoryPool::new(8);
        let mut large = wait_for_permit(pool.acquire(BUSY, 20)).await.expect("the pool is empty");
        assert!(wait_for_permit(pool.acquire(QUIET, 1)).await.is_some());
        assert!(wait_for_permit(pool.acquire(QUIET, 2)).await.is_none());
        large.resize(6);
        assert!(wait_for_permit(pool.acquire(QUIET, 2)).await.is_some());
    }
}
