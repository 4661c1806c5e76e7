//! Asks the other members for their versions.

use std::time::Duration;

use etched_cluster::member::Member;
use etched_transport::RESPONDER;
use futures_util::future::join_all;
use serde::Deserialize;

use crate::peers::links::client::{PeerClient, PeerRequest, PeerResponse};
use crate::state::member::MemberState;

/// The response of `/version`.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Versions {
    /// Version of the server.
    #[serde(rename = "etcdserver", default)]
    pub server: String,
    /// Version of the cluster, if the member knows it.
    #[serde(rename = "etcdcluster", default)]
    pub cluster: String,
}

/// Asks a member for its versions. None if it does not respond.
pub async fn fetch_versions(
    peer_client: &PeerClient,
    member: &Member,
    timeout: Duration,
) -> Option<Versions> {
    let response = get(peer_client, member, "/version", timeout).await?;
    serde_json::from_slice(&response.body).ok()
}

/// A summary of the releases that the peers run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerReleases {
    /// Every peer runs an etched release later than 0.1.1.
    AllRecent,
    /// Every peer that responded runs such a release, but some peers did not respond.
    SomeUnreachable,
    /// At least one peer runs etcd or an earlier etched release.
    SomeOlder,
}

/// Queries all peers concurrently. Only recent etched releases identify themselves in a response header.
pub async fn peer_releases(state: &MemberState, timeout: Duration) -> PeerReleases {
    let release = async |member: &Member| {
        // A client that requires proof of the recipient's identity would reject etcd's response until the raft streams
        // are open.
        let history = state.history_header();
        let client =
            state.peers.client.for_unverified_recipient(state.cluster_id, member.id, history);
        match get(&client, member, "/version", timeout).await {
            Some(response) if response.headers.contains_key(RESPONDER) => PeerReleases::AllRecent,
            Some(response) if response.status.is_success() => PeerReleases::SomeOlder,
            // An error status may come from a proxy in front of a dead member.
            _ => PeerReleases::SomeUnreachable,
        }
    };
    let members = state.members();
    let others = members.iter().filter(|member| member.id != state.member_id);
    join_all(others.map(release)).await.into_iter().max().unwrap_or(PeerReleases::AllRecent)
}

async fn get(
    peer_client: &PeerClient,
    member: &Member,
    path: &str,
    timeout: Duration,
) -> Option<PeerResponse> {
    let request = PeerRequest::get(path);
    peer_client.request_any(&member.peer_urls, &request, timeout).await
}

/// Asks a member whether a downgrade is in progress. None if it does not respond.
pub async fn downgrade_enabled(
    peer_client: &PeerClient,
    member: &Member,
    timeout: Duration,
) -> Option<bool> {
    let response = get(peer_client, member, "/downgrade/enabled", timeout).await?;
    match &response.body[..] {
        b"true" => Some(true),
        b"false" => Some(false),
        _ => None,
    }
}
