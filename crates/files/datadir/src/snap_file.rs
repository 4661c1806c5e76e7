//! The files `member/snap/*.snap`. etcd before 3.7 needs one for the snapshot mark at which it opens its log.
//!
//! A `.snap` file contains the raft membership at the mark, and the v2 store.

use std::io;

use bytes::Bytes;
use etched_cluster::state::Cluster;
use etched_cluster::v2store;
use etched_proto::{raftpb, snappb};
use etched_storage::View;
use etched_wal::SnapshotMark;
use etched_wal::disk::{Disk, DiskFile as _, OpenMode};
use prost::Message as _;

use crate::etcd_release::Release;
use crate::paths::Paths;
use crate::snapshot;

/// Maximum size of a `.snap` file to read. Only v2 API data can make one this large.
const BYTES_MAX: u64 = 256 << 20;

pub(crate) fn read(
    disk: &impl Disk,
    paths: &Paths,
    mark: &SnapshotMark,
) -> io::Result<raftpb::Snapshot> {
    let file = disk.open(&paths.snap_file(mark), OpenMode::Read)?;
    let size = file.size()?;
    if size > BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    let mut bytes = vec![0; size as usize];
    let read = file.read_at(0, &mut bytes)?;
    bytes.truncate(read);
    decode(bytes.into()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Decodes a `.snap` file. Returns `None` if etcd would reject it.
pub(crate) fn decode(file: Bytes) -> Option<raftpb::Snapshot> {
    let snappb::Snapshot { crc, data } = snappb::Snapshot::decode(file).ok()?;
    let data = data?;
    // etcd treats a checksum of 0 as missing.
    if crc.unwrap_or_default() == 0 || crc != Some(crc32c::crc32c(&data)) {
        return None;
    }
    raftpb::Snapshot::decode(data).ok()
}

/// Writes and fsyncs the `.snap` file for the applied index of `view`, but does not fsync the directory. Does nothing
/// at index 0, because a WAL that starts there needs no `.snap` file.
///
/// # Errors
/// The store cannot be read, or the file cannot be written.
pub fn write(disk: &impl Disk, paths: &Paths, view: &View, release: Release) -> io::Result<()> {
    let at = view.applied();
    if at.index == 0 {
        return Ok(());
    }
    let cluster = Cluster::restore(|table| Ok::<_, snapshot::Error>(view.rows(table)?));
    let cluster = &mut release.lower_cluster(cluster.map_err(io::Error::other)?);
    // Take the voter and learner roles from raft, because etched 0.1.1 stored the stale member rows of etcd 3.5
    // snapshots.
    if let Some(roles) = view.conf_state() {
        cluster.set_roles(roles);
    }
    let mark =
        &SnapshotMark { index: at.index, term: at.term, conf_state: view.conf_state().cloned() };
    let index = Some(mark.index);
    let term = Some(mark.term);
    let conf_state = mark.conf_state.clone();
    let metadata = Some(raftpb::SnapshotMetadata { conf_state, index, term });
    let data = raftpb::Snapshot { data: Some(v2store::encode(cluster)), metadata }.encode_to_vec();
    let envelope = snappb::Snapshot { crc: Some(crc32c::crc32c(&data)), data: Some(data.into()) };
    let file = disk.open(&paths.snap_file(mark), OpenMode::CreateNew)?;
    file.write_at(0, &envelope.encode_to_vec())?;
    file.sync_data()
}
