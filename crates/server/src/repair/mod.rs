//! Repairs a member before it starts, or lets one without data join its cluster.
//!
//! ```text
//! damage, or no data ──> standby: ask the others until one can help ──> its store, or a new id ──> start
//! start ── fails with damage ──^
//! ```
//! [`etched_member::repair`] has the rules. This module has the waiting, the ports and the threads.

mod standby;

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use etched_datadir::error::StartError;
use etched_member::bootstrap::initial_cluster::InitialCluster;
use etched_member::config::Config;
use etched_member::peers::ask::{PeerClient, PeerRequest};
use etched_member::peers::receive_snapshot::IncomingSnapshot;
use etched_member::repair::damage::{Damage, Kind};
use etched_member::repair::files::RepairFiles;
use etched_member::repair::protocol::{
    self, CallError, Caller, ClusterView, JOIN, JoinRequest, Joined, MARK, STORE, Status,
    StatusRequest,
};
use etched_member::repair::store::{self, OwnLog, Replacement};
use etched_member::repair::survey::{self, FirstStart, Survey};
use etched_member::repair::{self, AUTO_JOIN, SELF_REPAIR, join};
use etched_storage::Storage;
use etched_wal::disk::RealDisk;
use http::StatusCode;
use tokio::sync::mpsc;
use tokio::task::LocalSet;

use crate::listen::Ports;
use crate::tls_settings::TlsSettings;

/// The pause before the others are asked again.
const PAUSE: Duration = Duration::from_millis(250);
/// The time between two log lines of a member that waits.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// A start waits no longer than this for members that do not answer whether its log is an older copy.
const CHECK_WAIT_MAX: Duration = Duration::from_secs(2);
/// After so many transfers of the store that have failed, the member ends.
const TRANSFERS_MAX: u32 = 3;
/// Parts of a store that may wait for the disk.
const PARTS: usize = 8;

/// What the others have told a member that is about to start.
#[derive(Debug, Default)]
pub(crate) struct Briefing {
    /// Set if it has just got its id.
    pub(crate) joined: Option<InitialCluster>,
    pub(crate) survey: Survey,
}

/// One start of a member, with the repairs that it needs.
pub(crate) struct Repairs<'r> {
    pub(crate) config: &'r Config,
    pub(crate) ports: &'r Ports,
    /// Whether to stop waiting for the others.
    pub(crate) gives_up: &'r dyn Fn() -> bool,
}

impl Repairs<'_> {
    /// Calls `start`, after a repair if there is `damage` or if `start` finds some.
    ///
    /// # Errors
    /// That of `start`, or why the member cannot be repaired.
    pub(crate) fn start<T>(
        &self,
        damage: Option<Damage>,
        start: impl Fn(Briefing) -> Result<T, StartError>,
    ) -> Result<T, StartError> {
        let (config, files) = (self.config, self.files());
        if config.force_new_cluster {
            files.clear_damage().map_err(io("remove the record of damage"))?;
        }
        let mut damage =
            damage.or_else(|| files.damage()).filter(|damage| self.is_possible(damage));
        // A store may be damaged together with its log, and that shows only during its repair.
        let mut repairs_left = 2;
        loop {
            let error = match self.prepare(damage.as_ref()).and_then(&start) {
                Ok(started) => return Ok(started),
                Err(error) => error,
            };
            damage = Damage::of_start(&error, &RealDisk, &config.paths())
                .filter(|damage| self.is_possible(damage));
            if damage.is_none() || repairs_left == 0 {
                return Err(error);
            }
            repairs_left -= 1;
        }
    }

    /// Whether there are other members, and the settings allow this repair.
    pub(crate) fn is_possible(&self, damage: &Damage) -> bool {
        damage.kind.is_allowed(self.config) && !self.others().is_empty()
    }

    /// The line with which a member ends that is not repaired.
    pub(crate) fn advice(&self, damage: &Damage) -> String {
        let member = self.files().peers().map(|peers| peers.member_id);
        damage.with_advice(self.config, !self.others().is_empty(), member)
    }

    fn files(&self) -> RepairFiles<RealDisk> {
        RepairFiles::new(RealDisk, self.config)
    }

    fn others(&self) -> Vec<Vec<String>> {
        survey::others(self.config, self.files().peers().as_ref())
    }

    fn prepare(&self, damage: Option<&Damage>) -> Result<Briefing, StartError> {
        let (config, others) = (self.config, self.others());
        let paths = config.paths();
        let has_log = etched_wal::exists(&RealDisk, &paths.wal)?;
        let is_empty = !has_log && config.discovery.is_none();
        let waits = damage.is_some() || is_empty && config.is_on(AUTO_JOIN);
        let checks = has_log && config.is_on(SELF_REPAIR) && !config.force_new_cluster;
        if others.is_empty() || !waits && !checks {
            return Ok(Briefing::default());
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(io("start a runtime"))?;
        let _inside = runtime.enter();
        let sides = TlsSettings::new(config)?;
        let client = sides.dialing(config)?;
        if !waits {
            let wait = config.election_timeout.min(CHECK_WAIT_MAX);
            let survey =
                runtime.block_on(Survey::take(&client, &others, &StatusRequest::default(), wait));
            return Ok(Briefing { joined: None, survey });
        }
        if let Some(damage) = damage {
            tracing::error!(
                kind = damage.kind.name(),
                error = damage.reason,
                "this member is damaged, and repairs itself"
            );
            if let Some(refusal) = self.files().refusal() {
                return Err(StartError::Bootstrap(format!("{}. {refusal}", damage.reason)));
            }
        }
        let (tasks, nonce) = (LocalSet::new(), RandomState::new().hash_one(Instant::now()));
        let status = Status::Standby { damage: damage.map(|damage| damage.reason.clone()), nonce };
        let metrics = repair::state::metrics(&self.files().history(), damage.is_some());
        self.ports.release();
        standby::listen(&tasks, config, &sides, self.ports, standby::Pages { status, metrics })?;
        let mut standby = Standby {
            repairs: self,
            client,
            others,
            nonce,
            next_report: Instant::now() + config.election_timeout,
        };
        let joined = tasks.block_on(&runtime, async {
            match damage {
                Some(damage) if damage.kind != Kind::Member => {
                    standby.replace_store(damage).await.map(|()| None)
                }
                _ => standby.join(damage).await,
            }
        });
        self.ports.release();
        Ok(Briefing { joined: joined?, survey: Survey::default() })
    }
}

