//! Automatic maintenance. A member performs these jobs itself, whereas etcd leaves them to an operator.
//!
//! | module | job |
//! | --- | --- |
//! | `alarm` | disarms NOSPACE when there is space again, or when its member is removed |
//! | `shrink` | defragments a file that is mostly unused |
//! | `history_growth` | warns if the store is never compacted; with a gate, compacts the store near its quota |
//! | `near_quota` | decides when and how far `history_growth` compacts |
//! | `index` | saves the key index of a large store, for a fast start |
//! | `preload` | reads the file into a cold page cache |
//! | `check` | reads the whole file to find damage |
//! | `directories` | refuses writes while files are gone or replaced; stops the member if a directory stays so |
//!
//! Each job makes its decisions from the times and sizes passed to it. Jobs change the replicated state only through
//! ordinary etcd log entries.

pub(crate) mod alarm;
pub(crate) mod check;
pub(crate) mod directories;
pub(crate) mod history_growth;
pub(crate) mod index;
mod near_quota;
pub(crate) mod preload;
pub(crate) mod shrink;

use crate::state::background::Threads;

/// Runs `work`, which may block on the disk, on another thread with a clone of `handle`. Returns `None` if the thread
/// cannot be started.
async fn on_thread<H: Clone + Send + 'static, T: Send + 'static>(
    threads: &Threads,
    handle: &H,
    work: impl FnOnce(&H) -> T + Send + 'static,
) -> Option<T> {
    let handle = handle.clone();
    threads.run("upkeep", move || work(&handle)).ok()?.await.ok()
}
