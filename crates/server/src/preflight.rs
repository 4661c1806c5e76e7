//! Checks of a move from etcd that change no data: the certificates, and the releases that the other members run.

use std::time::Duration;

use etched_cluster::member::Member;
use etched_cluster::version::{OLDEST_MEMBER, Version};
use etched_datadir::takeover;
use etched_member::jobs::peer_versions::versions_of;
use etched_member::state::config::Config;
use etched_member::state::peers::ask::PeerClient;
use tokio::task::JoinSet;

use crate::tls_settings::TlsSettings;

/// The time for the answer of another member. One that does not answer does not prevent the start.
const WAIT: Duration = Duration::from_secs(2);
/// The oldest release of etcd 3.5 that is known to check the permissions of a transaction as this server does.
const SAME_PERMISSIONS: &str = "3.5.30";

/// Why a start would refuse the certificates. Generates none.
pub fn refused_certificates(config: &Config) -> Vec<String> {
    let sides = [("clients", &config.client_tls.info), ("members", &config.peer_tls.info)];
    let refused =
        sides.into_iter().filter(|(_, info)| !info.is_empty()).filter_map(|(side, info)| {
            let checked = etched_tls::check_cipher_suites(&info.cipher_suites)
                .and_then(|_| etched_tls::Server::new(info.clone()));
            Some(format!("TLS for {side}: {}", checked.err()?))
        });
    refused.collect()
}

/// Asks the other members for their releases, if the data directory is still that of etcd 3.4 or 3.5.
///
/// The transport never talks to etcd 3.4. This check only keeps a member from being converted and then left alone.
///
/// # Errors
/// Another member runs etcd 3.4.
pub fn check_older_members(config: &Config) -> Result<(), String> {
    let cluster = takeover::cluster_of(&config.paths());
    let Some(cluster) =
        cluster.filter(|found| found.members.len() > 1 && !found.version_at_least(3, 6))
    else {
        return Ok(());
    };
    // The start itself reports why there can be no connections.
    for (name, release) in releases(config, cluster.members.into_values()).unwrap_or_default() {
        let Some(version) = Version::parse(&release) else { continue };
        if version < OLDEST_MEMBER && !config.force_new_cluster {
            return Err(format!(
                "member {name} runs etcd {release}, which would crash on the log entries of etched. Stop all members, and \
                 then start etched on each. The data directory has not changed"
            ));
        }
        // A member of etched that holds the cluster version adds a suffix.
        if Some(version) < Version::parse(SAME_PERMISSIONS) && !release.contains('+') {
            tracing::warn!(
                "member {name} runs etcd {release}. If authentication is enabled, upgrade it to {SAME_PERMISSIONS} or later: \
                 it may apply a transaction that etched refuses for a missing permission"
            );
        }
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
            let client = client.clone();
            asked.spawn(async move {
                let versions = versions_of(&client, &member, WAIT).await?;
                Some((member.name, versions.server))
            });
        }
        Some(asked.join_all().await.into_iter().flatten().collect())
    });
    // A name server that does not answer must not delay the start.
    runtime.shutdown_background();
    found
}
