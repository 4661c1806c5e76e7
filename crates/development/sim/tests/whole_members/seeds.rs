//! Selects the seeds of a simulation, and runs them on all processors.
//!
//! | variable | seeds |
//! | --- | --- |
//! | none | the test's fixed seeds |
//! | `ETCHED_SEED` | only this seed |
//! | `ETCHED_SIM_SECONDS` | new seeds, for this long |
//! | `ETCHED_SIM_SEEDS` | the seeds from 1 to this number |

use std::sync::mpsc;
use std::thread;
use std::time::{Instant, SystemTime};

use parking_lot::Mutex;

use crate::number;

/// Returns whether no variable selects the seeds.
pub(crate) fn are_fixed() -> bool {
    ["ETCHED_SEED", "ETCHED_SIM_SECONDS", "ETCHED_SIM_SEEDS"].map(number) == [None; 3]
}

/// Returns the seeds to run. The fixed seeds are those from 1 to `count`.
pub(crate) fn selected(count: u64) -> impl Iterator<Item = u64> + Send {
    let began = Instant::now();
    let seconds = number("ETCHED_SIM_SECONDS");
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let seeds = match (number("ETCHED_SEED"), seconds) {
        (Some(seed), _) => seed..=seed,
        (None, Some(_)) => now.as_nanos() as u64..=u64::MAX,
        (None, None) => 1..=number("ETCHED_SIM_SEEDS").unwrap_or(count),
    };
    seeds.take_while(move |_| seconds.is_none_or(|max| began.elapsed().as_secs() < max))
}

/// Calls `run` for each seed, with one thread for each processor, and passes the results to `collect`.
///
/// # Panics
/// Panics if `run` does. The remaining seeds are then skipped.
pub(crate) fn run_in_parallel<T: Send>(
    seeds: impl Iterator<Item = u64> + Send,
    run: impl Fn(u64) -> T + Sync,
    collect: impl FnMut(T),
) {
    let remaining = Mutex::new(Some(seeds));
    let next = || remaining.lock().as_mut()?.next();
    let work = |results: mpsc::Sender<T>| {
        while let Some(seed) = next() {
            // A new thread also keeps the thread-local state of one run from affecting the next.
            match thread::scope(|scope| scope.spawn(|| run(seed)).join()) {
                Ok(result) => results.send(result).expect("the receiver outlives the workers"),
                Err(_) => {
                    remaining.lock().take();
                    panic!("ETCHED_SEED={seed} fails");
                }
            }
        }
    };
    let (sender, results) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            let sender = sender.clone();
            scope.spawn(|| work(sender));
        }
        drop(sender);
        results.iter().for_each(collect);
    });
}
