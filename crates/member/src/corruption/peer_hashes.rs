//! Exchanges hashes with other members at their peer URLs.
//!
//! ```text
//! GET /members/hashkv {"revision":5} ──> {"header":{"revision":9},"hash":1,"compact_revision":3,"hash_revision":5}
//! ```
//! Peers are queried one at a time, and each peer's URLs are tried in order. Each request uses the normal request
//! timeout. A response for a different revision counts as a failure.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use etched_cluster::member::Member;
use etched_mvcc::{Error, KvHash};
use etched_settings::Config;
use http::StatusCode;
use http::header::HeaderValue;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, oneshot};

use crate::lifecycle::Lifecycle;
use crate::peers::links::client::{CLUSTER_ID, PeerClient, PeerRequest, PeerResponse};
use crate::raft::interface::event::Event;
use crate::state::member::MemberState;

/// Path that returns a hash.
pub const HASH_KV: &str = "/members/hashkv";
/// Maximum number of hashes computed for peers concurrently. Further requests wait. A leader requests one hash at a
/// time, but a former leader's request may still be pending.
pub const PEER_HASHES_MAX: usize = 2;

/// etcd's error text for a compacted revision.
pub(super) const COMPACTED: &str = "mvcc: required revision has been compacted";
/// etcd's error text for a future revision.
pub(super) const FUTURE: &str = "mvcc: required revision is a future revision";
/// etcd's error text for a request from another cluster.
pub const OTHER_CLUSTER: &str = "cluster ID mismatch";

/// Why a peer's hash request failed. The message is sent as the response body.
#[derive(Debug, thiserror::Error)]
pub enum HashError {
    #[error("the member is stopping")]
    Stopping,
    #[error("{COMPACTED}")]
    Compacted,
    #[error("{FUTURE}")]
    Future,
    #[error(transparent)]
    Unreadable(Error),
}

/// The response with a hash. Fields that are 0 are left out.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HashResponse {
    header: HashHeader,
    #[serde(skip_serializing_if = "is_zero")]
    hash: i64,
    #[serde(skip_serializing_if = "is_zero")]
    compact_revision: i64,
    #[serde(skip_serializing_if = "is_zero")]
    hash_revision: i64,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct HashHeader {
    #[serde(skip_serializing_if = "is_zero")]
    revision: i64,
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

impl HashResponse {
    /// A response with this hash. `current` is the current revision of the store.
    pub fn new(hash: &KvHash, current: i64) -> Self {
        Self {
            header: HashHeader { revision: current },
            hash: i64::from(hash.hash),
            compact_revision: hash.compact_revision,
            hash_revision: hash.revision,
        }
    }
}

/// The hash of another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PeerHash {
    pub(super) hash: u32,
    pub(super) compact_revision: i64,
    /// The current revision of the peer's store.
    pub(super) current: i64,
}

/// The reason why a peer returned no hash.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum PeerHashError {
    #[error("etcdserver: {FUTURE}")]
    Future,
    #[error("etcdserver: {COMPACTED}")]
    Compacted,
    #[error("{OTHER_CLUSTER}")]
    OtherCluster,
    #[error("{0}")]
    Failed(String),
}

/// The result of asking one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PeerResult {
    pub(super) id: u64,
    pub(super) urls: Vec<String>,
    pub(super) response: Result<PeerHash, PeerHashError>,
}

/// Asks each other member for its hash at `revision`, in the order of their ids.
pub(super) async fn fetch_all(member: &MemberState, revision: i64) -> Vec<PeerResult> {
    let members: Vec<Member> = member.cluster.read().members.values().cloned().collect();
    let mut results = Vec::new();
    for Member { id, peer_urls: urls, .. } in members {
        if id == member.member_id.get() || urls.is_empty() {
            continue;
        }
        let client = match member.lifecycle.is_published() {
            true => member.identity.client_for(id),
            false => member.peers.client.for_unverified_recipient(
                member.cluster_id,
                id,
                member.identity.history_header(),
            ),
        };
        let response = fetch_from_member(member, &client, &urls, revision).await;
        results.push(PeerResult { id, urls, response });
    }
    results
}

async fn fetch_from_member(
    member: &MemberState,
    client: &PeerClient,
    urls: &[String],
    revision: i64,
) -> Result<PeerHash, PeerHashError> {
    let mut result = Err(PeerHashError::Failed(String::new()));
    for url in urls {
        result = fetch(&member.config, member.cluster_id, client, url, revision).await;
        let Err(error) = &result else { break };
        tracing::warn!(
            "local-member-id" = %format!("{:x}", member.member_id),
            "requested-revision" = revision,
            "remote-peer-endpoint" = url,
            error = %error,
            "failed hash kv request"
        );
    }
    result
}

