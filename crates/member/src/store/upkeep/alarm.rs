//! Disarms the NOSPACE alarm automatically, with the same entry as `etcdctl alarm disarm`.
//!
//! A member disarms only an alarm that it raised itself, because no other member knows its quota and free disk space.
//! An empty marker file in the data directory records across restarts that the member raised the alarm. Any member may
//! disarm the alarm of a removed member.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_datadir::paths::Paths;
use etched_proto::etcdserverpb::AlarmType;
use etched_settings::{Config, Gate};
use etched_storage::Margin;
use etched_system::PinnedPaths;
use rustix::fs::OFlags;

use super::on_thread;
use crate::cluster::proposer::Proposer;
use crate::state::background::Threads;
use crate::state::clock::{self, JobTicker};
use crate::store::database::Store;

const GATE: Gate = Gate::AutoDisarm;
const NOSPACE: i32 = AlarmType::Nospace as i32;
/// The alarm is disarmed once space has been available for this long.
const DISARM_DELAY: Duration = Duration::from_secs(5);
/// The wait doubles, up to this time, whenever the alarm returns before the store has grown by [`PROGRESS_BYTES`].
const DISARM_DELAY_MAX: Duration = Duration::from_secs(600);
const PROGRESS_BYTES: u64 = 256 << 10;
/// The alarm is disarmed only if the free quota is at least the quota divided by this value.
const FREE_QUOTA_DIVISOR: u64 = 10;
/// The alarm is disarmed only if this many bytes of new records fit on the disk. On a small volume, the usable space
/// divided by [`FREE_DISK_DIVISOR`] is enough.
const DISK_BYTES: u64 = 64 << 20;
const FREE_DISK_DIVISOR: u64 = 8;

/// Decides when an alarm that this member raised may be disarmed.
#[derive(Debug)]
struct Countdown {
    wait: Duration,
    /// The time since which space has been continuously available.
    since: Option<Instant>,
    /// Bytes in use when the member disarmed its last alarm.
    disarmed_at_bytes: Option<u64>,
}

impl Countdown {
    const fn new() -> Self {
        Self { wait: DISARM_DELAY, since: None, disarmed_at_bytes: None }
    }

    /// Called when the member has raised a new alarm, with `in_use` bytes in use.
    fn raised(&mut self, in_use: u64) {
        let before = self.disarmed_at_bytes.take();
        let is_flapping = before.is_some_and(|before| in_use.abs_diff(before) < PROGRESS_BYTES);
        self.wait = if is_flapping { DISARM_DELAY_MAX.min(2 * self.wait) } else { DISARM_DELAY };
        self.since = None;
    }

    /// Returns true once space has been continuously available for `self.wait`, and then restarts the timer.
    fn poll_elapsed(&mut self, now: Instant, has_space: bool) -> bool {
        self.since = has_space.then(|| self.since.unwrap_or(now));
        self.since.take_if(|since| now >= *since + self.wait).is_some()
    }
}

pub(crate) async fn run(
    ticker: JobTicker,
    config: &Config,
    store: &Arc<Store>,
    threads: &Threads,
    proposer: Proposer<'_>,
) {
    let paths = config.paths();
    let was_own = on_thread(threads, &paths, |paths| paths.own_alarm().exists()).await;
    let mut has_marker = was_own.unwrap_or_default();
    // A crash, or the full disk itself, may have prevented the marker file from being written.
    let is_active = || proposer.cluster().alarms.contains(&(proposer.member_id().get(), NOSPACE));
    if has_marker
        || is_active()
            && on_thread(threads, store, |store| disk_has_space(store)).await == Some(false)
    {
        store.own_alarm.resume();
    }
    // The marker file is kept up to date even if the gate is disabled, because a later start may enable the gate.
    let is_enabled = config.has(GATE);
    let mut countdown = Countdown::new();
    let mut was_own = false;
    loop {
        let raised = proposer.alarm_raised();
        let is_own = store.own_alarm.is_own(is_active(), clock::now());
        if is_own != has_marker {
            // If the update fails, the next iteration retries it.
            has_marker ^= set_own_marker(threads, &store.pins, &paths, is_own).await;
        }
        if !std::mem::replace(&mut was_own, is_own) && is_own {
            countdown.raised(store.live_bytes());
        }
        if is_enabled && proposer.has_leader() {
            disarm_removed(proposer);
            if is_own {
                disarm_own(config, store, threads, proposer, &mut countdown).await;
            }
        }
        let _ = tokio::time::timeout_at(ticker.next_tick(), raised).await;
    }
}

