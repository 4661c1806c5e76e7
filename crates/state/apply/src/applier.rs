//! Applies committed entries. Only this module changes replicated state.
//!
//! ```text
//! entries ──apply──> one ApplyResult per entry: the response, and side effects that the member handles or logs
//!    └───finish_batch──> BatchChanges: rows for the database file, watch streams to wake
//! ```
//! The applier processes entries in log order, and behaves identically in a running server, during WAL replay and in
//! tests. It starts no thread, and uses neither random numbers nor a clock. The `now` argument is only for the lessor,
//! whose expiry times are not replicated. Each entry has exactly the effect that it has in etcd, even if this server's
//! API would reject the request.

use std::time::Duration;

use bytes::Bytes;
use etched_cluster::conf_change::{Change, ConfChangeError};
use etched_cluster::member::Member;
use etched_cluster::state::Cluster;
use etched_cluster::version::{self, Version};
use etched_consensus::ConfChange;
use etched_lease::Lessor;
use etched_mvcc::{HashJob, Leases, ResponseMode, Revision, Store};
use etched_permissions::Caller;
use etched_proto::etcdserverpb as pb;
use etched_proto::raftpb::ConfState;
use etched_storage::{Applied, Commit, Table};
use etched_watch::WakeList;
use parking_lot::{Mutex, MutexGuard};

use crate::error::Error;
use crate::fatal::Fatal;
use crate::quota;
use crate::raft_request::{AuthRequest, Request};
use crate::response::ApplyResponse;
use crate::state::ReplicatedState;
use crate::users::permission_for;

/// Key in the `meta` table for the revision of the last finished compaction.
pub const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
/// Key in the `meta` table for the revision of the last scheduled compaction.
pub const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";

/// Settings of this member that apply depends on.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Whether the remaining TTLs of leases are persisted even if the cluster version is below 3.6. Members may differ
    /// in this setting, because no hash includes the remaining TTLs.
    pub persists_checkpoints: bool,
    /// Maximum number of learners in the cluster.
    pub max_learners: usize,
}

/// The result of one entry.
pub struct ApplyResult {
    pub response: Result<ApplyResponse, Error>,
    /// An infrequent side effect that the member must log, count or react to.
    pub notice: Option<Box<Notice>>,
}

/// A change that the member logs, counts or reacts to.
pub enum Notice {
    AlarmRaised {
        member_id: u64,
        kind: i32,
    },
    AlarmDisarmed {
        member_id: u64,
        kind: i32,
    },
    ClusterVersion {
        before: Option<String>,
        now: String,
    },
    /// `user` revoked the lease `id`, which deleted `keys`.
    LeaseRevoked {
        id: i64,
        user: String,
        keys: Vec<Bytes>,
    },
    /// An auth request was applied. `changed` says whether users or roles changed.
    Auth {
        request: Box<AuthRequest>,
        changed: bool,
    },
}

/// The changes of a batch of entries.
pub struct BatchChanges {
    /// The rows to write to the database file.
    pub commit: Commit,
    /// Bytes of the records in `commit`.
    pub record_bytes: usize,
    /// Watch streams that have something to send.
    pub wakes: WakeList,
    pub revoked_leases: bool,
}

/// The result of one step of a compaction.
pub struct SweepProgress {
    /// Number of records that can be removed from the database file.
    pub records: usize,
    /// The revision of the compaction, if this step completed it.
    pub finished: Option<i64>,
}

/// The counters that an entry can advance. Debug builds compare them before and after each entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Position {
    revision: i64,
    compact_revision: i64,
    /// Number of row changes in the current batch.
    rows: usize,
}

/// The sole writer of the replicated state.
pub struct Applier {
    store: Store,
    state: ReplicatedState,
    options: Options,
    /// Changes since the last batch.
    commit: Commit,
    revoked_leases: bool,
    notice: Option<Box<Notice>>,
    hash_jobs: Vec<HashJob>,
    /// The revision of the unfinished compaction, whose obsolete records have not all been removed yet.
    pending_compaction: Option<i64>,
}

