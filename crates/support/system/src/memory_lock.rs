//! `--memory-mlock` on Linux.

use std::hint::black_box;

use rustix::io::Errno;
use rustix::mm::{MlockAllFlags, mlockall};
use rustix::process::{Resource, getrlimit};

/// Prevents the process's memory from being swapped out. Each page is locked on first use, so reserved but unused
/// pages, such as most of a stack, take no memory.
///
/// # Errors
/// Returns the reason if the system does not allow locking even the currently mapped memory.
pub fn lock_memory() -> Result<(), String> {
    let limit = getrlimit(Resource::Memlock).current;
    match lock(limit, &|flags| mlockall(flags)) {
        Ok(Locked::Everything) => tracing::info!("locked the memory of the process"),
        Ok(Locked::Present { limit_bytes }) => tracing::warn!(
            "limit-bytes" = limit_bytes,
            "locked only the current memory of the process, because locking future allocations would fail at the \
             limit; give the process CAP_IPC_LOCK or an unlimited RLIMIT_MEMLOCK"
        ),
        Err(error) => {
            let cause = match error {
                Errno::NOMEM => "cannot allocate memory".to_owned(),
                Errno::PERM => "operation not permitted".to_owned(),
                other => other.to_string(),
            };
            let reason = limit.map_or_else(
                || cause.clone(),
                |limit| {
                    format!(
                        "{cause}: no more than {limit} bytes may be locked; give the process \
                         CAP_IPC_LOCK or an unlimited RLIMIT_MEMLOCK"
                    )
                },
            );
            return Err(reason);
        }
    }
    Ok(())
}

/// The part of the memory that is locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Locked {
    /// All memory that is mapped now or in the future.
    Everything,
    /// Only the memory that is mapped now.
    Present {
        /// The process's limit on locked memory.
        limit_bytes: u64,
    },
}

/// Locks as much memory as is safe. If future mappings are locked too, a process that reaches the limit on locked
/// memory cannot allocate, and dies. `CAP_IPC_LOCK` lifts the limit, but has no effect in a user namespace, so this
/// function tests whether the limit applies.
fn lock(
    limit: Option<u64>,
    lock_all: &dyn Fn(MlockAllFlags) -> Result<(), Errno>,
) -> Result<Locked, Errno> {
    let present = MlockAllFlags::CURRENT | MlockAllFlags::ONFAULT;
    let Some(limit_bytes) = limit else {
        lock_all(present | MlockAllFlags::FUTURE)?;
        return Ok(Locked::Everything);
    };
    // Reserve address space without using memory. The mapped size then exceeds the limit, so `lock_all` succeeds only
    // if the limit does not apply.
    let mut probe: Vec<u8> = Vec::new();
    let bytes = usize::try_from(limit_bytes);
    if bytes.is_ok_and(|bytes| probe.try_reserve_exact(bytes).is_ok()) {
        black_box(&mut probe);
        if lock_all(present | MlockAllFlags::FUTURE).is_ok() {
            return Ok(Locked::Everything);
        }
    }
    drop(probe);
    lock_all(present)?;
    Ok(Locked::Present { limit_bytes })
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// Runs `lock` on a fake system that rejects the calls selected by `is_refused`. Returns the result and the flag of
    /// each call.
    fn try_lock(
        limit: Option<u64>,
        is_refused: fn(MlockAllFlags) -> bool,
    ) -> (Result<Locked, Errno>, Vec<bool>) {
        let attempts = RefCell::new(Vec::new());
        let locked = lock(limit, &|flags| {
            attempts.borrow_mut().push(flags.contains(MlockAllFlags::FUTURE));
            if is_refused(flags) { Err(Errno::NOMEM) } else { Ok(()) }
        });
        (locked, attempts.into_inner())
    }

    #[test]
    fn future_memory_is_locked_only_if_no_memlock_limit_applies() {
        let refuse_none = |_: MlockAllFlags| false;
        let refuse_future = |flags: MlockAllFlags| flags.contains(MlockAllFlags::FUTURE);
        let refuse_all = |_: MlockAllFlags| true;
        let limit_bytes = 1 << 20;
        assert_eq!(try_lock(None, refuse_none), (Ok(Locked::Everything), vec![true]));
        assert_eq!(try_lock(None, refuse_all), (Err(Errno::NOMEM), vec![true]));
        // With the capability, memory above the limit is locked too.
        assert_eq!(try_lock(Some(limit_bytes), refuse_none), (Ok(Locked::Everything), vec![true]));
        let present = Ok(Locked::Present { limit_bytes });
        assert_eq!(try_lock(Some(limit_bytes), refuse_future), (present, vec![true, false]));
        assert_eq!(try_lock(Some(limit_bytes), refuse_all), (Err(Errno::NOMEM), vec![true, false]));
        // This much address space cannot be reserved, so the capability cannot be detected.
        let present = Ok(Locked::Present { limit_bytes: u64::MAX - 1 });
        assert_eq!(try_lock(Some(u64::MAX - 1), refuse_none), (present, vec![false]));
    }
}
