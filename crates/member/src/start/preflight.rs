//! Read-only checks before a migration from etcd: certificates, and the releases that the peers run.
//!
//! A rehearsal, `migrate --check` and server startup all call [`check_move`]. They differ only in whether they query
//! peers.

use std::io::ErrorKind;
use std::time::Duration;

use etched_authentication::TokenProvider;
use etched_cluster::member::Member;
use etched_datadir::error::StartError;
use etched_datadir::exchange::Exchange;
use etched_datadir::takeover::{self, MoveStep, MoveVerdict};
use etched_settings::Config;
use tokio::task::JoinSet;

use crate::cluster::older_etcd_releases::{self, ClusterConditions};
use crate::cluster::peer_versions::Versions;
use crate::peers::dialer::read_only_dialer;
use crate::peers::links::client::{PeerClient, PeerRequest};

/// Timeout for querying a peer's etcd release, when the answer can prevent startup.
const PEER_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Returns the timeout for querying a peer's etcd release, when the answer can only cause a warning.
fn peer_timeout(config: &Config) -> Duration {
    config.election_timeout.saturating_mul(2).clamp(Duration::from_secs(2), PEER_TIMEOUT_MAX)
}

/// Returns the reasons why startup would reject the certificates or the token keys. Generates no certificates.
fn refused_certificates(config: &Config) -> Vec<String> {
    let sides = [("clients", &config.client_tls.info), ("members", &config.peer_tls.info)];
    let refused =
        sides.into_iter().filter(|(_, info)| !info.is_empty()).filter_map(|(side, info)| {
            let checked = etched_tls::check_cipher_suites(&info.cipher_suites)
                .and_then(|_| etched_tls::Server::new(info.clone()));
            Some(format!("TLS for {side}: {}", checked.err()?))
        });
    let tokens =
        TokenProvider::new(&config.auth).err().map(|reason| format!("--auth-token: {reason}"));
    let mut refused: Vec<String> =
        refused.chain(tokens).chain(missing_certificate(config)).collect();
    if refused.is_empty() {
        refused.extend(
            read_only_dialer(config).err().map(|error| format!("TLS for members: {error}")),
        );
    }
    refused
}

/// Returns a reason if etched would reject every client's certificate although etcd accepts them.
fn client_lockout(config: &Config) -> Option<String> {
    let addresses = [&config.client, &config.client_http];
    let info = &config.client_tls.info;
    if info.is_empty() || !addresses.into_iter().flatten().any(|address| address.secure) {
        return None;
    }
    Some(format!("TLS for clients: {}", etched_tls::unsupported_authorities(info)?))
}

/// Returns the reasons why etched members could not connect to each other over TLS although etcd members can.
fn member_lockouts<'a>(config: &Config, members: impl Iterator<Item = &'a Member>) -> Vec<String> {
    let is_unreachable = |url: &String| {
        let host = url.strip_prefix("https://").and_then(|address| address.rsplit_once(':'));
        host.is_some_and(|(host, _)| {
            !host.starts_with('[') && !etched_tls::is_valid_server_name(host)
        })
    };
    let mut reasons: Vec<String> = members
        .filter(|member| member.peer_urls.iter().all(is_unreachable))
        .filter_map(|member| member.peer_urls.first())
        .map(|url| {
            format!(
                "TLS for members: the host of {url:?} is not a valid DNS name. etcd accepts that; change the URL with \
                 ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member update ID --peer-urls PEER_URL before the move"
            )
        })
        .collect();
    let info = &config.peer_tls.info;
    if !info.is_empty() && config.peer.iter().any(|address| address.secure) {
        let lockout = etched_tls::unsupported_member_chain(info);
        reasons.extend(lockout.map(|lockout| format!("TLS for members: {lockout}")));
    }
    reasons
}

fn missing_certificate(config: &Config) -> Option<String> {
    let for_clients = [&config.client, &config.client_http, &config.metrics];
    let sides = for_clients.into_iter().map(|addresses| (addresses, &config.client_tls));
    let address = sides
        .chain([(&config.peer, &config.peer_tls)])
        .filter(|(_, tls)| tls.info.is_empty() && tls.auto_years.is_none())
        .find_map(|(addresses, _)| addresses.iter().find(|address| address.secure))?;
    Some(StartError::NoCertificate { address: address.place.to_string() }.to_string())
}

