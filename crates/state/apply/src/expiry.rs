//! Prevents the leader from revoking a new lease that reuses the id of an expired one.
//!
//! A client may choose its lease id. When its lease expires, the client may revoke the lease and request the same id
//! again. Until the leader has applied both requests, the leader still sees the expired lease. A revocation that the
//! leader proposed in that interval would be ordered after the grant, and would delete the new lease's keys. Similarly,
//! a checkpoint would set the new lease's remaining TTL to that of the old lease. etcd has no such check.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::raft_request::{self, Request};

/// Returns the ids of the leases that `unapplied` revokes and then grants again. `unapplied` holds the entries after
/// the applied index. The leader must not propose revocations or checkpoints for these ids.
///
/// Whether the client may revoke the lease is not checked, because any unapplied entry can change that. If apply rejects
/// the revocation, the expired lease remains, and the lessor reports it as expired again later.
///
/// A grant without a preceding revocation is ignored here. Otherwise a client that keeps retrying a rejected grant would
/// keep the expired lease alive forever.
pub fn regranted_leases(unapplied: impl Iterator<Item = Bytes>) -> BTreeSet<i64> {
    let mut revoked = BTreeSet::new();
    let mut regranted = BTreeSet::new();
    for data in unapplied
        .filter(|data| raft_request::is_lease_revoke(data) || raft_request::is_lease_grant(data))
    {
        match raft_request::decode(data).ok().and_then(|decoded| decoded.request) {
            Some(Request::LeaseRevoke(revoke)) => _ = revoked.insert(revoke.id),
            Some(Request::LeaseGrant(grant)) if revoked.contains(&grant.id) => {
                regranted.insert(grant.id);
            }
            _ => {}
        }
    }
    regranted
}

/// The ids of the leases that `unapplied` grants or revokes, in ascending order.
pub fn changed_leases(unapplied: impl Iterator<Item = Bytes>) -> Vec<i64> {
    let lease_entries = unapplied
        .filter(|data| raft_request::is_lease_revoke(data) || raft_request::is_lease_grant(data));
    let id = |data| match raft_request::decode(data).ok()?.request? {
        Request::LeaseRevoke(revoke) => Some(revoke.id),
        Request::LeaseGrant(grant) => Some(grant.id),
        _ => None,
    };
    lease_entries.filter_map(id).collect::<BTreeSet<i64>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use etched_proto::etcdserverpb as pb;

    use super::*;
    use crate::raft_request::{RequestKind, encode_message};

    #[test]
    fn lease_counts_as_regranted_only_if_granted_after_a_revoke() {
        let revoke =
            |id| encode_message(1, RequestKind::LeaseRevoke, &pb::LeaseRevokeRequest { id });
        let grant =
            |id| encode_message(1, RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id, ttl: 5 });
        let unapplied =
            [revoke(1), revoke(2), Bytes::new(), grant(3), grant(4), revoke(4), grant(1)];
        assert_eq!(changed_leases(unapplied.iter().cloned()), [1, 2, 3, 4]);
        assert_eq!(regranted_leases(unapplied.into_iter()), [1].into());
    }
}
