//! The standby phase, in which a member that is not yet running surveys its peers, and waits for a repair, its cluster
//! or an operator.
//!
//! ```text
//! files, fault ────> survey ─┬─ a damaged store ──> download_store, replace_store ──────────┬─> start
//!                      ^     ├─ no usable WAL ────> join: form a cluster, or get an id ─────┤     │ fails with damage
//!                      │     └─ intact data ──────> intact: from the running cluster? ──────┘     │
//!                      └────────────────────────────── wait ──────────────────────────────────────┘
//! ```
//! Each round re-evaluates the current files and peer responses, so the member proceeds once the reason for waiting is
//! gone. [`StandbyHost`] provides the ports and threads. The server and the simulator both implement it.

mod await_space;
mod download_store;
mod endpoints;
mod first_start;
mod intact;
mod join;
pub mod replace_store;
mod standby_state;

use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_datadir::error::StartError;
use etched_datadir::paths::{DAMAGE, OUTVOTED};
use etched_settings::{Config, Gate};
use etched_wal::disk::Disk;

use crate::corruption;
use crate::lifecycle::{Phase, Transition, WaitReason};
use crate::raft::interface::lost_entries;
use crate::repair::detect::monitor;
use crate::repair::evidence::damage::{Damage, DamageKind, DataFault};
use crate::repair::evidence::files::RepairFiles;
use crate::repair::protocol::StatusRequest;
use crate::repair::protocol::survey::{self, Survey};
use crate::repair::protocol::ticket::JoinSecret;
use crate::start::bootstrap::MemberParts;
use crate::start::bootstrap::initial_cluster::InitialCluster;
use crate::state::clock;
use crate::state::member::MemberState;
pub use endpoints::StandbyEndpoints;
pub use standby_state::StandbyHost;
use standby_state::{StandbyState, Step, Wait, io};

/// The delay between surveys of the peers.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between the log messages of a waiting member.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time that a member with intact data waits for unresponsive peers.
const CHECK_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// Initial delay before a damaged member that no peer is repairing checks its files again. The delay doubles up to
/// `RECHECK_BACKOFF_MAX`.
const RECHECK_BACKOFF_MIN: Duration = Duration::from_secs(5);
const RECHECK_BACKOFF_MAX: Duration = Duration::from_mins(5);
/// Maximum number of repairs per start. Repairing the store may reveal that the WAL is damaged too.
const REPAIRS_PER_START: u32 = 2;

/// What a member has learned from its peers before it starts.
#[derive(Debug, Default)]
pub struct StartContext {
    /// Set if the member has just been assigned its id.
    pub joined: Option<InitialCluster>,
    pub survey: Survey,
}

/// The state of one startup. The caller alternates between [`Self::prepare`] and an attempt to start the member, until
/// an attempt succeeds or [`Self::on_failure`] gives up.
pub struct Start<'s, D> {
    config: &'s Config,
    secret: Option<&'s JoinSecret>,
    files: RepairFiles<D>,
    fault: Option<DataFault>,
    /// Delay before the files are checked again. `None` if reading them again would abort the process.
    recheck_after: Option<Duration>,
    repairs: u32,
}

impl<'s, D: Disk> Start<'s, D> {
    /// `fault` is the fault that stopped the member earlier in this process. `has_panicked` is set if a damaged store
    /// caused a panic.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a marker records diverged data and the settings do not allow the member to resolve
    /// that.
    pub fn new(
        config: &'s Config,
        secret: Option<&'s JoinSecret>,
        disk: D,
        fault: Option<DataFault>,
        has_panicked: bool,
    ) -> Result<Self, StartError> {
        let files = RepairFiles::new(disk, config);
        // Persist the fault. Otherwise a later start would serve the faulty data until its first hash comparison.
        let write_result = match &fault {
            Some(DataFault::Damage(damage)) if damage.kind == DamageKind::Divergence => {
                files.set_damage(damage)
            }
            Some(DataFault::Outvoted(reason)) => files.set_outvoted(reason),
            _ => Ok(()),
        };
        let outvoted = write_result
            .and_then(|()| files.outvoted(config.force_new_cluster))
            .map_err(io("record that the data differ"))?;
        let mut recorded = files.damage();
        let is_unproven = |damage: &mut Damage| {
            config.force_new_cluster || damage.kind == DamageKind::Store && !has_panicked
        };
        if recorded.take_if(is_unproven).is_some() {
            // The fault may have been transient. If it was not, startup detects it again.
            files.verify_at_next_start();
            files.clear_damage().map_err(io("remove the record of damage"))?;
        }
        let fault = fault.or(recorded.map(DataFault::Damage)).or(outvoted.map(DataFault::Outvoted));
        if let Some(fault) = fault.as_ref().filter(|fault| !fault.allows_standby(config)) {
            refuse_different_data(&files, fault)?;
        }
        let fault = fault.filter(|fault| can_enter_standby(config, &files, fault));
        let recheck_after = (!has_panicked).then_some(RECHECK_BACKOFF_MIN);
        Ok(Self { config, secret, files, fault, recheck_after, repairs: 0 })
    }

