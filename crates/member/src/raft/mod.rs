//! The raft thread, which drains its event queue, replicates the proposals as one batch, and passes committed entries
//! to apply.
//!
//! ```text
//! Inbox ──take all──> propose ──> Node (one write, one sync) ──> apply ──> responses per network thread
//!   ^                              └──> messages ──> Network
//!   └── peer messages, from the Transport
//! ```
//! A single member writes the WAL and applies entries on this thread. In a cluster, the WAL and apply each have a
//! dedicated thread, and the raft thread does no disk I/O. The raft loop then runs on the transport's thread
//! (`run.rs`).
//!
//! [`RaftThread`] holds the state of this thread. Its only inputs are events and [`clock`], so tests can drive it
//! without a thread (`stepped.rs`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use etched_apply::applier::Applier;
use etched_apply::error::Error;
use etched_apply::fatal::Fatal;
use etched_apply::raft_request::{self, RequestKind};
use etched_apply::response::{ApplyResponse, Outcome};
use etched_consensus::{ConfChange, Entry, Node, Output, Role, SoftState};
use etched_proto::MemberId;
use etched_settings::Gate;
use etched_storage::Applied;
use etched_wal::disk::Disk;

use crate::apply::Apply;
use crate::apply::thread::{ApplyThread, Job};
use crate::auth::root_user;
use crate::cluster::report;
use crate::lifecycle::Transition;
use crate::peers::send_snapshot::SnapshotSender;
use crate::raft::interface::event::{Event, Waiter};
use crate::state::clock;
use crate::state::member::MemberState;

mod batching;
mod committed;
mod dropped;
mod held_proposals;
mod impairments;
pub mod interface;
mod lease_expiry;
pub(crate) mod log;
mod log_spill;
mod lost_proposals;
mod own_removal;
mod peers;
mod read_index;
mod run;
#[cfg(any(test, feature = "testing"))]
pub mod stepped;
mod store_stall;
mod sync_pace;
#[cfg(test)]
mod tests;
pub(crate) mod waiters;

use dropped::{DropLogger, Reason};
use held_proposals::HeldProposals;
use impairments::Waits;
use lease_expiry::LeaseExpiry;
use log::Log;
use own_removal::OwnRemoval;
use peers::LeadershipCheck;
use read_index::{PendingReads, Reader};
use store_stall::StoreStall;
use waiters::{ResponseBatch, Waiters};

/// Like etcd, a member retains `--snapshot-catchup-entries` entries for a lagging member. This is the maximum total
/// size of those entries. A member that lags further behind receives a snapshot.
const CATCH_UP_BYTES_MAX: usize = 256 << 20;

/// The state of the raft thread: the raft node and its pending requests.
pub struct RaftThread<D: Disk> {
    node: Node,
    disk: D,
    log: Log<D>,
    apply: ApplyThread,
    member: Arc<MemberState>,
    waiters: Arc<Waiters>,
    responses: ResponseBatch,
    /// Proposals for the next batch, with their ids. Empty between batches; kept to reuse the allocation.
    next_batch: Vec<(u64, Bytes)>,
    /// Membership changes for the next batch.
    changes: Vec<ConfChange>,
    /// Proposals that add data, with their ids. They are queued until a batch has enough memory for them.
    waiting: Vec<(u64, Bytes)>,
    /// Committed entries not yet submitted to apply. The first is a membership change, and the last is at
    /// `last_committed`.
    committed: Vec<Entry>,
    /// Index of the last committed entry that raft has returned.
    ///
    /// Invariant: `stored <= applied <= last_committed <= node.commit()`, and none of these indexes ever decreases.
    last_committed: u64,
    /// The applied index last reported to raft. Apply may be ahead of it.
    applied: u64,
    /// The term of the last applied entry at the most recent check for lost proposals.
    applied_term: u64,
    /// The index of the database file last reported to raft.
    stored: u64,
    /// Whether a commit has been requested from the flusher since `stored` last changed.
    wants_commit: bool,
    next_tick: Instant,
    next_purge: Instant,
    expiry: LeaseExpiry,
    reads: PendingReads,

