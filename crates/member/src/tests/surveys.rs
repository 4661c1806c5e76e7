//! Tests what a member concludes from its peers' responses, and what it remembers about its peers.

use std::time::Duration;

use etched_cluster::member::Member;
use http::Response;

use super::fake_peers::{CLUSTER, FakePeers, assert_has, history, member, removal, urls, view};
use super::running::{caller, sleep_ms};
use crate::peers::links::client::{CLUSTER_ID, PeerClient};
use crate::repair::evidence::damage::DamageKind;
use crate::repair::evidence::files::{PastRepair, PeersFile};
use crate::repair::evidence::forks::Forks;
use crate::repair::evidence::history::LogHistory;
use crate::repair::evidence::removed_members::Removal;
use crate::repair::evidence::repair_state::{RepairState, metrics};
use crate::repair::evidence::unknown_peers::UnknownPeers;
use crate::repair::protocol::survey::Survey;
use crate::repair::protocol::ticket::{self, JoinSecret};
use crate::repair::protocol::{ClusterView, STATUS, Standby, Status, StatusRequest};
use crate::state::clock;

fn survey(view: ClusterView) -> Survey {
    Survey(vec![(urls(view.member_id), Ok(Status::Running(view)))])
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_peer_status_has_a_description() {
    let others = FakePeers::default();
    let members = serde_json::to_vec(&[member(1)]).unwrap();
    others.refuse(2, STATUS, 404);
    others.respond(
        2,
        "/members",
        Response::builder().header(CLUSTER_ID, "1f").body(members.into()).unwrap(),
    );
    others.run(view(3));
    others.run(ClusterView { is_confirmed: false, has_leader: false, ..view(4) });
    others.run(ClusterView { is_confirmed: false, ..view(7) });
    others.wait(5, Standby::default());
    others.refuse(6, STATUS, 409);
    let all: Vec<_> = (2..=7).map(urls).collect();
    let survey = Survey::collect(
        &PeerClient::new(others),
        None,
        &all,
        &StatusRequest::default(),
        Duration::from_secs(1),
    )
    .await;
    let etcd = ClusterView { cluster_id: 31, members: vec![member(1)], ..ClusterView::default() };
    assert_eq!(survey.views().next(), Some(&etcd));
    for part in [
        ":2 it runs etcd",
        ":3 runs;",
        ":4 runs without a quorum",
        ":5 has no data",
        ":6 does not answer: not now",
        ":7 runs and has a leader",
    ] {
        assert_has(&survey.describe().join(";"), part);
    }
}

#[test]
fn fork_is_active_only_if_its_cluster_has_a_leader_and_lists_this_member() {
    let mut restored = LogHistory::default();
    restored.restored = Some(1);
    let mut unserved = view(2);
    unserved.members[0].client_urls.clear();
    for (view, url_id, is_forked, is_active) in [
        (view(2), 1, true, true),
        (view(2), 4, true, false),
        (ClusterView { has_leader: false, ..view(2) }, 1, true, false),
        (ClusterView { has_leader: false, history: None, ..view(2) }, 1, true, true),
        (ClusterView { cluster_id: 1, ..view(2) }, 1, false, false),
        (unserved, 1, false, false),
    ] {
        let survey = survey(view);
        assert_eq!(
            survey.forked_peer_urls(caller(1), &restored),
            urls(2)[..usize::from(is_forked)]
        );
        assert_eq!(
            survey.has_active_fork(caller(1), &urls(url_id), &restored),
            is_active,
            "{survey:?}"
        );
    }
}

#[test]
fn member_counts_as_replaced_until_its_successor_is_removed() {
    let is_expected =
        |view: &ClusterView| survey(view.clone()).has_replaced(caller(4), &urls(4), &history(1, 8));
    let mut view = view(2);
    view.removals.add(removal(4, Some(0)));
    assert!(is_expected(&view));
    view.removals.add(Removal { peer_urls: urls(4), ..removal(5, None) });
    assert!(!is_expected(&view));
    view.removals.truncate(removal(4, None).index);
    assert!(is_expected(&view), "that removal was rolled back");
}

#[test]
fn removal_is_attributed_to_another_cluster_only_if_a_peer_response_shows_one() {
    let unused = |origin, from_empty_snapshot| {
        let mut history = LogHistory::default();
        history.origin = Some(origin);
        history.from_empty_snapshot = from_empty_snapshot;
        history
    };
    let remover = |history, successor: Option<&Member>| {
        let members = [member(2), member(3)].into_iter().chain(successor.cloned()).collect();
        survey(ClusterView { members, history, ..view(2) })
    };
    let served = Member { id: 9, ..member(1) };
    let added = Member { client_urls: Vec::new(), ..served.clone() };
    let restored = unused(7, false);
    let empty = unused(1, true);
    let same = || Some(history(7, 8));
    for (case, own, survey, is_foreign) in [
        ("no response", &restored, Survey::default(), false),
        ("etcd", &restored, remover(None, None), false),
        ("no origin", &restored, remover(Some(LogHistory::default()), None), false),
        ("the restored cluster", &restored, remover(same(), None), false),
        ("added again", &restored, remover(same(), Some(&added)), false),
        ("replaced after serving", &history(7, 8), remover(same(), Some(&served)), false),
        ("restored from the empty snapshot", &empty, remover(Some(empty.clone()), None), false),
        ("the old cluster", &restored, remover(Some(history(1, 8)), None), true),
        ("the old cluster of etcd", &restored, remover(None, Some(&served)), true),
        ("a second restore", &restored, remover(same(), Some(&served)), true),
        ("the source of the empty snapshot", &empty, remover(Some(history(1, 8)), None), true),
    ] {
        assert_eq!(survey.may_be_foreign_removal(caller(1), &urls(1), own), is_foreign, "{case}");
    }
}

#[test]
fn history_retains_the_entries_needed_to_detect_a_fork() {
    let history_of = |entries: &[(u64, u64, u32)]| {
        let mut history = LogHistory::default();
        entries.iter().for_each(|(index, term, sum)| history.record(*index, *term, Some(*sum)));
        history
    };
    let own = history_of(&[(4, 2, 1), (5, 2, 1), (6, 3, 1), (7, 3, 1)]);
    assert_eq!(own.to_persistent(), history_of(&[(4, 2, 1), (5, 2, 1), (6, 3, 1)]));
    let mut joined = history_of(&[(9, 3, 1)]);
    joined.inherit(&own);
    assert!(joined.contradicts(&history_of(&[(4, 2, 9)])));
    for (end, keeps_request) in [(5, false), (6, true), (7, true)] {
        let mut truncated = history(1, 4);
        truncated.record(6, 2, Some(1));
        truncated.truncate(end, 2);
        assert_eq!(truncated.contradicts(&history_of(&[(6, 2, 9)])), keeps_request);
    }
    let long = history_of(&(2..=26).map(|term| (term, term, 1)).collect::<Vec<_>>());
    assert_eq!(
        [3, 4, 5].map(|term| long.contradicts(&history_of(&[(term, term, 9)]))),
        [true, false, true]
    );
}

#[test]
fn forgotten_peer_is_no_longer_forked() {
    let forks = Forks::default();
    forks.on_connected(2, history(7, 4), &history(1, 4));
    assert!(forks.is_forked(2));
    forks.forget(2);
    assert!(!forks.is_forked(2));
}

#[test]
fn unknown_peers_are_validated_deduplicated_and_bounded() {
    let callers = UnknownPeers::default();
    callers.add("no URL");
    (2..40).for_each(|number| callers.add(&urls(number / 2)[0]));
    assert_eq!(callers.take(), (1..=8).map(urls).collect::<Vec<_>>());
    assert!(callers.take().is_empty());
}

#[tokio::test(start_paused = true)]
async fn peer_is_under_repair_until_it_reconnects_or_times_out() {
    let state = RepairState::new(PeersFile::default(), Vec::new(), None);
    let marked_at = clock::now();
    (2..=4).for_each(|id| state.mark_under_repair(id));
    sleep_ms(29_000).await;
    assert_eq!(
        state.peers_under_repair(|id| [marked_at, clock::now()].get(id as usize - 2).copied()),
        [2, 4]
    );
    sleep_ms(1000).await;
    assert_eq!(state.peers_under_repair(|_| None), [0; 0]);
}

#[test]
fn metrics_count_repairs_by_kind() {
    let text =
        metrics(&[PastRepair { time: 7, kind: DamageKind::Store, corrupt_database: None }], true);
    for line in ["in_progress 1\n", "seconds 7\n", "{kind=\"store\"} 1\n", "{kind=\"member\"} 0\n"]
    {
        assert_has(&text, line);
    }
}

#[test]
fn nonces_differ_and_the_join_secret_is_redacted() {
    assert_ne!(ticket::nonce(), ticket::nonce());
    assert_eq!(format!("{:?}", JoinSecret::new(b"secret")), "JoinSecret(***)");
}

#[tokio::test(start_paused = true)]
async fn peer_status_is_accepted_only_from_the_member_at_that_url() {
    let waits_at = |id| Status::Standby(Standby { peer_urls: urls(id), ..Standby::default() });
    let elsewhere = ClusterView { members: vec![member(7)], ..view(7) };
    for (case, status, is_accepted) in [
        ("the member", Status::Running(view(2)), true),
        ("the member in standby", waits_at(2), true),
        ("the member under a new URL", Status::Running(elsewhere.clone()), true),
        (
            "the owner in a new cluster",
            Status::Running(ClusterView { cluster_id: 1, ..view(2) }),
            true,
        ),
        ("another member", Status::Running(view(3)), false),
        ("another member in standby", waits_at(3), false),
        (
            "a member of another cluster",
            Status::Running(ClusterView { cluster_id: 1, ..elsewhere }),
            false,
        ),
    ] {
        let others = FakePeers::default();
        others.set_response(2, STATUS, &status);
        let client = PeerClient::new(others);
        let request = StatusRequest::default();
        let survey =
            Survey::collect(&client, Some(CLUSTER), &[urls(2)], &request, Duration::from_secs(1))
                .await;
        assert_eq!(survey.0[0].1.is_ok(), is_accepted, "{case}");
    }
}

#[test]
fn unverified_applied_indexes_are_ignored() {
    for (is_applied_verified, applied) in [(true, 30), (false, 0)] {
        let view = ClusterView { applied: [(1, 30)].into(), is_applied_verified, ..view(2) };
        assert_eq!(survey(view).applied_by(caller(1), &history(1, 20)), applied);
    }
}
