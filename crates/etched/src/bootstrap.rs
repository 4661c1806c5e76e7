//! The members that a new cluster starts with.
//!
//! These settings count only for an empty data directory. A member with data finds its cluster there, and etcd then
//! does not read them. So the code that opens the data directory asks for them only when it is empty.

use etched_cli::initial_cluster::{BootstrapError, InitialCluster};
use etched_server::{DnsDiscovery, find_members};

use crate::settings::{ClusterState, Settings};

/// Asks the domain of `--discovery-srv`, if there is one, and stores the members that it lists as `--initial-cluster`.
///
/// # Errors
/// [`BootstrapError`]: the domain does not list this member.
pub fn find_by_dns(settings: &mut Settings) -> Result<(), BootstrapError> {
    let (name, clustering) = (&settings.member.name, &mut settings.clustering);
    if clustering.discovery.srv.is_empty() {
        return Ok(());
    }
    let peer_urls = clustering.initial_advertise_peer_urls.iter();
    let found = find_members(&DnsDiscovery {
        domain: clustering.discovery.srv.clone(),
        service_suffix: clustering.discovery.srv_name.clone(),
        name: name.clone(),
        peer_urls: peer_urls.map(|url| url.as_str().to_owned()).collect(),
        joins: clustering.initial_cluster_state == ClusterState::Existing,
    })
    .map_err(BootstrapError::Dns)?;
    if !found.iter().any(|member| member.split('=').next() == Some(name)) {
        return Err(BootstrapError::NotInRecords(name.clone()));
    }
    clustering.initial_cluster = found.join(",");
    Ok(())
}

/// The cluster that the settings describe, checked as etcd checks it.
///
/// # Errors
/// [`BootstrapError`].
pub fn initial_cluster(settings: &Settings) -> Result<InitialCluster, BootstrapError> {
    let clustering = &settings.clustering;
    let discovers = !clustering.discovery.endpoints.is_empty();
    let cluster = if discovers {
        let urls = clustering.initial_advertise_peer_urls.clone();
        InitialCluster { members: [(settings.member.name.clone(), urls)].into() }
    } else {
        InitialCluster::parse(&clustering.initial_cluster).map_err(BootstrapError::PeerUrl)?
    };
    if discovers && clustering.initial_cluster_state == ClusterState::Existing {
        return Err(BootstrapError::JoinsAndDiscovers);
    }
    let advertised = match clustering.initial_cluster_state {
        ClusterState::New => Some(&clustering.initial_advertise_peer_urls[..]),
        // Its URLs are known to the cluster already.
        ClusterState::Existing => None,
    };
    cluster.checked(&settings.member.name, advertised)
}
