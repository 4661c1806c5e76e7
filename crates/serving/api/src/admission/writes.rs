//! Limits the work of the proposals in flight, so that a new proposal never queues behind a large backlog.
//!
//! ```text
//! a caller's first few small writes ───────────────────────┐
//! all other writes ──> fair queue ──while window has room──┴──> member: log, replicate, apply ──> outcome
//! ```
//!
//! The window is the limit on the total work of the proposals in flight. Its base size is [`WINDOW`]. With a slow disk
//! or distant peers, a write can take longer than [`WINDOW_TIME`] even without load. The window then grows in
//! proportion, because it would otherwise cap write throughput. This latency is measured on a write that is admitted
//! while the window is empty. A window that is always full is drained periodically so that the measurement can be
//! taken.
//!
//! A queued write keeps waiting for as long as other writes succeed, or until its client gives up. If no write
//! succeeds, the queued write fails after the request timeout, as in etcd. All the time that it spends waiting counts
//! towards that timeout, including waits for memory.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_apply::raft_request::RequestKind;
use etched_apply::response::Outcome;
use etched_authentication::HasCredentials;
use etched_member::network_thread::deadlines::{Elapsed, with_deadline};
use etched_member::state::member::MemberState;
use etched_system::Budgets;
use tokio::time::Instant;
use tonic::Status;

use super::{AdmissionDecision, AdmissionPolicy, Demand, FairSemaphore, Permit, Usage, quotas};
use etched_net::origin::CallContext;

/// The fixed cost of an entry. Work is measured in bytes.
const ENTRY_COST: usize = 8 << 10;
/// The base limit on work in flight. The last write admitted may exceed it.
const WINDOW: usize = 2 << 20;
/// The approximate time that a server needs for one window of work.
const WINDOW_TIME: Duration = Duration::from_millis(5);
/// A caller may have this many writes of up to [`EXEMPT_COST_MAX`] in flight without using the window.
const EXEMPT_WRITES_MAX: usize = 8;
const EXEMPT_COST_MAX: usize = 32 << 10;
/// The interval between two latency measurements, as a multiple of the measured latency. The interval is at least
/// [`MEASURE_INTERVAL_MIN`].
const MEASURE_INTERVAL_FACTOR: u32 = 25;
const MEASURE_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// How often admission is retried while writes are waiting for the flusher to catch up.
const FLUSHER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Memory charged for a small waiting write. Once such writes exhaust the request budget, further writes from busy
/// callers are rejected.
const WAITING_BYTES: usize = 8 << 10;

/// The admission policy for proposals.
pub(crate) struct Window {
    size_max: usize,
    flusher_is_behind: Box<dyn Fn() -> bool + Send>,
    /// Whether a task is currently polling the flusher.
    checks_flusher: bool,
    /// The latest write latencies measured without load. The shortest is used.
    durations: [Option<Duration>; 3],
    /// Whether a write has had to wait since the last measurement.
    was_full: bool,
    next_measurement: Instant,
    last_outcome: Instant,
    /// The time at which a write arrived while the window was empty. Cleared when any write completes.
    busy_since: Option<Instant>,
}

impl Window {
    fn new(budgets: Budgets, flusher_is_behind: impl Fn() -> bool + Send + 'static) -> Self {
        Self {
            flusher_is_behind: Box::new(flusher_is_behind),
            size_max: budgets.unstored / 2,
            checks_flusher: false,
            durations: [None; 3],
            was_full: false,
            next_measurement: Instant::now(),
            last_outcome: Instant::now(),
            busy_since: None,
        }
    }

    /// Returns the limit on work in flight. The window grows only as far as the memory budget for unflushed records
    /// allows.
    fn size(&self) -> usize {
        let duration = self.durations.iter().flatten().min().copied().unwrap_or_default();
        let size = WINDOW as f64 * duration.div_duration_f64(WINDOW_TIME);
        (size as usize).min(self.size_max).max(WINDOW)
    }

