//! The bootstrap configuration of a cluster: its initial members, or the discovery service that lists them.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::same_urls;

/// A member listed in the initial cluster configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialMember {
    /// The member's name.
    pub name: String,
    /// The member's peer URLs.
    pub peer_urls: Vec<String>,
}

impl InitialMember {
    /// Checks that `urls` resolve to the same addresses as the member's peer URLs. Retries names that do not resolve
    /// yet.
    ///
    /// # Errors
    /// The first difference, with etcd's message.
    pub fn check_peer_urls(&self, urls: &[String]) -> Result<(), String> {
        same_urls::compare(urls, &self.peer_urls)
    }
}

/// Whether a member without data forms a new cluster or joins one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClusterState {
    /// Forms a new cluster.
    #[default]
    New,
    /// Joins an existing cluster.
    Existing,
}

/// The settings for the discovery service, which is another etcd cluster through which the members of a new cluster
/// find each other.
#[derive(Clone, PartialEq, Eq)]
pub struct Discovery {
    /// The service's endpoints, with or without a scheme.
    pub endpoints: Vec<String>,
    /// Time limit for connecting.
    pub dial_timeout: Duration,
    /// Time limit for a response.
    pub request_timeout: Duration,
    /// Do not use TLS for endpoints without a scheme, unless there are certificates.
    pub insecure: bool,
    /// Skip verification of the service's certificate.
    pub skip_verify: bool,
    /// Client certificate.
    pub cert_file: Option<PathBuf>,
    /// Key of the client certificate.
    pub key_file: Option<PathBuf>,
    /// CA of the service's certificates; None uses the CAs of the system.
    pub ca_file: Option<PathBuf>,
    /// Name and password of a user.
    pub user: Option<(String, String)>,
}

impl fmt::Debug for Discovery {
    /// Leaves out the password.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Discovery").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}
