//! Tracks the renewals of one client stream, from request to response.
//!
//! ```text
//! add ──> in a round ──> renewed ──earlier renewals are answered──> answered
//!            ^   └── uncertain ──pause──┐   └── the result has become stale ────┐
//!            └──────────────────────────┴───────────────────────────────────────┘
//! ```
//! Each renewal joins a round on arrival, without waiting for earlier ones. Only the responses are ordered, as in etcd.
//! However, a response waits for earlier ones for at most a fifth of its TTL. Otherwise one slow revocation would make
//! the client give up all its other leases.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_apply::error::Error;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, timeout_at};

use super::{RenewedTtl, local, rounds};
use crate::leases::table::{Renewal, RenewalResult};
use crate::state::member::MemberState;

/// Maximum number of pending renewals per stream. Further requests stay in the connection, where flow control limits
/// them.
const WAITING_MAX: usize = 16_384;

/// Maximum number of renewals whose responses were sent out of order. Each keeps its slot until all earlier ones
/// complete.
const OUT_OF_ORDER_MAX: usize = 65_536;

/// A TTL counts from the renewal, not from the response. A renewal is therefore repeated if its response has been
/// delayed for longer than both this time and a heartbeat interval.
const STALE_AFTER: Duration = Duration::from_millis(100);

/// Minimum backoff before an uncertain renewal is retried. The backoff grows with the time already spent waiting.
const BACKOFF_MIN: Duration = Duration::from_millis(10);

/// The response to a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renewed {
    pub id: i64,
    /// 0 if there is no such lease.
    pub ttl: i64,
    /// The store's revision before the renewal. A later revision could make the client believe that the lease still
    /// existed after the revision that revoked it.
    pub revision: i64,
}

/// The pending renewals of one stream. Must be used on a network thread.
pub struct Renewals {
    member: Arc<MemberState>,
    waiting: VecDeque<PendingRenewal>,
    /// Sequence number of the first renewal in `waiting`.
    first: u64,
    /// Number of renewals in `waiting` whose state is [`State::Responded`].
    out_of_order: usize,
    sender: UnboundedSender<RenewalResult>,
    results: UnboundedReceiver<RenewalResult>,
    /// The earliest [`PendingRenewal::due`], or an earlier time.
    due: Option<Instant>,
}

struct PendingRenewal {
    id: i64,
    revision: i64,
    arrived: Instant,
    state: State,
}

#[derive(Clone, Copy)]
enum State {
    InRound,
    /// The renewal is retried at this time.
    Uncertain(Instant),
    Renewed {
        ttl: i64,
        at: Instant,
    },
    Failed(Error),
    /// The response was sent out of order, while an earlier renewal was still pending.
    Responded,
}

impl PendingRenewal {
    /// Returns when this renewal must be handled even if earlier ones are still pending.
    fn due(&self) -> Option<Instant> {
        match self.state {
            State::Uncertain(retry_at) => Some(retry_at),
            State::Renewed { ttl: ttl @ 1.., .. } => {
                self.arrived.checked_add(Duration::from_secs(ttl.unsigned_abs()) / 5)
            }
            _ => None,
        }
    }
}

impl Renewals {
    pub fn new(member: Arc<MemberState>) -> Self {
        let (sender, results) = unbounded_channel();
        let waiting = VecDeque::new();
        Self { member, waiting, first: 0, out_of_order: 0, sender, results, due: None }
    }

    /// How many more renewals may be added.
    pub fn capacity(&self) -> usize {
        (WAITING_MAX + self.out_of_order.min(OUT_OF_ORDER_MAX)).saturating_sub(self.waiting.len())
    }

    /// Whether all renewals are answered.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the arrival time of the oldest renewal that has no response yet.
    pub fn waits_since(&self) -> Option<Instant> {
        self.waiting.front().map(|renewal| renewal.arrived)
    }

    /// Adds renewals that have just arrived.
    pub fn add(&mut self, ids: &[i64]) {
        let member = Arc::clone(&self.member);
        let arrived = Instant::now();
        let first_new = self.waiting.len();
        let revision = member.reader.current_revision();
        let is_sole_leader = member.raft.status.is_sole_leader.load(Ordering::Acquire);
        let mut lessor = member.raft.is_leader().then(|| member.leases.lessor.lock());
        for id in ids {
            let renewed = match &mut lessor {
                // No other member can become the leader, so no confirmation round is needed.
                Some(lessor) if is_sole_leader => {
                    local::renew_confirmed(&member.lifecycle, &member.metrics, lessor, *id)
                        .ok()
                        .flatten()
                }
                Some(lessor) => {
                    // Extend the lease now, so that it cannot expire while the renewal is queued. The response uses the
                    // result of the round.
                    let _ = lessor.renew(*id, member.lifecycle.now());
                    None
                }
                None => None,
            };
            self.waiting.push_back(PendingRenewal {
                id: *id,
                revision,
                arrived,
                state: State::InRound,
            });
            if renewed.is_some() {
                self.set_result(self.waiting.len() - 1, Ok(renewed), arrived);
            }
        }
        drop(lessor);
        let is_in_round = |index: &usize| matches!(self.waiting[*index].state, State::InRound);
        self.submit((first_new..self.waiting.len()).filter(is_in_round), false);
    }

