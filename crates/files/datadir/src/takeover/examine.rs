//! Examines a data directory of etcd without changing it.
//!
//! The applied index is read from the database, and the term and the later entries are read from the WAL. The database
//! and the WAL must belong to the same raft history. The members are read from the database, or, before etcd 3.6,
//! [from the v2 store](super::members).

use std::io;

use bytes::Bytes;
use etched_apply::entry::{has_plaintext_password, with_decoded};
use etched_apply::raft_request::{DecodedEntry, Request};
use etched_apply::v2_request::V2Request;
use etched_bolt::etcd::{self, meta};
use etched_bolt::{Bucket, Database, Source};
use etched_cluster::member::Member;
use etched_cluster::state::Cluster;
use etched_cluster::version::{self, Version};
use etched_proto::etcdserverpb::Metadata;
use etched_proto::raftpb::ConfState;
use etched_storage::{Applied, Table};
use etched_wal::disk::{Disk, DiskFile};
use etched_wal::{Contents, Entry, EntryKind, SnapshotMark};
use prost::Message as _;

use super::error::TakeOverError;
use super::members::{self, OLD_LEARNERS_MAX};
use super::row_checks::check_rows;
use super::{two_logs, v2};
use crate::etcd_release::supported_version;
use crate::paths::{KEPT_PREFIX, Paths};
use crate::snap_file;
use crate::takeover::Ids;

/// The etcd version that stores members both in the v2 store and in the database.
const VERSION_3_5: &str = "3.5";
/// The etcd version that stores no term, and whose consistent index can lag behind its leases, alarms and members.
pub const VERSION_3_4: &str = "3.4";

/// A data directory of etcd that can be converted.
#[derive(Debug, Clone, PartialEq)]
pub struct EtcdDirectory {
    /// Storage version, such as `3.7`. Inferred as 3.4 or 3.5 if the database records none. `None` for an empty
    /// database.
    pub version: Option<String>,
    /// Id of the member.
    pub member_id: u64,
    /// Id of its cluster.
    pub cluster_id: u64,
    /// Index of the last entry that the database has applied.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Number of WAL entries after that index.
    pub waiting: u64,
    /// Bytes of the database, free pages included.
    pub database_bytes: u64,
    /// Members at that index; None at index 0.
    pub conf_state: Option<ConfState>,
}

impl EtcdDirectory {
    /// Returns the preferred file name for the backup link to the database.
    pub fn kept_name(&self) -> String {
        let version = self.version.as_ref().map(|version| format!("-{version}"));
        format!("{KEPT_PREFIX}{}", version.unwrap_or_default())
    }

    pub const fn applied(&self) -> Applied {
        Applied { index: self.index, term: self.term }
    }
}

/// The result of [`examine`].
#[derive(Debug)]
pub struct Examined {
    pub found: EtcdDirectory,
    /// The commit index recorded in the WAL.
    pub committed: u64,
    /// The current and removed members at the database's applied index. Set only if they must replace the member rows
    /// in the database.
    pub members: Option<Cluster>,
}

/// A file as the source of a [`Database`].
#[derive(Debug)]
pub struct DiskSource<F>(pub F);

impl<F: DiskFile> Source for DiskSource<F> {
    fn length(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let read = self.0.read_at(offset, buffer)?;
        if read < buffer.len() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }
}

