//! Computes HashKV from an etcd snapshot or database. Only the key index is held in memory.

use std::path::Path;

use etched_datadir::load::{LoadedStore, OFFLINE_LEASE_OPTIONS};
use etched_mvcc::KvHash;
use etched_storage::Table;

use crate::error::ReadError;
use crate::state_file::{EtcdDatabase, StateFile};

/// Returns the hash of the keys at `revision`, where 0 means the latest revision. Does not modify the file.
///
/// # Errors
/// Fails if the file cannot be read or does not contain that revision.
pub fn hash_etcd_database(path: &Path, revision: i64) -> Result<KvHash, ReadError> {
    let file = StateFile::Etcd(EtcdDatabase::open(path)?);
    // The hash depends only on the keys and the compaction state, so any cluster version is accepted.
    let rows = |table| match table {
        Table::Meta => file.rows(table),
        _ => Ok(Vec::new()),
    };
    let loaded = LoadedStore::read_parts(OFFLINE_LEASE_OPTIONS, file.records(), None, &rows)?;
    Ok(loaded.hash_kv(revision)?)
}
