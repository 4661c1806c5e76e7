//! Wakes watch streams in batches, one batch per network thread.
//!
//! ```text
//! apply, catch-up ── wakers of a batch ──> per-thread list ──one wake-up──> StreamWakers::run on that thread
//! ```
//! [`StreamWakers::run`] wakes the streams from the thread that owns them. They therefore all run before their
//! connections do, and each connection sends the events of all its streams in a single write. If they were woken from
//! another thread, the connection would run after each stream.
//!
//! The catch-up thread also waits until the network threads have served its streams ([`StreamWakers::wake_and_wait`]).
//! This wait throttles the catch-up.

use std::task::Waker;
use std::time::{Duration, Instant};

use etched_watch::WakeList;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

/// The streams to wake, for each network thread.
#[derive(Debug)]
pub struct StreamWakers(Vec<ThreadWakers>);

#[derive(Debug, Default)]
struct ThreadWakers {
    waiting: Mutex<Waiting>,
    arrived: Notify,
    served: Condvar,
}

#[derive(Debug, Default)]
struct Waiting {
    /// At most one waker per stream on this thread.
    wakers: Vec<Waker>,
    /// The number of acknowledgements requested so far. `served` counts the completed ones.
    requested: u64,
    served: u64,
}

impl StreamWakers {
    pub fn new(threads: usize) -> Self {
        Self((0..threads).map(|_| ThreadWakers::default()).collect())
    }

    /// Wakes streams.
    pub fn wake(&self, wakes: WakeList) {
        self.enqueue(wakes, false);
    }

    /// Wakes streams, and blocks until the network threads have served them and all previously woken streams. Times out
    /// after `limit`, because a thread may have exited.
    pub(crate) fn wake_and_wait(&self, wakes: WakeList, limit: Duration) {
        let deadline = Instant::now() + limit;
        self.enqueue(wakes, true);
        for thread in &self.0 {
            let mut waiting = thread.waiting.lock();
            let requested = waiting.requested;
            while waiting.served < requested {
                if thread.served.wait_until(&mut waiting, deadline).timed_out() {
                    break;
                }
            }
        }
    }

    fn enqueue(&self, wakes: WakeList, wants_ack: bool) {
        let mut wakes = wakes.by_group().peekable();
        while let Some(&(group, _)) = wakes.peek() {
            let thread = &self.0[group];
            {
                let mut waiting = thread.waiting.lock();
                while let Some((_, waker)) = wakes.next_if(|(waker_group, _)| *waker_group == group)
                {
                    waiting.wakers.push(waker);
                }
                waiting.requested += u64::from(wants_ack);
            }
            thread.arrived.notify_one();
        }
    }

    /// Wakes the streams of network thread `thread_index` on that thread, and never returns.
    pub async fn run(&self, thread_index: usize) {
        let thread = &self.0[thread_index];
        let mut wakers = Vec::new();
        loop {
            thread.arrived.notified().await;
            let (requested, served) = {
                let mut waiting = thread.waiting.lock();
                std::mem::swap(&mut wakers, &mut waiting.wakers);
                (waiting.requested, waiting.served)
            };
            wakers.drain(..).for_each(Waker::wake);
            if requested > served {
                // The first yield runs the streams, and the second runs their connections.
                tokio::task::yield_now().await;
                tokio::task::yield_now().await;
                thread.waiting.lock().served = requested;
                thread.served.notify_all();
            }
        }
    }
}

impl Drop for ThreadWakers {
    /// Streams outlive a run of the member, and a stream whose waker is lost would never be polled again.
    fn drop(&mut self) {
        self.waiting.get_mut().wakers.drain(..).for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::rc::Rc;
    use std::sync::Arc;

    use etched_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest};
    use etched_watch::{Hub, Limits};
    use tokio::task::{LocalSet, yield_now};

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    #[test]
    fn wake_and_wait_returns_after_all_streams_were_polled() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().build().expect("the runtime builds");
        let local = LocalSet::new();
        let streams = Arc::new(StreamWakers::new(1));
        let (hub, _) = Hub::new(1, 0);
        let seen = Rc::new(Cell::new(0));
        for _ in 0..10 {
            let limits = Limits { outbox_bytes: 1 << 20, fragment_bytes: 1 << 20, group: 0 };
            let stream = hub.open_stream(limits);
            let seen = Rc::clone(&seen);
            stream
                .create(&WatchCreateRequest { start_revision: 1, ..Default::default() })
                .expect("the watch is created");
            local.spawn_local(async move {
                let mut out = Vec::new();
                let header = ResponseHeader::default();
                loop {
                    poll_fn(|cx| stream.poll_responses(cx, &header, 1 << 20, &mut out)).await;
                    seen.set(seen.get() + 1);
                }
            });
        }
        let running = Arc::clone(&streams);
        local.spawn_local(async move { running.run(0).await });
        local.block_on(&runtime, async {
            while seen.get() < 10 {
                yield_now().await;
            }
            // A compaction cancels all watchers, so each stream has a response to send.
            let compacted = hub.notify_compacted(5);
            let waiter = std::thread::spawn({
                let streams = Arc::clone(&streams);
                move || streams.wake_and_wait(compacted, LONG)
            });
            while !waiter.is_finished() {
                yield_now().await;
            }
            waiter.join().expect("the waiter does not panic");
            assert_eq!(seen.get(), 20);
        });
    }

    #[test]
    fn wake_and_wait_returns_at_once_without_streams_to_wake() {
        let streams = StreamWakers::new(2);
        streams.wake_and_wait(WakeList::default(), LONG);
        assert!(
            streams.0.iter().all(|thread| thread.waiting.lock().requested == 0),
            "no wake-up is requested"
        );
    }
}