/// Examines the log and the database.
///
/// # Errors
/// The directory cannot be converted.
pub fn examine<D: Disk, S: Source>(
    disk: &D,
    paths: &Paths,
    database: &Database<S>,
    learners_max: usize,
) -> Result<Examined, TakeOverError> {
    let mut state = DatabaseState::read(database)?;
    let learners_max = state.learners_max().unwrap_or(learners_max);
    check_rows(|table| table_rows(database, table))?;
    if !etched_wal::exists(disk, &paths.wal)? {
        tracing::warn!(
            path = %paths.store.display(),
            "the database has no write-ahead log; if it is a snapshot, move it out of the data directory and run \
             etchedutl snapshot restore"
        );
        return Err(TakeOverError::NoLog { dir: paths.wal.clone() });
    }
    two_logs::check(disk, paths, state.index)?;
    let mark = newest_mark(disk, paths, state.index)?;
    let log = etched_wal::read(disk, &paths.wal, &mark, state.index)?;
    let LogOwner { member_id, cluster_id } = owner(&log)?;
    let (restored_at, restored_members) = state.old_restore(disk, paths).unzip();
    let term = restored_at.map_or_else(|| term_at(&state, &mark, &log), |at| Ok(at.term))?;
    check_commit(&mark, &log)?;
    let (before, unapplied) = log.entries.split_at((state.index - mark.index) as usize);
    if !state.cluster.version_at_least(3, 6) {
        v2::check_no_keys(disk, paths, &mark, state.index + unapplied.len() as u64)?;
    }
    let members = restored_members.or_else(|| state.members_in_v2_store(disk, paths));
    if let Some(cluster) = &members {
        state.cluster.clone_from(cluster);
    } else {
        compare_members(
            &state,
            &Ids::from_cluster(&members_by_log(&mark, before, &state.cluster, learners_max)?),
        )?;
    }
    let database_ids = Ids::from_cluster(&state.cluster);
    if state.index > 0 {
        check_is_member(member_id, &database_ids)?;
    }
    let mut cluster = state.cluster;
    cluster.apply_conf_changes(unapplied, learners_max)?;
    check_version(&cluster)?;
    if state.index > 0 || !unapplied.is_empty() {
        check_is_member(member_id, &Ids::from_cluster(&cluster))?;
    }
    check_requests(unapplied)?;
    let directory = EtcdDirectory {
        version: state.version,
        member_id,
        cluster_id,
        index: state.index,
        term,
        waiting: unapplied.len() as u64,
        database_bytes: database.size(),
        conf_state: (state.index > 0).then(|| database_ids.conf_state()),
    };
    Ok(Examined { found: directory, committed: log.hard_state.commit, members })
}

/// Reads the cluster state from the rows of an etcd database.
///
/// # Errors
/// The rows cannot be read.
pub fn cluster_rows<S: Source>(database: &Database<S>) -> Result<Cluster, TakeOverError> {
    Cluster::restore(|table| table_rows(database, table))
}

/// Returns the cluster membership at the database's index, without the checks of [`examine`]. For a single-member
/// cluster, the WAL is not read.
pub(super) fn read_cluster<S: Source>(
    disk: &impl Disk,
    paths: &Paths,
    database: &Database<S>,
) -> Result<Cluster, TakeOverError> {
    let state = DatabaseState::read(database)?;
    if let Some((_, cluster)) = state.old_restore(disk, paths) {
        return Ok(cluster);
    }
    if state.cluster.members.len() < 2 {
        return Ok(state.cluster);
    }
    Ok(state.members_in_v2_store(disk, paths).unwrap_or(state.cluster))
}

/// The raft log position, storage version and members that are recorded in an etcd database.
struct DatabaseState {
    index: u64,
    term: u64,
    version: Option<String>,
    cluster: Cluster,
}

impl DatabaseState {
    fn read<S: Source>(database: &Database<S>) -> Result<Self, TakeOverError> {
        let rows = database.root().bucket(etcd::META.as_bytes())?;
        let rows = rows.ok_or(TakeOverError::NoMeta)?;
        let index = number(&rows, meta::CONSISTENT_INDEX)?;
        let term = number(&rows, meta::TERM)?;
        let cluster = cluster_rows(database)?;
        let version = rows.get(meta::STORAGE_VERSION.as_bytes())?;
        let version = match version.map(|text| String::from_utf8_lossy(&text).into_owned()) {
            // Check the cluster version first, because etcd 3.4 keeps any storage version and term that came from a
            // restored snapshot.
            _ if cluster.version_at_least(3, 4) && !cluster.version_at_least(3, 5) => {
                Some(VERSION_3_4.to_owned())
            }
            Some(version) => {
                Some(supported_version(&version).ok_or(TakeOverError::Version { version })?)
            }
            // A database without a storage version has the 3.5 schema if it records a term, because etcd 3.5 added that
            // row.
            None if term > 0 => Some(VERSION_3_5.to_owned()),
            None if index > 0 => return Err(TakeOverError::TooOld),
            None => None,
        };
        Ok(Self { index, term, version, cluster })
    }