impl Applier {
    /// Creates an applier. `state` must be at the same raft index as `store`.
    ///
    /// `first_rows` are the initial auth rows of a new database. They are written before the changes of the first
    /// entry.
    pub fn new(
        store: Store,
        state: ReplicatedState,
        options: Options,
        pending_compaction: Option<i64>,
        first_rows: Vec<etched_permissions::Row>,
    ) -> Self {
        let rows = first_rows.into_iter().map(storage_row).collect();
        Self {
            store,
            state,
            options,
            commit: Commit { rows, ..Commit::default() },
            revoked_leases: false,
            notice: None,
            hash_jobs: Vec::new(),
            pending_compaction,
        }
    }

    /// Applies the normal entry at `index` in a tool, which has no clock and no waiting client.
    ///
    /// # Errors
    /// As [`apply`](Self::apply).
    pub fn replay(
        &mut self,
        index: u64,
        caller: &Caller,
        request: Request,
    ) -> Result<ApplyResult, Fatal> {
        let wants_response = false;
        self.apply(index, caller, request, Duration::ZERO, wants_response)
    }

    /// Applies the normal entry at `index`. `wants_response` says whether a client waits for the response.
    ///
    /// # Errors
    /// [`Fatal`]: the member must stop.
    pub fn apply(
        &mut self,
        index: u64,
        caller: &Caller,
        request: Request,
        now: Duration,
        wants_response: bool,
    ) -> Result<ApplyResult, Fatal> {
        let mode = if wants_response { ResponseMode::Full } else { ResponseMode::Minimal };
        let before = cfg!(debug_assertions).then(|| self.position());
        let response = match self.dispatch(index, caller, request, now, mode) {
            Ok(response) => Ok(response),
            Err(Failure::Refused(error)) => Err(error),
            Err(Failure::Fatal(reason)) => return Err(Fatal::Store { index, reason }),
        };
        if let Some(before) = before {
            self.assert_effects(index, before, &response);
        }
        Ok(ApplyResult { response, notice: self.notice.take() })
    }

    fn position(&self) -> Position {
        Position {
            revision: self.store.current_revision(),
            compact_revision: self.store.compact_revision(),
            rows: self.commit.rows.len(),
        }
    }

    /// Checks that the changes made by entry `index` agree with its response.
    fn assert_effects(
        &self,
        index: u64,
        before: Position,
        response: &Result<ApplyResponse, Error>,
    ) {
        let after = self.position();
        let Ok(response) = response else {
            assert_eq!(after, before, "entry {index}: a rejected request changes nothing");
            assert!(self.notice.is_none(), "entry {index}: a rejected request has no side effect");
            return;
        };
        let added = after.revision - before.revision;
        match response {
            ApplyResponse::Put(_) => {
                assert_eq!(added, 1, "entry {index}: a Put adds exactly one revision");
            }
            ApplyResponse::DeleteRange(response) => assert_eq!(
                added,
                i64::from(response.deleted > 0),
                "entry {index}: a DeleteRange adds one revision if it deletes keys, and otherwise none"
            ),
            ApplyResponse::Txn(_) | ApplyResponse::LeaseRevoked => {
                assert!(
                    matches!(added, 0 | 1),
                    "entry {index}: all changes of an entry share one revision"
                );
            }
            _ => assert_eq!(added, 0, "entry {index}: only writes to keys add a revision"),
        }
        assert_eq!(
            after.compact_revision > before.compact_revision,
            matches!(response, ApplyResponse::Compacted { .. }),
            "entry {index}: every compaction, and nothing else, raises the compact revision"
        );
    }