    /// Whether the window must be drained, so that the latency of a single write can be measured.
    fn is_measurement_due(&self) -> bool {
        self.was_full && Instant::now() >= self.next_measurement
    }

    /// Records the completion of a write. `was_idle` is true if the window was empty when the write was admitted.
    fn record_outcome(&mut self, cost: usize, was_idle: bool, began: Instant) {
        self.last_outcome = Instant::now();
        self.busy_since = None;
        let took = self.last_outcome - began;
        // If the window filled up, the first write was batched with later writes, so its duration does not reflect the
        // latency without load.
        if was_idle && (!self.was_full || self.is_measurement_due()) {
            self.was_full = false;
            self.next_measurement =
                self.last_outcome + (took * MEASURE_INTERVAL_FACTOR).max(MEASURE_INTERVAL_MIN);
            if cost <= WINDOW {
                self.durations = [Some(took), self.durations[0], self.durations[1]];
            }
        }
        self.durations[0] = self.durations[0].map(|duration| duration.min(took));
    }
}

impl AdmissionPolicy for Window {
    fn decide(&mut self, demand: Demand, used: Usage) -> AdmissionDecision {
        if used.total == 0 {
            self.busy_since.get_or_insert_with(Instant::now);
        }
        self.was_full |= used.total >= self.size();
        if used.total >= self.size() || used.total > 0 && self.is_measurement_due() {
            AdmissionDecision::Stop
        } else if demand.adds_data && (self.flusher_is_behind)() {
            AdmissionDecision::Skip
        } else {
            AdmissionDecision::Admit
        }
    }

    fn is_exempt(&self, demand: Demand, running: usize) -> bool {
        demand.cost <= EXEMPT_COST_MAX && running < EXEMPT_WRITES_MAX
    }
}

/// The queue for the proposals of a member.
#[derive(Clone)]
pub(crate) struct ProposalQueue {
    member: Arc<MemberState>,
    semaphore: FairSemaphore<Window>,
}

impl ProposalQueue {
    pub(crate) fn new(member: Arc<MemberState>) -> Self {
        let task_member = Arc::clone(&member);
        let semaphore = FairSemaphore::new(Window::new(member.raft.budgets, move || {
            task_member.backlog.flusher_is_behind()
        }));
        Self { member, semaphore }
    }

    /// Waits for a permit, and proposes a request. `work` is the number of bytes that applying the request will read
    /// and delete.
    ///
    /// # Errors
    /// Returns the errors of `Proposals::submit` and [`quotas::check`], or [`Error::TooManyRequests`].
    pub(crate) async fn execute(
        &self,
        mut context: CallContext,
        credentials: impl HasCredentials,
        kind: RequestKind,
        body: &Bytes,
        work: usize,
    ) -> Result<Outcome, Status> {
        let cost = (ENTRY_COST + body.len()).saturating_add(work).min(u32::MAX as usize);
        let adds_data =
            matches!(kind, RequestKind::Put | RequestKind::Txn | RequestKind::LeaseGrant);
        let demand = Demand { adds_data, ..Demand::from_bytes(cost) };
        let permit = match self.semaphore.try_acquire(context.caller, demand) {
            Some(permit) => permit,
            // Boxed to keep the write's future small.
            None => Box::pin(self.wait(&mut context, demand)).await?,
        };
        // After the queue, so that only the writes in flight can exceed a quota.
        if let Some(request) = quotas::find_excess(&self.member, kind, body) {
            Box::pin(quotas::check(&self.member, credentials.credentials(), request)).await?;
        }
        let mut guard = ProposalGuard { member: &self.member, permit: Some(permit) };
        let began = Instant::now();
        let outcome = if context.waits_since.is_none() {
            self.member.proposals.submit(credentials, kind, body).await
        } else {
            let proposing = Box::pin(self.member.proposals.submit(credentials, kind, body));
            Box::pin(self.with_deadline(&mut context, proposing)).await.flatten()
        };
        let is_refused = matches!(
            outcome,
            Err(Error::InvalidAuthToken | Error::RequestTooLarge | Error::Stopped)
        );
        if let (Some(permit), Ok(_)) =
            (guard.permit.take_if(|_| outcome.is_ok() || is_refused), &outcome)
        {
            self.semaphore.0.lock().policy.record_outcome(cost, permit.admission.was_idle, began);
        }
        Ok(outcome?)
    }