    /// Returns the learner limit, for versions in which it is not configurable.
    fn learners_max(&self) -> Option<usize> {
        self.is_before_3_6().then_some(OLD_LEARNERS_MAX)
    }

    /// Returns whether the data was written by etcd 3.4 or 3.5. The cluster version is checked too, because later
    /// releases write the storage version up to a few seconds after the cluster version.
    fn is_before_3_6(&self) -> bool {
        matches!(self.version.as_deref(), Some(VERSION_3_5 | VERSION_3_4))
            && !self.cluster.version_at_least(3, 6)
    }

    fn members_in_v2_store(&self, disk: &impl Disk, paths: &Paths) -> Option<Cluster> {
        // A freshly restored database has no cluster version, so the storage version decides.
        if self.cluster.version.is_empty() && !self.is_before_3_6() {
            return None;
        }
        members::from_directory(disk, paths, &self.cluster, self.index)
    }

    fn old_restore(&self, disk: &impl Disk, paths: &Paths) -> Option<(Applied, Cluster)> {
        let stored = Applied { index: self.index, term: self.term };
        members::from_old_restore(disk, paths, &self.cluster, stored)
    }

    fn is_3_4(&self) -> bool {
        self.version.as_deref() == Some(VERSION_3_4)
    }
}

/// Fails if this server does not support the cluster version. The conversion lowers the version of a single-member
/// cluster. A larger cluster must be downgraded first, because the other members would keep their version.
fn check_version(cluster: &Cluster) -> Result<(), TakeOverError> {
    let version = &cluster.version;
    let Some(Err(error)) = Version::parse(version).map(version::check_compatible) else {
        return Ok(());
    };
    match (supported_version(version), cluster.members.len()) {
        (None, _) => Err(TakeOverError::Rows(error.to_string())),
        (Some(_), 1) => Ok(()),
        (Some(_), _) => Err(TakeOverError::NewerCluster { version: version.clone() }),
    }
}

fn number<S: Source>(rows: &Bucket<'_, S>, name: &'static str) -> Result<u64, TakeOverError> {
    let Some(bytes) = rows.get(name.as_bytes())? else { return Ok(0) };
    bytes.try_into().map(u64::from_be_bytes).map_err(|_| TakeOverError::MetaRow { name })
}

/// Returns the rows for `table` from the bucket with the same name. The result is empty if that bucket does not exist.
pub(super) fn table_rows<S: Source>(
    database: &Database<S>,
    table: Table,
) -> Result<Vec<(Bytes, Bytes)>, TakeOverError> {
    let mut entries = Vec::new();
    let Some(bucket) = database.root().bucket(table.name().as_bytes())? else { return Ok(entries) };
    let mut rows = bucket.entries()?;
    while let Some(row) = rows.next()? {
        entries.push((Bytes::copy_from_slice(row.key), Bytes::copy_from_slice(row.value)));
    }
    Ok(entries)
}

/// Returns the snapshot mark from which etcd would start replaying the WAL.
fn newest_mark<D: Disk>(
    disk: &D,
    paths: &Paths,
    database_index: u64,
) -> Result<SnapshotMark, TakeOverError> {
    let marks = etched_wal::valid_snapshots(disk, &paths.wal)?;
    let mut mark = marks.into_iter().next_back().ok_or(TakeOverError::NoMark)?;
    if mark.index > database_index {
        return Err(TakeOverError::Behind { database: database_index, mark: mark.index });
    }
    if mark.index > 0 && mark.conf_state.is_none() {
        mark.conf_state = Some(members_of_snap_file(disk, paths, &mark)?);
    }
    Ok(mark)
}

