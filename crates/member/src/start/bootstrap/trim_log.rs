//! Trims the in-memory raft log, so that it has no old entries that a new member could not apply. A new member then
//! receives a snapshot instead of those entries.
//!
//! After a downgrade, the log still contains the entry that set the higher version. The same is true for a single
//! member that was converted from a newer etcd. The local member has already applied that entry, but a new member would
//! exit on it, as etcd does. The in-memory log therefore starts after it. etcd achieves the same by taking a snapshot
//! for each downgrade and opening its log there.
//!
//! The log of a member converted from etcd 3.5 contains requests of the old API. etcd 3.7 skips them, but a new member
//! running etcd 3.8.0-alpha.0 exits on them, even in a pure etcd cluster. They are dropped too, as are the plaintext
//! passwords of etcd 3.4.
//!
//! `--max-learners` decides whether a second learner is added, and the log does not record the limit. A new member with
//! a different limit would derive a different membership from that entry. The limit changes only at startup, so the
//! entry is dropped here.

use etched_apply::entry::{has_plaintext_password, with_decoded};
use etched_apply::raft_request::{DecodedEntry, Request};
use etched_apply::v2_request::V2Request;
use etched_cluster::conf_change::{self, ConfChangeError, MembershipError};
use etched_cluster::state::Cluster;
use etched_cluster::version::{OWN, Version};
use etched_wal::{Entry, EntryId, EntryKind};

/// An entry longer than this cannot be one that sets the cluster version.
const BYTES_MAX: usize = 64;

/// Removes all entries up to and including the last entry that a new member could not apply. `prev_entry` identifies
/// the entry that precedes `entries`, and `applied` is the store's applied index.
pub(super) fn trim_incompatible_entries(
    entries: &mut Vec<Entry>,
    prev_entry: &mut EntryId,
    applied: u64,
) {
    let applied_entries = &entries[..entries.partition_point(|entry| entry.index <= applied)];
    let last = last_above_cluster_version(applied_entries)
        .max(applied_entries.iter().rposition(is_legacy_request));
    if let Some(position) = last.max(second_learner(applied_entries)) {
        let last = entries.drain(..=position).next_back().expect("the range has an entry");
        *prev_entry = EntryId { index: last.index, term: last.term };
    }
}

/// Returns the position of the last entry that set a version above the current cluster version.
fn last_above_cluster_version(applied_entries: &[Entry]) -> Option<usize> {
    let versions = applied_entries
        .iter()
        .enumerate()
        .filter_map(|(position, entry)| Some((position, version_set_by(entry)?)));
    let versions: Vec<(usize, Version)> = versions.collect();
    let current = OWN.min(versions.last()?.1);
    versions.iter().rfind(|(_, version)| *version > current).map(|(position, _)| *position)
}

/// Returns the position of the first entry that adds a learner while another one exists. Returns `None` if the log does
/// not start at index 1, because a new member then gets a snapshot anyway.
fn second_learner(applied_entries: &[Entry]) -> Option<usize> {
    if applied_entries.first()?.index != 1 {
        return None;
    }
    let mut cluster = Cluster::default();
    for (position, entry) in
        applied_entries.iter().enumerate().filter(|(_, entry)| entry.kind != EntryKind::Normal)
    {
        match cluster.validate(&conf_change::decode(entry).ok()?, 1) {
            Ok(change) => drop(cluster.change_members(change)),
            Err(ConfChangeError::Refused(MembershipError::TooManyLearners)) => {
                return Some(position);
            }
            Err(_) => {}
        }
    }
    None
}

fn is_legacy_request(entry: &Entry) -> bool {
    V2Request::from_entry(entry).is_some() || has_plaintext_password(entry)
}

/// The cluster version that an entry sets.
fn version_set_by(entry: &Entry) -> Option<Version> {
    if entry.kind != EntryKind::Normal || entry.data.len() > BYTES_MAX {
        return None;
    }
    let version = with_decoded(entry, |decoded| match decoded {
        Some(DecodedEntry { request: Some(Request::ClusterVersionSet(set)), .. }) => {
            Ok(Version::parse(&set.ver))
        }
        _ => Ok(None),
    });
    version.ok().flatten()
}

