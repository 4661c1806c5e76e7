//! Loads records into the page cache with concurrent reads. redb itself reads one page at a time.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// Maximum number of helper threads per call and per process. If none is available, the caller does the reads itself.
const HELPERS_MAX: usize = 15;
const ALL_HELPERS_MAX: usize = 64;

static HELPERS: AtomicUsize = AtomicUsize::new(0);

/// Calls `read` for each item. `read` returns true if it had to wait for the disk, and helper threads start only after
/// that happens.
pub(crate) fn read_all<T: Sync>(items: &[T], read: impl Fn(&T) -> bool + Sync) {
    let Some(missed) = items.iter().position(&read) else { return };
    let next = AtomicUsize::new(missed + 1);
    let read_rest = || {
        while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
            read(item);
        }
    };
    let helpers = HELPERS_MAX.min(items.len().saturating_sub(missed + 2));
    let running = HELPERS.fetch_add(helpers, Ordering::Relaxed);
    thread::scope(|scope| {
        for _ in 0..helpers.min(ALL_HELPERS_MAX.saturating_sub(running)) {
            drop(thread::Builder::new().name("prefetch".to_owned()).spawn_scoped(scope, read_rest));
        }
        read_rest();
    });
    HELPERS.fetch_sub(helpers, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_records_are_read_on_calling_thread() {
        let caller = thread::current().id();
        let count = AtomicUsize::new(0);
        read_all(&[0; 1000], |_| {
            count.fetch_add(usize::from(thread::current().id() == caller), Ordering::Relaxed);
            false
        });
        assert_eq!(count.into_inner(), 1000);
    }
}
