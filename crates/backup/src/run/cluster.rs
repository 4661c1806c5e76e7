//! The cluster that is backed up: connections to its members, and the requests of a backup.
//!
//! A backup costs the cluster little more than one watcher. Some requests that only read are entries in etcd's log, such
//! as those for users and alarms. So they are sent only if there may be news.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use etched_client::channel::{Channel, is_token_old};
use etched_client::endpoint::Endpoint;
use etched_mvcc::KvHash;
use etched_proto::authpb::{Role, User};
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::{Event, KeyValue};
use etched_tls::TlsInfo;
use futures_util::stream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status, Streaming};

use crate::format::{Auth, LastChange, State, checksum};
use crate::names::{Millis, now};

mod keys;

use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;

/// Time for a connection, a login and the first answer of a member.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of one message, as many as a gRPC server can send. Larger answers of a watch are split, so this limits one
/// event.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// etcd's answer for a revision before the last compaction.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
/// etcd's answer for a revision that it has not reached.
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
/// A key for reads that ask only whether a revision can be read.
const ANY_KEY: Bytes = Bytes::from_static(&[0]);

/// Where a cluster is, and who the backup is for it.
#[derive(Debug, Clone, Default)]
pub struct Access {
    /// Addresses of members. One is enough.
    pub endpoints: Vec<String>,
    /// Certificate, key and CA of the client.
    pub tls: TlsInfo,
    /// Accept any certificate of the cluster.
    pub skip_verify: bool,
    /// Name and password of a user with the role root.
    pub user: Option<(String, String)>,
}

impl Access {
    /// Asks the cluster for its id.
    ///
    /// # Errors
    /// [`ClusterError`].
    pub async fn cluster_id(&self) -> Result<u64, ClusterError> {
        Cluster::new(self)?.id().await
    }
}

/// The reason why a cluster gives no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClusterError {
    #[error(transparent)]
    Tls(std::sync::Arc<etched_tls::Error>),
    /// Another attempt may succeed.
    #[error("{0}")]
    Lost(String),
    #[error("the cluster refuses: {0}")]
    Refused(String),
    #[error("the cluster refuses: {0}; a backup needs a user with the role root")]
    NotRoot(String),
    #[error("the cluster has compacted everything before revision {0}")]
    Compacted(i64),
}

impl From<Status> for ClusterError {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        match status.code() {
            Code::PermissionDenied => Self::NotRoot(message),
            // The next connection begins with a new login.
            _ if is_token_old(&status) => Self::Lost(message),
            Code::InvalidArgument
            | Code::NotFound
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented => Self::Refused(message),
            _ => Self::Lost(message),
        }
    }
}

/// The state of the cluster by a linearizable read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Now {
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
    pub(super) raft_term: u64,
    pub(super) auth: Auth,
    /// When the answer arrived.
    pub(super) time: Millis,
}

/// The members of a cluster.
pub(crate) struct Cluster {
    endpoints: Vec<Endpoint>,
    /// Counts the attempts, so that each begins with the next endpoint.
    attempts: AtomicUsize,
    tls: etched_tls::Client,
    user: Option<(String, String)>,
}

/// A connection to one member.
#[derive(Clone)]
pub(crate) struct Session {
    channel: Channel,
    /// The place of the member among the endpoints.
    endpoint: usize,
}