/// Reads the membership at an etcd 3.4 snapshot mark from the corresponding `.snap` file, because such a mark contains
/// no membership. The mark remains in use until a later etcd release takes its first snapshot, after 100,000 entries.
fn members_of_snap_file<D: Disk>(
    disk: &D,
    paths: &Paths,
    mark: &SnapshotMark,
) -> Result<ConfState, TakeOverError> {
    let no_members = |source| TakeOverError::NoMembers { path: paths.snap_file(mark), source };
    let metadata = snap_file::read(disk, paths, mark).map_err(no_members)?.metadata;
    metadata
        .and_then(|at| at.conf_state)
        .ok_or_else(|| no_members(io::ErrorKind::InvalidData.into()))
}

/// The member that wrote a WAL, and its cluster.
struct LogOwner {
    member_id: u64,
    cluster_id: u64,
}

fn owner(log: &Contents) -> Result<LogOwner, TakeOverError> {
    let metadata = Metadata::decode(log.metadata.clone()).map_err(|_| TakeOverError::Metadata)?;
    Ok(LogOwner {
        member_id: metadata.node_id.unwrap_or_default(),
        cluster_id: metadata.cluster_id.unwrap_or_default(),
    })
}

/// Returns the term of the WAL entry at the database's index, which must match the database's term.
fn term_at(
    state: &DatabaseState,
    mark: &SnapshotMark,
    log: &Contents,
) -> Result<u64, TakeOverError> {
    let DatabaseState { index, term: database_term, .. } = *state;
    let last = mark.index + log.entries.len() as u64;
    let term = match index - mark.index {
        0 => mark.term,
        _ if index > last => return Err(TakeOverError::Ahead { database: index, last }),
        offset => log.entries[offset as usize - 1].term,
    };
    if index > 0 && term != database_term && !state.is_3_4() {
        return Err(TakeOverError::Term { index, log: term, database: database_term });
    }
    Ok(term)
}

/// Fails if the log ends before its commit index, as etcd does.
fn check_commit(mark: &SnapshotMark, log: &Contents) -> Result<(), TakeOverError> {
    let commit = log.hard_state.commit;
    let last = mark.index + log.entries.len() as u64;
    if commit > last { Err(TakeOverError::Commit { commit, last }) } else { Ok(()) }
}

/// Computes the membership from the WAL alone, by applying `entries` on top of the mark.
///
/// Whether a membership change is valid also depends on the peer URLs. A mark contains no URLs, so they are taken from
/// `base_cluster`.
fn members_by_log(
    mark: &SnapshotMark,
    entries: &[Entry],
    base_cluster: &Cluster,
    learners_max: usize,
) -> Result<Cluster, TakeOverError> {
    let state = mark.conf_state.clone().unwrap_or_default();
    let mut cluster = Cluster::default();
    for (ids, is_learner) in [(state.voters, false), (state.learners, true)] {
        cluster.members.extend(ids.into_iter().map(|id| {
            let peer_urls = base_cluster.members.get(&id).map(|member| member.peer_urls.clone());
            let peer_urls = peer_urls.unwrap_or_default();
            (id, Member { id, peer_urls, is_learner, ..Member::default() })
        }));
    }
    cluster.apply_conf_changes(entries, learners_max)?;
    Ok(cluster)
}

/// Compares the membership in the WAL with the database rows when no v2 store is available. Before etcd 3.6, a missing
/// v2 store has been lost, and rows that differ from the WAL are stale, so a difference is an error. Later releases
/// treat the rows as authoritative.
fn compare_members(state: &DatabaseState, log: &Ids) -> Result<(), TakeOverError> {
    let database = Ids::from_cluster(&state.cluster);
    if *log == database {
        return Ok(());
    }
    if state.is_before_3_6() {
        return Err(TakeOverError::Disagree { log: log.clone(), database });
    }
    tracing::warn!(
        %log,
        %database,
        "the write-ahead log and the database list different members; using the list in the database"
    );
    Ok(())
}

fn check_is_member(member_id: u64, ids: &Ids) -> Result<(), TakeOverError> {
    if ids.0.iter().any(|(id, _)| *id == member_id) {
        return Ok(());
    }
    Err(TakeOverError::NoMember { own: member_id, ids: ids.clone() })
}