/// Decides whether a server with these settings may convert its etcd data directory. The files are validated later, by
/// the conversion itself.
pub fn check_move(config: &Config, step: MoveStep) -> MoveVerdict {
    let mut verdict = MoveVerdict::default();
    if Exchange::new(&config.data_dir).is_unfinished() {
        verdict
            .refused
            .push("etchedutl migrate --in-place was interrupted: run it again".to_owned());
        return verdict;
    }
    let Some((cluster, has_users)) = takeover::read_etcd_cluster(&config.paths()) else {
        return verdict;
    };
    verdict.refused = refused_certificates(config);
    verdict.refused.extend(client_lockout(config));
    for (side, tls) in [("clients", &config.client_tls), ("members", &config.peer_tls)] {
        let unusable = etched_tls::unusable_crl(&tls.info);
        verdict.refused.extend(unusable.map(|error| format!("TLS for {side}: {error}")));
    }
    if cluster.members.len() > 1 && !config.force_new_cluster {
        verdict.refused.extend(member_lockouts(config, cluster.members.values()));
    }
    if cluster.members.len() < 2 || cluster.version_at_least(3, 7) || config.force_new_cluster {
        return verdict;
    }
    let has_alarm = !cluster.alarms.is_empty();
    let conditions = ClusterConditions { has_users, has_alarm, max_learners: config.max_learners };
    let condition = older_etcd_releases::possible_refusal(&cluster.version, conditions);
    if step == MoveStep::Rehearsal || (step == MoveStep::Check && condition.is_none()) {
        return MoveVerdict { condition, ..verdict };
    }
    let mut urls = cluster.members.values().flat_map(|member| &member.peer_urls);
    let lacks_tls = config.peer_tls.info.is_empty()
        && config.peer_tls.auto_years.is_none()
        && urls.any(|url| url.starts_with("https://"));
    let timeout = if condition.is_some() { PEER_TIMEOUT_MAX } else { peer_timeout(config) };
    let peers = query_peers(config, cluster.members.into_values(), timeout).unwrap_or_default();
    let refusal = peers.iter().find_map(|peer| match peer {
        Peer::Running { name, release } => {
            older_etcd_releases::check(name, release, conditions).err()
        }
        Peer::Stopped | Peer::Unknown => None,
    });
    verdict.refused.extend(refusal.map(|reason| reason.to_string()));
    let is_undecided = lacks_tls || peers.contains(&Peer::Unknown);
    MoveVerdict { condition: condition.filter(|_| is_undecided), ..verdict }
}

/// Runs [`check_move`] for a real start.
///
/// # Errors
/// Returns the first reason why the member must not start.
pub fn check_older_members(config: &Config) -> Result<(), String> {
    let MoveVerdict { refused, condition } = check_move(config, MoveStep::Start);
    if let Some(reason) = refused.first() {
        return Err(format!("{reason}. The data directory has not changed"));
    }
    if let Some(condition) = condition {
        tracing::warn!(
            condition,
            "converting although another member has not reported its release"
        );
    }
    Ok(())
}

/// The result of querying a peer.
#[derive(PartialEq, Eq)]
enum Peer {
    Running {
        name: String,
        release: String,
    },
    /// Nothing is listening at the peer's URLs.
    Stopped,
    /// The peer's release could not be determined. This does not prevent startup, because the peer's machine may be
    /// off, or etched may be converting the peer's data directory.
    Unknown,
}

async fn query_peer(client: PeerClient, member: Member, timeout: Duration) -> Peer {
    let mut peer = Peer::Stopped;
    for url in &member.peer_urls {
        let response = client.request(url, PeerRequest::get("/version"), timeout).await;
        match response.map(|response| serde_json::from_slice::<Versions>(&response.body)) {
            Ok(Ok(versions)) => {
                return Peer::Running { name: member.name, release: versions.server };
            }
            Ok(Err(_)) => {}
            Err(etched_transport::Error::Io(error))
                if error.kind() == ErrorKind::ConnectionRefused =>
            {
                continue;
            }
            Err(error) => tracing::warn!(
                address = url,
                "remote-member-id" = format!("{:x}", member.id),
                %error,
                "failed to reach the peer URL"
            ),
        }
        peer = Peer::Unknown;
    }
    peer
}

fn query_peers(
    config: &Config,
    members: impl Iterator<Item = Member>,
    timeout: Duration,
) -> Option<Vec<Peer>> {
    // The TLS handshake timeout is derived from the election timeout.
    let config = &Config { election_timeout: timeout, ..config.clone() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let peers = runtime.block_on(async {
        let client = PeerClient::new(read_only_dialer(config).ok()?);
        let mut requests = JoinSet::new();
        for member in members.filter(|member| member.peer_urls != config.advertise_peer_urls) {
            requests.spawn(query_peer(client.clone(), member, timeout));
        }
        Some(requests.join_all().await)
    });
    // A name server that does not answer must not delay the start.
    runtime.shutdown_background();
    peers
}
