//! Shares three resources fairly among callers: raft proposals, the read thread pool, and memory.
//!
//! ```text
//! call ──caller ID (user or connection)──> FairSemaphore::acquire ──waits in FairQueue──> Permit (held until drop)
//! ```
//! Each of the three resources has its own queue and [`AdmissionPolicy`]. A write is admitted before it is proposed, on
//! the member that the client called. Admission therefore does not affect the applying of entries, and followers also
//! forward proposals in fair order. Lease renewals, health checks and peer traffic need no permit.

mod queue;
pub(crate) mod quotas;
pub(crate) mod writes;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;

pub(crate) use etched_net::origin::CallerId;
use queue::{Admission, FairQueue};
pub(crate) use queue::{AdmissionDecision, AdmissionPolicy, Demand, Usage};

/// A caller may always have this many requests waiting, however long the queue is.
const WAITERS_PER_CALLER_MIN: usize = 64;

/// A semaphore that serves callers fairly and can be shared between threads.
#[derive(Debug)]
pub(crate) struct FairSemaphore<R>(Arc<Mutex<FairQueue<R>>>);

impl<R> Clone for FairSemaphore<R> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<R: AdmissionPolicy> FairSemaphore<R> {
    pub(crate) fn new(policy: R) -> Self {
        Self(Arc::new(Mutex::new(FairQueue::new(policy))))
    }

    pub(crate) fn used(&self, caller: CallerId) -> Usage {
        self.0.lock().used(caller)
    }

    /// Returns the capacity in use plus the number of waiting requests. The result is zero if the semaphore is idle.
    pub(crate) fn load(&self) -> usize {
        let queue = self.0.lock();
        queue.used(CallerId::Connection(0)).total + queue.waiting()
    }

    /// Whether at least `max_waiters` requests are waiting, and more than [`WAITERS_PER_CALLER_MIN`] of them belong
    /// to this caller.
    pub(crate) fn has_too_many_waiters(&self, caller: CallerId, max_waiters: usize) -> bool {
        let queue = self.0.lock();
        queue.waiting() >= max_waiters && queue.waiting_by_caller(caller) > WAITERS_PER_CALLER_MIN
    }

    /// Returns a permit if one is available without waiting.
    pub(crate) fn try_acquire(&self, caller: CallerId, demand: Demand) -> Option<Permit<R>> {
        let admission = self.0.lock().try_run(caller, demand)?;
        Some(Permit { semaphore: self.clone(), caller, admission })
    }

    /// Returns a permit for a resource that is already in use, even if the capacity is exhausted.
    pub(crate) fn force_acquire(&self, caller: CallerId, size: usize) -> Permit<R> {
        let admission = self.0.lock().run(caller, size);
        Permit { semaphore: self.clone(), caller, admission }
    }

    /// Enqueues a request immediately. The future resolves to its permit.
    pub(crate) fn acquire(&self, caller: CallerId, demand: Demand) -> Acquire<R> {
        let ticket = Some(self.0.lock().push(caller, demand));
        Acquire { semaphore: self.clone(), caller, ticket }
    }
}

/// A queued request. Dropping it removes the request from the queue.
#[derive(Debug)]
pub(crate) struct Acquire<R: AdmissionPolicy> {
    semaphore: FairSemaphore<R>,
    caller: CallerId,
    /// The request's number in the queue, or `None` once the future has returned its permit.
    ticket: Option<u64>,
}

impl<R: AdmissionPolicy> Future for Acquire<R> {
    type Output = Permit<R>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Permit<R>> {
        let ticket = self.ticket.expect("the future is not polled after completion");
        let polled = self.semaphore.0.lock().poll(self.caller, ticket, cx.waker());
        let Some(admission) = polled else { return Poll::Pending };
        self.ticket = None;
        Poll::Ready(Permit { semaphore: self.semaphore.clone(), caller: self.caller, admission })
    }
}

impl<R: AdmissionPolicy> Drop for Acquire<R> {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket {
            self.semaphore.0.lock().cancel(self.caller, ticket);
        }
    }
}

/// A share of the capacity, which is released on drop.
#[derive(Debug)]
pub(crate) struct Permit<R: AdmissionPolicy> {
    semaphore: FairSemaphore<R>,
    pub(crate) caller: CallerId,
    admission: Admission,
}

impl<R: AdmissionPolicy> Permit<R> {
    pub(crate) const fn size(&self) -> usize {
        self.admission.size
    }

    /// Changes how much capacity the permit occupies, without waiting.
    pub(crate) fn resize(&mut self, size: usize) {
        let old_size = std::mem::replace(&mut self.admission.size, size);
        self.semaphore.0.lock().resize(self.caller, old_size, size);
    }

    /// Adds to the request's cost, so that the caller's later requests wait longer.
    pub(crate) fn charge(&self, cost: usize) {
        self.semaphore.0.lock().charge(self.caller, cost);
    }

    /// Whether any request waits for a permit.
    pub(crate) fn has_waiters(&self) -> bool {
        self.semaphore.0.lock().waiting() > 0
    }
}

impl<R: AdmissionPolicy> Drop for Permit<R> {
    fn drop(&mut self) {
        self.semaphore.0.lock().release(self.caller, self.admission.size);
    }
}
