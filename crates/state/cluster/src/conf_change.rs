//! Validates membership changes by etcd's rules. All members reach the same result.
//!
//! ```text
//! raft log entry ──decode──> ConfChange ──validate──> Change ──> raft, Cluster
//!                                             └──> Refused: raft and the rows are unchanged
//! ```
//! The proposer validated the change against the membership at proposal time, which may have changed since. Apply
//! therefore validates the change again, using only the change and the current members. A change in the raft log may
//! thus be rejected, so code that derives the membership from the log must use this module too.
//!
//! The order of the checks matters, because an entry may break several rules, and a change whose member JSON cannot be
//! decoded stops the server. The checks that do not need the JSON come first, so an entry that fails one of these
//! checks does not stop the server.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etched_consensus::{ConfChange, ConfChangeKind, Entry, EntryKind};

use crate::member::Member;

/// The effect of a valid change.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// A voter or a learner is added.
    Add(Member),
    /// A learner becomes a voter.
    Promote(u64),
    /// A member is removed. Its id cannot be added again.
    Remove(u64),
    /// A member's peer URLs are replaced.
    PeerUrls(u64, Vec<String>),
}

/// The reason why a committed change has no effect, with etcd's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// The id belongs to a removed member.
    #[error("membership: ID removed")]
    IdRemoved,
    /// The member to add exists already.
    #[error("membership: ID exists")]
    IdExists,
    /// The member to change does not exist.
    #[error("membership: ID not found")]
    IdNotFound,
    /// Another member has one of the URLs.
    #[error("membership: peerURL exists")]
    PeerUrlExists,
    /// The member to promote is a voter already.
    #[error("membership: can only promote a learner member")]
    NotLearner,
    /// The cluster already has the maximum number of learners.
    #[error("membership: too many learner members in cluster")]
    TooManyLearners,
}

/// The reason why a committed change is not applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfChangeError {
    /// Every member rejects the change and continues with the next entry.
    Refused(MembershipError),
    /// The change cannot be decoded. The server must stop, as etcd does. If the server skipped the entry, it could
    /// diverge from members that can decode the entry.
    Malformed(String),
}

impl From<MembershipError> for ConfChangeError {
    fn from(refusal: MembershipError) -> Self {
        Self::Refused(refusal)
    }
}

/// The JSON in the context of a change.
#[derive(serde::Deserialize)]
struct Context {
    #[serde(flatten)]
    member: Member,
    #[serde(rename = "isPromote", default)]
    is_promote: bool,
}

/// Checks `change` against the present `members`, the `removed` ones, and the allowed number of learners.
///
/// # Errors
/// [`ConfChangeError`].
pub fn validate(
    change: &ConfChange,
    members: &BTreeMap<u64, Member>,
    removed: &BTreeSet<u64>,
    learners_max: usize,
) -> Result<Change, ConfChangeError> {
    let id = change.node_id;
    if removed.contains(&id) {
        return Err(MembershipError::IdRemoved.into());
    }
    let existing = members.get(&id);
    match change.kind {
        ConfChangeKind::AddNode | ConfChangeKind::AddLearnerNode => {
            let Context { member, is_promote } = parse_context(change)?;
            if is_promote {
                match existing {
                    None => return Err(MembershipError::IdNotFound.into()),
                    Some(existing) if !existing.is_learner => {
                        return Err(MembershipError::NotLearner.into());
                    }
                    Some(_) => {}
                }
                return check_same_id(id, &member).map(|()| Change::Promote(id));
            }
            if existing.is_some() {
                return Err(MembershipError::IdExists.into());
            }
            check_urls_unused(&member.peer_urls, members.values())?;
            // As in etcd, the limit does not apply to an `AddNode` change, even if its JSON marks the member as a
            // learner.
            let adds_learner = change.kind == ConfChangeKind::AddLearnerNode && member.is_learner;
            let learners = members.values().filter(|member| member.is_learner).count();
            if adds_learner && learners >= learners_max {
                return Err(MembershipError::TooManyLearners.into());
            }
            check_same_id(id, &member).map(|()| Change::Add(member))
        }
        ConfChangeKind::RemoveNode if existing.is_none() => Err(MembershipError::IdNotFound.into()),
        ConfChangeKind::RemoveNode => Ok(Change::Remove(id)),
        ConfChangeKind::UpdateNode if existing.is_none() => Err(MembershipError::IdNotFound.into()),
        ConfChangeKind::UpdateNode => {
            let member: Member = parse_context(change)?;
            check_urls_unused(&member.peer_urls, members.values().filter(|other| other.id != id))?;
            check_same_id(id, &member).map(|()| Change::PeerUrls(id, member.peer_urls))
        }
    }
}

