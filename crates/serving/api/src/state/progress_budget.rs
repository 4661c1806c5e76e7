//! Schedules and rate-limits a member's unrequested progress notifications.
//!
//! A notification is sent at once if the member is quiet, and otherwise at the next *tick*. Ticks are 10 ms apart and
//! common to all streams, so the notifications for one connection share a socket write. Each of the two ways has a
//! token bucket whose tokens are measured in time.
//!
//! - Immediate notifications are limited to 250 per second. New revisions consume their tokens too, so none is sent above
//!   667 writes per second. At that rate, they would be stale immediately.
//! - Notifications at ticks are limited to 5,000 per second, at any write rate. Beyond that, streams wait in turn.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const TICK: Duration = Duration::from_millis(10);
const IMMEDIATE_COST: Duration = Duration::from_millis(4);
const TICK_COST: Duration = Duration::from_micros(200);
const REVISION_COST: Duration = Duration::from_micros(1500);
/// The capacity of each bucket. Unused tokens do not accumulate beyond this amount.
const CREDIT_MAX: Duration = Duration::from_secs(1);
/// The maximum debt. Once it is reached, further revisions cost nothing, so that immediate notifications resume soon
/// after a burst of writes.
const DEBT_MAX: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(crate) struct ProgressBudget(Mutex<Option<Balance>>);

#[derive(Debug, Clone, Copy)]
struct Balance {
    first_tick: Instant,
    at: Instant,
    revision: i64,
    /// The consumed part of each bucket. Above [`CREDIT_MAX`], notifications must wait.
    immediate_used: Duration,
    tick_used: Duration,
}

impl ProgressBudget {
    /// Reserves `count` notifications while the store is at `revision`, and returns when they may be sent. If that
    /// would be after `deadline`, nothing is reserved. Callers are served in the order of their calls.
    pub(crate) fn reserve(
        &self,
        now: Instant,
        revision: i64,
        count: usize,
        deadline: Instant,
    ) -> Option<Instant> {
        let count = u32::try_from(count).ok()?;
        let mut guard = self.0.lock();
        let balance = guard.get_or_insert_with(|| Balance::new(now, revision));
        balance.advance(now, revision);
        let immediate_used = balance.immediate_used + IMMEDIATE_COST * count;
        if immediate_used <= CREDIT_MAX {
            balance.immediate_used = immediate_used;
            return Some(now);
        }
        let tick_used = balance.tick_used + TICK_COST * count;
        let send_at = balance.tick_after(now + tick_used.saturating_sub(CREDIT_MAX));
        if send_at > deadline {
            return None;
        }
        balance.tick_used = tick_used;
        Some(send_at)
    }
}

impl Balance {
    fn new(now: Instant, revision: i64) -> Self {
        Self {
            first_tick: now,
            at: now,
            revision,
            immediate_used: Duration::ZERO,
            tick_used: Duration::ZERO,
        }
    }

    /// Refills the buckets for the elapsed time, and charges for new revisions. Another thread may already have
    /// reported a later time or revision.
    fn advance(&mut self, now: Instant, revision: i64) {
        let revisions = u32::try_from((revision - self.revision).max(0)).unwrap_or(u32::MAX);
        let elapsed = now.saturating_duration_since(self.at);
        let used = (self.immediate_used + REVISION_COST * revisions).saturating_sub(elapsed);
        self.immediate_used = used.min(CREDIT_MAX + DEBT_MAX);
        self.tick_used = self.tick_used.saturating_sub(elapsed);
        self.at = self.at.max(now);
        self.revision = self.revision.max(revision);
    }

    fn tick_after(&self, time: Instant) -> Instant {
        let since_tick =
            time.saturating_duration_since(self.first_tick).as_nanos() % TICK.as_nanos();
        time + TICK - Duration::from_nanos_u128(since_tick)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_millis(120);

    /// Simulates `demand` reservations and `writes` writes per second. Returns the delays of the reservations that
    /// succeed in ten seconds, after a ten-second warm-up that uses up the initial tokens.
    fn delays(writes: u64, demand: u32) -> Vec<Duration> {
        let budget = ProgressBudget::default();
        let start = Instant::now();
        let steps = (0..20 * demand).filter_map(|step| {
            let now = start + Duration::from_secs(1) * step / demand;
            let revision = (u64::from(step) * writes / u64::from(demand)).cast_signed();
            let send_at = budget.reserve(now, revision, 1, now + WINDOW)?;
            (step >= 10 * demand).then(|| send_at - now)
        });
        steps.collect()
    }

    fn immediate(writes: u64, demand: u32) -> usize {
        delays(writes, demand).iter().filter(|delay| delay.is_zero()).count()
    }

    #[test]
    fn quiet_member_notifies_immediately() {
        assert_eq!(immediate(50, 150), 1500);
    }

    #[test]
    fn immediate_notifications_decrease_as_writes_increase() {
        assert!((2490..=2510).contains(&immediate(0, 5000)));
        assert!((1365..=1385).contains(&immediate(300, 5000)));
        assert_eq!(immediate(1000, 200), 0);
        assert_eq!(immediate(1000, 5000), 0);
    }

    #[test]
    fn notifications_wait_at_most_one_tick_at_any_write_rate() {
        for writes in [0, 300, 1_000, 3_000, 100_000] {
            let delays = delays(writes, 4000);
            assert_eq!(delays.len(), 40_000, "{writes}");
            assert!(delays.iter().all(|delay| *delay <= TICK), "{writes}");
        }
    }

    #[test]
    fn notification_rate_is_capped_regardless_of_demand() {
        assert!((49_900..=50_100).contains(&delays(1000, 20_000).len()));
        assert!((52_400..=52_600).contains(&delays(0, 20_000).len()));
    }

    #[test]
    fn notifications_over_the_limit_wait_for_a_later_tick() {
        let budget = ProgressBudget::default();
        let start = Instant::now();
        let reserve = |millis, count| {
            let now = start + Duration::from_millis(millis);
            budget.reserve(now, 1, count, now + WINDOW)
        };
        assert_eq!(reserve(0, 250), Some(start));
        assert_eq!(reserve(1, 1), Some(start + TICK));
        assert_eq!(reserve(3, 1), Some(start + TICK));
        assert_eq!(reserve(3, 6000), None);
        assert_eq!(reserve(3, 5100), Some(start + 3 * TICK));
    }

    #[test]
    fn immediate_notifications_resume_soon_after_a_flood_of_writes() {
        let budget = ProgressBudget::default();
        let now = Instant::now();
        assert_eq!(budget.reserve(now, 1, 1, now + WINDOW), Some(now));
        assert_eq!(budget.reserve(now, i64::MAX, 1, now + WINDOW), Some(now + TICK));
        let later = now + DEBT_MAX + IMMEDIATE_COST;
        assert_eq!(budget.reserve(later, i64::MAX, 1, later + WINDOW), Some(later));
    }
}
