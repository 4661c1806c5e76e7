//! Lists the cluster's members with their metrics, and the diagnosis from the `etched-status` crate.

use std::sync::Arc;
use std::time::Duration;

use etched_client::Channel;
use etched_proto::etcdserverpb as pb;
use etched_status::{Report, diagnose};
use serde::Serialize;
use tokio::time::timeout;

use crate::error::StoreError;
use crate::metrics::Metrics;
use crate::store::Store;

/// Timeout for a member's response. A hung member accepts connections but never responds.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize)]
pub(crate) struct Members {
    /// The members, in the same order as the rows of the report.
    members: Vec<Member>,
    revision: Option<i64>,
    report: Report,
}

#[derive(Debug, Serialize)]
struct Member {
    id: String,
    name: String,
    urls: Vec<String>,
    /// Whether the console currently sends its reads to this member.
    is_read: bool,
    responds: bool,
    /// The reason why the member returned no status.
    error: Option<String>,
    /// `None` if the member does not serve metrics at its client URL.
    metrics: Option<Metrics>,
}

pub(crate) async fn members(store: &Arc<Store>) -> Members {
    let (cluster, member_list) = tokio::join!(store.observer.monitor(), list_with_timeout(store));
    let read =
        member_list.ok().and_then(|member_list| member_list.header).map(|header| header.member_id);
    let members = cluster.members.iter().map(|member| Member {
        id: format!("{:x}", member.listed.id),
        name: member.listed.name.clone(),
        urls: member.listed.client_urls.clone(),
        is_read: read == Some(member.listed.id),
        responds: member.responds(),
        error: member.error(),
        metrics: member.scrape().map(Metrics::from_scrape),
    });
    let headers = cluster.members.iter().filter_map(|member| member.status()?.header.as_ref());
    let revision = headers.map(|header| header.revision).max();
    Members { members: members.collect(), revision, report: diagnose(&cluster) }
}

/// Lists the members with a short timeout. The search for a responsive endpoint continues in the background for the
/// next call.
async fn list_with_timeout(store: &Arc<Store>) -> Result<pb::MemberListResponse, StoreError> {
    let mut has_permit = false;
    let listing = async {
        let permit = Arc::clone(&store.member_list_lock).lock_owned().await;
        has_permit = true;
        let store = Arc::clone(store);
        let task = tokio::spawn(async move {
            let _permit = permit;
            list(&store).await
        });
        task.await.unwrap_or(Err(StoreError::NoResponse))
    };
    let member_list = timeout(MEMBER_TIMEOUT, listing).await;
    member_list.unwrap_or_else(|_| {
        // A single timeout may be due to a large response. Fail over only if an earlier call is still waiting too.
        if !has_permit {
            store.abort_reads();
        }
        Err(StoreError::NoResponse)
    })
}

async fn list(store: &Store) -> Result<pb::MemberListResponse, StoreError> {
    let call = |channel: Channel| async move {
        let request = pb::MemberListRequest { linearizable: false };
        channel.cluster().member_list(request).await
    };
    store.read(call).await
}

async fn status(store: &Store) -> Result<pb::StatusResponse, StoreError> {
    let request =
        |channel: Channel| async move { channel.maintenance().status(pb::StatusRequest {}).await };
    store.read(request).await
}

/// Fails immediately if the member has no leader, since a request that needs one would block for a long time.
///
/// # Errors
/// [`StoreError::NoLeader`], or an error if the member does not respond.
pub(crate) async fn require_leader(store: &Store) -> Result<(), StoreError> {
    match status(store).await {
        Ok(status) if status.leader == 0 => Err(StoreError::NoLeader),
        Ok(_) | Err(StoreError::Denied | StoreError::Refused(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// The ID of the cluster.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn id(store: &Store) -> Result<u64, StoreError> {
    Ok(list(store).await?.header.map_or(0, |header| header.cluster_id))
}
