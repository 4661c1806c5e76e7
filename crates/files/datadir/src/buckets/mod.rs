//! Presents the store in the form of etcd's database: ten buckets, sorted by name.
//!
//! Most rows are stored as in etcd. This module converts the rest: record keys, and the rows of the `meta` bucket that
//! hold the raft log position.

pub mod contents;
pub(crate) mod hashed;

use std::ops::ControlFlow;

use bytes::Bytes;
use etched_bolt::etcd::{self, Revision};
use etched_mvcc::RecordSize;
use etched_proto::raftpb::ConfState;
use etched_storage::{Error, Table, View};

use etched_cluster::state::has_storage_version;

/// Receives all buckets and their key-value pairs, in order.
pub trait Sink {
    /// The error that ends the transfer.
    type Error: From<Error>;

    /// Begins the next bucket.
    fn bucket(&mut self, name: &'static str) -> Result<(), Self::Error>;

    /// Receives a pair of the current bucket.
    fn pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), Self::Error>;
}

/// Passes the contents of the view to `sink`. Holds one record, or the rows of one table, in memory.
///
/// # Errors
/// The store's file cannot be read, or `sink` fails.
pub fn write_to<S: Sink>(view: &View, sink: &mut S) -> Result<(), S::Error> {
    write_buckets(view, sink, |sink| write_records(view, sink))
}

/// Like [`write_to`], but replaces the records with zeros of the given `sizes`. This is enough to compute the file's
/// size.
pub(crate) fn write_placeholders_to<S: Sink>(
    view: &View,
    sizes: &[RecordSize],
    sink: &mut S,
) -> Result<(), S::Error> {
    let zeros = vec![0; sizes.iter().map(|size| size.bytes as usize).max().unwrap_or(0)];
    write_buckets(view, sink, |sink| {
        let mut key = [0; Revision::BYTES_MAX];
        sizes.iter().try_for_each(|&RecordSize { revision, tombstone, bytes }| {
            let revision = Revision { main: revision.main, sub: revision.sub, tombstone };
            sink.pair(revision.encode(&mut key), &zeros[..bytes as usize])
        })
    })
}

fn write_buckets<S: Sink>(
    view: &View,
    sink: &mut S,
    records: impl Fn(&mut S) -> Result<(), S::Error>,
) -> Result<(), S::Error> {
    for name in etcd::BUCKETS {
        sink.bucket(name)?;
        let Some(table) = Table::ALL.into_iter().find(|table| table.name() == name) else {
            records(sink)?;
            continue;
        };
        let mut rows = view.rows(table)?;
        if table == Table::Meta {
            rows.extend(log_rows(view));
            add_storage_version(view, &mut rows)?;
            rows.sort();
        }
        for (key, value) in rows {
            sink.pair(&key, &value)?;
        }
    }
    Ok(())
}

fn write_records<S: Sink>(view: &View, sink: &mut S) -> Result<(), S::Error> {
    let mut key = [0; Revision::BYTES_MAX];
    let mut result = Ok(());
    view.scan_counted(&mut |etched_mvcc::Revision { main, sub }, record| {
        let revision = Revision { main, sub, tombstone: record.tombstone };
        result = sink.pair(revision.encode(&mut key), record.bytes);
        if result.is_err() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    result
}

/// Returns the rows of etcd's `meta` bucket that hold the raft log position. etched stores these values in the state of
/// its database file instead of in a table.
fn log_rows(view: &View) -> Vec<(Bytes, Bytes)> {
    let applied = view.applied();
    let number = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
    let mut rows = vec![
        (etcd::meta::CONSISTENT_INDEX.into(), number(applied.index)),
        (etcd::meta::TERM.into(), number(applied.term)),
    ];
    rows.extend(
        view.conf_state()
            .map(|state| (etcd::meta::CONF_STATE.into(), conf_state_json(state).into())),
    );
    rows
}

/// Adds the storage version, which etched derives from the cluster version instead of storing it.
///
/// The row is omitted while the cluster has no version, or has version 3.0 because some members have not been seen yet.
/// etcd also omits the row in these cases, and would not start if it were present.
fn add_storage_version(view: &View, rows: &mut Vec<(Bytes, Bytes)>) -> Result<(), Error> {
    if rows.iter().any(|(key, _)| key == etcd::meta::STORAGE_VERSION) {
        return Ok(());
    }
    let cluster = view.rows(Table::Cluster)?.into_iter();
    rows.extend(
        cluster
            .filter(|(key, version)| {
                let version = std::str::from_utf8(version).unwrap_or_default();
                key == etcd::CLUSTER_VERSION && has_storage_version(version)
            })
            .map(|(_, version)| (etcd::meta::STORAGE_VERSION.into(), version)),
    );
    Ok(())
}

/// Formats the membership as etcd's JSON, omitting empty lists.
fn conf_state_json(state: &ConfState) -> String {
    let list = |name: &str, ids: &[u64]| {
        let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
        if ids.is_empty() { String::new() } else { format!("\"{name}\":[{}],", ids.join(",")) }
    };
    format!(
        "{{{}{}{}{}\"auto_leave\":{}}}",
        list("voters", &state.voters),
        list("learners", &state.learners),
        list("voters_outgoing", &state.voters_outgoing),
        list("learners_next", &state.learners_next),
        state.auto_leave.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conf_state_json_matches_etcd() {
        let state = ConfState { voters: vec![1, 2], ..ConfState::default() };
        assert_eq!(conf_state_json(&state), r#"{"voters":[1,2],"auto_leave":false}"#);
        let state = ConfState { learners: vec![3], ..state };
        let json = r#"{"voters":[1,2],"learners":[3],"auto_leave":false}"#;
        assert_eq!(conf_state_json(&state), json);
    }

    #[test]
    fn tables_match_etcd_buckets_except_key_bucket() {
        let tables = etcd::BUCKETS.into_iter().filter(|name| *name != etcd::KEY);
        let mut names = Table::ALL.map(Table::name).to_vec();
        names.sort_unstable();
        assert!(tables.eq(names));
    }
}
