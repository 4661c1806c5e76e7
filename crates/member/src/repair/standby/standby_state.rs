//! The state shared by the standby steps: the member's files, any fault found in them, and the status reported to
//! peers.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use etched_cluster::initial::ClusterState;
use etched_datadir::error::StartError;
use etched_datadir::load::OpenedFile;
use etched_datadir::paths::Paths;
use etched_settings::{Config, Gate};
use etched_storage::Options;
use etched_system::shell_quote;
use etched_wal::disk::{Disk, OpenMode};

use super::endpoints::StandbyEndpoints;
use super::replace_store::LocalLog;
use crate::lifecycle::WaitReason;
use crate::peers::links::client::PeerClient;
use crate::repair::evidence::damage::{Damage, DataFault, and_wal_dir};
use crate::repair::evidence::files::{PeersFile, RepairFiles};
use crate::repair::evidence::history::LogHistory;
use crate::repair::protocol::survey::{self, Survey};
use crate::repair::protocol::ticket::{self, JoinSecret};
use crate::repair::protocol::{Standby, Status};
use crate::start::bootstrap::initial_cluster::InitialCluster;
use crate::state::clock;

/// Maximum number of processes to query, however many have contacted this member.
const PEERS_MAX: usize = 64;

/// The services that a member in standby needs from its host process.
pub trait StandbyHost {
    fn client(&self) -> &PeerClient;

    /// Serves the peer and metrics ports until [`Start::prepare`](super::Start::prepare) returns.
    ///
    /// # Errors
    /// Fails if a port cannot be opened.
    fn listen(&self, endpoints: Arc<StandbyEndpoints>) -> Result<(), StartError>;

    /// Returns whether to stop waiting for the peers.
    fn should_stop(&self) -> bool;

    /// The function that opens a store's file.
    fn open_store(
        &self,
    ) -> impl Fn(&Path, Options) -> etched_storage::Result<OpenedFile> + Send + 'static;

    /// Runs `work`, which may block on the disk, on another thread.
    fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T>;
}

/// The result of one round.
pub(super) enum Step {
    Start,
    /// The member starts with a new store, or with the given new id.
    Repaired(Option<InitialCluster>),
    Wait(Wait),
}

/// Why a member waits, for the operator.
pub(super) struct Wait {
    pub(super) reason: WaitReason,
    pub(super) local_state: String,
    pub(super) cause: String,
    pub(super) advice: String,
}

impl Step {
    /// Waits because a peer rejected the request with `refusal`, or because no peer can help.
    pub(super) fn wait_for_peers(local_state: &str, refusal: Option<String>) -> Self {
        let advice = match refusal {
            Some(_) => "this member retries automatically. If the error persists, fix its cause",
            None => {
                "start the other members; a new cluster needs all of them. If a quorum has lost its data permanently, \
                 stop all members, and run etchedutl recover on their data directories"
            }
        };
        let cause = refusal.unwrap_or_else(|| {
            "the other members have no quorum that can help this member".to_owned()
        });
        Self::Wait(Wait {
            reason: WaitReason::NeedsPeers,
            local_state: local_state.to_owned(),
            cause,
            advice: advice.to_owned(),
        })
    }

    /// Waits because the peers have a different log history.
    pub(super) fn wait_on_fork(config: &Config, survey: &Survey, local_state: &str) -> Self {
        let cause = DataFault::OtherHistory { history: LogHistory::default(), others: Vec::new() }
            .to_string();
        let dir = shell_quote(&config.data_dir);
        let wal = and_wal_dir(config);
        let prerequisite =
            if survey.has_quorum() { "" } else { "start them until they have a quorum, and " };
        let advice = format!(
            "during a restore or a rollback, continue until it is complete on all members. Otherwise decide which \
             side has the right data. If the others are right, {prerequisite}replace this member: \
             ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member remove ID, ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member add \
             NAME --peer-urls PEER_URL, move {dir}{wal} away, and start it with --initial-cluster-state existing. If \
             this one is right, stop all members, and run etchedutl recover on {dir}"
        );
        Self::Wait(Wait {
            reason: WaitReason::OtherHistory,
            local_state: local_state.to_owned(),
            cause,
            advice,
        })
    }
}

