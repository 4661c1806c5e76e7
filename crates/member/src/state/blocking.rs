//! Runs a member's blocking work on a [`Pool`], or inline in the simulation.

use std::cell::RefCell;
use std::sync::Arc;

pub use etched_system::pool::Pool;
use etched_system::pool::Task;

thread_local! {
    static ENTERED: RefCell<Option<Arc<Pool>>> = const { RefCell::new(None) };
}

#[cfg(any(test, feature = "testing"))]
thread_local! {
    static SIMULATED_DELAY: std::cell::Cell<Option<std::time::Duration>> = const { std::cell::Cell::new(None) };
}

/// Makes this thread run its blocking work inline from now on, with a simulated `delay` before and after each job.
#[cfg(any(test, feature = "testing"))]
pub fn simulate(delay: std::time::Duration) {
    SIMULATED_DELAY.set(Some(delay));
}

/// What to do with work if the pool has no threads and the OS cannot spawn one.
#[derive(Clone, Copy)]
pub enum IfRefused {
    Skip,
    RunHere,
}

/// Creates the pool that [`run`] uses on this thread.
pub fn enter(threads_max: usize) -> Arc<Pool> {
    let pool = Pool::new("blocking", threads_max);
    ENTERED.set(Some(Arc::clone(&pool)));
    pool
}

/// As [`run_on`], with the pool that this thread has entered.
pub fn run<T: Send + 'static>(
    if_refused: IfRefused,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Option<T>> {
    run_on(ENTERED.with_borrow(Clone::clone), if_refused, work)
}

/// Runs `work` on `pool`. Returns `None` if the work was skipped or panicked. If the future is dropped before the work
/// has started, the work never runs.
///
/// Without a pool, the work runs on tokio's threads, because the paused clock of a test waits only for tokio's own
/// threads.
pub fn run_on<T: Send + 'static>(
    pool: Option<Arc<Pool>>,
    if_refused: IfRefused,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Option<T>> {
    let task = Task::new(work);
    async move {
        #[cfg(any(test, feature = "testing"))]
        if SIMULATED_DELAY.get().is_some() {
            Box::pin(run_simulated(&task)).await;
            return task.result().await;
        }
        let Some(pool) = pool else {
            let job = Arc::downgrade(&task);
            tokio::task::spawn_blocking(move || job.upgrade().map(|job| job.run())).await.ok()?;
            return task.result().await;
        };
        if pool.submit(&task).is_err() {
            match if_refused {
                IfRefused::Skip => return None,
                IfRefused::RunHere => task.run(),
            }
        }
        task.result().await
    }
}

#[cfg(any(test, feature = "testing"))]
async fn run_simulated<T>(task: &Task<impl FnOnce() -> T, T>) {
    let delay = SIMULATED_DELAY.get().unwrap_or_default();
    tokio::time::sleep(delay).await;
    task.run();
    tokio::time::sleep(delay).await;
}
