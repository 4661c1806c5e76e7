//! The raft thread: takes all waiting events, replicates the proposals as one batch, applies them, and answers.
//!
//! ```text
//! Inbox ──take all──> propose ──> Node (one write, one sync) ──> Applier ──> answers by network thread
//!   ^                              └──> messages ──> Transport     └──> FlushQueue
//!   └── messages of other members, by Transport
//! ```
//! A single member writes the log on this thread. In a cluster the log has a thread of its own, and the raft thread
//! never waits for the disk.
//!
//! [`RaftThread`] has the state of this thread. It gets events and the present time, and gives outcomes for each network
//! thread. So tests can run it without the thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_apply::answer::{Answer, Outcome};
use etched_apply::applier::Applier;
use etched_apply::error::Error;
use etched_apply::fatal::Fatal;
use etched_apply::quota;
use etched_apply::raft_request::{self, Field};
use etched_consensus::{ConfChange, Node, Output, Role, SoftState, Writer};
use etched_storage::Applied;
use etched_wal::disk::Disk;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use crate::member_state::MemberState;
use crate::peers::send_snapshot::SnapshotSender;
use crate::raft::event::{Event, Waiter};
use crate::{report, root_user};

mod apply;
pub mod event;
mod held_proposals;
pub mod inbox;
mod lease_expiry;
mod log;
mod own_removal;
mod peers;
mod read_index;
pub mod status;
#[cfg(any(test, feature = "testing"))]
pub mod stepped;
#[cfg(test)]
mod tests;

use apply::PendingCompactions;
use held_proposals::HeldProposals;
use log::Log;
use own_removal::OwnRemoval;
use peers::LeadershipCheck;
use read_index::PendingReads;

/// Entries of other members are dropped when so many times
/// [`waiting_bytes_max`](crate::flush::queue::FlushQueue::waiting_bytes_max) wait for the flusher. The leader sends
/// them again.
const FOREIGN_MEMORY_TIMES: usize = 4;

/// Most bytes of proposals in one batch. The others wait for the next one. Otherwise a few hundred large values would
/// be in memory twice, and the first of them would wait for the last.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// The state of the raft thread: the raft node, its log, and the replicated state.
pub struct RaftThread<D: Disk> {
    node: Node,
    log: Log<D>,
    applier: Applier,
    compactions: PendingCompactions,
    /// Whether this member's quota was used up when the last batch was applied.
    quota_is_used_up: bool,
    shared: Arc<MemberState>,
    waiters: FxHashMap<u64, Waiter>,
    /// Proposals for the next batch, with their ids. Empty between batches, and kept to use its memory again.
    ready: Vec<(u64, Bytes)>,
    /// Changes of the members for the next batch.
    changes: Vec<ConfChange>,
    /// Proposals with new data, and their ids. They wait for the next batch that has memory for them.
    waiting: Vec<(u64, Bytes)>,
    answers: Vec<Vec<(oneshot::Sender<Outcome>, Outcome)>>,
    applied: Applied,
    /// Entries up to this index are older than this start. Their changes are not logged again.
    replayed: u64,
    next_tick: Instant,
    next_expiry_pass: Instant,
    next_sweep: Instant,
    next_purge: Instant,
    /// By how much leases expire later, and since when, see [`Self::delay_lease_expiry`].
    expiry_delay: (Duration, Instant),
    reads: PendingReads,

    /// Proposals that other members forwarded while it was not clear who leads.
    forwarded: HeldProposals,
    /// Membership changes that other members proposed while one was under way.
    forwarded_changes: HeldProposals,
    /// Set while a leader that was paused does not know whether it still leads.
    leadership_check: Option<LeadershipCheck>,
    snapshots: SnapshotSender,
    own_removal: OwnRemoval,
    /// Whether the first election timeout may still be shortened.
    shortens_election: bool,
    stopping: bool,
}

