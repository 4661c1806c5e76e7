//! The server's interface to the operating system: memory and CPU limits, free disk space, file handles, threads and
//! their priorities. The memory budgets are derived from these limits. The tools also find their temporary files and
//! shell quoting here.
//!
//! ```text
//! machine, cgroup, GOMEMLIMIT ──> Limits::memory ──a fixed fraction for each use, up to a maximum──> Budgets
//! CPU quota, GOMAXPROCS ──> Limits::cores
//! ```
//! The server reads the limits with [`init_limits`]. Tools and simulations do not read them, and so behave the same on
//! every machine. Each member receives its own [`Budgets`] at startup, so members in the same process never wait for
//! each other's memory.
//!
//! This crate does not enforce the budgets. The code that uses a budget defines what happens when it is exhausted.

mod cgroup;
mod file_thread;
mod go_variables;
mod memory;
#[cfg(target_os = "linux")]
mod memory_lock;
#[cfg(target_os = "linux")]
mod only_handle;
mod page_cache;
mod pinned;
pub mod pool;
mod priority;
mod scratch;
mod shell;
mod terminal;
mod unfinished;
mod volume;

use std::path::Path;
use std::sync::OnceLock;

pub use file_thread::FileThread;
pub use memory::lock_memory;
#[cfg(target_os = "linux")]
pub use only_handle::is_only_handle;
pub use page_cache::page_cache_bytes;
pub use pinned::{Displaced, PinnedPaths};
pub use priority::lower_priority;
pub use scratch::ScratchDir;
pub use shell::shell_quote;
pub use terminal::has_window;
pub use unfinished::{
    Removal, Unfinished, Uninterrupted, catch_interrupt, remove_unfinished_on_signals,
};
pub use volume::{Blocks, binary_size_text, size_text};

const MIB: usize = 1 << 20;
/// The minimum memory limit from which budgets are computed. Lower limits are raised to this value, because the budgets
/// must have room for the largest requests.
const LIMIT_MIN: usize = 64 * MIB;
/// The maximum of [`Budgets::responses`].
const RESPONSES_MIB: usize = 504;
/// The source of the limit that applies without a lower one.
const MACHINE: &str = "machine";

static PROCESS_LIMITS: OnceLock<Limits> = OnceLock::new();

/// A limit, and where it comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// Bytes or cores.
    pub value: usize,
    /// Name of the limit's source, for log messages.
    pub source: &'static str,
}

/// The resource limits of the process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// The lowest of the machine's memory, the cgroup limit and `GOMEMLIMIT`.
    pub memory: Option<Limit>,
    /// The lower of the machine's memory and the cgroup limit.
    hard_memory: Option<Limit>,
    /// The minimum of the usable cores, the cgroup quota and `GOMAXPROCS`.
    pub cores: Limit,
    /// Names and values of environment variables that were ignored as invalid.
    pub ignored: Vec<(&'static str, String)>,
}

/// Byte budgets for each use of memory. They add up to more than the limit, because no workload exhausts all of them at
/// once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budgets {
    /// The memory limit that the budgets are derived from.
    pub limit: Option<usize>,
    /// The limit that a single response must fit into. It ignores `GOMEMLIMIT`, which etcd is allowed to exceed.
    pub hard_limit: Option<usize>,
    /// Whether `hard_limit` is only the machine's memory, which nobody has chosen for this server.
    pub is_machine_limit: bool,
    /// Requests that are being received or are awaiting a response.
    pub requests: usize,
    /// Responses and events that are being built or are waiting to be sent.
    pub responses: usize,
    /// Records not yet written to the database file.
    pub unstored: usize,
    /// The database page cache. `None` keeps the configured size.
    pub cache: Option<usize>,
    /// Applied entries that are kept for slow followers.
    pub log: usize,
    /// Entries kept for a follower that is receiving a snapshot.
    pub log_for_snapshot: usize,
    /// Peer messages queued for the raft thread.
    pub peer_messages: usize,
    /// Proposals forwarded by peers that this member has deferred and not yet passed to raft.
    pub held_proposals: usize,
}

