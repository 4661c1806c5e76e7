//! Rate-limits a member's unrequested progress notifications.
//!
//! This is a token bucket whose tokens are measured in time. Each notification and each new revision consumes tokens.
//! An idle member sends up to 250 notifications per second, and a member with more than 667 writes per second sends
//! none. At that write rate, notifications would be stale immediately, and the server and its clients need the CPU for
//! writes.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const NOTIFICATION_COST: Duration = Duration::from_millis(4);
const REVISION_COST: Duration = Duration::from_micros(1500);
/// The capacity of the bucket. Unused tokens do not accumulate beyond this amount.
const CREDIT_MAX: Duration = Duration::from_secs(1);
/// The maximum debt. Once it is reached, further revisions cost nothing, so that notifications resume soon after a
/// burst of writes.
const DEBT_MAX: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
pub(crate) struct ProgressBudget(Mutex<Option<Balance>>);

#[derive(Debug, Clone, Copy)]
struct Balance {
    at: Instant,
    revision: i64,
    /// The consumed part of the bucket. Above [`CREDIT_MAX`], notifications must wait.
    used: Duration,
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
        let mut guard = self.0.lock();
        let balance = guard.get_or_insert(Balance { at: now, revision, used: Duration::ZERO });
        balance.advance(now, revision);
        let used = balance.used + NOTIFICATION_COST * u32::try_from(count).ok()?;
        let send_at = now + used.saturating_sub(CREDIT_MAX);
        if send_at > deadline {
            return None;
        }
        balance.used = used;
        Some(send_at)
    }
}

impl Balance {
    /// Refills the bucket for the elapsed time, and charges it for new revisions. Another thread may already have
    /// reported a later time or revision.
    fn advance(&mut self, now: Instant, revision: i64) {
        let revisions = u32::try_from((revision - self.revision).max(0)).unwrap_or(u32::MAX);
        let elapsed = now.saturating_duration_since(self.at);
        let used = (self.used + REVISION_COST * revisions).saturating_sub(elapsed);
        self.used = used.min(CREDIT_MAX + DEBT_MAX);
        self.at = self.at.max(now);
        self.revision = self.revision.max(revision);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_millis(120);

    /// Simulates `demand` reservations and `writes` writes per second. Returns how many reservations succeed in ten
    /// seconds, after a ten-second warm-up that uses up the initial tokens.
    fn granted(writes: u32, demand: u32) -> usize {
        let budget = ProgressBudget::default();
        let start = Instant::now();
        let steps = (0..20 * demand).filter(|step| {
            let now = start + Duration::from_secs(1) * *step / demand;
            let revision = i64::from(step * writes / demand);
            budget.reserve(now, revision, 1, now + WINDOW).is_some()
        });
        steps.filter(|step| *step >= 10 * demand).count()
    }

    #[test]
    fn a_moderate_demand_is_met_in_full() {
        assert_eq!(granted(50, 150), 1500);
    }

    #[test]
    fn the_rate_falls_as_writes_increase_whatever_the_demand() {
        assert!((2490..=2510).contains(&granted(0, 5000)));
        assert!((1365..=1385).contains(&granted(300, 5000)));
        assert_eq!(granted(1000, 200), 0);
        assert_eq!(granted(1000, 5000), 0);
    }

    #[test]
    fn a_burst_is_sent_at_once_and_later_callers_wait_in_turn() {
        let budget = ProgressBudget::default();
        let now = Instant::now();
        let reserve = |count| budget.reserve(now, 1, count, now + WINDOW);
        assert_eq!(reserve(250), Some(now));
        assert_eq!(reserve(1), Some(now + NOTIFICATION_COST));
        assert_eq!(reserve(64), None);
        assert_eq!(reserve(2), Some(now + 3 * NOTIFICATION_COST));
    }

    #[test]
    fn notifications_resume_soon_after_a_flood_of_writes() {
        let budget = ProgressBudget::default();
        let now = Instant::now();
        assert_eq!(budget.reserve(now, 1, 1, now + WINDOW), Some(now));
        assert_eq!(budget.reserve(now, i64::MAX, 1, now + WINDOW), None);
        let later = now + DEBT_MAX + NOTIFICATION_COST;
        assert_eq!(budget.reserve(later, i64::MAX, 1, later + WINDOW), Some(later));
    }
}
