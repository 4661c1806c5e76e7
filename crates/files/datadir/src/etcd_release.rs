//! The etcd releases whose files can be read, and the release that an exported database or WAL targets.
//!
//! All releases store keys, leases and users the same way, but each release rejects a cluster version or downgrade
//! target that is newer than itself. These versions are therefore lowered in both the database rows and the WAL
//! entries. The result depends only on the target release, so it is the same on every member.

use std::fmt;

use bytes::Bytes;
use etched_apply::entry::with_decoded;
use etched_apply::raft_request::{Request, RequestKind, encode_message};
use etched_bolt::etcd;
use etched_cluster::state::{Cluster, has_storage_version};
use etched_cluster::version::{OWN, Version};
use etched_proto::membershippb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};
use etched_wal::{Entry, EntryKind};

use crate::buckets::Sink;

/// A minor release of etcd, no newer than the one this server emulates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Release(Version);

impl Release {
    /// The release that this server behaves like.
    pub const OWN: Self = Self(OWN);
    /// The oldest supported release. It can start a new cluster from etched's data, but cannot apply etched's raft log.
    pub const OLDEST: Self = Self(Version::from_minor(4));

    /// Reads `etcd`, or a name such as `etcd-3.5`.
    pub fn parse(name: &str) -> Option<Self> {
        if name == "etcd" {
            return Some(Self::OWN);
        }
        let version = Version::parse_target(name.strip_prefix("etcd-")?)?;
        (Self::OLDEST.0..=OWN).contains(&version).then_some(Self(version))
    }

    /// Returns whether this release is older than `version`, and would therefore reject it.
    pub fn is_below(self, version: &str) -> bool {
        Version::parse(version).is_some_and(|version| self.0 < version.without_patch())
    }

    /// Lowers the cluster version to this release if necessary.
    pub(crate) fn lower_cluster(self, mut cluster: Cluster) -> Cluster {
        if self.is_below(&cluster.version) {
            cluster.version = self.0.to_string();
        }
        cluster
    }

    /// Returns replacement data for `entry`, or `None` if this release can apply it unchanged.
    pub(crate) fn lower_entry(self, entry: &Entry) -> Option<Bytes> {
        if entry.kind != EntryKind::Normal || self == Self::OWN {
            return None;
        }
        let lowered = with_decoded(entry, |decoded| {
            Ok(decoded.and_then(|decoded| match decoded.request? {
                Request::ClusterVersionSet(set) if self.is_below(&set.ver) => {
                    let set = ClusterVersionSetRequest { ver: self.0.to_string() };
                    Some(encode_message(decoded.id, RequestKind::ClusterVersionSet, &set))
                }
                Request::DowngradeInfoSet(set) if self.is_below(&set.ver) => {
                    let cancel = DowngradeInfoSetRequest::default();
                    Some(encode_message(decoded.id, RequestKind::DowngradeInfoSet, &cancel))
                }
                _ => None,
            }))
        });
        lowered.ok().flatten()
    }
}

impl fmt::Display for Release {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "etcd-{}", self.0.short())
    }
}

/// A sink adapter that lowers versions to a given release.
pub(crate) struct VersionLoweringSink<'s, S> {
    release: Release,
    sink: &'s mut S,
    bucket: &'static str,
}

impl<'s, S> VersionLoweringSink<'s, S> {
    pub(crate) const fn new(release: Release, sink: &'s mut S) -> Self {
        Self { release, sink, bucket: "" }
    }
}

impl<S: Sink> Sink for VersionLoweringSink<'_, S> {
    type Error = S::Error;

    fn bucket(&mut self, name: &'static str) -> Result<(), S::Error> {
        self.bucket = name;
        self.sink.bucket(name)
    }

    fn pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), S::Error> {
        let release = self.release;
        if release == Release::OWN || !matches!(self.bucket, etcd::CLUSTER | etcd::META) {
            return self.sink.pair(key, value);
        }
        let version = release.0.to_string();
        let is_newer = release.is_below(&String::from_utf8_lossy(value));
        match &*String::from_utf8_lossy(key) {
            // etcd before 3.6 has neither downgrades nor a storage version.
            "downgrade" | etcd::meta::STORAGE_VERSION if !has_storage_version(&version) => Ok(()),
            etcd::CLUSTER_VERSION | etcd::meta::STORAGE_VERSION if is_newer => {
                self.sink.pair(key, version.as_bytes())
            }
            _ => self.sink.pair(key, value),
        }
    }
}

/// The minor versions of etcd 3 whose data directories and snapshots can be read.
const MINORS: std::ops::RangeInclusive<u64> = 5..=8;

/// The major and minor version, if it is supported.
pub fn supported_version(version: &str) -> Option<String> {
    let mut parts = version.split('.');
    let minor = parts.next().filter(|major| *major == "3").and(parts.next())?;
    MINORS.contains(&minor.parse().ok()?).then(|| format!("3.{minor}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_3_5_to_3_8_are_supported() {
        for (version, name) in
            [("3.5.0", "3.5"), ("3.6", "3.6"), ("3.7.0", "3.7"), ("3.8.0", "3.8")]
        {
            assert_eq!(supported_version(version).as_deref(), Some(name));
        }
        for version in ["3.4.0", "3.9.0", "4.6.0", "", "3", "3.x"] {
            assert_eq!(supported_version(version), None, "{version}");
        }
    }
}
