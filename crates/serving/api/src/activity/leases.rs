//! Remembers who last renewed each lease through this member, and finds the locks that leases hold or wait for.
//!
//! A renewal may be minutes old when a sample is taken, and its stream may be closed, so renewals are always recorded.
//! The queue of a lock is replicated state. For an administrator, all members therefore report the same locks, and each
//! adds the renewers that it knows.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etched_member::state::member::MemberState;
use etched_mvcc::RangeResult;
use etched_proto::etcdserverpb::RangeRequest;
use etched_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etched_proto::etchedpb::{LeaseRenewer, LockQueue, SampleResponse};
use etched_proto::keys::prefix_end;
use etched_proto::mvccpb::KeyValue;
use parking_lot::Mutex;
use prost::Message as _;

use super::party::Party;
use super::view::{NAME_BYTES_MAX, View, truncated};

/// Maximum number of leases whose renewer is known. At the limit, the quarter that expires first is forgotten.
const RENEWERS_MAX: usize = 100_000;
/// Maximum number of leases that a sample searches for locks, and of the keys that it sorts for all queues together.
const SEARCHED_MAX: usize = 100_000;
/// Only this many keys of a lease are searched.
const KEYS_SEARCHED_MAX: usize = 1000;
/// Maximum number of keys that are listed for a lease.
const KEYS_LISTED_MAX: usize = 3;
/// Maximum number of leases in a sample, apart from those in a listed queue. The others are only counted.
const LEASES_LISTED_MAX: usize = 200;
/// Maximum number of locks in a sample. The least contended are only counted.
const LOCKS_LISTED_MAX: usize = 100;
/// Maximum number of leases that are listed for a lock.
const QUEUE_LISTED_MAX: i64 = 20;
/// A queue whose first keys are larger than this is not listed.
const QUEUE_BYTES_MAX: usize = 1 << 20;

/// The last renewal of each lease.
#[derive(Default)]
pub(crate) struct Renewers(Mutex<HashMap<i64, Renewal>>);

#[derive(Clone)]
struct Renewal {
    party: Arc<Party>,
    at: Instant,
    /// In seconds.
    ttl: u32,
    /// False for a grant.
    is_renewed: bool,
}

impl Renewal {
    fn expiry(&self) -> Instant {
        self.at + Duration::from_secs(self.ttl.into())
    }
}

impl Renewers {
    /// Records that `party` has renewed or granted `leases`, each with its TTL. A lease that does not exist has none.
    pub(crate) fn add(
        &self,
        party: &Arc<Party>,
        is_renewed: bool,
        now: Instant,
        leases: impl IntoIterator<Item = (i64, i64)>,
    ) {
        let mut renewals = self.0.lock();
        for (id, ttl) in leases.into_iter().filter(|(_, ttl)| *ttl > 0) {
            let ttl = u32::try_from(ttl).unwrap_or(u32::MAX);
            if let Some(last) = renewals.get_mut(&id).filter(|last| Arc::ptr_eq(&last.party, party))
            {
                (last.at, last.ttl, last.is_renewed) = (now, ttl, is_renewed);
                continue;
            }
            if renewals.len() >= renewals.capacity().min(RENEWERS_MAX) {
                make_room(&mut renewals, now);
            }
            renewals.insert(id, Renewal { party: Arc::clone(party), at: now, ttl, is_renewed });
        }
    }

    /// Lists leases and locks, or only those of the lease `only` if that is not 0. This visits many leases, so it must
    /// not run on a network thread.
    pub(crate) fn report(
        &self,
        view: &View,
        member: &MemberState,
        only: i64,
        now: Instant,
        response: &mut SampleResponse,
    ) {
        let mut known: Vec<_> =
            self.0.lock().iter().map(|(id, last)| (*id, last.clone())).collect();
        // A lease that has outlived its last renewal here is probably renewed by someone else, at another member.
        known.retain(|(id, last)| {
            view.shows(&last.party) && last.expiry() > now && member.leases.lessor().exists(*id)
        });
        let is_wanted = |id: &i64| only == 0 || *id == only;
        let searched = match view.user {
            Some(_) => known.iter().map(|(id, _)| *id).filter(is_wanted).collect(),
            None if only != 0 => vec![only],
            None => {
                let listing = member.leases.lessor().listing();
                listing.ids()
            }
        };
        report_locks(view, member, &searched, response);
        let queued: HashSet<_> = response.locks.iter().flat_map(|lock| &lock.leases).collect();
        let has_prefix = |id| view.prefix.is_empty() || !readable_keys(view, member, id).is_empty();
        known.retain(|(id, _)| queued.contains(id) || (is_wanted(id) && has_prefix(*id)));
        known.sort_by_cached_key(|(id, _)| (!queued.contains(id), *id));
        response.lease_count = known.len() as u64;
        known.truncate(known.partition_point(|(id, _)| queued.contains(id)) + LEASES_LISTED_MAX);
        let row = |(id, last): (i64, Renewal)| {
            let keys = readable_keys(view, member, id);
            LeaseRenewer {
                id,
                renewer: Some(last.party.to_proto()),
                is_renewed: last.is_renewed,
                idle_ms: (now - last.at).as_millis() as u64,
                ttl: last.ttl.into(),
                has_more_keys: keys.len() > KEYS_LISTED_MAX,
                keys: keys.iter().take(KEYS_LISTED_MAX).map(|key| truncated(key)).collect(),
            }
        };
        response.leases = known.into_iter().map(row).collect();
    }
}