    fn dispatch(
        &mut self,
        index: u64,
        caller: &Caller,
        request: Request,
        now: Duration,
        mode: ResponseMode,
    ) -> Result<ApplyResponse, Failure> {
        if let Some(error) = alarm_error(&self.state.cluster.read(), &request) {
            return Err(Failure::Refused(error));
        }
        self.authorize(caller, &request)?;
        let store = &mut self.store;
        let mut leases = LessorLeases(&self.state.lessor);
        Ok(match request {
            Request::Put(request) => ApplyResponse::Put(store.put(&request, &mut leases, mode)?),
            Request::DeleteRange(request) => {
                ApplyResponse::DeleteRange(store.delete_range(&request, &mut leases, mode)?)
            }
            Request::Txn(request) => ApplyResponse::Txn(store.txn(&request, &mut leases, mode)?),
            Request::Compaction(request) => self.compact(&request)?,
            Request::LeaseGrant(request) => self.grant_lease(&request, now)?,
            Request::LeaseRevoke(request) => self.revoke_lease(request.id, caller)?,
            Request::LeaseCheckpoint(request) => self.checkpoint_leases(&request, now),
            Request::Alarm(request) => self.alarm(&request),
            Request::Auth(request) => self.apply_auth(request, index)?,
            Request::ClusterVersionSet(request) => self.set_cluster_version(request.ver)?,
            Request::ClusterMemberAttrSet(request) => {
                let attributes = request.member_attributes.unwrap_or_default();
                self.change_cluster(|cluster| {
                    cluster.set_attributes(
                        request.member_id,
                        attributes.name,
                        attributes.client_urls,
                    )
                })
            }
            Request::DowngradeInfoSet(request) => {
                self.change_cluster(|cluster| cluster.set_downgrade(request.enabled, request.ver))
            }
        })
    }

    /// Checks permissions as of this position in the raft log, not as of the proposal.
    fn authorize(&self, caller: &Caller, request: &Request) -> Result<(), Failure> {
        let users = &self.state.users;
        if users.is_enabled()
            && let Some(action) = permission_for(request)
        {
            users.authorize(caller, action, &self.state).map_err(Failure::Refused)?;
        }
        Ok(())
    }

    fn apply_auth(
        &mut self,
        request: Box<AuthRequest>,
        index: u64,
    ) -> Result<ApplyResponse, Failure> {
        let (response, rows) = self.state.users.apply(&request, index).map_err(Failure::Refused)?;
        self.notify(Notice::Auth { request, changed: !rows.is_empty() });
        self.commit.rows.extend(rows.into_iter().map(storage_row));
        Ok(ApplyResponse::Auth(Box::new(response)))
    }

    fn notify(&mut self, notice: Notice) {
        self.notice = Some(Box::new(notice));
    }

    fn compact(&mut self, request: &pb::CompactionRequest) -> Result<ApplyResponse, Failure> {
        let job = self.store.compact(request.revision)?;
        self.hash_jobs.push(job);
        self.pending_compaction = Some(request.revision);
        Ok(ApplyResponse::Compacted { physical: request.physical })
    }

    fn grant_lease(
        &mut self,
        request: &pb::LeaseGrantRequest,
        now: Duration,
    ) -> Result<ApplyResponse, Failure> {
        let granted = self.state.lessor.lock().grant(request.id, request.ttl, now)?;
        self.commit.rows.push((Table::Lease, granted.row.key, granted.row.value));
        Ok(ApplyResponse::LeaseGranted { id: request.id, ttl: granted.ttl })
    }

    fn revoke_lease(&mut self, id: i64, caller: &Caller) -> Result<ApplyResponse, Failure> {
        let revoked = self.state.lessor.lock().revoke(id)?;
        self.store.delete_keys(&revoked.keys, &mut LessorLeases(&self.state.lessor));
        self.commit.rows.push((Table::Lease, revoked.row.key, revoked.row.value));
        self.revoked_leases = true;
        self.notify(Notice::LeaseRevoked { id, user: caller.username.clone(), keys: revoked.keys });
        Ok(ApplyResponse::LeaseRevoked)
    }

    fn checkpoint_leases(
        &mut self,
        request: &pb::LeaseCheckpointRequest,
        now: Duration,
    ) -> ApplyResponse {
        // As in etcd, a per-member option affects whether the remaining TTL is persisted.
        let persist =
            self.options.persists_checkpoints || self.state.cluster.read().version_at_least(3, 6);
        let mut lessor = self.state.lessor.lock();
        for checkpoint in &request.checkpoints {
            let row = lessor.checkpoint(checkpoint.id, checkpoint.remaining_ttl, persist, now);
            self.commit.rows.extend(row.map(|row| (Table::Lease, row.key, row.value)));
        }
        ApplyResponse::Done
    }