/// The context of a change that promotes a learner.
pub fn promotion_context(id: u64) -> Bytes {
    format!(r#"{{"id":{id},"peerURLs":null,"isPromote":true}}"#).into()
}

fn parse_context<T: serde::de::DeserializeOwned>(
    change: &ConfChange,
) -> Result<T, ConfChangeError> {
    serde_json::from_slice(&change.context)
        .map_err(|error| ConfChangeError::Malformed(format!("its member does not read: {error}")))
}

fn check_same_id(id: u64, member: &Member) -> Result<(), ConfChangeError> {
    if member.id == id {
        return Ok(());
    }
    let reason = format!("it is of member {id:x}, but what stands beside is of {:x}", member.id);
    Err(ConfChangeError::Malformed(reason))
}

fn check_urls_unused<'m>(
    urls: &[String],
    mut others: impl Iterator<Item = &'m Member>,
) -> Result<(), MembershipError> {
    let is_in_use = others.any(|other| urls.iter().any(|url| other.peer_urls.contains(url)));
    if is_in_use { Err(MembershipError::PeerUrlExists) } else { Ok(()) }
}

/// Decodes the membership change in an entry.
///
/// # Errors
/// [`etched_consensus::Error::BadConfChange`], also for a change of several members at once, which etcd never proposes.
pub fn decode(entry: &Entry) -> Result<ConfChange, etched_consensus::Error> {
    let change = match entry.kind {
        EntryKind::ConfChangeV2 => Err("it changes several members at once".to_owned()),
        EntryKind::Normal | EntryKind::ConfChange => {
            ConfChange::decode(entry.data.clone()).map_err(|error| error.to_string())
        }
    };
    change.map_err(|reason| malformed_error(entry, reason))
}

