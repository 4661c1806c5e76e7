//! Logs changes of members, cluster version and alarms, with etcd's messages and fields.
//!
//! Startup replays some entries. Their changes are not logged a second time ([`without_logging`]). Instead, [`state`]
//! logs the result.

use etched_cluster::conf_change::Change;
use etched_cluster::member::Member;
use etched_cluster::version::Version;
use etched_mvcc::Reader;
use etched_proto::etcdserverpb::AlarmType;
use etched_proto::keys;
use etched_system::binary_size_text;
use tracing::dispatcher::{self, Dispatch};

use crate::state::cluster::SharedCluster;
use crate::state::identity::Identity;

// Logged commands contain an endpoint placeholder. Without it, a pasted command would act on whichever cluster the
// operator's shell is configured for. They set the variable, because etcdctl rejects `--endpoints` if it is exported.
const NOSPACE_ADVICE: &str = "raise --quota-backend-bytes, or make space on a full disk, or delete keys and discard \
                              old revisions for good with ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl compact REVISION. Only \
                              if the alarm then stays, run ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl defrag and \
                              ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl alarm disarm";
const CORRUPT_ADVICE: &str = "compare the members (ETCDCTL_ENDPOINTS=MEMBER_URLS etcdctl endpoint hashkv --rev \
                              REVISION), remove the one that differs, run ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl alarm \
                              disarm, then add that member again with an empty data directory, and an empty --wal-dir \
                              if that is set";

/// Runs `work` without logging.
pub(crate) fn without_logging<T>(work: impl FnOnce() -> T) -> T {
    dispatcher::with_default(&Dispatch::none(), work)
}

/// Logs the members, the cluster version and the active alarms at the end of a replay.
pub(crate) fn state(identity: &Identity, cluster: &SharedCluster, reader: &Reader) {
    let cluster = cluster.read();
    let (cluster_id, local_id) = ids(identity);
    for member in cluster.members.values() {
        tracing::info!(
            "cluster-id" = cluster_id,
            "local-member-id" = local_id,
            "recovered-remote-peer-id" = %format!("{:x}", member.id),
            "recovered-remote-peer-urls" = ?member.peer_urls,
            "recovered-remote-peer-is-learner" = member.is_learner,
            "recovered/added member from store"
        );
    }
    if let Some(version) = Version::parse(&cluster.version) {
        tracing::info!("cluster-version" = version.short(), "set cluster version from store");
    }
    for (member, kind) in &cluster.alarms {
        alarm(reader, *member, *kind);
    }
}

/// Logs a membership change before it is applied.
pub(crate) fn change(identity: &Identity, cluster: &SharedCluster, change: &Change) {
    let (cluster_id, local_id) = ids(identity);
    let cluster = cluster.read().clone();
    let member_by_id = |id: &u64| cluster.members.get(id).cloned().unwrap_or_default();
    match change {
        Change::Add(Member { id, peer_urls, is_learner, .. }) => tracing::info!(
            "cluster-id" = cluster_id,
            "local-member-id" = local_id,
            "added-peer-id" = %format!("{id:x}"),
            "added-peer-peer-urls" = ?peer_urls,
            "added-peer-is-learner" = is_learner,
            "added member"
        ),
        Change::Promote(id) => tracing::info!(
            "cluster-id" = cluster_id,
            "local-member-id" = local_id,
            "promoted-member-id" = %format!("{id:x}"),
            "promote member"
        ),
        Change::Remove(id) => tracing::info!(
            "cluster-id" = cluster_id,
            "local-member-id" = local_id,
            "removed-remote-peer-id" = %format!("{id:x}"),
            "removed-remote-peer-urls" = ?member_by_id(id).peer_urls,
            "removed-remote-peer-is-learner" = member_by_id(id).is_learner,
            "removed member"
        ),
        Change::PeerUrls(id, urls) => tracing::info!(
            "cluster-id" = cluster_id,
            "local-member-id" = local_id,
            "updated-remote-peer-id" = %format!("{id:x}"),
            "updated-remote-peer-urls" = ?urls,
            "updated-remote-peer-is-learner" = member_by_id(id).is_learner,
            "updated member"
        ),
    }
}

/// Logs a change of the cluster version, or the initial version.
pub(crate) fn version(identity: &Identity, old_version: Option<&str>, new_version: &str) {
    let (cluster_id, local_id) = ids(identity);
    match old_version {
        None => tracing::info!(
            "cluster-id" = cluster_id,
            "local-member-id" = local_id,
            "cluster-version" = new_version,
            "set initial cluster version"
        ),
        Some(old_version) => tracing::info!(
            "cluster-id" = cluster_id,
            "local-member-id" = local_id,
            from = old_version,
            to = new_version,
            "updated cluster version"
        ),
    }
}

/// Logs that an alarm was raised, with advice for the operator. etcd has no equivalent message.
pub(crate) fn alarm(reader: &Reader, member: u64, kind: i32) {
    let member = format!("{member:x}");
    match AlarmType::try_from(kind) {
        Ok(AlarmType::Nospace) => tracing::warn!(
            alarm = "NOSPACE",
            "member-id" = member,
            largest = largest(reader),
            "what-to-do" = NOSPACE_ADVICE,
            "alarm NOSPACE: database space exceeded; writes are refused"
        ),
        Ok(AlarmType::Corrupt) => tracing::warn!(
            alarm = "CORRUPT",
            "member-id" = member,
            "what-to-do" = CORRUPT_ADVICE,
            "alarm CORRUPT: members hold different data; requests are refused"
        ),
        _ => tracing::warn!(alarm = kind, "member-id" = member, "an unknown alarm is raised"),
    }
}

/// Names the largest prefix, and the prefix or key that holds most of it.
fn largest(reader: &Reader) -> Option<String> {
    let (usage, _) = reader.usage(b"", 1).ok()?;
    let describe = |size| keys::describe(size, binary_size_text);
    match &usage.largest[..] {
        [] => None,
        [only] => Some(describe(only)),
        [outer, .., inner] => Some(format!("{}; in it {}", describe(outer), describe(inner))),
    }
}

/// Logs that an alarm is disarmed.
pub(crate) fn disarmed(member: u64, kind: i32) {
    let name = AlarmType::try_from(kind).map_or("unknown", |kind| kind.as_str_name());
    tracing::info!(alarm = name, "member-id" = %format!("{member:x}"), "alarm disarmed");
}

fn ids(identity: &Identity) -> (String, String) {
    let caller = identity.as_caller();
    (format!("{:x}", caller.cluster_id), format!("{:x}", caller.member_id))
}
