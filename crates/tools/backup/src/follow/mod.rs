//! Follows a running cluster: connections, snapshots, the watch on all keys, and the state that a watch does not report.
//! A continuous backup and a one-time copy both read their cluster through this module.
//!
//! ```text
//! Cluster ──connect──> Session ──snapshot, TTLs, other requests──> caller
//!    └─────watch─────> Watch ────batches of changes, in order────> caller
//! ```
//! After an error, the caller stores what it has, waits for a [`Backoff`], and watches again from its next revision.
//!
//! Following costs the cluster little more than one watcher. Some read-only requests, such as those for users and
//! alarms, go through etcd's raft log. They are sent only if something may have changed.

use std::time::Duration;

use bytes::Bytes;
use etched_client::{Channel, Client, ClientConfig, ClusterStatus, WatchError};
use etched_mvcc::KvHash;
use etched_proto::authpb::{Role, User};
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::KeyValue;
use futures_util::{Stream, StreamExt as _, stream};
use tokio::time::{Instant, sleep};
use tonic::{Status, Streaming};

use crate::format::{Auth, LastChange, State, checksum};
use crate::names::{Millis, now};

mod sample;
mod watch;

pub(crate) use watch::{Watch, WatchBatch};

/// etcd's error message for a read at a compacted revision.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
/// etcd's error message for a read at a future revision.
const FUTURE_REVISION: &str = "etcdserver: mvcc: required revision is a future revision";
/// etcd's error message for a client certificate whose name is not a user.
const UNKNOWN_USER: &str = "etcdserver: user name not found";
/// A placeholder key for requests that only test whether a revision is readable.
const ANY_KEY: Bytes = Bytes::from_static(&[0]);
/// Maximum number of lease requests in flight.
const LEASE_REQUESTS_MAX: usize = 64;
/// The bounds of the exponential backoff before a reconnect.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The reason why a request to the cluster failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClusterError {
    #[error(transparent)]
    TlsFiles(std::sync::Arc<etched_tls::Error>),
    /// The TLS settings do not match the server.
    #[error("{0}")]
    Tls(String),
    /// Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The credentials or token were rejected. The next connection logs in again.
    #[error("{0}")]
    Unauthenticated(String),
    #[error("the cluster rejected the request: {0}")]
    Refused(String),
    #[error(
        "the cluster rejected the request: {0}; a backup needs a user with the role root in --user"
    )]
    NotRoot(String),
    #[error("the cluster has compacted everything before revision {0}")]
    Compacted(i64),
}

impl ClusterError {
    /// Whether the error proves that authentication is enabled. A proxy can use the same codes, but not etcd's texts.
    pub(crate) fn shows_auth(&self) -> bool {
        match self {
            Self::Unauthenticated(reason) | Self::NotRoot(reason) => {
                reason.starts_with("etcdserver: ") || reason.starts_with("auth: ")
            }
            Self::Refused(reason) => reason == UNKNOWN_USER,
            _ => false,
        }
    }
}

impl From<etched_client::Error> for ClusterError {
    fn from(error: etched_client::Error) -> Self {
        use etched_client::Error;
        let text = error.to_string();
        match error {
            Error::Unavailable(_) => Self::Unavailable(text),
            Error::Tls { .. } => Self::Tls(text),
            Error::Unauthenticated(_) => Self::Unauthenticated(text),
            Error::PermissionDenied(_) => Self::NotRoot(text),
            Error::Login(_) | Error::Refused(_) => Self::Refused(text),
        }
    }
}

impl From<WatchError> for ClusterError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Compacted(revision) => Self::Compacted(revision),
            WatchError::Failed(error) => error.into(),
        }
    }
}

impl From<Status> for ClusterError {
    fn from(status: Status) -> Self {
        etched_client::Error::from(status).into()
    }
}

/// The cluster's state, as returned by a linearizable read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Observation {
    pub(crate) cluster_id: u64,
    pub(crate) revision: i64,
    pub(crate) raft_term: u64,
    pub(crate) auth: Auth,
    /// When the response arrived.
    pub(crate) time: Millis,
}

impl From<ClusterStatus> for Observation {
    fn from(status: ClusterStatus) -> Self {
        let ClusterStatus { cluster_id, revision, raft_term, auth_enabled, auth_revision } = status;
        let auth = Auth { enabled: auth_enabled, revision: auth_revision };
        Self { cluster_id, revision, raft_term, auth, time: now() }
    }
}

/// The cluster's revision at a point in time, from a linearizable read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Position {
    pub(crate) revision: i64,
    /// The cluster's compact revision.
    pub(crate) floor: i64,
    pub(crate) time: Millis,
}