/// Forgets the renewals that have run out, and more if the table would otherwise be full again soon.
fn make_room(renewals: &mut HashMap<i64, Renewal>, now: Instant) {
    renewals.retain(|_, last| last.expiry() > now);
    let kept_max = RENEWERS_MAX / 4 * 3;
    if let Some(excess @ 1..) = renewals.len().checked_sub(kept_max) {
        let mut order: Vec<_> = renewals.iter().map(|(id, last)| (last.expiry(), *id)).collect();
        for (_, id) in order.select_nth_unstable(excess).0 {
            renewals.remove(id);
        }
    }
    renewals.reserve(renewals.len() / 3);
}

/// Returns the keys of a lease that have the view's prefix and are `wanted`. The caller checks the permissions, because
/// that must not happen under the lessor's lock.
fn keys(view: &View, member: &MemberState, id: i64, wanted: impl Fn(&Bytes) -> bool) -> Vec<Bytes> {
    let lessor = member.leases.lessor();
    let keys = lessor.keys_of(id).take(KEYS_SEARCHED_MAX);
    keys.filter(|key| key.starts_with(&view.prefix) && wanted(key)).cloned().collect()
}

fn readable_keys(view: &View, member: &MemberState, id: i64) -> Vec<Bytes> {
    let mut keys = keys(view, member, id, |_| true);
    keys.retain(|key| view.may_read(&member.authorizer, key, &Bytes::new()));
    keys
}

/// Returns `NAME/` if `key` is `NAME/LEASE`, which is how locks and elections name their keys.
fn queue_prefix(key: &Bytes, lease: i64) -> Option<Bytes> {
    let start = key.iter().rposition(|byte| *byte == b'/').filter(|at| *at <= NAME_BYTES_MAX)? + 1;
    let id = i64::from_str_radix(std::str::from_utf8(&key[start..]).ok()?, 16).ok()?;
    (id == lease).then(|| key.slice(..start))
}

fn report_locks(view: &View, member: &MemberState, leases: &[i64], response: &mut SampleResponse) {
    let mut contenders = BTreeMap::<Bytes, usize>::new();
    for &id in leases.iter().take(SEARCHED_MAX) {
        let keys = keys(view, member, id, |key| queue_prefix(key, id).is_some());
        for prefix in keys.iter().filter_map(|key| queue_prefix(key, id)) {
            if contenders.len() < SEARCHED_MAX || contenders.contains_key(&prefix) {
                *contenders.entry(prefix).or_default() += 1;
            }
        }
    }
    let mut locks: Vec<_> = contenders.into_iter().collect();
    locks.retain(|(prefix, _)| view.may_read(&member.authorizer, prefix, &prefix_end(prefix)));
    locks.sort_by_key(|(_, contenders)| Reverse(*contenders));
    response.lock_count = locks.len() as u64;
    let mut budget = SEARCHED_MAX;
    for (prefix, _) in locks.into_iter().take(LOCKS_LISTED_MAX) {
        let length = member.reader.count(&prefix, &prefix_end(&prefix));
        let leases = budget.checked_sub(length).and_then(|rest| {
            budget = rest;
            queue(member, &prefix)
        });
        let name = truncated(&prefix[..prefix.len() - 1]);
        let leases = leases.unwrap_or_default();
        response.locks.push(LockQueue { name, leases, length: length as u64 });
    }
}

/// Returns the leases of the oldest keys with `prefix`. Any such key blocks the later ones, whatever its name.
fn queue(member: &MemberState, prefix: &Bytes) -> Option<Vec<i64>> {
    let request = RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: QUEUE_LISTED_MAX,
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        keys_only: true,
        ..RangeRequest::default()
    };
    let (RangeResult::Complete(oldest), _) =
        member.reader.range_bounded(&request, QUEUE_BYTES_MAX).ok()?
    else {
        return None;
    };
    let lease = |kv: &Bytes| {
        let key = KeyValue::decode(kv.clone()).ok()?.key;
        Some(member.leases.lessor().lease_of(&key))
    };
    oldest.kvs.iter().map(lease).collect()
}

#[cfg(test)]
mod tests {
    use super::super::party::Parties;
    use super::*;

    #[test]
    fn table_is_bounded_and_forgets_the_leases_that_expire_first() {
        let (renewers, party, now) =
            (Renewers::default(), Parties::new(None).anonymous(), Instant::now());
        renewers.add(&party, true, now, [(-1, 3600), (-2, 0)]);
        for id in 1..=RENEWERS_MAX as i64 + 10 {
            renewers.add(&party, true, now, [(id, 10)]);
            assert!(renewers.0.lock().len() <= RENEWERS_MAX);
        }
        let mut renewals = renewers.0.lock();
        assert!(renewals.contains_key(&(RENEWERS_MAX as i64 + 10)) && !renewals.contains_key(&-2));
        make_room(&mut renewals, now + Duration::from_secs(11));
        assert_eq!(renewals.keys().collect::<Vec<_>>(), [&-1]);
    }

    #[test]
    fn key_is_in_a_queue_only_if_it_is_named_after_its_lease() {
        let prefix = |key: &'static str, lease| queue_prefix(&key.into(), lease);
        assert_eq!(prefix("/a/b/1f", 0x1f), Some("/a/b/".into()));
        assert_eq!(prefix("a/-1f", -0x1f), Some("a/".into()));
        assert_eq!([prefix("a/1f", 0x20), prefix("1f", 0x1f), prefix("a/", 0)], [None, None, None]);
    }
}
