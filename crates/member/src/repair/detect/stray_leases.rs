//! Decides whether the set of leases is included when members compare their rolling hashes.
//!
//! etcd never compares leases, so members migrated from etcd can have different ones. Such a difference is only logged.
//! If such a lease causes a request to change keys differently on two members, the hashes without leases detect the
//! divergence. Once the leases of two processes have matched, leases are included in their comparisons, because any
//! later difference means that apply went wrong.

use std::collections::BTreeMap;

use crate::repair::protocol::{Hashed, RollingHash};

/// The peers whose leases have matched the local ones, and the peers for which a difference was logged. Both maps are
/// keyed by member id, and hold the nonce of the peer's process.
#[derive(Debug, Default)]
pub(super) struct StrayLeases {
    equal: BTreeMap<u64, u64>,
    reported: BTreeMap<u64, u64>,
}

impl StrayLeases {
    /// Replaces each hash with its variant without leases, unless leases must be compared. The first hash is the local
    /// member's.
    pub(super) fn exclude(&mut self, hashes: &mut [(u64, Hashed<RollingHash>)]) {
        let Some(((_, Hashed { hash: own, .. }), others)) = hashes.split_first() else { return };
        let mut were_equal = true;
        for (id, other) in others.iter().filter(|(_, other)| other.hash.state.is_some()) {
            self.record(own, *id, other);
            were_equal &= self.equal.get(id) == Some(&other.nonce);
        }
        if were_equal {
            return;
        }
        for (_, Hashed { hash, .. }) in hashes {
            [hash.state, hash.changes] = hash.without_leases.unwrap_or_default();
        }
    }

    fn record(&mut self, own: &RollingHash, id: u64, other: &Hashed<RollingHash>) {
        let state_without_leases = |hash: &RollingHash| hash.without_leases.map(|[state, _]| state);
        // Compare all hashes, not only the state: a stray lease may have existed at the start of the range of entries.
        if other.hash == *own {
            self.equal.insert(id, other.nonce);
        } else if own.state.is_some()
            && other.hash.state != own.state
            && state_without_leases(&other.hash) == state_without_leases(own)
            && self.reported.insert(id, other.nonce) != Some(other.nonce)
        {
            tracing::warn!(
                "peer-id" = format!("{id:x}"),
                "what-to-do" = "compare `ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl lease list` of each member, and revoke \
                                the leases without keys that only some have",
                "another member has different leases"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the hashes of a process from a key hash and a lease hash.
    fn peer_hash(nonce: u64, keys: u32, leases: u32) -> Hashed<RollingHash> {
        let all = Some(keys + 10 * leases);
        let hash = RollingHash { state: all, changes: all, without_leases: Some([Some(keys); 2]) };
        Hashed { hash, nonce }
    }

    /// Returns whether a member with key hash 1 and lease hash 1 differs from `other`. A third member is lagging.
    fn differs(leases: &mut StrayLeases, other: Hashed<RollingHash>) -> bool {
        let behind = Hashed { hash: RollingHash::default(), nonce: 9 };
        let mut hashes = [(1, peer_hash(0, 1, 1)), (2, other), (3, behind)];
        leases.exclude(&mut hashes);
        let [own, other, _] = hashes.map(|(_, Hashed { hash, .. })| (hash.state, hash.changes));
        own != other
    }

    #[test]
    fn lease_hash_mismatch_is_ignored_until_the_leases_have_matched_once() {
        let leases = &mut StrayLeases::default();
        assert!(differs(leases, peer_hash(5, 2, 2)) && leases.reported.is_empty());
        assert!(!differs(leases, peer_hash(5, 1, 2)) && leases.reported.contains_key(&2));
        let mut revoking = peer_hash(5, 1, 1);
        revoking.hash.changes = Some(0);
        assert!(!differs(leases, revoking));
        assert!(!differs(leases, peer_hash(5, 1, 1)));
        assert!(differs(leases, peer_hash(5, 1, 2)));
        assert!(!differs(leases, peer_hash(6, 1, 2)), "a new process needs a new match first");
    }
}
