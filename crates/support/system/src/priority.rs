//! Lowers the priority of background threads, unless the attempt could kill the process.
//!
//! A systemd unit with `SystemCallFilter=~@resources` kills a process that calls `setpriority`. A process can detect
//! that it runs under a seccomp filter, but not which calls the filter forbids. The default filters of containers allow
//! the call.

use std::sync::LazyLock;

/// Nice value of background threads. Such a thread gets a tenth of the CPU time of a normal one.
const NICE: i32 = 10;

static IS_SAFE: LazyLock<bool> = LazyLock::new(|| {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    is_safe(&status, |name| std::env::var(name).ok())
});

/// Permanently lowers the priority of the current thread. A thread that writes files must not call this: while waiting
/// for the CPU, it could block the file system and delay WAL fsyncs.
pub fn lower_priority() {
    // Only Linux has per-thread nice values. Elsewhere the call would slow down the whole process. If a sandbox denies
    // the call, background work merely interferes more with requests.
    if cfg!(target_os = "linux") && *IS_SAFE {
        let _ = rustix::process::nice(NICE);
    }
}

fn is_safe(status: &str, variable: impl Fn(&str) -> Option<String>) -> bool {
    match variable("ETCHED_LOWER_PRIORITY").as_deref() {
        Some("true" | "1") => true,
        Some("false" | "0") => false,
        // systemd sets this variable for each service.
        _ => {
            variable("INVOCATION_ID").is_none() || status.lines().any(|line| line == "Seccomp:\t0")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_service_with_an_unknown_seccomp_filter_keeps_its_priority() {
        for (mode, environment, expected) in [
            (2, "INVOCATION_ID=a", false),
            (0, "INVOCATION_ID=a", true),
            (2, "INVOCATION_ID=a ETCHED_LOWER_PRIORITY=true", true),
            (2, "", true),
            (2, "ETCHED_LOWER_PRIORITY=false", false),
        ] {
            let variable = |name: &str| {
                let mut pairs = environment.split(' ').filter_map(|pair| pair.split_once('='));
                pairs.find(|pair| pair.0 == name).map(|pair| pair.1.to_owned())
            };
            let status = format!("NoNewPrivs:\t1\nSeccomp:\t{mode}\n");
            assert_eq!(is_safe(&status, variable), expected, "{mode} {environment}");
        }
    }
}
