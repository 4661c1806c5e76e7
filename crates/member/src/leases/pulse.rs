//! Prevents leases from expiring while a network thread is not reading its connections.
//!
//! A network thread can block on the database file, and the whole process can be paused. Renewals that arrive during
//! that time stay unread. Each network thread of a leader therefore reports periodically that it is running (a pulse).
//! Leases expire only up to a time at which all threads were running. If no thread ran for a while, the lessor extends
//! the leases by that time.
//!
//! Additional network threads suspend their pulse while no lease is close to expiry, so that idle wakeups do not grow
//! with the number of cores. Invariant: one thread never suspends its pulse. That thread wakes the suspended threads
//! and sets their expiry limits before its own limit reaches the expiry time of any lease.

use std::sync::Arc;
use std::time::Duration;

use etched_lease::EXPIRY_PASS_INTERVAL;
use tokio::sync::oneshot;

use super::local;
use crate::leases::table::Leases;
use crate::lifecycle::Lifecycle;
use crate::state::member::MemberState;

/// Time between two pulses of a thread.
const INTERVAL: Duration = Duration::from_millis(100);
/// No pulse is suspended while a lease is due within this time. Expiry limits are never this far in the future.
const DUE_SOON: Duration = EXPIRY_PASS_INTERVAL.saturating_add(INTERVAL.saturating_mul(5));

/// Runs the pulse of network thread `thread_index`, and never returns.
pub async fn run(member: Arc<MemberState>, thread_index: usize) {
    pulse(&member.leases, &member.lifecycle, thread_index, false, None).await;
}

/// Like [`run`], but suspends the pulse while no lease is close to expiry. Another thread must call [`run`].
pub async fn run_on_demand(member: Arc<MemberState>, thread_index: usize) {
    let mut last = None;
    loop {
        // A thread that wakes late has not read its connections yet. Its first pulse therefore reuses the expiry limit
        // that was set by the thread that woke it.
        last = pulse(&member.leases, &member.lifecycle, thread_index, true, last)
            .await
            .woken
            .await
            .ok();
    }
}

struct Parked {
    /// Resumes the pulse. The value is the time to use as the thread's last pulse.
    woken: oneshot::Receiver<Duration>,
}

async fn pulse(
    leases: &Leases,
    lifecycle: &Lifecycle,
    thread_index: usize,
    may_park: bool,
    mut last: Option<Duration>,
) -> Parked {
    loop {
        let now = lifecycle.now();
        let has_leases = {
            let mut lessor = local::lock_lessor(leases).await;
            lessor.record_running(lifecycle.now());
            let has_leases = lessor.is_primary() && lessor.lease_count() > 0;
            // The thread has read every renewal that arrived before its previous pulse, which will be two intervals old
            // at the next pulse. The third interval is slack, so that a slightly late timer does not delay expiry.
            let mut limits = leases.expiry_limits.lock();
            limits[thread_index] = has_leases.then(|| last.unwrap_or(now) + 3 * INTERVAL);
            let mut parked = leases.parked_pulses.lock();
            if has_leases && lessor.next_due().is_some_and(|due| due <= now + DUE_SOON) {
                for (other, wake) in parked.drain(..) {
                    limits[other] = wake.send(last.unwrap_or(now)).ok().and(limits[thread_index]);
                }
            } else if may_park {
                let (wake, woken) = oneshot::channel();
                parked.push((thread_index, wake));
                limits[thread_index] = None;
                return Parked { woken };
            }
            // Set a limit even without leases, because a lease may be granted and the process paused before the next
            // pulse.
            let idle_limit = now + EXPIRY_PASS_INTERVAL + 3 * INTERVAL;
            lessor.set_expiry_limit(limits.iter().flatten().min().copied().or(Some(idle_limit)));
            has_leases
        };
        last = has_leases.then_some(now);
        if has_leases {
            tokio::time::sleep(INTERVAL).await;
        } else {
            // A newly granted lease cannot expire during this sleep.
            tokio::time::sleep_until(lifecycle.job_ticker().last_tick_within(EXPIRY_PASS_INTERVAL))
                .await;
        }
    }
}
