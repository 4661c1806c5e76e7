//! Runs long reads on the read pool, so that they do not block the network thread. Callers get its threads in turn.
//!
//! The allocator keeps megabytes for each thread that has made a large response. So a read takes the first idle thread,
//! and further threads run only while reads overlap.

use std::cell::RefCell;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_apply::error::Error;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use tonic::Status;

use crate::admission::{
    AdmissionDecision, AdmissionPolicy, CallerId, Demand, FairSemaphore, Usage,
};

/// The read pool has at least this many threads.
const READ_THREADS: usize = 4;
/// Beyond that, it has at most one for this many bytes of the memory limit.
const LIMIT_PER_THREAD: usize = 128 << 20;
/// The cost of one microsecond of thread time, in bytes.
const MICROSECOND_COST: usize = 256;

thread_local! {
    /// A thread that has entered no pool uses the blocking threads of its own runtime.
    static POOL: RefCell<ReadPool> = RefCell::new(ReadPool { turns: FairSemaphore::new(ReadPoolPolicy::new(READ_THREADS)), threads: Arc::new([]) });
}

/// Owns the threads of a [`ReadPool`]. Each starts when it is needed, and ends after ten idle seconds.
///
/// Each thread has a runtime of its own, because one runtime would use all of its idle threads in turn.
pub struct ReadThreads(Vec<Runtime>);

impl ReadThreads {
    /// As many threads as the cores and the memory limit allow.
    ///
    /// # Errors
    /// A runtime cannot be made.
    pub fn new(memory_limit: Option<usize>) -> io::Result<Self> {
        let count =
            etched_budgets::cores().min(memory_limit.unwrap_or(usize::MAX) / LIMIT_PER_THREAD);
        let runtime =
            |_| Builder::new_current_thread().max_blocking_threads(1).thread_name("read").build();
        (0..count.max(READ_THREADS)).map(runtime).collect::<io::Result<_>>().map(Self)
    }

    /// To be called once.
    pub fn pool(&self) -> ReadPool {
        let threads =
            self.0.iter().map(|runtime| (runtime.handle().clone(), Arc::new(Semaphore::new(1))));
        ReadPool {
            turns: FairSemaphore::new(ReadPoolPolicy::new(self.0.len())),
            threads: threads.collect(),
        }
    }

    /// Waits for running reads, at most for `timeout`.
    pub fn stop(self, timeout: Duration) {
        let began = Instant::now();
        for runtime in self.0 {
            runtime.shutdown_timeout(timeout.saturating_sub(began.elapsed()));
        }
    }
}

/// The read pool that all network threads of a member share.
#[derive(Clone)]
pub struct ReadPool {
    turns: FairSemaphore<ReadPoolPolicy>,
    threads: Arc<[(Handle, Arc<Semaphore>)]>,
}

impl ReadPool {
    /// From now on, the long reads of this thread use this pool.
    pub fn enter(&self) {
        POOL.set(self.clone());
    }

    fn first_idle_thread(&self) -> Option<(Handle, OwnedSemaphorePermit)> {
        self.threads.iter().find_map(|(runtime, idle)| {
            Arc::clone(idle).try_acquire_owned().ok().map(|permit| (runtime.clone(), permit))
        })
    }
}

struct ReadPoolPolicy {
    all: usize,
    /// A caller gets a further thread only while fewer than this many are busy. So some stay for other callers, and long
    /// reads do not take the cores from short requests.
    shared: usize,
}

impl ReadPoolPolicy {
    fn new(all: usize) -> Self {
        Self { all, shared: etched_budgets::cores().clamp(2, all - all / 4) }
    }
}

impl AdmissionPolicy for ReadPoolPolicy {
    fn decide(&mut self, _: Demand, used: Usage) -> AdmissionDecision {
        if used.total >= self.all {
            AdmissionDecision::Stop
        } else if used.by_caller > 0 && used.total >= self.shared {
            AdmissionDecision::Skip
        } else {
            AdmissionDecision::Admit
        }
    }
}

/// Runs a long read on the read pool.
pub(super) async fn on_read_pool<T: Send + 'static>(
    caller: CallerId,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    on_read_pool_with_cost(caller, 0, work).await
}

/// As [`on_read_pool`], for `work` that is known to read about `bytes`.
pub(super) async fn on_read_pool_with_cost<T: Send + 'static>(
    caller: CallerId,
    bytes: usize,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let claim = Demand { size: 1, ..Demand::from_bytes(bytes.clamp(1, u32::MAX as usize)) };
    let turn = POOL.with_borrow(|pool| pool.turns.acquire(caller, claim)).await;
    let (runtime, permit) = POOL.with_borrow(ReadPool::first_idle_thread).unzip();
    let runtime = runtime.unwrap_or_else(Handle::current);
    // The task owns the permit, because it keeps running if the client disconnects.
    let mut task = AbortOnDrop(runtime.spawn_blocking(move || {
        let began = Instant::now();
        let result = work();
        drop(permit);
        turn.charge(
            (began.elapsed().as_micros() as usize * MICROSECOND_COST).saturating_sub(bytes),
        );
        result
    }));
    (&mut task.0).await.unwrap_or_else(|_| Err(Error::Stopped.into()))
}

/// Aborts the task when this is dropped. If the work has not begun, it never does, so that it does not delay other
/// reads.
pub(super) struct AbortOnDrop<T>(pub(super) JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::RwLock;
    use tokio::task::{LocalSet, spawn_local, yield_now};

    use super::*;

    #[test]
    fn a_read_does_not_wait_for_the_long_reads_of_other_callers() {
        let mut runtime = Builder::new_current_thread();
        let runtime = runtime.enable_time().max_blocking_threads(READ_THREADS).build().unwrap();
        let disk = Arc::new(RwLock::new(0));
        let _hangs = disk.write();
        LocalSet::new().block_on(&runtime, async {
            for busy in [1, 2].map(CallerId::Connection) {
                for _ in 0..20 {
                    let disk = Arc::clone(&disk);
                    spawn_local(on_read_pool(busy, move || Ok(*disk.read())));
                }
            }
            yield_now().await;
            let quiet = on_read_pool(CallerId::Connection(3), || Ok(7));
            let read = tokio::time::timeout(Duration::from_secs(60), quiet).await;
            assert_eq!(read.expect("it has a thread").unwrap(), 7);
        });
    }
}
