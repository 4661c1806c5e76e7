//! Connects to the client API of the source cluster, and sends the requests that a copy needs.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};

use bytes::Bytes;
use etched_client::{Channel, Client, ClientConfig, Error, WatchError};
use etched_mvcc::KvHash;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::Event;
use prost::Message as _;
use tonic::Status;

use super::plan::{AttemptError, CopyError};

/// A client for the source cluster.
pub(super) struct Source {
    client: Client,
}

/// The source's status from a linearizable read, which reflects all previously acknowledged writes.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterStatus {
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
    /// The auth state, or `None` for etcd 3.4, which has no API to query it.
    pub(super) auth: Option<AuthState>,
}

/// The revision of users and roles, and whether authentication is enabled. Enabling authentication does not change that
/// revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AuthState {
    pub(super) enabled: bool,
    pub(super) revision: u64,
}

/// A connection to one member.
#[derive(Clone)]
pub(super) struct Session {
    channel: Channel,
    has_auth_status: bool,
}

impl From<etched_client::ClusterStatus> for ClusterStatus {
    fn from(status: etched_client::ClusterStatus) -> Self {
        let auth = AuthState { enabled: status.auth_enabled, revision: status.auth_revision };
        Self { cluster_id: status.cluster_id, revision: status.revision, auth: Some(auth) }
    }
}

impl Source {
    /// # Errors
    /// [`CopyError::Tls`].
    pub(super) fn new(access: &ClientConfig) -> Result<Self, CopyError> {
        Ok(Self { client: Client::new(access)? })
    }

    /// Whether credentials for a new login are configured.
    pub(super) fn has_user(&self) -> bool {
        self.client.user_name().is_some()
    }

    /// Connects to the next endpoint that can answer a linearizable read, and logs in.
    pub(super) async fn open(&mut self) -> Result<(Session, ClusterStatus), AttemptError> {
        let refusal = match self.client.connect().await {
            Err(refusal @ Error::Refused(_)) => refusal,
            connected => {
                let (channel, status) = connected?;
                self.client.fail_over();
                return Ok((Session { channel, has_auth_status: true }, status.into()));
            }
        };
        let channel = self.client.connect_to_any().await?;
        self.client.fail_over();
        let status = channel.member_status().await;
        if !status.is_ok_and(|status| status.version.starts_with("3.4.")) {
            return Err(refusal.into());
        }
        let session = Session { channel, has_auth_status: false };
        let now = session.status().await?;
        Ok((session, now))
    }
}

impl Session {
    /// Returns the source's status. The connected member has applied at least that revision.
    pub(super) async fn status(&self) -> Result<ClusterStatus, AttemptError> {
        let channel = &self.channel;
        if self.has_auth_status {
            return Ok(channel.status().await?.into());
        }
        let read = pb::RangeRequest {
            key: Bytes::from_static(&[0]),
            count_only: true,
            ..Default::default()
        };
        let header =
            channel.with_deadline(channel.kv().range(read)).await?.header.unwrap_or_default();
        Ok(ClusterStatus { cluster_id: header.cluster_id, revision: header.revision, auth: None })
    }

    /// Writes a snapshot into `file`. Calls `progress` with the received and the remaining bytes.
    pub(super) async fn snapshot(
        &self,
        file: &mut File,
        progress: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<(), AttemptError> {
        let mut parts = self.channel.snapshot().await?;
        let mut bytes = 0;
        while let Some(part) = parts.message().await? {
            file.write_all(&part.blob).map_err(|error| CopyError::Snapshot(error.to_string()))?;
            bytes += part.blob.len() as u64;
            progress(bytes, part.remaining_bytes);
        }
        Ok(())
    }

    /// Returns the connected member's HashKV at its current revision.
    pub(super) async fn hash(&self) -> Result<KvHash, AttemptError> {
        // Do not pass an explicit revision: etcd could return a hash cached at a compaction, which covers keys that no
        // longer exist.
        let request = pb::HashKvRequest { revision: 0 };
        let response = self.channel.maintenance().hash_kv(request).await?.into_inner();
        let revision = response.header.unwrap_or_default().revision;
        Ok(KvHash { hash: response.hash, compact_revision: response.compact_revision, revision })
    }

    /// Returns the active alarms, encoded as database rows.
    pub(super) async fn alarms(&self) -> Result<BTreeSet<Bytes>, AttemptError> {
        let alarms = self.channel.alarms().await?;
        Ok(alarms.iter().map(|alarm| alarm.encode_to_vec().into()).collect())
    }

    /// Ids of all leases.
    pub(super) async fn leases(&self) -> Result<Vec<i64>, AttemptError> {
        let response = self.channel.lease().lease_leases(pb::LeaseLeasesRequest {}).await?;
        Ok(response.into_inner().leases.iter().map(|lease| lease.id).collect())
    }

    /// The granted TTL of a lease in seconds; None if it has expired, even if it has not been revoked yet.
    pub(super) async fn granted_ttl(&self, id: i64) -> Result<Option<i64>, AttemptError> {
        Ok(Some(self.channel.granted_ttl(id).await?).filter(|ttl| *ttl > 0))
    }

    /// Watches all keys from this revision on.
    pub(super) async fn watch(&self, start_revision: i64) -> Result<Watch, AttemptError> {
        let responses =
            etched_client::Watch::start(&self.channel, &Bytes::new(), start_revision).await?;
        Ok(Watch { responses, buffered: Vec::new() })
    }
}

/// A watch on all keys.
pub(super) struct Watch {
    responses: etched_client::Watch,
    /// Events of a revision that is not complete yet.
    buffered: Vec<Event>,
}

impl Watch {
    /// Returns the next events, always as complete revisions. The result may be empty. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Vec<Event>, AttemptError> {
        let response = self.responses.next().await?;
        Ok(take_complete_revisions(&mut self.buffered, response.events, response.fragment))
    }
}

