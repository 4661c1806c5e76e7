//! Queries the status of all peers. The collected responses are called a survey.

use std::time::Duration;

use etched_cluster::member::Member;
use etched_settings::Config;
use futures_util::future::join_all;

use crate::peers::links::client::{PeerClient, PeerRequest};
use crate::repair::evidence::damage::FullDisk;
use crate::repair::evidence::files::PeersFile;
use crate::repair::evidence::history::LogHistory;
use crate::repair::protocol::{
    self, CallError, Caller, ClusterView, STATUS, Standby, Status, StatusRequest,
};

/// Returns the URLs of each peer: from the saved membership if there is one, otherwise from `--initial-cluster`.
pub fn remote_peer_urls(config: &Config, saved: Option<&PeersFile>) -> Vec<Vec<String>> {
    let configured = config.first_members().into_iter().filter(|member| member.name != config.name);
    let all_urls: Vec<Vec<String>> = match saved {
        Some(PeersFile { member_id, members, .. }) => members
            .iter()
            .filter(|member| member.id != *member_id)
            .map(|member| member.peer_urls.clone())
            .collect(),
        None => configured.map(|member| member.peer_urls).collect(),
    };
    let is_own = |url: &String| config.advertise_peer_urls.contains(url);
    all_urls.into_iter().filter(|urls| !urls.iter().any(is_own)).collect()
}

/// Each peer's URLs, with its status or the error from querying it.
#[derive(Debug, Default)]
pub struct Survey(pub(crate) Vec<(Vec<String>, Result<Status, CallError>)>);

impl Survey {
    /// Queries all `others` concurrently. `cluster_id` is the sender's cluster id, if known.
    pub async fn collect(
        client: &PeerClient,
        cluster_id: Option<u64>,
        others: &[Vec<String>],
        request: &StatusRequest,
        timeout: Duration,
    ) -> Self {
        let requests = others.iter().map(|urls| async {
            let status = match protocol::call(client, urls, STATUS, request, timeout).await {
                Err(CallError::Unsupported) => fetch_etcd_view(client, urls, timeout).await,
                status => status,
            };
            (urls.clone(), status.and_then(|status| check_owner(status, urls, cluster_id)))
        });
        Self(join_all(requests).await)
    }

    /// Returns the views of the running members.
    pub(crate) fn views(&self) -> impl Iterator<Item = &ClusterView> {
        self.0.iter().filter_map(|(_, status)| match status {
            Ok(Status::Running(view)) => Some(view),
            _ => None,
        })
    }

    /// Returns the views of the peers that may be in the same cluster as member `own` with `history`.
    pub(crate) fn with_same_history(
        &self,
        own: Caller,
        history: &LogHistory,
    ) -> impl Iterator<Item = &ClusterView> {
        self.views()
            .filter(move |view| view.cluster_id == own.cluster_id && !view.contradicts(history))
    }

    /// Returns the views of the peers that have the same cluster id as member `own`, but a different history.
    fn forked(&self, own: Caller, history: &LogHistory) -> impl Iterator<Item = &ClusterView> {
        self.views()
            .filter(move |view| view.cluster_id == own.cluster_id && view.contradicts(history))
    }

    pub(crate) fn forked_peer_urls(&self, own: Caller, history: &LogHistory) -> Vec<String> {
        self.forked(own, history).map(|view| view.peer_urls().join(",")).collect()
    }

    /// Returns whether a cluster with a different history is active and expects a member at `urls`. A peer that runs
    /// etcd counts as active even without a leader, because it would mix the two histories.
    pub(crate) fn has_active_fork(
        &self,
        own: Caller,
        urls: &[String],
        history: &LogHistory,
    ) -> bool {
        self.forked(own, history).any(|view| {
            (view.has_leader || view.history.is_none())
                && find_by_urls(&view.members, urls).is_some()
        })
    }

    /// Returns whether a quorum of a cluster with a different history is running and expects a member at `urls`. Unlike
    /// [`Self::has_active_fork`], this also holds while that cluster elects a leader.
    pub(crate) fn has_forked_quorum(
        &self,
        own: Caller,
        urls: &[String],
        history: &LogHistory,
    ) -> bool {
        let forked = || self.forked(own, history);
        forked().filter(|view| find_by_urls(&view.members, urls).is_some()).any(|view| {
            let voters = || view.members.iter().filter(|member| !member.is_learner);
            let running =
                voters().filter(|voter| forked().any(|other| other.member_id == voter.id));
            running.count() > voters().count() / 2
        })
    }