/// The pauses between connections. They grow while connections fail soon.
pub(crate) struct Backoff {
    pause: Duration,
    attempt_started_at: Instant,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Self { pause: BACKOFF_MIN, attempt_started_at: Instant::now() }
    }

    /// Waits until the next attempt may start.
    pub(crate) async fn wait(&mut self) {
        let ran_long = self.attempt_started_at.elapsed() > BACKOFF_MAX;
        self.pause = if ran_long { BACKOFF_MIN } else { (self.pause * 2).min(BACKOFF_MAX) };
        sleep(self.pause).await;
        self.attempt_started_at = Instant::now();
    }
}

/// A client for the cluster that is followed.
pub(crate) struct Cluster {
    pub(crate) client: Client,
}

/// A connection to one member.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) channel: Channel,
}

impl Cluster {
    pub(crate) fn new(access: &ClientConfig) -> Result<Self, ClusterError> {
        let client = Client::new(access).map_err(|error| ClusterError::TlsFiles(error.into()))?;
        Ok(Self { client })
    }

    /// Connects to a member that can answer a linearizable read.
    pub(crate) async fn connect(&self) -> Result<(Session, Observation), ClusterError> {
        let (channel, status) =
            self.client.connect().await.map_err(|error| self.map_auth_error(error.into()))?;
        Ok((Session { channel }, status.into()))
    }

    /// Makes an authentication error permanent if no user is configured, because a new login cannot help then.
    pub(crate) fn map_auth_error(&self, error: ClusterError) -> ClusterError {
        match error {
            ClusterError::Unauthenticated(reason) if self.client.user_name().is_none() => {
                ClusterError::NotRoot(reason)
            }
            error => error,
        }
    }

    /// Watches all keys from the revision `first` on. The watch gets its own connection to the session's endpoint,
    /// because an unread stream can fill a connection's flow-control window and block other responses. That connection
    /// may reach a different member.
    pub(crate) async fn watch(&self, session: &Session, first: i64) -> Result<Watch, ClusterError> {
        let login = &session.channel;
        Watch::start(&self.client.dial_with_token(login, &login.endpoint).await?, first).await
    }

    /// Returns the cluster's `HashKV` at a revision, or `None` if it is compacted. This makes a member read its entire
    /// database.
    pub(crate) async fn hash(&self, revision: i64) -> Result<Option<KvHash>, ClusterError> {
        let (session, _) = self.connect().await?;
        match session.hash(revision).await {
            Err(status) if status.message() == COMPACTED => Ok(None),
            hash => Ok(Some(hash?)),
        }
    }
}

impl Session {
    pub(crate) async fn observe(&self) -> Result<Observation, ClusterError> {
        Ok(self.channel.status().await?.into())
    }

    /// Observes the cluster unless its raft log still ends at `index`, because an observation adds an entry. Also returns
    /// the index after that entry.
    pub(crate) async fn observe_after(
        &self,
        index: Option<u64>,
    ) -> Result<Option<(Observation, u64)>, ClusterError> {
        if index.is_some() && index == Some(self.revision_and_raft_index().await?.1) {
            return Ok(None);
        }
        Ok(Some((self.observe().await?, self.revision_and_raft_index().await?.1)))
    }

    /// Returns the connected member's `HashKV` at a revision, where 0 means its current revision.
    pub(crate) async fn hash(&self, revision: i64) -> Result<KvHash, Status> {
        let request = pb::HashKvRequest { revision };
        let response = self.channel.maintenance().hash_kv(request).await?.into_inner();
        let current = response.header.unwrap_or_default().revision;
        Ok(KvHash {
            hash: response.hash,
            compact_revision: response.compact_revision,
            revision: if revision == 0 { current } else { revision },
        })
    }

    /// Reads the cluster's revision without appending to its raft log. Returns `None` if revision `at` is compacted.
    async fn probe(&self, at: i64, serializable: bool) -> Result<Option<i64>, ClusterError> {
        let request = pb::RangeRequest {
            key: ANY_KEY,
            revision: at,
            serializable,
            count_only: true,
            ..Default::default()
        };
        match self.channel.with_deadline(self.channel.kv().range(request)).await {
            Err(status) if status.message() == COMPACTED => Ok(None),
            response => Ok(Some(response?.header.unwrap_or_default().revision)),
        }
    }

    /// The revision of the cluster, by a linearizable read.
    pub(crate) async fn revision(&self) -> Result<i64, ClusterError> {
        Ok(self.probe(0, false).await?.unwrap_or_default())
    }

    /// Returns the current revision and the compact revision. This takes a single read unless the cluster was compacted
    /// beyond `floor`. In that case the new compact revision is found by binary search, because no response contains
    /// it.
    pub(crate) async fn position(&self, mut floor: i64) -> Result<Position, ClusterError> {
        if let Some(revision) = self.probe(floor, false).await? {
            return Ok(Position { revision, floor, time: now() });
        }
        let revision = self.revision().await?;
        let time = now();
        let mut readable = revision;
        while floor < readable {
            let middle = floor.midpoint(readable);
            match self.probe(middle, true).await? {
                Some(_) => readable = middle,
                None => floor = middle + 1,
            }
        }
        Ok(Position { revision, floor, time })
    }

