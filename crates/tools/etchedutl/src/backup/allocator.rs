//! Makes the allocator return free memory to the operating system immediately.
//!
//! By default, mimalloc retains freed memory for a second. A running backup frees many multi-megabyte buffers in that
//! time, which doubles its memory usage.

#![allow(unsafe_code, reason = "the mimalloc crate has no API for setting options")]

use std::ffi::{c_int, c_long};

// This import links the library that defines the function below.
use mimalloc as _;

/// `mi_option_purge_delay`, in milliseconds. mimalloc's option numbers are stable across versions.
const PURGE_DELAY: c_int = 15;

// SAFETY: this is the declaration in `mimalloc.h`, and the function accepts all numbers.
unsafe extern "C" {
    safe fn mi_option_set(option: c_int, value: c_long);
}

pub(super) fn disable_purge_delay() {
    mi_option_set(PURGE_DELAY, 0);
}
