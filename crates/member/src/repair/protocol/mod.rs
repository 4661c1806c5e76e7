//! The repair requests that etched members send to each other's peer URLs. All are POST requests with a JSON body.
//!
//! etcd responds with 404. A rejected request gets status 409 and a one-sentence reason. A rolling upgrade from the
//! previous release must work, so a new field needs a default, and every field that it reads is still sent.

pub mod refusal;
pub mod survey;
pub mod ticket;

use std::collections::BTreeMap;
use std::time::Duration;

use etched_cluster::member::Member;
use etched_proto::raftpb::ConfState;
use etched_wal::SnapshotMark;
use http::StatusCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::peers::links::client::{PeerClient, PeerRequest};
use crate::repair::evidence::history::LogHistory;
use crate::repair::evidence::removed_members::Removals;
use crate::repair::protocol::ticket::Ticket;

/// All paths begin with this.
pub const PREFIX: &str = "/etched/";
/// Takes a [`StatusRequest`], and returns a [`Status`].
pub const STATUS: &str = "/etched/status";
/// Takes a [`StoreRequest`] and returns the rows of the store. The [`MARK`] header contains the store's raft position.
pub const STORE: &str = "/etched/store";
pub const MARK: &str = "x-etched-mark";
/// Takes a [`JoinRequest`], and returns [`Joined`].
pub const JOIN: &str = "/etched/join";
/// Takes a [`Caller`], and promotes that member to a voter.
pub const PROMOTE: &str = "/etched/promote";
/// Takes a [`RollingRequest`], and returns a [`RollingHash`].
pub const ROLLING_HASH: &str = "/etched/rolling-hash";
/// Takes a [`StoreHashRequest`], and returns a [`StoreHash`].
pub const STORE_HASH: &str = "/etched/store-hash";

/// The member that sends a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    pub cluster_id: u64,
    pub member_id: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct StatusRequest {
    /// Whether the receiver should confirm its view with a quorum before responding.
    pub confirm: bool,
    /// The sender's peer URLs if it is waiting to be repaired, otherwise empty.
    #[serde(default)]
    pub waiting: Vec<String>,
    /// If the sender is in standby: its peer URLs and the name of the reason. The sender's client ports are closed, so
    /// the receiver reports this in its metrics. No decision depends on it.
    #[serde(default)]
    pub standby: Option<(Vec<String>, String)>,
}

/// What a process at a peer URL is doing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Running(ClusterView),
    Standby(Standby),
}

/// The status of a process that is waiting for a repair or for its cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standby {
    /// What is wrong with the process's data, or `None` if it has no data.
    pub damage: Option<String>,
    /// Distinguishes this process from another one with the same settings.
    pub nonce: u64,
    /// The digest of the current request's [`Ticket`], or empty if there is none.
    pub digest: Vec<u8>,
    /// The last index and the history of the WAL, if the WAL is intact.
    pub log: Option<(u64, LogHistory)>,
    /// All peer URLs of this member found in its settings or its files.
    pub peer_urls: Vec<String>,
}

/// The cluster, as a running member sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterView {
    pub cluster_id: u64,
    pub member_id: u64,
    pub members: Vec<Member>,
    pub is_leader: bool,
    /// Whether the member has a leader, and one of its proposals has been committed since it started.
    pub has_leader: bool,
    /// A quorum has just confirmed this view.
    pub is_confirmed: bool,
    /// Whether the member serves [`STORE`] and [`JOIN`], respectively.
    pub sends_store: bool,
    pub admits: bool,
    /// The highest index that each member is known to have applied.
    pub applied: BTreeMap<u64, u64>,
    /// Whether the member verified which peer reported each index. Peers ignore `applied` without it.
    pub is_applied_verified: bool,
    /// Whether the member has requested its own promotion.
    pub promotes_itself: bool,
    pub history: Option<LogHistory>,
    /// The member's commit index or its last log index at startup, whichever is greater.
    pub last_index: u64,
    pub removals: Removals,
    /// Whether the member's disk is full or nearly full.
    pub has_little_space: bool,
    /// The space for new data on the member's disk. It is 0 if there is hardly any.
    pub free_bytes: u64,
    /// The member and the type of each active alarm.
    pub alarms: Vec<(u64, i32)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoreRequest {
    #[serde(flatten)]
    pub caller: Caller,
    pub ticket: Option<Ticket>,
}

