//! Chooses a donor for a member with a damaged store, and downloads the donor's store.

use std::cmp::Reverse;

use etched_datadir::error::StartError;
use etched_wal::SnapshotMark;
use etched_wal::disk::Disk;
use http::StatusCode;

use super::replace_store::{LocalLog, Replacement};
use super::standby_state::{StandbyHost, StandbyState, Step, io};
use crate::lifecycle::Transition;
use crate::peers::links::client::{PeerClient, PeerRequest};
use crate::peers::receive_snapshot::IncomingSnapshot;
use crate::raft::interface::lost_entries::{self, LostEntries};
use crate::repair::evidence::damage::{Damage, DamageKind};
use crate::repair::protocol::survey::Survey;
use crate::repair::protocol::{self, CallError, ClusterView, MARK, STORE, StoreRequest};
use crate::state::clock;

/// Maximum number of failed transfers from one donor before the local member exits.
const TRANSFERS_MAX: usize = 3;

pub(super) async fn step<D: Disk>(
    state: &mut StandbyState<'_, D, impl StandbyHost>,
    survey: &Survey,
    damage: &Damage,
) -> Result<Step, StartError> {
    let Some(log_and_history) = state.log()? else {
        return Ok(Step::wait_for_peers(&damage.reason, Some("its WAL is locked".to_owned())));
    };
    let (log, history) = &*log_and_history;
    let local_state = format!("{}, but no usable database: {}", log.describe(), damage.reason);
    if survey.no_peer_can_help(|view| view.sends_store && view.cluster_id == log.caller.cluster_id)
    {
        return Err(state.unrepairable_error(damage, survey));
    }
    if survey.has_active_fork(log.caller, state.own_urls(), history) {
        return Ok(Step::wait_on_fork(state.config, survey, &local_state));
    }
    // Record any lost entries first, because a new store would hide the fact that the WAL is an outdated copy.
    let applied = survey.applied_by(log.caller, history);
    let (last, _) = log.last();
    let disk = &state.files.disk;
    let dir = &state.files.paths.wal;
    if applied > last && !lost_entries::is_recorded(disk, dir) {
        LostEntries { index: applied, witness: None }
            .write(disk, dir)
            .map_err(io("record the loss of entries"))?;
    }
    let mut donors: Vec<_> =
        survey.with_same_history(log.caller, history).filter(|view| view.sends_store).collect();
    // Prefer followers: reading its whole store may reveal damage on the donor, and losing a follower disrupts the
    // cluster less than losing the leader.
    donors.sort_by_key(|view| {
        (failures(state, view), !view.is_confirmed, view.is_leader, Reverse(view.last_index))
    });
    let mut refusal = None;
    for donor in donors {
        if !donor.is_confirmed
            && (damage.kind == DamageKind::Divergence || !log_covers_donor(state, log, donor))
        {
            continue;
        }
        let history = serde_json::to_string(history).ok();
        let client = state.host.client().for_unverified_recipient(
            donor.cluster_id,
            donor.member_id,
            history,
        );
        match transfer(state, &client, donor.peer_urls(), log, damage).await {
            Ok(Ok(())) => return Ok(Step::Repaired(None)),
            Ok(Err(error)) if failures(state, donor) + 1 == TRANSFERS_MAX => return Err(error),
            Ok(Err(error)) => {
                state.failed_donors.push(donor.member_id);
                return Ok(Step::wait_for_peers(&local_state, Some(error.to_string())));
            }
            Err(error) => refusal = Some(error.to_string()),
        }
    }
    Ok(Step::wait_for_peers(&local_state, refusal))
}

fn failures<D, M>(state: &StandbyState<'_, D, M>, donor: &ClusterView) -> usize {
    state.failed_donors.iter().filter(|id| **id == donor.member_id).count()
}

/// Returns whether the local WAL can continue from the donor's store. Used for a donor without a quorum, whose store
/// may be behind.
fn log_covers_donor<D: Disk, M>(
    state: &mut StandbyState<'_, D, M>,
    log: &LocalLog,
    donor: &ClusterView,
) -> bool {
    let Some((index, term)) = donor.history.as_ref().map(|history| history.last()) else {
        return false;
    };
    if index == 0 || state.unusable_index.is_some_and(|unusable| index <= unusable) {
        return false;
    }
    let is_covered =
        log.covering(state.files, &SnapshotMark { index, term, conf_state: None }).is_some();
    if !is_covered {
        state.unusable_index = Some(index);
    }
    is_covered
}

/// Downloads the store of the member at `urls`. The outer error is a rejected request, and the inner one a failed
/// transfer.
async fn transfer<D: Disk>(
    state: &StandbyState<'_, D, impl StandbyHost>,
    client: &PeerClient,
    urls: &[String],
    log: &LocalLog,
    damage: &Damage,
) -> Result<Result<(), StartError>, CallError> {
    let config = state.config.clone();
    let host = state.host;
    let began = clock::now();
    let request =
        StoreRequest { caller: log.caller, ticket: Some(state.endpoints.ticket_for(urls)) };
    let request = PeerRequest::post(STORE, serde_json::to_vec(&request).unwrap_or_default());
    let opened = client.download(urls, &request, 3 * config.request_timeout()).await;
    let (head, mut chunks) =
        opened.map_err(|error| CallError::Failed(error.to_string()))?.into_parts();
    let mark = head.headers.get(MARK).and_then(|header| protocol::read_mark(header.as_bytes()));
    let Some(mark) = mark.filter(|_| head.status == StatusCode::OK) else {
        return Err(CallError::from_response(
            head.status,
            &chunks.recv().await.flatten().unwrap_or_default(),
        ));
    };
    state.endpoints.advance(Transition::Repair(damage.kind));
    let files = state.files.clone();
    let log = log.clone();
    let damage = damage.clone();
    let index = mark.index;
    let open = host.open_store();
    let replaced = host.blocking(move || {
        let replacement =
            Replacement { files: &files, config: &config, log: &log, damage: &damage, open: &open };
        replacement.run(&mark, IncomingSnapshot { are_rows: true, chunks })
    });
    Ok(replaced.await.map(|quarantined| {
        tracing::warn!(
            from = urls.join(","),
            index,
            took = ?clock::since(began),
            "damaged-files" = quarantined,
            "repaired this member with the database of another member"
        );
    }))
}
