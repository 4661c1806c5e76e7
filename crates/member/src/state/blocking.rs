//! Pools of threads for blocking work. Unlike tokio's pool, they do not panic if the system refuses a thread.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// A thread ends after this time without work.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

thread_local! {
    static ENTERED: RefCell<Option<Arc<Pool>>> = const { RefCell::new(None) };
}

#[cfg(any(test, feature = "testing"))]
thread_local! {
    static SIMULATED_DELAY: std::cell::Cell<Option<Duration>> = const { std::cell::Cell::new(None) };
}

/// From now on, this thread does its blocking work itself, and waits for `delay` before and after it.
#[cfg(any(test, feature = "testing"))]
pub fn simulate(delay: Duration) {
    SIMULATED_DELAY.set(Some(delay));
}

/// What to do with work if the pool has no threads and the OS cannot spawn one.
#[derive(Clone, Copy)]
pub enum IfRefused {
    Skip,
    RunHere,
}

/// As [`run_on`], with the pool that this thread has entered.
pub fn run<T: Send + 'static>(
    if_refused: IfRefused,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Option<T>> {
    run_on(ENTERED.with_borrow(Clone::clone), if_refused, work)
}

/// Returns None if the work was skipped or has panicked. If the future is dropped, work that has not begun never runs.
///
/// Without a pool, the work runs on tokio's threads, because the paused clock of a test waits only for those.
pub fn run_on<T: Send + 'static>(
    pool: Option<Arc<Pool>>,
    if_refused: IfRefused,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Option<T>> {
    let task = Arc::new(Mutex::new(Task { work: Some(work), result: None, waker: None }));
    async move {
        #[cfg(any(test, feature = "testing"))]
        if SIMULATED_DELAY.get().is_some() {
            Box::pin(run_simulated(&*task)).await;
            return task.lock().result.take()?.ok();
        }
        let job = Arc::downgrade(&task);
        let Some(pool) = pool else {
            tokio::task::spawn_blocking(move || job.upgrade().map(|job| job.run())).await.ok()?;
            return task.lock().result.take()?.ok();
        };
        if !pool.submit(job) {
            match if_refused {
                IfRefused::Skip => return None,
                IfRefused::RunHere => task.run(),
            }
        }
        let result = poll_fn(|context| {
            let mut task = task.lock();
            task.waker = Some(context.waker().clone());
            task.result.take().map_or(Poll::Pending, Poll::Ready)
        });
        result.await.ok()
    }
}

#[cfg(any(test, feature = "testing"))]
async fn run_simulated(job: &impl Job) {
    let delay = SIMULATED_DELAY.get().unwrap_or_default();
    tokio::time::sleep(delay).await;
    job.run();
    tokio::time::sleep(delay).await;
}

struct Task<F, T> {
    work: Option<F>,
    result: Option<thread::Result<T>>,
    waker: Option<Waker>,
}

trait Job: Send + Sync {
    fn run(&self);
}

impl<F: FnOnce() -> T + Send, T: Send> Job for Mutex<Task<F, T>> {
    fn run(&self) {
        let work = self.lock().work.take();
        let result = work.map(|work| catch_unwind(AssertUnwindSafe(work)));
        let mut task = self.lock();
        task.result = result;
        if let Some(waker) = task.waker.take() {
            drop(task);
            waker.wake();
        }
    }
}

/// Threads that start when they are needed, and end when they are idle.
pub struct Pool {
    name: &'static str,
    threads_max: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Weak<dyn Job>>,
    handles: Vec<JoinHandle<()>>,
    threads: usize,
    is_stopped: bool,
}

impl Pool {
    pub fn new(name: &'static str, threads_max: usize) -> Arc<Self> {
        Arc::new(Self { name, threads_max, state: Mutex::default(), changed: Condvar::new() })
    }

    /// Creates the pool that [`run`] uses on this thread.
    pub fn enter(threads_max: usize) -> Arc<Self> {
        let pool = Self::new("blocking", threads_max);
        ENTERED.set(Some(Arc::clone(&pool)));
        pool
    }

    /// Waits up to `timeout` for running work. Queued work never runs.
    pub fn stop(&self, timeout: Duration) {
        let mut state = self.state.lock();
        state.is_stopped = true;
        let handles = std::mem::take(&mut state.handles);
        self.changed.notify_all();
        self.changed.wait_while_for(&mut state, |state| state.threads > 0, timeout);
        if state.threads == 0 {
            for handle in handles {
                let _ = handle.join();
            }
        }
    }

    /// Returns false if there is no thread to run the job.
    fn submit(self: &Arc<Self>, job: Weak<dyn Job>) -> bool {
        let mut state = self.state.lock();
        if !self.changed.notify_one() && state.threads < self.threads_max {
            let pool = Arc::clone(self);
            match thread::Builder::new().name(self.name.to_owned()).spawn(move || pool.serve()) {
                Ok(handle) => {
                    state.handles.push(handle);
                    state.threads += 1;
                }
                Err(_) if state.threads == 0 => return false,
                Err(_) => {}
            }
        }
        state.queue.push_back(job);
        true
    }

    fn serve(&self) {
        let mut state = self.state.lock();
        while !state.is_stopped {
            if let Some(job) = state.queue.pop_front() {
                MutexGuard::unlocked(&mut state, move || job.upgrade().map(|job| job.run()));
            } else if self.changed.wait_for(&mut state, IDLE_TIMEOUT).timed_out()
                && state.queue.is_empty()
            {
                break;
            }
        }
        state.threads -= 1;
        state.handles.retain(|handle| handle.thread().id() != thread::current().id());
        if state.is_stopped {
            self.changed.notify_all();
        }
    }
}
