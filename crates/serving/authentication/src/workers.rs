//! Runs CPU-heavy work on separate threads, so that it does not block other requests.
//!
//! Callers queue while no thread is free. A canceled caller is removed from the queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use etched_apply::error::Error;
use etched_system::pool::{Pool, Task};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of queued requests. Further requests are rejected, because a full queue already represents half an
/// hour of CPU time at the default bcrypt cost. The limit far exceeds the number of clients that lose their tokens at
/// the same time.
pub(super) const WAITING_MAX: usize = 30_000;

/// Two groups of threads with a common queue. The threads exit when they are idle, or when the pool is dropped.
pub(super) struct WorkerPool {
    primary: ThreadGroup,
    /// Threads that use only idle cores.
    helpers: ThreadGroup,
    waiting: AtomicUsize,
}

struct ThreadGroup {
    threads: Arc<Pool>,
    /// One permit for each thread.
    permits: Arc<Semaphore>,
    started_jobs: AtomicUsize,
    /// Whether callers run their jobs themselves.
    is_inline: AtomicBool,
}

/// A permit to run one job on a thread.
pub(super) struct WorkerPermit<'a> {
    group: &'a ThreadGroup,
    permit: OwnedSemaphorePermit,
}

/// Counts a waiting request until it is dropped.
struct WaitGuard<'a>(&'a AtomicUsize);

impl WorkerPool {
    /// Creates a pool with `threads` primary threads, and `helpers` additional threads that use only idle cores.
    pub(super) fn new(name: &'static str, threads: usize, helpers: usize) -> Self {
        let group = |threads, count| ThreadGroup {
            threads,
            permits: Arc::new(Semaphore::new(count)),
            started_jobs: AtomicUsize::new(0),
            is_inline: AtomicBool::new(false),
        };
        let primary = group(Pool::new(name, threads), threads);
        let helpers = group(Pool::with_low_priority(name, helpers), helpers);
        Self { primary, helpers, waiting: AtomicUsize::new(0) }
    }

    /// Makes callers run their jobs inline from now on. Jobs are then never queued, so the helpers stay idle.
    pub(super) fn run_inline(&self) {
        self.primary.is_inline.store(true, Ordering::Relaxed);
    }

    /// Waits for a free thread.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] if the queue is full, or [`Error::Stopped`].
    pub(super) async fn acquire(&self) -> Result<WorkerPermit<'_>, Error> {
        let _waiting = WaitGuard::enter(&self.waiting)?;
        tokio::select! {
            biased;
            turn = self.primary.acquire() => turn,
            turn = self.helpers.acquire() => turn,
        }
    }

    /// Runs `work` on one of the threads.
    ///
    /// # Errors
    /// Same as [`Self::acquire`].
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.acquire().await?.run(work).await
    }

    /// Number of jobs that have been started.
    pub(super) fn started_jobs(&self) -> usize {
        [&self.primary, &self.helpers]
            .iter()
            .map(|group| group.started_jobs.load(Ordering::Relaxed))
            .sum()
    }
}

impl<'a> WaitGuard<'a> {
    fn enter(count: &'a AtomicUsize) -> Result<Self, Error> {
        let waiting = Self(count);
        let before = count.fetch_add(1, Ordering::Relaxed);
        if before < WAITING_MAX { Ok(waiting) } else { Err(Error::TooManyRequests) }
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WorkerPermit<'_> {
    /// Runs `work` on the thread.
    ///
    /// # Errors
    /// [`Error::Stopped`] if there are no threads.
    pub(super) async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        if self.group.is_inline.load(Ordering::Relaxed) {
            return Ok(work());
        }
        let permit = self.permit;
        let task = Task::new(move || {
            let _permit = permit;
            work()
        });
        self.group.started_jobs.fetch_add(1, Ordering::Relaxed);
        if let Err(error) = self.group.threads.submit(&task) {
            tracing::error!(error = %error, "cannot start a thread for passwords or tokens");
            return Err(Error::Stopped);
        }
        task.result().await.ok_or(Error::Stopped)
    }
}

impl ThreadGroup {
    async fn acquire(&self) -> Result<WorkerPermit<'_>, Error> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        permit.map(|permit| WorkerPermit { group: self, permit }).map_err(|_| Error::Stopped)
    }
}

impl Drop for ThreadGroup {
    fn drop(&mut self) {
        self.threads.stop(Duration::ZERO);
    }
}
