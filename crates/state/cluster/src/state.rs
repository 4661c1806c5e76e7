//! The replicated state besides the keys: members, versions and alarms.
//!
//! Each change returns the rows to store, in the form of etcd's buckets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use etched_consensus::{ConfChange, Entry, EntryKind};
use etched_proto::MemberId;
use etched_proto::etcdserverpb as pb;
use etched_proto::raftpb::ConfState;
use etched_storage::Table;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::conf_change::{self, Change, ConfChangeError};
use crate::member::{Member, Row, go_json, hex_key};
use crate::version::Version;

/// The downgrade record, in etcd's format.
#[derive(Serialize, Deserialize)]
struct DowngradeRow {
    #[serde(rename = "target-version", default)]
    target_version: String,
    #[serde(default)]
    enabled: bool,
}

/// The replicated state besides the keys.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cluster {
    /// The members by id.
    pub members: BTreeMap<u64, Member>,
    /// Ids of removed members. They cannot be added again.
    pub removed: BTreeSet<u64>,
    /// Lowest version of all members, `major.minor.0`; empty until the leader has set it.
    pub version: String,
    /// Target version of the active downgrade.
    pub downgrade: Option<String>,
    /// Active alarms: id of the member, type of the alarm.
    pub alarms: BTreeSet<(u64, i32)>,
}

/// The error for a stored row of cluster state that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("table {table:?} holds a row that does not read: {reason}")]
pub struct BadRow {
    table: Table,
    reason: String,
}

