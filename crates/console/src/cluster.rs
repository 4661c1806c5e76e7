//! Members, alarms and leases of the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_client::Channel;
use etched_proto::etcdserverpb as pb;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::store::{Store, StoreError};

/// Time for the status of another member. A member that hangs accepts connections, and never answers.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Leases whose remaining time is asked for one answer, and the time for it.
const LEASES_ASKED_MAX: usize = 500;
const LEASES_TIME_MAX: Duration = Duration::from_secs(2);
/// Leases in one answer, those that end first.
const LEASES_SHOWN_MAX: usize = 20;

/// A write is answered after a majority has synced its log, so this histogram shows what writes wait for.
const SYNC_BUCKET: &str = "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"";

#[derive(Debug, Serialize)]
pub(crate) struct Members {
    cluster_id: String,
    revision: i64,
    members: Vec<Member>,
    alarms: Vec<Alarm>,
}

#[derive(Debug, Serialize)]
struct Member {
    id: String,
    name: String,
    urls: Vec<String>,
    is_learner: bool,
    status: Option<Status>,
    /// Why there is no status.
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct Status {
    version: String,
    is_leader: bool,
    database_bytes: i64,
    used_bytes: i64,
    /// 0 if the server is too old to say it.
    quota_bytes: i64,
    raft_term: u64,
    raft_index: u64,
    applied_index: u64,
    errors: Vec<String>,
    answer_millis: u128,
}

#[derive(Debug, Serialize)]
struct Alarm {
    member: String,
    alarm: String,
}

/// Reads an alarm among the errors of a member's status. A request for alarms needs a leader, and etcd writes each one
/// to its log.
fn alarm(error: &str) -> Option<Alarm> {
    let mut words = error.split_whitespace();
    let member: u64 = words.next()?.strip_prefix("memberID:")?.parse().ok()?;
    let alarm = words.next()?.strip_prefix("alarm:")?.to_owned();
    Some(Alarm { member: format!("{member:x}"), alarm })
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn members(store: &Arc<Store>) -> Result<Members, StoreError> {
    let listed = list(store).await?;
    let header = listed.header.unwrap_or_default();
    let mut asked = JoinSet::new();
    for (place, member) in listed.members.into_iter().enumerate() {
        let (store, own) = (Arc::clone(store), member.id == header.member_id);
        asked.spawn(async move { (place, ask(&store, member, own).await) });
    }
    let mut members = asked.join_all().await;
    members.sort_by_key(|(place, _)| *place);
    let mut alarms = Vec::new();
    for answer in members.iter_mut().filter_map(|(_, member)| member.status.as_mut()) {
        alarms.extend(answer.errors.iter().filter_map(|error| alarm(error)));
        answer.errors.retain(|error| alarm(error).is_none());
    }
    let status = status(store).await?;
    let members = members.into_iter().map(|(_, member)| member).collect();
    let revision = status.header.map_or(0, |header| header.revision);
    Ok(Members { cluster_id: format!("{:x}", header.cluster_id), revision, members, alarms })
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

/// The ID of the cluster.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn id(store: &Store) -> Result<u64, StoreError> {
    Ok(list(store).await?.header.map_or(0, |header| header.cluster_id))
}

/// A member and its status. `own` is true for the member of the present connection.
async fn ask(store: &Store, member: pb::Member, own: bool) -> Member {
    let began = Instant::now();
    let answer = match member.client_ur_ls.first() {
        _ if own => status(store).await,
        None => Err(StoreError::Refused("this member has not started yet".to_owned())),
        Some(url) => timeout(STATUS_TIMEOUT, status_at(store, url))
            .await
            .unwrap_or_else(|_| Err(StoreError::Refused("this member does not answer".to_owned()))),
    };
    // Through a tunnel, the URL of a member can lead to another server.
    let is_other = |status: &pb::StatusResponse| {
        status.header.as_ref().is_some_and(|header| header.member_id != member.id)
    };
    let answer = match answer {
        Ok(status) if is_other(&status) => {
            Err(StoreError::Refused("another server answers at the URL of this member".to_owned()))
        }
        answer => answer,
    };
    let (status, error) = match answer {
        Ok(status) => (Some(Status::of(status, member.id, began.elapsed())), None),
        Err(error) => (None, Some(error.to_string())),
    };
    Member {
        id: format!("{:x}", member.id),
        name: member.name,
        urls: member.client_ur_ls,
        is_learner: member.is_learner,
        status,
        error,
    }
}

impl Status {
    fn of(status: pb::StatusResponse, id: u64, took: Duration) -> Self {
        Self {
            version: status.version,
            is_leader: status.leader == id,
            database_bytes: status.db_size,
            used_bytes: status.db_size_in_use,
            quota_bytes: status.db_size_quota,
            raft_term: status.raft_term,
            raft_index: status.raft_index,
            applied_index: status.raft_applied_index,
            errors: status.errors,
            answer_millis: took.as_millis(),
        }
    }
}

/// How long a member has needed to sync its log, since its start.
#[derive(Debug, Serialize)]
pub(crate) struct Syncs {
    member: String,
    /// Upper limits in seconds, and the number of syncs up to each. The last one has all syncs.
    buckets: Vec<(String, f64)>,
}

/// Members that do not serve their metrics at their client URL are left out.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn syncs(store: &Arc<Store>) -> Result<Vec<Syncs>, StoreError> {
    let mut asked = JoinSet::new();
    let listed = list(store).await?;
    let own = listed.header.map_or(0, |header| header.member_id);
    for member in listed.members {
        let store = Arc::clone(store);
        asked.spawn(async move {
            // Through a tunnel, only the endpoint leads to the member.
            let url = if member.id == own { None } else { Some(&**member.client_ur_ls.first()?) };
            let page = store.metrics(url).await.ok()?;
            Some(Syncs { member: member.name, buckets: buckets(&page) })
        });
    }
    let mut all: Vec<Syncs> = asked.join_all().await.into_iter().flatten().collect();
    all.sort_by(|a, b| a.member.cmp(&b.member));
    Ok(all)
}

fn buckets(page: &str) -> Vec<(String, f64)> {
    let lines = page.lines().filter_map(|line| line.strip_prefix(SYNC_BUCKET));
    let bucket = |line: &str| {
        let (limit, count) = line.split_once("\"} ")?;
        Some((limit.to_owned(), count.parse().ok()?))
    };
    lines.filter_map(bucket).collect()
}

async fn list(store: &Store) -> Result<pb::MemberListResponse, StoreError> {
    let ask = |channel: Channel| async move {
        let request = pb::MemberListRequest { linearizable: false };
        channel.cluster().member_list(request).await
    };
    store.read(ask).await
}

#[derive(Debug, Serialize)]
pub(crate) struct Leases {
    count: usize,
    /// How many of them were asked for their time.
    asked: usize,
    /// Those that end first.
    soonest: Vec<Lease>,
}

#[derive(Debug, Serialize)]
struct Lease {
    id: String,
    seconds: i64,
    granted_seconds: i64,
}

/// # Errors
/// [`StoreError`].
pub(crate) async fn leases(store: &Store) -> Result<Leases, StoreError> {
    let began = Instant::now();
    let listed = store
        .read(|channel: Channel| async move {
            channel.lease().lease_leases(pb::LeaseLeasesRequest {}).await
        })
        .await?;
    let mut leases = Leases { count: listed.leases.len(), asked: 0, soonest: Vec::new() };
    for lease in listed.leases.iter().take(LEASES_ASKED_MAX) {
        if began.elapsed() > LEASES_TIME_MAX {
            break;
        }
        let request = pb::LeaseTimeToLiveRequest { id: lease.id, keys: false };
        let ask =
            |channel: Channel| async move { channel.lease().lease_time_to_live(request).await };
        let answer = store.read(ask).await?;
        leases.asked += 1;
        // A lease that has just ended has a negative time.
        if answer.ttl >= 0 {
            let id = format!("{:016x}", lease.id);
            let (seconds, granted_seconds) = (answer.ttl, answer.granted_ttl);
            leases.soonest.push(Lease { id, seconds, granted_seconds });
        }
    }
    leases.soonest.sort_by_key(|lease| lease.seconds);
    leases.soonest.truncate(LEASES_SHOWN_MAX);
    Ok(leases)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_histogram_of_syncs_is_found_among_the_metrics() {
        let page = "# TYPE etcd_disk_wal_fsync_duration_seconds histogram\n\
                    etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 5\n\
                    etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 1.2e+06\n\
                    etcd_disk_wal_fsync_duration_seconds_sum 0.01\n";
        assert_eq!(buckets(page), [("0.001".to_owned(), 5.0), ("+Inf".to_owned(), 1.2e6)]);
    }
}
