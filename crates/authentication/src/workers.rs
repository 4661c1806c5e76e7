//! A thread pool for CPU-heavy work, so that it does not block other requests.
//!
//! Callers queue while no thread is free. A canceled caller is removed from the queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};

use etched_apply::error::Error;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// Maximum number of queued requests. Further ones are rejected, because the queue already holds half an hour of CPU
/// time at the default cost. This far exceeds the number of clients that lose their tokens at once.
pub(super) const WAITING_MAX: usize = 30_000;

type Job = Box<dyn FnOnce() + Send>;

/// A pool of threads. They start when jobs overlap, and end when the pool is dropped.
pub(super) struct WorkerPool {
    primary: ThreadGroup,
    /// Threads that use only idle cores.
    helpers: ThreadGroup,
    waiting: AtomicUsize,
}

struct ThreadGroup {
    name: &'static str,
    threads: usize,
    is_low_priority: bool,
    /// One permit for each thread.
    permits: Arc<Semaphore>,
    jobs: Sender<Job>,
    queue: Arc<Mutex<Receiver<Job>>>,
    started: Mutex<usize>,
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
    /// A pool of `threads` threads, and `helpers` threads that use only idle cores.
    pub(super) fn new(name: &'static str, threads: usize, helpers: usize) -> Self {
        let group = |threads, is_low_priority| {
            let (jobs, queue) = channel();
            ThreadGroup {
                name,
                threads,
                is_low_priority,
                permits: Arc::new(Semaphore::new(threads)),
                jobs,
                queue: Arc::new(Mutex::new(queue)),
                started: Mutex::new(0),
                started_jobs: AtomicUsize::new(0),
                is_inline: AtomicBool::new(false),
            }
        };
        let primary = group(threads, false);
        let helpers = group(helpers, true);
        Self { primary, helpers, waiting: AtomicUsize::new(0) }
    }

    /// From now on, callers run their jobs themselves. No job waits then, so the helpers get none.
    pub(super) fn run_inline(&self) {
        self.primary.is_inline.store(true, Ordering::Relaxed);
    }

    /// Waits for a free thread.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] when too many wait, [`Error::Stopped`].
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
        let (sender, receiver) = oneshot::channel();
        let permit = self.permit;
        let job = Box::new(move || {
            // The caller may have been canceled.
            let _ = sender.send(work());
            drop(permit);
        });
        self.group.started_jobs.fetch_add(1, Ordering::Relaxed);
        self.group.start_threads()?;
        self.group.jobs.send(job).map_err(|_| Error::Stopped)?;
        receiver.await.map_err(|_| Error::Stopped)
    }
}

impl ThreadGroup {
    async fn acquire(&self) -> Result<WorkerPermit<'_>, Error> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        permit.map(|permit| WorkerPermit { group: self, permit }).map_err(|_| Error::Stopped)
    }

    /// Starts threads until there is one for each acquired permit.
    fn start_threads(&self) -> Result<(), Error> {
        let mut started = self.started.lock();
        while *started < self.threads - self.permits.available_permits() {
            let receiver = Arc::clone(&self.queue);
            let is_low_priority = self.is_low_priority;
            let number = *started;
            let kind = if is_low_priority { "-idle" } else { "" };
            let thread = std::thread::Builder::new().name(format!("{}{kind}-{number}", self.name));
            let work = move || {
                if is_low_priority {
                    etched_system::lower_priority();
                }
                work(&receiver);
            };
            if let Err(error) = thread.spawn(work) {
                tracing::error!(error = %error, "cannot start a thread for {}", self.name);
                break;
            }
            *started += 1;
        }
        if *started == 0 { Err(Error::Stopped) } else { Ok(()) }
    }
}

fn work(jobs: &Mutex<Receiver<Job>>) {
    loop {
        let next = jobs.lock().recv();
        match next {
            Ok(job) => job(),
            Err(_) => return,
        }
    }
}
