//! Uses the hashes of all members to decide which members are corrupt.
//!
//! A false alarm blocks writes in a healthy cluster. etched therefore adds one rule to etcd's rules: it compares the
//! local hash with a peer's hash only if a key existed at the hashed revision. Without keys, etcd computes different
//! hashes on request and during a compaction, so healthy members can differ (see
//! [`Reader::hash_now`](etched_mvcc::Reader::hash_now)).

use std::collections::BTreeMap;

use etched_mvcc::KvHash;
use etched_proto::MemberId;

use super::peer_hashes::{PeerHash, PeerHashError, PeerResult};

/// The local member's hashes. `first` is computed before the peers are queried, and `second` after their responses and
/// a read index.
#[derive(Debug, Clone, Copy)]
pub(super) struct LocalHashes {
    pub(super) id: MemberId,
    pub(super) first: KvHash,
    pub(super) second: KvHash,
    /// Whether a key existed at the revision of `first`.
    pub(super) comparable: bool,
}

/// Returns whether one of the two hashes must be wrong: they differ although they cover the same revisions.
fn contradict(first: &KvHash, second: &KvHash) -> bool {
    let same_history =
        first.revision == second.revision && first.compact_revision == second.compact_revision;
    same_history && first.hash != second.hash
}

/// Returns the member for which a periodic check raises the alarm. If several members are corrupt, returns the first,
/// as etcd does.
pub(super) fn find_corrupt_member(local: &LocalHashes, results: &[PeerResult]) -> Option<u64> {
    let mut corrupt_id = None;
    let LocalHashes { first, second, .. } = local;
    if contradict(first, second) {
        tracing::warn!(
            "revision-1" = first.revision,
            "compact-revision-1" = first.compact_revision,
            "hash-1" = first.hash,
            "revision-2" = second.revision,
            "compact-revision-2" = second.compact_revision,
            "hash-2" = second.hash,
            "found hash mismatch"
        );
        corrupt_id = Some(local.id.get());
    }
    for PeerResult { id, response, .. } in results {
        let Ok(peer_hash) = response else { continue };
        if proves_corruption(local, *id, peer_hash) {
            corrupt_id = corrupt_id.or(Some(*id));
        }
    }
    corrupt_id
}

/// Whether a response proves that a member is corrupt: its revision or compact revision is above the leader's, or its
/// hash differs at the same compact revision. The leader has by now applied everything that the member had applied when
/// it answered.
fn proves_corruption(local: &LocalHashes, id: u64, peer_hash: &PeerHash) -> bool {
    let LocalHashes { first, second, .. } = local;
    let peer = format!("{id:x}");
    let is_ahead = peer_hash.current > second.revision;
    if is_ahead {
        tracing::warn!(
            "leader-revision" = second.revision,
            "follower-revision" = peer_hash.current,
            "follower-peer-id" = peer,
            "revision from follower must be less than or equal to leader's"
        );
    }
    let is_compacted = peer_hash.compact_revision > second.compact_revision;
    if is_compacted {
        tracing::warn!(
            "leader-compact-revision" = second.compact_revision,
            "follower-compact-revision" = peer_hash.compact_revision,
            "follower-peer-id" = peer,
            "compact revision from follower must be less than or equal to leader's"
        );
    }
    let hash_differs = local.comparable
        && peer_hash.compact_revision == first.compact_revision
        && peer_hash.hash != first.hash;
    if hash_differs {
        tracing::warn!(
            "leader-compact-revision" = second.compact_revision,
            "leader-hash" = first.hash,
            "follower-compact-revision" = peer_hash.compact_revision,
            "follower-hash" = peer_hash.hash,
            "follower-peer-id" = peer,
            "same compact revision then hashes must match"
        );
    }
    is_ahead || is_compacted || hash_differs
}

/// Returns whether the local hash differs from a peer's hash in the startup check.
pub(super) fn is_inconsistent(own: &LocalHashes, results: &[PeerResult]) -> bool {
    let local = format!("{:x}", own.id);
    let hash = &own.first;
    let mut inconsistent = false;
    for PeerResult { id, urls, response } in results {
        let peer = format!("{id:x}");
        let message = match response {
            Ok(hashed) if hashed.hash == hash.hash => continue,
            Ok(hashed) if hashed.compact_revision == hash.compact_revision && own.comparable => {
                inconsistent = true;
                "found different hash values from remote peer"
            }
            Ok(hashed) if hashed.compact_revision == hash.compact_revision => continue,
            Ok(_) => "found different compact revision values from remote peer",
            Err(PeerHashError::Future) => "cannot fetch hash from slow remote peer",
            Err(PeerHashError::Compacted) => {
                "cannot fetch hash from remote peer; local member is behind"
            }
            Err(PeerHashError::OtherCluster) => "cluster ID mismatch",
            Err(PeerHashError::Failed(_)) => continue,
        };
        let peer_hash = response.as_ref().ok();
        tracing::warn!(
            "local-member-id" = local,
            "local-member-revision" = hash.revision,
            "local-member-compact-revision" = hash.compact_revision,
            "local-member-hash" = hash.hash,
            "remote-peer-id" = peer,
            "remote-peer-endpoints" = ?urls,
            "remote-peer-revision" = peer_hash.map(|peer_hash| peer_hash.current),
            "remote-peer-compact-revision" = peer_hash.map(|peer_hash| peer_hash.compact_revision),
            "remote-peer-hash" = peer_hash.map(|peer_hash| peer_hash.hash),
            "{message}"
        );
    }
    inconsistent
}

