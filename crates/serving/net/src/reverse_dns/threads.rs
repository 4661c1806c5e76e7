//! The threads that run blocking DNS lookups.
//!
//! A lookup blocks until the name servers respond, even after its connection has closed. Each lookup therefore runs on
//! a dedicated thread, and the number of threads is limited. Each address may run only one lookup at a time, so a
//! client with slow name servers cannot occupy all threads.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use etched_system::pool::{Pool, Task};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent lookups. Further lookups wait, and their connections are closed at the timeout.
const LOOKUPS_MAX: usize = 8;

/// Runs either the forward or the reverse lookups of one listener type (client or peer).
pub(super) struct LookupPool {
    threads: Arc<Pool>,
    /// One permit for each thread, so that the pool's queue does not grow.
    permits: Arc<Semaphore>,
    addresses: Addresses,
}

/// The addresses with a running or queued lookup. Each has a semaphore with a single permit.
type Addresses = Arc<Mutex<HashMap<IpAddr, Arc<Semaphore>>>>;

impl Default for LookupPool {
    fn default() -> Self {
        Self {
            threads: Pool::new("names", LOOKUPS_MAX),
            permits: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            addresses: Addresses::default(),
        }
    }
}

impl Drop for LookupPool {
    fn drop(&mut self) {
        self.threads.stop(Duration::ZERO);
    }
}

impl LookupPool {
    /// Runs `work` on a dedicated thread. Once started, it runs to completion even if the caller is cancelled.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        remote: IpAddr,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        let failed = |reason: &dyn std::fmt::Display| {
            format!("cannot look up the names of the client: {reason}")
        };
        let entry = AddressEntry::new(&self.addresses, remote);
        let per_address =
            Arc::clone(&entry.per_address).acquire_owned().await.map_err(|error| failed(&error))?;
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let guard = LookupGuard {
            _permit: permit.map_err(|error| failed(&error))?,
            _per_address: per_address,
            _entry: entry,
        };
        let task = Task::new(move || {
            let _guard = guard;
            work()
        });
        self.threads.submit(&task).map_err(|error| failed(&error))?;
        task.result().await.ok_or_else(|| failed(&"the lookup has panicked"))
    }
}

/// The resources that a lookup holds until it ends. The fields are dropped in declaration order.
struct LookupGuard {
    _permit: OwnedSemaphorePermit,
    _per_address: OwnedSemaphorePermit,
    _entry: AddressEntry,
}

/// Keeps an address's semaphore in the map while a lookup for that address is running or queued.
struct AddressEntry {
    remote: IpAddr,
    per_address: Arc<Semaphore>,
    addresses: Addresses,
}

impl AddressEntry {
    fn new(addresses: &Addresses, remote: IpAddr) -> Self {
        let mut entries = addresses.lock();
        let per_address = entries.entry(remote).or_insert_with(|| Arc::new(Semaphore::new(1)));
        Self { remote, per_address: Arc::clone(per_address), addresses: Arc::clone(addresses) }
    }
}

impl Drop for AddressEntry {
    fn drop(&mut self) {
        let mut entries = self.addresses.lock();
        // Only this entry and the map refer to the semaphore, so no other lookup is queued for this address.
        if Arc::strong_count(&self.per_address) == 2 {
            entries.remove(&self.remote);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    use tokio::task::JoinSet;

    use super::*;

    fn address(number: usize) -> IpAddr {
        Ipv4Addr::new(10, 0, 0, number as u8).into()
    }

    /// Lets other tasks run.
    async fn yield_to_tasks() {
        for _ in 0..4 {
            tokio::task::yield_now().await;
        }
    }

    /// Lookups that block until the test drops their channels.
    struct BlockedLookups {
        lookups: Arc<LookupPool>,
        started: Arc<AtomicUsize>,
        gates: Vec<mpsc::Sender<()>>,
        tasks: JoinSet<Result<(), String>>,
    }

    impl BlockedLookups {
        fn from(addresses: impl Iterator<Item = IpAddr>) -> Self {
            let mut blocked = Self {
                lookups: Arc::default(),
                started: Arc::default(),
                gates: Vec::new(),
                tasks: JoinSet::new(),
            };
            for address in addresses {
                let (gate, opened) = mpsc::channel::<()>();
                let lookups = Arc::clone(&blocked.lookups);
                let started = Arc::clone(&blocked.started);
                blocked.gates.push(gate);
                blocked.tasks.spawn(async move {
                    let block = move || {
                        started.fetch_add(1, Ordering::SeqCst);
                        let _ = opened.recv();
                    };
                    lookups.run(address, block).await
                });
            }
            blocked
        }

        async fn end(mut self) -> usize {
            self.gates.clear();
            while let Some(result) = self.tasks.join_next().await {
                assert_eq!(result.expect("the task does not panic"), Ok(()));
            }
            assert_eq!(self.lookups.permits.available_permits(), LOOKUPS_MAX);
            self.started.load(Ordering::SeqCst)
        }
    }

    #[test]
    fn hanging_lookups_are_bounded_and_do_not_block_the_blocking_pool() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        runtime.expect("the runtime builds").block_on(async {
            let blocked = BlockedLookups::from((0..=LOOKUPS_MAX).map(address));
            yield_to_tasks().await;
            assert_eq!(blocked.lookups.permits.available_permits(), 0);
            assert_eq!(tokio::task::spawn_blocking(|| 7).await.expect("the lookup ran"), 7);
            assert_eq!(blocked.end().await, LOOKUPS_MAX + 1);
        });
    }

    #[tokio::test(flavor = "current_thread")]
    async fn each_address_runs_one_lookup_at_a_time_without_blocking_others() {
        let blocked = BlockedLookups::from((0..20).map(|_| address(1)));
        yield_to_tasks().await;
        assert_eq!(blocked.lookups.permits.available_permits(), LOOKUPS_MAX - 1);
        let other = blocked.lookups.run(address(2), || 7).await;
        assert_eq!(other, Ok(7));
        let lookups = Arc::clone(&blocked.lookups);
        assert_eq!(blocked.end().await, 20);
        assert!(lookups.addresses.lock().is_empty(), "no address is remembered");
    }
}