#[cfg(test)]
mod tests {
    use etched_apply::raft_request::{RequestKind, encode_message};
    use etched_consensus::ConfChange;
    use etched_consensus::ConfChangeKind::{AddLearnerNode, AddNode, RemoveNode};
    use etched_proto::etcdserverpb::PutRequest;
    use etched_proto::membershippb::ClusterVersionSetRequest;

    use super::*;

    /// Stands for a request of the old API, as written by etcd 3.5.
    const V2_REQUEST: &str = "old";

    /// Returns the indexes that remain after trimming entries that set these versions. An empty version stands for a
    /// Put.
    fn trim(versions: &[&str], applied: u64) -> ((u64, u64), Vec<u64>) {
        let entry = |(version, index): (&&str, u64)| {
            let set = ClusterVersionSetRequest { ver: (*version).to_owned() };
            let data = match *version {
                "" => encode_message(u64::MAX, RequestKind::Put, &PutRequest::default()),
                V2_REQUEST => {
                    b"\x08\x85\x01\x12\x03PUT\x1a\x0a/0/version\x22\x053.5.0\x28\0"[..].into()
                }
                _ => encode_message(u64::MAX, RequestKind::ClusterVersionSet, &set),
            };
            Entry { term: 2, index, kind: EntryKind::Normal, data }
        };
        let mut entries: Vec<Entry> = versions.iter().zip(1..).map(entry).collect();
        let mut prev_entry = EntryId::default();
        trim_incompatible_entries(&mut entries, &mut prev_entry, applied);
        ((prev_entry.index, prev_entry.term), entries.iter().map(|entry| entry.index).collect())
    }

    #[test]
    fn entries_that_set_a_newer_cluster_version_are_trimmed_from_the_log() {
        assert_eq!(trim(&["", "3.6.0", "", "3.7.0", ""], 5), ((0, 0), vec![1, 2, 3, 4, 5]));
        assert_eq!(trim(&["", "3.8.0", "", "3.7.0", ""], 5), ((2, 2), vec![3, 4, 5]));
        assert_eq!(trim(&["3.7.0", "", "3.6.0", ""], 4), ((1, 2), vec![2, 3, 4]));
        assert_eq!(
            trim(&["", "3.8.0"], 2),
            ((2, 2), vec![]),
            "the version was not set again after conversion"
        );
    }

    #[test]
    fn v2_requests_are_trimmed_from_the_log() {
        assert_eq!(trim(&["", V2_REQUEST, "", V2_REQUEST, ""], 5), ((4, 2), vec![5]));
        assert_eq!(trim(&[V2_REQUEST, "3.8.0", "3.7.0", ""], 4), ((2, 2), vec![3, 4]));
    }

    #[test]
    fn addition_of_a_second_learner_is_trimmed_from_the_log() {
        let change = |kind, node_id, context| ConfChange { id: 0, kind, node_id, context }.encode();
        let add = |id: u64, host: &str| {
            let member = format!(r#"{{"id":{id},"peerURLs":["http://{host}"],"isLearner":true}}"#);
            change(AddLearnerNode, id, member.into())
        };
        let promote = || change(AddNode, 1, conf_change::promotion_context(1));
        let remove = change(RemoveNode, 1, "".into());
        for (case, second, third, applied, expected) in [
            ("two at once", add(2, "b"), promote(), 3, 2),
            ("not applied", add(2, "b"), promote(), 1, 0),
            ("after a promotion", promote(), add(2, "b"), 3, 0),
            ("after a removal", remove, add(2, "b"), 3, 0),
            ("a repeated call", add(2, "a"), promote(), 3, 0),
        ] {
            let entry = |(data, index)| Entry { term: 2, index, kind: EntryKind::ConfChange, data };
            let mut entries: Vec<Entry> =
                [add(1, "a"), second, third].into_iter().zip(1..).map(entry).collect();
            let mut prev_entry = EntryId::default();
            trim_incompatible_entries(&mut entries, &mut prev_entry, applied);
            assert_eq!(prev_entry.index, expected, "{case}");
        }
    }

    #[test]
    fn unapplied_entries_are_not_trimmed() {
        assert_eq!(trim(&["3.7.0", "", "3.6.0"], 2), ((0, 0), vec![1, 2, 3]));
        assert_eq!(trim(&["", V2_REQUEST], 1), ((0, 0), vec![1, 2]));
    }
}
