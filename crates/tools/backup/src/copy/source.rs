//! Reads the state of the source that can change without a new revision. A backup only records that state, whereas a
//! copy must end with exactly the same. Unlike a backup, a copy also supports etcd 3.4.

use std::collections::BTreeSet;

use bytes::Bytes;
use etched_proto::etcdserverpb as pb;
use prost::Message as _;

use crate::follow::{Cluster, ClusterError, Session};
use crate::format::Auth;

/// A connection to one member of the source.
pub(super) struct Source {
    pub(super) session: Session,
    pub(super) cluster_id: u64,
    is_etcd_3_4: bool,
}

/// The source's status from a linearizable read. The connected member has applied at least this state.
pub(super) struct SourceStatus {
    pub(super) revision: i64,
    /// `None` for etcd 3.4, which has no API to query it.
    pub(super) auth: Option<Auth>,
}

/// The parts of a copy that can change without a new revision.
pub(super) struct UnversionedState {
    pub(super) auth: Auth,
    pub(super) leases: BTreeSet<i64>,
    pub(super) alarms: BTreeSet<Bytes>,
}

impl Source {
    /// Connects to a member that can answer a linearizable read, and logs in.
    pub(super) async fn connect(cluster: &Cluster) -> Result<Self, ClusterError> {
        let refusal = match cluster.connect().await {
            Err(refusal @ ClusterError::Refused(_)) => refusal,
            connected => {
                let (session, now) = connected?;
                return Ok(Self { session, cluster_id: now.cluster_id, is_etcd_3_4: false });
            }
        };
        let channel = cluster.client.connect_to_any().await?;
        let status = channel.member_status().await.ok();
        let status = status.filter(|status| status.version.starts_with("3.4.")).ok_or(refusal)?;
        let cluster_id = status.header.unwrap_or_default().cluster_id;
        let session = Session { channel };
        // Without a linearizable read, a snapshot could come from a member that lags.
        session.revision().await?;
        Ok(Self { session, cluster_id, is_etcd_3_4: true })
    }

    pub(super) async fn status(&self) -> Result<SourceStatus, ClusterError> {
        if self.is_etcd_3_4 {
            return Ok(SourceStatus { revision: self.session.revision().await?, auth: None });
        }
        let now = self.session.observe().await?;
        Ok(SourceStatus { revision: now.revision, auth: Some(now.auth) })
    }

    /// Returns the active alarms, encoded as database rows.
    pub(super) async fn alarms(&self) -> Result<BTreeSet<Bytes>, ClusterError> {
        let alarms = self.session.channel.alarms().await?;
        Ok(alarms.iter().map(|alarm| alarm.encode_to_vec().into()).collect())
    }

    /// Returns the IDs of all leases.
    pub(super) async fn leases(&self) -> Result<Vec<i64>, ClusterError> {
        let response = self.session.channel.lease().lease_leases(pb::LeaseLeasesRequest {}).await?;
        Ok(response.into_inner().leases.iter().map(|lease| lease.id).collect())
    }
}

impl UnversionedState {
    /// Returns the source's current revision, and whether its unversioned state has changed.
    pub(super) async fn compare(&self, cluster: &Cluster) -> Result<(i64, bool), ClusterError> {
        let source = Source::connect(cluster).await?;
        let now = source.status().await?;
        // Check auth first: if the source has enabled authentication since, it may reject the other requests.
        let changed = now.auth.is_some_and(|auth| auth != self.auth)
            || source.alarms().await? != self.alarms
            || source.leases().await?.iter().any(|lease| !self.leases.contains(lease));
        Ok((now.revision, changed))
    }
}

#[cfg(test)]
mod tests {
    use etched_client::ClientConfig;
    use etched_proto::authpb::UserAddOptions;
    use etched_server::Config;

    use super::*;

    use pb::alarm_request::AlarmAction;

    #[test]
    fn final_source_check_detects_changes_that_keep_the_revision() {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let config = Config::in_directory(directory.path().join("data"));
        let handle = etched_server::start(config).unwrap_or_else(|error| panic!("{error}"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime can be built").block_on(async {
            handle.ready().await.expect("the server is serving");
            let endpoints = handle.client_urls().to_vec();
            let cluster = Cluster::new(&ClientConfig { endpoints, ..Default::default() }).unwrap();
            let source = Source::connect(&cluster).await.unwrap();
            let session = &source.session;
            let leases = BTreeSet::new();
            let alarms = BTreeSet::new();
            let auth = session.observe().await.unwrap().auth;
            let mut copied = UnversionedState { auth, leases, alarms };
            let compare_with_source =
                async |copied: &UnversionedState| copied.compare(&cluster).await.ok();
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
            copied.alarms = source.alarms().await.unwrap();
            assert_eq!(compare_with_source(&copied).await, Some((1, false)));

            let name = "root".to_owned();
            let mut auth = session.channel.auth();
            let options = Some(UserAddOptions { no_password: true });
            let user = pb::AuthUserAddRequest { name: name.clone(), options, ..Default::default() };
            auth.user_add(user).await.expect("the user is added");
            let role = pb::AuthUserGrantRoleRequest { user: name.clone(), role: name };
            auth.user_grant_role(role).await.expect("the role is granted");
            copied.auth = session.observe().await.unwrap().auth;
            assert_eq!(compare_with_source(&copied).await, Some((1, false)));
            auth.auth_enable(pb::AuthEnableRequest {}).await.expect("the root user exists");
            assert_eq!(compare_with_source(&copied).await, Some((1, true)));
        });
        handle.stop();
    }
}
