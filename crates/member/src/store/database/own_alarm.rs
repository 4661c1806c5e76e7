//! Distinguishes a NOSPACE alarm that this member raised for itself from one that an operator raised.
//!
//! Both use the same log entry. An alarm is attributed to the member if it appears soon after the member proposed one.
//! In case of doubt, it is attributed to an operator and stays active, as in etcd.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum delay between a proposal and an alarm that is attributed to it.
const PROPOSAL_TTL: Duration = Duration::from_secs(60);

/// Who raised the NOSPACE alarm of this member.
#[derive(Debug, Default)]
pub struct OwnAlarm(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The time at which the member last proposed the alarm. Cleared when the alarm becomes active.
    proposed: Option<Instant>,
    /// Whether this member raised the active alarm. `None` if no active alarm has been seen.
    is_own: Option<bool>,
    /// Whether an alarm was disarmed since the start.
    was_disarmed: bool,
}

impl OwnAlarm {
    /// Records that the member has proposed its alarm.
    pub(crate) fn proposed(&self, now: Instant) {
        self.0.lock().proposed = Some(now);
    }

    /// Records that the alarm was disarmed. The next alarm is classified from scratch, even if it is raised before the
    /// next call to [`Self::is_own`].
    pub fn disarmed(&self) {
        let mut state = self.0.lock();
        state.is_own = None;
        state.was_disarmed = true;
    }

    /// Records that the member had raised the alarm itself before this start.
    pub(crate) fn resume(&self) {
        let mut state = self.0.lock();
        state.is_own = (!state.was_disarmed).then_some(true);
    }

    /// Returns whether the alarm is active and was raised by this member.
    pub(crate) fn is_own(&self, is_active: bool, now: Instant) -> bool {
        let State { proposed, is_own, .. } = &mut *self.0.lock();
        if !is_active {
            *is_own = None;
            return false;
        }
        // Consume the proposal, so that it is not attributed to a later alarm as well.
        let is_recent = proposed.take().is_some_and(|at| now < at + PROPOSAL_TTL);
        *is_own.get_or_insert(is_recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarm_belongs_to_this_member_only_if_it_proposed_the_alarm() {
        let alarm = OwnAlarm::default();
        let now = Instant::now();
        assert!(!alarm.is_own(true, now), "an operator raised the alarm");
        assert!(!alarm.is_own(false, now));
        alarm.proposed(now);
        assert!(!alarm.is_own(false, now), "the alarm is not applied yet");
        assert!(alarm.is_own(true, now) && alarm.is_own(true, now + 10 * PROPOSAL_TTL));
        alarm.disarmed();
        assert!(!alarm.is_own(true, now), "an operator raised the alarm again");
        alarm.disarmed();
        alarm.proposed(now);
        assert!(!alarm.is_own(true, now + PROPOSAL_TTL), "the proposal was lost");
        alarm.resume();
        assert!(
            !alarm.is_own(true, now),
            "an operator replaced the alarm while the member was down"
        );
    }
}
