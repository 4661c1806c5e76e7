//! Runs long reads on the read pool, so that they do not block the network thread. Callers get its threads in turn.

use std::time::Instant;

use etched_apply::error::Error;
use tokio::task::JoinHandle;
use tonic::Status;

use crate::turns::{CallerId, Claim, Rule, Turns, Used, Verdict};

/// Threads of the read pool of each network thread.
pub const READ_THREADS: usize = 4;
/// A microsecond of a thread costs as much as so many bytes.
const MICROSECOND_COST: usize = 256;

thread_local! {
    static READS: Turns<Threads> = Turns::new(Threads::default());
}

/// A caller gets a further thread only while fewer than so many are busy. So some stay for other callers, and long
/// reads do not take the cores from short requests.
struct Threads(usize);

impl Default for Threads {
    fn default() -> Self {
        Self(etched_budgets::cores().clamp(2, READ_THREADS - 1))
    }
}

impl Rule for Threads {
    fn judge(&mut self, _: Claim, used: Used) -> Verdict {
        if used.by_all >= READ_THREADS {
            Verdict::Stop
        } else if used.by_caller > 0 && used.by_all >= self.0 {
            Verdict::Skip
        } else {
            Verdict::Admit
        }
    }
}

/// Runs a long read on the read pool.
pub(super) async fn on_read_pool<T: Send + 'static>(
    caller: CallerId,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    read_bytes(caller, 0, work).await
}

/// As [`on_read_pool`], if it is known that `work` reads about so many bytes.
pub(super) async fn read_bytes<T: Send + 'static>(
    caller: CallerId,
    bytes: usize,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let claim = Claim { size: 1, ..Claim::of(bytes.clamp(1, u32::MAX as usize)) };
    let turn = READS.with(|reads| reads.take(caller, claim)).await;
    // The turn goes with the work, because that continues even if the client leaves.
    let mut task = AbortOnDrop(tokio::task::spawn_blocking(move || {
        let began = Instant::now();
        let result = work();
        turn.charge(
            (began.elapsed().as_micros() as usize * MICROSECOND_COST).saturating_sub(bytes),
        );
        result
    }));
    (&mut task.0).await.unwrap_or_else(|_| Err(Error::Stopped.into()))
}

/// Aborts the task when this is dropped. If the work has not begun, it never does, so that it does not delay other
/// reads.
struct AbortOnDrop<T>(JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::RwLock;
    use tokio::task::{LocalSet, spawn_local, yield_now};

    use super::*;

    #[test]
    fn a_read_does_not_wait_for_the_long_reads_of_other_callers() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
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
            let read = tokio::time::timeout(std::time::Duration::from_secs(60), quiet).await;
            assert_eq!(read.expect("it has a thread").unwrap(), 7);
        });
    }
}
