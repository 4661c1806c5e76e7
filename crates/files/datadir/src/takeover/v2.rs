//! Finds keys in the v2 store of etcd 3.4 and 3.5, which a conversion would lose.
//!
//! The v2 store is not in the database. Like etcd, this module rebuilds it from the last `.snap` file and the later
//! entries.

use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

use etched_apply::v2_request::V2Request;
use etched_cluster::v2store::{self, V2Store};
use etched_wal::SnapshotMark;
use etched_wal::disk::{Disk, OpenMode};

use super::error::{TakeOverError, io_error};
use crate::paths::{DROP_V2_DATA, Paths};
use crate::snap_file;

/// Reads the v2 store as of the snapshot `mark`.
fn at_mark(disk: &impl Disk, paths: &Paths, mark: &SnapshotMark) -> io::Result<V2Store> {
    if mark.index == 0 {
        return Ok(V2Store::default());
    }
    let json = snap_file::read(disk, paths, mark)?.data.unwrap_or_default();
    v2store::read(&json).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

/// Fails if the v2 store contains keys as of entry `last`, unless the operator has agreed to drop them.
pub(super) fn check_no_keys(
    disk: &impl Disk,
    paths: &Paths,
    mark: &SnapshotMark,
    last: u64,
) -> Result<(), TakeOverError> {
    let marker = paths.member.join(DROP_V2_DATA);
    if disk.open(&marker, OpenMode::Read).is_ok() {
        tracing::warn!(file = %marker.display(), "not converting v2 API data, as requested by this file");
        return Ok(());
    }
    let mut keys = match at_mark(disk, paths, mark) {
        // A newer etcd does not need a `.snap` file, even if the cluster version is old.
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        store => store.map_err(io_error("look for v2 data in", &paths.snap_file(mark)))?.keys,
    };
    etched_wal::stream(disk, &paths.wal, mark.index + 1..=last, &mut |entry| {
        if let Some(request) = V2Request::from_entry(&entry) {
            apply_request(&mut keys, &request);
        }
        ControlFlow::Continue(())
    })?;
    let Some(key) = keys.first() else { return Ok(()) };
    Err(TakeOverError::V2Data {
        key: key.strip_prefix("/1").unwrap_or(key).to_owned(),
        consent: marker,
    })
}

/// Applies a request conservatively: conditions and TTLs are not evaluated, so a key is kept when in doubt.
fn apply_request(keys: &mut BTreeSet<String>, request: &V2Request) {
    let path = &request.path;
    match request.method.as_str() {
        "PUT" if v2store::is_client_data(path) => drop(keys.insert(path.clone())),
        // For a POST, the server generates the key's name inside this directory.
        "POST" => drop(keys.insert(format!("{path}/"))),
        "DELETE" if !request.has_condition => {
            keys.remove(path);
            if request.is_recursive {
                let directory = format!("{path}/");
                keys.retain(|key| !key.starts_with(&directory));
            }
        }
        _ => {}
    }
}
