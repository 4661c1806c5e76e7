//! Tests when a member with a full disk raises the alarm, enters standby, and resumes.

use std::sync::Arc;
use std::time::Duration;

use etched_proto::etcdserverpb::AlarmType;
use etched_settings::Gate::{AutoDisarm, SelfRepair};

use super::fake_peers::{CLUSTER, assert_has, member, view};
use super::running::{Running, caller, sleep_ms, with_member};
use super::stopped::Stopped;
use crate::repair::detect::full_member;
use crate::repair::evidence::damage::{DataFault, FullDisk};
use crate::repair::protocol::{ClusterView, STATUS, Status, StatusRequest};

fn low_space_view(id: u64) -> ClusterView {
    ClusterView { has_little_space: true, ..view(id) }
}

impl Running {
    /// Simulates a full local disk. Member 2 has space, and member 3 reports the view `third`.
    async fn fill_disk_with_peer(&self, third: ClusterView) {
        self.others.run(view(2));
        self.others.run(third);
        let member = Arc::clone(&self.state);
        let files = self.files.clone();
        tokio::task::spawn_local(async move { full_member::run(&member, &files).await });
        sleep_ms(100).await;
        self.state.store.disk.on_commit_no_space();
        self.files.disk.set_store_free_bytes(Some(0));
        self.state.alarms.report_full_disk();
        sleep_ms(1000).await;
    }

    fn has_left_and_alarm(&self) -> (bool, bool) {
        (self.state.repair.fault.get().is_some(), self.state.cluster.has_nospace_alarm())
    }
}

#[test]
fn full_member_leaves_only_if_a_quorum_of_other_voters_has_space() {
    for (gates, third, is_learner, leaves) in [
        (&[][..], view(3), false, true),
        (&[SelfRepair], view(3), false, false),
        (&[], view(3), true, false),
        (&[], low_space_view(3), false, false),
        (&[], ClusterView { cluster_id: CLUSTER + 1, ..view(3) }, false, false),
        (&[], view(4), false, false),
    ] {
        with_member(gates, async |member| {
            member.change(3, |third| third.is_learner = is_learner);
            member.fill_disk_with_peer(third).await;
            assert_eq!(member.has_left_and_alarm(), (leaves, !leaves));
        });
    }
}

#[test]
fn status_reports_low_space_before_the_disk_is_full() {
    with_member(&[], async |member| {
        for (capacity, is_short) in [(16 << 20, false), ((16 << 20) - 1, true)] {
            member.state.store.flush.set_disk_capacity_bytes(capacity);
            let status = member.json(STATUS, &StatusRequest::default()).await;
            assert!(
                matches!(status, Ok(Status::Running(view)) if view.has_little_space == is_short)
            );
        }
    });
}

#[test]
fn status_reports_zero_free_bytes_when_nearly_full() {
    with_member(&[], async |member| {
        for (capacity, is_full, free) in
            [(3 << 20, false, 24 << 20), (2 << 20, false, 0), (3 << 20, true, 0)]
        {
            member.state.store.flush.set_disk_capacity_bytes(capacity);
            member.state.store.disk.set_log_full(is_full);
            let status = member.json(STATUS, &StatusRequest::default()).await;
            assert!(matches!(status, Ok(Status::Running(view)) if view.free_bytes == free));
        }
    });
}

#[test]
fn full_learner_leaves_without_raising_an_alarm() {
    with_member(&[], async |member| {
        member.change(1, |own| own.is_learner = true);
        member.fill_disk_with_peer(low_space_view(3)).await;
        assert_eq!(member.has_left_and_alarm(), (true, false));
    });
}

#[test]
fn full_member_leaves_only_after_peers_see_its_alarm_disarmed() {
    for (gates, keeps_alarm) in [(&[][..], false), (&[AutoDisarm], true)] {
        with_member(gates, async |member| {
            member.fill_disk_with_peer(low_space_view(3)).await;
            let alarms = vec![(1, AlarmType::Nospace as i32)];
            let status = member.json(STATUS, &StatusRequest::default()).await;
            assert!(
                matches!(status, Ok(Status::Running(view)) if view.has_little_space && view.alarms == alarms)
            );
            member.others.run(ClusterView { alarms, ..view(3) });
            sleep_ms(3000).await;
            assert_eq!(member.has_left_and_alarm(), (keeps_alarm, keeps_alarm));
            member.others.run(view(3));
            sleep_ms(3000).await;
            assert_eq!(member.has_left_and_alarm(), (true, keeps_alarm));
        });
    }
}

#[tokio::test(start_paused = true)]
async fn member_with_a_full_disk_restarts_as_soon_as_waiting_no_longer_helps() {
    let usable_bytes = 40 << 20;
    let small = |free_bytes| ClusterView { free_bytes, ..low_space_view(3) };
    for (third, gained_mib, seconds) in [
        (view(3), 8, 0),
        (low_space_view(3), 0, 0),
        (view(3), 7, 300),
        (small(usable_bytes), 0, 0),
        (small(usable_bytes + 1), 0, 300),
    ] {
        let mut stopped = Stopped::with_data(&[]);
        stopped.stop_after = Duration::from_mins(6);
        stopped.others.run(view(2));
        stopped.others.run(third);
        let free_bytes = stopped.files.free_bytes() - (gained_mib << 20);
        let members = (1..=3).map(member).collect();
        let full_disk = FullDisk { own: caller(1), members, free_bytes, usable_bytes };
        assert_has(
            &stopped.prepare(&mut stopped.start(Some(DataFault::FullDisk(full_disk)))).await,
            "starts",
        );
        assert_eq!(stopped.waited().as_secs(), seconds);
    }
}
