//! The event queue of a thread that works in batches: the raft, log or apply thread.
//!
//! Many threads push events, and the consumer takes all queued events at once. The next batch accumulates while it
//! processes them.

use std::task::Waker;
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// Events for one consumer.
#[derive(Debug)]
pub struct Inbox<E> {
    queue: Mutex<Queue<E>>,
    arrived: Condvar,
}

#[derive(Debug)]
struct Queue<E> {
    events: Vec<E>,
    /// Whether a consumer thread is blocked on `arrived`.
    asleep: bool,
    /// The waker of a waiting consumer task.
    waker: Option<Waker>,
    closed: bool,
}

impl<E> Default for Inbox<E> {
    fn default() -> Self {
        Self::new()
    }
}

impl<E> Inbox<E> {
    pub fn new() -> Self {
        let queue = Queue { events: Vec::new(), asleep: false, waker: None, closed: false };
        Self { queue: Mutex::new(queue), arrived: Condvar::new() }
    }

    /// Adds an event, and wakes the consumer if it is asleep. A closed inbox drops the event, which closes any response
    /// channel in it.
    pub fn push(&self, event: E) {
        let mut queue = self.queue.lock();
        if !queue.closed {
            queue.events.push(event);
            self.wake(queue);
        }
    }

    /// Adds all of `events` as [`Inbox::push`] does, leaving `events` empty.
    pub fn append(&self, events: &mut Vec<E>) {
        let mut queue = self.queue.lock();
        if queue.closed {
            drop(queue);
            // Drop the events after releasing the lock; see `close` for the reason.
            events.clear();
            return;
        }
        queue.events.append(events);
        self.wake(queue);
    }

    fn wake(&self, mut queue: MutexGuard<'_, Queue<E>>) {
        let asleep = std::mem::take(&mut queue.asleep);
        let waker = queue.waker.take();
        drop(queue);
        if asleep {
            self.arrived.notify_one();
        }
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Blocks until there are events, or until `deadline`.
    pub fn wait(&self, deadline: Option<Instant>) {
        let mut queue = self.queue.lock();
        while queue.events.is_empty() {
            queue.asleep = true;
            match deadline {
                None => self.arrived.wait(&mut queue),
                Some(deadline) => {
                    if self.arrived.wait_until(&mut queue, deadline).timed_out() {
                        queue.asleep = false;
                        break;
                    }
                }
            }
        }
    }

    /// Wakes `waker` when an event is pushed, or immediately if events are already queued.
    pub(crate) fn wake_on_event(&self, waker: &Waker) {
        let mut queue = self.queue.lock();
        if queue.events.is_empty() {
            queue.waker = Some(waker.clone());
        } else {
            waker.wake_by_ref();
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.lock().events.len()
    }

    pub fn is_empty(&self) -> bool {
        self.queue.lock().events.is_empty()
    }

    /// Moves all waiting events into `batch`, which must be empty.
    pub fn take(&self, batch: &mut Vec<E>) {
        assert!(batch.is_empty(), "the last batch was not handled");
        std::mem::swap(batch, &mut self.queue.lock().events);
    }

    /// Closes the inbox after the consumer has exited. Drops the queued events, and any that are pushed later.
    pub fn close(&self) {
        let dropped = {
            let mut queue = self.queue.lock();
            queue.closed = true;
            std::mem::take(&mut queue.events)
        };
        // Drop the events after releasing the lock, because dropping them may wake threads that use the inbox.
        drop(dropped);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn events_are_delivered_once_and_in_order_per_producer() {
        let inbox = Arc::new(Inbox::new());
        let producers: Vec<_> = (0..4)
            .map(|producer| {
                let inbox = Arc::clone(&inbox);
                std::thread::spawn(move || {
                    for n in (0..5000).step_by(5) {
                        inbox.push((producer, n));
                        inbox.append(&mut (n + 1..n + 5).map(|n| (producer, n)).collect());
                    }
                })
            })
            .collect();
        let mut batch = Vec::new();
        let mut next = [0; 4];
        let mut seen = 0;
        while seen < 20_000 {
            inbox.wait(None);
            inbox.take(&mut batch);
            for (producer, n) in batch.drain(..) {
                assert_eq!(next[producer], n);
                next[producer] += 1;
                seen += 1;
            }
        }
        producers
            .into_iter()
            .for_each(|producer| producer.join().expect("the producer does not panic"));
        assert!(inbox.queue.lock().events.is_empty());
    }

    #[test]
    fn closed_inbox_drops_queued_and_new_events() {
        let inbox = Inbox::new();
        let event = Arc::new(());
        inbox.push(Arc::clone(&event));
        inbox.close();
        inbox.push(Arc::clone(&event));
        let mut more = vec![Arc::clone(&event)];
        inbox.append(&mut more);
        assert!(more.is_empty());
        assert_eq!(Arc::strong_count(&event), 1);
    }

    #[test]
    fn wait_returns_at_the_deadline() {
        let inbox = Inbox::<u8>::new();
        inbox.wait(Some(Instant::now()));
        assert!(inbox.is_empty());
    }
}
