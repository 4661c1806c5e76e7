//! Fair admission of callers to proposals, to the read pool, and to memory.
//!
//! ```text
//! call ──Origin: user or connection──> Turns::take ──waits in the FairQueue──> Turn, until it is dropped
//! ```
//! Each of the three has its own queue and its own [`Rule`]. Admission happens before a proposal, on the member that
//! the client has called. So it does not affect apply, and followers forward in fair order too. Lease renewals, health
//! checks and peer traffic need no permit.

mod queue;
pub(crate) mod writes;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;

pub(crate) use etched_net::origin::CallerId;
use queue::{Admission, FairQueue};
pub(crate) use queue::{Claim, Rule, Used, Verdict};

/// A caller may always have this many waiting requests.
const WAITING_OWN: usize = 64;

/// A fair queue for tasks of any thread.
#[derive(Debug)]
pub(crate) struct Turns<R>(Arc<Mutex<FairQueue<R>>>);

impl<R> Clone for Turns<R> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<R: Rule> Turns<R> {
    pub(crate) fn new(rule: R) -> Self {
        Self(Arc::new(Mutex::new(FairQueue::new(rule))))
    }

    pub(crate) fn used(&self, caller: CallerId) -> Used {
        self.0.lock().used(caller)
    }

    /// Whether at least `most` requests wait, and more than [`WAITING_OWN`] of them belong to this caller.
    pub(crate) fn has_too_many(&self, caller: CallerId, most: usize) -> bool {
        let queue = self.0.lock();
        queue.waiting() >= most && queue.waiting_of(caller) > WAITING_OWN
    }

    /// Returns a permit if one is available without waiting.
    pub(crate) fn try_take(&self, caller: CallerId, claim: Claim) -> Option<Turn<R>> {
        let admission = self.0.lock().try_run(caller, claim)?;
        Some(Turn { turns: self.clone(), caller, admission })
    }

    /// Returns a permit for a resource that is already in use, even if the capacity is exhausted.
    pub(crate) fn take_now(&self, caller: CallerId, size: usize) -> Turn<R> {
        let admission = self.0.lock().run(caller, size);
        Turn { turns: self.clone(), caller, admission }
    }

    /// Enqueues a request immediately. The future resolves to its permit.
    pub(crate) fn take(&self, caller: CallerId, claim: Claim) -> Queued<R> {
        let number = Some(self.0.lock().push(caller, claim));
        Queued { turns: self.clone(), caller, number }
    }
}

/// A request in the queue. Dropping it takes the request out.
#[derive(Debug)]
pub(crate) struct Queued<R: Rule> {
    turns: Turns<R>,
    caller: CallerId,
    /// None after the permit was returned.
    number: Option<u64>,
}

impl<R: Rule> Future for Queued<R> {
    type Output = Turn<R>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Turn<R>> {
        let number = self.number.expect("a future is not polled after its end");
        let polled = self.turns.0.lock().poll(self.caller, number, cx.waker());
        let Some(admission) = polled else { return Poll::Pending };
        self.number = None;
        Poll::Ready(Turn { turns: self.turns.clone(), caller: self.caller, admission })
    }
}

impl<R: Rule> Drop for Queued<R> {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.turns.0.lock().cancel(self.caller, number);
        }
    }
}

/// A part of the capacity, until this is dropped.
#[derive(Debug)]
pub(crate) struct Turn<R: Rule> {
    turns: Turns<R>,
    pub(crate) caller: CallerId,
    admission: Admission,
}

impl<R: Rule> Turn<R> {
    pub(crate) const fn size(&self) -> usize {
        self.admission.size
    }

    /// Changes the size without waiting.
    pub(crate) fn resize(&mut self, size: usize) {
        let before = std::mem::replace(&mut self.admission.size, size);
        self.turns.0.lock().resize(self.caller, before, size);
    }

    /// Adds to the cost, so that later requests of the caller wait longer.
    pub(crate) fn charge(&self, cost: usize) {
        self.turns.0.lock().charge(self.caller, cost);
    }

    /// Whether any request waits for a permit.
    pub(crate) fn others_wait(&self) -> bool {
        self.turns.0.lock().waiting() > 0
    }
}

impl<R: Rule> Drop for Turn<R> {
    fn drop(&mut self) {
        self.turns.0.lock().end(self.caller, self.admission.size);
    }
}