    /// Returns whether member `own` was replaced automatically, and the cluster still expects a member at `urls`.
    pub(crate) fn has_replaced(&self, own: Caller, urls: &[String], history: &LogHistory) -> bool {
        // A restore gives a member its original id again. The peers that replaced this id may not be restored yet.
        if history.restored.is_some() {
            return false;
        }
        self.with_same_history(own, history).any(|view| {
            view.removals.has_replaced(own.member_id)
                && (find_by_urls(&view.members, urls).is_some()
                    || view.removals.expects_rejoin(urls))
        })
    }

    /// Returns whether the responses show that the removal of `own`, a member of a restored cluster at `urls`, may be
    /// that of another cluster with the same ids. A silent peer shows nothing, and neither does a missing origin.
    pub(crate) fn may_be_foreign_removal(
        &self,
        own: Caller,
        urls: &[String],
        history: &LogHistory,
    ) -> bool {
        let removers = || {
            self.views().filter(|view| {
                view.cluster_id == own.cluster_id
                    && view.members.iter().all(|member| member.id != own.member_id)
            })
        };
        let origin_of = |log: &LogHistory| Some((log.origin?, log.from_empty_snapshot));
        let origins = || removers().filter_map(|view| origin_of(view.history.as_ref()?));
        let has_other_origin =
            origins().next().is_some() && origins().all(|other| Some(other) != origin_of(history));
        // If another member has served here before this one has had a leader, the peers may run etcd, or the same
        // snapshot may be restored for a second time.
        let has_successor = removers()
            .filter_map(|view| find_by_urls(&view.members, urls))
            .any(|member| !member.client_urls.is_empty());
        has_other_origin || history.is_unused() && has_successor
    }

    /// Returns whether the cluster can continue without the member whose disk is full. That is the case if the member
    /// is a learner, or if the running voters with enough space form a quorum. etcd peers do not report their free
    /// space, and are assumed to have enough.
    pub(crate) fn can_spare(&self, FullDisk { own, members, usable_bytes, .. }: &FullDisk) -> bool {
        // A small volume always has little space. If it has more free than the full one can hold at all, it is larger,
        // and may hold writes that the full member can never replay. Waiting for that member would then not end.
        let has_space =
            |view: &ClusterView| !view.has_little_space || view.free_bytes > *usable_bytes;
        let is_voter_with_space = |(urls, status): &&(Vec<String>, Result<Status, CallError>)| {
            matches!(status, Ok(Status::Running(view)) if view.cluster_id == own.cluster_id && has_space(view))
                && find_by_urls(members, urls).is_some_and(|member| !member.is_learner)
        };
        let voters = members.iter().filter(|member| !member.is_learner).count();
        self.0.iter().filter(is_voter_with_space).count() > voters / 2
            || members.iter().any(|member| member.id == own.member_id && member.is_learner)
    }

    /// Returns whether the peers can commit a membership change. etcd peers do not report whether they have a leader.
    pub(crate) fn has_quorum(&self) -> bool {
        self.views().filter(|view| view.has_leader || view.member_id == 0).any(|view| {
            let running = self.0.iter().filter(|(urls, status)| {
                matches!(status, Ok(Status::Running(other)) if other.cluster_id == view.cluster_id)
                    && find_by_urls(&view.members, urls).is_some_and(|member| !member.is_learner)
            });
            let voters = view.members.iter().filter(|member| !member.is_learner);
            view.is_confirmed || running.count() > voters.count() / 2
        })
    }

    /// Returns whether all peers are running and none of them satisfies `can_help`.
    pub(crate) fn no_peer_can_help(&self, can_help: impl Fn(&ClusterView) -> bool) -> bool {
        self.views().filter(|view| !can_help(view)).count() == self.0.len()
    }

    /// Returns the highest index that any peer with the same history has seen member `own` apply.
    pub fn applied_by(&self, own: Caller, history: &LogHistory) -> u64 {
        let verified = self.with_same_history(own, history).filter(|view| view.is_applied_verified);
        let indexes = verified.filter_map(|view| view.applied.get(&own.member_id));
        indexes.copied().max().unwrap_or(0)
    }

