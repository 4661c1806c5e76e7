//! The members of the cluster, with their status, metrics and alarms.
//!
//! This must work when little else does. So it needs no leader, each step has a short time limit, and if no endpoint lists
//! the members, those of the last list are asked at their own URLs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_client::Channel;
use etched_proto::etcdserverpb as pb;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::StoreError;
use crate::metrics::Metrics;
use crate::store::Store;

/// Time for the answer of a member. One that hangs accepts connections, and never answers.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize)]
pub(crate) struct Members {
    cluster_id: String,
    members: Vec<Member>,
    alarms: Vec<Alarm>,
}

#[derive(Debug, Serialize)]
struct Member {
    id: String,
    name: String,
    urls: Vec<String>,
    is_learner: bool,
    /// Whether the page reads its keys from this member.
    is_read: bool,
    status: Option<Status>,
    /// Why there is no status.
    error: Option<String>,
    /// Whether the member answers, but tells this user no status.
    is_denied: bool,
    /// None if it does not serve them at its client URL.
    metrics: Option<Metrics>,
}

#[derive(Debug, Serialize)]
struct Status {
    version: String,
    is_leader: bool,
    has_leader: bool,
    revision: i64,
    database_bytes: i64,
    used_bytes: i64,
    /// 0 if the server is too old to say it.
    quota_bytes: i64,
    applied_index: u64,
    answer_millis: u128,
    #[serde(skip)]
    alarms: Vec<Alarm>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Alarm {
    member: String,
    alarm: String,
}

/// Reads an alarm among the errors of a member's status. A request for alarms needs a leader, and etcd writes each one
/// to its log. The text leaves out the id 0.
fn alarm(error: &str) -> Option<Alarm> {
    let field = |name| error.split_whitespace().find_map(|word| word.strip_prefix(name));
    let member: u64 = field("memberID:").unwrap_or("0").parse().ok()?;
    Some(Alarm { member: format!("{member:x}"), alarm: field("alarm:")?.to_owned() })
}

/// # Errors
/// [`StoreError`] if the members were never listed.
pub(crate) async fn members(store: &Arc<Store>) -> Result<Members, StoreError> {
    let (listed, is_new) = match list_soon(store).await {
        Ok(listed) => (listed, true),
        Err(error) => (store.last_members().ok_or(error)?, false),
    };
    let header = listed.header.unwrap_or_default();
    let mut asked = JoinSet::new();
    for member in listed.members {
        let (store, own) = (Arc::clone(store), is_new && member.id == header.member_id);
        asked.spawn(async move { ask(&store, member, own).await });
    }
    let mut members = asked.join_all().await;
    members.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    let metrics = members.iter().filter_map(|member| member.metrics.as_ref());
    let under_repair: Vec<_> = metrics.flat_map(|of| of.peers_under_repair.clone()).collect();
    for member in &mut members {
        if member.status.is_none() && under_repair.contains(&member.id) {
            member.metrics = Some(Metrics::under_repair());
        }
    }
    let answers = members.iter().filter_map(|member| member.status.as_ref());
    let mut alarms: Vec<_> = answers.flat_map(|status| status.alarms.clone()).collect();
    alarms.sort();
    alarms.dedup();
    Ok(Members { cluster_id: format!("{:x}", header.cluster_id), members, alarms })
}

/// Lists the members, or gives up soon. The search for an endpoint that answers goes on, for the next call.
async fn list_soon(store: &Arc<Store>) -> Result<pb::MemberListResponse, StoreError> {
    let mut has_turn = false;
    let listing = async {
        let turn = Arc::clone(&store.listing).lock_owned().await;
        has_turn = true;
        let store = Arc::clone(store);
        let task = tokio::spawn(async move {
            let _turn = turn;
            list(&store).await
        });
        task.await.unwrap_or(Err(StoreError::NoAnswer))
    };
    let listed = timeout(MEMBER_TIMEOUT, listing).await;
    listed.unwrap_or_else(|_| {
        // One late answer may only have waited behind a large one. Now an earlier call still waits for its answer.
        if !has_turn {
            store.leave_member();
        }
        Err(StoreError::NoAnswer)
    })
}

async fn list(store: &Store) -> Result<pb::MemberListResponse, StoreError> {
    let ask = |channel: Channel| async move {
        let request = pb::MemberListRequest { linearizable: false };
        channel.cluster().member_list(request).await
    };
    let listed = store.read(ask).await?;
    store.remember_members(&listed);
    Ok(listed)
}

async fn status(store: &Store) -> Result<pb::StatusResponse, StoreError> {
    let ask =
        |channel: Channel| async move { channel.maintenance().status(pb::StatusRequest {}).await };
    store.read(ask).await
}

async fn status_at(store: &Store, url: &str) -> Result<pb::StatusResponse, StoreError> {
    let mut client = store.member(url).await?.maintenance();
    Ok(client.status(pb::StatusRequest {}).await?.into_inner())
}

/// Fails at once if the member has no leader. A request that needs one would wait for a long time.
///
/// # Errors
/// [`StoreError::NoLeader`], or the member does not answer.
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

/// A member and its status. `own` is true for the member of the present connection.
async fn ask(store: &Store, member: pb::Member, own: bool) -> Member {
    // Through a tunnel, only the endpoint leads to this member, and the URL of another one can lead to any server.
    let url = member.client_ur_ls.first().filter(|_| !own).map(String::as_str);
    let (began, mut is_other) = (Instant::now(), false);
    let status = async {
        let status = match url {
            _ if own => status(store).await?,
            Some(url) => status_at(store, url).await?,
            None => return Err(StoreError::Refused("this member has not started yet".to_owned())),
        };
        is_other = status.header.as_ref().is_some_and(|header| header.member_id != member.id);
        match is_other {
            true => Err(StoreError::Refused("another server answers at its URL".to_owned())),
            false => Ok(Status::of(status, member.id, began.elapsed())),
        }
    };
    let page = async { if own || url.is_some() { store.metrics(url).await } else { None } };
    let (status, page) =
        tokio::join!(timeout(MEMBER_TIMEOUT, status), timeout(MEMBER_TIMEOUT, page));
    let status = status.unwrap_or(Err(StoreError::NoAnswer));
    let error = status.as_ref().err().map(|error| match error {
        StoreError::NoAnswer | StoreError::Unreachable(_) => {
            "This member does not answer.".to_owned()
        }
        error => error.sentence(),
    });
    Member {
        id: format!("{:x}", member.id),
        is_learner: member.is_learner,
        is_read: own,
        is_denied: matches!(status, Err(StoreError::Denied | StoreError::NoUser)),
        status: status.ok(),
        error,
        metrics: page.ok().flatten().filter(|_| !is_other).as_deref().map(Metrics::of),
        name: member.name,
        urls: member.client_ur_ls,
    }
}

impl Status {
    fn of(status: pb::StatusResponse, id: u64, took: Duration) -> Self {
        Self {
            version: status.version,
            is_leader: status.leader == id,
            has_leader: status.leader != 0,
            revision: status.header.map_or(0, |header| header.revision),
            database_bytes: status.db_size,
            used_bytes: status.db_size_in_use,
            quota_bytes: status.db_size_quota,
            applied_index: status.raft_applied_index,
            answer_millis: took.as_millis(),
            alarms: status.errors.iter().filter_map(|error| alarm(error)).collect(),
        }
    }
}
