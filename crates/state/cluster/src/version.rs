//! Versions of clusters: parsing, comparing, and choosing the version of a cluster.

use std::fmt;
use std::ops::RangeInclusive;

/// The version of etcd that this server behaves like.
pub const ETCD_VERSION: &str = "3.7.5";

/// The API version that the clients of that etcd version send.
pub const API_VERSION: &str = "3.7";

/// This server's version, without the patch number.
pub const OWN: Version = Version { major: 3, minor: 7, patch: 0 };

/// The oldest etcd that can be in one cluster with this server.
pub const OLDEST_MEMBER: Version = Version::from_minor(5);

/// The lowest cluster version. A new cluster uses it until the versions of all members are known.
const MIN_CLUSTER: Version = Version { major: 3, minor: 0, patch: 0 };

/// A version of the form `major.minor.patch`. A suffix (`-rc.0`, `+build`) is validated and then ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    major: i64,
    minor: i64,
    patch: i64,
}

impl Version {
    /// The first release of this minor version of etcd 3.
    pub const fn from_minor(minor: i64) -> Self {
        Self { major: 3, minor, patch: 0 }
    }

    /// Parses a version such as `3.6.0`, like etcd's library.
    pub fn parse(text: &str) -> Option<Self> {
        let (text, build) = text.split_once('+').unwrap_or((text, ""));
        let (numbers, pre_release) = text.split_once('-').unwrap_or((text, ""));
        let is_valid_identifier = |name: &str| {
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
        };
        if !is_valid_identifier(build) || !is_valid_identifier(pre_release) {
            return None;
        }
        let mut parts = numbers.splitn(3, '.').map(|part| part.parse().ok());
        let mut next = || parts.next().flatten();
        Some(Self { major: next()?, minor: next()?, patch: next()? })
    }

    /// Parses the target of a downgrade. The patch number may be missing, and is ignored.
    pub fn parse_target(text: &str) -> Option<Self> {
        let version = Self::parse(text).or_else(|| Self::parse(&format!("{text}.0")));
        version.map(Self::without_patch)
    }

    pub fn without_patch(self) -> Self {
        Self { patch: 0, ..self }
    }

    /// The previous minor version, the only possible target of a downgrade.
    pub fn previous_minor(self) -> Self {
        Self { major: self.major, minor: self.minor.saturating_sub(1), patch: 0 }
    }

    /// Returns `major.minor`, as used in metrics and responses.
    pub fn short(self) -> String {
        format!("{}.{}", self.major, self.minor)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The decision on whether and how to change the cluster version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Keep,
    Set(Version),
    /// The requested downgrade is impossible.
    Impossible,
}

/// Decides the next cluster version. `cluster` is the current version, and `target` is the target of an active
/// downgrade. `oldest` is the lowest member version, or `None` if a member did not respond.
pub fn decide(
    cluster: Option<Version>,
    oldest: Option<Version>,
    target: Option<Version>,
) -> Decision {
    let oldest = match oldest {
        Some(oldest) => oldest.without_patch(),
        None if cluster.is_none() => return Decision::Set(MIN_CLUSTER),
        None => return Decision::Keep,
    };
    match (cluster, target) {
        (None, _) => Decision::Set(oldest),
        (Some(cluster), Some(target)) if target == cluster => Decision::Keep,
        (Some(cluster), Some(target)) => {
            let is_possible =
                target == cluster.previous_minor() && target == oldest.previous_minor();
            if is_possible { Decision::Set(target) } else { Decision::Impossible }
        }
        (Some(cluster), None) => {
            let is_upgrade = cluster.major == oldest.major && cluster.without_patch() < oldest;
            if is_upgrade { Decision::Set(oldest) } else { Decision::Keep }
        }
    }
}

/// Returns the version that a server advertises to prevent the cluster version from rising above `cluster`. Returns
/// `None` if the server should advertise its real version.
pub fn held_version(cluster: Version) -> Option<Version> {
    // Do not pin the version at `MIN_CLUSTER`, which a new cluster uses only until all members have reported their
    // versions.
    (MIN_CLUSTER < cluster && cluster < OWN).then(|| cluster.max(OLDEST_MEMBER))
}

/// Returns the cluster versions that this server can join. If `downgrade` is set, returns those that it can join while
/// the cluster is being downgraded to this server's version.
pub fn joinable_versions(downgrade: bool) -> RangeInclusive<Version> {
    let next_minor = Version { minor: OWN.minor + 1, ..OWN };
    if downgrade { next_minor..=next_minor } else { MIN_CLUSTER..=OWN }
}

/// Checks whether this server can be a member of a cluster of this version. An older server would misread the entries.
///
/// # Errors
/// [`ClusterIsNewer`].
pub fn check_compatible(cluster: Version) -> Result<(), ClusterIsNewer> {
    if cluster <= OWN {
        return Ok(());
    }
    Err(ClusterIsNewer { own: OWN.to_string(), cluster: cluster.to_string() })
}

/// The version of a cluster is above this server's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid downgrade; server version is lower than determined cluster version: server {own}, \
     cluster {cluster}"
)]
pub struct ClusterIsNewer {
    /// This server's version.
    pub own: String,
    /// The cluster's version.
    pub cluster: String,
}