    /// Proposals that peers forwarded while this member could not accept them.
    forwarded: HeldProposals,
    /// Membership changes that peers proposed while another change was in flight.
    forwarded_changes: HeldProposals,
    dropped: DropLogger,
    /// Set after a process pause, until the leader has confirmed that it is still the leader.
    leadership_check: Option<LeadershipCheck>,
    store_stall: StoreStall,
    waits: Waits,
    snapshots: SnapshotSender,
    own_removal: OwnRemoval,
    /// Whether the first election timeout may still be shortened.
    shortens_election: bool,
    /// Set during startup, when entries are applied on this thread even in a cluster.
    starting: bool,
    stopping: bool,
}

impl<D: Disk> RaftThread<D> {
    /// Creates the state of the raft thread. `applied` is the last entry that the store contains.
    pub(crate) fn new(
        mut node: Node,
        disk: D,
        log: Log<D>,
        applier: Applier,
        applied: Applied,
    ) -> Self {
        let member = log.state();
        let budgets = member.raft.budgets;
        node.limit_memory(budgets.log, budgets.log_for_snapshot);
        if member.config.has(Gate::KeepLogForAbsentMembers) {
            node.set_catch_up_bytes_max(CATCH_UP_BYTES_MAX);
        }
        if member.config.has(Gate::ReplaceUselessLeader) {
            node.enable_fitness_checks(member.config.heartbeat_interval);
        }
        let now = clock::now();
        let waiters = Arc::<Waiters>::default();
        let apply = Apply::new(applier, Arc::clone(&member), Arc::clone(&waiters), applied);
        Self {
            node,
            disk,
            log,
            apply: ApplyThread::new(apply),
            waiters,
            responses: ResponseBatch::new(&member.raft.mailboxes),
            next_batch: Vec::new(),
            changes: Vec::new(),
            waiting: Vec::new(),
            committed: Vec::new(),
            last_committed: applied.index,
            applied: applied.index,
            applied_term: applied.term,
            stored: 0,
            wants_commit: false,
            next_tick: now,
            next_purge: now,
            expiry: LeaseExpiry::new(now),
            reads: PendingReads::new(member.config.election_timeout / 2),
            forwarded: HeldProposals::default(),
            forwarded_changes: HeldProposals::default(),
            dropped: DropLogger::default(),
            leadership_check: None,
            store_stall: StoreStall::new(now),
            waits: Waits::default(),
            snapshots: SnapshotSender::default(),
            own_removal: OwnRemoval::default(),
            shortens_election: member.config.initial_election_tick_advance,
            starting: false,
            stopping: false,
            member,
        }
    }

    /// Replays the entries that are not in the store yet. A single member then becomes the leader and publishes its
    /// attributes. A member of a larger cluster is published later, once there is a leader.
    ///
    /// # Errors
    /// [`Fatal`]: the member cannot start.
    pub fn start(&mut self) -> Result<(), Fatal> {
        self.starting = true;
        self.advance(clock::now())?;
        if self.member.raft.replayed > 0 {
            report::state(&self.member.identity, &self.member.cluster, &self.member.reader);
        }
        // The replay may have taken a long time, so start the ticks only now.
        self.next_tick = clock::now();
        if self.node.syncs_inline() {
            self.become_sole_leader()?;
        }
        // Clear the tokens after the election. The election commits the last entries, so a single member's log is fully
        // applied only now.
        self.member.auth.clear_tokens();
        // The last WAL entries may have added other members, whose votes an election then needs. In that case the
        // `publish` task publishes this member after the election. The task also does so if it has to create the root
        // user.
        if self.node.syncs_inline() && !root_user::is_missing(&self.member) {
            self.member.lifecycle.advance(Transition::Published);
        }
        self.starting = false;
        Ok(())
    }