    /// Continues with the run that follows a restart. Renewals without a result are submitted again, which is safe
    /// because a second renewal only extends the lease.
    pub fn move_to(&mut self, member: Arc<MemberState>) {
        self.member = member;
        // Close the channel, so that no late result of the previous run arrives.
        (self.sender, self.results) = unbounded_channel();
        let mut to_retry = Vec::new();
        for (index, renewal) in self.waiting.iter_mut().enumerate() {
            if matches!(renewal.state, State::InRound | State::Failed(_)) {
                renewal.state = State::InRound;
                to_retry.push(index);
            }
        }
        self.submit(to_retry.into_iter(), true);
    }

    /// Waits for the next responses, and appends them to `responses`. This method is cancel safe.
    ///
    /// # Errors
    /// Returns the next renewal's error, which ends the stream.
    pub async fn next(&mut self, responses: &mut Vec<Renewed>) -> Result<(), Error> {
        let mut received = None;
        loop {
            let now = Instant::now();
            while let Some((number, result)) =
                received.take().or_else(|| self.results.try_recv().ok())
            {
                self.set_result((number - self.first) as usize, result, now);
            }
            self.take_responses(now, responses);
            if !responses.is_empty() {
                return Ok(());
            }
            if let Some(State::Failed(error)) = self.waiting.front().map(|first| first.state) {
                return Err(error);
            }
            received = match self.due {
                Some(due) => timeout_at(due, self.results.recv()).await.ok().flatten(),
                None => self.results.recv().await,
            };
        }
    }

    fn set_result(&mut self, at: usize, result: Result<RenewedTtl, Error>, now: Instant) {
        let renewal = &mut self.waiting[at];
        let waited = now - renewal.arrived;
        renewal.state = match result {
            Ok(Some(ttl)) => State::Renewed { ttl, at: now },
            Ok(None) if waited >= self.member.config.request_timeout() => {
                State::Failed(Error::Timeout)
            }
            Ok(None) => State::Uncertain(now + BACKOFF_MIN.max(waited / 8)),
            Err(error) => State::Failed(error),
        };
        self.due = [self.due, renewal.due()].into_iter().flatten().min();
    }

    /// Collects the responses that are ready at `now`, and retries stale or uncertain renewals.
    fn take_responses(&mut self, now: Instant, responses: &mut Vec<Renewed>) {
        let stale_after = STALE_AFTER.max(self.member.config.heartbeat_interval);
        let mut is_first_stale = false;
        while let Some(&PendingRenewal { id, revision, state, .. }) = self.waiting.front() {
            match state {
                State::Renewed { ttl: 1.., at } if now - at > stale_after => {
                    is_first_stale = true;
                    break;
                }
                State::Renewed { ttl, .. } => responses.push(Renewed { id, ttl, revision }),
                State::Responded => self.out_of_order -= 1,
                State::InRound | State::Uncertain(_) | State::Failed(_) => break,
            }
            self.waiting.pop_front();
            self.first += 1;
        }
        if self.waiting.is_empty() {
            self.due = None;
        }
        if !is_first_stale && self.due.is_none_or(|due| due > now) {
            return;
        }
        let mut to_retry = Vec::new();
        for (index, renewal) in self.waiting.iter_mut().enumerate() {
            let is_due = renewal.due().is_some_and(|due| due <= now);
            match renewal.state {
                // Retry all stale results in the same round. With one round per result, the leases would expire before
                // all results were refreshed.
                State::Renewed { ttl: 1.., at }
                    if now - at > stale_after && (is_due || is_first_stale) => {}
                State::Uncertain(_) if is_due => {}
                State::Renewed { ttl, .. } if is_due => {
                    responses.push(Renewed { id: renewal.id, ttl, revision: renewal.revision });
                    renewal.state = State::Responded;
                    self.out_of_order += 1;
                    continue;
                }
                _ => continue,
            }
            renewal.state = State::InRound;
            to_retry.push(index);
        }
        self.due = self.waiting.iter().filter_map(PendingRenewal::due).min();
        self.submit(to_retry.into_iter(), true);
    }

    /// Submits the renewals at these positions for the next round.
    fn submit(&self, indexes: impl DoubleEndedIterator<Item = usize>, is_retry: bool) {
        let deadline = Instant::now() + self.member.config.request_timeout();
        let renewal = |index: usize| Renewal {
            id: self.waiting[index].id,
            number: self.first + index as u64,
            deadline,
            results: self.sender.clone(),
        };
        rounds::submit(&self.member, indexes.map(renewal), is_retry);
    }
}