/// The state of a member in standby.
pub(super) struct StandbyState<'r, D, M> {
    pub(super) config: &'r Config,
    pub(super) secret: Option<&'r JoinSecret>,
    pub(super) files: &'r RepairFiles<D>,
    pub(super) host: &'r M,
    pub(super) endpoints: Arc<StandbyEndpoints>,
    pub(super) fault: Option<DataFault>,
    pub(super) saved: Option<PeersFile>,
    pub(super) has_log: bool,
    pub(super) began: Instant,
    /// The donors whose store transfer failed, with one entry per failure.
    pub(super) failed_donors: Vec<u64>,
    /// The most recently seen index of a donor's store from which the local WAL could not continue.
    pub(super) unusable_index: Option<u64>,
    /// Whether any peer has reported that the member at the local URLs has served clients.
    pub(super) has_served: bool,
    peer_urls: Vec<Vec<String>>,
    log: Option<Arc<(LocalLog, LogHistory)>>,
}

impl<'r, D: Disk, M: StandbyHost> StandbyState<'r, D, M> {
    /// Creates the standby state, and runs the checks that need no peer.
    pub(super) fn new(
        config: &'r Config,
        secret: Option<&'r JoinSecret>,
        files: &'r RepairFiles<D>,
        host: &'r M,
        fault: Option<DataFault>,
    ) -> Result<Self, StartError> {
        let saved = files.peers();
        let has_log = etched_wal::exists(&files.disk, &files.paths.wal)?;
        if !has_log {
            refuse_misplaced_data(config, files, saved.as_ref())?;
            if fault.is_none() && has_store_with_data(files, host, saved.is_some()) {
                return Err(StartError::LogMissing { dir: files.paths.wal.clone() });
            }
        }
        let mut peer_urls = survey::remote_peer_urls(config, saved.as_ref());
        // The status is public, so omit the detailed reason for the damage, which may contain a key.
        let damage = match &fault {
            Some(DataFault::Damage(damage)) => {
                tracing::error!(
                    kind = damage.kind.name(),
                    error = damage.reason,
                    "this member is damaged, and repairs itself"
                );
                if let Some(refusal) = files.repair_limit_error() {
                    return Err(StartError::Bootstrap(format!("{}. {refusal}", damage.reason)));
                }
                Some(format!("it has damage of the kind {}", damage.kind.name()))
            }
            Some(DataFault::FullDisk(full_disk)) => {
                let others =
                    full_disk.members.iter().filter(|member| member.id != full_disk.own.member_id);
                peer_urls = others.map(|member| member.peer_urls.clone()).collect();
                Some("its disk is full".to_owned())
            }
            _ => has_log
                .then(|| "its data is inconsistent with the data of the other members".to_owned()),
        };
        if let Some(DataFault::OtherHistory { others: forked_urls, .. }) = &fault
            && !forked_urls.is_empty()
        {
            peer_urls.clone_from(forked_urls);
        }
        let standby = Standby {
            damage,
            nonce: ticket::nonce(),
            digest: Vec::new(),
            log: None,
            peer_urls: known_urls(config, saved.as_ref()),
        };
        let endpoints =
            Arc::new(StandbyEndpoints::new(standby, fault.as_ref(), files.past_repairs()));
        endpoints.set_free_bytes(files.free_bytes());
        Ok(Self {
            config,
            secret,
            files,
            host,
            endpoints,
            fault,
            saved,
            has_log,
            peer_urls,
            began: clock::now(),
            failed_donors: Vec::new(),
            unusable_index: None,
            has_served: false,
            log: None,
        })
    }

    /// Returns whether the member has no WAL and uses `AutoJoin` to find its cluster.
    pub(super) fn should_auto_join(&self) -> bool {
        !self.has_log && self.config.discovery.is_none() && self.config.has(Gate::AutoJoin)
    }

    /// Returns whether a start could succeed if the disk fault was transient.
    pub(super) fn may_have_healed(&self) -> bool {
        self.has_log
            && matches!(self.fault, Some(DataFault::Damage(_)))
            && self.files.damage().is_none()
    }

    /// Returns the URLs of the peers to query. The flags of a member without data may list only part of its cluster.
    pub(super) fn survey_targets(&self) -> Vec<Vec<String>> {
        let mut callers = self.endpoints.callers.take();
        let is_new =
            |urls: &Vec<String>| !self.peer_urls.iter().flatten().any(|url| urls.contains(url));
        callers.retain(|urls| !self.has_log && self.peer_urls.len() < PEERS_MAX && is_new(urls));
        [self.peer_urls.clone(), callers].concat()
    }

    /// Filters the responses of the unknown processes that contacted this member, keeping only those whose cluster has
    /// a member at the local URLs. The remaining processes are included in later surveys.
    pub(super) fn keep_known_callers(&mut self, mut survey: Survey) -> Survey {
        for (urls, status) in survey.0.split_off(self.peer_urls.len()) {
            if let Ok(Status::Running(view)) = &status
                && survey::find_by_urls(&view.members, &self.config.advertise_peer_urls).is_some()
            {
                self.peer_urls.push(urls.clone());
                survey.0.push((urls, status));
            }
        }
        survey
    }