    /// Returns the member at `urls` from the member list of each running peer.
    pub(crate) fn listed_at(&self, urls: &[String]) -> impl Iterator<Item = &Member> {
        self.views().filter_map(|view| find_by_urls(&view.members, urls))
    }

    /// Returns a short description of each peer's status, for the operator.
    pub fn describe(&self) -> Vec<String> {
        let describe_peer = |(urls, status): &(Vec<String>, Result<Status, CallError>)| {
            let description = match status {
                Ok(Status::Running(view)) if view.is_confirmed => "runs".to_owned(),
                Ok(Status::Running(view)) if view.member_id == 0 => {
                    CallError::Unsupported.to_string()
                }
                // Not every survey asks for a confirmation.
                Ok(Status::Running(view)) if view.has_leader => "runs and has a leader".to_owned(),
                Ok(Status::Running(_)) => "runs without a quorum".to_owned(),
                Ok(Status::Standby(Standby { damage: None, .. })) => "has no data".to_owned(),
                Ok(Status::Standby(Standby { damage: Some(damage), .. })) => {
                    format!("waits too: {damage}")
                }
                Err(error) => format!("does not answer: {error}"),
            };
            format!("{} {description}", urls.join(","))
        };
        self.0.iter().map(describe_peer).collect()
    }
}

impl ClusterView {
    /// Returns the peer URLs of the responding member, according to its own member list.
    pub(crate) fn peer_urls(&self) -> &[String] {
        let member = self.members.iter().find(|member| member.id == self.member_id);
        member.map_or(&[], |member| &member.peer_urls)
    }

    /// Returns whether this member's history contradicts `other`. For an etcd member, the only known fact is which
    /// members have served clients.
    pub(crate) fn contradicts(&self, other: &LogHistory) -> bool {
        let has_served =
            |member: &Member| Some(member.id) == other.restored && !member.client_urls.is_empty();
        self.members.iter().any(has_served)
            || self.history.as_ref().is_some_and(|own| own.contradicts(other))
    }
}

/// The member that has one of these peer URLs.
pub(crate) fn find_by_urls<'m>(members: &'m [Member], urls: &[String]) -> Option<&'m Member> {
    members.iter().find(|member| member.peer_urls.iter().any(|url| urls.contains(url)))
}

/// Rejects a status from a process that is reachable at `urls` but does not own them.
///
/// Survey requests do not specify a recipient, because they must reach the owner of the URLs even if it has a new id, a
/// different cluster or a different history.
fn check_owner(
    status: Status,
    urls: &[String],
    cluster_id: Option<u64>,
) -> Result<Status, CallError> {
    let is_owner = match &status {
        Status::Running(view) => match find_by_urls(&view.members, urls) {
            // etcd does not report its id, and a member that has just joined does not list itself.
            Some(listed) => listed.id == view.member_id || view.peer_urls().is_empty(),
            // The cluster may list the member under a different URL by now.
            None => cluster_id.is_none_or(|id| id == view.cluster_id),
        },
        Status::Standby(Standby { peer_urls, .. }) => {
            peer_urls.iter().any(|url| urls.contains(url))
        }
    };
    is_owner
        .then_some(status)
        .ok_or_else(|| CallError::Failed("another server has its address".to_owned()))
}

/// Builds the status of a peer from etcd's `/members` endpoint.
async fn fetch_etcd_view(
    client: &PeerClient,
    urls: &[String],
    timeout: Duration,
) -> Result<Status, CallError> {
    let view = fetch_members(client, urls, timeout).await;
    view.map(Status::Running)
        .ok_or_else(|| CallError::Failed("it returned no member list".to_owned()))
}

/// Returns the cluster ID and the members that a peer of either kind reports at `/members`.
pub(crate) async fn fetch_members(
    client: &PeerClient,
    urls: &[String],
    timeout: Duration,
) -> Option<ClusterView> {
    let response = client.request_any(urls, &PeerRequest::get("/members"), timeout).await?;
    let id = response.headers.get(crate::peers::links::client::CLUSTER_ID)?.to_str().ok()?;
    Some(ClusterView {
        cluster_id: u64::from_str_radix(id, 16).ok()?,
        members: serde_json::from_slice(&response.body).ok()?,
        ..ClusterView::default()
    })
}
