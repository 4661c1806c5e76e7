//! Makes the random numbers of the standard library and of tokio follow from the seed.
//!
//! tokio chooses at random which branch of a `select!` it polls first, and in which order a `watch` channel wakes its
//! receivers. Only an unstable option seeds those choices. By default, their seed comes from the keys of `HashMap` and
//! from a counter of the process. So each run gets a new process, and this module supplies the keys. That works only on
//! Linux; elsewhere the checks run, but a seed may not repeat a failure.

use std::sync::OnceLock;

static SEED: OnceLock<u64> = OnceLock::new();

/// Takes effect for threads that start afterwards.
pub(super) fn fix(seed: u64) {
    SEED.set(seed).expect("one run per process");
}

/// Replaces the function of the C library. The standard library links to it weakly for this purpose.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "no stable interface seeds tokio")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    let Some(seed) = SEED.get() else {
        // SAFETY: the system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    };
    let mut rng = etched_fuzz::Rng::new(*seed);
    for at in 0..length {
        // SAFETY: the caller passes `length` writable bytes.
        unsafe { buffer.add(at).write(rng.next_u64() as u8) };
    }
    length as isize
}
