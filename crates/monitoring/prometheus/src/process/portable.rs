//! Reads process metrics on systems without `/proc`, such as macOS. Network byte counts are not available there.

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::Process;

pub(super) fn observe() -> Process {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let limit = |resource| getrlimit(resource).current.unwrap_or(u64::MAX) as f64;
    let values = Process {
        cpu_seconds: cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
        open_fds: super::count_entries("/dev/fd"),
        max_fds: limit(Resource::Nofile),
        virtual_memory_max: limit(Resource::As),
        ..Process::default()
    };
    #[cfg(target_os = "macos")]
    if let Some(libc::proc_taskallinfo { pbsd, ptinfo }) = task() {
        return Process {
            resident: ptinfo.pti_resident_size as f64,
            virtual_memory: ptinfo.pti_virtual_size as f64,
            start_time: pbsd.pbi_start_tvsec as f64 + pbsd.pbi_start_tvusec as f64 / 1e6,
            ..values
        };
    }
    values
}

#[cfg(target_os = "macos")]
#[allow(unsafe_code, reason = "no library that is used here has a safe call for it")]
fn task() -> Option<libc::proc_taskallinfo> {
    let mut task = std::mem::MaybeUninit::<libc::proc_taskallinfo>::zeroed();
    let bytes = i32::try_from(size_of_val(&task)).ok()?;
    let process = i32::try_from(std::process::id()).ok()?;
    // SAFETY: The call writes at most `bytes` bytes, the size of `task`. The struct contains only integers, so any bit
    // pattern is valid.
    unsafe {
        let buffer = task.as_mut_ptr().cast();
        let written = libc::proc_pidinfo(process, libc::PROC_PIDTASKALLINFO, 0, buffer, bytes);
        (written == bytes).then(|| task.assume_init())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portable_values_match_those_from_proc() {
        let before = Process::observe();
        let values = observe();
        let after = Process::observe();
        let [cpu_before, cpu, cpu_after] =
            [&before, &values, &after].map(|process| process.cpu_seconds);
        assert_eq!(values.max_fds, before.max_fds);
        assert_eq!(values.virtual_memory_max, before.virtual_memory_max);
        assert!(values.open_fds >= 1.0 && values.open_fds <= values.max_fds);
        // `/proc` counts in hundredths of a second.
        assert!(cpu > 0.0 && (cpu_before - 1.0..cpu_after + 1.0).contains(&cpu), "{cpu}");
    }
}
