//! The renewals of all streams of a member that wait for a round.

use std::collections::VecDeque;

use etched_apply::error::Error;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::Instant;

use super::RenewedTtl;

/// The number of a renewal in its stream, and its result.
pub(super) type RenewalResult = (u64, Result<RenewedTtl, Error>);

/// A renewal that waits.
#[derive(Debug)]
pub(super) struct Renewal {
    pub(super) id: i64,
    /// Its number in its stream.
    pub(super) number: u64,
    /// A round that fails after this time ends it with the error.
    pub(super) deadline: Instant,
    /// Bounded, because each stream limits its waiting renewals.
    pub(super) results: UnboundedSender<RenewalResult>,
}

/// The waiting renewals, and the tasks that make rounds for them.
#[derive(Debug, Default)]
pub(crate) struct RenewalQueue {
    pub(super) waiting: VecDeque<Renewal>,
    /// Tasks that make rounds.
    pub(super) tasks: usize,
    /// A leader that renews only one lease in each request, as etcd does.
    pub(super) single_leader: Option<u64>,
}

impl RenewalQueue {
    /// Takes the waiting renewals that `is_wanted` chooses.
    pub(super) fn take(&mut self, is_wanted: impl Fn(&Renewal) -> bool) -> VecDeque<Renewal> {
        if !self.waiting.iter().any(&is_wanted) {
            return VecDeque::new();
        }
        let (taken, others) = self.waiting.drain(..).partition(is_wanted);
        self.waiting = others;
        taken
    }
}
