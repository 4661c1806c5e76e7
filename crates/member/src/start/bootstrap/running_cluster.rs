//! Before the first start, queries the other members to find out whether this member may join, and whether it has lost
//! its data.
//!
//! ```text
//! new:      GET /members ──> this member is listed with client URLs ──> its data is lost: refuse
//!                        └─> the peers serve another cluster ──> this would form a second cluster: refuse
//! existing: GET /members ──> ids; GET /version, /downgrade/enabled ──> check the version, and for lost data
//! ```

use std::time::Duration;

use etched_cluster::member::Member;
use etched_cluster::version::{self, Version};
use etched_datadir::error::StartError;
use etched_settings::Config;
use tokio::task::JoinSet;

use crate::cluster::older_etcd_releases::{self, ClusterConditions, UnsafeRelease};
use crate::cluster::peer_versions::{downgrade_enabled, fetch_versions};
use crate::peers::links::client::{PeerClient, PeerRequest, PeerResponse};
use crate::start::bootstrap::initial_cluster::{ExistingCluster, InitialCluster, remote_peer_urls};

/// Timeout for fetching the member list from a peer, as in etcd.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);

/// Refuses to bootstrap a new cluster if peers show that this member has lost its data, or that they already form a
/// cluster. All peers are asked, because one of them may have been started with the same mistake. Usually none is
/// running yet.
///
/// # Errors
/// [`StartError::Bootstrap`].
pub async fn refuse_running_cluster(
    config: &Config,
    peer_client: &PeerClient,
) -> Result<(), StartError> {
    let initial = InitialCluster::for_new_cluster(config)?;
    // Connecting, TLS and the request take up to four round trips.
    let timeout = Duration::from_secs(1) + 2 * config.election_timeout;
    let mut responses = JoinSet::new();
    for url in remote_peer_urls(config) {
        let peer_client = peer_client.clone();
        responses.spawn(async move { fetch_cluster(&peer_client, &[url], timeout, false).await });
    }
    while let Some(response) = responses.join_next().await {
        if let Ok(Ok(existing)) = response {
            refuse_bootstrapped(config, initial.member_id, &existing.members)?;
            refuse_second_cluster(config, &initial, &existing)?;
        }
    }
    Ok(())
}

/// Refuses to start a member that has no data although its peers know that it has served clients. Such a member has
/// forgotten its votes.
fn refuse_bootstrapped(
    config: &Config,
    member_id: u64,
    existing: &[Member],
) -> Result<(), StartError> {
    let listed = existing.iter().find(|member| member.id == member_id);
    if listed.is_some_and(|member| !member.client_urls.is_empty()) {
        let hint = if config.discovery.is_some() {
            "When you do, use --initial-cluster instead of the discovery flags"
        } else {
            "With --feature-gates=AutoJoin=true on all members, the replacement is automatic"
        };
        let text = format!(
            "member {member_id:x} has already been bootstrapped: the cluster knows this member, but its data is \
             missing. Either restore the data (check --data-dir, --wal-dir and the mounts), or replace the member: \
             remove it (ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member remove {member_id:x}), add it again \
             (ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member add NAME --peer-urls PEER_URL), move its data directory \
             away, and start it with --initial-cluster-state=existing. {hint}"
        );
        return Err(StartError::Bootstrap(text));
    }
    Ok(())
}

/// Refuses to bootstrap a cluster whose members already belong to another one. Several new members could elect a leader
/// without the old ones, and clients would then write to two stores.
///
/// The start is allowed if the other cluster is being replaced member by member. That is the case if the other cluster
/// contains all of the new cluster's members, the local member has served clients in it, and a different token makes
/// all ids differ.
fn refuse_second_cluster(
    config: &Config,
    initial: &InitialCluster,
    existing: &ExistingCluster,
) -> Result<(), StartError> {
    let has_served = |member: &Member| !member.client_urls.is_empty();
    let is_replaced = |new: &Member| {
        let old = |url| existing.members.iter().find(|old| old.peer_urls.contains(url));
        let is_predecessor =
            |old: &Member| old.id != new.id && (new.name != config.name || has_served(old));
        new.peer_urls.iter().all(|url| old(url).is_some_and(is_predecessor))
    };
    let serves = existing.members.iter().any(has_served);
    if existing.cluster_id == initial.cluster_id
        || !serves
        || initial.initial_members.iter().all(is_replaced)
    {
        return Ok(());
    }
    let text = "another cluster already runs at the URLs in --initial-cluster. To join it, add this member \
                (ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member add NAME --peer-urls PEER_URL) and start it with \
                --initial-cluster-state=existing";
    Err(StartError::Bootstrap(text.to_owned()))
}

