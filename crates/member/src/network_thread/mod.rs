//! Passes proposals from a network thread to the raft thread, and answers back, many at a time.
//!
//! ```text
//! tasks of the thread ──propose──> outgoing ──once all that were ready have run──> Inbox ──> raft thread
//! tasks of the thread <──complete── ReplyQueue::run <──one message a batch────────────────────────┘
//! ```
//! So a batch wakes each thread once, and not once for each request. And if many requests arrive together, the first
//! one does not get a batch of its own.

pub mod deadlines;
pub mod enter;
pub mod wakes;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::raft::event::Event;
use crate::raft::inbox::Inbox;
use crate::spans;

/// Outcomes on their way from the raft thread to one network thread.
#[derive(Debug)]
pub struct ReplyQueue<T> {
    ready: Mutex<Vec<(oneshot::Sender<T>, T)>>,
    wake: Notify,
}

impl<T> Default for ReplyQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> ReplyQueue<T> {
    pub fn new() -> Self {
        Self { ready: Mutex::new(Vec::new()), wake: Notify::new() }
    }

    /// Passes a batch of outcomes to the thread, and empties it.
    pub(crate) fn deliver(&self, batch: &mut Vec<(oneshot::Sender<T>, T)>) {
        self.ready.lock().append(batch);
        self.wake.notify_one();
    }

    /// Completes the requests of this thread, and never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut batch = Vec::new();
        loop {
            self.wake.notified().await;
            std::mem::swap(&mut batch, &mut *self.ready.lock());
            for (waiter, answer) in batch.drain(..) {
                // The client may be gone.
                let _ = waiter.send(answer);
            }
        }
    }
}

thread_local! {
    pub(super) static NUMBER: Cell<usize> = const { Cell::new(0) };
    static OUTGOING: Outgoing = Outgoing::default();
}

/// The answer that all linearizable reads of one turn of the thread wait for.
#[derive(Default)]
struct SharedRead {
    answer: Cell<Option<Result<(), Error>>>,
    done: Notify,
}

/// Proposals of this thread that wait for its other tasks to run.
#[derive(Default)]
struct Outgoing {
    events: RefCell<Vec<Event>>,
    /// Belongs to the read in `events`.
    shared_read: RefCell<Option<Rc<SharedRead>>>,
    wake: Rc<Notify>,
}

/// The number of this network thread.
pub fn current() -> usize {
    NUMBER.get()
}

/// Sends a proposal to the raft thread. Only for threads that have called [`enter`](enter::enter).
pub fn propose(event: Event) {
    OUTGOING.with(|outgoing| {
        let mut events = outgoing.events.borrow_mut();
        if events.is_empty() {
            // The task that sends the events runs after all tasks that are ready now.
            outgoing.wake.notify_one();
        }
        events.push(event);
    });
}

/// Waits until this member has applied all writes that were acknowledged before the call. Only for threads that have
/// called [`enter`](enter::enter).
///
/// # Errors
/// [`Error::Timeout`] after `wait`, [`Error::Stopped`].
pub async fn read_index(wait: Duration) -> Result<(), Error> {
    let shared_read = OUTGOING.with(|outgoing| {
        let mut shared_read = outgoing.shared_read.borrow_mut();
        Rc::clone(shared_read.get_or_insert_with(|| new_shared_read(wait)))
    });
    spans::read_index();
    loop {
        let done = shared_read.done.notified();
        if let Some(answer) = shared_read.answer.get() {
            spans::read_index_done();
            return answer;
        }
        done.await;
    }
}

fn new_shared_read(wait: Duration) -> Rc<SharedRead> {
    let shared_read = Rc::new(SharedRead::default());
    let (sender, receiver) = oneshot::channel();
    propose(Event::Read(sender));
    let read = Rc::clone(&shared_read);
    tokio::task::spawn_local(async move {
        let answer = tokio::time::timeout(wait, receiver).await;
        let answer = answer.map_or(Err(Error::Timeout), |told| told.map_err(|_| Error::Stopped));
        read.answer.set(Some(answer));
        read.done.notify_waiters();
    });
    shared_read
}

/// Sends the proposals of this thread to the raft thread, and never returns. A batch has what the ready tasks of one
/// turn of the thread proposed.
pub(super) async fn run_outgoing(inbox: &Inbox<Event>) {
    let wake = OUTGOING.with(|outgoing| Rc::clone(&outgoing.wake));
    loop {
        wake.notified().await;
        OUTGOING.with(|outgoing| {
            // Later reads need another read index: the one for these reads may be older than a write that later reads
            // have to see.
            outgoing.shared_read.take();
            inbox.append(&mut outgoing.events.borrow_mut());
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::LocalSet;

    use super::*;

    #[test]
    fn proposals_of_tasks_that_were_ready_together_are_one_batch() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let local = LocalSet::new();
        let inbox = Rc::new(Inbox::new());
        let handed = Rc::clone(&inbox);
        local.spawn_local(async move { run_outgoing(&handed).await });
        for _ in 0..3 {
            local.spawn_local(async { propose(Event::Wake) });
        }
        local.block_on(&runtime, async {
            let mut batch = Vec::new();
            while batch.is_empty() {
                tokio::task::yield_now().await;
                inbox.take(&mut batch, Some(std::time::Instant::now()));
            }
            assert_eq!(batch.len(), 3);
        });
    }
}
