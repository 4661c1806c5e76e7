//! Obtains an id for a member without a usable WAL, then quarantines its old files.

use etched_datadir::error::StartError;
use etched_wal::disk::Disk;

use super::first_start::{self, FirstStart};
use super::round::{StandbyHost, StandbyState, Step, io};
use crate::repair::evidence::damage::{Damage, DamageKind};
use crate::repair::evidence::protocol::{self, Caller, ClusterView, JOIN, JoinRequest, Joined};
use crate::repair::evidence::survey::Survey;
use crate::repair::running::join;
use crate::start::bootstrap::initial_cluster::InitialCluster;
use crate::state::clock;
use crate::state::gate::Gate;

/// A member listens for this many election timeouts before it forms a new cluster. Peers that already list it as a
/// member connect within that time.
const LISTEN_TIMEOUTS: u32 = 2;

/// Runs one standby step for a member without a usable WAL. `damage` is `None` if the member has no data.
pub(super) async fn step<D: Disk>(
    round: &mut StandbyState<'_, D, impl StandbyHost>,
    survey: &Survey,
    damage: Option<&Damage>,
) -> Result<Step, StartError> {
    let config = round.config;
    let has = damage.map_or("no log", |damage| &damage.reason);
    round.has_served |= damage.is_some() || first_start::has_served(config, survey);
    let is_hopeless =
        survey.views().next().is_some() && survey.no_peer_can_help(|view| view.admits);
    match (damage, first_start::decide(config, survey)) {
        (Some(damage), _) if is_hopeless => return Err(round.unrepairable_error(damage, survey)),
        (None, FirstStart::Bootstrap) => {
            let has_listened =
                clock::since(round.began) >= LISTEN_TIMEOUTS * config.election_timeout;
            let may_start = has_listened || survey.views().next().is_some();
            return Ok(if may_start { Step::Start } else { Step::wait_for_peers(has, None) });
        }
        // Fall back to a normal startup, which performs the same checks as without the `AutoJoin` gate. Those checks
        // query only the members listed in the flags.
        (None, _) if is_hopeless && config.initial_cluster.len() > 1 => {
            tracing::warn!("this member has the gate AutoJoin, but the running ones do not");
            return first_start::refuse_if_peers_restored(config, survey).map(|()| Step::Start);
        }
        (None, FirstStart::Added(joined)) => return start_with_new_id(round, joined, None),
        (None, FirstStart::Wait) => return Ok(Step::wait_for_peers(has, None)),
        (Some(_), _) | (None, FirstStart::Join) => {}
    }
    // All joining processes pick the same helper, which admits them one at a time.
    let helpers = survey.views().filter(|view| view.admits && view.is_confirmed);
    let Some(helper) = helpers.min_by_key(|view| (!view.is_leader, view.member_id)) else {
        return Ok(Step::wait_for_peers(has, None));
    };
    // Wait if the histories conflict, because the local store may be the last copy of this member's history.
    if damage.is_some()
        && round.saved.as_ref().is_some_and(|saved| helper.contradicts(&saved.history))
    {
        return Ok(Step::wait_on_fork(config, survey, has));
    }
    etched_datadir::data_below::check(&round.files.disk, &config.data_dir)?;
    round.files.check_writable().map_err(io("write to the data directory"))?;
    let request = request(round, helper);
    let wait = 4 * config.request_timeout();
    let client =
        round.host.client().for_unverified_recipient(helper.cluster_id, helper.member_id, None);
    match protocol::call(&client, helper.peer_urls(), JOIN, &request, wait).await {
        Ok(joined) => start_with_new_id(round, joined, damage),
        Err(error) => Ok(Step::wait_for_peers(has, Some(error.to_string()))),
    }
}

fn request<D: Disk>(
    round: &mut StandbyState<'_, D, impl StandbyHost>,
    helper: &ClusterView,
) -> JoinRequest {
    let config = round.config;
    let saved = round
        .saved
        .as_ref()
        .map(|of| Caller { cluster_id: of.cluster_id, member_id: of.member_id });
    JoinRequest {
        former: round.log().ok().flatten().map(|read| read.0.caller).or(saved),
        token: join::token_hash(config),
        name: config.name.clone(),
        peer_urls: config.advertise_peer_urls.clone(),
        nonce: round.endpoints.nonce(),
        ticket: Some(round.endpoints.ticket_for(helper.peer_urls())),
        proof: round
            .secret
            .map(|secret| secret.prove(&config.advertise_peer_urls))
            .unwrap_or_default(),
        has_log: round.has_log,
        always: config.has(Gate::AlwaysJoin),
    }
}

/// Quarantines any damaged files and starts with the id in `joined`. The cluster has already removed the old member.
fn start_with_new_id<D: Disk>(
    round: &StandbyState<'_, D, impl StandbyHost>,
    joined: Joined,
    damage: Option<&Damage>,
) -> Result<Step, StartError> {
    let files = round.files;
    let Joined { cluster_id, member_id, members } = joined;
    assert!(damage.is_some() || !round.has_log, "a sound log is never given up");
    let aside = damage.map(|damage| {
        files.free_space();
        files.quarantine(damage)
    });
    let aside = aside.transpose().map_err(io("set the damaged files aside"))?;
    let id = format!("{member_id:x}");
    if round.has_served {
        files.record_repair(DamageKind::Member).map_err(io("record the repair"))?;
        tracing::warn!(
            "local-member-id" = id,
            "damaged-files" = aside,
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
