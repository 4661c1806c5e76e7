//! The contents of etcd's buckets.
//!
//! | bucket | key | value |
//! | --- | --- | --- |
//! | `key` | revision: 17 bytes, 18 for a tombstone, see [`Revision`] | `mvccpb.KeyValue` (tombstone: key only) |
//! | `meta` | a name, see [`meta`] | depends on the key |
//! | `lease` | lease ID, u64 big endian | `leasepb.Lease` |
//! | `members` | member ID, hexadecimal without leading zeros | JSON of the member |
//! | `members_removed` | member ID, as in `members` | `removed` |
//! | `cluster` | `clusterVersion`, `downgrade` | version as text; JSON |
//! | `auth` | `authEnabled`, `authRevision` | one byte; u64 big endian |
//! | `authUsers` | user name | `authpb.User` |
//! | `authRoles` | role name | `authpb.Role` |
//! | `alarm` | `etcdserverpb.AlarmMember` | empty |
//!
//! All ten buckets exist from the first start on.

/// Revisions of keys.
pub const KEY: &str = "key";
/// The applied index and the compaction state.
pub const META: &str = "meta";
/// Leases.
pub const LEASE: &str = "lease";
/// Members of the cluster.
pub const MEMBERS: &str = "members";
/// Removed members, whose IDs are never reused.
pub const MEMBERS_REMOVED: &str = "members_removed";
/// Version of the cluster.
pub const CLUSTER: &str = "cluster";
/// Key of bucket `cluster`: lowest version of all members.
pub const CLUSTER_VERSION: &str = "clusterVersion";
/// Whether authentication is enabled, and the auth revision.
pub const AUTH: &str = "auth";
/// Users.
pub const AUTH_USERS: &str = "authUsers";
/// Roles.
pub const AUTH_ROLES: &str = "authRoles";
/// Alarms.
pub const ALARM: &str = "alarm";

/// All buckets, sorted by name as in the file.
pub const BUCKETS: [&str; 10] =
    [ALARM, AUTH, AUTH_ROLES, AUTH_USERS, CLUSTER, KEY, LEASE, MEMBERS, MEMBERS_REMOVED, META];

/// Keys of bucket `meta`.
pub mod meta {
    /// u64 big endian: index of the last entry that is applied.
    pub const CONSISTENT_INDEX: &str = "consistent_index";
    /// u64 big endian: term of the last entry that is applied.
    pub const TERM: &str = "term";
    /// JSON of `raftpb.ConfState`.
    pub const CONF_STATE: &str = "confState";
    /// Version of the schema as text, `3.7.0`; absent before 3.6.
    pub const STORAGE_VERSION: &str = "storageVersion";
    /// Revision of the last compaction that was started. Encoded in 17 bytes as in bucket `key`, with sub revision 0.
    pub const SCHEDULED_COMPACT_REV: &str = "scheduledCompactRev";
    /// Revision of the last compaction that finished, in the same encoding.
    pub const FINISHED_COMPACT_REV: &str = "finishedCompactRev";
}

/// A key in the `key` bucket.
///
/// It consists of the main revision, `_`, the sub revision, and a trailing `t` for a tombstone. Both revisions are 8
/// bytes, big endian.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision {
    /// The revision of the transaction.
    pub main: i64,
    /// The position of the change within the transaction.
    pub sub: i64,
    /// Whether the key was deleted.
    pub tombstone: bool,
}

impl Revision {
    /// Maximum encoded length in bytes.
    pub const BYTES_MAX: usize = 18;

    /// Parses an encoded revision.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (main, rest) = bytes.split_first_chunk::<8>()?;
        let (sub, rest) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
        if !matches!(rest, b"" | b"t") {
            return None;
        }
        let main = i64::from_be_bytes(*main);
        let sub = i64::from_be_bytes(*sub);
        Some(Self { main, sub, tombstone: !rest.is_empty() })
    }

    /// Encodes the revision into `buffer`, and returns the 17 or 18 bytes used.
    pub fn encode(self, buffer: &mut [u8; Self::BYTES_MAX]) -> &[u8] {
        buffer[..8].copy_from_slice(&self.main.to_be_bytes());
        buffer[8] = b'_';
        buffer[9..17].copy_from_slice(&self.sub.to_be_bytes());
        buffer[17] = b't';
        &buffer[..if self.tombstone { 18 } else { 17 }]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_names_are_sorted() {
        assert!(BUCKETS.is_sorted());
    }

    #[test]
    fn revision_encoding_round_trips() {
        let mut buffer = [0; Revision::BYTES_MAX];
        for tombstone in [false, true] {
            let revision = Revision { main: 258, sub: 3, tombstone };
            assert_eq!(Revision::parse(revision.encode(&mut buffer)), Some(revision));
        }
        assert_eq!(&buffer[..10], b"\0\0\0\0\0\0\x01\x02_\0");
        for invalid in [&buffer[..16], b"", &[0; 17], &[b'_'; 19]] {
            assert_eq!(Revision::parse(invalid), None);
        }
    }
}
