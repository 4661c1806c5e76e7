//! Tracks why a lease is revoked. The keys that a revocation deletes are known only when its raft entry is applied, but
//! that entry does not distinguish a client's call from an expiry.

use std::collections::{BTreeSet, HashMap};

use parking_lot::Mutex;

use crate::Origin;

/// Maximum number of proposed but unapplied expiries to track. Beyond this, the oldest is forgotten and its cause
/// becomes unknown.
const EXPIRIES_MAX: usize = 100_000;

pub(crate) enum Cause {
    Expiry,
    Call(Origin),
    /// The cause is unknown, because the call has already ended or the member has restarted. The raft entry may still
    /// identify the user.
    Unknown(Origin),
}

#[derive(Default)]
pub(crate) struct Revocations {
    /// In-flight LeaseRevoke calls, by lease id.
    calls: Mutex<HashMap<i64, Vec<Origin>>>,
    /// Request ids of the proposed expiries.
    expiries: Mutex<BTreeSet<u64>>,
}

impl Revocations {
    pub(crate) fn add_call(&self, lease: i64, origin: &Origin) {
        self.calls.lock().entry(lease).or_default().push(origin.clone());
    }

    pub(crate) fn remove_call(&self, lease: i64, origin: &Origin) {
        let mut calls = self.calls.lock();
        let Some(origins) = calls.get_mut(&lease) else { return };
        if let Some(index) = origins.iter().position(|other| other == origin) {
            origins.remove(index);
        }
        if origins.is_empty() {
            calls.remove(&lease);
        }
    }

    pub(crate) fn add_expiry(&self, request: u64) {
        let mut expiries = self.expiries.lock();
        expiries.insert(request);
        if expiries.len() > EXPIRIES_MAX {
            expiries.pop_first();
        }
    }

    /// Returns the cause of a locally proposed request that revoked `lease`. `user` comes from the raft entry, and is
    /// empty while authentication is disabled. If the user has several calls in flight, the first is used.
    pub(crate) fn cause(&self, request: u64, user: &str, lease: i64) -> Cause {
        let mut expiries = self.expiries.lock();
        if expiries.remove(&request) {
            // Expiries are applied in request ID order, so any earlier expiries were lost or found no lease to revoke.
            *expiries = expiries.split_off(&request);
            return Cause::Expiry;
        }
        let calls = self.calls.lock();
        let mut origins = calls.get(&lease).into_iter().flatten();
        let origin = origins.find(|origin| user.is_empty() || origin.user == user);
        let unknown = || Cause::Unknown(Origin { user: user.to_owned(), address: None });
        origin.cloned().map_or_else(unknown, Cause::Call)
    }
}
