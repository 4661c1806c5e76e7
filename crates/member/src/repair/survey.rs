//! Asks the other members what they are doing, before this one starts. This module has both sides.

use std::time::Duration;

use etched_cluster::initial::ClusterState;
use etched_cluster::member::Member;
use tokio::task::JoinSet;

use super::files::Peers;
use super::protocol::{self, CallError, Caller, ClusterView, STATUS, Status, StatusRequest};
use super::{AUTO_JOIN, SELF_REPAIR};
use crate::bootstrap::initial_cluster::InitialCluster;
use crate::config::Config;
use crate::member_state::MemberState;
use crate::peers::ask::{PeerClient, PeerRequest};

/// The status of this running member.
pub async fn status(shared: &MemberState, request: StatusRequest) -> Status {
    let members: Vec<Member> = shared.cluster.read().members.values().cloned().collect();
    if let Some(member) = at(&members, &request.waiting) {
        shared.repair.note_repair_of(member.id);
    }
    let read =
        tokio::time::timeout(shared.config.election_timeout, shared.wait_for_linearizable_read());
    let is_confirmed = request.confirm && shared.leader() != 0 && read.await == Ok(Ok(()));
    Status::Running(ClusterView {
        cluster_id: shared.cluster_id,
        member_id: shared.member_id,
        members: shared.cluster.read().members.values().cloned().collect(),
        is_leader: shared.is_leader(),
        is_confirmed,
        sends_store: shared.config.is_on(SELF_REPAIR),
        admits: shared.config.is_on(AUTO_JOIN),
        applied: shared.repair.applied.lock().clone(),
    })
}

/// The peer URLs of each other member: those that this member last knew, or else those of `--initial-cluster`.
pub fn others(config: &Config, known: Option<&Peers>) -> Vec<Vec<String>> {
    let configured = config.first_members().into_iter().filter(|member| member.name != config.name);
    let all: Vec<Vec<String>> = match known {
        Some(Peers { member_id, members, .. }) => {
            members.iter().filter(|of| of.id != *member_id).map(|of| of.peer_urls.clone()).collect()
        }
        None => configured.map(|member| member.peer_urls).collect(),
    };
    let is_own = |url: &String| config.advertise_peer_urls.contains(url);
    all.into_iter().filter(|urls| !urls.iter().any(is_own)).collect()
}

/// The peer URLs of each other member, and its status or why it has given none.
#[derive(Debug, Default)]
pub struct Survey(Vec<(Vec<String>, Result<Status, CallError>)>);

/// What a member without data has to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstStart {
    /// It starts as its flags say.
    AsConfigured,
    /// A cluster runs, and the member asks it for a new id.
    Join,
    /// It cannot tell yet whether it has lost its data.
    Wait,
}

impl Survey {
    /// Asks all `others` at the same time.
    pub async fn take(
        client: &PeerClient,
        others: &[Vec<String>],
        request: &StatusRequest,
        wait: Duration,
    ) -> Self {
        let mut asking = JoinSet::new();
        for urls in others {
            let (client, urls, request) = (client.clone(), urls.clone(), request.clone());
            asking.spawn(async move {
                let status = match protocol::call(&client, &urls, STATUS, &request, wait).await {
                    Err(CallError::Unsupported) if request.confirm => {
                        view_of_etcd(&client, &urls, wait).await
                    }
                    status => status,
                };
                (urls, status)
            });
        }
        let mut answers = asking.join_all().await;
        answers.sort_by(|one, other| one.0.cmp(&other.0));
        Self(answers)
    }

    fn views(&self) -> impl Iterator<Item = (&[String], &ClusterView)> {
        self.0.iter().filter_map(|(urls, status)| match status {
            Ok(Status::Running(view)) => Some((&urls[..], view)),
            _ => None,
        })
    }

    /// The URLs of the member that should help, among those that `can`. All who need help choose the same one, so that
    /// it can help one after the other: the leader, or else the member with the lowest id.
    pub fn helper(&self, can: impl Fn(&ClusterView) -> bool) -> Option<&[String]> {
        let able = self.views().filter(|(_, view)| view.is_confirmed && can(view));
        able.min_by_key(|(_, view)| (!view.is_leader, view.member_id)).map(|(urls, _)| urls)
    }

    /// Whether all others run, and none of them `can` help.
    pub fn is_hopeless(&self, can: impl Fn(&ClusterView) -> bool) -> bool {
        self.views().filter(|(_, view)| !can(view)).count() == self.0.len()
    }

    /// The highest index that any member knows this one to have applied.
    pub fn applied_by(&self, own: Caller) -> u64 {
        let views = self.views().filter(|(_, view)| view.cluster_id == own.cluster_id);
        views.filter_map(|(_, view)| view.applied.get(&own.member_id).copied()).max().unwrap_or(0)
    }

    /// The id that the others have for these peer URLs.
    pub fn id_at(&self, urls: &[String]) -> Option<u64> {
        self.views().find_map(|(_, view)| at(&view.members, urls)).map(|member| member.id)
    }

    /// Whether the member at these URLs has served clients.
    pub fn has_served(&self, urls: &[String]) -> bool {
        let mut members = self.views().filter_map(|(_, view)| at(&view.members, urls));
        members.any(|member| !member.client_urls.is_empty())
    }

