//! A pool of threads for blocking work. Unlike tokio's pool, it does not panic if the system cannot create a thread.
//!
//! The pool holds only a weak reference to a queued [`Task`], so a task that is dropped before it starts never runs.
//! The queue has no limit of its own: callers limit how many tasks they submit.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

/// A thread ends after this time without work.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A closure that runs at most once, and its result.
pub struct Task<F, T>(Mutex<TaskState<F, T>>);

struct TaskState<F, T> {
    work: Option<F>,
    result: Option<thread::Result<T>>,
    waker: Option<Waker>,
}

impl<F: FnOnce() -> T, T> Task<F, T> {
    /// Wraps `work` without running it.
    pub fn new(work: F) -> Arc<Self> {
        Arc::new(Self(Mutex::new(TaskState { work: Some(work), result: None, waker: None })))
    }

    /// Runs the work on the current thread.
    pub fn run(&self) {
        let work = self.0.lock().work.take();
        let result = work.map(|work| catch_unwind(AssertUnwindSafe(work)));
        let mut state = self.0.lock();
        state.result = result;
        if let Some(waker) = state.waker.take() {
            drop(state);
            waker.wake();
        }
    }

    /// Waits until the work has run. Returns None if it has panicked.
    pub fn result(&self) -> impl Future<Output = Option<T>> {
        poll_fn(|context| {
            let mut state = self.0.lock();
            state.waker = Some(context.waker().clone());
            state.result.take().map_or(Poll::Pending, |result| Poll::Ready(result.ok()))
        })
    }
}

/// A [`Task`] without its type parameters.
trait Job: Send + Sync {
    fn run(&self);
}

impl<F: FnOnce() -> T + Send, T: Send> Job for Task<F, T> {
    fn run(&self) {
        Self::run(self);
    }
}

/// Threads that start when they are needed, and end when they are idle.
pub struct Pool {
    name: &'static str,
    threads_max: usize,
    is_low_priority: bool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Weak<dyn Job>>,
    handles: Vec<JoinHandle<()>>,
    threads: usize,
    /// The number of threads that are waiting for a task, or that have been woken but have not run yet.
    idle: usize,
    is_stopped: bool,
}

impl Pool {
    /// Creates a pool whose threads are called `name`.
    pub fn new(name: &'static str, threads_max: usize) -> Arc<Self> {
        Self::create(name, threads_max, false)
    }

    /// Creates a pool whose threads call [`lower_priority`](crate::lower_priority).
    pub fn with_low_priority(name: &'static str, threads_max: usize) -> Arc<Self> {
        Self::create(name, threads_max, true)
    }

    fn create(name: &'static str, threads_max: usize, is_low_priority: bool) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self { name, threads_max, is_low_priority, state, changed: Condvar::new() })
    }

    /// Queues a task.
    ///
    /// # Errors
    /// The pool has no thread, and the system refuses to start one.
    pub fn submit<F, T>(self: &Arc<Self>, task: &Arc<Task<F, T>>) -> io::Result<()>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let job = Arc::downgrade(task);
        self.push(job)
    }

    /// Waits up to `timeout` for running tasks. Queued tasks never run.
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

    fn push(self: &Arc<Self>, job: Weak<dyn Job>) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.idle <= state.queue.len() && state.threads < self.threads_max {
            let pool = Arc::clone(self);
            match thread::Builder::new().name(self.name.to_owned()).spawn(move || pool.serve()) {
                Ok(handle) => {
                    state.handles.push(handle);
                    state.threads += 1;
                }
                Err(error) if state.threads == 0 => return Err(error),
                Err(_) => {}
            }
        }
        state.queue.push_back(job);
        // Unlock first. Otherwise the lock could be handed to a low-priority thread that is still waiting for a CPU.
        drop(state);
        self.changed.notify_one();
        Ok(())
    }

    fn serve(&self) {
        if self.is_low_priority {
            crate::lower_priority();
        }
        let mut state = self.state.lock();
        while !state.is_stopped {
            if let Some(job) = state.queue.pop_front() {
                MutexGuard::unlocked(&mut state, move || job.upgrade().map(|job| job.run()));
                continue;
            }
            state.idle += 1;
            let has_timed_out = self.changed.wait_for(&mut state, IDLE_TIMEOUT).timed_out();
            state.idle -= 1;
            if has_timed_out && state.queue.is_empty() {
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn task_dropped_while_queued_never_runs() {
        let pool = Pool::new("test", 1);
        let (gate, opened) = channel::<()>();
        let (sender, finished) = channel();
        let report = |name| {
            let sender = sender.clone();
            Task::new(move || sender.send(name))
        };
        let blocker = Task::new(move || opened.recv());
        let kept = report("kept");
        pool.submit(&blocker).unwrap();
        pool.submit(&report("dropped")).unwrap();
        pool.submit(&kept).unwrap();
        drop(gate);
        assert_eq!(finished.recv(), Ok("kept"));
    }
}
