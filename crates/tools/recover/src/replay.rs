//! Replays unapplied WAL entries in memory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etched_apply::applier::Applier;
use etched_apply::entry::with_decoded;
use etched_apply::fatal::Fatal;
use etched_cluster::conf_change::{self, ConfChangeError};
use etched_cluster::state::Cluster;
use etched_consensus::{Entry, EntryKind};
use etched_datadir::error::StartError;
use etched_datadir::load::LoadedStore;
use etched_proto::etcdserverpb::AlarmMember;
use etched_proto::raftpb::ConfState;
use etched_storage::{Applied, Commit, Table};
use parking_lot::RwLock;
use prost::Message as _;

use crate::state_file::StateFile;

/// The default timing settings. A data directory does not record the settings that its server used.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(100);
pub(crate) const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The state at the end of the log.
pub(crate) struct Replayed {
    /// The store revision before replay.
    pub(crate) store_revision: i64,
    /// The store revision after replay.
    pub(crate) revision: i64,
    pub(crate) cluster: Cluster,
    /// The final voter set. If the last membership changes may be uncommitted, this also holds the voter set before
    /// each of those changes, because the old voters may have continued to commit entries.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// The alarms that are active after replay, each with its row key.
    pub(crate) alarms: Vec<(Bytes, AlarmMember)>,
    /// The changes that the entries make to the database.
    pub(crate) changes: Commit,
}

/// Loads the state in `file`, for a member with this heartbeat interval and election timeout.
pub(crate) fn applier(
    file: &StateFile,
    (heartbeat, election): (Duration, Duration),
) -> Result<(Applier, Arc<RwLock<Cluster>>), StartError> {
    let min_ttl = etched_lease::min_ttl(heartbeat, election);
    let leases = etched_lease::Options { min_ttl, checkpoints: None };
    let loaded = LoadedStore::read_parts(leases, file.records(), None, &|table| file.rows(table))?;
    let (applier, state) = loaded.into_offline_applier();
    Ok((applier, state.cluster))
}

/// Applies `entries` to the state in `file`. Entries up to `committed` are known to be committed. `members` overrides
/// the membership in the file.
pub(crate) fn replay(
    file: &StateFile,
    members: Option<Cluster>,
    entries: &[Entry],
    committed: u64,
) -> Result<Replayed, StartError> {
    let (mut applier, cluster) = applier(file, (HEARTBEAT, ELECTION_TIMEOUT))?;
    if let Some(members) = members {
        *cluster.write() = members;
    }
    let store_revision = applier.revision();
    let mut voters = Vec::new();
    for entry in entries {
        if entry.kind != EntryKind::Normal && entry.index > committed {
            voters.push(voters_of(&cluster.read()));
        }
        apply(&mut applier, entry)?;
        // Compaction hashes are not needed here.
        drop(applier.take_hash_jobs());
    }
    let cluster = cluster.read().clone();
    voters.push(voters_of(&cluster));
    let changes = applier.finish_batch(Applied::default())?.commit;
    let mut alarms: BTreeSet<Bytes> =
        file.rows(Table::Alarm)?.into_iter().map(|(row, _)| row).collect();
    for (_, row, value) in changes.rows.iter().filter(|(table, ..)| *table == Table::Alarm) {
        _ = if value.is_some() { alarms.insert(row.clone()) } else { alarms.remove(row) };
    }
    let decoded = |row: Bytes| Some((row.clone(), AlarmMember::decode(row).ok()?));
    let alarms = alarms.into_iter().filter_map(decoded).collect();
    Ok(Replayed { store_revision, revision: applier.revision(), cluster, voters, alarms, changes })
}

fn voters_of(cluster: &Cluster) -> BTreeSet<u64> {
    let voters = cluster.members.values().filter(|member| !member.is_learner);
    voters.map(|member| member.id).collect()
}

pub(crate) fn apply(applier: &mut Applier, entry: &Entry) -> Result<(), Fatal> {
    if entry.kind == EntryKind::Normal {
        return with_decoded(entry, |decoded| {
            let Some(decoded) = decoded else { return Ok(()) };
            let Some(request) = decoded.request else { return Ok(()) };
            let applied = applier.replay(entry.index, &decoded.caller, request);
            // A rejected request has no effect, as on the original servers.
            applied.map(drop)
        });
    }
    match applier.validate_conf_change(&conf_change::decode(entry)?) {
        Ok(change) => drop(applier.change_members(change, ConfState::default())),
        Err(ConfChangeError::Refused(_)) => {}
        Err(ConfChangeError::Malformed(reason)) => {
            return Err(conf_change::malformed_error(entry, reason).into());
        }
    }
    Ok(())
}
