//! Serves callers in turn: for proposals, for the read pool, and for memory.
//!
//! ```text
//! call ──Origin: user or connection──> Turns::take ──waits in the FairQueue──> Turn, until it is dropped
//! ```
//! Each of the three has its own queue and its own [`Rule`]. All of this happens before a proposal, on the member that
//! the client has called. So apply is not concerned, and a follower forwards in turn too. Renewals of leases, health
//! checks and the traffic between members take no turn.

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

/// So many requests of a caller may always wait.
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

    /// Whether `most` requests wait, and this caller is one of those who cause that.
    pub(crate) fn has_too_many(&self, caller: CallerId, most: usize) -> bool {
        let queue = self.0.lock();
        queue.waiting() >= most && queue.waiting_of(caller) > WAITING_OWN
    }

    /// A turn, if the request need not wait.
    pub(crate) fn try_take(&self, caller: CallerId, claim: Claim) -> Option<Turn<R>> {
        let admission = self.0.lock().try_run(caller, claim)?;
        Some(Turn { turns: self.clone(), caller, admission })
    }

    /// A turn for something that exists already, even if the capacity is used up.
    pub(crate) fn take_now(&self, caller: CallerId, size: usize) -> Turn<R> {
        let admission = self.0.lock().run(caller, size);
        Turn { turns: self.clone(), caller, admission }
    }

    /// Adds a request to the queue now. The future gives its turn.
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
    /// None when it has got its turn.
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

    /// Whether any request waits for a turn.
    pub(crate) fn others_wait(&self) -> bool {
        self.turns.0.lock().waiting() > 0
    }
}

impl<R: Rule> Drop for Turn<R> {
    fn drop(&mut self) {
        self.turns.0.lock().end(self.caller, self.admission.size);
    }
}
