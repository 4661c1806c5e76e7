//! The replicated state of one member and its file: what the raft thread and the flusher do with them, without threads.
//!
//! ```text
//! entry ──> Applier ──> Effect: what must be equal in all members
//!              └──> waiting changes ──flush──> Storage
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::answer::Answer;
use etched_apply::applier::{Applier, ApplyResult, Options};
use etched_apply::entry::with_decoded;
use etched_apply::error::Error;
use etched_apply::fatal::Fatal;
use etched_apply::raft_request::Request;
use etched_apply::state::ReplicatedState;
use etched_apply::users::Users;
use etched_cluster::conf_change::{self, ConfChangeError};
use etched_consensus::{Entry, EntryKind, Node, Writer};
use etched_datadir::load::LoadedStore;
use etched_member::bootstrap::open_storage::OpenedStorage;
use etched_member::flush::removals::{Batch, Removals, SLICE};
use etched_mvcc::{HashJob, KvHash, Record, Revision};
use etched_proto::raftpb::ConfState;
use etched_sim::SimDisk;
use etched_storage::{Applied, Commit, Durability, Storage, Table, View};
use etched_wal::SnapshotMark;
use etched_watch::{Budget, CatchUp, History, Hub};
use parking_lot::{Mutex, RwLock};

use crate::bugs::{Bug, Forgetful, without_old_reads};
use crate::host::Failed;
use crate::sum::Sum;

/// Leases get checkpoints, as with the feature gate.
const LEASES: etched_lease::Options =
    etched_lease::Options { min_ttl: 1, checkpoints: Some(Duration::from_secs(3)) };

/// The state of a running member.
pub(crate) struct State {
    storage: Arc<Storage>,
    applier: Applier,
    pub(crate) shared: ReplicatedState,
    catch_up: CatchUp,
    /// Changes that the file does not have yet, by index.
    waiting: VecDeque<Commit>,
    removals: Removals,
    hash_jobs: Vec<HashJob>,
    conf_state: ConfState,
    pub(crate) applied: Applied,
    /// Whether it has applied nothing since the start.
    is_new: bool,
    bug: Option<Bug>,
}

/// What an entry did. Equal in all members.
#[derive(Debug, Default)]
pub(crate) struct Effect {
    /// The id of the request or of the membership change.
    pub(crate) id: u64,
    /// Over the entry, its error and all changed records and rows.
    pub(crate) sum: u64,
    /// Over the answer, which only some members compute.
    pub(crate) answer: Option<u64>,
    pub(crate) lease: Option<LeaseEffect>,
    /// The first entry of a leader's term.
    pub(crate) begins_term: bool,
    /// New records.
    pub(crate) records: Vec<(Revision, Record)>,
    pub(crate) compacted: Option<i64>,
}

/// What an entry did to a lease.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LeaseEffect {
    Granted { id: i64, ttl: i64 },
    Revoked { id: i64 },
}

impl State {
    pub(crate) fn open(opened: OpenedStorage, bug: Option<Bug>) -> Result<Self, Failed> {
        let OpenedStorage { storage, boot, indexing } = opened;
        let storage = Arc::new(storage);
        let LoadedStore { store, attachments, unswept, cluster, mut lessor, mut users, .. } =
            LoadedStore::read(LEASES, &storage, indexing)?;
        if bug == Some(Bug::RolesNotLoaded) {
            users = without_roles(&storage)?;
        }
        let first_rows = users.begin();
        for attachment in attachments {
            // If the lease of a record does not exist any more, its key has no lease.
            let _ = lessor.attach(&attachment.key, attachment.lease);
        }
        let reader = store.reader();
        let (hub, catch_up) = Hub::new(reader.current_revision(), reader.compact_revision());
        let shared = ReplicatedState {
            reader,
            hub: Arc::new(hub),
            lessor: Arc::new(Mutex::new(lessor)),
            users: Arc::new(Users::new(users)),
            cluster: Arc::new(RwLock::new(cluster)),
        };
        let options = Options { persists_checkpoints: true, max_learners: 2 };
        Ok(Self {
            storage,
            applier: Applier::new(store, shared.clone(), options, unswept, first_rows),
            shared,
            catch_up,
            waiting: VecDeque::new(),
            removals: Removals::default(),
            hash_jobs: Vec::new(),
            conf_state: boot.conf_state.unwrap_or_default(),
            applied: boot.applied,
            is_new: true,
            bug,
        })
    }

