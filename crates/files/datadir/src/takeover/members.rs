//! Determines the membership as etcd 3.4 and 3.5 do: from the v2 store in a raft snapshot, plus later entries.
//!
//! These releases write member rows to their database but never read them. Up to 3.5.19, a row is never updated after
//! the member is added, and upgrading does not fix every row. Rows of former members may remain too.
//!
//! After a restore by etcdctl 3.4, the v2 store has the only valid members, whichever release wrote the database.

use std::ops::ControlFlow;

use etched_apply::entry::with_decoded;
use etched_apply::raft_request::Request;
use etched_cluster::state::Cluster;
use etched_cluster::{conf_change, v2store};
use etched_proto::raftpb::ConfState;
use etched_storage::Applied;
use etched_wal::disk::Disk;
use etched_wal::{Entry, EntryKind, SnapshotMark};

use crate::paths::Paths;
use crate::snap_file;

/// The fixed learner limit of these releases.
pub(super) const OLD_LEARNERS_MAX: usize = 1;
/// The term of the entries that a restore writes. Every leader has a higher one.
const RESTORE_TERM: u64 = 1;

/// Returns the cluster in `rows` with its members replaced by those in the v2 store `json`.
///
/// Returns `None` if the rows are authoritative or `json` contains no members.
pub fn from_v2_store(rows: &Cluster, json: &[u8], roles: Option<&ConfState>) -> Option<Cluster> {
    if rows.version_at_least(3, 6) {
        return None;
    }
    with_v2_members(rows, json, roles)
}

fn with_v2_members(rows: &Cluster, json: &[u8], roles: Option<&ConfState>) -> Option<Cluster> {
    let Cluster { members, removed, .. } = v2store::read(json)?.cluster;
    let mut cluster = Cluster { members, removed, ..rows.clone() };
    // Take the roles from raft. The v2 store of etcd 3.5.16 marks a learner as a voter when its peer URLs change, but
    // raft still treats that member as a learner.
    if let Some(roles) = roles {
        cluster.set_roles(roles);
    }
    (!cluster.members.is_empty()).then_some(cluster)
}

/// Returns the cluster in `rows` with the members that etcd would have at `index`.
///
/// Returns `None` if the rows are authoritative, or if the WAL does not cover the range from a `.snap` file to `index`.
pub fn from_directory(
    disk: &impl Disk,
    paths: &Paths,
    rows: &Cluster,
    index: u64,
) -> Option<Cluster> {
    if rows.version_at_least(3, 6) {
        return None;
    }
    let (marks, _) = etched_wal::valid_snapshots_until_damage(disk, &paths.wal).ok()?;
    // Like etcd, skip marks that have no `.snap` file. A copy of a running member's directory can lack the newest file.
    let mut marks = marks.iter().rev().filter(|mark| mark.index <= index);
    let (first, mut cluster) =
        marks.find_map(|mark| Some((mark.index + 1, at_mark(disk, paths, rows, mark)?)))?;
    let next = etched_wal::stream(disk, &paths.wal, first..=index, &mut |entry| {
        apply_entry(&mut cluster, rows, &entry)
            .map_or(ControlFlow::Break(()), ControlFlow::Continue)
    });
    (next.ok()? > index).then_some(cluster)
}

/// Returns the real position and cluster of a database that etcdctl 3.4 or older has restored, and that no server has
/// advanced since. Returns `None` for any other database. `stored` is the position in the database's rows.
///
/// These tools set the index, but leave the term and the members of the snapshot's cluster in the database. Their
/// snapshot mark has no membership. Later tools write the term 1, the new members, and a mark with a membership.
pub fn from_old_restore(
    disk: &impl Disk,
    paths: &Paths,
    rows: &Cluster,
    stored: Applied,
) -> Option<(Applied, Cluster)> {
    if stored.term == RESTORE_TERM {
        return None;
    }
    let mark = SnapshotMark { index: stored.index, term: RESTORE_TERM, conf_state: None };
    let snapshot = snap_file::read(disk, paths, &mark).ok()?;
    if etched_wal::valid_snapshots(disk, &paths.wal).ok()?.last() != Some(&mark) {
        return None;
    }
    let cluster = with_v2_members(rows, &snapshot.data?, snapshot.metadata?.conf_state.as_ref())?;
    Some((Applied { term: RESTORE_TERM, ..stored }, cluster))
}

fn at_mark(
    disk: &impl Disk,
    paths: &Paths,
    rows: &Cluster,
    mark: &SnapshotMark,
) -> Option<Cluster> {
    if mark.index == 0 {
        return Some(Cluster { members: [].into(), removed: [].into(), ..rows.clone() });
    }
    let snapshot = snap_file::read(disk, paths, mark).ok()?;
    from_v2_store(rows, &snapshot.data?, snapshot.metadata?.conf_state.as_ref())
}

/// Applies an entry's effect on the membership. Returns `None` for a malformed membership change.
fn apply_entry(cluster: &mut Cluster, rows: &Cluster, entry: &Entry) -> Option<()> {
    if entry.kind != EntryKind::Normal {
        // A member row in the database proves that etcd accepted the learner, regardless of the learner limit and the
        // number of learners at the time.
        let id = conf_change::decode(entry).ok()?.node_id;
        let has_row = rows.members.contains_key(&id) || rows.removed.contains(&id);
        return cluster
            .apply_conf_changes([entry], if has_row { usize::MAX } else { OLD_LEARNERS_MAX })
            .ok();
    }
    // etcd has already applied the entry, so a request that etched does not recognize is not an error.
    let _ = with_decoded(entry, |decoded| {
        if let Some(Request::ClusterMemberAttrSet(set)) =
            decoded.and_then(|decoded| decoded.request)
        {
            let attributes = set.member_attributes.unwrap_or_default();
            cluster.set_attributes(set.member_id, attributes.name, attributes.client_urls);
        }
        Ok(())
    });
    Some(())
}