    async fn wait(
        &self,
        context: &mut CallContext,
        demand: Demand,
    ) -> Result<Permit<Window>, Error> {
        if self
            .semaphore
            .has_too_many_waiters(context.caller, self.member.raft.budgets.requests / WAITING_BYTES)
        {
            return Err(Error::TooManyRequests);
        }
        let queued = self.semaphore.acquire(context.caller, demand);
        if !std::mem::replace(&mut self.semaphore.0.lock().policy.checks_flusher, true) {
            tokio::task::spawn_local(check_flusher(self.semaphore.clone()));
        }
        self.with_deadline(context, queued).await
    }

    /// See [`FairSemaphore::load`].
    pub(crate) fn load(&self) -> usize {
        self.semaphore.load()
    }

    /// Waits for `future` on behalf of a write. Fails once [`Self::deadline`] reports that the write has timed out.
    pub(crate) async fn with_deadline<T>(
        &self,
        context: &mut CallContext,
        future: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let mut future = pin!(future);
        loop {
            if let Ok(output) = with_deadline(Some(self.deadline(context)?), future.as_mut()).await
            {
                return Ok(output);
            }
        }
    }

    /// Waits until this member has applied all committed writes. Earlier waits count towards the timeout, unless other
    /// writes have succeeded since.
    pub(crate) async fn catch_up(&self, context: &mut CallContext) -> Result<(), Error> {
        let since = context.begin_waiting();
        let progress = since.max(self.semaphore.0.lock().policy.last_outcome);
        let deadline = Some(progress + self.member.config.request_timeout());
        loop {
            match with_deadline(deadline, self.member.reads.wait_for_linearizable_read()).await {
                Ok(result @ (Ok(()) | Err(Error::Stopped))) => return result,
                Ok(Err(Error::LeaderChanged)) => {}
                _ => return Err(self.timeout_error(since)),
            }
        }
    }

    /// Returns the time at which a waiting write must check its timeout again.
    ///
    /// # Errors
    /// Fails if the write has waited for the request timeout, and no write has completed in that time.
    pub(crate) fn deadline(&self, context: &mut CallContext) -> Result<Instant, Error> {
        let since = context.begin_waiting();
        let queue = self.semaphore.0.lock();
        let now = Instant::now();
        let is_idle = queue.used(context.caller).total == 0;
        let progress = if is_idle { now } else { queue.policy.last_outcome };
        let stuck_since = queue.policy.busy_since.unwrap_or(progress);
        drop(queue);
        let deadline = since.max(stuck_since) + self.member.config.request_timeout();
        if now < deadline { Ok(deadline) } else { Err(self.timeout_error(since)) }
    }

    /// Returns etcd's timeout error for a write that has been pending since `since`.
    fn timeout_error(&self, since: Instant) -> Error {
        self.member
            .proposals
            .outcome(Err(Elapsed), since.into_std())
            .err()
            .unwrap_or(Error::Timeout)
    }
}

/// Retries admission periodically while writes are waiting, because the flusher does not notify this queue.
async fn check_flusher(semaphore: FairSemaphore<Window>) {
    loop {
        tokio::time::sleep(FLUSHER_POLL_INTERVAL).await;
        let mut queue = semaphore.0.lock();
        queue.admit();
        if queue.waiting() == 0 {
            return queue.policy.checks_flusher = false;
        }
    }
}

/// Holds the permit of a proposal that has no outcome yet.
struct ProposalGuard<'a> {
    member: &'a Arc<MemberState>,
    permit: Option<Permit<Window>>,
}

