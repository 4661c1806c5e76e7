//! An allocator that counts memory for each thread.
//!
//! Every program that links this crate uses this allocator, but only tests link the crate. The counters are
//! thread-local and need no lock, so tests that run in parallel do not count each other's memory.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

/// What a thread has allocated so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Allocated {
    /// The number of allocations, including reallocations.
    pub calls: u64,
    /// The total of the requested bytes.
    pub bytes: u64,
}

thread_local! {
    static ALLOCATED: Cell<Allocated> = const { Cell::new(Allocated { calls: 0, bytes: 0 }) };
    /// Bytes currently allocated. Negative on a thread that frees memory allocated by other threads.
    static LIVE: Cell<i64> = const { Cell::new(0) };
    static PEAK: Cell<i64> = const { Cell::new(0) };
}

/// What this thread has allocated so far.
pub fn allocated() -> Allocated {
    ALLOCATED.get()
}

/// Runs `work`, and returns its result and its peak memory use on this thread, in bytes.
pub fn measure_peak<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let before = LIVE.get();
    PEAK.set(before);
    let result = work();
    (result, (PEAK.get() - before).max(0).unsigned_abs())
}

fn count(bytes: usize) {
    let before = ALLOCATED.get();
    ALLOCATED.set(Allocated { calls: before.calls + 1, bytes: before.bytes + bytes as u64 });
}

fn add_live(bytes: usize) {
    let live = LIVE.get() + bytes as i64;
    LIVE.set(live);
    PEAK.set(PEAK.get().max(live));
}

fn sub_live(bytes: usize) {
    LIVE.set(LIVE.get() - bytes as i64);
}

/// The system allocator with counters. The thread locals are const and have no destructors, so counting does not
/// allocate.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

#[allow(
    unsafe_code,
    reason = "an allocator cannot be had without; each call goes to the system's as it came"
)]
// SAFETY: Every call is forwarded unchanged to the system allocator, which has the same contract.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        add_live(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        add_live(layout.size());
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, ptr: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        count(new_size);
        add_live(new_size);
        sub_live(layout.size());
        unsafe { System.realloc(ptr, layout, new_size) }
    }

    unsafe fn dealloc(&self, ptr: *mut u8, layout: Layout) {
        sub_live(layout.size());
        unsafe { System.dealloc(ptr, layout) }
    }
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    #[test]
    fn peak_memory_excludes_earlier_and_freed_allocations() {
        let before = black_box(vec![0_u8; 1000]);
        let (kept, peak) = measure_peak(|| {
            drop(black_box(vec![1_u8; 5000]));
            black_box(vec![2_u8; 3000])
        });
        assert_eq!((peak, before.len(), kept.len()), (5000, 1000, 3000));
        let counted = allocated();
        drop(black_box(vec![0_u8; 7]));
        assert_eq!(allocated(), Allocated { calls: counted.calls + 1, bytes: counted.bytes + 7 });
    }
}
