//! Sizes a member's budgets to its resource limits, logs them, and warns if the key index needs too much memory.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_member::state::blocking::{self, IfRefused};
use etched_member::state::member::MemberState;
use etched_settings::Config;
use etched_system::{Budgets, Limit};
use tokio::sync::watch;

/// The key index's overhead per key, in addition to the key itself.
const KEY_BYTES: usize = 56;
/// The size of each older version of a key in the key index.
const VERSION_BYTES: usize = 32;
/// Interval between checks of the key count.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the lower of the member's limit (`configured`) and the process's limit.
fn effective_limit(configured: Option<usize>) -> Option<Limit> {
    let configured = configured.map(|value| Limit { value, source: "config" });
    configured
        .into_iter()
        .chain(etched_system::init_limits().memory)
        .min_by_key(|limit| limit.value)
}

/// Chooses a member's memory budgets, and lowers any setting in `config` that exceeds them.
pub(crate) fn apply_budgets(mut config: Config) -> (Config, Budgets) {
    let configured = config.memory_limit;
    let budgets = etched_system::init_limits().budgets(configured);
    for (name, value) in &etched_system::init_limits().ignored {
        tracing::warn!(name, value, "ignored an environment variable whose value is not valid");
    }
    config.cache_bytes = config.cache_bytes.min(budgets.cache.unwrap_or(usize::MAX));
    (config, budgets)
}

/// Logs the limits and the budgets derived from them.
pub(crate) fn report(config: &Config, budgets: Budgets, network_threads: usize) {
    let limits = etched_system::init_limits();
    tracing::info!(
        "memory-limit-bytes" = budgets.limit,
        "memory-limit-source" =
            effective_limit(config.memory_limit).map_or("none", |limit| limit.source),
        cores = limits.cores.value,
        "cores-source" = limits.cores.source,
        "network-threads" = network_threads,
        "requests-bytes" = budgets.requests,
        "answers-bytes" = budgets.responses,
        "unstored-bytes" = budgets.unstored,
        "cache-bytes" = config.cache_bytes,
        "log-bytes" = budgets.log,
        "peer-messages-bytes" = budgets.peer_messages,
        "chose budgets of memory and threads"
    );
}

/// Limits the unsent bytes in a socket's send buffer. Socket buffers count towards a cgroup's memory limit, and a
/// client that stops reading leaves megabytes in the send buffer. Bytes in flight are not limited, because a small send
/// buffer would slow down clients with a high latency.
#[cfg(target_os = "linux")]
pub(crate) fn limit_socket(stream: &tokio::net::TcpStream, limit: Option<usize>) {
    /// The number of sockets that would use up the memory limit if all their buffers were full.
    const SOCKETS: usize = 4096;
    if let Some(limit) = limit {
        let bytes = (limit / SOCKETS).clamp(32 << 10, 4 << 20) as u32;
        // The error is ignored, because the socket also works without the option.
        let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(bytes);
    }
}

/// Limits a socket's receive buffer. HTTP/1 has no flow control of its own, so a request that waits for memory fills
/// this buffer, which the kernel would grow to megabytes. With HTTP/2, the stream windows already limit the buffered
/// data.
pub(crate) fn limit_receive_buffer(socket: BorrowedFd<'_>, limit: usize) {
    /// The number of sockets that would use up the memory limit if all their buffers were full. Linux doubles the
    /// requested buffer size.
    const SOCKETS: usize = 1024;
    /// From this size on, the kernel is left to size the buffer. A fixed size slows down clients with a high latency,
    /// and a buffer this large would hold a whole request anyway.
    const BYTES_MAX: usize = 1 << 20;
    let bytes = (limit / SOCKETS / 2).max(64 << 10);
    if bytes < BYTES_MAX {
        // The error is ignored, because the socket also works without the option.
        let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(bytes);
    }
}

/// Warns when the key index needs half of the memory limit, and again each time the index has grown by a quarter.
pub(crate) async fn monitor_key_memory(
    member: Arc<MemberState>,
    mut stopped: watch::Receiver<bool>,
) {
    let Some(limit) = member.raft.budgets.limit else { return };
    let mut warns_at = limit / 2;
    let mut measured_keys = 0;
    let mut key_bytes = 0;
    loop {
        let keys = member.reader.key_count();
        if keys > measured_keys + measured_keys / 4 {
            let reader = member.reader.clone();
            let mean_length = blocking::run(IfRefused::Skip, move || {
                let mut count = 0;
                let mut bytes = 0;
                reader
                    .visit_keys(&[0], &[0], |key| (count, bytes) = (count + 1, bytes + key.len()));
                bytes / usize::max(count, 1)
            });
            if let Some(mean_length) = mean_length.await {
                measured_keys = keys;
                key_bytes = mean_length;
            }
        }
        let revisions = member.reader.current_revision() - member.reader.compact_revision();
        let versions = usize::try_from(revisions).unwrap_or_default().saturating_sub(keys);
        let needed = keys * (key_bytes + KEY_BYTES) + versions.saturating_mul(VERSION_BYTES);
        member.metrics.is_memory_low.store(needed >= limit / 2, Ordering::Relaxed);
        if needed >= warns_at {
            warn_key_memory(keys, needed, limit);
            warns_at = needed.saturating_add(needed / 4);
        }
        if tokio::time::timeout(CHECK_INTERVAL, stopped.wait_for(|stop| *stop)).await.is_ok() {
            return;
        }
    }
}

fn warn_key_memory(keys: usize, needed: usize, limit: usize) {
    let comparison = if needed >= limit { "more than" } else { "more than half of" };
    tracing::warn!(
        keys,
        "estimated-bytes" = needed,
        "memory-limit-bytes" = limit,
        "the keys alone need {comparison} the memory limit; raise the limit, or delete keys and compact"
    );
}
