//! Sequences of procedures that random seeds reach too rarely. Each test asserts that it has reached its situation.

use std::time::Duration;

use etched_cluster::initial::ClusterState;

use super::procedures::{diverge, lose_one_volume, remove_and_add, remove_leader_of_two};
use super::restores::{self, Restart};
use super::site::{Settings, Site, id_at};
use super::with_site;
use crate::exemptions::Exemption;

const THREE: Settings = Settings {
    size: 3,
    auto_join: false,
    latency: Duration::from_millis(1),
    catch_up_entries: 5000,
    has_partitions: false,
    has_users: false,
};
const WITH_AUTO_JOIN: Settings = Settings { auto_join: true, ..THREE };
const ORDER: &[usize] = &[0, 1, 2];

fn check(settings: Settings, script: impl AsyncFnOnce(&mut Site)) {
    with_site(1, settings, async |site| {
        script(site).await;
        site.expect_right_data().await;
    });
}

#[test]
fn members_join_a_restored_member_although_their_first_peer_has_no_log() {
    check(Settings { size: 5, ..THREE }, async |site| {
        restores::restore_one_of_all(site, 4).await;
        for machine in &mut site.machines {
            machine.config.initial_cluster_state = ClusterState::Existing;
        }
        site.start(0);
        site.wait_until("m0 does not join", async || site.running(0).is_some()).await;
        assert!(site.running(0).unwrap().members().is_empty(), "m0 has a log without a quorum");
        (1..4).for_each(|at| site.start(at));
    });
}

#[test]
fn a_removed_and_wiped_member_whose_flags_name_no_peer_can_be_added_again() {
    check(WITH_AUTO_JOIN, async |site| {
        site.machines[0].config.initial_cluster.truncate(1);
        remove_and_add(site, 0, 1).await;
        assert_eq!(Exemption::WipedMemberServesAlone.uses(), 1);
    });
}

#[test]
fn a_rolling_restore_can_begin_with_a_member_that_was_replaced() {
    check(WITH_AUTO_JOIN, async |site| {
        let original = site.member(0).await.member_id;
        lose_one_volume(site, 0, 1).await;
        assert_ne!(id_at(&*site.member(1).await, 0), Some(original), "m0 was not replaced");
        let backup = restores::save(site).await;
        let volumes = restores::prepare(site, &backup, "").await;
        site.stop(&[0]).await;
        site.machines[0].disk = volumes[0].clone();
        restores::expect_to_stay_apart(site, 0).await;
        restores::replace_volumes(site, &volumes, &ORDER[1..], Restart::Rolling).await;
        assert_eq!(site.member(0).await.member_id, original);
    });
}

#[test]
fn a_lease_that_differs_right_after_a_restart_can_be_revoked() {
    check(Settings { latency: Duration::from_millis(75), ..THREE }, async |site| {
        diverge(site, ORDER, false).await;
        assert_eq!(Exemption::DifferentLeasesTolerated.uses(), 1);
    });
}

#[test]
fn a_new_token_helps_after_old_members_undo_a_repeated_restore() {
    check(THREE, async |site| {
        let backup = restores::save(site).await;
        let volumes = restores::prepare(site, &backup, "").await;
        restores::replace_volumes(site, &volumes, ORDER, Restart::Rolling).await;
        site.expect_right_data().await;
        let volumes = restores::prepare(site, &backup, "").await;
        site.record.borrow_mut().is_suspended = true;
        site.stop(&ORDER[..2]).await;
        // The two clusters look the same from the first commit of the restored members until their first request.
        site.lose_requests();
        for (at, volume) in volumes.into_iter().enumerate().take(2) {
            site.machines[at].disk = volume;
            site.start(at);
        }
        let old = site.running(2).unwrap();
        let meets_old = |at: &usize| {
            site.running(*at).is_some_and(|restored| {
                !restored.is_leader() && old.peers.active_since(restored.member_id).is_some()
            })
        };
        let follower = site.wait_for("m2 is kept out", async || (0..2).find(meets_old)).await;
        site.stop(&[1 - follower]).await;
        site.require_connected();
        restores::finish_repeated_restore(site, &backup, ORDER).await;
        assert_eq!(Exemption::RepeatedRestoreUndone.uses(), 1);
    });
}

#[test]
fn a_forced_cluster_grows_again_after_the_removed_leader_of_two_takes_the_quorum() {
    check(Settings { has_users: true, ..THREE }, async |site| {
        remove_leader_of_two(site, ORDER).await;
        assert_eq!(Exemption::QuorumLostOnPurpose.uses(), 1);
    });
}