async fn fetch(
    config: &Config,
    cluster_id: u64,
    client: &PeerClient,
    url: &str,
    revision: i64,
) -> Result<PeerHash, PeerHashError> {
    let body = format!(r#"{{"revision":{revision}}}"#);
    let mut peer_request = PeerRequest::get(HASH_KV);
    peer_request.body = Bytes::from(body);
    peer_request.content_type = Some("application/json");
    let id = HeaderValue::from_str(&format!("{cluster_id:x}"))
        .expect("hex digits are a valid header value");
    peer_request.headers.insert(CLUSTER_ID, id);
    match client.request(url, peer_request, config.request_timeout()).await {
        Ok(response) => parse_response(&response, revision),
        Err(etched_transport::Error::ClusterIdMismatch) => Err(PeerHashError::OtherCluster),
        Err(error) => Err(PeerHashError::Failed(error.to_string())),
    }
}

/// Reads the hash of `revision` from a response.
fn parse_response(response: &PeerResponse, revision: i64) -> Result<PeerHash, PeerHashError> {
    let text = String::from_utf8_lossy(&response.body);
    match response.status {
        StatusCode::OK => {}
        StatusCode::BAD_REQUEST if text.contains(COMPACTED) => {
            return Err(PeerHashError::Compacted);
        }
        StatusCode::BAD_REQUEST if text.contains(FUTURE) => return Err(PeerHashError::Future),
        StatusCode::PRECONDITION_FAILED if text.contains(OTHER_CLUSTER) => {
            return Err(PeerHashError::OtherCluster);
        }
        _ => return Err(PeerHashError::Failed(format!("unknown error: {text}"))),
    }
    let failed = |reason: String| PeerHashError::Failed(reason);
    let response: HashResponse =
        serde_json::from_slice(&response.body).map_err(|error| failed(error.to_string()))?;
    // Members before etcd 3.6 do not send the revision of the hash.
    if response.hash_revision != 0 && response.hash_revision != revision {
        return Err(failed(format!("a hash of revision {}", response.hash_revision)));
    }
    let hash = u32::try_from(response.hash).map_err(|error| failed(error.to_string()))?;
    let HashResponse { compact_revision, header: HashHeader { revision: current }, .. } = response;
    Ok(PeerHash { hash, compact_revision, current })
}

/// Computes the hash at `revision` for a peer. Hashing stops if the peer cancels the request. The error's message is
/// the response body.
///
/// The thread runs at normal priority. The peer waits only for the usual timeout, and each retry starts from scratch,
/// so a low-priority thread might never finish on a busy machine. A cached hash is returned immediately.
pub async fn hash_for_peer(
    member: &Arc<MemberState>,
    revision: i64,
) -> Result<(KvHash, i64), HashError> {
    match hash_with_permit(member, &member.peers.hash_permits, revision).await {
        Some(Ok(hashed)) => Ok(hashed),
        None => Err(HashError::Stopping),
        Some(Err(Error::Compacted)) => Err(HashError::Compacted),
        Some(Err(Error::FutureRevision)) => Err(HashError::Future),
        Some(Err(error)) => {
            // As in a local check, stop the member: further responses from this database file could be wrong.
            member.raft.inbox.push(Event::unreadable(error.to_string()));
            Err(HashError::Unreadable(error))
        }
    }
}

/// Returns the hash at `revision` (0 means the latest) and the store's current revision, or `None` if the member is
/// stopping. Hashing stops if the caller cancels.
pub async fn hash_with_permit(
    state: &Arc<MemberState>,
    permits: &Arc<Semaphore>,
    revision: i64,
) -> Option<Result<(KvHash, i64), Error>> {
    if let Some(cached) = state.reader.cached_hash(revision) {
        return Some(Ok(cached));
    }
    let member = Arc::clone(state);
    let work = move |is_awaited: &dyn Fn() -> bool| {
        let started = Instant::now();
        let should_continue = || is_awaited() && !member.store.flush.is_stopping();
        let hashed = member.reader.hash_kv_while(revision, &should_continue);
        member.metrics.hash_rev.observe(started.elapsed().as_secs_f64());
        hashed
    };
    match spawn_with_permit(&state.lifecycle, permits, work).await {
        Ok(hashed) => hashed?.transpose(),
        Err(error) => {
            tracing::error!(%error, "cannot compute a hash");
            None
        }
    }
}

/// Acquires a permit and runs `work` on a new thread. `work` receives a function that returns whether the caller is
/// still waiting. The permit is held until the thread exits, even if the caller cancels. Returns `None` if the thread
/// panicked.
pub(crate) async fn spawn_with_permit<T: Send + 'static>(
    lifecycle: &Lifecycle,
    permits: &Arc<Semaphore>,
    work: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
) -> std::io::Result<Option<T>> {
    let permit = Arc::clone(permits).acquire_owned().await;
    let permit = permit.map_err(std::io::Error::other)?;
    let (done, result) = oneshot::channel();
    let work = move || {
        let output = work(&|| !done.is_closed());
        // The receiver may be gone.
        let _ = done.send(output);
        drop(permit);
    };
    lifecycle.threads.spawn("peer-hash", work)?;
    Ok(result.await.ok())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use etched_apply::raft_request::RequestKind;
    use etched_authentication::NoCredentials;
    use etched_proto::etcdserverpb as pb;
    use etched_sim::SimDisk;
    use http::HeaderMap;

    use super::*;
    use crate::testing;

    async fn propose(member: &MemberState, kind: RequestKind, request: impl prost::Message) {
        let outcome = member.proposals.submit(NoCredentials, kind, &request.encode_to_vec()).await;
        outcome.expect("the disk works").result.expect("the request is applied");
    }

    #[test]
    fn cached_compaction_hash_is_served_without_a_permit() {
        let disk = SimDisk::new();
        let parts = testing::start_as(&disk, testing::config()).expect("the member starts");
        testing::with_member(parts, async |member, _| {
            let put = pb::PutRequest { key: "k".into(), ..Default::default() };
            propose(&member, RequestKind::Put, put.clone()).await;
            let compact = pb::CompactionRequest { revision: 2, physical: false };
            propose(&member, RequestKind::Compaction, compact).await;
            let began = Instant::now();
            while member.reader.compaction_hashes().is_empty() {
                assert!(began.elapsed() < Duration::from_secs(60), "no hash was cached");
                propose(&member, RequestKind::Put, put.clone()).await;
            }
            let permits = u32::try_from(PEER_HASHES_MAX).expect("the limit fits in u32");
            let _permits = member
                .peers
                .hash_permits
                .acquire_many(permits)
                .await
                .expect("the semaphore is open");
            let response =
                tokio::time::timeout(Duration::from_secs(60), hash_for_peer(&member, 2)).await;
            let (hash, current) =
                response.expect("no permit is needed").expect("the hash is cached");
            assert_eq!((hash.revision, current), (2, member.reader.current_revision()));
        });
    }

    #[test]
    fn cancelled_request_holds_its_permit_until_the_worker_finishes() {
        let disk = SimDisk::new();
        let parts = testing::start_as(&disk, testing::config()).expect("the member starts");
        testing::with_member(parts, async |member, _| {
            let (step_sender, steps) = mpsc::channel();
            let (release, released) = mpsc::channel();
            let work = move |is_awaited: &dyn Fn() -> bool| {
                step_sender.send(()).expect("the test holds the channel open");
                released.recv().expect("the test holds the channel open");
                assert!(!is_awaited(), "the request was cancelled");
                step_sender.send(()).expect("the test holds the channel open");
            };
            let request = tokio::time::timeout(
                Duration::from_millis(1),
                spawn_with_permit(&member.lifecycle, &member.peers.hash_permits, work),
            );
            assert!(request.await.is_err(), "the request times out");
            steps.recv().expect("the thread starts");
            assert_eq!(member.peers.hash_permits.available_permits(), PEER_HASHES_MAX - 1);
            release.send(()).expect("the worker is running");
            steps.recv().expect("the worker saw the cancellation");
            let all = member.peers.hash_permits.acquire_many(PEER_HASHES_MAX as u32).await;
            assert!(all.is_ok());
        });
    }

    fn response(status: u16, body: &'static str) -> PeerResponse {
        let status = StatusCode::from_u16(status).expect("the status code is valid");
        PeerResponse {
            status,
            headers: HeaderMap::new(),
            body: Bytes::from_static(body.as_bytes()),
        }
    }

    #[test]
    fn etcd_json_hash_response_is_parsed() {
        let body = r#"{"header":{"revision":9},"hash":4294967295,"compact_revision":-1,"hash_revision":5}"#;
        let hashed = PeerHash { hash: u32::MAX, compact_revision: -1, current: 9 };
        assert_eq!(parse_response(&response(200, body), 5), Ok(hashed));
        let zero_hash = PeerHash { hash: 0, compact_revision: 0, current: 0 };
        assert_eq!(
            parse_response(&response(200, r#"{"header":{},"new":[1]}"#), 5),
            Ok(zero_hash),
            "omitted fields are zero"
        );
    }

    #[test]
    fn invalid_or_error_hash_response_maps_to_its_error() {
        let other = r#"{"header":{"revision":9},"hash":1,"hash_revision":6}"#;
        let large = r#"{"header":{"revision":9},"hash":4294967296,"hash_revision":5}"#;
        for response in [
            response(200, other),
            response(200, large),
            response(200, "{"),
            response(404, "no"),
            response(500, COMPACTED),
        ] {
            let parsed = parse_response(&response, 5);
            assert!(matches!(parsed, Err(PeerHashError::Failed(_))), "{response:?} {parsed:?}");
        }
        assert_eq!(
            parse_response(&response(400, "mvcc: required revision has been compacted\n"), 5),
            Err(PeerHashError::Compacted)
        );
        let future = response(400, "mvcc: required revision is a future revision\n");
        assert_eq!(parse_response(&future, 5), Err(PeerHashError::Future));
        assert_eq!(
            parse_response(&response(412, "cluster ID mismatch\n"), 5),
            Err(PeerHashError::OtherCluster)
        );
    }
}
