//! Runs long reads on the read pool, so that they do not block the network thread. Callers share the pool's threads
//! fairly.
//!
//! The allocator retains megabytes for each thread that has built a large response. A read therefore runs on the
//! lowest-numbered idle thread, so that additional threads are used only while reads overlap.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_member::spans::steps::Wait;
use etched_member::state::blocking::{self, IfRefused, Pool};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::Status;

use crate::admission::{
    AdmissionDecision, AdmissionPolicy, CallerId, Demand, FairSemaphore, Usage,
};

/// The read pool has at least this many threads.
const READ_THREADS: usize = 4;
/// Beyond the minimum, the pool has at most one thread per this many bytes of the memory limit.
const LIMIT_PER_THREAD: usize = 128 << 20;
/// Converts thread time to queue cost: one microsecond counts as this many bytes.
const MICROSECOND_COST: usize = 256;

thread_local! {
    /// The read pool that this thread uses. Until `ReadPool::enter` is called, reads run on the blocking threads of
    /// this thread's runtime.
    static POOL: RefCell<ReadPool> = RefCell::new(ReadPool::without_threads(etched_system::cores()));
}

/// Owns the threads of a [`ReadPool`]. Each thread starts on demand, and exits after ten idle seconds.
///
/// Each thread is a separate single-thread pool, because a shared pool would rotate through all of its idle threads.
pub struct ReadThreads(Vec<Arc<Pool>>);

impl ReadThreads {
    /// Creates as many threads as the core count and the memory limit allow.
    pub fn new(memory_limit: Option<usize>) -> Self {
        let count =
            etched_system::cores().min(memory_limit.unwrap_or(usize::MAX) / LIMIT_PER_THREAD);
        Self((0..count.max(READ_THREADS)).map(|_| Pool::new("read", 1)).collect())
    }

    /// Creates the pool. Must be called only once.
    pub fn pool(&self) -> ReadPool {
        let threads = self.0.iter().map(|thread| (Arc::clone(thread), Arc::new(Semaphore::new(1))));
        ReadPool {
            semaphore: FairSemaphore::new(ReadPoolPolicy::new(
                self.0.len(),
                etched_system::cores(),
            )),
            threads: threads.collect(),
        }
    }

    /// Waits for running reads, at most for `timeout`.
    pub fn stop(self, timeout: Duration) {
        let began = Instant::now();
        for thread in self.0 {
            thread.stop(timeout.saturating_sub(began.elapsed()));
        }
    }
}

/// The read pool that all network threads of a member share.
#[derive(Clone)]
pub struct ReadPool {
    semaphore: FairSemaphore<ReadPoolPolicy>,
    threads: Arc<[(Arc<Pool>, Arc<Semaphore>)]>,
}

impl ReadPool {
    /// Creates a pool without threads of its own, for tests. It admits reads as on a machine with `cores` cores.
    pub fn without_threads(cores: usize) -> Self {
        let semaphore = FairSemaphore::new(ReadPoolPolicy::new(READ_THREADS, cores));
        Self { semaphore, threads: Arc::new([]) }
    }

    /// Makes the current thread run its long reads on this pool.
    pub fn enter(&self) {
        POOL.set(self.clone());
    }

    fn first_idle_thread(&self) -> Option<(Arc<Pool>, OwnedSemaphorePermit)> {
        self.threads.iter().find_map(|(thread, idle)| {
            Arc::clone(idle).try_acquire_owned().ok().map(|permit| (Arc::clone(thread), permit))
        })
    }
}

struct ReadPoolPolicy {
    threads_max: usize,
    /// A caller that already uses a thread may use another only while fewer than this many threads are busy. This
    /// reserves threads for other callers, and prevents long reads from occupying all cores and starving short
    /// requests.
    shared: usize,
}

impl ReadPoolPolicy {
    fn new(threads_max: usize, cores: usize) -> Self {
        Self { threads_max, shared: cores.clamp(2, threads_max - threads_max / 4) }
    }
}

impl AdmissionPolicy for ReadPoolPolicy {
    fn decide(&mut self, _: Demand, used: Usage) -> AdmissionDecision {
        if used.total >= self.threads_max {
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
    let demand = Demand { size: 1, ..Demand::from_bytes(bytes.clamp(1, u32::MAX as usize)) };
    Wait::Queue.begin();
    let slot = POOL.with_borrow(|pool| pool.semaphore.acquire(caller, demand)).await;
    Wait::end();
    let (thread, permit) = POOL.with_borrow(ReadPool::first_idle_thread).unzip();
    // The task owns the permit, because it keeps running if the client disconnects.
    let task = blocking::run_on(thread, IfRefused::RunHere, move || {
        let began = Instant::now();
        let result = work();
        drop(permit);
        slot.charge(
            (began.elapsed().as_micros() as usize * MICROSECOND_COST).saturating_sub(bytes),
        );
        result
    });
    task.await.unwrap_or_else(|| Err(Error::Stopped.into()))
}

#[cfg(test)]
mod tests {
    use parking_lot::RwLock;
    use tokio::runtime::Builder;
    use tokio::task::{LocalSet, spawn_local, yield_now};

    use super::*;

    #[test]
    fn read_is_not_blocked_by_slow_reads_of_other_callers() {
        let mut runtime = Builder::new_current_thread();
        let runtime = runtime.enable_time().max_blocking_threads(READ_THREADS).build().unwrap();
        let disk = Arc::new(RwLock::new(0));
        let _stalled_disk = disk.write();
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
            assert_eq!(read.expect("the read gets a thread").unwrap(), 7);
        });
    }
}
