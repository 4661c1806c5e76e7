//! Estimates how much of a file fits in the operating system's page cache. A cgroup limits that cache, but `GOMEMLIMIT`
//! does not. Also reads the size of the machine's memory.

use std::path::Path;

use crate::cgroup;

/// Returns how many bytes can be added to the page cache without evicting anything in use, or 0 if unknown.
pub fn page_cache_bytes() -> u64 {
    read(Path::new("/")).unwrap_or(0)
}

fn read(root: &Path) -> Option<u64> {
    let available = meminfo_bytes(root, "MemAvailable:")?;
    let in_cgroup = cgroup::memory_limit(root).map_or(u64::MAX, |limit| limit as u64 / 2);
    Some(in_cgroup.min(available / 4 * 3))
}

/// Returns a size from `/proc/meminfo`, in bytes.
pub(crate) fn meminfo_bytes(root: &Path, label: &str) -> Option<u64> {
    let memory = std::fs::read_to_string(root.join("proc/meminfo")).ok()?;
    let line = memory.lines().find_map(|line| line.strip_prefix(label))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes.saturating_mul(1024))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_cache_size_is_limited_by_available_memory_and_the_cgroup() {
        for (limit, expected) in [("max", 3072), ("2048", 1024)] {
            let root = cgroup::tests::version_2(limit);
            assert_eq!(read(root.path()), None);
            std::fs::write(
                root.path().join("proc/meminfo"),
                "MemFree: 1 kB\nMemAvailable:   4 kB\n",
            )
            .unwrap();
            assert_eq!(read(root.path()), Some(expected));
        }
    }
}
