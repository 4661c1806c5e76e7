//! Counts the events of the last few minutes. One scrape of a counter cannot tell whether its events are recent.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime};

use etched_prometheus::Family;
use parking_lot::Mutex;

/// Maximum number of leaders, and of transfers, that are remembered. A further one replaces the oldest.
const LEADERS_MAX: usize = 100;
const CRASH_WINDOW: Duration = Duration::from_secs(3600);
const LEADER_WINDOW: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub struct RecentEvents {
    /// The Unix times at which the member started after a crash.
    crashes: Mutex<Vec<u64>>,
    /// The term of each leader, and when this member learned of it.
    leaders: Mutex<VecDeque<(u64, Instant)>>,
    /// When this member gave up the leadership because a client requested it.
    transfers: Mutex<VecDeque<Instant>>,
}

impl RecentEvents {
    pub fn set_crashes(&self, times: Vec<u64>) {
        *self.crashes.lock() = times;
    }

    /// Records a leader. Finding the same leader again after a partition is no change.
    pub fn observe_leader(&self, term: u64, now: Instant) {
        let mut leaders = self.leaders.lock();
        if leaders.back().is_none_or(|(last, _)| *last != term) {
            if leaders.len() == LEADERS_MAX {
                leaders.pop_front();
            }
            leaders.push_back((term, now));
        }
    }

    pub fn observe_transfer(&self, now: Instant) {
        let mut transfers = self.transfers.lock();
        if transfers.len() == LEADERS_MAX {
            transfers.pop_front();
        }
        transfers.push_back(now);
    }

    pub fn render(&self, text: &mut String, now: Instant, time: SystemTime) {
        let is_recent = |at: &Instant| now.duration_since(*at) < LEADER_WINDOW;
        let changes = self.leaders.lock().iter().skip(1).filter(|(_, at)| is_recent(at)).count();
        let help = "Leader changes that this member has observed in the last 5 minutes.";
        Family::new(text, "etched_recent_leader_changes", "gauge", help).sample("", changes);
        let transfers = self.transfers.lock().iter().filter(|at| is_recent(at)).count();
        let help =
            "Times that this member gave up the leadership on request in the last 5 minutes.";
        Family::new(text, "etched_recent_leader_transfers", "gauge", help).sample("", transfers);
        let time = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        // The clock may have been set back since.
        let mut ages: Vec<_> = self.crashes.lock().iter().map(|at| at.abs_diff(time)).collect();
        ages.retain(|age| *age < CRASH_WINDOW.as_secs());
        let help = "Starts after a crash in the last hour, since the last graceful stop.";
        Family::new(text, "etched_recent_crashes", "gauge", help).sample("", ages.len());
        if let Some(age) = ages.last() {
            let help = "Time since the last start after a recent crash.";
            Family::new(text, "etched_last_crash_age_seconds", "gauge", help).sample("", age);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_expire_and_the_first_leader_is_not_a_leader_change() {
        let events = RecentEvents::default();
        let start = Instant::now();
        events.set_crashes(vec![0, 10]);
        for term in [2, 3, 3, 5] {
            events.observe_leader(term, start);
        }
        events.observe_transfer(start);
        for (seconds, expected) in
            [(10, "2 1 2 0"), (300, "0 0 2 290"), (3600, "0 0 1 3590"), (3610, "0 0 0")]
        {
            let later = Duration::from_secs(seconds);
            let mut text = String::new();
            events.render(&mut text, start + later, SystemTime::UNIX_EPOCH + later);
            let samples = text.lines().filter(|line| !line.starts_with('#'));
            let values: Vec<_> = samples.filter_map(|line| line.split(' ').nth(1)).collect();
            assert_eq!(values.join(" "), expected);
        }
    }
}