/// Finds the id of this member in the existing cluster.
///
/// # Errors
/// [`StartError::Bootstrap`] with etcd's text.
pub async fn join(config: &Config, peer_client: &PeerClient) -> Result<InitialCluster, StartError> {
    let bootstrap_error = |text: String| StartError::Bootstrap(text);
    let existing = fetch_cluster(peer_client, &remote_peer_urls(config), MEMBERS_TIMEOUT, true)
        .await
        .map_err(|reason| {
            bootstrap_error(format!("cannot fetch cluster info from peer urls: {reason}"))
        })?;
    let initial = InitialCluster::for_existing_cluster(config, existing)?;
    if !is_compatible(config, peer_client, &initial)
        .await
        .map_err(|error| bootstrap_error(error.to_string()))?
    {
        return Err(bootstrap_error("incompatible with current running cluster".to_owned()));
    }
    refuse_bootstrapped(config, initial.member_id, &initial.remotes)?;
    Ok(initial)
}

/// Asks `urls` in turn for the members of the cluster, until one lists them.
async fn fetch_cluster(
    peer_client: &PeerClient,
    urls: &[String],
    timeout: Duration,
    log_errors: bool,
) -> Result<ExistingCluster, &'static str> {
    let mut failure = "could not retrieve cluster information from the given URLs";
    for url in urls {
        let response = peer_client.request(url, PeerRequest::get("/members"), timeout).await;
        let cluster = response
            .map_err(FetchMembersError::Request)
            .and_then(|peer_response| read_members(&peer_response));
        match cluster {
            // This peer runs etcd or an older etched, and has joined but has not received the log yet. The cluster may
            // need the local member's vote to elect a leader that can send it.
            Ok(cluster) if cluster.members.is_empty() => {
                failure = "failed to get raft cluster member(s) from the given URLs";
            }
            Ok(cluster) => return Ok(cluster),
            Err(error) if log_errors => {
                let address = format!("{url}/members");
                tracing::warn!(address, %error, "failed to get cluster response");
            }
            Err(_) => {}
        }
    }
    Err(failure)
}

/// The reason why a peer's member list could not be fetched.
#[derive(Debug, thiserror::Error)]
enum FetchMembersError {
    #[error(transparent)]
    Request(etched_transport::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error("failed to parse cluster ID: {0}")]
    ClusterId(#[from] std::num::ParseIntError),
}

fn read_members(peer_response: &PeerResponse) -> Result<ExistingCluster, FetchMembersError> {
    let members: Vec<Member> = serde_json::from_slice(&peer_response.body)?;
    let id = peer_response.headers.get("x-etcd-cluster-id").and_then(|value| value.to_str().ok());
    let cluster_id = u64::from_str_radix(id.unwrap_or_default(), 16)?;
    Ok(ExistingCluster { cluster_id, members })
}

/// Returns whether this server supports the cluster version of its peers. At least one peer must respond.
///
/// # Errors
/// A peer runs a release that is unsafe in the same cluster as this server.
async fn is_compatible(
    config: &Config,
    peer_client: &PeerClient,
    initial: &InitialCluster,
) -> Result<bool, UnsafeRelease> {
    // The peer API exposes neither users nor alarms, so only the local settings are known.
    let has_users = config.root_password.is_some();
    let conditions =
        ClusterConditions { has_users, has_alarm: false, max_learners: config.max_learners };
    let timeout = config.request_timeout();
    let others = || initial.remotes.iter().filter(|member| member.id != initial.member_id);
    let client =
        |member: &Member| peer_client.for_unverified_recipient(initial.cluster_id, member.id, None);
    let mut peer_versions = Vec::new();
    for member in others() {
        if let Some(versions) = fetch_versions(&client(member), member, timeout).await {
            older_etcd_releases::check(&member.name, &versions.server, conditions)?;
            peer_versions.push(versions);
        }
    }
    let mut downgrade = false;
    for member in others() {
        if let Some(enabled) = downgrade_enabled(&client(member), member, timeout).await {
            downgrade = enabled;
            break;
        }
    }
    let allowed = version::joinable_versions(downgrade);
    let cluster_versions: Vec<Version> =
        peer_versions.iter().filter_map(|versions| Version::parse(&versions.cluster)).collect();
    if let Some(version) = cluster_versions.iter().find(|version| !allowed.contains(version)) {
        tracing::warn!(
            "remote-member-cluster-version" = %version,
            "minimum-cluster-version-supported" = %allowed.start(),
            "maximum-cluster-version-supported" = %allowed.end(),
            "cluster version of remote member is not compatible"
        );
        return Ok(false);
    }
    Ok(!cluster_versions.is_empty())
}
