//! Decides what a member without data does, based on its peers' responses.
//!
//! | the peers | action with the `AutoJoin` gate |
//! | --- | --- |
//! | know that the member at the local URLs has served clients | request a new id |
//! | are empty, or run the cluster that the flags describe and that began empty | form that cluster with them |
//! | list this member, and it has never served clients | take that id, as in etcd: without a quorum or a token |
//! | run a different cluster | request a new id |
//!
//! Any peer may be the only one that knows these facts. So either all peers must respond or a quorum must confirm a
//! response, unless the operator has set `--initial-cluster-state existing`.

use etched_cluster::initial::ClusterState;
use etched_datadir::error::StartError;
use etched_settings::Config;

use crate::repair::evidence::history::EMPTY_ORIGIN;
use crate::repair::protocol::survey::{self, Survey};
use crate::repair::protocol::{ClusterView, Joined, Standby, Status};
use crate::start::bootstrap::initial_cluster::InitialCluster;

#[derive(Debug)]
pub(super) enum FirstStart {
    Bootstrap,
    Added(Joined),
    Join,
    Wait,
}

pub(super) fn decide(config: &Config, survey: &Survey) -> FirstStart {
    if has_served(config, survey) {
        return FirstStart::Join;
    }
    let is_new = config.initial_cluster_state == ClusterState::New;
    let confirmed = survey.views().find(|view| view.is_confirmed);
    let all_responded = survey.0.iter().all(|(_, status)| {
        matches!(status, Ok(Status::Running(_) | Status::Standby(Standby { damage: None, .. })))
    });
    if is_new && !all_responded && confirmed.is_none() {
        return FirstStart::Wait;
    }
    let is_configured = |initial: InitialCluster| {
        survey.views().all(|view| {
            view.cluster_id == initial.cluster_id
                && !was_restored(view)
                && view.members.iter().any(|member| member.id == initial.member_id)
        })
    };
    // If the flags describe no valid cluster or name no peer to join, proceed and let startup report the error.
    if survey.0.is_empty()
        || is_new && InitialCluster::for_new_cluster(config).map_or(true, is_configured)
    {
        return FirstStart::Bootstrap;
    }
    let mut views = survey.views().filter(|view| view.is_confirmed || confirmed.is_none());
    let added = views.find_map(|view| {
        let member_id = survey::find_by_urls(&view.members, &config.advertise_peer_urls)?.id;
        Some(Joined { cluster_id: view.cluster_id, member_id, members: view.members.clone() })
    });
    added.map_or(FirstStart::Join, FirstStart::Added)
}

/// Returns whether the member listed at the local peer URLs has served clients.
pub(super) fn has_served(config: &Config, survey: &Survey) -> bool {
    survey.listed_at(&config.advertise_peer_urls).any(|member| !member.client_urls.is_empty())
}

/// Refuses to start with an empty store in a cluster that was restored from a snapshot.
pub(super) fn refuse_if_peers_restored(config: &Config, survey: &Survey) -> Result<(), StartError> {
    let initial = InitialCluster::for_restart(config).filter(|_| !has_served(config, survey));
    let is_own = |view: &ClusterView| {
        initial.as_ref().is_some_and(|initial| initial.cluster_id == view.cluster_id)
    };
    match survey.views().find(|view| is_own(view) && was_restored(view)) {
        Some(view) => Err(StartError::Bootstrap(format!(
            "the member at {} was restored from a snapshot, but this one has no data. Restore the same snapshot here, or \
             start with --initial-cluster-state existing to get the data from there",
            view.peer_urls().join(",")
        ))),
        None => Ok(()),
    }
}

fn was_restored(view: &ClusterView) -> bool {
    view.history.as_ref().is_some_and(|history| history.origin > Some(EMPTY_ORIGIN))
}

#[cfg(test)]
mod tests {
    use etched_cluster::initial::InitialMember;

    use super::*;
    use crate::repair::protocol::CallError;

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
        let initial_cluster =
            InitialCluster::for_new_cluster(&config()).expect("the initial cluster is valid");
        let mut view = ClusterView {
            cluster_id: initial_cluster.cluster_id,
            members: initial_cluster.initial_members,
            ..ClusterView::default()
        };
        change(&mut view);
        Ok(Status::Running(view))
    }

    #[test]
    fn empty_member_bootstraps_only_if_no_peer_can_have_data() {
        use ClusterState::{Existing, New};
        let standby = |damage: Option<&str>| {
            Ok(Status::Standby(Standby { damage: damage.map(str::to_owned), ..Standby::default() }))
        };
        let unreachable = || Err(CallError::Failed("refused".to_owned()));
        let served = |view: &mut ClusterView| {
            view.members.iter_mut().for_each(|member| member.client_urls.push("url".to_owned()));
        };
        let removed = |view: &mut ClusterView| {
            view.is_confirmed = true;
            view.members.retain(|member| member.name != "a");
        };
        let restored =
            |view: &mut ClusterView| view.history.get_or_insert_default().origin = Some(2);
        for (state, statuses, expected) in [
            (New, [standby(None), standby(None)], "Bootstrap"),
            (New, [standby(None), view(|_| ())], "Bootstrap"),
            (New, [unreachable(), view(|view| view.is_confirmed = true)], "Bootstrap"),
            (New, [standby(None), unreachable()], "Wait"),
            (New, [standby(None), standby(Some("a checksum"))], "Wait"),
            (New, [unreachable(), view(|_| ())], "Wait"),
            (New, [unreachable(), view(served)], "Join"),
            (New, [view(|_| ()), view(removed)], "Join"),
            (New, [standby(None), view(|view| view.cluster_id += 1)], "Added"),
            (New, [standby(None), view(restored)], "Added"),
            (Existing, [unreachable(), view(|_| ())], "Added"),
            (Existing, [view(|_| ()), view(served)], "Join"),
            (Existing, [standby(None), standby(None)], "Join"),
        ] {
            let survey = Survey(statuses.into_iter().map(|status| (Vec::new(), status)).collect());
            let decision = format!(
                "{:?}",
                decide(&Config { initial_cluster_state: state, ..config() }, &survey)
            );
            assert!(decision.starts_with(expected), "{decision} for {survey:?}");
        }
    }
}