/// The result of comparing the hashes of one compaction.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// All members have the same hash.
    Consistent,
    /// `checked` peers have the same hash, and the rest have no hash of this compaction. All members may still have the
    /// hash of an older compaction.
    Partial {
        checked: usize,
        /// Whether the remaining peers have started this compaction or a later one. If so, they are still computing the
        /// hash or have lost it.
        has_begun: bool,
    },
    /// The ids of the corrupt members. If no hash has a majority, the list contains only the id 0, which stands for the
    /// whole cluster.
    Corrupt(Vec<u64>),
}

/// Compares the leader's hash of a compaction with the responses of the other members. `hash` comes from
/// [`Reader::compaction_hashes`](etched_mvcc::Reader::compaction_hashes).
pub(super) fn compare(leader: MemberId, hash: &KvHash, results: &[PeerResult]) -> Comparison {
    let mut by_hash = BTreeMap::from([(hash.hash, vec![leader.get()])]);
    let mut checked = 0;
    let mut has_begun = true;
    for PeerResult { id, response, .. } in results {
        has_begun &= match response {
            Ok(peer_hash) => peer_hash.compact_revision >= hash.compact_revision,
            Err(peer_error) => matches!(peer_error, PeerHashError::Compacted),
        };
        let reason = match response {
            Ok(peer_hash) if peer_hash.compact_revision == hash.compact_revision => {
                checked += 1;
                by_hash.entry(peer_hash.hash).or_default().push(*id);
                continue;
            }
            Ok(peer_hash) => format!(
                "the peer's CompactRevision {} doesn't match leader's CompactRevision {}",
                peer_hash.compact_revision, hash.compact_revision
            ),
            Err(_) => "no response".to_owned(),
        };
        tracing::warn!(
            "number-of-peers" = results.len(),
            "leader-id" = %format!("{leader:x}"),
            "peer-id" = %format!("{id:x}"),
            reason,
            "Skipped peer's hash"
        );
    }
    if by_hash.len() > 1 {
        return Comparison::Corrupt(minority_members(leader, hash, by_hash, results.len() + 1));
    }
    match checked == results.len() {
        true => Comparison::Consistent,
        false => Comparison::Partial { checked, has_begun },
    }
}

