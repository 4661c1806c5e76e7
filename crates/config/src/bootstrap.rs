//! The members that a new cluster starts with.
//!
//! These settings count only for an empty data directory. A member with data finds its cluster there, and etcd then
//! does not read them. So the code that opens the data directory asks for them only when it is empty.

use etched_cli::initial_cluster::{BootstrapError, InitialCluster};
use etched_server::{ClusterState, find_members};

use crate::settings::Settings;

/// Asks the domain of `--discovery-srv`, if there is one, and stores the members that it lists as `--initial-cluster`.
///
/// # Errors
/// [`BootstrapError`]: the domain does not list this member.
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

/// The cluster that the settings describe, checked as etcd checks it.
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
        // Its URLs are known to the cluster already.
        ClusterState::Existing => None,
    };
    cluster.checked(&settings.config.name, advertised)
}
