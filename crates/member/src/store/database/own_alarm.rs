//! Tells an alarm NOSPACE that this member raised for itself from one that a person raised.
//!
//! Both have the same entry in the log. The alarm is the member's own if it appears soon after the member proposed it.
//! In doubt it counts as a person's, and stays as in etcd.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// An alarm that appears later than this after the last proposal does not come from that proposal.
const PROPOSAL_TTL: Duration = Duration::from_secs(60);

/// Who raised alarm NOSPACE of this member.
#[derive(Debug, Default)]
pub struct OwnAlarm(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The time of the last proposal, until the alarm appears.
    proposed: Option<Instant>,
    /// Whether the active alarm is the member's own. None if no alarm is known.
    is_own: Option<bool>,
    /// Whether an alarm was disarmed since the start.
    was_disarmed: bool,
}

impl OwnAlarm {
    /// The member proposes its alarm.
    pub(crate) fn proposed(&self, now: Instant) {
        self.0.lock().proposed = Some(now);
    }

    /// The alarm is disarmed. The next one is judged anew, even if it follows before the next [`Self::is_own`].
    pub fn disarmed(&self) {
        let mut state = self.0.lock();
        state.is_own = None;
        state.was_disarmed = true;
    }

    /// The member had an alarm of its own before this start.
    pub(crate) fn resume(&self) {
        let mut state = self.0.lock();
        state.is_own = (!state.was_disarmed).then_some(true);
    }

    /// Whether the alarm is active, and the member's own.
    pub(crate) fn is_own(&self, is_active: bool, now: Instant) -> bool {
        let State { proposed, is_own, .. } = &mut *self.0.lock();
        if !is_active {
            *is_own = None;
            return false;
        }
        // A proposal from before the alarm appeared must not count for a later alarm.
        let is_recent = proposed.take().is_some_and(|at| now < at + PROPOSAL_TTL);
        *is_own.get_or_insert(is_recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_alarm_that_follows_a_proposal_of_the_member_is_its_own() {
        let alarm = OwnAlarm::default();
        let now = Instant::now();
        assert!(!alarm.is_own(true, now), "a person raised it");
        assert!(!alarm.is_own(false, now));
        alarm.proposed(now);
        assert!(!alarm.is_own(false, now), "it is not applied yet");
        assert!(alarm.is_own(true, now) && alarm.is_own(true, now + 10 * PROPOSAL_TTL));
        alarm.disarmed();
        assert!(!alarm.is_own(true, now), "a person raised it again at once");
        alarm.disarmed();
        alarm.proposed(now);
        assert!(!alarm.is_own(true, now + PROPOSAL_TTL), "the proposal was lost");
        alarm.resume();
        assert!(!alarm.is_own(true, now), "a person replaced it while the member was away");
    }
}
