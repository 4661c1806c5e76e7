//! The requests that members of etched send to each other's peer URLs for repairs. All are POSTs with JSON.
//!
//! etcd and older releases answer them with 404. A refusal has the status 409 and a sentence.

use std::collections::BTreeMap;
use std::time::Duration;

use etched_cluster::member::Member;
use http::StatusCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::peers::ask::{PeerClient, PeerRequest};

/// All paths begin with this.
pub const PREFIX: &str = "/etched/";
/// Takes a [`StatusRequest`], and returns a [`Status`].
pub const STATUS: &str = "/etched/status";
/// Takes a [`Caller`], and returns the rows of the store. Their position is in the header [`MARK`].
pub const STORE: &str = "/etched/store";
pub const MARK: &str = "x-etched-mark";
/// Takes a [`JoinRequest`], and returns [`Joined`].
pub const JOIN: &str = "/etched/join";
/// Takes a [`Caller`], and promotes it.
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
    /// Whether to ask a quorum first.
    pub confirm: bool,
    /// The peer URLs of the sender, if it waits for its repair.
    #[serde(default)]
    pub waiting: Vec<String>,
}

/// What a process at a peer URL is doing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    Running(ClusterView),
    /// It waits for a repair, or for its cluster.
    Standby {
        /// Its damage; None if it has no data.
        damage: Option<String>,
        /// A number that only this process knows. It shows who listens at the URL.
        nonce: u64,
    },
}

/// The cluster, as a running member sees it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterView {
    pub cluster_id: u64,
    pub member_id: u64,
    pub members: Vec<Member>,
    pub is_leader: bool,
    /// A quorum has just confirmed this view.
    pub is_confirmed: bool,
    /// Whether it answers at [`STORE`], and at [`JOIN`].
    pub sends_store: bool,
    pub admits: bool,
    /// The highest index that each member is known to have applied.
    pub applied: BTreeMap<u64, u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JoinRequest {
    /// Who the sender was, if it still knows that.
    pub former: Option<Caller>,
    /// A hash of `--initial-cluster-token`.
    pub token: u64,
    pub name: String,
    pub peer_urls: Vec<String>,
    /// See [`Status::Standby`].
    pub nonce: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Joined {
    pub cluster_id: u64,
    pub member_id: u64,
    pub members: Vec<Member>,
}

/// Asks for the hashes of the entries after `from`, up to `to`. The sender has applied them.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RollingRequest {
    pub caller: Caller,
    pub from: u64,
    pub to: u64,
}

/// A field is None if the member has not applied these entries yet, or did so too long ago.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RollingHash {
    /// Of the revision, the leases and the users after the last entry.
    pub state: Option<u32>,
    /// Of the changes that the entries have made.
    pub changes: Option<u32>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct StoreHashRequest {
    pub caller: Caller,
    pub revision: i64,
}

/// etcd's HashKV.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct StoreHash {
    pub hash: u32,
    pub compact_revision: i64,
}

/// Why a request has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    #[error("it runs etcd, or an etched without this feature")]
    Unsupported,
    #[error("{0}")]
    Failed(String),
}

impl CallError {
    /// The error of an answer that is no success.
    pub fn of(status: StatusCode, body: &[u8]) -> Self {
        /// The body comes from another program, and goes to the log.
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
    wait: Duration,
) -> Result<T, CallError> {
    let failed = |error: &dyn std::fmt::Display| CallError::Failed(error.to_string());
    let mut request = PeerRequest::post(path, serde_json::to_vec(body).map_err(|e| failed(&e))?);
    // This one is sent twice a second, so its connection stays.
    request.repeatable = path == ROLLING_HASH;
    let mut last = failed(&"it has no peer URL");
    for url in urls {
        match client.ask(url, request.clone(), wait).await {
            Ok(response) if response.status == StatusCode::OK => {
                return serde_json::from_slice(&response.body).map_err(|error| failed(&error));
            }
            Ok(response) => return Err(CallError::of(response.status, &response.body)),
            Err(error) => last = failed(&error),
        }
    }
    Err(last)
}