    fn alarm(&mut self, request: &pb::AlarmRequest) -> ApplyResponse {
        use pb::alarm_request::AlarmAction;
        let member_id = request.member_id;
        let kind = request.alarm;
        let alarm_member = pb::AlarmMember { member_id, alarm: kind };
        let mut cluster = self.state.cluster.write();
        let (alarms, rows, notice) = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => (cluster.alarms_by_type(kind), Vec::new(), None),
            Ok(AlarmAction::Activate) if kind != pb::AlarmType::None as i32 => {
                let rows = cluster.activate(member_id, kind);
                let notice = Notice::AlarmRaised { member_id, kind };
                let is_new = !rows.is_empty();
                (vec![alarm_member], rows, is_new.then_some(notice))
            }
            Ok(AlarmAction::Deactivate) => match cluster.deactivate(member_id, kind) {
                Some(rows) => {
                    (vec![alarm_member], rows, Some(Notice::AlarmDisarmed { member_id, kind }))
                }
                None => Default::default(),
            },
            // etcd crashes on an unknown action; our API never proposes one.
            _ => Default::default(),
        };
        drop(cluster);
        self.commit.rows.extend(rows);
        self.notice = notice.map(Box::new);
        ApplyResponse::Alarms(alarms)
    }

    fn set_cluster_version(&mut self, text: String) -> Result<ApplyResponse, Failure> {
        let version =
            version::parse_compatible(&text).map_err(|error| Failure::Fatal(error.to_string()))?;
        let before = Version::parse(&self.state.cluster.read().version).map(Version::short);
        self.notify(Notice::ClusterVersion { before, now: version.short() });
        Ok(self.change_cluster(|cluster| cluster.set_version(text)))
    }

    fn change_cluster(
        &mut self,
        change: impl FnOnce(&mut Cluster) -> Vec<etched_cluster::member::Row>,
    ) -> ApplyResponse {
        let rows = change(&mut self.state.cluster.write());
        self.commit.rows.extend(rows);
        ApplyResponse::Done
    }

    /// Validates a membership change against the current state, and returns its effect.
    ///
    /// # Errors
    /// [`ConfChangeError`].
    pub fn validate_conf_change(&self, change: &ConfChange) -> Result<Change, ConfChangeError> {
        self.state.cluster.read().validate(change, self.options.max_learners)
    }

    /// Applies a membership change that raft has already applied, and returns the resulting members.
    pub fn change_members(&mut self, change: Change, conf_state: ConfState) -> Vec<Member> {
        self.change_cluster(|cluster| cluster.change_members(change));
        self.commit.conf_state = Some(conf_state);
        self.state.cluster.read().members.values().cloned().collect()
    }

    /// Publishes events to watch streams, and returns all changes since the last call.
    ///
    /// # Errors
    /// [`Fatal::Store`] if a previous value that a watcher needs cannot be read.
    pub fn finish_batch(&mut self, applied: Applied) -> Result<BatchChanges, Fatal> {
        let events = self.store.take_events();
        let hub = &self.state.hub;
        let mut wakes = WakeList::default();
        if !events.is_empty() {
            wakes = hub.notify(&events, &self.state.reader).map_err(|error| Fatal::Store {
                index: applied.index,
                reason: error.to_string(),
            })?;
        }
        let changes = self.store.take_changes();
        debug_assert!(
            changes.records.ends_with(&events),
            "every event sent to watchers is also stored"
        );
        if let Some(compact_revision) = changes.scheduled {
            wakes.append(hub.notify_compacted(compact_revision));
            self.add_compaction_row(SCHEDULED_COMPACTION, compact_revision);
        }
        let record_bytes = changes.records.iter().map(|(_, record)| record.bytes.len()).sum();
        let commit =
            Commit { applied, records: changes.records, ..std::mem::take(&mut self.commit) };
        let revoked_leases = std::mem::take(&mut self.revoked_leases);
        Ok(BatchChanges { commit, record_bytes, wakes, revoked_leases })
    }

    /// Whether a compaction is still in progress.
    pub const fn is_sweeping(&self) -> bool {
        self.pending_compaction.is_some()
    }

    /// Runs one compaction step, which removes the obsolete records of up to `budget` keys. Returns `None` if there is
    /// nothing to do, or while a reader is still reading below the compact revision.
    pub fn sweep(&mut self, budget: usize) -> Option<SweepProgress> {
        self.sweep_to(i64::MAX, budget)
    }

    /// Like [`Self::sweep`], but defers compactions after the one at `limit`. The limit must never decrease.
    pub fn sweep_to(&mut self, limit: i64, budget: usize) -> Option<SweepProgress> {
        let sweep = self.store.sweep_to(limit, budget)?;
        debug_assert!(self.is_sweeping(), "records are removed only during a pending compaction");
        debug_assert!(
            sweep.finished <= self.pending_compaction,
            "the finished compaction is never ahead of the scheduled one"
        );
        let swept = SweepProgress { records: sweep.dropped.len(), finished: sweep.finished };
        self.commit.removed.extend(sweep.dropped);
        if let Some(finished) = sweep.finished {
            self.add_compaction_row(FINISHED_COMPACTION, finished);
            self.pending_compaction =
                self.pending_compaction.filter(|compact_revision| *compact_revision > finished);
        }
        Some(swept)
    }

    fn add_compaction_row(&mut self, name: &'static [u8], revision: i64) {
        let mut value = [0; 17];
        value[..8].copy_from_slice(&revision.to_be_bytes());
        value[8] = b'_';
        let value = Bytes::copy_from_slice(&value);
        self.commit.rows.push((Table::Meta, Bytes::from_static(name), Some(value)));
    }

    /// Takes the pending compaction hash jobs, to be run on another thread.
    pub fn take_hash_jobs(&mut self) -> Vec<HashJob> {
        std::mem::take(&mut self.hash_jobs)
    }

    /// Evicts the records up to `last_flushed` from memory. Call this once the database file contains these records.
    /// Their memory is freed when the result is dropped.
    pub fn evict_flushed(&mut self, last_flushed: Revision) -> etched_mvcc::FlushedRecords {
        self.store.evict_flushed(last_flushed)
    }

    /// Size in bytes of the records not yet written to the database file.
    pub fn memory_bytes(&self) -> usize {
        self.store.memory_bytes()
    }

    /// Current revision of the store.
    pub fn revision(&self) -> i64 {
        self.store.current_revision()
    }
}

