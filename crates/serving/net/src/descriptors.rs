//! Reads and raises the process's open-file limit, which bounds the number of connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// macOS's `OPEN_MAX`. macOS may reject a higher open-file limit, even though it reports the hard limit as unlimited.
const OPEN_MAX: u64 = 10_240;

/// Raises the limit of open files to the maximum that the system allows, as Go's runtime does.
pub fn raise_descriptors() {
    let limit = getrlimit(Resource::Nofile);
    let target = target_limit(limit.current, limit.maximum);
    if limit.current != target {
        let raised = Rlimit { current: target, maximum: limit.maximum };
        if let Err(error) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!(error = %error, "cannot raise the limit of open files");
        }
    }
}

/// How many open files the process may have.
pub fn open_files_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the open-file limit to request, given the current soft and hard limits. `None` means unlimited.
fn target_limit(current: Option<u64>, maximum: Option<u64>) -> Option<u64> {
    if cfg!(target_os = "linux") { maximum } else { finite_target_limit(current, maximum) }
}

fn finite_target_limit(current: Option<u64>, maximum: Option<u64>) -> Option<u64> {
    maximum.or_else(|| current.map(|current| current.max(OPEN_MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn macos_open_file_limit_is_finite_and_never_lowered() {
        assert_eq!(finite_target_limit(Some(256), None), Some(OPEN_MAX));
        assert_eq!(finite_target_limit(Some(100_000), None), Some(100_000));
        assert_eq!(finite_target_limit(None, None), None);
        assert_eq!(finite_target_limit(Some(256), Some(4096)), Some(4096));
    }
}