/// A member that waits for the help of the others.
struct Standby<'s> {
    repairs: &'s Repairs<'s>,
    client: PeerClient,
    others: Vec<Vec<String>>,
    nonce: u64,
    next_report: Instant,
}

impl Standby<'_> {
    async fn survey(&self) -> Survey {
        // Connecting, TLS, the request and a read index.
        let config = self.repairs.config;
        let request = StatusRequest { confirm: true, waiting: config.advertise_peer_urls.clone() };
        Survey::take(&self.client, &self.others, &request, 3 * config.election_timeout).await
    }

    /// Waits a moment before the next attempt, and says from time to time why.
    async fn pause(
        &mut self,
        has: &str,
        refusal: Option<String>,
        survey: &Survey,
    ) -> Result<(), StartError> {
        let advice = match refusal {
            Some(_) => "this member asks again by itself. If the error stays, remove its cause",
            None => {
                "start the other members; a new cluster needs all of them. If a quorum has lost its data for good, stop \
                 all members, and give their data directories to etchedutl recover"
            }
        };
        let why =
            refusal.unwrap_or_else(|| "the other members are no quorum that can help".to_owned());
        if (self.repairs.gives_up)() {
            return Err(StartError::Bootstrap(format!(
                "this member has {has}, and cannot start: {why}"
            )));
        }
        if Instant::now() >= self.next_report {
            self.next_report = Instant::now() + REPORT_INTERVAL;
            tracing::error!(
                "this-member-has" = has,
                others = ?survey.describe(),
                error = why,
                "what-to-do" = advice,
                "waiting for the other members; no file was changed"
            );
        }
        tokio::time::sleep(PAUSE).await;
        Ok(())
    }

    /// The error of a member that none of the others can help.
    fn hopeless(&self, damage: &Damage, survey: &Survey) -> StartError {
        let config = self.repairs.config;
        let advice = damage.with_advice(config, true, survey.id_at(&config.advertise_peer_urls));
        let gate = if damage.kind == Kind::Member { AUTO_JOIN } else { SELF_REPAIR };
        StartError::Bootstrap(format!(
            "{advice}. No other member can repair this one: they run etcd or an older etched, lack the gate {gate}, or \
             belong to another cluster"
        ))
    }

    async fn replace_store(&mut self, damage: &Damage) -> Result<(), StartError> {
        let log = loop {
            match OwnLog::read(&self.repairs.files()) {
                // The thread of the log ends a moment after its member.
                Err(StartError::Wal(error @ etched_wal::Error::Locked { .. })) => {
                    self.pause(&damage.reason, Some(error.to_string()), &Survey::default()).await?;
                }
                log => break log?,
            }
        };
        let has = format!("{}, but no usable store: {}", log.describe(), damage.reason);
        let can = |view: &ClusterView| view.sends_store && view.cluster_id == log.caller.cluster_id;
        let mut transfers = 0;
        loop {
            let survey = self.survey().await;
            if survey.is_hopeless(can) {
                return Err(self.hopeless(damage, &survey));
            }
            let refusal = match survey.helper(can) {
                Some(urls) => match self.transfer(urls, &log, damage).await {
                    Ok(Ok(())) => return Ok(()),
                    Ok(Err(error)) if transfers + 1 == TRANSFERS_MAX => return Err(error),
                    Ok(Err(error)) => {
                        transfers += 1;
                        Some(error.to_string())
                    }
                    Err(refusal) => Some(refusal.to_string()),
                },
                None => None,
            };
            self.pause(&has, refusal, &survey).await?;
        }
    }

    /// Gets the store of the member at `urls`. The outer error is a refusal, and the inner one a failure on the way.
    async fn transfer(
        &self,
        urls: &[String],
        log: &OwnLog,
        damage: &Damage,
    ) -> Result<Result<(), StartError>, CallError> {
        let (config, files, began) = (self.repairs.config, self.repairs.files(), Instant::now());
        let request = PeerRequest::post(STORE, serde_json::to_vec(&log.caller).unwrap_or_default());
        let opened = self.client.download(urls, &request, 3 * config.request_timeout()).await;
        let (head, mut body) =
            opened.map_err(|error| CallError::Failed(error.to_string()))?.into_parts();
        let mark = head.headers.get(MARK).and_then(|header| store::read_mark(header.as_bytes()));
        let Some(mark) = mark.filter(|_| head.status == StatusCode::OK) else {
            let text = body.chunk().await.ok().flatten().unwrap_or_default();
            return Err(CallError::of(head.status, &text));
        };
        let (sender, pieces) = mpsc::channel(PARTS);
        let (index, config, log, damage) =
            (mark.index, config.clone(), log.clone(), damage.clone());
        let replaced = tokio::task::spawn_blocking(move || {
            let replacement = Replacement {
                files: &files,
                config: &config,
                log: &log,
                damage: &damage,
                open: &Storage::open,
            };
            replacement.run(&mark, IncomingSnapshot { are_rows: true, pieces })
        });
        // Without the last piece, which is None, the store counts as incomplete.
        while let Ok(piece) = body.chunk().await {
            let is_last = piece.is_none();
            if sender.send(piece).await.is_err() || is_last {
                break;
            }
        }
        drop(sender);
        let aside = replaced.await.map_err(|error| CallError::Failed(error.to_string()))?;
        Ok(aside.map(|aside| {
            tracing::warn!(
                from = urls.join(","),
                index,
                took = ?began.elapsed(),
                "damaged-files" = aside,
                "repaired this member with the store of another one"
            );
        }))
    }

    /// Returns the cluster that has given this member an id. None if it is to start as its flags say.
    async fn join(
        &mut self,
        damage: Option<&Damage>,
    ) -> Result<Option<InitialCluster>, StartError> {
        let (config, files) = (self.repairs.config, self.repairs.files());
        let known =
            files.peers().map(|of| Caller { cluster_id: of.cluster_id, member_id: of.member_id });
        let request = JoinRequest {
            former: OwnLog::read(&files).map(|log| log.caller).ok().or(known),
            token: join::token(config),
            name: config.name.clone(),
            peer_urls: config.advertise_peer_urls.clone(),
            nonce: self.nonce,
        };
        let has = damage.map_or("no log", |damage| &damage.reason);
        let mut has_served = damage.is_some();
        loop {
            let survey = self.survey().await;
            has_served |= survey.has_served(&config.advertise_peer_urls);
            let step = if has_served { FirstStart::Join } else { survey.first_start(config) };
            let helper = survey.helper(|view| view.admits).filter(|_| step == FirstStart::Join);
            match damage {
                _ if step == FirstStart::AsConfigured => return Ok(None),
                Some(damage) if survey.is_hopeless(|view| view.admits) => {
                    return Err(self.hopeless(damage, &survey));
                }
                // The start refuses what it would refuse without the gate.
                None if survey.is_hopeless(|view| view.admits) => {
                    tracing::warn!(
                        "this member has the gate {AUTO_JOIN}, but the running ones do not"
                    );
                    return Ok(None);
                }
                _ => {}
            }
            let mut refusal = None;
            if let Some(urls) = helper {
                match protocol::call(
                    &self.client,
                    urls,
                    JOIN,
                    &request,
                    4 * config.request_timeout(),
                )
                .await
                {
                    Ok(joined) => return self.begin_anew(joined, damage, has_served).map(Some),
                    Err(error) => refusal = Some(error.to_string()),
                }
            }
            self.pause(has, refusal, &survey).await?;
        }
    }

    /// Sets the old files aside, now that the cluster has removed their member.
    fn begin_anew(
        &self,
        joined: Joined,
        damage: Option<&Damage>,
        has_served: bool,
    ) -> Result<InitialCluster, StartError> {
        let (files, Joined { cluster_id, member_id, members }) = (self.repairs.files(), joined);
        let without_log = Damage { kind: Kind::Member, reason: "its log is gone".to_owned() };
        let has_store = self.repairs.config.paths().store.exists();
        let aside = damage.or(has_store.then_some(&without_log)).map(|damage| {
            files.free_space();
            files.set_aside(damage)
        });
        let aside = aside.transpose().map_err(io("set the damaged files aside"))?;
        let id = format!("{member_id:x}");
        if has_served {
            files.repaired(Kind::Member).map_err(io("record the repair"))?;
            tracing::warn!(
                "local-member-id" = id,
                "damaged-files" = aside,
                "replaced this member: it joins again with a new id"
            );
        } else {
            files.clear_damage().map_err(io("record the repair"))?;
            tracing::info!("local-member-id" = id, "joining the running cluster");
        }
        Ok(InitialCluster { member_id, cluster_id, first: Vec::new(), remotes: members })
    }
}

fn io(action: &str) -> impl FnOnce(std::io::Error) -> StartError {
    move |source| StartError::Io { action: action.to_owned(), source }
}
