//! Checks of a move from etcd that change no data: the certificates, locked memory, and the releases that the other members run.

use std::time::Duration;

use etched_authentication::TokenProvider;
use etched_cluster::member::Member;
use etched_datadir::takeover;
use etched_member::jobs::peer_versions::versions_of;
use etched_member::state::config::Config;
use etched_member::state::older_releases::{self, Situation};
use etched_member::state::peers::ask::PeerClient;
use tokio::task::JoinSet;

use crate::tls_settings::TlsSettings;

/// The time for the answer of another member. One that does not answer does not prevent the start.
fn wait(config: &Config) -> Duration {
    config.election_timeout.saturating_mul(2).clamp(Duration::from_secs(2), Duration::from_secs(10))
}

/// Why a start would refuse the certificates, or the keys for tokens. Generates none.
pub fn refused_certificates(config: &Config) -> Vec<String> {
    let sides = [("clients", &config.client_tls.info), ("members", &config.peer_tls.info)];
    let refused =
        sides.into_iter().filter(|(_, info)| !info.is_empty()).filter_map(|(side, info)| {
            let checked = etched_tls::check_cipher_suites(&info.cipher_suites)
                .and_then(|_| etched_tls::Server::new(info.clone()));
            Some(format!("TLS for {side}: {}", checked.err()?))
        });
    let tokens =
        TokenProvider::new(&config.auth).err().map(|reason| format!("--auth-token: {reason}"));
    refused.chain(tokens).collect()
}

/// Locks the memory now, as `--memory-mlock` does later in the start.
///
/// # Errors
/// Why the system refuses that.
pub fn try_memory_lock() -> Result<(), String> {
    let config = Config { memory_lock: true, ..Config::default() };
    crate::system::lock_memory(&config).map_err(|error| error.to_string())
}

/// Asks the other members for their releases, if the data directory is still that of etcd 3.4 to 3.6.
///
/// # Errors
/// The release of another member is not safe in one cluster with this server.
pub fn check_older_members(config: &Config) -> Result<(), String> {
    let Some((cluster, has_users)) = takeover::cluster_of(&config.paths()) else { return Ok(()) };
    if cluster.members.len() < 2 || cluster.version_at_least(3, 7) || config.force_new_cluster {
        return Ok(());
    }
    let has_alarm = !cluster.alarms.is_empty();
    let own = Situation { has_users, has_alarm, max_learners: config.max_learners };
    // The start itself reports why there can be no connections.
    for (name, release) in releases(config, cluster.members.into_values()).unwrap_or_default() {
        older_releases::check(&name, &release, own)
            .map_err(|reason| format!("{reason}. The data directory has not changed"))?;
    }
    Ok(())
}

/// The names and releases of the members that answer.
fn releases(
    config: &Config,
    members: impl Iterator<Item = Member>,
) -> Option<Vec<(String, String)>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let found = runtime.block_on(async {
        let client = TlsSettings::new(config)
            .and_then(|tls| tls.dialing(config))
            .map(PeerClient::new)
            .ok()?;
        let mut asked = JoinSet::new();
        for member in members.filter(|member| member.peer_urls != config.advertise_peer_urls) {
            let (client, wait) = (client.clone(), wait(config));
            asked.spawn(async move {
                let versions = versions_of(&client, &member, wait).await?;
                Some((member.name, versions.server))
            });
        }
        Some(asked.join_all().await.into_iter().flatten().collect())
    });
    // A name server that does not answer must not delay the start.
    runtime.shutdown_background();
    found
}