/// Returns the error if an active alarm forbids the request. etcd checks this during apply, so that all members reject
/// the same requests.
pub fn alarm_error(cluster: &Cluster, request: &Request) -> Option<Error> {
    if cluster.alarms.is_empty() {
        return None;
    }
    let changes_data = matches!(
        request,
        Request::Put(_)
            | Request::DeleteRange(_)
            | Request::Txn(_)
            | Request::Compaction(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
    );
    if changes_data && cluster.has_alarm(pb::AlarmType::Corrupt) {
        return Some(Error::Corrupt);
    }
    if cluster.has_alarm(pb::AlarmType::Nospace) && quota::adds_data(request) {
        return Some(Error::NoSpace);
    }
    None
}

/// Converts a row of the auth store for storage.
fn storage_row(row: etched_permissions::Row) -> etched_cluster::member::Row {
    let table = match row.table {
        etched_permissions::Table::Auth => Table::Auth,
        etched_permissions::Table::Users => Table::AuthUsers,
        etched_permissions::Table::Roles => Table::AuthRoles,
    };
    (table, row.key, row.value)
}

enum Failure {
    Refused(Error),
    Fatal(String),
}

impl From<etched_mvcc::Error> for Failure {
    fn from(error: etched_mvcc::Error) -> Self {
        match Error::from_mvcc(&error) {
            Some(refused) => Self::Refused(refused),
            None => Self::Fatal(error.to_string()),
        }
    }
}

impl From<etched_lease::Error> for Failure {
    fn from(error: etched_lease::Error) -> Self {
        Self::Refused(error.into())
    }
}

/// Gives the store access to the leases while it writes.
struct LessorLeases<'a>(&'a Mutex<Lessor>);

impl LessorLeases<'_> {
    fn lessor(&self) -> MutexGuard<'_, Lessor> {
        self.0.lock()
    }
}

impl Leases for LessorLeases<'_> {
    fn exists(&self, id: i64) -> bool {
        self.lessor().exists(id)
    }

    fn lease_of(&self, key: &[u8]) -> i64 {
        self.lessor().lease_of(key)
    }

    fn attach(&mut self, key: &Bytes, id: i64) {
        // The trait requires that a missing lease is ignored.
        let _ = self.lessor().attach(key, id);
    }

    fn detach(&mut self, key: &[u8], id: i64) {
        self.lessor().detach(key, id);
    }
}