/// Checks that this server supports every request in the unapplied entries. Otherwise applying those entries would fail
/// after the conversion.
fn check_requests(entries: &[Entry]) -> Result<(), TakeOverError> {
    let normal = entries.iter().filter(|entry| entry.kind == EntryKind::Normal);
    for entry in normal {
        let version = with_decoded(entry, |decoded| match decoded {
            Some(DecodedEntry { request: Some(Request::ClusterVersionSet(set)), .. }) => {
                Ok(Some(set.ver))
            }
            _ => Ok(None),
        });
        if has_plaintext_password(entry)
            || (version.is_err() && V2Request::from_entry(entry).is_some())
        {
            return Err(TakeOverError::Entry(format!(
                "only etcd can apply entry {} of the log: start etcd again, write any key with the v3 API, and stop it",
                entry.index
            )));
        }
        if let Some(version) = version.map_err(|fatal| TakeOverError::Entry(fatal.to_string()))? {
            let index = entry.index;
            version::parse_compatible(&version).map_err(|reason| {
                match supported_version(&version) {
                    Some(_) => TakeOverError::NewerCluster { version },
                    None => TakeOverError::Entry(format!("entry {index} of the log: {reason}")),
                }
            })?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use etched_fuzz::{Target, shape};
    use etched_proto::{raftpb, snappb};
    use etched_sim::SimDisk;

    use super::*;
    use crate::takeover::Ids;

    fn state_of(version: &str, members: &[(u64, bool)]) -> DatabaseState {
        let mut cluster = Cluster::default();
        for (id, is_learner) in members.iter().copied() {
            cluster.members.insert(id, Member { id, is_learner, ..Member::default() });
        }
        DatabaseState { index: 9, term: 2, version: Some(version.to_owned()), cluster }
    }

    #[test]
    fn stored_members_must_match_the_wal_only_before_etcd_3_6() {
        let one_member = Ids(vec![(1, false)]);
        let two_members = Ids(vec![(1, false), (0x2f, true)]);
        assert!(compare_members(&state_of("3.5", &one_member.0), &one_member).is_ok());
        let error = compare_members(&state_of("3.5", &two_members.0), &one_member)
            .expect_err("the member lists differ");
        assert!(error.to_string().contains("1, 2f (learner)"), "{error}");
        let voter = compare_members(&state_of("3.5", &[(1, false), (0x2f, false)]), &two_members);
        assert!(
            matches!(voter, Err(TakeOverError::Disagree { .. })),
            "the member is a learner in only one of the two lists"
        );
        for version in ["3.6", "3.7"] {
            assert!(compare_members(&state_of(version, &two_members.0), &one_member).is_ok());
        }
    }

    #[test]
    fn member_must_be_in_its_cluster_membership() {
        let is_member = |members: &[(u64, bool)]| check_is_member(1, &Ids(members.to_vec()));
        for with_member in [&[(1, false)][..], &[(1, true), (2, false)]] {
            assert!(is_member(with_member).is_ok(), "{with_member:?}");
        }
        for without_member in [&[(3, false)][..], &[]] {
            assert!(
                matches!(is_member(without_member), Err(TakeOverError::NoMember { .. })),
                "{without_member:?}"
            );
        }
    }

    #[test]
    fn membership_replay_from_snapshot_skips_rejected_conf_changes() {
        use etched_consensus::{ConfChange, ConfChangeKind};
        let conf_state = ConfState { voters: vec![1], learners: vec![2], ..ConfState::default() };
        let mark = SnapshotMark { index: 5, term: 1, conf_state: Some(conf_state) };
        let mut base_cluster = state_of("3.5", &[(1, false)]).cluster;
        let member = base_cluster.members.get_mut(&1).expect("member 1 exists");
        member.peer_urls = vec!["http://1".to_owned()];
        let entry = |index, kind, node_id, context: &'static str| {
            let context = Bytes::from_static(context.as_bytes());
            let change = ConfChange { id: 0, kind, node_id, context };
            Entry { term: 1, index, kind: EntryKind::ConfChange, data: change.encode() }
        };
        let entries = [
            entry(6, ConfChangeKind::AddNode, 3, r#"{"id":3,"peerURLs":["http://1"]}"#),
            entry(7, ConfChangeKind::RemoveNode, 4, ""),
            entry(8, ConfChangeKind::RemoveNode, 2, ""),
        ];
        let unapplied = |count| {
            let cluster = members_by_log(&mark, &entries[..count], &base_cluster, 1)
                .expect("the entries are valid");
            Ids::from_cluster(&cluster).0
        };
        assert_eq!(unapplied(2), [(1, false), (2, true)]);
        assert_eq!(unapplied(3), [(1, false)]);
    }

    /// Returns the bytes covered by a `.snap` file's checksum.
    fn snapshot() -> Vec<u8> {
        let conf_state =
            ConfState { voters: vec![1, 0xabc], learners: vec![2], ..ConfState::default() };
        let metadata = raftpb::SnapshotMetadata {
            conf_state: Some(conf_state),
            index: Some(5),
            term: Some(1),
        };
        let data = Bytes::from_static(b"{}");
        raftpb::Snapshot { data: Some(data), metadata: Some(metadata) }.encode_to_vec()
    }

    fn members_in(file: Bytes) -> Option<ConfState> {
        snap_file::decode(file)?.metadata?.conf_state
    }

    fn snap_file(data: &[u8]) -> Vec<u8> {
        let crc = Some(crc32c::crc32c(data));
        snappb::Snapshot { crc, data: Some(Bytes::copy_from_slice(data)) }.encode_to_vec()
    }

    #[test]
    fn snap_file_with_bad_checksum_yields_no_members() {
        let disk = SimDisk::new();
        let paths = Paths::below("/data".as_ref(), None);
        let directory = paths.snap();
        disk.create_dir(directory).expect("the disk works");
        let mark = SnapshotMark { index: 5, term: 1, conf_state: None };
        let members = |file: &[u8]| {
            let path = directory.join("0000000000000001-0000000000000005.snap");
            disk.put(&path, file).expect("the disk works");
            members_of_snap_file(&disk, &paths, &mark)
        };
        let mut file = snap_file(&snapshot());
        assert_eq!(members(&file).expect("the file is intact").voters, [1, 0xabc]);
        // Change a member ID in a way that still decodes.
        let at = file
            .windows(2)
            .position(|bytes| bytes == b"\xbc\x15")
            .expect("the file contains these bytes");
        file[at + 1] = 0x14;
        assert!(matches!(members(&file), Err(TakeOverError::NoMembers { .. })));
    }

    #[test]
    fn fuzzed_v2_stores_are_read_or_refused() {
        let seeds = [etched_cluster::v2store::encode(
            &state_of(VERSION_3_4, &[(1, false), (2, true)]).cluster,
        )
        .to_vec()];
        Target::new(env!("CARGO_MANIFEST_DIR"), "v2-stores").seeds(seeds).run(|input| {
            let store = etched_cluster::v2store::read(input).unwrap_or_default();
            shape(&[store.cluster.members.len(), store.keys.len()])
        });
    }

    /// Almost every mutation breaks the checksum, so each input is also wrapped in a file with a valid checksum.
    #[test]
    fn fuzzed_snap_files_have_members_or_are_refused() {
        let seeds = [snapshot(), snap_file(&snapshot())];
        Target::new(env!("CARGO_MANIFEST_DIR"), "snap-files").seeds(seeds).run(|input| {
            let parsed = members_in(Bytes::copy_from_slice(input));
            let mut file = snap_file(input);
            let wrapped = members_in(Bytes::copy_from_slice(&file));
            let snapshot = raftpb::Snapshot::decode(input).ok();
            assert_eq!(wrapped, snapshot.and_then(|snapshot| snapshot.metadata?.conf_state));
            // The checksummed bytes are at the end of the file.
            *file.last_mut().expect("the file is not empty") ^= 1;
            assert_eq!(members_in(file.into()), None);
            let learners = wrapped.as_ref().map_or(0, |members| members.learners.len());
            let voters = wrapped.as_ref().map_or(0, |members| members.voters.len());
            shape(&[
                usize::from(parsed.is_some()),
                usize::from(wrapped.is_some()),
                voters,
                learners,
            ])
        });
    }
}