/// Adds `events` to `buffered`, and returns the events of all complete revisions.
fn take_complete_revisions(
    buffered: &mut Vec<Event>,
    events: Vec<Event>,
    is_fragment: bool,
) -> Vec<Event> {
    let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    buffered.extend(events);
    let incomplete = buffered.last().map(revision).filter(|_| is_fragment);
    let complete_count = incomplete.map_or(buffered.len(), |incomplete| {
        buffered.partition_point(|event| revision(event) < incomplete)
    });
    buffered.drain(..complete_count).collect()
}

impl From<Error> for AttemptError {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable(_) | Error::Tls { .. } => Self::Unavailable(error.to_string()),
            Error::Unauthenticated(reason) => Self::Unauthenticated(reason),
            Error::PermissionDenied(reason) => CopyError::NotRoot(reason).into(),
            Error::Login(_) | Error::Refused(_) => CopyError::Refused(error.to_string()).into(),
        }
    }
}

impl From<WatchError> for AttemptError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Compacted(revision) => Self::Restart(format!(
                "the source was compacted at revision {revision} before the copy had reached it"
            )),
            WatchError::Failed(error) => error.into(),
        }
    }
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        Error::from(status).into()
    }
}

impl From<io::Error> for AttemptError {
    fn from(error: io::Error) -> Self {
        Self::Unavailable(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use etched_proto::authpb::UserAddOptions;
    use etched_proto::mvccpb::KeyValue;
    use etched_server::{Config, Listen};

    use super::super::UnversionedState;
    use super::*;

    use pb::alarm_request::AlarmAction;

    fn source_at(address: &str) -> Source {
        let access =
            ClientConfig { endpoints: vec![address.to_owned()], ..ClientConfig::default() };
        Source::new(&access).expect("a client without TLS needs no certificates")
    }

    #[test]
    fn final_source_check_detects_changes_that_keep_the_revision() {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let loopback = || vec![Listen::plain("127.0.0.1:0")];
        let data_dir = directory.path().join("data");
        let config = Config { data_dir, client: loopback(), peer: loopback(), ..Config::default() };
        let handle = etched_server::start(config).unwrap_or_else(|error| panic!("{error}"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime can be built").block_on(async {
            handle.ready().await.expect("the server is serving");
            let mut source = source_at(&handle.addresses()[0]);
            let (session, now) = source.open().await.ok().expect("the server is serving");
            let leases = BTreeSet::new();
            let alarms = BTreeSet::new();
            let mut copied = UnversionedState { auth: now.auth.unwrap(), leases, alarms };
            let mut compare_with_source =
                async |copied: &UnversionedState| copied.compare(&mut source).await.ok();
            assert_eq!(compare_with_source(&copied).await, Some((1, false)));

            let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
            session.channel.lease().lease_grant(grant).await.expect("the lease is granted");
            assert_eq!(compare_with_source(&copied).await, Some((1, true)));
            copied.leases.insert(7);
            assert_eq!(compare_with_source(&copied).await, Some((1, false)));

            let action = AlarmAction::Activate.into();
            let alarm = pb::AlarmType::Nospace.into();
            let alarm_request = pb::AlarmRequest { action, member_id: 1, alarm };
            session.channel.maintenance().alarm(alarm_request).await.expect("the alarm is raised");
            assert_eq!(compare_with_source(&copied).await, Some((1, true)));
            copied.alarms = session.alarms().await.ok().expect("the server is serving");
            assert_eq!(compare_with_source(&copied).await, Some((1, false)));

            let name = "root".to_owned();
            let mut auth = session.channel.auth();
            let options = Some(UserAddOptions { no_password: true });
            let user = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
            auth.user_add(user).await.expect("the user is added");
            let role = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
            auth.user_grant_role(role).await.expect("the role is granted");
            copied.auth = session.status().await.ok().expect("the server is serving").auth.unwrap();
            assert_eq!(compare_with_source(&copied).await, Some((1, false)));
            auth.auth_enable(pb::AuthEnableRequest {}).await.expect("the root user exists");
            assert_eq!(compare_with_source(&copied).await, Some((1, true)));
        });
        handle.stop();
    }

    #[test]
    fn fragmented_revision_is_buffered_until_complete() {
        let events_at = |revisions: &[i64]| -> Vec<Event> {
            let event = |&mod_revision: &i64| Event {
                kv: Some(KeyValue { mod_revision, ..KeyValue::default() }),
                ..Event::default()
            };
            revisions.iter().map(event).collect()
        };
        let mut buffered = Vec::new();
        assert_eq!(
            take_complete_revisions(&mut buffered, events_at(&[2, 3, 3]), true),
            events_at(&[2])
        );
        assert_eq!(take_complete_revisions(&mut buffered, events_at(&[3]), true), events_at(&[]));
        assert_eq!(
            take_complete_revisions(&mut buffered, events_at(&[3, 4]), false),
            events_at(&[3, 3, 3, 3, 4])
        );
        assert_eq!(take_complete_revisions(&mut buffered, events_at(&[]), false), events_at(&[]));
    }
}
