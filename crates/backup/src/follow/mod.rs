//! Connections to the cluster being backed up, and the requests that a backup sends.
//!
//! A backup costs the cluster little more than one watcher. Some read-only requests, such as those for users and
//! alarms, go through etcd's raft log. They are sent only if something may have changed.

use bytes::Bytes;
use etched_client::{Channel, Client, ClientConfig, ClusterStatus, WatchError};
use etched_mvcc::KvHash;
use etched_proto::authpb::{Role, User};
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::{Event, KeyValue};
use tonic::{Status, Streaming};

use crate::format::{Auth, LastChange, State, checksum};
use crate::names::{Millis, now};

mod keys;
mod sample;

pub(crate) use keys::TxnOutcome;

/// etcd's error message for a read at a compacted revision.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
/// etcd's error message for a read at a future revision.
const FUTURE_REVISION: &str = "etcdserver: mvcc: required revision is a future revision";
/// A placeholder key for requests that only test whether a revision is readable.
const ANY_KEY: Bytes = Bytes::from_static(&[0]);

/// Asks a cluster for its id.
///
/// # Errors
/// [`ClusterError`].
pub async fn cluster_id(access: &ClientConfig) -> Result<u64, ClusterError> {
    Cluster::new(access)?.id().await
}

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
    pub(super) raft_term: u64,
    pub(crate) auth: Auth,
    /// When the response arrived.
    pub(super) time: Millis,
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
pub(super) struct Position {
    pub(super) revision: i64,
    /// The cluster's compact revision.
    pub(super) floor: i64,
    pub(super) time: Millis,
}

/// A client for the cluster being backed up.
pub(crate) struct Cluster {
    pub(super) client: Client,
}

/// A connection to one member.
#[derive(Clone)]
pub(crate) struct Session {
    channel: Channel,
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
    pub(super) fn map_auth_error(&self, error: ClusterError) -> ClusterError {
        match error {
            ClusterError::Unauthenticated(reason) if self.client.user_name().is_none() => {
                ClusterError::NotRoot(reason)
            }
            error => error,
        }
    }

    /// Opens a second connection to the same endpoint for a watch. An unread stream can fill its connection's
    /// flow-control window and block other responses. The new connection may reach a different member.
    pub(super) async fn dial_for_stream(&self, session: &Session) -> Result<Session, ClusterError> {
        Ok(Session {
            channel: self
                .client
                .dial_with_token(&session.channel, &session.channel.endpoint)
                .await?,
        })
    }

    pub(crate) async fn id(&self) -> Result<u64, ClusterError> {
        Ok(self.connect().await?.1.cluster_id)
    }

    /// Returns the cluster's `HashKV` at a revision, or `None` if it is compacted. This makes a member read its entire
    /// database.
    pub(crate) async fn hash(&self, revision: i64) -> Result<Option<KvHash>, ClusterError> {
        let (session, _) = self.connect().await?;
        let request = pb::HashKvRequest { revision };
        let response = match session.channel.maintenance().hash_kv(request).await {
            Err(status) if status.message() == COMPACTED => return Ok(None),
            response => response?.into_inner(),
        };
        Ok(Some(KvHash {
            hash: response.hash,
            compact_revision: response.compact_revision,
            revision,
        }))
    }
}

impl Session {
    pub(super) async fn observe(&self) -> Result<Observation, ClusterError> {
        Ok(self.channel.status().await?.into())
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
    pub(super) async fn revision(&self) -> Result<i64, ClusterError> {
        Ok(self.probe(0, false).await?.unwrap_or_default())
    }

    /// Returns the current revision and the compact revision. This takes a single read unless the cluster was compacted
    /// beyond `floor`. In that case the new compact revision is found by binary search, because no response contains
    /// it.
    pub(super) async fn position(&self, mut floor: i64) -> Result<Position, ClusterError> {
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
    pub(super) async fn revision_and_raft_index(&self) -> Result<(i64, u64), ClusterError> {
        let status = self.channel.member_status().await?;
        Ok((status.header.unwrap_or_default().revision, status.raft_index))
    }

    /// Whether the cluster's history proves that it never made this change. A compacted history proves nothing.
    pub(super) async fn contradicts(&self, change: &LastChange) -> Result<bool, ClusterError> {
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
    pub(super) async fn snapshot(&self) -> Result<Streaming<pb::SnapshotResponse>, ClusterError> {
        Ok(self.channel.snapshot().await?)
    }

    /// The granted TTL of a lease in seconds; 0 if it has ended.
    pub(super) async fn granted_ttl(&self, id: i64) -> Result<i64, ClusterError> {
        Ok(self.channel.granted_ttl(id).await?)
    }

    /// Fetches the state that a watch does not report. `last` is the previously known state.
    pub(super) async fn state(&self, last: &State) -> Result<State, ClusterError> {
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

    /// Watches all keys from the revision `first` on.
    pub(super) async fn watch(&self, first: i64) -> Result<Watch, ClusterError> {
        // A member sends no progress notifications to a watch that starts after its last revision, so start one
        // revision earlier. If that revision is compacted, the watch fails. That failure is appropriate, because
        // nothing then proves that the cluster has the same history as the backup, and older etcd releases omit
        // deletions at the compact revision.
        let start_revision = first - 1;
        let responses =
            etched_client::Watch::start(&self.channel, &Bytes::new(), start_revision).await?;
        Ok(Watch { responses, first })
    }
}

/// A watch on all keys.
pub(super) struct Watch {
    responses: etched_client::Watch,
    /// The first revision to report. Earlier events are dropped.
    first: i64,
}

/// A watch response. A response without events means that the watch has sent all changes up to `revision`.
pub(super) struct WatchBatch {
    pub(super) events: Vec<Event>,
    /// The last change before the watch's first reported revision, if this response contained it.
    pub(super) earlier: Option<LastChange>,
    /// Whether the last revision has no more events.
    pub(super) is_complete: bool,
    pub(super) revision: i64,
}

impl Watch {
    /// Requests a progress notification. The member responds once it has sent all changes.
    pub(super) fn request_progress(&self) {
        self.responses.request_progress();
    }

    /// The next response. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<WatchBatch, ClusterError> {
        loop {
            let response = self.responses.next().await?;
            // The creation response carries no information about changes.
            if response.created {
                continue;
            }
            let is_report = response.events.is_empty();
            let mut events = response.events;
            let is_already_stored =
                |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision < self.first);
            let last_stored = events.drain(..events.partition_point(is_already_stored)).next_back();
            let earlier = last_stored.filter(|_| !response.fragment || !events.is_empty());
            let earlier = earlier.as_ref().and_then(LastChange::from_event);
            if is_report || earlier.is_some() || !events.is_empty() {
                let revision = response.header.map_or(0, |header| header.revision);
                return Ok(WatchBatch {
                    events,
                    earlier,
                    is_complete: !response.fragment,
                    revision,
                });
            }
        }
    }
}
