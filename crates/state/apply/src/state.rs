//! The replicated state. The applier changes it, and other threads read it.

use std::sync::Arc;

use bytes::Bytes;
use etched_cluster::state::Cluster;
use etched_lease::Lessor;
use etched_mvcc::Reader;
use etched_permissions::LeaseKeys;
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::users::Users;

/// Handles to the replicated state. At a given raft index it is identical on all members, except for watch streams.
#[derive(Clone)]
pub struct ReplicatedState {
    pub reader: Reader,
    pub hub: Arc<etched_watch::Hub>,
    pub lessor: Arc<Mutex<Lessor>>,
    pub users: Arc<Users>,
    pub cluster: Arc<RwLock<Cluster>>,
}

impl ReplicatedState {
    /// Creates the state for offline use, without a running member.
    pub fn offline(reader: Reader, lessor: Lessor, users: Users, cluster: Cluster) -> Self {
        let (hub, _) = etched_watch::Hub::new(reader.current_revision(), reader.compact_revision());
        Self {
            reader,
            hub: Arc::new(hub),
            lessor: Arc::new(Mutex::new(lessor)),
            users: Arc::new(users),
            cluster: Arc::new(RwLock::new(cluster)),
        }
    }
}

/// Maximum number of keys to check per acquisition of the lessor's lock, because the raft thread may be waiting for it.
const KEYS_PER_LOCK: usize = 1000;

/// The keys of leases, for authorization.
impl LeaseKeys for ReplicatedState {
    fn try_for_each_key(
        &self,
        lease: i64,
        check: &mut dyn FnMut(&[u8]) -> Result<(), etched_permissions::Error>,
    ) -> Result<(), etched_permissions::Error> {
        each_key(&self.lessor, lease, check)
    }
}

/// Calls `check` for every key of a lease. The lessor's lock is released between batches of keys.
///
/// # Errors
/// The first error that `check` returns.
pub fn each_key(
    lessor: &Mutex<Lessor>,
    lease: i64,
    check: &mut dyn FnMut(&[u8]) -> Result<(), etched_permissions::Error>,
) -> Result<(), etched_permissions::Error> {
    let mut lessor = lessor.lock();
    let mut last = check_batch(lessor.keys_of(lease), check)?;
    while let Some(key) = last {
        // After a plain unlock, this thread would take the lock again before a waiting thread has woken.
        MutexGuard::bump(&mut lessor);
        last = match lessor.keys_after(lease, &key) {
            Some(keys) => check_batch(keys, check)?,
            // The last checked key has been detached from the lease in the meantime, which cannot happen during apply.
            // Check all keys again without releasing the lock.
            None => return lessor.keys_of(lease).try_for_each(|key| check(key)),
        };
    }
    Ok(())
}

/// Checks one batch of keys. Returns the last key if there may be more.
fn check_batch<'k>(
    keys: impl Iterator<Item = &'k Bytes>,
    check: &mut dyn FnMut(&[u8]) -> Result<(), etched_permissions::Error>,
) -> Result<Option<Bytes>, etched_permissions::Error> {
    let mut count = 0;
    let mut last = None;
    for key in keys.take(KEYS_PER_LOCK) {
        check(key)?;
        count += 1;
        last = Some(key);
    }
    Ok(last.filter(|_| count == KEYS_PER_LOCK).cloned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_key_of_a_lease_is_visited_exactly_once() {
        let options = etched_lease::Options { min_ttl: 1, checkpoints: None };
        let lessor = Mutex::new(
            Lessor::restore::<Bytes, Bytes>(options, []).expect("an empty table restores"),
        );
        for (lease, count) in [(1, 0), (2, KEYS_PER_LOCK), (3, 2 * KEYS_PER_LOCK + 1)] {
            let mut locked = lessor.lock();
            locked.grant(lease, 60, Duration::ZERO).expect("the lease id is unused");
            for nth in 0..count {
                locked.attach(&format!("{lease}/{nth}").into(), lease).expect("the lease exists");
            }
            drop(locked);
            let mut seen = std::collections::BTreeSet::new();
            let mut calls = 0;
            let all = each_key(&lessor, lease, &mut |key| {
                calls += 1;
                seen.insert(key.to_vec());
                Ok(())
            });
            assert_eq!((all, seen.len(), calls), (Ok(()), count, count));
            let mut left = KEYS_PER_LOCK + 1;
            let refused = each_key(&lessor, lease, &mut |_| {
                left -= 1;
                if left == 0 { Err(etched_permissions::Error::PermissionDenied) } else { Ok(()) }
            });
            assert_eq!(refused.is_err(), count > KEYS_PER_LOCK, "a later part is checked too");
        }
    }
}
