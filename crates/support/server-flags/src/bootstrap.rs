//! The initial members of a new cluster.
//!
//! These settings apply only to an empty data directory. A member that has data loads the membership from its data
//! directory, and etcd then ignores these settings. They are therefore evaluated only when the data directory is empty.

use etched_client::srv::dns::find_members;
use etched_cluster::initial::ClusterState;

use crate::initial_cluster::{BootstrapError, InitialCluster};
use crate::settings::Settings;

/// Looks up the SRV records of `--discovery-srv`, if it is set, and stores the members found as `--initial-cluster`.
///
/// # Errors
/// [`BootstrapError`] if the records do not list the local member.
pub fn find_by_dns(settings: &mut Settings) -> Result<(), BootstrapError> {
    let Some(dns) = &settings.dns else { return Ok(()) };
    let name = &dns.name;
    let found = find_members(dns).map_err(BootstrapError::Dns)?;
    if !found.iter().any(|member| member.split('=').next() == Some(name)) {
        return Err(BootstrapError::NotInRecords(name.clone()));
    }
    settings.set_initial_cluster(found.join(","));
    Ok(())
}

/// Returns the initial cluster from the settings, validated as in etcd.
///
/// # Errors
/// [`BootstrapError`].
pub fn initial_cluster(settings: &Settings) -> Result<InitialCluster, BootstrapError> {
    let discovers = settings.config.discovery.is_some();
    let cluster = if discovers {
        let urls = settings.urls.advertise_peer.clone();
        InitialCluster { members: [(settings.config.name.clone(), urls)].into() }
    } else {
        InitialCluster::parse(&settings.initial_cluster).map_err(BootstrapError::PeerUrl)?
    };
    if discovers && settings.config.initial_cluster_state == ClusterState::Existing {
        return Err(BootstrapError::JoinsAndDiscovers);
    }
    let advertised = match settings.config.initial_cluster_state {
        ClusterState::New => Some(&settings.urls.advertise_peer[..]),
        // The existing cluster already knows the local member's URLs.
        ClusterState::Existing => None,
    };
    cluster.checked(&settings.config.name, advertised)
}