    /// Returns one member's revision, and the number of entries that it has committed since the cluster was created or
    /// restored.
    pub(crate) async fn revision_and_raft_index(&self) -> Result<(i64, u64), ClusterError> {
        let status = self.channel.member_status().await?;
        Ok((status.header.unwrap_or_default().revision, status.raft_index))
    }

    /// Whether the cluster's history proves that it never made this change. A compacted history proves nothing.
    pub(crate) async fn contradicts(&self, change: &LastChange) -> Result<bool, ClusterError> {
        let LastChange { revision, key, checksum: expected } = change;
        let comparison = async {
            let after = self.key_at(key, *revision).await?;
            if expected.is_some() || after.is_some() {
                return Ok(after.as_ref().map(checksum) != *expected);
            }
            // A deleted key must have existed in the previous revision.
            Ok::<_, Status>(self.key_at(key, revision - 1).await?.is_none())
        };
        match comparison.await {
            Err(status) if status.message() == COMPACTED => Ok(false),
            Err(status) if status.message() == FUTURE_REVISION => Ok(true),
            comparison => Ok(comparison?),
        }
    }

    /// Reads a key at a revision that the connected member has already applied.
    async fn key_at(&self, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, Status> {
        let key = key.clone();
        let request = pb::RangeRequest { key, revision, serializable: true, ..Default::default() };
        Ok(self.channel.with_deadline(self.channel.kv().range(request)).await?.kvs.pop())
    }

    /// Streams a snapshot of everything that the connected member has applied.
    pub(crate) async fn snapshot(&self) -> Result<Streaming<pb::SnapshotResponse>, ClusterError> {
        Ok(self.channel.snapshot().await?)
    }

    /// Looks up several leases at once. Yields each ID with its granted TTL in seconds, which is 0 if it has ended.
    pub(crate) fn granted_ttls(
        &self,
        ids: Vec<i64>,
    ) -> impl Stream<Item = (i64, Result<i64, Status>)> {
        let look_up = move |id| async move { (id, self.channel.granted_ttl(id).await) };
        stream::iter(ids.into_iter().map(look_up)).buffer_unordered(LEASE_REQUESTS_MAX)
    }

    /// Fetches the state that a watch does not report. `last` is the previously known state.
    pub(crate) async fn state(&self, last: &State) -> Result<State, ClusterError> {
        let now = self.observe().await?;
        let status = self.channel.maintenance().status(pb::StatusRequest {}).await?;
        let mut alarms = Vec::new();
        if !status.into_inner().errors.is_empty() {
            alarms = self.channel.alarms().await?;
        }
        let request = pb::MemberListRequest { linearizable: false };
        let members = self.channel.cluster().member_list(request).await?.into_inner().members;
        let (users, roles) = match last.auth == Some(now.auth) {
            true => (last.users.clone(), last.roles.clone()),
            false => (self.users().await?, self.roles().await?),
        };
        Ok(State {
            revision: now.revision,
            time: now.time,
            raft_term: now.raft_term,
            members,
            alarms,
            auth: Some(now.auth),
            users,
            roles,
        })
    }

    async fn users(&self) -> Result<Vec<User>, ClusterError> {
        let mut client = self.channel.auth();
        let mut users = Vec::new();
        for name in client.user_list(pb::AuthUserListRequest {}).await?.into_inner().users {
            let request = pb::AuthUserGetRequest { name: name.clone() };
            let roles = client.user_get(request).await?.into_inner().roles;
            users.push(User { name: name.into(), roles, ..User::default() });
        }
        Ok(users)
    }

    async fn roles(&self) -> Result<Vec<Role>, ClusterError> {
        let mut client = self.channel.auth();
        let mut roles = Vec::new();
        for role in client.role_list(pb::AuthRoleListRequest {}).await?.into_inner().roles {
            let request = pb::AuthRoleGetRequest { role: role.clone() };
            let key_permission = client.role_get(request).await?.into_inner().perm;
            roles.push(Role { name: role.into(), key_permission });
        }
        Ok(roles)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_refusals_by_etcd_show_that_authentication_is_enabled() {
        for (status, expected) in [
            (Status::invalid_argument("etcdserver: user name is empty"), true),
            (Status::permission_denied("etcdserver: permission denied"), true),
            (Status::failed_precondition(UNKNOWN_USER), true),
            (Status::permission_denied("RBAC: access denied"), false),
            (Status::unauthenticated("Jwt is missing"), false),
            (Status::unavailable("etcdserver: no leader"), false),
        ] {
            assert_eq!(ClusterError::from(status.clone()).shows_auth(), expected, "{status}");
        }
    }
}