impl Drop for ProposalGuard<'_> {
    /// Runs when the client has stopped waiting. The proposal may still be in flight, so the permit is held until the
    /// member has processed the proposal. Otherwise clients with short deadlines could have any number of proposals in
    /// flight.
    fn drop(&mut self) {
        let Some(permit) = self.permit.take().filter(|permit| permit.size() > 0) else { return };
        let member = Arc::clone(self.member);
        tokio::task::spawn_local(async move {
            // Wait twice, because the first wait may end before the proposal is committed.
            for _ in 0..2 {
                while member.reads.wait_for_raft_thread().await == Err(Error::Timeout) {}
            }
            drop(permit);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use tokio::task::LocalSet;
    use tokio::time::sleep;

    use super::*;
    use crate::admission::CallerId;

    const BUSY: CallerId = CallerId::Connection(1);
    const QUIET: CallerId = CallerId::Connection(2);
    const SMALL: Demand = Demand { adds_data: true, ..Demand::from_bytes(ENTRY_COST) };

    #[test]
    fn large_writes_are_admitted_one_at_a_time_without_blocking_small_ones() {
        let semaphore = FairSemaphore::new(Window::new(Budgets::default(), || false));
        let large = Demand::from_bytes(40 << 20);
        let first = semaphore.try_acquire(BUSY, large).expect("the window is empty");
        assert!(semaphore.try_acquire(QUIET, large).is_none());
        assert!(semaphore.try_acquire(QUIET, SMALL).is_some());
        drop(first);
        assert!(semaphore.try_acquire(QUIET, large).is_some());
    }

    #[test]
    fn only_deletes_and_a_few_small_writes_are_admitted_while_the_flusher_lags() {
        let semaphore = FairSemaphore::new(Window::new(Budgets::default(), || true));
        let admitted: Vec<_> = std::iter::from_fn(|| semaphore.try_acquire(BUSY, SMALL)).collect();
        assert_eq!(admitted.len(), EXEMPT_WRITES_MAX);
        let _waiting = semaphore.acquire(BUSY, SMALL);
        let _deletion = semaphore.acquire(QUIET, Demand::from_bytes(1 << 20));
        assert_eq!(semaphore.0.lock().waiting(), 1);
    }

    /// Simulates 2,000 concurrent writers of one caller for 20 s. Each write takes `latency` plus 200 µs on a shared
    /// processor. Returns the number of writes, and the longest wait for the processor during the last 10 s.
    fn flood(latency: Duration) -> (u32, Duration) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("the runtime starts");
        LocalSet::new().block_on(&runtime, async {
            let semaphore = FairSemaphore::new(Window::new(Budgets::default(), || false));
            let start = Instant::now();
            let state = Rc::new(Cell::new((0, Duration::ZERO, start)));
            for _ in 0..2000 {
                let semaphore = semaphore.clone();
                let state = Rc::clone(&state);
                tokio::task::spawn_local(async move {
                    loop {
                        let permit = semaphore.acquire(BUSY, SMALL).await;
                        let began = Instant::now();
                        let (count, mut longest, free_at) = state.get();
                        let done_at = free_at.max(began) + Duration::from_micros(200);
                        if began - start > Duration::from_secs(10) {
                            longest = longest.max(done_at - began);
                        }
                        state.set((count + 1, longest, done_at));
                        tokio::time::sleep_until(done_at + latency).await;
                        semaphore.0.lock().policy.record_outcome(
                            SMALL.cost,
                            permit.admission.was_idle,
                            began,
                        );
                    }
                });
            }
            sleep(Duration::from_secs(20)).await;
            (state.get().0, state.get().1)
        })
    }

    #[test]
    fn write_window_grows_with_latency_but_not_with_load() {
        let (near, longest) = flood(Duration::from_millis(1));
        assert!(longest <= Duration::from_millis(60), "{longest:?}");
        let (far, _) = flood(Duration::from_millis(150));
        assert!(near >= 80_000 && far >= 80_000, "{near} and {far} of 100,000");
    }
}