impl Default for Budgets {
    fn default() -> Self {
        Self::for_limit(None)
    }
}

impl Budgets {
    /// The part of `responses` for read responses that are sent in chunks.
    pub const fn read_responses(&self) -> usize {
        self.responses / 9 * 5
    }

    /// The part of `responses` for write responses that are sent in chunks.
    pub const fn write_responses(&self) -> usize {
        self.responses / 9 * 2
    }

    /// The part of `responses` for responses that are not split into chunks.
    pub const fn unsent(&self) -> usize {
        self.responses / 9
    }

    /// The part of `responses` for events. It keeps growing with the limit when `responses` has reached its maximum, so
    /// that a large machine gives many streams a full outbox.
    pub fn events(&self) -> usize {
        let beyond_maximum = (self.limit.unwrap_or(0) / 32).saturating_sub(RESPONSES_MIB / 9 * MIB);
        self.responses / 9 + beyond_maximum
    }

    /// Computes the budgets for a memory limit of `limit` bytes. Without a limit, each budget has its maximum size.
    pub fn for_limit(limit: Option<usize>) -> Self {
        let share_of_limit = |count: usize| limit.map(|limit| limit.max(LIMIT_MIN) / 32 * count);
        let part =
            |count, max_mib: usize| share_of_limit(count).unwrap_or(usize::MAX).min(max_mib * MIB);
        Self {
            limit,
            hard_limit: limit,
            is_machine_limit: false,
            requests: part(10, 512),
            responses: part(9, RESPONSES_MIB),
            unstored: part(2, 64),
            cache: share_of_limit(1),
            log: part(3, 64),
            log_for_snapshot: part(8, 2048),
            peer_messages: part(4, 256),
            held_proposals: part(2, 64),
        }
    }
}

impl Limits {
    /// Returns the budgets for a member in this process. `member_limit` is an optional per-member limit in bytes.
    pub fn budgets(&self, member_limit: Option<usize>) -> Budgets {
        let lowest = |limit: Option<usize>| member_limit.into_iter().chain(limit).min();
        Budgets {
            hard_limit: lowest(self.hard_memory.map(|limit| limit.value)),
            is_machine_limit: member_limit.is_none()
                && self.hard_memory.is_some_and(|limit| limit.source == MACHINE),
            ..Budgets::for_limit(lowest(self.memory.map(|limit| limit.value)))
        }
    }

    /// Reads the limits from the files under `root` and from the environment. `usable` already reflects the cgroup's
    /// CPU quota.
    fn read(root: &Path, usable: usize, variable: impl Fn(&str) -> Option<String>) -> Self {
        let mut ignored = Vec::new();
        let mut from_env = |source, parse: fn(&str) -> Option<Option<usize>>| {
            let text = variable(source).filter(|text| !text.is_empty())?;
            let Some(value) = parse(&text) else {
                ignored.push((source, text));
                return None;
            };
            value.map(|value| Limit { value, source })
        };
        let lowest = |limits: [Option<Limit>; 2]| {
            limits.into_iter().flatten().min_by_key(|limit| limit.value)
        };
        let machine = page_cache::meminfo_bytes(root, "MemTotal:")
            .and_then(|bytes| usize::try_from(bytes).ok())
            .map(|value| Limit { value, source: MACHINE });
        let cgroup = cgroup::memory_limit(root).map(|value| Limit { value, source: "cgroup" });
        let hard_memory = lowest([cgroup, machine]);
        let memory = lowest([hard_memory, from_env("GOMEMLIMIT", go_variables::memory_limit)]);
        let usable = Limit { value: usable, source: "system" };
        let cores = lowest([Some(usable), from_env("GOMAXPROCS", go_variables::cores)]);
        Self { memory, hard_memory, cores: cores.unwrap_or(usable), ignored }
    }
}

