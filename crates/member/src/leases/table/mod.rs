//! The leases, and the renewals that are in flight.

pub(crate) mod renewal_queue;

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use etched_lease::Lessor;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::leases::table::renewal_queue::RenewalQueue;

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