    /// Applies an entry. `node` gets membership changes. `answers` says whether a client waits.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        node: &mut Node,
        now: Duration,
        answers: bool,
    ) -> Result<Effect, Failed> {
        assert_eq!(entry.index, self.applied.index + 1, "entries come in order, each once");
        let mut effect = match entry.kind {
            EntryKind::Normal => self.apply_request(entry, now, answers)?,
            _ => self.apply_change(entry, node)?,
        };
        if self.bug == Some(Bug::AppliedTwice) && self.is_new && entry.kind == EntryKind::Normal {
            self.apply_request(entry, now, answers)?;
        }
        self.is_new = false;
        self.applied = Applied { index: entry.index, term: entry.term };
        let batch = self.applier.finish_batch(self.applied)?;
        batch.wakes.wake_all();
        self.hash_jobs.extend(self.applier.take_hash_jobs());
        let Commit { records, rows, conf_state, .. } = &batch.commit;
        if let Some(conf_state) = conf_state {
            self.conf_state = conf_state.clone();
        }
        let mut sum = Sum::new(&[effect.sum, entry.term, self.applier.revision() as u64]);
        sum.add(&entry.data);
        for (revision, record) in records {
            sum.number(revision.main as u64).number(revision.sub as u64);
            sum.number(u64::from(record.tombstone)).add(&record.bytes);
        }
        for (table, key, value) in rows {
            sum.number(*table as u64).add(key);
            sum.text(value);
        }
        effect.sum = sum.value();
        effect.records.clone_from(records);
        self.waiting.push_back(batch.commit);
        Ok(effect)
    }

    fn apply_request(
        &mut self,
        entry: &Entry,
        now: Duration,
        answers: bool,
    ) -> Result<Effect, Fatal> {
        let reads_less = self.bug == Some(Bug::CompactedTxnWrites) && self.applier.is_sweeping();
        let applier = &mut self.applier;
        with_decoded(entry, |decoded| {
            let Some(decoded) = decoded else {
                return Ok(Effect { begins_term: true, ..Effect::default() });
            };
            let mut effect = Effect { id: decoded.id, ..Effect::default() };
            let Some(mut request) = decoded.request else { return Ok(effect) };
            if reads_less {
                without_old_reads(&mut request);
            }
            let (revoked, compacted) = match &request {
                Request::LeaseRevoke(request) => (request.id, 0),
                Request::Compaction(request) => (0, request.revision),
                _ => (0, 0),
            };
            let result = applier.apply(entry.index, &decoded.caller, request, now, answers)?;
            let ApplyResult { answer, .. } = result;
            match &answer {
                Ok(Answer::LeaseGranted { id, ttl }) => {
                    effect.lease = Some(LeaseEffect::Granted { id: *id, ttl: *ttl });
                }
                Ok(Answer::LeaseRevoked) => {
                    effect.lease = Some(LeaseEffect::Revoked { id: revoked });
                }
                Ok(Answer::Compacted { .. }) => effect.compacted = Some(compacted),
                _ => {}
            }
            effect.sum = Sum::new(&[]).text(&answer.as_ref().err()).value();
            effect.answer = answers.then(|| Sum::new(&[]).text(&answer).value());
            Ok(effect)
        })
    }

    fn apply_change(&mut self, entry: &Entry, node: &mut Node) -> Result<Effect, Failed> {
        let change = conf_change::decode(entry)?;
        let result: Result<(), Error> = match self.applier.validate(&change) {
            Ok(valid) => {
                let mut conf_state = node.apply_conf_change(&change)?;
                conf_state.voters.sort_unstable();
                conf_state.learners.sort_unstable();
                self.applier.change_members(valid, conf_state);
                Ok(())
            }
            Err(ConfChangeError::Refused(refusal)) => Err(refusal.into()),
            Err(ConfChangeError::Malformed(reason)) => return Err(reason.into()),
        };
        let sum = Sum::new(&[]).text(&result).value();
        Ok(Effect { id: change.id, sum, ..Effect::default() })
    }

    /// A sum over the whole state, without what is not replicated.
    pub(crate) fn sum(&self) -> Result<u64, Failed> {
        let ReplicatedState { reader, lessor, users, cluster, .. } = &self.shared;
        let now = reader.hash_now(&|| true)?.expect("nothing cuts it short");
        let (KvHash { hash, revision, compact_revision }, is_comparable) = now;
        // Without a key, etcd's hash depends on the progress of the last compaction.
        let hash = if is_comparable { hash } else { 0 };
        let mut sum = Sum::new(&[u64::from(hash), revision as u64, compact_revision as u64]);
        let lessor = lessor.lock();
        let mut leases = lessor.leases();
        leases.sort_unstable();
        for id in leases {
            let lease = lessor.time_to_live(id, Duration::ZERO, true).expect("it is in the list");
            sum.number(id as u64).number(lease.granted as u64).text(&lease.keys);
        }
        sum.number(users.revision()).number(u64::from(users.is_enabled()));
        sum.text(&*cluster.read()).text(&self.conf_state);
        Ok(sum.value())
    }

    /// Writes the oldest `count` changes to the file. A checkpoint first syncs the log, and then lets it drop old files.
    pub(crate) fn flush(
        &mut self,
        count: usize,
        checkpoint: Option<(&mut Writer<SimDisk>, u64)>,
    ) -> Result<(), Failed> {
        let mut commit = Commit { applied: self.storage.applied(), ..Commit::default() };
        let mut dropped = Batch::default();
        for next in self.waiting.drain(..count.min(self.waiting.len())) {
            let Commit { applied, conf_state, records, removed, mut rows, .. } = next;
            dropped.add(removed, &mut rows, Vec::new());
            commit.applied = applied;
            commit.conf_state = conf_state.or(commit.conf_state.take());
            commit.records.extend(records);
            commit.rows.extend(rows);
        }
        if self.removals.has_next() {
            commit.removed = self.removals.take(SLICE, &mut commit.rows);
        }
        self.misbehave(&mut commit);
        let Some((writer, kept)) = checkpoint else {
            self.storage.commit(&commit, Durability::Buffered)?;
            self.flushed(&commit, dropped);
            return Ok(());
        };
        writer.sync_commit(commit.applied.index)?;
        self.storage.commit(&commit, Durability::Checkpoint)?;
        self.flushed(&commit, dropped);
        writer.checkpointed(&mark(&self.storage.view()), kept)?;
        Ok(())
    }

    fn flushed(&mut self, commit: &Commit, dropped: Batch) {
        self.removals.add(dropped);
        if let Some((revision, _)) = commit.records.last() {
            drop(self.applier.flushed(*revision));
        }
    }

    fn misbehave(&self, commit: &mut Commit) {
        match self.bug {
            Some(Bug::IndexBeforeData) => commit.applied = self.applied,
            Some(Bug::DefragmentationLosesWrites) => {
                commit.applied = commit.applied.max(self.storage.applied());
            }
            Some(Bug::CompactionNotStored) => commit.rows.retain(|row| row.0 != Table::Meta),
            _ => {}
        }
    }

    /// The last entry whose changes the file has.
    pub(crate) fn stored_mark(&self) -> SnapshotMark {
        mark(&self.storage.view())
    }

    /// The state as it is now, for another member.
    pub(crate) fn view(&mut self) -> Result<(SnapshotMark, Arc<View>), Failed> {
        self.flush(usize::MAX, None)?;
        let view = self.storage.view();
        Ok((mark(&view), view))
    }

    /// Copies the file, with a commit in between.
    pub(crate) fn defragment(&mut self, writer: &mut Writer<SimDisk>) -> Result<(), Failed> {
        let storage = Arc::clone(&self.storage);
        let mut copy = storage.begin_defragment()?;
        copy.step(1000)?;
        self.flush(self.waiting.len() / 2, None)?;
        while copy.step(1000)? {}
        if self.bug == Some(Bug::DefragmentationLosesWrites) {
            let commit = Commit { applied: self.applied, ..Commit::default() };
            storage.commit(&commit, Durability::Buffered)?;
        }
        let applied = self.applied.index;
        let mut old = copy.finish(|| writer.sync_commit(applied).is_ok())?;
        while !old.is_read() && old.shrink(u64::MAX) {}
        Ok(())
    }

    /// Computes the hashes of compactions, and removes some of the old history. Returns the hashes that are stored now.
    pub(crate) fn sweep(&mut self, budget: usize) -> Result<Vec<KvHash>, Failed> {
        for job in self.hash_jobs.drain(..) {
            job.run(&|| true)?;
        }
        if self.applier.is_sweeping() && self.applier.sweep(budget).is_some() {
            let batch = self.applier.finish_batch(self.applied)?;
            batch.wakes.wake_all();
            self.waiting.push_back(batch.commit);
        }
        Ok(self.shared.reader.compaction_hashes())
    }

    /// Reads old events for watchers that are behind. Returns whether there was anything to do.
    pub(crate) fn catch_up(&mut self, budget: &Budget) -> Result<bool, Failed> {
        let forgetful = Forgetful { reader: self.shared.reader.clone(), bug: self.bug };
        let history: &dyn History = match self.bug {
            Some(_) => &forgetful,
            None => &self.shared.reader,
        };
        let round = self.catch_up.run(history, budget)?;
        round.wakes.wake_all();
        Ok(round.worked)
    }
}

fn mark(view: &View) -> SnapshotMark {
    let (at, conf_state) = (view.applied(), view.conf_state().cloned());
    SnapshotMark { index: at.index, term: at.term, conf_state }
}

fn without_roles(storage: &Storage) -> Result<etched_auth_store::Store, Failed> {
    let none: Vec<(Bytes, Bytes)> = Vec::new();
    let (auth, users) = (storage.rows(Table::Auth)?, storage.rows(Table::AuthUsers)?);
    Ok(etched_auth_store::Store::restore(auth, users, none)?)
}