/// Why this server cannot accept a cluster version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterVersionError {
    /// The text is not a version.
    #[error("cluster version {0:?} is none")]
    Malformed(String),
    /// The version is above this server's.
    #[error(transparent)]
    Newer(#[from] ClusterIsNewer),
}

/// Parses the version in a `ClusterVersionSetRequest`.
///
/// # Errors
/// Fails if the text is not a version, or if this server cannot be a member of a cluster with that version. etcd panics
/// in these cases.
pub fn parse_compatible(text: &str) -> Result<Version, ClusterVersionError> {
    let version =
        Version::parse(text).ok_or_else(|| ClusterVersionError::Malformed(text.to_owned()))?;
    check_compatible(version)?;
    Ok(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Version {
        Version::parse(text).expect(text)
    }

    #[test]
    fn own_version_is_the_etcd_version_without_the_patch() {
        assert_eq!(version(ETCD_VERSION).without_patch(), OWN);
        assert_eq!(OWN.short(), API_VERSION);
    }

    #[test]
    fn cluster_version_can_be_held_only_at_an_older_etcd_version() {
        let found = [0, 4, 5, 6, 7]
            .map(|minor| held_version(Version::from_minor(minor)).map(|held| held.minor));
        assert_eq!(found, [None, Some(5), Some(5), Some(6), None]);
    }

    #[test]
    fn newer_cluster_version_is_incompatible() {
        for older in ["3.7.0", "3.7.0-rc.1", "3.6.9", "2.3.0"] {
            assert!(check_compatible(version(older)).is_ok(), "{older}");
        }
        for newer in ["3.7.2", "3.8.0", "4.0.0"] {
            assert!(check_compatible(version(newer)).is_err(), "{newer}");
        }
    }

    #[test]
    fn downgrade_target_needs_major_and_minor_and_ignores_the_patch() {
        for good in ["3.6.0", "3.6", "3.6.9", "3.6.0-rc.1", "3.6.0+build-5", "03.06.00"] {
            assert_eq!(Version::parse_target(good), Some(version("3.6.0")), "{good}");
        }
        for bad in
            ["", "3", "v3.6.0", "3.6.x", "3.6.0.1", "3.6-rc", "3.6.0-rc_1", " 3.6.0", "3..0", "."]
        {
            assert_eq!(Version::parse_target(bad), None, "{bad}");
        }
    }

    #[test]
    fn cluster_version_follows_the_oldest_member_and_never_decreases() {
        let decide = |cluster: Option<&str>, oldest: &str| {
            decide(cluster.map(version), Some(version(oldest)), None)
        };
        assert_eq!(decide(None, "3.7.1"), Decision::Set(OWN));
        assert_eq!(decide(Some("3.0.0"), "3.7.1"), Decision::Set(OWN));
        assert_eq!(decide(Some("3.7.0"), "3.7.1"), Decision::Keep);
        assert_eq!(decide(Some("3.7.0"), "3.6.9"), Decision::Keep);
        assert_eq!(decide(Some("2.3.0"), "3.7.1"), Decision::Keep);
    }

    #[test]
    fn existing_cluster_version_is_kept_while_a_member_is_unreachable() {
        assert_eq!(decide(None, None, None), Decision::Set(MIN_CLUSTER));
        assert_eq!(decide(Some(version("3.0.0")), None, None), Decision::Keep);
        let target = Some(version("3.6.0"));
        assert_eq!(decide(Some(version("3.7.0")), None, target), Decision::Keep);
    }

    #[test]
    fn downgrade_lowers_the_cluster_version_by_one_minor_only() {
        let decide = |cluster: &str, target: &str| {
            decide(Some(version(cluster)), Some(version("3.7.1")), Some(version(target)))
        };
        assert_eq!(decide("3.7.0", "3.6.0"), Decision::Set(version("3.6.0")));
        assert_eq!(decide("3.6.0", "3.6.0"), Decision::Keep);
        assert_eq!(decide("3.6.0", "3.5.0"), Decision::Impossible, "no member has 3.6");
        assert_eq!(decide("3.7.0", "3.5.0"), Decision::Impossible);
    }
}
