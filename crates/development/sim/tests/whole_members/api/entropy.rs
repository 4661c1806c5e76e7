//! Derives the random numbers of the standard library and of tokio from the seed.
//!
//! tokio randomises which branch of a `select!` it polls first, and the order in which a `watch` channel wakes its
//! receivers. Only an unstable option can seed those choices. By default, their seed comes from `HashMap`'s random keys
//! and from a process-wide counter. Each run therefore gets a new process, and this module supplies the keys. That
//! works only on Linux. On other systems the checks still run, but a seed may not reproduce a failure.

use std::sync::OnceLock;

static SEED: OnceLock<u64> = OnceLock::new();

/// Sets the seed, which takes effect for threads that start afterwards.
pub(super) fn fix(seed: u64) {
    SEED.set(seed).expect("each process has only one run");
}

/// Overrides the C library's `getrandom`. The standard library links to it weakly in order to allow this.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "no stable interface seeds tokio")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    let Some(seed) = SEED.get() else {
        // SAFETY: the system call has the same contract as this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    };
    let mut rng = etched_fuzz::Rng::new(*seed);
    for offset in 0..length {
        // SAFETY: the caller passes `length` writable bytes.
        unsafe { buffer.add(offset).write(rng.next_u64() as u8) };
    }
    length as isize
}