/// Creates or removes the marker file, which records that this member raised the alarm. Returns whether that succeeded.
pub(crate) async fn set_own_marker(
    threads: &Threads,
    pins: &PinnedPaths,
    paths: &Paths,
    is_own: bool,
) -> bool {
    let pins = pins.clone();
    matches!(
        on_thread(threads, paths, move |paths| write_marker(&pins, paths, is_own)).await,
        Some(Ok(()))
    )
}

fn write_marker(pins: &PinnedPaths, paths: &Paths, is_own: bool) -> io::Result<()> {
    let changed = match is_own {
        true => pins.open(&paths.own_alarm(), OFlags::WRONLY | OFlags::CREATE).map(drop),
        false => pins.remove(&paths.own_alarm()),
    };
    match changed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => std::fs::File::open(&paths.member)?.sync_all(),
    }
}

fn disarm_removed(proposer: Proposer<'_>) {
    let cluster = proposer.cluster();
    let is_orphaned = |(id, kind): &&(u64, i32)| *kind == NOSPACE && cluster.removed.contains(id);
    let orphaned = cluster.alarms.iter().find(is_orphaned).copied();
    drop(cluster);
    if let Some((id, _)) = orphaned {
        proposer.disarm_nospace(id);
    }
}

async fn disarm_own(
    config: &Config,
    store: &Arc<Store>,
    threads: &Threads,
    proposer: Proposer<'_>,
    countdown: &mut Countdown,
) {
    let largest = config.max_request_bytes as u64;
    let margin = |quota| required_free_quota(quota, largest);
    let is_near_quota = store.is_near_quota(config.quota_bytes.map_or(0, margin));
    if !countdown.poll_elapsed(clock::now(), !is_near_quota && !store.disk.lacks_space()) {
        return;
    }
    // The measurement can be slow, and an operator may have changed the alarm in the meantime.
    if on_thread(threads, store, |store| disk_has_space(store)).await == Some(true)
        && store.own_alarm.is_own(true, clock::now())
    {
        tracing::info!("quota and disk have space again; disarming NOSPACE");
        countdown.disarmed_at_bytes = Some(store.live_bytes());
        proposer.disarm_nospace(proposer.member_id().get());
    }
}

/// Returns how much of the quota must be free to disarm the alarm. In a small store, a single request can need more
/// than the usual fraction of the quota.
pub(super) fn required_free_quota(quota: u64, request_bytes_max: u64) -> u64 {
    (quota / FREE_QUOTA_DIVISOR).max(request_bytes_max.min(quota / 2))
}

/// Returns whether the disk has enough space to disarm the alarm. May block on the disk.
fn disk_has_space(store: &Store) -> bool {
    let usable = store.sizes().total_bytes.saturating_add(store.storage.available_bytes());
    let bytes = DISK_BYTES.min(usable / FREE_DISK_DIVISOR) + store.lease_reserve();
    store.storage.has_space_for(bytes, Margin::Data).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disarm_countdown_restarts_when_space_runs_out() {
        let mut countdown = Countdown::new();
        let now = Instant::now();
        assert!(!countdown.poll_elapsed(now, true));
        assert!(!countdown.poll_elapsed(now + DISARM_DELAY, false));
        assert!(!countdown.poll_elapsed(now + 2 * DISARM_DELAY, true));
        assert!(countdown.poll_elapsed(now + 3 * DISARM_DELAY, true));
        assert!(
            !countdown.poll_elapsed(now + 3 * DISARM_DELAY, true),
            "the countdown fires only once"
        );
    }

    #[test]
    fn disarm_delay_doubles_if_the_alarm_recurs_without_progress() {
        let mut countdown = Countdown::new();
        let mut wait_after = |grown| {
            countdown.disarmed_at_bytes = Some(1000);
            countdown.raised(1000 + grown);
            countdown.wait
        };
        assert_eq!([0, 10].map(&mut wait_after), [2 * DISARM_DELAY, 4 * DISARM_DELAY]);
        assert_eq!([0; 10].map(&mut wait_after)[9], DISARM_DELAY_MAX);
        assert_eq!(wait_after(PROGRESS_BYTES), DISARM_DELAY);
    }
}
