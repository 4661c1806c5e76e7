//! A new cluster whose members all run in this process.

use std::collections::BTreeSet;

use etched_cluster::initial::InitialMember;
use etched_datadir::error::StartError;
use etched_net::tcp;
use etched_settings::{Config, Listen, ListenAddress};
use etched_wal::disk::RealDisk;
use tokio::net::TcpSocket;

use crate::chosen_ports;
use crate::error::{Error, ErrorKind};
use crate::run::{Handle, start};

/// Whether a socket can listen on an address that a non-listening socket is already bound to. macOS does not allow
/// that.
const CAN_BIND_TWICE: bool = cfg!(target_os = "linux");

/// Starts the members of a new cluster in this process. Each member needs a unique name and data directory.
///
/// This function fills in [`Config::initial_cluster`], so peer URLs may use port 0. To restart a member later, pass the
/// settings from [`Handle::config`] to [`start`]. To restart the cluster from another process, use fixed ports in the
/// peer URLs, because members find each other through those URLs.
///
/// # Errors
/// Returns the error of the first member that fails to start. The other members are stopped.
pub fn start_cluster(configs: impl IntoIterator<Item = Config>) -> Result<Vec<Handle>, Error> {
    let mut configs: Vec<Config> = configs.into_iter().collect();
    let mut names = BTreeSet::new();
    if let Some(config) = configs.iter().find(|config| !names.insert(&config.name)) {
        let text = format!("several members have the name {:?}", config.name);
        return Err(Error::new(ErrorKind::Settings, text));
    }
    // With a shared directory, the second member would wait forever for the first one's lock.
    let mut dirs = BTreeSet::new();
    if let Some(config) = configs.iter().find(|config| !dirs.insert(&config.data_dir)) {
        let text = format!("several members have the directory {}", config.data_dir.display());
        return Err(Error::new(ErrorKind::Settings, text));
    }
    for config in &configs {
        refuse_new_ports(config)?;
    }
    let reserved: Vec<_> = configs.iter_mut().map(hold_peer_ports).collect();
    let member = |config: &Config| InitialMember {
        name: config.name.clone(),
        peer_urls: config.advertise_peer_urls.clone(),
    };
    let initial_cluster: Vec<_> = configs.iter().map(member).collect();
    let with_cluster = |config| Config { initial_cluster: initial_cluster.clone(), ..config };
    let start_one = |(config, reserved)| {
        let _reserved = CAN_BIND_TWICE.then_some(reserved);
        start(with_cluster(config))
    };
    configs.into_iter().zip(reserved).map(start_one).collect()
}

/// Rejects port 0 for a member that already has data, because its peers connect to the port that was chosen at the
/// member's first start.
fn refuse_new_ports(config: &Config) -> Result<(), Error> {
    let has_port_0 = |listen: &Listen| match &listen.place {
        ListenAddress::Tcp(address) => address.ends_with(":0"),
        ListenAddress::Unix(_) => false,
    };
    if config.peer.iter().any(has_port_0)
        && etched_wal::exists(&RealDisk, &config.paths().wal).map_err(StartError::from)?
    {
        let dir = config.data_dir.display();
        let text = format!(
            "{dir} already contains a member: start it with the peer URLs that it was first started with"
        );
        return Err(Error::new(ErrorKind::Settings, text));
    }
    Ok(())
}

/// Replaces port 0 in the peer URLs, and returns sockets that reserve the chosen ports. While the sockets exist, the
/// operating system does not assign these ports as ephemeral ports. The sockets do not listen, so on Linux the member
/// can still bind the same ports.
fn hold_peer_ports(config: &mut Config) -> Vec<TcpSocket> {
    let mut reserved = Vec::new();
    let chosen = chosen_ports::assign_listen_ports(&mut config.peer, |host| {
        // If this fails, starting the member fails too, and reports the reason.
        let (socket, port) = tcp::reserve_port(host).ok()?;
        reserved.push(socket);
        Some(port)
    });
    chosen_ports::fill_in_peer_urls(config, &chosen);
    reserved
}