/// A client of one service over this connection.
macro_rules! client {
    ($session:expr, $client:ident) => {
        $client::with_origin($session.channel.clone(), $session.channel.origin.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    };
}

impl Cluster {
    pub(crate) fn new(access: &Access) -> Result<Self, ClusterError> {
        let Access { endpoints, tls, skip_verify, user } = access;
        let secure = !tls.is_empty() || tls.trusted_ca_file.is_some() || *skip_verify;
        let client = etched_tls::Client::new(tls, *skip_verify);
        Ok(Self {
            endpoints: endpoints.iter().map(|text| Endpoint::read(text, secure)).collect(),
            attempts: AtomicUsize::new(0),
            tls: client.map_err(|error| ClusterError::Tls(error.into()))?,
            user: user.clone(),
        })
    }

    /// Connects to the next member that can answer a linearizable read.
    pub(crate) async fn connect(&self) -> Result<(Session, Now), ClusterError> {
        let mut last = ClusterError::Lost("there are no endpoints".to_owned());
        for _ in 0..self.endpoints.len() {
            let endpoint = self.attempts.fetch_add(1, Ordering::Relaxed) % self.endpoints.len();
            last = match in_time(self.open(endpoint)).await {
                Err(ClusterError::Lost(reason)) => {
                    ClusterError::Lost(format!("{}: {reason}", self.endpoints[endpoint].authority))
                }
                opened => return opened,
            };
        }
        Err(last)
    }

    /// Another connection to the same member, for a watch or a snapshot. While nobody reads such a stream, it can fill
    /// the window of its connection, which the answers of other requests need too.
    pub(super) async fn for_stream(&self, session: &Session) -> Result<Session, ClusterError> {
        let mut channel = in_time(self.dial(session.endpoint)).await?;
        channel.token = session.channel.token.clone();
        Ok(Session { channel, endpoint: session.endpoint })
    }

    async fn dial(&self, endpoint: usize) -> Result<Channel, ClusterError> {
        let opened = Channel::open(&self.endpoints[endpoint], &self.tls).await;
        opened.map_err(|error| ClusterError::Lost(error.to_string()))
    }

    async fn open(&self, endpoint: usize) -> Result<(Session, Now), ClusterError> {
        let mut channel = self.dial(endpoint).await?;
        if let Some(user) = self.user.clone() {
            channel.log_in(user).await?;
        }
        let session = Session { channel, endpoint };
        match session.ask_now().await {
            Err(status) if self.user.is_none() && is_token_old(&status) => {
                Err(ClusterError::NotRoot(status.message().to_owned()))
            }
            now => Ok((session, now?)),
        }
    }

    pub(crate) async fn id(&self) -> Result<u64, ClusterError> {
        Ok(self.connect().await?.1.cluster_id)
    }

    /// The cluster's hash of its keys at a revision. A member reads its whole database for that.
    pub(crate) async fn hash(&self, revision: i64) -> Result<KvHash, ClusterError> {
        let (session, _) = self.connect().await?;
        let request = pb::HashKvRequest { revision };
        let told = client!(session, MaintenanceClient).hash_kv(request).await?.into_inner();
        Ok(KvHash { hash: told.hash, compact_revision: told.compact_revision, revision })
    }
}

/// Gives up a request after [`DIAL_TIMEOUT`].
async fn in_time<T>(
    request: impl Future<Output = Result<T, ClusterError>>,
) -> Result<T, ClusterError> {
    let answer = timeout(DIAL_TIMEOUT, request).await;
    answer.unwrap_or_else(|_| Err(ClusterError::Lost("no answer".to_owned())))
}

impl Session {
    async fn ask_now(&self) -> Result<Now, Status> {
        // The only linearizable request whose answer has the auth revision as well.
        let told = client!(self, AuthClient).auth_status(pb::AuthStatusRequest {}).await?;
        let pb::AuthStatusResponse { header, enabled, auth_revision } = told.into_inner();
        let pb::ResponseHeader { cluster_id, revision, raft_term, .. } = header.unwrap_or_default();
        let auth = Auth { enabled, revision: auth_revision };
        Ok(Now { cluster_id, revision, raft_term, auth, time: now() })
    }

    pub(super) async fn now(&self) -> Result<Now, ClusterError> {
        in_time(async { Ok(self.ask_now().await?) }).await
    }

    /// The revision of the cluster, by a linearizable read that adds nothing to its log.
    pub(super) async fn revision(&self) -> Result<i64, ClusterError> {
        let request = pb::RangeRequest { key: ANY_KEY, count_only: true, ..Default::default() };
        let told = in_time(async { Ok(client!(self, KvClient).range(request).await?) }).await?;
        Ok(told.into_inner().header.unwrap_or_default().revision)
    }

    /// The number of entries that the cluster has committed since it was made or restored.
    pub(super) async fn raft_index(&self) -> Result<u64, ClusterError> {
        let mut client = client!(self, MaintenanceClient);
        let told = in_time(async { Ok(client.status(pb::StatusRequest {}).await?) }).await?;
        Ok(told.into_inner().raft_index)
    }

    /// Whether the history of the cluster shows that it has not made this change. A compacted history shows nothing.
    pub(super) async fn contradicts(&self, change: &LastChange) -> Result<bool, ClusterError> {
        let LastChange { revision, key, checksum: expected } = change;
        let compared = async {
            let after = self.key_at(key, *revision).await?;
            if expected.is_some() || after.is_some() {
                return Ok(after.as_ref().map(checksum) != *expected);
            }
            // A key that is deleted has existed.
            Ok::<_, Status>(self.key_at(key, revision - 1).await?.is_none())
        };
        in_time(async {
            match compared.await {
                Err(status) if status.message() == COMPACTED => Ok(false),
                Err(status) if status.message() == FUTURE => Ok(true),
                compared => Ok(compared?),
            }
        })
        .await
    }

    /// A key at a revision that this member has applied.
    async fn key_at(&self, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, Status> {
        let key = key.clone();
        let request = pb::RangeRequest { key, revision, serializable: true, ..Default::default() };
        Ok(client!(self, KvClient).range(request).await?.into_inner().kvs.pop())
    }

    /// A snapshot with everything that this member has applied.
    pub(super) async fn snapshot(&self) -> Result<Streaming<pb::SnapshotResponse>, ClusterError> {
        let asked = client!(self, MaintenanceClient).snapshot(pb::SnapshotRequest {}).await;
        Ok(asked?.into_inner())
    }

    /// The oldest revision that can be read. No answer has this number, so this looks for it with small reads.
    pub(super) async fn oldest_revision(&self, newest: i64) -> Result<i64, ClusterError> {
        let (mut oldest, mut readable) = (1, newest + 1);
        while oldest < readable {
            let revision = oldest + (readable - oldest) / 2;
            let request = pb::RangeRequest {
                key: ANY_KEY,
                revision,
                serializable: true,
                count_only: true,
                ..Default::default()
            };
            match client!(self, KvClient).range(request).await {
                Ok(_) => readable = revision,
                Err(status) if status.message() == COMPACTED => oldest = revision + 1,
                Err(status) => return Err(status.into()),
            }
        }
        if oldest > newest {
            return Err(ClusterError::Lost("it was compacted during the snapshot".to_owned()));
        }
        Ok(oldest)
    }

    /// The granted TTL of a lease in seconds; 0 if it has ended.
    pub(super) async fn granted_ttl(&self, id: i64) -> Result<i64, ClusterError> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let told = client!(self, LeaseClient).lease_time_to_live(request).await?;
        Ok(told.into_inner().granted_ttl)
    }

    /// What a watch does not report. `last` is the state that is known.
    pub(super) async fn state(&self, last: &State) -> Result<State, ClusterError> {
        let now = self.ask_now().await?;
        let status = client!(self, MaintenanceClient).status(pb::StatusRequest {}).await?;
        let mut alarms = Vec::new();
        if !status.into_inner().errors.is_empty() {
            let request = pb::AlarmRequest::default();
            let told = client!(self, MaintenanceClient).alarm(request).await?;
            alarms = told.into_inner().alarms;
        }
        let request = pb::MemberListRequest { linearizable: false };
        let members = client!(self, ClusterClient).member_list(request).await?.into_inner().members;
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
        let mut client = client!(self, AuthClient);
        let mut users = Vec::new();
        for name in client.user_list(pb::AuthUserListRequest {}).await?.into_inner().users {
            let request = pb::AuthUserGetRequest { name: name.clone() };
            let roles = client.user_get(request).await?.into_inner().roles;
            users.push(User { name: name.into(), roles, ..User::default() });
        }
        Ok(users)
    }

    async fn roles(&self) -> Result<Vec<Role>, ClusterError> {
        let mut client = client!(self, AuthClient);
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
        // A member reports no progress to a watch that begins after its last revision. So this watch begins one revision
        // earlier. If that one is compacted, the watch fails: then nothing shows that the cluster has the same history,
        // and older releases of etcd leave out deletions in the revision of a compaction.
        let start_revision = first - 1;
        let everything = Bytes::from_static(&[0]);
        let create = pb::WatchCreateRequest {
            key: everything.clone(),
            range_end: everything,
            start_revision,
            fragment: true,
            ..Default::default()
        };
        let (requests, asked) = mpsc::channel(1);
        let _ = requests.try_send(RequestUnion::CreateRequest(create));
        let asked = stream::unfold(asked, |mut asked| async {
            let request_union = Some(asked.recv().await?);
            Some((pb::WatchRequest { request_union }, asked))
        });
        let mut request = tonic::Request::new(asked);
        // With this, a member that has no leader ends the watch. Otherwise it would send nothing.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let answers = client!(self, WatchClient).watch(request).await?.into_inner();
        Ok(Watch { answers, requests, first })
    }
}

/// A watch on all keys.
pub(super) struct Watch {
    answers: Streaming<pb::WatchResponse>,
    requests: mpsc::Sender<RequestUnion>,
    /// Earlier events are left out.
    first: i64,
}

/// An answer of a watch. Without events, it reports that the watch has sent all changes up to `revision`.
pub(super) struct Answer {
    pub(super) events: Vec<Event>,
    /// The last change before the first revision of the watch, if this answer had it.
    pub(super) earlier: Option<LastChange>,
    /// Whether the last revision has no more events.
    pub(super) is_complete: bool,
    pub(super) revision: i64,
}

impl Watch {
    /// Asks whether there are later changes. The member answers when it has sent all of them.
    pub(super) fn ask_for_progress(&self) {
        // If the last request is still waiting, its answer is enough.
        let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        let _ = self.requests.try_send(request);
    }

    /// The next answer. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Answer, ClusterError> {
        loop {
            let told = self.answers.message().await?;
            let told = told.ok_or_else(|| ClusterError::Lost("the watch has ended".to_owned()))?;
            if told.compact_revision > 0 {
                return Err(ClusterError::Compacted(told.compact_revision));
            }
            if told.canceled {
                let reason = format!("the watch was canceled: {}", told.cancel_reason);
                return Err(ClusterError::Lost(reason));
            }
            // The first answer says nothing of changes.
            if told.created {
                continue;
            }
            let is_report = told.events.is_empty();
            let mut events = told.events;
            let is_known =
                |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision < self.first);
            let known = events.drain(..events.partition_point(is_known)).next_back();
            let earlier = known.filter(|_| !told.fragment || !events.is_empty());
            let earlier = earlier.as_ref().and_then(LastChange::of);
            if is_report || earlier.is_some() || !events.is_empty() {
                let revision = told.header.map_or(0, |header| header.revision);
                return Ok(Answer { events, earlier, is_complete: !told.fragment, revision });
            }
        }
    }
}
