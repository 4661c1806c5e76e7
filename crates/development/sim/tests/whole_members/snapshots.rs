//! Snapshots between members, as the server makes, receives and installs them.

use std::path::Path;

use bytes::Bytes;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::peers::receive_snapshot::{IncomingSnapshot, StoreBuilder};
use etched_sim::SimDisk;
use etched_storage::{OpenedState, Options, Storage, View};
use etched_wal::SnapshotMark;
use tokio::sync::mpsc;

use crate::host::{BoxError, DIRECTORY};

/// The contents of a snapshot, either in etched's row format or as an etcd database file.
#[derive(Debug, Clone)]
pub(crate) struct Body {
    /// The index of the last entry that the snapshot includes.
    pub(crate) index: u64,
    are_rows: bool,
    bytes: Bytes,
}

impl Body {
    pub(crate) fn new(view: &View, are_rows: bool) -> Result<Self, BoxError> {
        let mut bytes = Vec::new();
        if are_rows {
            etched_datadir::rows::write(view, &|| true, |part| {
                bytes.extend(part);
                Ok(())
            })?;
        } else {
            let length = etched_datadir::snapshot::write(view, |part| {
                bytes.extend_from_slice(&part.bytes);
                Ok(())
            })?;
            bytes.truncate(length as usize);
        }
        Ok(Self { index: view.applied().index, are_rows, bytes: bytes.into() })
    }

    pub(crate) fn incoming(&self) -> IncomingSnapshot {
        let (sender, chunks) = mpsc::channel(2);
        for chunk in [Some(self.bytes.clone()), None] {
            sender.try_send(chunk).expect("the channel has capacity for both chunks");
        }
        IncomingSnapshot { are_rows: self.are_rows, chunks }
    }
}

/// Opens a database file. All writes happen on this thread, so that a crash is reproducible.
pub(crate) fn open_store(
    disk: &SimDisk,
    path: &Path,
    options: Options,
) -> etched_storage::Result<(Storage, OpenedState)> {
    disk.open_store(path, Options { write_behind: false, ..options })
}

/// Builds a database from a received snapshot.
pub(crate) fn take(
    disk: &SimDisk,
    received: &ReceivedSnapshots,
    mark: &SnapshotMark,
    body: &Body,
) -> Result<(), BoxError> {
    let open = |path: &Path, options| open_store(disk, path, options);
    let builder = StoreBuilder { disk, open: &open, should_continue: &|| true };
    Ok(builder.build(received, Path::new(DIRECTORY), mark, body.incoming())?)
}
