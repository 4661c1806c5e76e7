//! Passes proposals from a network thread to the raft thread, and responses back, in batches.
//!
//! ```text
//! tasks of the thread ──propose──> Mailbox ──after all ready tasks have run──> Inbox ──> raft thread
//! tasks of the thread <──complete── Mailbox <──one message per batch── apply
//! ```
//! Each thread is therefore woken once per batch instead of once per request. If many requests arrive together, the
//! first one does not end up in a batch of its own.

pub mod deadlines;
pub mod enter;

use std::cell::Cell;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::response::Outcome;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::raft::interface::event::Event;
use crate::raft::interface::inbox::Inbox;
use crate::spans;

thread_local! {
    pub(super) static NUMBER: Cell<usize> = const { Cell::new(0) };
}

/// The number of this network thread.
pub fn current() -> usize {
    NUMBER.get()
}

/// The events and outcomes in flight between one network thread and the raft thread.
#[derive(Debug, Default)]
pub struct Mailbox {
    outgoing: Mutex<Outgoing>,
    has_outgoing: Notify,
    outcomes: Mutex<Vec<(oneshot::Sender<Outcome>, Outcome)>>,
    has_outcomes: Notify,
}

/// Events that are buffered until the thread's other ready tasks have run.
#[derive(Debug, Default)]
struct Outgoing {
    events: Vec<Event>,
    /// The shared result of the read index request in `events`, if there is one.
    shared_read: Option<Arc<SharedRead>>,
}

/// The result shared by all linearizable reads that start in the same scheduler turn.
#[derive(Debug, Default)]
struct SharedRead {
    response: OnceLock<Result<(), Error>>,
    done: Notify,
}

impl Mailbox {
    /// Sends an event to the raft thread.
    pub fn send(&self, event: Event) {
        self.add(&mut self.outgoing.lock(), event);
    }

    fn add(&self, outgoing: &mut Outgoing, event: Event) {
        if outgoing.events.is_empty() {
            // The task that sends the events runs after all tasks that are ready now.
            self.has_outgoing.notify_one();
        }
        outgoing.events.push(event);
    }

    /// Waits until this member has applied all writes that were acknowledged before the call.
    ///
    /// # Errors
    /// [`Error::Timeout`] after `timeout`, [`Error::Stopped`].
    pub(crate) async fn read_index(&self, timeout: Duration) -> Result<(), Error> {
        let shared_read = self.shared_read(timeout);
        spans::read_index();
        loop {
            let done = shared_read.done.notified();
            if let Some(response) = shared_read.response.get() {
                spans::read_index_done();
                return *response;
            }
            done.await;
        }
    }

    fn shared_read(&self, timeout: Duration) -> Arc<SharedRead> {
        let mut outgoing = self.outgoing.lock();
        if let Some(shared_read) = &outgoing.shared_read {
            return Arc::clone(shared_read);
        }
        let (sender, receiver) = oneshot::channel();
        self.add(&mut outgoing, Event::Read(sender));
        let shared_read = Arc::clone(outgoing.shared_read.insert(Arc::default()));
        let read = Arc::clone(&shared_read);
        tokio::task::spawn_local(async move {
            let response = tokio::time::timeout(timeout, receiver).await;
            let response =
                response.map_or(Err(Error::Timeout), |sent| sent.map_err(|_| Error::Stopped));
            read.response.get_or_init(|| response);
            read.done.notify_waiters();
        });
        shared_read
    }

    /// Moves all outcomes from `batch` to this mailbox's network thread.
    pub(crate) fn deliver(&self, batch: &mut Vec<(oneshot::Sender<Outcome>, Outcome)>) {
        self.outcomes.lock().append(batch);
        self.has_outcomes.notify_one();
    }

    /// Completes the requests of this thread, and never returns.
    pub(crate) async fn complete_requests(self: Arc<Self>) {
        let mut batch = Vec::new();
        loop {
            self.has_outcomes.notified().await;
            std::mem::swap(&mut batch, &mut *self.outcomes.lock());
            for (waiter, response) in batch.drain(..) {
                // The client may have canceled the request.
                let _ = waiter.send(response);
            }
        }
    }

    /// Forwards this thread's events to the raft thread and never returns. Each batch contains the events of one
    /// scheduler turn.
    pub(super) async fn send_events(&self, inbox: &Inbox<Event>) {
        loop {
            self.has_outgoing.notified().await;
            let mut outgoing = self.outgoing.lock();
            // Later reads need a new read index, because this one may predate a write that they must see.
            outgoing.shared_read = None;
            inbox.append(&mut outgoing.events);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use tokio::task::LocalSet;

    use super::*;

    #[test]
    fn events_sent_at_the_same_time_form_one_batch() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().build().expect("the runtime builds");
        let local = LocalSet::new();
        let inbox = Rc::new(Inbox::new());
        let mailbox = Rc::new(Mailbox::default());
        let task_inbox = Rc::clone(&inbox);
        let task_mailbox = Rc::clone(&mailbox);
        local.spawn_local(async move { task_mailbox.send_events(&task_inbox).await });
        for _ in 0..3 {
            let mailbox = Rc::clone(&mailbox);
            local.spawn_local(async move { mailbox.send(Event::Wake) });
        }
        local.block_on(&runtime, async {
            let mut batch = Vec::new();
            while batch.is_empty() {
                tokio::task::yield_now().await;
                inbox.take(&mut batch);
            }
            assert_eq!(batch.len(), 3);
        });
    }
}