/// Reads the limits of this process on the first call. Afterwards, [`cores`] respects them.
pub fn init_limits() -> &'static Limits {
    let read = || {
        let variable = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned());
        Limits::read(Path::new("/"), usable_cores(), variable)
    };
    PROCESS_LIMITS.get_or_init(read)
}

/// Returns the maximum number of cores that this process should use.
pub fn cores() -> usize {
    PROCESS_LIMITS.get().map_or_else(usable_cores, |limits| limits.cores.value)
}

/// Returns the number of usable cores. The standard library accounts for CPU affinity and for cgroup v1 and v2 CPU
/// quotas.
fn usable_cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(cgroup: &str, variables: &[(&str, &str)]) -> Limits {
        let root = cgroup::tests::version_2(cgroup);
        let variable = |name: &str| {
            variables.iter().find(|(key, _)| *key == name).map(|(_, text)| (*text).to_owned())
        };
        Limits::read(root.path(), 8, variable)
    }

    #[test]
    fn go_variables_can_lower_but_not_raise_the_system_limits() {
        let memory = |cgroup, go_value| limits(cgroup, &[("GOMEMLIMIT", go_value)]).memory;
        assert_eq!(memory("max", ""), None);
        assert_eq!(memory("2048", "1KiB"), Some(Limit { value: 1024, source: "GOMEMLIMIT" }));
        assert_eq!(memory("2048", "1MiB"), Some(Limit { value: 2048, source: "cgroup" }));
        let cores = |go_value| limits("max", &[("GOMAXPROCS", go_value)]).cores.value;
        assert_eq!([cores(""), cores("3"), cores("64")], [8, 3, 8]);
    }

    #[test]
    fn gomemlimit_sizes_the_budgets_but_is_not_a_hard_limit() {
        for (cgroup, member_limit, limit, hard_limit) in [
            ("max", None, 1024, None),
            ("4096", None, 1024, Some(4096)),
            ("4096", Some(2048), 1024, Some(2048)),
            ("512", Some(2048), 512, Some(512)),
            ("max", Some(512), 512, Some(512)),
        ] {
            let budgets = limits(cgroup, &[("GOMEMLIMIT", "1KiB")]).budgets(member_limit);
            assert_eq!((budgets.limit, budgets.hard_limit), (Some(limit), hard_limit));
        }
    }

    #[test]
    fn memory_of_the_machine_is_the_limit_unless_the_cgroup_has_a_lower_one() {
        for (cgroup, value, source) in
            [("max", 4096, "machine"), ("8192", 4096, "machine"), ("2048", 2048, "cgroup")]
        {
            let root = cgroup::tests::version_2(cgroup);
            std::fs::write(root.path().join("proc/meminfo"), "MemTotal:   4 kB\n").unwrap();
            let limits = Limits::read(root.path(), 8, |_| None);
            assert_eq!(limits.memory, Some(Limit { value, source }));
            assert_eq!(limits.budgets(None).hard_limit, Some(value));
            assert_eq!(limits.budgets(None).is_machine_limit, source == "machine");
            assert!(!limits.budgets(Some(1024)).is_machine_limit);
        }
    }

    #[test]
    fn invalid_go_variables_are_reported_and_ignored() {
        let read = limits("max", &[("GOMEMLIMIT", "1GB"), ("GOMAXPROCS", "0")]);
        assert_eq!((read.memory, read.cores.value), (None, 8));
        assert_eq!(read.ignored, [("GOMEMLIMIT", "1GB".into()), ("GOMAXPROCS", "0".into())]);
    }

    #[test]
    fn budgets_scale_with_the_limit_up_to_a_maximum() {
        let requests = |limit| Budgets::for_limit(limit).requests / MIB;
        assert_eq!(requests(Some(256 * MIB)), 80);
        assert_eq!(requests(Some(1)), 20);
        assert_eq!([requests(Some(usize::MAX)), requests(None)], [512, 512]);
        let events = |limit| Budgets::for_limit(Some(limit * MIB)).events() / MIB;
        assert_eq!([256, 2048, 32768].map(events), [8, 64, 1024]);
    }
}
