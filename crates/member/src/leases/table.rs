//! The leases, and the renewals that are in flight.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use etched_apply::error::Error;
use etched_lease::Lessor;
use etched_proto::MemberId;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

pub struct Leases {
    pub(crate) lessor: Arc<Mutex<Lessor>>,
    pub(crate) renewals: Mutex<RenewalQueue>,
    /// For each network thread, the time up to which leases may expire, see [`crate::leases::pulse`].
    pub(crate) expiry_limits: Mutex<Vec<Option<Duration>>>,
    /// The network threads whose pulse is suspended. Lock this only while holding the lessor's lock.
    pub(crate) parked_pulses: Mutex<Vec<(usize, oneshot::Sender<Duration>)>>,
    /// Woken after each batch that revoked a lease.
    pub(crate) revoked: Notify,
}

impl Leases {
    pub(crate) fn new(lessor: Arc<Mutex<Lessor>>, network_threads: usize) -> Self {
        let expiry_limits = Mutex::new(vec![None; network_threads]);
        Self {
            lessor,
            renewals: Mutex::default(),
            expiry_limits,
            parked_pulses: Mutex::default(),
            revoked: Notify::new(),
        }
    }

    /// The leases. The returned guard blocks apply until it is dropped.
    pub fn lessor(&self) -> impl Deref<Target = Lessor> {
        self.lessor.lock()
    }
}

/// The TTL of a renewed lease in seconds, or 0 if the lease does not exist. `None` if the result is uncertain, because
/// the lease has expired or an unapplied entry changes it. The renewal must then be retried.
pub type RenewedTtl = Option<i64>;

/// The number of a renewal in its stream, and its result.
pub(crate) type RenewalResult = (u64, Result<RenewedTtl, Error>);

/// A queued lease renewal.
#[derive(Debug)]
pub(crate) struct Renewal {
    pub(crate) id: i64,
    /// Sequence number of the renewal within its stream.
    pub(crate) number: u64,
    /// If a round fails after this time, the renewal fails with that error.
    pub(crate) deadline: Instant,
    /// Receives the result. The channel cannot grow without bound, because each stream limits its pending renewals.
    pub(crate) results: UnboundedSender<RenewalResult>,
}

/// The queue of renewals that have not been assigned to a round (a batch) yet.
#[derive(Debug, Default)]
pub(crate) struct RenewalQueue {
    pub(crate) waiting: VecDeque<Renewal>,
    /// Number of tasks that are draining the queue.
    pub(crate) tasks: usize,
    /// A leader that renews only one lease in each request, as etcd does.
    pub(crate) unbatched_leader: Option<MemberId>,
}

impl RenewalQueue {
    /// Removes and returns the queued renewals that match `is_wanted`.
    pub(crate) fn take(&mut self, is_wanted: impl Fn(&Renewal) -> bool) -> VecDeque<Renewal> {
        if !self.waiting.iter().any(&is_wanted) {
            return VecDeque::new();
        }
        let (taken, others) = self.waiting.drain(..).partition(is_wanted);
        self.waiting = others;
        taken
    }
}