    /// Returns the WAL and its history, reading them on first use. Returns `None` while a thread from the previous run
    /// still holds the WAL's lock.
    pub(super) fn log(&mut self) -> Result<Option<Arc<(LocalLog, LogHistory)>>, StartError> {
        if self.log.is_none() {
            let log = match LocalLog::read(self.files) {
                Err(StartError::Wal(etched_wal::Error::Locked { .. })) => return Ok(None),
                log => log?,
            };
            let saved = self.saved.as_ref().filter(|saved| saved.member_id == log.caller.member_id);
            let mut history = match &self.fault {
                Some(DataFault::OtherHistory { history, .. }) => history.clone(),
                _ => log.history(saved.map(|saved| saved.history.clone()).unwrap_or_default()),
            };
            if history.restored.is_some() && matches!(self.fault, Some(DataFault::Damage(_))) {
                // Use the saved origin, because the damaged store no longer shows which snapshot it was restored from.
                history.origin = saved.and_then(|saved| saved.history.origin);
            }
            self.endpoints.standby.lock().log = Some((log.last().0, history.clone()));
            self.log = Some(Arc::new((log, history)));
        }
        Ok(self.log.clone())
    }

    /// Returns the peer URLs that the cluster has for this member. A member with data ignores the URLs in its flags.
    pub(super) fn own_urls(&self) -> &[String] {
        let own = self.saved.as_ref().and_then(PeersFile::own);
        own.map_or(&self.config.advertise_peer_urls, |own| &own.peer_urls)
    }

    /// Builds the error for a member that no peer can repair.
    pub(super) fn unrepairable_error(&self, damage: &Damage, survey: &Survey) -> StartError {
        let id = survey.listed_at(self.own_urls()).next().map(|member| member.id);
        StartError::Bootstrap(format!(
            "{}. No other member can repair this one: they run etcd or an older etched, lack the gate {}, or belong to \
             another cluster",
            damage.with_advice(self.config, true, id),
            damage.kind.gate().name()
        ))
    }
}

/// Returns all URLs under which peers may know this member.
fn known_urls(config: &Config, saved: Option<&PeersFile>) -> Vec<String> {
    let configured = config.first_members().into_iter().find(|member| member.name == config.name);
    let saved = saved.and_then(PeersFile::own);
    let mut urls = config.advertise_peer_urls.clone();
    urls.extend(configured.into_iter().flat_map(|own| own.peer_urls));
    urls.extend(saved.into_iter().flat_map(|own| own.peer_urls.clone()));
    urls
}

/// Fails if the log seems to be missing only because a directory setting is wrong.
fn refuse_misplaced_data<D: Disk>(
    config: &Config,
    files: &RepairFiles<D>,
    saved: Option<&PeersFile>,
) -> Result<(), StartError> {
    let disk = &files.disk;
    let dir = &config.data_dir;
    etched_datadir::restore::check_no_unfinished(disk, dir)?;
    if config.initial_cluster_state == ClusterState::New {
        etched_datadir::data_below::check(disk, dir)?;
    }
    let wal_dir = saved.map(|saved| Paths::below(dir, saved.wal_dir.clone()).wal);
    // A restore without `--wal-dir` puts the WAL in the default directory.
    let default = files.paths.default_wal();
    match wal_dir
        .into_iter()
        .chain([default])
        .find(|wal_dir| etched_wal::exists(disk, wal_dir).unwrap_or(false))
    {
        Some(wal_dir) => Err(StartError::Bootstrap(format!(
            "there is no write-ahead log in {}, but this member has one in {}: start it with --wal-dir {}",
            files.paths.wal.display(),
            wal_dir.display(),
            shell_quote(&wal_dir)
        ))),
        None => Ok(()),
    }
}

/// Returns whether a non-empty store exists. An interrupted first start leaves an empty store and no WAL. A store that
/// cannot be opened counts as non-empty if `has_run` is set.
fn has_store_with_data<D: Disk>(
    files: &RepairFiles<D>,
    host: &impl StandbyHost,
    has_run: bool,
) -> bool {
    let store = &files.paths.store;
    let options = Options { create: false, has_log: true, ..Options::default() };
    files.disk.open(store, OpenMode::Read).is_ok()
        && host.open_store()(store, options).map_or(has_run, |(_, opened)| opened.applied.index > 0)
}

pub(super) fn io(action: &str) -> impl FnOnce(std::io::Error) -> StartError {
    move |source| StartError::Io { action: action.to_owned(), source }
}