impl<D: Disk> RaftThread<D> {
    /// Makes the state of a raft thread whose store is at `applied`.
    pub fn new(
        node: Node,
        writer: Writer<D>,
        applier: Applier,
        shared: Arc<MemberState>,
        applied: Applied,
    ) -> Self {
        let now = Instant::now();
        let answers = shared.reply_queues.iter().map(|_| Vec::new()).collect();
        let shortens_election = shared.config.initial_election_tick_advance;
        Self {
            node,
            log: Log::new(writer, Arc::clone(&shared)),
            applier,
            compactions: PendingCompactions::default(),
            quota_is_used_up: false,
            shared,
            waiters: FxHashMap::default(),
            ready: Vec::new(),
            changes: Vec::new(),
            waiting: Vec::new(),
            answers,
            applied,
            replayed: 0,
            next_tick: now,
            next_expiry_pass: now,
            next_sweep: now,
            next_purge: now,
            expiry_delay: (Duration::ZERO, now),
            reads: PendingReads::default(),
            forwarded: HeldProposals::default(),
            forwarded_changes: HeldProposals::default(),
            leadership_check: None,
            snapshots: SnapshotSender::default(),
            own_removal: OwnRemoval::default(),
            shortens_election,
            stopping: false,
        }
    }

    /// Sets the index up to which entries are older than this start.
    pub(crate) fn with_replayed(self, index: u64) -> Self {
        Self { replayed: index, ..self }
    }

    /// Applies the entries that the store does not have yet. A single member becomes the leader and publishes itself. A
    /// member of a larger cluster is published when there is a leader, see [`MemberState::published`].
    ///
    /// # Errors
    /// [`Fatal`]: the member cannot start.
    pub fn start(&mut self) -> Result<(), Fatal> {
        self.advance(Instant::now())?;
        if self.replayed > 0 {
            report::state(&self.shared);
        }
        if !self.node.syncs_inline() {
            self.shared.auth.forget_tokens();
            return Ok(());
        }
        self.node.campaign()?;
        // The replay may have taken long, so the ticks begin now.
        self.next_tick = Instant::now();
        self.advance(self.next_tick)?;
        let attributes = crate::publish::attributes(&self.shared);
        self.propose_own(Field::ClusterMemberAttrSet, &attributes);
        if let Some(request) = crate::version_monitor::initial_version(&self.shared) {
            self.propose_own(Field::ClusterVersionSet, &request);
        }
        self.advance(Instant::now())?;
        // Only now the whole log is applied, because the last entries are committed by this member's own election.
        self.shared.auth.forget_tokens();
        // The last entries of the log may have added other members. This member needs them to lead, and `publish` waits
        // for that. `publish` also creates the user root.
        if self.node.syncs_inline() && !root_user::is_missing(&self.shared) {
            self.shared.published.send_replace(true);
        }
        Ok(())
    }

    fn propose_own(&mut self, field: Field, message: &impl prost::Message) {
        let id = self.shared.ids.next();
        self.ready.push((id, raft_request::encode_message(id, field, message)));
    }

    /// Serves until [`Event::Stop`].
    ///
    /// # Errors
    /// [`Fatal`]: the process must stop.
    pub fn run(mut self) -> Result<(), Fatal> {
        let result = self.serve();
        self.shared.inbox.close();
        result?;
        Ok(self.log.close()?)
    }

    fn serve(&mut self) -> Result<(), Fatal> {
        let mut events = Vec::new();
        while !self.stopping {
            self.shared.inbox.take(&mut events, self.next_deadline());
            self.handle_events(&mut events)?;
        }
        Ok(())
    }