/// A [`SnapshotMark`] in the header [`MARK`].
#[derive(Serialize, Deserialize)]
struct Position {
    index: u64,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
}

pub(crate) fn write_mark(SnapshotMark { index, term, conf_state }: SnapshotMark) -> String {
    let ConfState { voters, learners, .. } = conf_state.unwrap_or_default();
    serde_json::to_string(&Position { index, term, voters, learners })
        .expect("numbers always serialize")
}

pub(crate) fn read_mark(header: &[u8]) -> Option<SnapshotMark> {
    let Position { index, term, voters, learners } = serde_json::from_slice(header).ok()?;
    let conf_state =
        ConfState { voters, learners, auto_leave: Some(false), ..ConfState::default() };
    Some(SnapshotMark { index, term, conf_state: Some(conf_state) })
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinRequest {
    /// The sender's previous cluster id and member id, if it still knows them.
    pub former: Option<Caller>,
    /// A hash of `--initial-cluster-token`.
    pub token: u64,
    pub name: String,
    pub peer_urls: Vec<String>,
    /// See [`Standby::nonce`].
    pub nonce: u64,
    pub ticket: Option<Ticket>,
    /// Proof that the sender knows the join secret.
    pub proof: Vec<u8>,
    /// Whether the sender has a WAL, albeit an unusable one. That rules out a wrong mount as the cause.
    pub has_log: bool,
    /// Whether the sender has the `AlwaysJoin` gate enabled.
    pub always: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Joined {
    pub cluster_id: u64,
    pub member_id: u64,
    pub members: Vec<Member>,
}

/// A request for the hashes of the entries after index `from`, up to and including `to`. The sender has applied these
/// entries.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RollingRequest {
    pub history: LogHistory,
    pub caller: Caller,
    pub from: u64,
    pub to: u64,
}

/// The response to a rolling hash request. A field is `None` if the member has not applied the entries yet, or no
/// longer has their hashes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingHash {
    /// Hash of the revision, the leases and the users after the last entry.
    pub state: Option<u32>,
    /// Hash of the changes made by the entries.
    pub changes: Option<u32>,
    /// Both hashes without the set of leases. Present whenever `state` is.
    pub without_leases: Option<[Option<u32>; 2]>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoreHashRequest {
    pub history: LogHistory,
    pub caller: Caller,
    pub revision: i64,
}

/// The hash of a whole store, as computed by etcd's HashKV.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct StoreHash {
    pub hash: u32,
    pub compact_revision: i64,
}

/// A hash, and the nonce of the process that has computed it.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Hashed<T> {
    #[serde(flatten)]
    pub hash: T,
    pub nonce: u64,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("it runs etcd, or an etched without this feature")]
    Unsupported,
    #[error("{0}")]
    Failed(String),
}

impl CallError {
    /// Builds the error for an unsuccessful response.
    pub fn from_response(status: StatusCode, body: &[u8]) -> Self {
        /// Maximum length of the error text. The body comes from another program and gets logged.
        const TEXT_BYTES_MAX: usize = 1000;
        let text = String::from_utf8_lossy(&body[..body.len().min(TEXT_BYTES_MAX)]);
        match status {
            StatusCode::NOT_FOUND => Self::Unsupported,
            _ => Self::Failed(text.trim_end().to_owned()),
        }
    }
}

/// Sends a request to each of `urls`, until one of them responds.
///
/// # Errors
/// [`CallError`].
pub async fn call<T: DeserializeOwned>(
    client: &PeerClient,
    urls: &[String],
    path: &str,
    body: &impl Serialize,
    timeout: Duration,
) -> Result<T, CallError> {
    let failed = |error: &dyn std::fmt::Display| CallError::Failed(error.to_string());
    let mut request = PeerRequest::post(path, serde_json::to_vec(body).map_err(|e| failed(&e))?);
    // Rolling hash requests are sent about twice a second. Marking them as idempotent lets them reuse a connection.
    request.idempotent = path == ROLLING_HASH;
    let mut last_error = failed(&"it has no peer URL");
    for url in urls {
        match client.request(url, request.clone(), timeout).await {
            Ok(response) if response.status == StatusCode::OK => {
                return serde_json::from_slice(&response.body).map_err(|error| failed(&error));
            }
            Ok(response) => return Err(CallError::from_response(response.status, &response.body)),
            Err(error) => last_error = failed(&error),
        }
    }
    Err(last_error)
}
