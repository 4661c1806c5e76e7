//! A new cluster whose members all run in this process.

use std::collections::BTreeSet;

use etched_cluster::initial::InitialMember;
use etched_datadir::error::StartError;
use etched_member::state::config::{Config, Listen, ListenAddress};
use etched_wal::disk::RealDisk;
use tokio::net::TcpSocket;

use crate::run::{Handle, start};
use crate::{chosen_ports, system};
use etched_net::tcp;

/// Starts the members of a new cluster in this process. Each one needs a name and a directory of its own.
///
/// This function fills in [`Config::initial_cluster`], so peer URLs may have port 0. To start a member again later, give
/// [`start`] the settings that [`Handle::config`] returned. A cluster that is started again by another process needs peer
/// URLs with fixed ports, because its members find each other by them.
///
/// # Errors
/// [`StartError`] of the first member that cannot start. The others are stopped.
pub fn start_cluster(configs: impl IntoIterator<Item = Config>) -> Result<Vec<Handle>, StartError> {
    let mut configs: Vec<Config> = configs.into_iter().collect();
    let mut names = BTreeSet::new();
    if let Some(config) = configs.iter().find(|config| !names.insert(&config.name)) {
        let text = format!("several members have the name {:?}", config.name);
        return Err(StartError::Bootstrap(text));
    }
    // The second member would wait for the first one without end.
    let mut dirs = BTreeSet::new();
    if let Some(config) = configs.iter().find(|config| !dirs.insert(&config.data_dir)) {
        let text = format!("several members have the directory {}", config.data_dir.display());
        return Err(StartError::Bootstrap(text));
    }
    for config in &configs {
        refuse_new_ports(config)?;
    }
    let held: Vec<_> = configs.iter_mut().map(hold_peer_ports).collect();
    let member = |config: &Config| InitialMember {
        name: config.name.clone(),
        peer_urls: config.advertise_peer_urls.clone(),
    };
    let initial_cluster: Vec<_> = configs.iter().map(member).collect();
    let with_others = |config| Config { initial_cluster: initial_cluster.clone(), ..config };
    let start_one = |(config, held)| {
        let _held = system::CAN_BIND_TWICE.then_some(held);
        start(with_others(config))
    };
    configs.into_iter().zip(held).map(start_one).collect()
}

/// Refuses port 0 for a member that has data: the others know it by the port of its first start.
fn refuse_new_ports(config: &Config) -> Result<(), StartError> {
    let has_port_0 = |listen: &Listen| match &listen.place {
        ListenAddress::Tcp(address) => address.ends_with(":0"),
        ListenAddress::Unix(_) => false,
    };
    if config.peer.iter().any(has_port_0) && etched_wal::exists(&RealDisk, &config.paths().wal)? {
        let dir = config.data_dir.display();
        let text =
            format!("{dir} has a member already: start it with the peer URLs of its first start");
        return Err(StartError::Bootstrap(text));
    }
    Ok(())
}

/// Replaces port 0 in the peer URLs. As long as the sockets exist, the system gives their ports to nobody who asks for
/// any port. The sockets do not listen, so on Linux the member can.
fn hold_peer_ports(config: &mut Config) -> Vec<TcpSocket> {
    let mut held = Vec::new();
    let chosen = chosen_ports::assign_listen_ports(&mut config.peer, |host| {
        // If this fails, the start of the member fails too, and says why.
        let (socket, port) = tcp::reserve_port(host).ok()?;
        held.push(socket);
        Some(port)
    });
    chosen_ports::fill_in_peer_urls(config, &chosen);
    held
}
