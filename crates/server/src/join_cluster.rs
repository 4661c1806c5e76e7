//! Determines the initial cluster of a member without data: from its flags, by discovery, or by asking the running
//! members.

use etched_cluster::initial::{ClusterState, InitialMember};
use etched_datadir::error::StartError;
use etched_discovery as discovery;
use etched_member::cluster::setting_warnings;
use etched_member::peers::links::client::PeerClient;
use etched_member::start::bootstrap::initial_cluster::{InitialCluster, remote_peer_urls};
use etched_member::start::bootstrap::running_cluster::{join, refuse_running_cluster};
use etched_member::state::member::MemberState;
use etched_settings::Config;
use etched_storage::{Options, Storage};

/// Warns if the listen or advertise peer URLs in the flags differ from the peer URLs in the cluster's member list. A
/// member that already has data ignores `--initial-advertise-peer-urls`.
pub(crate) fn warn_if_peer_urls_differ(member: &MemberState) {
    if let Some(urls) = setting_warnings::unserved_peer_urls(member) {
        tracing::warn!(
            "stored-peer-urls" = urls.join(","),
            "what-to-do" = "unless a proxy forwards these URLs to loopback, add their address to --listen-peer-urls \
                (ETCD_LISTEN_PEER_URLS), and restart this member",
            "this member listens for peers only on loopback, but the other members connect to another address"
        );
    }
    let Some(stored) =
        setting_warnings::other_stored_peer_urls(&member.config, &member.cluster, member.member_id)
    else {
        return;
    };
    let id = member.member_id;
    let advertised = member.config.advertise_peer_urls.join(",");
    tracing::warn!(
        "initial-advertise-peer-urls" = advertised,
        "stored-peer-urls" = stored.join(","),
        "what-to-do" = format!(
            "while the cluster has a quorum, run ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member update {id:x} \
             --peer-urls {}. If the addresses of most members have changed, make a new cluster from \
             their data with etchedutl recover",
            etched_system::shell_quote(&advertised)
        ),
        "the peer URLs in the flags are ignored; other members use the stored ones"
    );
}

/// Warns if the flags list other members, but the data belong to a cluster that has only ever had this member.
pub(crate) fn warn_if_separate_cluster(member: &MemberState) {
    if setting_warnings::is_separate_cluster(member) {
        let listed = member.config.initial_cluster.len();
        tracing::warn!(
            "what-to-do" = "choose the machine whose data you want to keep. For each other machine in turn: stop its \
                server, run ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member add NAME --peer-urls PEER_URL against the \
                chosen machine, move the stopped server's data directory aside, and start that server with the \
                settings that the command prints",
            "--initial-cluster names {listed} members, but is ignored: this data directory is a cluster of its own"
        );
    }
}

/// Refuses to start a server without a WAL that must neither form a cluster nor has one to join. Call this before any
/// file is created, because a restore needs an empty directory.
pub(crate) fn refuse_without_peers(config: &Config) -> Result<(), StartError> {
    if config.initial_cluster_state == ClusterState::New || !remote_peer_urls(config).is_empty() {
        return Ok(());
    }
    let paths = config.paths();
    // A refused or interrupted first start may have left an empty database.
    let is_empty = || {
        Storage::open_read_only(&paths.store, Options::default())
            .is_ok_and(|(_, found)| found.applied.index == 0)
    };
    if paths.store.exists() && !is_empty() {
        return Err(StartError::LogMissing { dir: paths.wal });
    }
    Err(StartError::Bootstrap(format!(
        "the data of this server is missing: there is no data in {}, --initial-cluster-state is existing, and \
         --initial-cluster names no other member to join. Check --data-dir, and that its volume is mounted. If the \
         data is lost, run etchedutl snapshot restore FILE --data-dir {} --bump-revision 1000000000 --mark-compacted \
         as the server's user and with its --name, --initial-cluster, --initial-advertise-peer-urls and --wal-dir, or \
         start an empty server with --initial-cluster-state new",
        config.data_dir.display(),
        etched_system::shell_quote(&config.data_dir)
    )))
}

/// Determines whether a member without data forms a new cluster or joins an existing one.
///
/// # Errors
/// [`StartError::Bootstrap`] with etcd's error message.
pub(crate) async fn choose_cluster(
    config: &Config,
    peer_client: &PeerClient,
) -> Result<InitialCluster, StartError> {
    match config.initial_cluster_state {
        ClusterState::New => {
            let new_cluster = InitialCluster::for_new_cluster(config)?;
            match &config.discovery {
                Some(service) => {
                    let registry = discovery::Registry::new(service)?;
                    let urls =
                        new_cluster.initial_members.iter().flat_map(|member| &member.peer_urls);
                    let name = config.name.clone();
                    let peer_urls = urls.cloned().collect();
                    let local = InitialMember { name, peer_urls };
                    let token = &config.initial_cluster_token;
                    let id = new_cluster.member_id;
                    let found = discovery::join(token, id, &local, registry).await?;
                    let discovered = check_discovered(config, &new_cluster, &found.cluster)?;
                    // Skip this check if the member has just registered with the discovery service. Its peers have
                    // bound their ports but do not respond yet, so every member would wait for the timeout.
                    if found.was_registered {
                        refuse_running_cluster(&discovered, peer_client).await?;
                    }
                    InitialCluster::for_new_cluster(&discovered)
                }
                None => Ok(new_cluster),
            }
        }
        ClusterState::Existing => join(config, peer_client).await,
    }
}

/// Checks that this member has its own entry in the discovered cluster. Returns a copy of `config` that lists the
/// discovered members.
fn check_discovered(
    config: &Config,
    local: &InitialCluster,
    cluster: &str,
) -> Result<Config, StartError> {
    let members = discovery::read_members(cluster).unwrap_or_default();
    let mut urls: Vec<&String> = members.iter().flat_map(|member| &member.peer_urls).collect();
    urls.sort();
    if urls.windows(2).any(|pair| pair[0] == pair[1]) {
        let text = format!("discovery cluster {cluster} has duplicate url");
        return Err(StartError::Bootstrap(text));
    }
    let discovered = Config { initial_cluster: members, ..config.clone() };
    let new_cluster = InitialCluster::for_new_cluster(&discovered)?;
    // Discovery entries with the same name are merged into one member that has the URLs of all these entries. Each
    // server with that name would then elect itself and serve a separate cluster.
    if new_cluster.member_id != local.member_id {
        let name = &config.name;
        let text =
            format!("discovery cluster {cluster} has several members with the name {name:?}");
        return Err(StartError::Bootstrap(text));
    }
    Ok(discovered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_member_names_from_discovery_are_rejected() {
        let config = |name: &str| Config {
            name: name.to_owned(),
            advertise_peer_urls: vec!["http://127.0.0.1:1".to_owned()],
            ..Config::default()
        };
        let new_cluster = |name: &str, cluster: &str| {
            let local =
                InitialCluster::for_new_cluster(&config(name)).expect("the config is valid");
            check_discovered(&config(name), &local, cluster).map_err(|error| error.to_string())
        };
        let good = new_cluster("a", "a=http://127.0.0.1:1,b=http://127.0.0.1:2")
            .expect("a cluster of two members is valid");
        assert_eq!(good.initial_cluster.len(), 2);
        let cluster = "default=http://127.0.0.1:1,default=http://127.0.0.1:2";
        let error = new_cluster("default", cluster).expect_err("the member name is ambiguous");
        assert!(error.ends_with("has several members with the name \"default\""), "{error}");
    }
}