/// Returns the members whose hash differs from the majority's, or the single id 0 if there is no majority.
fn minority_members(
    leader: MemberId,
    hash: &KvHash,
    mut by_hash: BTreeMap<u32, Vec<u64>>,
    members: usize,
) -> Vec<u64> {
    let quorum = members / 2 + 1;
    let majority = by_hash.iter().find(|(_, ids)| ids.len() >= quorum).map(|(hash, _)| *hash);
    if let Some(majority) = majority {
        by_hash.remove(&majority);
    } else {
        tracing::error!(
            "leader-id" = %format!("{leader:x}"),
            "leader-revision" = hash.revision,
            "leader-compact-revision" = hash.compact_revision,
            "leader-hash" = hash.hash,
            "Detected compaction hash mismatch but cannot identify the corrupted members, so intentionally set the \
             memberID as 0"
        );
    }
    for (peer_hash, ids) in &by_hash {
        let ids: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
        tracing::error!(
            "leader-id" = %format!("{leader:x}"),
            "leader-revision" = hash.revision,
            "leader-compact-revision" = hash.compact_revision,
            "leader-hash" = hash.hash,
            "peer-hash" = peer_hash,
            "peer-ids" = ids.join(","),
            "quorum-exist" = majority.is_some(),
            "Detected compaction hash mismatch"
        );
    }
    if majority.is_some() { by_hash.into_values().flatten().collect() } else { vec![0] }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEADER: u64 = 1;

    fn leader() -> MemberId {
        MemberId::new(LEADER).unwrap()
    }

    fn hash(hash: u32) -> KvHash {
        KvHash { hash, compact_revision: 5, revision: 9 }
    }

    fn own() -> LocalHashes {
        LocalHashes { id: leader(), first: hash(1), second: hash(1), comparable: true }
    }

    fn result(id: u64, response: Result<(u32, i64, i64), PeerHashError>) -> PeerResult {
        let hashed =
            |(hash, compact_revision, current)| PeerHash { hash, compact_revision, current };
        PeerResult { id, urls: Vec::new(), response: response.map(hashed) }
    }

    #[test]
    fn hashes_are_comparable_only_at_the_same_revision_and_compact_revision() {
        assert!(contradict(&hash(1), &hash(2)));
        assert!(!contradict(&hash(1), &hash(1)));
        assert!(
            !contradict(&hash(1), &KvHash { revision: 10, ..hash(2) }),
            "a write between the hashes"
        );
        let compacted = KvHash { compact_revision: 6, ..hash(2) };
        assert!(!contradict(&hash(1), &compacted), "a compaction between the hashes");
    }

    #[test]
    fn periodic_check_finds_the_same_corrupt_member_as_etcd() {
        let no_hash = result(2, Err(PeerHashError::Future));
        for (case, responses, expected) in [
            ("equal hashes", vec![result(2, Ok((1, 5, 9))), result(3, Ok((1, 5, 8)))], None),
            ("no peer responded", vec![no_hash.clone()], None),
            ("another hash", vec![no_hash, result(3, Ok((2, 5, 9)))], Some(3)),
            ("another compact revision", vec![result(2, Ok((2, 4, 9)))], None),
            ("a later revision", vec![result(2, Ok((1, 5, 10)))], Some(2)),
            ("a later compact revision", vec![result(2, Ok((2, 6, 9)))], Some(2)),
            ("two peers differ", vec![result(2, Ok((2, 5, 9))), result(3, Ok((2, 5, 9)))], Some(2)),
        ] {
            assert_eq!(find_corrupt_member(&own(), &responses), expected, "{case}");
        }
        let contradictory = LocalHashes { second: hash(2), ..own() };
        assert_eq!(find_corrupt_member(&contradictory, &[result(2, Ok((2, 5, 9)))]), Some(LEADER));
    }

    #[test]
    fn hashes_are_not_compared_without_live_keys() {
        let own = LocalHashes { comparable: false, ..own() };
        let other = [result(2, Ok((2, 5, 9)))];
        assert_eq!(find_corrupt_member(&own, &other), None);
        assert!(!is_inconsistent(&own, &other));
        assert_eq!(
            find_corrupt_member(&own, &[result(2, Ok((1, 5, 10)))]),
            Some(2),
            "the revision check needs no hash"
        );
    }

    #[test]
    fn initial_check_fails_only_on_a_hash_mismatch_at_the_same_compact_revision() {
        assert!(!is_inconsistent(
            &own(),
            &[result(2, Ok((1, 5, 20))), result(3, Err(PeerHashError::Future))]
        ));
        assert!(!is_inconsistent(&own(), &[result(2, Ok((2, 6, 20)))]));
        assert!(is_inconsistent(&own(), &[result(2, Ok((1, 5, 9))), result(3, Ok((2, 5, 9)))]));
    }

    #[test]
    fn compaction_hash_check_reports_members_outside_the_majority() {
        let two = result(2, Ok((1, 5, 20)));
        let three = result(3, Ok((1, 5, 9)));
        let bad = result(3, Ok((2, 5, 9)));
        let other = result(2, Ok((3, 5, 9)));
        let no_hash = result(3, Err(PeerHashError::Compacted));
        let late = result(3, Ok((2, 9, 9)));
        let partial = |has_begun| Comparison::Partial { checked: 1, has_begun };
        for (case, responses, expected) in [
            ("all hashes match", vec![two.clone(), three], Comparison::Consistent),
            (
                "a peer has compacted the revision",
                vec![two.clone(), no_hash.clone()],
                partial(true),
            ),
            ("a peer has another compact revision", vec![two.clone(), late], partial(true)),
            (
                "a peer is behind",
                vec![two.clone(), result(3, Err(PeerHashError::Future))],
                partial(false),
            ),
            ("a peer differs", vec![two, bad.clone()], Comparison::Corrupt(vec![3])),
            (
                "the leader differs",
                vec![result(2, Ok((2, 5, 9))), bad.clone()],
                Comparison::Corrupt(vec![LEADER]),
            ),
            ("all members differ", vec![other.clone(), bad], Comparison::Corrupt(vec![0])),
            (
                "two differ, and the third has no hash",
                vec![other, no_hash],
                Comparison::Corrupt(vec![0]),
            ),
            ("no peers", vec![], Comparison::Consistent),
        ] {
            assert_eq!(compare(leader(), &hash(1), &responses), expected, "{case}");
        }
    }
}