    /// Decides for a member without data. It may take its configured id only if it has never served under it. Any one of
    /// the others may be the only one that knows, so all must answer, or a quorum must confirm an answer.
    pub fn first_start(&self, config: &Config) -> FirstStart {
        let is_new = config.initial_cluster_state == ClusterState::New;
        let configured = InitialCluster::of_new(config).ok().filter(|_| is_new);
        let needs_new_id = self.views().any(|(_, view)| {
            configured.as_ref().is_none_or(|own| {
                let is_member = view.members.iter().any(|member| member.id == own.member_id);
                view.cluster_id != own.cluster_id || view.is_confirmed && !is_member
            })
        });
        if needs_new_id || self.has_served(&config.advertise_peer_urls) {
            return FirstStart::Join;
        }
        let is_sound = |status: &Result<Status, CallError>| {
            matches!(status, Ok(Status::Running(_) | Status::Standby { damage: None, .. }))
        };
        let is_certain = self.0.iter().all(|(_, status)| is_sound(status))
            || self.views().any(|(_, view)| view.is_confirmed);
        if is_new && is_certain { FirstStart::AsConfigured } else { FirstStart::Wait }
    }

    /// One phrase for each other member.
    pub fn describe(&self) -> Vec<String> {
        let phrase = |(urls, status): &(Vec<String>, Result<Status, CallError>)| {
            let what = match status {
                Ok(Status::Running(view)) if view.is_confirmed => "runs".to_owned(),
                Ok(Status::Running(view)) if view.member_id == 0 => {
                    CallError::Unsupported.to_string()
                }
                Ok(Status::Running(_)) => "runs without a quorum".to_owned(),
                Ok(Status::Standby { damage: None, .. }) => "has no data".to_owned(),
                Ok(Status::Standby { damage: Some(damage), .. }) => format!("is damaged: {damage}"),
                Err(error) => format!("does not answer: {error}"),
            };
            format!("{} {what}", urls.join(","))
        };
        self.0.iter().map(phrase).collect()
    }
}

/// The member that has one of these peer URLs.
pub(super) fn at<'m>(members: &'m [Member], urls: &[String]) -> Option<&'m Member> {
    members.iter().find(|member| member.peer_urls.iter().any(|url| urls.contains(url)))
}

/// What etcd's own protocol tells.
async fn view_of_etcd(
    client: &PeerClient,
    urls: &[String],
    wait: Duration,
) -> Result<Status, CallError> {
    let response = client.ask_any(urls, &PeerRequest::get("/members"), wait).await;
    let view = response.and_then(|response| {
        let id = response.headers.get(crate::corruption::CLUSTER_ID)?.to_str().ok()?;
        Some(ClusterView {
            cluster_id: u64::from_str_radix(id, 16).ok()?,
            members: serde_json::from_slice(&response.body).ok()?,
            ..ClusterView::default()
        })
    });
    view.map(Status::Running).ok_or_else(|| CallError::Failed("it names no members".to_owned()))
}

#[cfg(test)]
mod tests {
    use etched_cluster::initial::InitialMember;

    use super::*;

    fn config() -> Config {
        let member = |name: &str| InitialMember {
            name: name.to_owned(),
            peer_urls: vec![format!("http://{name}:1")],
        };
        Config {
            name: "a".to_owned(),
            advertise_peer_urls: member("a").peer_urls,
            initial_cluster: ["a", "b", "c"].map(member).into(),
            ..Config::default()
        }
    }

    fn view(change: impl FnOnce(&mut ClusterView)) -> Result<Status, CallError> {
        let begins = InitialCluster::of_new(&config()).expect("three members");
        let mut view = ClusterView {
            cluster_id: begins.cluster_id,
            members: begins.first,
            ..ClusterView::default()
        };
        change(&mut view);
        Ok(Status::Running(view))
    }

    #[test]
    fn a_member_without_data_takes_its_configured_id_only_if_it_surely_never_served() {
        use FirstStart::{AsConfigured, Join, Wait};
        let standby = |damage: Option<&str>| {
            Ok(Status::Standby { damage: damage.map(str::to_owned), nonce: 1 })
        };
        let silent = || Err(CallError::Failed("refused".to_owned()));
        let served = |view: &mut ClusterView| {
            view.members.iter_mut().for_each(|member| member.client_urls.push("url".to_owned()));
        };
        let removed = |view: &mut ClusterView| {
            view.is_confirmed = true;
            view.members.retain(|member| member.name != "a");
        };
        for (statuses, wanted) in [
            ([standby(None), standby(None)], AsConfigured),
            ([standby(None), view(|_| ())], AsConfigured),
            ([silent(), view(|view| view.is_confirmed = true)], AsConfigured),
            ([standby(None), silent()], Wait),
            ([standby(None), standby(Some("a checksum"))], Wait),
            ([silent(), view(|_| ())], Wait),
            ([silent(), view(served)], Join),
            ([silent(), view(removed)], Join),
            ([standby(None), view(|view| view.cluster_id += 1)], Join),
        ] {
            let survey = Survey(statuses.into_iter().map(|status| (Vec::new(), status)).collect());
            assert_eq!(survey.first_start(&config()), wanted, "{survey:?}");
        }
    }
}