    fn become_sole_leader(&mut self) -> Result<(), Fatal> {
        self.node.campaign()?;
        self.advance(self.next_tick)?;
        let attributes =
            crate::cluster::publish::attributes(&self.member.config, self.member.member_id);
        self.propose_own(RequestKind::ClusterMemberAttrSet, &attributes);
        if let Some(request) =
            crate::cluster::own_version::initial_version(&self.member.config, &self.member.cluster)
        {
            self.propose_own(RequestKind::ClusterVersionSet, &request);
        }
        self.advance(clock::now())
    }

    /// Drains and handles `events`, and performs all resulting work.
    ///
    /// # Errors
    /// [`Fatal`]: the process must stop.
    pub fn handle_events(&mut self, events: &mut Vec<Event>) -> Result<(), Fatal> {
        self.check_leadership_after_pause();
        self.sync_apply_progress();
        for event in events.drain(..) {
            self.on_event(event)?;
        }
        self.advance(clock::now())?;
        if self.node.syncs_inline() {
            self.apply.drain()?.apply.sweep_if_due()?;
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event) -> Result<(), Fatal> {
        match event {
            Event::Propose { id, data, waiter } => {
                if let Some(waiter) = waiter {
                    self.waiters.add(id, waiter);
                }
                if self.delays_expiry(&data) {
                    self.dropped.count(Reason::DelaysExpiry);
                } else if raft_request::adds_data(&data) || !self.has_leader() {
                    self.waiting.push((id, data));
                } else {
                    self.next_batch.push((id, data));
                }
            }
            Event::Await { id, waiter } => self.waiters.add(id, waiter),
            Event::Reconfigure { change, waiter } => {
                if self.is_own_removal(&change) {
                    self.own_removal.request_ids.push(change.id);
                }
                self.waiters.add(change.id, waiter);
                self.changes.push(change);
            }
            Event::Read(waiter) => self.reads.add(Reader::Read(waiter)),
            Event::Renew(waiter) => self.reads.add(Reader::Renewal(waiter, clock::now())),
            Event::Message(message) => self.step(*message)?,
            Event::Matched(sender) => {
                let peers = self.node.peers().into_iter();
                let matched = peers.map(|peer| (peer.id, peer.matched)).collect();
                // The receiver may have been dropped.
                let _ = sender.send(self.node.is_leader().then_some(matched));
            }
            Event::Unreachable(id) => self.node.report_unreachable(id),
            Event::Down(id) => {
                self.node.set_time(self.member.lifecycle.now());
                self.node.report_down(id);
            }
            Event::Connected(id) => self.on_connected(id),
            Event::Probed(id, took) => self.node.report_probe(id, took),
            Event::Resign(to) => self.resign(to),
            Event::SnapshotSent(id, is_delivered) => self.node.report_snapshot(id, is_delivered),
            Event::Transfer(to) => self.node.transfer_leader(to),
            Event::Flushed(upto) => self.apply.push(Job::Flushed(upto)),
            Event::HashDone => self.apply.push(Job::Sweep),
            Event::Persisted(number) => self.node.persisted(number),
            Event::Failed(error) => return Err(*error),
            Event::RecordsRemoved(waiters) => {
                let count = waiters.len();
                for waiter in waiters {
                    self.respond(waiter, Ok(ApplyResponse::Done));
                }
                let awaited = &self.member.raft.status.removals_awaited;
                let before = awaited.fetch_sub(count, Ordering::Relaxed);
                debug_assert!(before >= count, "apply counts each waiter before it queues it");
            }
            Event::Wake => {}
            Event::Stop => self.stopping = true,
        }
        Ok(())
    }

    /// Proposes pending requests, writes the WAL, and submits committed entries to apply.
    fn advance(&mut self, now: Instant) -> Result<(), Fatal> {
        if self.node.syncs_inline() {
            // Evicting flushed records frees memory for new proposals.
            drop(self.apply.drain()?);
        }
        self.sync_apply_progress();
        self.run_timers(now);
        self.retry_lost_proposals();
        self.drain_proposals()?;
        self.begin_reads(now);
        if self.node.syncs_inline() {
            let output = self.log.advance_inline(&mut self.node)?;
            self.handle_output(output)?;
            self.log.reserve(now);
        } else {
            self.advance_clustered()?;
        }
        self.update_status();
        self.update_impairments();
        self.waiters.update_pending_count(&self.member.raft.status);
        self.responses.deliver();
        Ok(())
    }

    /// Handles the parts of raft's output that must wait until the corresponding append is on disk. Returns whether
    /// raft may have more output.
    fn handle_output(&mut self, output: Output) -> Result<bool, Fatal> {
        self.send(output.messages);
        if let Some(soft_state) = output.soft_state {
            self.on_soft_state(soft_state);
        }
        let has_more = self.submit_to_apply(output.committed)?;
        for state in output.read_states {
            // Round ids increase, so any round from `check.round` onward confirms the leadership.
            if self.leadership_check.take_if(|check| state.id >= check.round).is_some() {
                // As in etcd, a leader that survives a pause accepts all proposals, including those sent during it.
                self.forwarded.restart_timeouts(clock::now());
            }
            self.waits.on_read_index(state.index);
            let readers = self.reads.confirm(state.id);
            self.complete_reads(state.index, readers);
        }
        Ok(has_more)
    }

    /// Answers reads and renewals whose round was confirmed at `index`.
    fn complete_reads(&self, index: u64, readers: Vec<Reader>) {
        let mut changing_leases = None;
        for reader in readers {
            match reader {
                Reader::Read(read) => self.waiters.add_read(index, read, &self.member.raft.status),
                Reader::Renewal(renewal, _) => {
                    let changing_leases =
                        changing_leases.get_or_insert_with(|| self.changing_leases(index));
                    // The receiver may have been dropped.
                    let _ = renewal.send(changing_leases.clone());
                }
            }
        }
    }

    fn begin_reads(&mut self, now: Instant) {
        if self.member.raft.status.is_sole_leader.load(Ordering::Relaxed) {
            // The sole leader has applied all acknowledged writes, so no read index round is needed.
            let readers = self.reads.take_all();
            self.complete_reads(0, readers);
        } else {
            let node = &mut self.node;
            self.reads.begin(now, || node.read_index());
        }
        self.reads.report_delay(now, self.member.config.request_timeout());
    }

    /// Queues a response, which is delivered at the end of this loop iteration.
    fn respond(&mut self, waiter: Waiter, result: Result<ApplyResponse, Error>) {
        let revision = self.member.reader.current_revision();
        self.responses.add(waiter, Outcome { result, revision });
    }

    fn on_soft_state(&mut self, soft_state: SoftState) {
        let status = &self.member.raft.status;
        let previous_leader = self.member.raft.leader();
        let leader = soft_state.leader;
        if leader.is_none() && previous_leader.is_some() {
            status
                .leaderless_since
                .store(self.member.lifecycle.now().as_nanos() as u64, Ordering::Release);
        }
        status.leader.store(leader.map_or(0, MemberId::get), Ordering::Release);
        if leader.is_some() && leader != previous_leader {
            self.reads.leader_changed(clock::now());
            self.waits.on_new_leader();
            self.store_stall = StoreStall::new(clock::now());
            status
                .leader_elected_at
                .store(self.member.lifecycle.now().as_nanos() as u64, Ordering::Release);
            self.member.metrics.leader_changes.inc();
            self.member.metrics.events.observe_leader(self.node.term(), clock::now());
        }
        self.report_leader(previous_leader, leader);
        // A new leader begins to expire leases later, when it has applied the first entry of its term.
        let term = if soft_state.role == Role::Leader { self.node.term() } else { 0 };
        status.after_failover.store(self.node.was_failover(), Ordering::Release);
        let previous_term = status.leading_term.swap(term, Ordering::AcqRel);
        if term == 0 && previous_term != 0 {
            self.leadership_check = None;
            self.member.leases.lessor.lock().demote();
            // Wake the clients that are waiting for a lease revocation, so that they query the new leader.
            self.member.leases.revoked.notify_waiters();
        }
        self.member.raft.leader_changed.notify_waiters();
    }

    fn report_leader(&self, previous: Option<MemberId>, current: Option<MemberId>) {
        let local_id = self.member.member_id;
        let term = self.node.term();
        match (previous, current) {
            (None, None) => {}
            (Some(previous), Some(current)) if previous == current => {}
            (None, Some(current)) => {
                tracing::info!(target: "raft", "raft.node: {local_id:x} elected leader {current:x} at term {term}");
            }
            (Some(previous), None) => {
                tracing::info!(target: "raft", "raft.node: {local_id:x} lost leader {previous:x} at term {term}");
            }
            (Some(previous), Some(current)) => tracing::info!(
                target: "raft",
                "raft.node: {local_id:x} changed leader from {previous:x} to {current:x} at term {term}"
            ),
        }
    }

    fn update_status(&self) {
        let status = &self.member.raft.status;
        debug_assert!(
            self.last_committed <= self.node.commit(),
            "raft returned an uncommitted entry"
        );
        debug_assert!(
            status.term.load(Ordering::Relaxed) <= self.node.term(),
            "the term decreased"
        );
        debug_assert!(
            status.commit.load(Ordering::Relaxed) <= self.node.commit(),
            "the commit index decreased"
        );
        status.term.store(self.node.term(), Ordering::Release);
        status.commit.store(self.node.commit(), Ordering::Release);
        // A member that has just become the only member must first apply all entries that its former peers may have
        // acknowledged.
        let was_sole = status.is_sole_leader.load(Ordering::Relaxed);
        let is_complete = was_sole || self.applied == self.node.commit();
        let is_sole = self.node.is_sole_leader() && is_complete;
        status.is_sole_leader.store(is_sole, Ordering::Release);
        if is_sole && !was_sole {
            self.member.raft.pauses.reset();
        }
    }

    fn run_timers(&mut self, now: Instant) {
        self.node.set_time(now.duration_since(self.member.lifecycle.started));
        if self.node.is_sole_leader() {
            self.next_tick = now;
        } else if now >= self.next_tick {
            let config = &self.member.config;
            let gap = now.duration_since(self.next_tick) + config.heartbeat_interval;
            self.member.raft.pauses.record_tick(now, gap, config.election_timeout / 2);
            self.tick(now);
        } else if !self.own_removal.request_ids.is_empty() {
            self.finish_own_removal();
        }
        if now >= self.expiry.next_pass {
            // Without a WAL, the next start would undo a revocation that watchers have seen.
            let pause = match self.member.raft.lacks_wal() {
                true => etched_lease::EXPIRY_PASS_INTERVAL,
                false => self.propose_due_leases(now),
            };
            self.expiry.next_pass = now + pause;
        }
    }

    /// Returns the time at which the raft thread must run again even if no event arrives, or `None` if no work is
    /// scheduled.
    fn next_deadline(&self) -> Option<Instant> {
        let syncs_inline = self.node.syncs_inline();
        let waits_for_apply =
            !self.committed.is_empty() || self.has_proposals() || self.awaits_later_term();
        if waits_for_apply && !syncs_inline {
            self.apply.request_wake();
        }
        let applied = self.member.raft.status.applied.load(Ordering::Acquire);
        let has_lost_proposals =
            self.awaits_later_term() && self.node.term_of(applied) > Some(self.applied_term);
        if waits_for_apply && applied != self.applied || has_lost_proposals || self.can_propose() {
            return Some(clock::now());
        }
        let tick = (!self.node.is_sole_leader()).then_some(self.next_tick);
        let (expiry, sweep) = if syncs_inline {
            let due = self
                .member
                .leases
                .lessor
                .lock()
                .next_due()
                .map(|at| self.member.lifecycle.started + at);
            (due.map(|due| due.max(self.expiry.next_pass)), self.apply.lock().apply.next_sweep())
        } else {
            // The apply thread may grant a lease at any time, so the leader checks for expired leases periodically.
            (self.node.is_leader().then_some(self.expiry.next_pass), None)
        };
        [tick, expiry, sweep, self.reads.next_attempt()].into_iter().flatten().min()
    }
}
