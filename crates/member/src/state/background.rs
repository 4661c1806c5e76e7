//! Starts a member's threads: [`spawn_permanent`] those that last for the whole run, and [`Threads`] those of one-off
//! jobs. While requests are changing the store, a job is throttled by pausing between its slices.
//!
//! Other code starts a thread itself only if it also joins that thread, or if shutdown must not wait for the thread.
//! The latter holds for the log's spill file and for a snapshot that a client downloads. Neither changes a named file.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etched_apply::fatal::Fatal;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::raft::interface::status::RaftStatus;
use crate::state::clock;

/// Stack size that is enough for the deepest nested transaction. Only the used part takes memory.
pub const STACK_BYTES: usize = 8 << 20;
/// While requests are being applied, the pause after a slice of work lasts this many times as long as the slice itself.
const THROTTLE_FACTOR: u32 = 3;
/// Maximum pause between slices. Without this limit, one slice that blocked on the disk would delay all remaining work.
const THROTTLE_DELAY_MAX: Duration = Duration::from_millis(100);

/// Starts a thread that runs for the lifetime of the member. If `work` fails or panics, `on_failure` is called with the
/// error.
pub(crate) fn spawn_permanent(
    name: &'static str,
    work: impl FnOnce() -> Result<(), Fatal> + Send + 'static,
    on_failure: impl FnOnce(Fatal) + Send + 'static,
) -> JoinHandle<()> {
    let run = move || match std::panic::catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => on_failure(error),
        Err(_) => on_failure(Fatal::Panic(name)),
    };
    let builder = std::thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
    builder.spawn(run).expect("the OS can spawn a server thread")
}

/// Threads for one-off jobs. Each thread regularly checks whether the member is stopping, and shutdown waits for all of
/// them. Once `Handle::stop` returns, none of these threads uses the store any more.
#[derive(Default)]
pub struct Threads {
    running: Mutex<Running>,
    /// Set if a test decides when each job runs. Holds the pending jobs, oldest first.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) deferred: Mutex<Option<Vec<Job>>>,
}

#[derive(Default)]
struct Running {
    threads: Vec<JoinHandle<()>>,
    /// Set by [`Threads::join`]. A call can outlive its member's run, and must not change the files of the next run.
    is_closed: bool,
}

#[cfg(any(test, feature = "testing"))]
type Job = Box<dyn FnOnce() + Send>;

impl Threads {
    /// Starts a thread.
    ///
    /// # Errors
    /// The system cannot start a thread, or [`Self::join`] has been called.
    pub fn spawn(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        #[cfg(any(test, feature = "testing"))]
        if let Some(deferred) = &mut *self.deferred.lock() {
            deferred.push(Box::new(work));
            return Ok(());
        }
        let mut running = self.running.lock();
        if running.is_closed {
            return Err(io::Error::other("the server is stopping"));
        }
        running.threads.retain(|thread| !thread.is_finished());
        running.threads.push(std::thread::Builder::new().name(name.to_owned()).spawn(work)?);
        Ok(())
    }

    /// Like [`Self::spawn`], and returns the receiver of the result. The work continues if the receiver is dropped.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<oneshot::Receiver<T>> {
        let (sender, result) = oneshot::channel();
        self.spawn(name, move || drop(sender.send(work())))?;
        Ok(result)
    }

    /// Joins all threads, and logs any panics. Call this after signalling the member to stop.
    pub fn join(&self) {
        let closed = Running { threads: Vec::new(), is_closed: true };
        let Running { threads, .. } = std::mem::replace(&mut *self.running.lock(), closed);
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a thread of the server panicked");
            }
        }
    }
}

/// Throttles background work while requests are changing the store.
#[derive(Debug)]
pub(crate) struct Throttle {
    applied: u64,
    begun: Instant,
}

impl Throttle {
    /// Creates a throttle whose first slice of work begins now.
    pub(crate) fn new(status: &RaftStatus) -> Self {
        Self { applied: status.applied.load(Ordering::Relaxed), begun: clock::now() }
    }

    /// Called after a slice of work. Returns how long to pause before the next one.
    pub(crate) fn next_delay(&mut self, status: &RaftStatus) -> Duration {
        let applied = status.applied.load(Ordering::Relaxed);
        let busy = std::mem::replace(&mut self.applied, applied) != applied;
        let took = clock::since(self.begun);
        if busy { (took * THROTTLE_FACTOR).min(THROTTLE_DELAY_MAX) } else { Duration::ZERO }
    }

    /// Sleeps between two slices of work. The calling thread must be allowed to block.
    pub(crate) fn pause(&mut self, status: &RaftStatus) {
        std::thread::sleep(self.next_delay(status));
        self.begin_slice();
    }

    /// Called when the next slice begins.
    pub(crate) fn begin_slice(&mut self) {
        self.begun = clock::now();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;
    use std::sync::{Arc, mpsc};

    use super::*;

    #[test]
    fn join_waits_for_running_threads_and_rejects_new_ones() {
        let threads = Threads::default();
        let ended = Arc::new(AtomicBool::new(false));
        let (stop, stopped) = mpsc::channel::<()>();
        let end = Arc::clone(&ended);
        let work = move || {
            let _ = stopped.recv();
            end.store(true, Ordering::Release);
        };
        threads.spawn("busy", work).expect("the thread starts");
        threads.spawn("short", || {}).expect("the thread starts");
        drop(stop);
        threads.join();
        assert!(ended.load(Ordering::Acquire));
        assert!(threads.spawn("late", || {}).is_err());
    }
}