/// Returns the fatal error for a membership change that cannot be decoded.
pub fn malformed_error(entry: &Entry, reason: String) -> etched_consensus::Error {
    etched_consensus::Error::BadConfChange { index: entry.index, reason }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::state::Cluster;

    use ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode, UpdateNode};

    /// A cluster with voter 1, learner 2, and removed member 3.
    fn cluster() -> Cluster {
        let member = |id: u64, is_learner| Member {
            id,
            peer_urls: vec![format!("http://{id}")],
            is_learner,
            ..Member::default()
        };
        let mut cluster = Cluster::default();
        for member in [member(1, false), member(2, true)] {
            cluster.members.insert(member.id, member);
        }
        cluster.removed.insert(3);
        cluster
    }

    fn change(kind: ConfChangeKind, node_id: u64, context: &str) -> ConfChange {
        ConfChange { id: 1, kind, node_id, context: Bytes::copy_from_slice(context.as_bytes()) }
    }

    /// The expected results, and the order of the checks, match etcd 3.7.1.
    #[test]
    fn conf_changes_are_validated_in_the_same_order_as_in_etcd() {
        use MembershipError::{
            IdExists, IdNotFound, IdRemoved, NotLearner, PeerUrlExists, TooManyLearners,
        };
        let free = r#"{"id":4,"peerURLs":["http://4"],"name":""}"#;
        let learner = r#"{"id":4,"peerURLs":["http://4"],"isLearner":true}"#;
        let used_url = r#"{"id":4,"peerURLs":["http://5","http://2"]}"#;
        let learner_with_used_url = r#"{"id":4,"peerURLs":["http://1"],"isLearner":true}"#;
        let promote = |id| format!(r#"{{"id":{id},"peerURLs":null,"isPromote":true}}"#);
        let own_url = r#"{"id":1,"peerURLs":["http://1"]}"#;
        let refused: [(ConfChangeKind, u64, &str, MembershipError); 18] = [
            (AddNode, 3, free, IdRemoved),
            (AddLearnerNode, 3, "no JSON", IdRemoved),
            (AddNode, 3, &promote(3), IdRemoved),
            (RemoveNode, 3, "", IdRemoved),
            (UpdateNode, 3, own_url, IdRemoved),
            (AddNode, 1, own_url, IdExists),
            // An existing id is reported before a URL conflict. Both are reported before a mismatch between the
            // change's node id and the id in its JSON.
            (AddNode, 2, used_url, IdExists),
            (AddNode, 4, used_url, PeerUrlExists),
            (AddNode, 9, used_url, PeerUrlExists),
            (AddLearnerNode, 4, learner_with_used_url, PeerUrlExists),
            (AddLearnerNode, 4, learner, TooManyLearners),
            (AddNode, 4, &promote(4), IdNotFound),
            (AddNode, 1, &promote(1), NotLearner),
            (RemoveNode, 4, "", IdNotFound),
            (UpdateNode, 4, free, IdNotFound),
            (UpdateNode, 4, "no JSON", IdNotFound),
            (UpdateNode, 1, r#"{"id":1,"peerURLs":["http://2"]}"#, PeerUrlExists),
            (UpdateNode, 2, r#"{"id":9,"peerURLs":["http://1"]}"#, PeerUrlExists),
        ];
        for (kind, id, context, refusal) in refused {
            let result = cluster().validate(&change(kind, id, context), 1);
            assert_eq!(result, Err(ConfChangeError::Refused(refusal)), "{kind:?} {id} {context}");
        }
        let member_4 = |is_learner| Member {
            id: 4,
            peer_urls: vec!["http://4".to_owned()],
            is_learner,
            ..Member::default()
        };
        let cases: [(ConfChangeKind, u64, &str, Change); 8] = [
            (AddNode, 4, free, Change::Add(member_4(false))),
            // The learner limit applies only if raft also adds the member as a learner.
            (AddNode, 4, learner, Change::Add(member_4(true))),
            (AddLearnerNode, 4, free, Change::Add(member_4(false))),
            (AddNode, 2, &promote(2), Change::Promote(2)),
            (RemoveNode, 2, "no JSON", Change::Remove(2)),
            (RemoveNode, 1, "", Change::Remove(1)),
            (UpdateNode, 1, own_url, Change::PeerUrls(1, vec!["http://1".to_owned()])),
            (UpdateNode, 2, r#"{"id":2,"peerURLs":null}"#, Change::PeerUrls(2, vec![])),
        ];
        for (kind, id, context, expected) in cases {
            let result = cluster().validate(&change(kind, id, context), 1);
            assert_eq!(result, Ok(expected), "{kind:?} {id} {context}");
        }
    }

    #[test]
    fn conf_change_that_would_crash_etcd_is_reported_as_malformed() {
        for (kind, id, context) in [
            (AddNode, 4, ""),
            (AddNode, 4, "no JSON"),
            (AddNode, 4, r#"{"id":5,"peerURLs":["http://4"]}"#),
            (AddNode, 4, r#"{"peerURLs":["http://4"]}"#),
            (AddNode, 2, r#"{"id":1,"isPromote":true}"#),
            (UpdateNode, 1, ""),
            (UpdateNode, 1, r#"{"id":2,"peerURLs":["http://9"]}"#),
        ] {
            let result = cluster().validate(&change(kind, id, context), 1);
            assert!(
                matches!(result, Err(ConfChangeError::Malformed(_))),
                "{kind:?} {context}: {result:?}"
            );
        }
    }

    #[test]
    fn first_learner_is_within_the_learner_limit() {
        let mut cluster = cluster();
        cluster.members.remove(&2);
        let learner = change(AddLearnerNode, 4, r#"{"id":4,"peerURLs":null,"isLearner":true}"#);
        assert!(matches!(cluster.validate(&learner, 1), Ok(Change::Add(_))));
    }

    #[test]
    fn replay_applies_valid_conf_changes_and_skips_rejected_ones() {
        let entry = |index, change: ConfChange| Entry {
            term: 1,
            index,
            kind: EntryKind::ConfChange,
            data: change.encode(),
        };
        let mut entries = vec![
            entry(7, change(RemoveNode, 4, "")),
            Entry { term: 1, index: 8, ..Entry::default() },
            entry(9, change(AddNode, 2, r#"{"id":2,"isPromote":true}"#)),
            entry(10, change(UpdateNode, 2, r#"{"id":2,"peerURLs":["http://5"]}"#)),
            entry(11, change(RemoveNode, 1, "")),
            entry(12, change(AddNode, 1, r#"{"id":1,"peerURLs":["http://1"]}"#)),
        ];
        let mut lagging = cluster();
        lagging.apply_conf_changes(&entries, 1).expect("the conf changes are valid");
        let urls: Vec<_> = lagging.members.values().map(|member| &member.peer_urls[0]).collect();
        assert_eq!(urls, ["http://5"]);
        assert_eq!(lagging.removed, BTreeSet::from([1, 3]));
        entries.push(entry(13, change(AddNode, 4, "")));
        let error =
            lagging.apply_conf_changes(&entries[6..], 1).expect_err("the context is not a member");
        assert!(error.to_string().contains("entry 13"), "{error}");
        entries[6].kind = EntryKind::ConfChangeV2;
        let error = lagging
            .apply_conf_changes(&entries[6..], 1)
            .expect_err("a change of several members is rejected");
        assert!(error.to_string().contains("entry 13"), "{error}");
    }
}
