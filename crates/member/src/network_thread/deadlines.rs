//! Request deadlines, with one shared timer per network thread.
//!
//! ```text
//! Timeout::poll ─register──> TimerQueue (by deadline) ──first one is due──> run() ──> wakes the future
//! ```
//! A runtime timer per request would wake the thread's poller for nearly every request, because the newest timer is
//! often the only one. Here, a request that completes in time only inserts and removes a map entry. The thread's timer
//! stays armed, and moves to the next deadline when it fires.
//!
//! Invariant: `armed` is at or before the earliest registered deadline.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use pin_project_lite::pin_project;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A deadline, and a sequence number that breaks ties.
type Key = (Instant, u64);

thread_local! {
    static WAITING: RefCell<TimerQueue> = RefCell::default();
}

#[derive(Default)]
struct TimerQueue {
    wakers: BTreeMap<Key, Waker>,
    next: u64,
    /// The time at which the timer fires, or `None` if the timer is idle until a deadline is registered.
    armed: Option<Instant>,
    /// Tells the timer that `armed` has changed.
    rearmed: Rc<Notify>,
}

impl TimerQueue {
    fn register(&mut self, deadline: Instant, waker: &Waker) -> Key {
        let key = (deadline, self.next);
        self.next += 1;
        self.wakers.insert(key, waker.clone());
        if self.armed.is_none_or(|armed| deadline < armed) {
            self.armed = Some(deadline);
            // Simulated members share a thread, so there may be several timers, and some may be paused.
            self.rearmed.notify_waiters();
        }
        key
    }

    /// Removes the wakers whose deadline has passed, and arms the timer for the next deadline.
    fn take_expired(&mut self, now: Instant) -> Vec<Waker> {
        let later = self.wakers.split_off(&(now, u64::MAX));
        let due = std::mem::replace(&mut self.wakers, later);
        self.armed = self.wakers.keys().next().map(|(deadline, _)| *deadline);
        due.into_values().collect()
    }
}

/// Runs this thread's timer and never returns. Deadlines on the thread fire only while this runs.
pub async fn run() {
    let rearmed = WAITING.with_borrow(|waiting| Rc::clone(&waiting.rearmed));
    loop {
        match WAITING.with_borrow(|waiting| waiting.armed) {
            None => rearmed.notified().await,
            // Wake up when the deadline passes or an earlier deadline is registered. The code below then checks which
            // deadlines have expired.
            Some(armed) => drop(tokio::time::timeout_at(armed, rearmed.notified()).await),
        }
        let now = Instant::now();
        // Call the wakers after releasing the `RefCell` borrow, because they may run code that borrows the queue again.
        let due = WAITING.with_borrow_mut(|waiting| waiting.take_expired(now));
        due.into_iter().for_each(Waker::wake);
    }
}

/// The deadline has passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Elapsed;

/// Waits for `future`, at most until `deadline`. It must be polled on one network thread only.
pub fn with_deadline<F: Future>(deadline: Option<Instant>, future: F) -> Timeout<F> {
    Timeout { future, deadline, entry: Entry(None) }
}

pin_project! {
    /// See [`with_deadline`].
    pub struct Timeout<F> {
        #[pin]
        future: F,
        deadline: Option<Instant>,
        entry: Entry,
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(output) = this.future.poll(cx) {
            return Poll::Ready(Ok(output));
        }
        let Some(deadline) = *this.deadline else { return Poll::Pending };
        if Instant::now() >= deadline {
            return Poll::Ready(Err(Elapsed));
        }
        this.entry.wait(deadline, cx.waker());
        Poll::Pending
    }
}

/// A registration in the timer queue, which is removed on drop.
struct Entry(Option<Key>);

impl Entry {
    fn wait(&mut self, deadline: Instant, waker: &Waker) {
        WAITING.with_borrow_mut(|waiting| {
            match self.0.and_then(|key| waiting.wakers.get_mut(&key)) {
                Some(registered) => registered.clone_from(waker),
                None => self.0 = Some(waiting.register(deadline, waker)),
            }
        });
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let Some(key) = self.0 else { return };
        // Use `try_with`, because the thread may be exiting and its thread-locals may already be destroyed. Drop the
        // waker only after releasing the borrow.
        let _ = WAITING.try_with(|waiting| {
            let waker = waiting.borrow_mut().wakers.remove(&key);
            drop(waker);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::time::Duration;

    use super::*;

    /// Runs `test` and the timer on one thread. The clock is paused, and advances only while both are waiting.
    fn with_timer(test: impl Future<Output = ()>) {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().expect("the runtime builds");
        let local = tokio::task::LocalSet::new();
        local.spawn_local(run());
        local.block_on(&runtime, test);
    }

    fn after(millis: u64) -> Option<Instant> {
        Some(Instant::now() + Duration::from_millis(millis))
    }

    fn waiting() -> usize {
        WAITING.with_borrow(|waiting| waiting.wakers.len())
    }

    #[test]
    fn ready_future_returns_without_registering_a_deadline() {
        with_timer(async {
            assert_eq!(with_deadline(after(0), ready(7)).await, Ok(7));
            assert_eq!(waiting(), 0);
        });
    }

    #[test]
    fn futures_time_out_at_their_deadlines_in_any_registration_order() {
        with_timer(async {
            let started = Instant::now();
            let wait = |millis| async move {
                let result = with_deadline(after(millis), pending::<()>()).await;
                (result, started.elapsed().as_millis() as u64)
            };
            let (late, soon, same) = tokio::join!(wait(700), wait(50), wait(50));
            for ((result, elapsed_ms), millis) in [(late, 700), (soon, 50), (same, 50)] {
                assert_eq!(result, Err(Elapsed));
                assert!(
                    (millis..millis + 5).contains(&elapsed_ms),
                    "{elapsed_ms} ms, want {millis}"
                );
            }
            assert_eq!(waiting(), 0);
        });
    }

    #[test]
    fn deadlines_fire_after_the_timer_was_idle() {
        with_timer(async {
            for _ in 0..3 {
                assert_eq!(with_deadline(after(10), pending::<()>()).await, Err(Elapsed));
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }

    #[test]
    fn dropped_or_completed_future_unregisters_its_deadline() {
        with_timer(async {
            let (sender, receiver) = tokio::sync::oneshot::channel();
            let (response, ()) = tokio::join!(with_deadline(after(1000), receiver), async {
                assert_eq!(waiting(), 1);
                let mut dropped = Box::pin(with_deadline(after(10), pending::<()>()));
                assert!(futures_poll(dropped.as_mut()).await.is_pending());
                assert_eq!(waiting(), 2);
                drop(dropped);
                assert_eq!(waiting(), 1);
                sender.send(5).expect("the receiver is alive");
            });
            assert_eq!(response, Ok(Ok(5)));
            assert_eq!(waiting(), 0);
        });
    }

    async fn futures_poll<F: Future>(mut future: Pin<&mut F>) -> Poll<F::Output> {
        std::future::poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await
    }

    #[test]
    fn future_without_a_deadline_is_not_registered() {
        with_timer(async {
            let mut forever = Box::pin(with_deadline(None, pending::<()>()));
            assert!(futures_poll(forever.as_mut()).await.is_pending());
            assert_eq!(waiting(), 0);
        });
    }
}
