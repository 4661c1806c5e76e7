//! The [`Phase`] of a running member, the failure that stopped the member, and its clock.

mod phase;

use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::sync::watch::{Receiver, Sender};

use crate::repair::evidence::damage::DataFault;
use crate::state::background::Threads;
use crate::state::clock;
pub use phase::{Impairment, Impairments, Phase, StopReason, Transition, WaitReason};

/// After this long without a message from a leader, the quorum may be lost, and the operator must be able to connect to
/// the member.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(5);

/// The reason why an essential thread has stopped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub cause: Cause,
    pub message: String,
}

/// The kinds of failures that the supervisor tells apart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// The member cannot run with its data.
    Data(DataFault),
    /// A write or fsync failed because the disk is full.
    NoSpace,
    Other,
}

/// One run of a member, from the opening of its files to its stop.
pub struct Lifecycle {
    pub(crate) started: Instant,
    /// The start time since the Unix epoch, if time is simulated.
    simulated_start: Option<Duration>,
    phase: Sender<Phase>,
    failure: OnceLock<Failure>,
    /// The time until which the last message from a leader counts as evidence that this member will be published soon.
    joining_until: Mutex<Duration>,
    /// Whether gRPC clients may use this member before it is published.
    is_visible: Sender<bool>,
    /// Threads for one-off jobs. Shutdown waits for them.
    pub(crate) threads: Threads,
}

impl Lifecycle {
    pub(crate) fn begin(simulated_start: Option<Duration>) -> Self {
        Self {
            started: clock::now(),
            simulated_start,
            phase: Sender::new(Phase::Starting.next(Transition::Opened)),
            failure: OnceLock::new(),
            joining_until: Mutex::default(),
            is_visible: Sender::new(false),
            threads: Threads::default(),
        }
    }

    /// Time since the start. This is the clock of the lessor.
    pub fn now(&self) -> Duration {
        clock::since(self.started)
    }

    /// The time since the Unix epoch. Member IDs are derived from it, so all members of a cluster should agree on it.
    pub(crate) fn unix_time(&self) -> Duration {
        match self.simulated_start {
            Some(start) => start + self.now(),
            None => SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
        }
    }

    pub fn job_ticker(&self) -> clock::JobTicker {
        clock::JobTicker { first: self.started }
    }

    pub fn phase(&self) -> Phase {
        *self.phase.borrow()
    }

    pub fn is_published(&self) -> bool {
        self.phase().is_published()
    }

    /// See [`Phase::is_restarting`].
    pub fn is_restarting(&self) -> bool {
        self.phase().is_restarting()
    }

    /// Applies a transition, and returns whether the phase changed.
    pub fn advance(&self, transition: Transition) -> bool {
        self.phase.send_if_modified(|phase| {
            let next = phase.next(transition);
            std::mem::replace(phase, next) != next
        })
    }

    /// Subscribes to phase changes. The receiver may outlive the member.
    pub fn subscribe(&self) -> Receiver<Phase> {
        self.phase.subscribe()
    }

    /// Waits for a phase that satisfies `matches`.
    pub async fn wait_for(&self, matches: impl Fn(Phase) -> bool) -> Phase {
        let mut phase = self.subscribe();
        *phase.wait_for(|phase| matches(*phase)).await.expect("the lifecycle owns the sender")
    }

    pub async fn published(&self) {
        self.wait_for(Phase::is_published).await;
    }

    /// Called for a leader's heartbeat, and for each chunk of its snapshot.
    pub(crate) fn record_leader_contact(&self) {
        *self.joining_until.lock() = self.now() + LEADER_SILENCE_MAX;
    }

    /// Returns whether a leader has sent a message within the last few seconds.
    pub(crate) fn has_leader_contact(&self) -> bool {
        *self.joining_until.lock() > self.now()
    }

    pub(crate) fn set_visible(&self, is_visible: bool) {
        self.is_visible.send_replace(is_visible);
    }

    /// Waits until gRPC clients may use this member, either because it is published or because no other member can
    /// serve them better.
    pub async fn visible(&self) {
        tokio::select! {
            () = self.published() => {}
            () = self.wait_for_visibility(true) => {}
        }
    }

    /// Waits until this unpublished member becomes visible and is then hidden again.
    pub async fn wait_until_hidden_again(&self) {
        self.wait_for_visibility(true).await;
        self.wait_for_visibility(false).await;
    }

    async fn wait_for_visibility(&self, expected: bool) {
        let mut is_visible = self.is_visible.subscribe();
        // Waiting cannot fail, because `self` owns the sender.
        let _ = is_visible.wait_for(|is_visible| *is_visible == expected).await;
    }

    /// Waits until the member is published. Gives up after `timeout`, which is extended while the member catches up
    /// with a leader.
    pub async fn wait_while_joining(&self, mut timeout: Duration) {
        while !timeout.is_zero() && tokio::time::timeout(timeout, self.published()).await.is_err() {
            timeout = self.joining_until.lock().saturating_sub(self.now());
        }
    }

    /// Stops the member. Only the first failure is recorded, because later failures are consequences of it.
    pub(crate) fn fail(&self, failure: Failure) {
        self.failure.get_or_init(|| failure);
        self.advance(Transition::Stop(StopReason::Failed));
    }

    /// Stops this member because it was removed from the cluster.
    pub fn stop_as_removed(&self) {
        self.advance(Transition::Stop(StopReason::Removed));
    }

    /// Waits for the end of all background work, after `Store::stop_flusher`.
    pub fn join_threads(&self) {
        self.threads.join();
    }

    pub fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    #[cfg(test)]
    pub(crate) fn unpublish(&self) {
        self.phase.send_replace(Phase::CatchingUp);
    }
}