    /// Returns whether [`Self::prepare`] has anything to do. A single server with default settings queries no peers.
    pub fn needs_peers(&self) -> bool {
        let config = self.config;
        let checks_peers = config.has(Gate::AutoJoin)
            || config.has(Gate::SelfRepair) && has_peers(config, &self.files);
        self.fault.is_some() || checks_peers && !config.force_new_cluster
    }

    /// Returns whether [`Self::prepare`] only checks a first start. It then queries the peers once, and neither waits
    /// nor calls [`StandbyHost::listen`].
    pub fn only_checks_first_start(&self) -> bool {
        let RepairFiles { disk, paths } = &self.files;
        self.fault.is_none()
            && !self.config.has(Gate::AutoJoin)
            && etched_wal::exists(disk, &paths.wal).is_ok_and(|has_log| !has_log)
    }

    /// Waits until the member may start.
    ///
    /// # Errors
    /// Fails if the member must not start. Pass the error to [`Self::on_failure`].
    pub async fn prepare(&mut self, host: &impl StandbyHost) -> Result<StartContext, StartError> {
        let config = self.config;
        let began = clock::now();
        let mut state =
            StandbyState::new(config, self.secret, &self.files, host, self.fault.take())?;
        let mut is_listening = false;
        let mut has_waited = false;
        let mut next_report = began
            + if state.fault.is_some() { Duration::ZERO } else { 3 * config.election_timeout };
        loop {
            if !is_listening && (has_waited || state.fault.is_some() || state.should_auto_join()) {
                host.listen(Arc::clone(&state.endpoints))?;
                is_listening = true;
            }
            let survey = survey_peers(&mut state, is_listening).await;
            let wait = match step(&mut state, &survey).await? {
                Step::Start => return Ok(StartContext { joined: None, survey }),
                Step::Repaired(joined) => {
                    self.repairs += 1;
                    return Ok(StartContext { joined, survey });
                }
                Step::Wait(wait) => wait,
            };
            state.endpoints.advance(Transition::Wait(wait.reason));
            state.endpoints.set_free_bytes(self.files.free_bytes());
            if host.should_stop() {
                return Err(StartError::Bootstrap(format!(
                    "this member has {}, and cannot start: {}",
                    wait.local_state, wait.cause
                )));
            }
            if !is_listening {
                next_report = began;
            }
            report(&wait, &survey, &mut next_report);
            if let Some(after) = self.recheck_after
                && clock::since(began) >= after
                && state.may_have_healed()
            {
                self.recheck_after = Some(RECHECK_BACKOFF_MAX.min(2 * after));
                self.files.verify_at_next_start();
                return Ok(StartContext { joined: None, survey });
            }
            has_waited = true;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Handles a failed attempt. The caller should retry if this returns `Ok`.
    ///
    /// # Errors
    /// Returns `error` if no repair can remove its cause.
    pub fn on_failure(&mut self, error: StartError) -> Result<(), StartError> {
        let RepairFiles { disk, paths } = &self.files;
        let fault = match &error {
            StartError::Replay(text) if lost_entries::is_recorded(disk, &paths.wal) => {
                Some(DataFault::OlderCopy(text.clone()))
            }
            error => Damage::from_start_error(error, disk, paths).map(DataFault::Damage),
        };
        self.fault = fault.filter(|fault| can_enter_standby(self.config, &self.files, fault));
        if self.fault.is_some() && self.repairs < REPAIRS_PER_START { Ok(()) } else { Err(error) }
    }
}

/// Checks a member against its peers after its files are opened and before it takes part in raft.
///
/// # Errors
/// Fails if the WAL is an outdated copy, or if the store's hash differs from a peer's.
pub async fn check_opened<D: Disk>(
    parts: &MemberParts<D>,
    survey: &Survey,
    had_log: bool,
) -> Result<(), StartError> {
    parts.raft_thread.check_no_lost_entries(survey)?;
    if had_log { corruption::initial_check(&parts.state).await } else { Ok(()) }
}

/// Refuses to start on data marked as diverged or outvoted. A start rediscovers other damage by itself, but without
/// `SelfRepair` it does not compare its data with its peers.
fn refuse_different_data<D>(files: &RepairFiles<D>, fault: &DataFault) -> Result<(), StartError> {
    let marker = match fault {
        DataFault::Outvoted(_) => OUTVOTED,
        DataFault::Damage(damage) if damage.kind == DamageKind::Divergence => DAMAGE,
        _ => return Ok(()),
    };
    Err(StartError::Bootstrap(format!(
        "this member was stopped because {fault}. Start it with SelfRepair, or delete {} to serve this data",
        files.paths.member.join(marker).display()
    )))
}

/// Returns whether a member with `fault` enters standby instead of exiting.
pub fn can_enter_standby<D: Disk>(
    config: &Config,
    files: &RepairFiles<D>,
    fault: &DataFault,
) -> bool {
    fault.allows_standby(config)
        && (matches!(fault, DataFault::OtherHistory { .. } | DataFault::FullDisk(_))
            || has_peers(config, files))
}

/// Called when the member has just learned of its removal. Returns whether it was replaced automatically while its
/// volume was missing, in which case it rejoins the cluster.
pub(crate) async fn was_replaced(member: &MemberState) -> bool {
    let local_urls = member.cluster.peer_urls(member.member_id.get());
    let Some(urls) = local_urls.filter(|_| member.config.has(Gate::AutoJoin)) else { return false };
    let survey = monitor::survey_members(member).await;
    survey.has_replaced(member.identity.as_caller(), &urls, &member.identity.history())
}

/// Called when the member has just learned of its removal. A restore with the old token gives a member its original id
/// again, which the cluster from before the restore may have removed.
///
/// # Errors
/// Fails if the notice may have come from that cluster. The data is then still needed.
pub(crate) async fn refuse_foreign_removal(member: &MemberState) -> Result<(), StartError> {
    let id = member.member_id;
    let history = member.identity.history();
    let local_urls = member.cluster.peer_urls(id.get());
    let Some(urls) = local_urls.filter(|_| history.began_with_restore()) else { return Ok(()) };
    let survey = monitor::survey_members(member).await;
    if !survey.may_be_foreign_removal(member.identity.as_caller(), &urls, &history) {
        if history.is_unused() {
            tracing::warn!(
                "this member was restored from a snapshot, and has never served. If the members that report its \
                 removal have not been restored yet, keep its data, restore them, and start it again"
            );
        }
        return Ok(());
    }
    Err(StartError::Bootstrap(format!(
        "this member was restored from a snapshot, but the cluster that runs at its peers' addresses has removed its \
         ID {id:x}. Keep {}. Stop the old members, restore the same snapshot on them, and start this member again. \
         A restore of all members with a new --initial-cluster-token also avoids the conflict. Only if the running \
         cluster has the data that you want, add this machine to it as a new member",
        member.config.data_dir.display()
    )))
}

/// Returns the exit message for a member that will not be repaired.
pub fn advice<D: Disk>(config: &Config, files: &RepairFiles<D>, damage: &Damage) -> String {
    damage.with_advice(config, has_peers(config, files), files.peers().map(|peers| peers.member_id))
}

fn has_peers<D: Disk>(config: &Config, files: &RepairFiles<D>) -> bool {
    !survey::remote_peer_urls(config, files.peers().as_ref()).is_empty()
}

async fn survey_peers<D: Disk>(
    state: &mut StandbyState<'_, D, impl StandbyHost>,
    is_waiting: bool,
) -> Survey {
    let config = state.config;
    let others = state.survey_targets();
    let waiting = state.endpoints.phase().expects_help().then(|| state.own_urls().to_vec());
    let standby = match state.endpoints.phase() {
        Phase::Waiting(reason) => Some((state.own_urls().to_vec(), reason.name().to_owned())),
        _ => None,
    };
    let (request, timeout) = match is_waiting {
        // The timeout covers connecting, the TLS handshake, the request and a read index.
        true => (
            StatusRequest { confirm: true, waiting: waiting.unwrap_or_default(), standby },
            3 * config.election_timeout,
        ),
        false => (StatusRequest::default(), config.election_timeout.min(CHECK_TIMEOUT_MAX)),
    };
    let cluster_id = state.saved.as_ref().map(|saved| saved.cluster_id);
    let survey = Survey::collect(state.host.client(), cluster_id, &others, &request, timeout).await;
    state.keep_known_callers(survey)
}

async fn step<D: Disk>(
    state: &mut StandbyState<'_, D, impl StandbyHost>,
    survey: &Survey,
) -> Result<Step, StartError> {
    match state.fault.clone() {
        Some(DataFault::Damage(damage)) if damage.kind == DamageKind::Member => {
            join::step(state, survey, Some(&damage)).await
        }
        Some(DataFault::Damage(damage)) => download_store::step(state, survey, &damage).await,
        Some(DataFault::FullDisk(full_disk)) => Ok(await_space::step(state, survey, &full_disk)),
        None if state.should_auto_join() => join::step(state, survey, None).await,
        None if !state.has_log => {
            first_start::refuse_if_peers_restored(state.config, survey).map(|()| Step::Start)
        }
        _ => intact::step(state, survey),
    }
}

/// Periodically logs why the member is waiting.
fn report(wait: &Wait, survey: &Survey, next_report: &mut Instant) {
    if clock::now() >= *next_report {
        *next_report = clock::now() + REPORT_INTERVAL;
        let awaited = match wait.reason {
            WaitReason::FullDisk => "space on the disk",
            _ => "the other members",
        };
        tracing::error!(
            "this-member-has" = wait.local_state,
            others = ?survey.describe(),
            error = wait.cause,
            "what-to-do" = wait.advice,
            "waiting for {awaited}; no file was changed"
        );
    }
}