    /// Handles `events` and everything that follows from them, and empties the list.
    ///
    /// # Errors
    /// [`Fatal`]: the process must stop.
    pub fn handle_events(&mut self, events: &mut Vec<Event>) -> Result<(), Fatal> {
        self.check_leadership_after_pause();
        for event in events.drain(..) {
            self.on_event(event)?;
        }
        let now = Instant::now();
        self.advance(now)?;
        if self.applier.is_sweeping() && now >= self.next_sweep {
            self.sweep(now)?;
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event) -> Result<(), Fatal> {
        match event {
            Event::Propose { id, data, waiter } => {
                self.waiters.extend(waiter.map(|waiter| (id, waiter)));
                if raft_request::adds_data(&data) || !self.has_leader() {
                    self.waiting.push((id, data));
                } else {
                    self.ready.push((id, data));
                }
            }
            Event::Reconfigure { change, waiter } => {
                if self.is_own_removal(&change) {
                    self.own_removal.calls.push(change.id);
                }
                self.waiters.insert(change.id, waiter);
                self.changes.push(change);
            }
            Event::Read(waiter) => self.reads.ask(waiter),
            event @ (Event::Message(_)
            | Event::Matched(_)
            | Event::Unreachable(_)
            | Event::SnapshotSent(..)
            | Event::SnapshotReady(..)
            | Event::Transfer(_)) => self.on_peer_event(event),
            Event::Flushed(upto) => self.shared.flush.free_later(self.applier.flushed(upto)),
            Event::Persisted(number) => self.node.persisted(number),
            Event::LogFailed(error) => return Err((*error).into()),
            Event::SyncCommit { done, frees_room } => {
                let inline = self.node.syncs_inline();
                self.log.sync_commit(self.applied.index, done, frees_room, inline)?;
            }
            Event::Checkpointed(mark) => {
                let alone = self.shared.cluster.read().members.len() < 2;
                let kept = self.shared.config.kept_entries(alone);
                self.log.checkpointed(mark, kept, self.node.syncs_inline())?;
            }
            Event::RecordsRemoved(waiters) => {
                let answered = waiters.len();
                let revision = self.applier.revision();
                for waiter in waiters {
                    let result = Ok(Answer::Done);
                    self.answer(waiter, Outcome { result, revision });
                }
                self.deliver();
                let awaited = &self.shared.raft_status.removals_awaited;
                awaited.fetch_sub(answered, Ordering::Relaxed);
            }
            Event::Wake => self.next_sweep = Instant::now(),
            Event::Unreadable(reason) => return Err(Fatal::Unreadable(reason)),
            Event::Stop => self.stopping = true,
        }
        Ok(())
    }

    /// Proposes what waits, writes the log, applies what is committed, and answers.
    fn advance(&mut self, now: Instant) -> Result<(), Fatal> {
        self.on_time(now);
        self.propose()?;
        self.begin_reads(now);
        if self.node.syncs_inline() {
            let output = self.log.advance_inline(&mut self.node)?;
            self.handle_output(output)?;
            self.log.reserve(now);
        } else {
            self.advance_with_others()?;
        }
        self.update_status();
        Ok(())
    }

    /// Handles the parts of an output that have to wait until its append is on disk.
    fn handle_output(&mut self, output: Output) -> Result<(), Fatal> {
        self.send(output.messages);
        if let Some(soft_state) = output.soft_state {
            self.on_soft_state(soft_state);
        }
        self.apply(output.committed)?;
        // Later rounds have higher ids.
        let confirms = |leadership_check: LeadershipCheck| {
            output.read_states.iter().any(|state| state.id >= leadership_check.round)
        };
        if self.leadership_check.is_some_and(confirms) {
            self.leadership_check = None;
        }
        self.reads.confirm(&output.read_states, self.applied.index);
        Ok(())
    }

    fn propose(&mut self) -> Result<(), Fatal> {
        if !self.has_leader() || self.log.has_too_many_waiting_bytes() {
            // Proposals wait for a leader, as in etcd, or for the disk. Those whose clients have given up are dropped.
            self.drop_abandoned();
            self.drop_abandoned_changes();
            return Ok(());
        }
        if self.shared.disk_is_full() {
            self.refuse_new_data();
        }
        if self.has_room_for_data() {
            let most = self.memory_left().min(self.log.batch_bytes_max());
            self.take_waiting(most.min(BATCH_BYTES_MAX));
        } else {
            self.drop_abandoned();
        }
        self.propose_forwarded();
        self.propose_changes()?;
        if self.ready.is_empty() {
            return Ok(());
        }
        self.shared.timings.taken(&self.ready);
        if self.node.syncs_inline() {
            self.node.propose(self.ready.drain(..).map(|(_, data)| data))?;
        } else if self.node.propose(self.ready.iter().map(|(_, data)| data.clone()))? {
            self.ready.clear();
        } else {
            // The leadership is being transferred. The next leader gets these proposals, except revocations of leases
            // that have expired here: the next leader gives all leases their full time again.
            self.drop_abandoned();
            let waiters = &self.waiters;
            self.ready
                .retain(|(id, data)| waiters.contains_key(id) || !raft_request::revokes(data));
        }
        Ok(())
    }

    /// Moves proposals with new data to the next batch, up to `most` bytes of them. The first one is always moved,
    /// because there is reserved room for it.
    fn take_waiting(&mut self, most: usize) {
        let mut bytes = 0;
        let fits = |(_, data): &&(u64, Bytes)| {
            let is_first = bytes == 0;
            bytes += data.len();
            is_first || bytes <= most
        };
        let count = self.waiting.iter().take_while(fits).count();
        self.ready.extend(self.waiting.drain(..count));
    }

    /// Whether there is room for another proposal with new data. If not, the flusher or the log thread sends an event
    /// when there is.
    fn has_room_for_data(&self) -> bool {
        self.memory_left() > 0 && self.log.has_room()
    }

    /// Bytes of records that may still be added to those that wait for the flusher.
    fn memory_left(&self) -> usize {
        self.shared.flush.waiting_bytes_max().saturating_sub(self.applier.memory_bytes())
    }

    /// Called while the disk is full. Proposals without new data go on. Clients of the others get the error of
    /// [`MemberState::admit`]: alarm NOSPACE is about to be raised, so apply would refuse these proposals, and in the
    /// log they would take the room that deletions need.
    fn refuse_new_data(&mut self) {
        let grows = |data: &Bytes| {
            let decoded = raft_request::decode(data.clone());
            decoded.is_ok_and(|decoded| decoded.request.as_ref().is_some_and(quota::adds_data))
        };
        let revision = self.applier.revision();
        for (id, data) in std::mem::take(&mut self.waiting) {
            if !grows(&data) {
                self.ready.push((id, data));
                continue;
            }
            match self.waiters.remove(&id) {
                Some(waiter) => {
                    self.answer(waiter, Outcome { result: Err(Error::NoSpace), revision });
                }
                None => self.waiting.push((id, data)),
            }
        }
        self.deliver();
    }

    fn propose_changes(&mut self) -> Result<(), Fatal> {
        // A change must not be made long after its client has seen a timeout.
        self.drop_abandoned_changes();
        let timeout = self.shared.config.request_timeout();
        while self.node.takes_changes()
            && let Some(message) = self.forwarded_changes.next(Instant::now(), timeout)
        {
            self.step_proposal(message);
        }
        // There is one change at a time. The others wait until it is applied.
        while self.node.takes_changes() && !self.changes.is_empty() {
            let change = self.changes.remove(0);
            if self.node.leaves_no_voter(&change) {
                let (revision, result) = (self.applier.revision(), Err(Error::NotEnoughStarted));
                if let Some(waiter) = self.waiters.remove(&change.id) {
                    self.answer(waiter, Outcome { result, revision });
                    self.deliver();
                }
            } else if !self.node.propose_conf_change(&change)? {
                tracing::warn!("dropped a change of the members: nobody takes it");
            }
        }
        Ok(())
    }

    fn drop_abandoned_changes(&mut self) {
        let waiters = &mut self.waiters;
        self.changes.retain(|change| {
            let waits = waiters.get(&change.id).is_some_and(|waiter| !waiter.sender.is_closed());
            if !waits {
                waiters.remove(&change.id);
            }
            waits
        });
    }

    /// Drops waiting proposals whose clients have seen a timeout. These clients do not expect a write long after that.
    fn drop_abandoned(&mut self) {
        let waiters = &mut self.waiters;
        let mut is_wanted = |(id, _): &(u64, Bytes)| {
            let abandoned = waiters.get(id).is_some_and(|waiter| waiter.sender.is_closed());
            if abandoned {
                waiters.remove(id);
            }
            !abandoned
        };
        self.waiting.retain(&mut is_wanted);
        self.ready.retain(&mut is_wanted);
    }

    fn answer(&mut self, waiter: Waiter, outcome: Outcome) {
        self.answers[waiter.thread].push((waiter.sender, outcome));
    }

    fn deliver(&mut self) {
        for (answers, queue) in self.answers.iter_mut().zip(&self.shared.reply_queues) {
            if !answers.is_empty() {
                queue.deliver(answers);
            }
        }
    }

    fn on_soft_state(&mut self, soft_state: SoftState) {
        let status = &self.shared.raft_status;
        let before = status.leader.swap(soft_state.leader, Ordering::AcqRel);
        if soft_state.leader == 0 && before != 0 {
            status.leaderless_since.store(self.shared.now().as_nanos() as u64, Ordering::Release);
        }
        if soft_state.role != Role::Leader {
            self.leadership_check = None;
        }
        if soft_state.leader != 0 && soft_state.leader != before {
            self.reads.leader_changed(Instant::now());
            status.led_since.store(self.shared.now().as_nanos() as u64, Ordering::Release);
            self.shared.metrics.leader_changes.inc();
        }
        self.report_leader(before, soft_state.leader);
        // A new leader begins to expire leases later, in [`Self::promote_lessor`], when it has applied all acknowledged
        // entries.
        let mut lessor = self.shared.lessor.lock();
        if soft_state.role != Role::Leader && lessor.is_primary() {
            lessor.demote();
            drop(lessor);
            // Clients that wait for the end of a lease ask the new leader now.
            self.shared.revoked.notify_waiters();
        }
    }

    fn report_leader(&self, before: u64, now: u64) {
        let (own, term) = (self.shared.member_id, self.node.term());
        match (before, now) {
            _ if before == now => {}
            (0, _) => {
                tracing::info!(target: "raft", "raft.node: {own:x} elected leader {now:x} at term {term}");
            }
            (_, 0) => {
                tracing::info!(target: "raft", "raft.node: {own:x} lost leader {before:x} at term {term}");
            }
            _ => tracing::info!(
                target: "raft",
                "raft.node: {own:x} changed leader from {before:x} to {now:x} at term {term}"
            ),
        }
    }

    fn update_status(&self) {
        let status = &self.shared.raft_status;
        status.term.store(self.node.term(), Ordering::Release);
        status.commit.store(self.node.commit(), Ordering::Release);
        status.applied.store(self.applied.index, Ordering::Release);
        status.pending.store(self.waiters.len() as u64, Ordering::Relaxed);
        status.is_sole_leader.store(self.node.is_sole_leader(), Ordering::Release);
    }

    fn log_bytes(&self) -> u64 {
        self.shared.raft_status.wal_bytes.load(Ordering::Relaxed)
    }

    fn on_time(&mut self, now: Instant) {
        self.node.set_time(now.duration_since(self.shared.started));
        if self.node.is_sole_leader() {
            self.next_tick = now;
        } else if now >= self.next_tick {
            self.tick(now);
        }
        if now >= self.next_expiry_pass {
            self.next_expiry_pass = now + self.propose_due_leases();
        }
    }

    /// The time at which something is due even without an event. None if nothing is.
    fn next_deadline(&self) -> Option<Instant> {
        let has_room = self.has_room_for_data();
        let takes = self.has_leader() && !self.log.has_too_many_waiting_bytes();
        let has_forwarded = !self.forwarded.is_empty() && self.takes_proposals();
        if takes && (has_forwarded || !self.waiting.is_empty() && has_room) {
            return Some(Instant::now());
        }
        let has_changes = !self.changes.is_empty() || !self.forwarded_changes.is_empty();
        if takes && has_changes && self.node.takes_changes() {
            return Some(Instant::now());
        }
        let tick = (!self.node.is_sole_leader()).then_some(self.next_tick);
        let expiry = self.shared.lessor.lock().next_due().map(|at| {
            let due = self.shared.started + at.max(Duration::ZERO);
            due.max(self.next_expiry_pass)
        });
        let sweep = self.applier.is_sweeping().then_some(self.next_sweep);
        [tick, expiry, sweep, self.reads.next_attempt()].into_iter().flatten().min()
    }
}
