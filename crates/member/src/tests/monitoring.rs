//! Tests what a running member saves about its cluster, what it learns from its peers, and when it stops because their
//! history differs.

use std::sync::Arc;

use etched_cluster::initial::InitialMember;
use etched_settings::Config;
use etched_settings::Gate::{AutoJoin, SelfRepair};
use tokio::task::spawn_local;

use super::captured_log;
use super::fake_peers::{config, history, removal, urls, view};
use super::running::{Running, sleep_ms, with_config, with_member};
use crate::repair::detect::monitor;
use crate::repair::evidence::history::{EMPTY_ORIGIN, UNRECORDED_ORIGIN};
use crate::repair::protocol::{ClusterView, STATUS};
use crate::repair::standby::was_replaced;

impl Running {
    async fn monitor(&self) {
        spawn_local(monitor::run(Arc::clone(&self.state), self.files.clone()));
        sleep_ms(3000).await;
    }

    fn has_stopped(&self) -> bool {
        self.state.repair.fault.get().is_some()
    }
}

fn restored(id: u64) -> ClusterView {
    ClusterView { history: Some(history(7, 20)), ..view(id) }
}

#[test]
fn peers_file_follows_the_membership_once_there_is_a_second_member() {
    with_member(&[], async |member| {
        member.state.cluster.write().members.retain(|id, _| *id == 1);
        member.monitor().await;
        assert_eq!(member.files.peers(), None);
        for (ids, saved) in [(&[1, 2][..], 2), (&[2, 3, 4], 2), (&[1], 1)] {
            member.state.cluster.write().members.clear();
            ids.iter().for_each(|id| member.change(*id, |_| ()));
            sleep_ms(1000).await;
            assert_eq!(member.files.peers().unwrap().members.len(), saved);
        }
        let before = member.files.disk.operations();
        sleep_ms(1000).await;
        assert_eq!(member.files.disk.operations(), before);
    });
}

#[test]
fn peer_with_another_history_stops_only_an_unpublished_or_leaderless_member() {
    let unpublish: fn(&Running) = |member| member.state.lifecycle.unpublish();
    for (gates, prepare, stops) in [
        (&[][..], unpublish, true),
        (&[], Running::lose_leader, true),
        (&[SelfRepair], Running::lose_leader, false),
        (&[], |_| (), false),
    ] {
        with_member(gates, async |member| {
            prepare(member);
            member.others.delay(1500);
            member.others.run(restored(2));
            member.monitor().await;
            assert_eq!(member.has_stopped(), stops);
        });
    }
}

#[test]
fn restored_member_keeps_running_if_its_first_entry_arrives_while_it_polls_peers() {
    with_member(&[], async |member| {
        member.lose_leader();
        member.others.run(member.view(2));
        member.others.delay(500);
        member.state.repair.history.lock().restored = Some(1);
        tokio::join!(member.monitor(), async {
            sleep_ms(200).await;
            member.state.repair.history.lock().restored = None;
        });
        assert!(!member.has_stopped());
    });
}

#[test]
fn unknown_peer_stops_only_a_member_that_bootstrapped_empty() {
    for (gates, origin, stops) in [
        (&[AutoJoin][..], EMPTY_ORIGIN, true),
        (&[AutoJoin], 5, false),
        (&[], EMPTY_ORIGIN, true),
        (&[], 5, false),
    ] {
        with_member(gates, async |member| {
            member.state.repair.history.lock().origin = Some(origin);
            member.state.repair.unknown_peers.add(&urls(4)[0]);
            member.others.run(restored(4));
            member.monitor().await;
            assert_eq!(member.has_stopped(), stops);
        });
    }
}

#[test]
fn origin_is_learned_only_from_peers_with_the_same_leader() {
    for (origin, expected) in [(Some(7), 7), (None, UNRECORDED_ORIGIN)] {
        with_member(&[], async |member| {
            member.state.repair.history.lock().origin = None;
            let mut same = member.state.identity.history();
            let mut later = history(8, 20);
            same.origin = origin;
            later.record(30, 3, None);
            member.others.run(member.view(2));
            member.others.run(ClusterView { history: Some(later), ..view(3) });
            member.monitor().await;
            assert_eq!(member.state.identity.history().origin, None);
            assert_eq!(
                member.others.take_requests(STATUS),
                [2, 3].repeat(3),
                "the backoff doubles"
            );
            member.others.run(ClusterView { history: Some(same), ..view(3) });
            sleep_ms(10_000).await;
            assert_eq!(member.state.identity.history().origin, Some(expected));
            assert_eq!(member.others.take_requests(STATUS), [2, 3]);
        });
    }
}

#[test]
fn removed_member_rejoins_only_if_it_was_replaced() {
    with_member(&[AutoJoin], async |member| {
        for replaced_at in [None, Some(0)] {
            let mut other = member.view(2);
            other.removals.add(removal(1, replaced_at));
            member.others.run(other);
            assert_eq!(was_replaced(&member.state).await, replaced_at.is_some());
        }
    });
}

#[test]
fn leaderless_peers_with_a_foreign_history_are_logged_once() {
    with_member(&[], async |member| {
        member.lose_leader();
        member.others.run(ClusterView { has_leader: false, ..restored(2) });
        member.monitor().await;
        assert_eq!(captured_log::take("another history").len(), 1);
        member.others.run(member.view(2));
        sleep_ms(3000).await;
        assert!(captured_log::take("another history").is_empty() && !member.has_stopped());
    });
}

/// The `peers` file must be saved. Otherwise a repair would wait for the removed member, which is still listed in the
/// flags.
#[test]
fn peers_file_is_saved_when_two_members_shrink_to_one() {
    let initial = |id| InitialMember { name: format!("m{id}"), peer_urls: urls(id) };
    let config = Config { initial_cluster: [1, 2].map(initial).into(), ..config(&[]) };
    with_config(config, async |member| {
        member.state.cluster.write().members.retain(|id, _| *id == 1);
        member.monitor().await;
        assert_eq!(member.files.peers().unwrap().members.len(), 1);
    });
}
