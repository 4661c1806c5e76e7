//! Obtains an id for a member without a usable WAL, then quarantines its old files.

use etched_datadir::error::StartError;
use etched_settings::Gate;
use etched_wal::disk::Disk;

use super::first_start::{self, FirstStart};
use super::standby_state::{StandbyHost, StandbyState, Step, io};
use crate::repair::evidence::damage::{Damage, DamageKind};
use crate::repair::evidence::files::quarantine_pattern;
use crate::repair::help::admit;
use crate::repair::protocol::survey::Survey;
use crate::repair::protocol::{self, Caller, ClusterView, JOIN, JoinRequest, Joined};
use crate::start::bootstrap::initial_cluster::InitialCluster;
use crate::state::clock;

/// A member listens for this many election timeouts before it forms a new cluster. Peers that already list it as a
/// member connect within that time.
const LISTEN_TIMEOUTS: u32 = 2;

/// Runs one standby step for a member without a usable WAL. `damage` is `None` if the member has no data.
pub(super) async fn step<D: Disk>(
    state: &mut StandbyState<'_, D, impl StandbyHost>,
    survey: &Survey,
    damage: Option<&Damage>,
) -> Result<Step, StartError> {
    let config = state.config;
    let local_state = damage.map_or("no log", |damage| &damage.reason);
    state.has_served |= damage.is_some() || first_start::has_served(config, survey);
    let no_peer_admits =
        survey.views().next().is_some() && survey.no_peer_can_help(|view| view.admits);
    match (damage, first_start::decide(config, survey)) {
        (Some(damage), _) if no_peer_admits => return Err(state.unrepairable_error(damage, survey)),
        (None, FirstStart::Bootstrap) => {
            let has_listened =
                clock::since(state.began) >= LISTEN_TIMEOUTS * config.election_timeout;
            let may_start = has_listened || survey.views().next().is_some();
            return Ok(if may_start {
                Step::Start
            } else {
                Step::wait_for_peers(local_state, None)
            });
        }
        // Fall back to a normal startup, which performs the same checks as without the `AutoJoin` gate. Those checks
        // query only the members listed in the flags.
        (None, _) if no_peer_admits && config.initial_cluster.len() > 1 => {
            tracing::warn!("this member has the gate AutoJoin, but the running ones do not");
            return first_start::refuse_if_peers_restored(config, survey).map(|()| Step::Start);
        }
        (None, FirstStart::Added(joined)) => return start_with_new_id(state, joined, None),
        (None, FirstStart::Wait) => return Ok(Step::wait_for_peers(local_state, None)),
        (Some(_), _) | (None, FirstStart::Join) => {}
    }
    // All joining processes pick the same helper, which admits them one at a time.
    let helpers = survey.views().filter(|view| view.admits && view.is_confirmed);
    let Some(helper) = helpers.min_by_key(|view| (!view.is_leader, view.member_id)) else {
        return Ok(Step::wait_for_peers(local_state, None));
    };
    // Wait if the histories conflict, because the local store may be the last copy of this member's history.
    if damage.is_some()
        && state.saved.as_ref().is_some_and(|saved| helper.contradicts(&saved.history))
    {
        return Ok(Step::wait_on_fork(config, survey, local_state));
    }
    etched_datadir::data_below::check(&state.files.disk, &config.data_dir)?;
    state.files.check_writable().map_err(io("write to the data directory"))?;
    let request = request(state, helper);
    let timeout = 4 * config.request_timeout();
    let client =
        state.host.client().for_unverified_recipient(helper.cluster_id, helper.member_id, None);
    match protocol::call(&client, helper.peer_urls(), JOIN, &request, timeout).await {
        Ok(joined) => start_with_new_id(state, joined, damage),
        Err(error) => Ok(Step::wait_for_peers(local_state, Some(error.to_string()))),
    }
}

fn request<D: Disk>(
    state: &mut StandbyState<'_, D, impl StandbyHost>,
    helper: &ClusterView,
) -> JoinRequest {
    let config = state.config;
    let saved = state.saved.as_ref().map(|peers_file| Caller {
        cluster_id: peers_file.cluster_id,
        member_id: peers_file.member_id,
    });
    JoinRequest {
        former: state
            .log()
            .ok()
            .flatten()
            .map(|log_and_history| log_and_history.0.caller)
            .or(saved),
        token: admit::token_hash(config),
        name: config.name.clone(),
        peer_urls: config.advertise_peer_urls.clone(),
        nonce: state.endpoints.nonce(),
        ticket: Some(state.endpoints.ticket_for(helper.peer_urls())),
        proof: state
            .secret
            .map(|secret| secret.prove(&config.advertise_peer_urls))
            .unwrap_or_default(),
        has_log: state.has_log,
        always: config.has(Gate::AlwaysJoin),
    }
}

/// Quarantines any damaged files and starts with the id in `joined`. The cluster has already removed the old member.
fn start_with_new_id<D: Disk>(
    state: &StandbyState<'_, D, impl StandbyHost>,
    joined: Joined,
    damage: Option<&Damage>,
) -> Result<Step, StartError> {
    let files = state.files;
    let Joined { cluster_id, member_id, members } = joined;
    assert!(damage.is_some() || !state.has_log, "an intact WAL is never discarded");
    let quarantined = damage.map(|damage| {
        files.free_space();
        files.quarantine(damage).map(quarantine_pattern)
    });
    let quarantined = quarantined.transpose().map_err(io("set the damaged files aside"))?;
    let id = format!("{member_id:x}");
    if state.has_served {
        files.record_repair(DamageKind::Member, None).map_err(io("record the repair"))?;
        tracing::warn!(
            "local-member-id" = id,
            "damaged-files" = quarantined,
            "replaced this member: it joins again with a new id"
        );
    } else {
        tracing::info!("local-member-id" = id, "joining the running cluster");
    }
    Ok(Step::Repaired(Some(InitialCluster {
        member_id,
        cluster_id,
        initial_members: Vec::new(),
        remotes: members,
    })))
}
