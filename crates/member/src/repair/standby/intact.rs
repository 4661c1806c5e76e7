//! Decides whether a member with intact files may start. The member waits while its files conflict with the running
//! cluster.

use etched_datadir::error::StartError;
use etched_datadir::paths::OUTVOTED;
use etched_settings::Gate;
use etched_wal::disk::Disk;

use super::standby_state::{StandbyHost, StandbyState, Step, Wait, io};
use crate::lifecycle::WaitReason;
use crate::raft::interface::lost_entries::{self, LostEntries};
use crate::repair::evidence::damage::{Damage, DamageKind, DataFault};
use crate::repair::evidence::history::LogHistory;
use crate::repair::protocol::survey::{self, Survey};
use crate::repair::protocol::{CallError, Caller, Status};

pub(super) fn step<D: Disk>(
    state: &mut StandbyState<'_, D, impl StandbyHost>,
    survey: &Survey,
) -> Result<Step, StartError> {
    let config = state.config;
    if let Some(DataFault::Outvoted(cause)) = state.fault.clone() {
        let prerequisite =
            if survey.has_quorum() { "" } else { "start them until they have a quorum, " };
        let advice = format!(
            "if the others are right, {prerequisite}move {} away and restart this member, which then copies their \
             database. If this one is right, stop all members, and run etchedutl recover on {}. To compare again, \
             delete {} and restart",
            state.files.paths.store.display(),
            etched_system::shell_quote(&config.data_dir),
            state.files.paths.member.join(OUTVOTED).display()
        );
        return Ok(Step::Wait(Wait {
            reason: WaitReason::Outvoted,
            local_state: "an intact database".to_owned(),
            cause,
            advice,
        }));
    }
    let loss = LostEntries::read(&state.files.disk, &state.files.paths.wal);
    if state.fault.is_none() && loss.is_none() && !needs_log_check(state, survey) {
        return Ok(Step::Start);
    }
    // Leave these cases to startup, which reports an unreadable WAL and waits for a locked one.
    let Ok(Some(log_and_history)) = state.log() else { return Ok(Step::Start) };
    let (log, history) = &*log_and_history;
    let own = log.caller;
    let local_state = log.describe();
    let has_self_repair = config.has(Gate::SelfRepair);
    // A member that has already stopped because of the peers' history must keep waiting while those peers elect a
    // leader.
    let has_stopped = matches!(state.fault, Some(DataFault::OtherHistory { .. }));
    let is_forked = survey.has_active_fork(own, state.own_urls(), history)
        || has_stopped && survey.has_forked_quorum(own, state.own_urls(), history);
    if has_self_repair && is_forked {
        return Ok(Step::wait_on_fork(config, survey, &local_state));
    }
    if survey.has_replaced(own, state.own_urls(), history) && config.has(Gate::AutoJoin) {
        let reason =
            "the data of a member that was replaced while this volume was missing".to_owned();
        let step = Step::wait_for_peers(&reason, Some("it needs a new id".to_owned()));
        state.fault = Some(DataFault::Damage(Damage { kind: DamageKind::Member, reason }));
        return Ok(step);
    }
    match loss {
        Some(loss) if has_self_repair => {
            step_for_older_copy(state, survey, loss, (own, history), local_state)
        }
        _ => Ok(Step::Start),
    }
}

/// Returns whether the peers' responses justify reading the WAL, which is slow.
fn needs_log_check<D: Disk>(
    state: &StandbyState<'_, D, impl StandbyHost>,
    survey: &Survey,
) -> bool {
    survey.views().any(|view| {
        state.saved.as_ref().is_none_or(|saved| {
            view.contradicts(&saved.history) || view.removals.has_replaced(saved.member_id)
        })
    })
}

/// Handles a WAL that is an outdated copy. The member must not vote while any peer has an entry that the member
/// acknowledged and then lost. The copy may be the first step of a rollback, so it is not replaced.
fn step_for_older_copy<D: Disk>(
    state: &StandbyState<'_, D, impl StandbyHost>,
    survey: &Survey,
    mut loss: LostEntries,
    (own, history): (Caller, &LogHistory),
    local_state: String,
) -> Result<Step, StartError> {
    let disk = &state.files.disk;
    let dir = &state.files.paths.wal;
    let cause = lost_entries::marker_message(dir);
    let advice = lost_entries::advice(state.config, own.member_id, Some(survey.has_quorum()));
    if survey.no_peer_can_help(|view| view.history.is_some()) {
        return Err(StartError::Bootstrap(format!("{cause}. {advice}")));
    }
    let mut histories =
        survey.with_same_history(own, history).filter_map(|view| view.history.as_ref());
    if loss.witness.is_none()
        && let Some(witness) = histories.find(|candidate| candidate.last().0 >= loss.index)
    {
        loss.witness = Some(witness.clone());
        loss.write(disk, dir).map_err(io("record the loss of entries"))?;
    }
    let members = state.saved.as_ref().map_or(&[][..], |saved| &saved.members);
    let is_learner =
        |urls| survey::find_by_urls(members, urls).is_some_and(|candidate| candidate.is_learner);
    let mut statuses = survey.0.iter().filter(|(urls, status)| status.is_ok() || !is_learner(urls));
    if let Some((urls, _)) = statuses.find(|(_, status)| !lacks_lost_entry(status, &loss)) {
        let cause = format!("{cause}; {} may have them", urls.join(","));
        return Ok(Step::Wait(Wait { reason: WaitReason::OlderCopy, local_state, cause, advice }));
    }
    lost_entries::remove_marker(disk, dir)?;
    tracing::warn!(
        index = loss.index,
        "no member has the entry that this member lost; all members were rolled back, so this member is starting"
    );
    Ok(Step::Start)
}

/// Whether another member certainly lacks the lost entry too.
fn lacks_lost_entry(status: &Result<Status, CallError>, loss: &LostEntries) -> bool {
    let log = match status {
        Ok(Status::Running(view)) => {
            view.history.as_ref().map(|history| (view.last_index, history))
        }
        Ok(Status::Standby(standby)) => {
            standby.log.as_ref().map(|(last, history)| (*last, history))
        }
        Err(_) => None,
    };
    log.is_some_and(|(last, history)| {
        last < loss.index
            || loss.witness.as_ref().is_some_and(|witness| witness.contradicts(history))
    })
}