impl Cluster {
    /// Loads the state from the rows of an etched or etcd database.
    ///
    /// # Errors
    /// [`BadRow`] for a row that etcd would also fail on, or any error from `rows`.
    pub fn restore<E: From<BadRow>>(
        rows: impl Fn(Table) -> Result<Vec<(Bytes, Bytes)>, E>,
    ) -> Result<Self, E> {
        let mut cluster = Self::default();
        for (key, value) in rows(Table::Members)? {
            let member: Member =
                serde_json::from_slice(&value).map_err(|error| bad_row(Table::Members, error))?;
            if hex_id(Table::Members, &key)? != member.id {
                let reason = format!("its key and the id in it differ: {:x}", member.id);
                return Err(bad_row(Table::Members, reason).into());
            }
            cluster.members.insert(member.id, member);
        }
        for (key, _) in rows(Table::MembersRemoved)? {
            cluster.removed.insert(hex_id(Table::MembersRemoved, &key)?);
        }
        for (key, value) in rows(Table::Cluster)? {
            if key == "clusterVersion" {
                cluster.version = version(&value)?;
            } else if key == "downgrade" {
                let row: DowngradeRow = serde_json::from_slice(&value)
                    .map_err(|error| bad_row(Table::Cluster, error))?;
                if row.enabled {
                    cluster.downgrade = Some(version(row.target_version.as_bytes())?);
                }
            }
        }
        for (key, _) in rows(Table::Alarm)? {
            let alarm =
                pb::AlarmMember::decode(key).map_err(|error| bad_row(Table::Alarm, error))?;
            cluster.alarms.insert((alarm.member_id, alarm.alarm));
        }
        Ok(cluster)
    }

    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id.get())
    }

    /// Whether member `id` is the only voter.
    pub fn has_sole_voter(&self, id: u64) -> bool {
        let mut voters = self.members.values().filter(|member| !member.is_learner);
        voters.next().is_some_and(|voter| voter.id == id) && voters.next().is_none()
    }

    /// Checks a membership change, see [`conf_change::validate`].
    ///
    /// # Errors
    /// [`ConfChangeError`].
    pub fn validate(
        &self,
        change: &ConfChange,
        learners_max: usize,
    ) -> Result<Change, ConfChangeError> {
        conf_change::validate(change, &self.members, &self.removed, learners_max)
    }

    /// Applies a change that [`Self::validate`] has returned.
    pub fn change_members(&mut self, change: Change) -> Vec<Row> {
        match change {
            Change::Add(member) => self.add(member),
            Change::Promote(id) => self.promote(id),
            Change::Remove(id) => self.remove(id),
            Change::PeerUrls(id, peer_urls) => self.update_peer_urls(id, peer_urls),
        }
    }

    /// Applies the membership changes in `entries`.
    ///
    /// # Errors
    /// [`etched_consensus::Error::BadConfChange`].
    pub fn apply_conf_changes<'e>(
        &mut self,
        entries: impl IntoIterator<Item = &'e Entry>,
        learners_max: usize,
    ) -> Result<(), etched_consensus::Error> {
        for entry in entries.into_iter().filter(|entry| entry.kind != EntryKind::Normal) {
            match self.validate(&conf_change::decode(entry)?, learners_max) {
                Ok(change) => drop(self.change_members(change)),
                Err(ConfChangeError::Refused(_)) => {}
                Err(ConfChangeError::Malformed(reason)) => {
                    return Err(conf_change::malformed_error(entry, reason));
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, member: Member) -> Vec<Row> {
        let row = member.row();
        self.members.insert(member.id, member);
        vec![row]
    }

    fn update_peer_urls(&mut self, id: u64, peer_urls: Vec<String>) -> Vec<Row> {
        let Some(member) = self.members.get_mut(&id) else { return Vec::new() };
        member.peer_urls = peer_urls;
        vec![member.row()]
    }

    fn remove(&mut self, id: u64) -> Vec<Row> {
        self.members.remove(&id);
        self.removed.insert(id);
        vec![(Table::Members, hex_key(id), None), removed_row(id)]
    }

    /// Sets the name and client URLs that a member has published. Does nothing if the member has already been removed.
    pub fn set_attributes(&mut self, id: u64, name: String, client_urls: Vec<String>) -> Vec<Row> {
        let Some(member) = self.members.get_mut(&id) else { return Vec::new() };
        member.name = name;
        member.client_urls = client_urls;
        vec![member.row()]
    }

    /// Sets each member's learner flag to match raft's configuration.
    pub fn set_roles(&mut self, roles: &ConfState) {
        for member in self.members.values_mut() {
            member.is_learner = roles.learners.contains(&member.id);
        }
    }

    /// The rows of the present and the removed members.
    pub fn member_rows(&self) -> impl Iterator<Item = Row> {
        self.members.values().map(Member::row).chain(self.removed.iter().copied().map(removed_row))
    }

    pub fn set_version(&mut self, version: String) -> Vec<Row> {
        self.version.clone_from(&version);
        vec![(Table::Cluster, Bytes::from_static(b"clusterVersion"), Some(version.into()))]
    }

    /// Whether the cluster version is known and is at least `major.minor`.
    pub fn version_at_least(&self, major: u64, minor: u64) -> bool {
        at_least(&self.version, (major, minor))
    }

    /// Returns the storage version as etcd reports it: the cluster version from 3.6 on, and 3.5.0 before that. Empty
    /// while the cluster version is unknown.
    pub fn storage_version(&self) -> &str {
        let is_cluster_version = self.version.is_empty() || has_storage_version(&self.version);
        if is_cluster_version { &self.version } else { "3.5.0" }
    }

    pub fn set_downgrade(&mut self, enabled: bool, target_version: String) -> Vec<Row> {
        let target_version = if enabled { target_version } else { String::new() };
        let row = DowngradeRow { target_version, enabled };
        let value = go_json(&row);
        self.downgrade = enabled.then_some(row.target_version);
        vec![(Table::Cluster, Bytes::from_static(b"downgrade"), Some(value))]
    }

    /// Promotes a learner to a voter.
    fn promote(&mut self, id: u64) -> Vec<Row> {
        let Some(member) = self.members.get_mut(&id) else { return Vec::new() };
        member.is_learner = false;
        vec![member.row()]
    }

    /// Raises an alarm. Returns no row if it is active already.
    pub fn activate(&mut self, member_id: u64, alarm: i32) -> Vec<Row> {
        if !self.alarms.insert((member_id, alarm)) {
            return Vec::new();
        }
        vec![(Table::Alarm, alarm_key(member_id, alarm), Some(Bytes::new()))]
    }

    /// Clears an alarm; None if it was not active.
    pub fn deactivate(&mut self, member_id: u64, alarm: i32) -> Option<Vec<Row>> {
        self.alarms
            .remove(&(member_id, alarm))
            .then(|| vec![(Table::Alarm, alarm_key(member_id, alarm), None)])
    }

    /// Active alarms of one type; 0 means all types.
    pub fn alarms_by_type(&self, kind: i32) -> Vec<pb::AlarmMember> {
        self.alarms
            .iter()
            .filter(|(_, alarm)| kind == 0 || *alarm == kind)
            .map(|&(member_id, alarm)| pb::AlarmMember { member_id, alarm })
            .collect()
    }

    pub fn has_alarm(&self, kind: pb::AlarmType) -> bool {
        self.alarms.iter().any(|(_, alarm)| *alarm == kind as i32)
    }
}

/// Whether a database at this cluster version records its schema version. etcd has done so since 3.6.
pub fn has_storage_version(version: &str) -> bool {
    at_least(version, (3, 6))
}

fn at_least(version: &str, minimum: (u64, u64)) -> bool {
    let mut parts = version.split('.').map(|part| part.parse().unwrap_or(0));
    (parts.next().unwrap_or(0), parts.next().unwrap_or(0)) >= minimum
}

fn removed_row(id: u64) -> Row {
    (Table::MembersRemoved, hex_key(id), Some(Bytes::from_static(b"removed")))
}

fn alarm_key(member_id: u64, alarm: i32) -> Bytes {
    let mut key = BytesMut::new();
    key.put_slice(&pb::AlarmMember { member_id, alarm }.encode_to_vec());
    key.freeze()
}

fn bad_row(table: Table, reason: impl ToString) -> BadRow {
    BadRow { table, reason: reason.to_string() }
}

/// Parses the hexadecimal member id in a row's key.
fn hex_id(table: Table, key: &[u8]) -> Result<u64, BadRow> {
    u64::from_str_radix(&String::from_utf8_lossy(key), 16).map_err(|error| bad_row(table, error))
}

/// Returns the stored version as a string, after checking that it parses.
fn version(bytes: &[u8]) -> Result<String, BadRow> {
    let text = String::from_utf8_lossy(bytes).into_owned();
    match Version::parse(&text) {
        Some(_) => Ok(text),
        None => Err(bad_row(Table::Cluster, format!("{text:?} is no version"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_version_follows_the_cluster_version() {
        let mut cluster = Cluster::default();
        for (version, storage) in
            [("", ""), ("3.0.0", "3.5.0"), ("3.6.0", "3.6.0"), ("3.7.0", "3.7.0")]
        {
            cluster.version = version.to_owned();
            assert_eq!(cluster.storage_version(), storage, "of {version:?}");
        }
    }

    #[test]
    fn cancelled_downgrade_row_has_an_empty_target() {
        let mut cluster = Cluster::default();
        let rows = cluster.set_downgrade(false, "3.6.0".to_owned());
        let row = Bytes::from_static(br#"{"target-version":"","enabled":false}"#);
        assert_eq!(rows, [(Table::Cluster, Bytes::from_static(b"downgrade"), Some(row))]);
    }

    #[test]
    fn malformed_cluster_rows_fail_the_restore() {
        let restore = |table: Table, key: &'static str, value: &'static str| {
            let row = (Bytes::from_static(key.as_bytes()), Bytes::from_static(value.as_bytes()));
            Cluster::restore(|requested| {
                Ok::<_, BadRow>(if requested == table { vec![row.clone()] } else { Vec::new() })
            })
        };
        let downgrade = |value| restore(Table::Cluster, "downgrade", value);
        for version in ["", "3", "3.7", "x", "3.7.0.0"] {
            let error = restore(Table::Cluster, "clusterVersion", version).expect_err(version);
            assert!(error.to_string().contains("is no version"), "{error}");
        }
        assert!(downgrade(r#"{"target-version":"3.x","enabled":true}"#).is_err());
        assert!(downgrade(r#"{"target-version":"","enabled":true}"#).is_err());
        assert!(downgrade("3.6.0").is_err());
        let disabled = downgrade(r#"{"target-version":"","enabled":false}"#)
            .expect("a disabled downgrade is restored");
        assert_eq!(disabled.downgrade, None);
        let enabled = downgrade(r#"{"target-version":"3.6.0","enabled":true}"#)
            .expect("an enabled downgrade is restored");
        assert_eq!(enabled.downgrade.as_deref(), Some("3.6.0"));
        assert!(restore(Table::Members, "5", r#"{"id":6}"#).is_err());
        assert!(restore(Table::Members, "x", r#"{"id":6}"#).is_err());
        assert!(restore(Table::MembersRemoved, "x", "removed").is_err());
    }

    #[test]
    fn alarm_activation_and_deactivation_are_idempotent() {
        let mut cluster = Cluster::default();
        assert_eq!(cluster.activate(1, 1).len(), 1);
        assert!(cluster.activate(1, 1).is_empty());
        assert_eq!(cluster.alarms_by_type(0), [pb::AlarmMember { member_id: 1, alarm: 1 }]);
        assert!(cluster.alarms_by_type(2).is_empty());
        assert!(cluster.deactivate(1, 1).is_some());
        assert!(cluster.deactivate(1, 1).is_none());
    }
}
