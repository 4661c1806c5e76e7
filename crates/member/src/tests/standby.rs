//! Tests when a member in standby starts, waits, fetches a peer's store, or requests a new id.

use std::path::Path;
use std::time::Duration;

use etched_cluster::initial::{ClusterState, InitialMember};
use etched_datadir::error::StartError;
use etched_settings::Gate::{AutoJoin, SelfRepair};
use etched_wal::HardState;
use etched_wal::disk::Disk as _;

use super::captured_log;
use super::fake_peers::{CLUSTER, assert_has, damage, history, removal, urls, view};
use super::running::caller;
use super::stopped::{OLD_STORE, Stopped, mark};
use crate::raft::interface::lost_entries::LostEntries;
use crate::repair::evidence::damage::{DamageKind, DataFault};
use crate::repair::evidence::files::RepairFiles;
use crate::repair::protocol::{
    ClusterView, JOIN, JoinRequest, Joined, STATUS, STORE, Standby, Status,
};
use crate::repair::standby::replace_store::LocalLog;
use crate::repair::standby::{Start, advice, can_enter_standby};
use crate::start::bootstrap::initial_cluster::InitialCluster;

const NO_HELP: &str = "no quorum that can help";
const UNREPAIRABLE: &str = "No other member can repair this one";
const OTHER_HISTORY: &str = "have another history";

type Change = fn(&mut ClusterView);
const HEALTHY: Change = |_| ();
const RESTORED: Change = |view| view.history = Some(history(7, 20));

impl Stopped {
    /// Makes both peers run, and respond to any join request with id 11.
    fn with_peers(self, change: impl Fn(&mut ClusterView)) -> Self {
        for id in [2, 3] {
            let mut view = view(id);
            change(&mut view);
            self.others.run(view);
            self.others.set_response(
                id,
                JOIN,
                &Joined { cluster_id: CLUSTER, member_id: 11, members: Vec::new() },
            );
        }
        self
    }

    fn loss(&self) -> Option<u64> {
        LostEntries::read(&self.files.disk, &self.files.paths.wal).map(|loss| loss.index)
    }

    fn with_lost_entry(self, index: u64) -> Self {
        LostEntries { index, witness: None }
            .write(&self.files.disk, &self.files.paths.wal)
            .unwrap();
        self
    }

    fn status(&self) -> Standby {
        match serde_json::from_str(&self.endpoints.take().unwrap().status()).unwrap() {
            Status::Standby(standby) => standby,
            Status::Running(_) => panic!("expected a standby status"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn store_repair_keeps_the_vote_and_possibly_committed_entries() {
    for (index, term, vote, commit, last) in
        [(4, 2, 3, 8, 10), (5, 2, 3, 8, 10), (9, 2, 3, 8, 10), (20, 2, 3, 20, 20), (9, 3, 0, 9, 9)]
    {
        let member = Stopped::with_data(&[]).with_peers(HEALTHY);
        member.offer_store(2, index, term);
        member.others.delay(2500);
        assert_eq!(member.repair(DamageKind::Store).await, "starts");
        let RepairFiles { disk, paths } = &member.files;
        disk.restart(etched_sim::Loss::Unsynced);
        let (_, store) = disk.open_store(&paths.store, Default::default()).unwrap();
        assert_eq!((store.applied.index, store.conf_state), (index, mark(index, term).conf_state));
        assert_eq!(disk.read(&paths.store.with_added_extension("damaged-1")).unwrap(), OLD_STORE);
        let newest = etched_wal::valid_snapshots(disk, &paths.wal).unwrap().pop().unwrap();
        let log = etched_wal::read(disk, &paths.wal, &newest, u64::MAX).unwrap();
        assert_eq!(log.hard_state, HardState { term, vote, commit });
        assert_eq!(LocalLog::read(&member.files).unwrap().last(), (last, term));
        assert_eq!((member.files.damage(), member.files.past_repairs().len()), (None, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn received_store_that_does_not_match_the_wal_is_rejected() {
    for (index, term) in [(3, 2), (8, 3)] {
        let member = Stopped::with_data(&[]).with_peers(HEALTHY);
        member.offer_store(2, index, term);
        member.offer_store(3, index, term);
        assert_has(&member.repair(DamageKind::Store).await, "the WAL does not continue");
        assert_eq!(member.others.take_requests(STORE), [2, 3, 2, 3, 2]);
        assert!(member.has_old_store());
    }
}

#[tokio::test(start_paused = true)]
async fn store_is_requested_only_from_peers_with_the_same_log() {
    for (kind, change, queried, expected) in [
        (DamageKind::Divergence, HEALTHY, &[2, 3][..], "not now"),
        (DamageKind::Store, |view| view.is_leader = view.member_id == 2, &[3, 2], "not now"),
        (DamageKind::Store, |view| view.is_confirmed = view.member_id == 3, &[3, 2], "not now"),
        (DamageKind::Divergence, |view| view.is_confirmed = false, &[], NO_HELP),
        (DamageKind::Store, |view| (view.is_confirmed, view.history) = (false, None), &[], NO_HELP),
        (
            DamageKind::Store,
            |view| {
                (view.is_confirmed, view.history) = (false, Some(history(1, view.member_id + 1)))
            },
            &[3],
            "not now",
        ),
        (DamageKind::Store, |view| view.cluster_id += view.member_id - 2, &[2], "not now"),
        (DamageKind::Store, |view| view.cluster_id += 1, &[], UNREPAIRABLE),
        (
            DamageKind::Store,
            |view| view.sends_store = false,
            &[],
            "=MEMBER_URL etcdctl member remove 1,",
        ),
        (DamageKind::Store, RESTORED, &[], OTHER_HISTORY),
        (
            DamageKind::Store,
            |view| (view.has_leader, view.history) = (false, Some(history(7, 20))),
            &[],
            NO_HELP,
        ),
    ] {
        let mut member = Stopped::with_data(&[]).with_peers(change);
        member.stop_after = Duration::ZERO;
        member.others.refuse(2, STORE, 409);
        member.others.refuse(3, STORE, 409);
        assert_has(&member.repair(kind).await, expected);
        assert_eq!(member.others.take_requests(STORE), queried);
        assert!(member.has_old_store());
    }
}

#[tokio::test(start_paused = true)]
async fn repair_records_the_loss_of_applied_entries_from_the_wal() {
    let mut member = Stopped::with_data(&[]);
    for (applied, loss) in [(10, None), (12, Some(12)), (11, Some(12))] {
        member = member.with_peers(|view| view.applied = [(1, applied)].into());
        assert_has(&member.repair(DamageKind::Store).await, "entries up to 10, committed up to 8");
        assert_eq!(member.loss(), loss);
    }
}

#[tokio::test(start_paused = true)]
async fn rolled_back_member_starts_only_if_no_peer_can_have_the_lost_entry() {
    let behind =
        |view: &mut ClusterView| (view.last_index, view.history) = (19, Some(history(1, 19)));
    let member = Stopped::with_data(&[]).with_lost_entry(20).with_peers(|view| view.history = None);
    assert_has(&member.outcome().await, "must not vote again");
    let member = member.with_peers(behind);
    for last in [None, Some(20), Some(21)] {
        member
            .others
            .wait(3, Standby { log: last.map(|last| (last, history(1, 8))), ..Standby::default() });
        assert_has(&member.outcome().await, ":3 may have them");
    }
    assert_eq!(member.status().log, Some((10, history(1, 8))));
    member.others.refuse(3, STATUS, 500);
    assert_has(&member.outcome().await, ":3 may have them");
    member.save_peers(|peers| peers.members[2].is_learner = true);
    member.others.run(view(3));
    assert_has(&member.outcome().await, ":3 may have them");
    member.others.refuse(3, STATUS, 500);
    assert_eq!((&*member.outcome().await, member.loss()), ("starts", None));

    // The peers are rolled back too, and write a different entry at the index of the lost entry.
    let member = member.with_lost_entry(20).with_peers(HEALTHY);
    assert_has(&member.outcome().await, ":2 may have them");
    let member = member.with_peers(|view| view.history.insert(history(1, 8)).record(20, 3, None));
    assert_eq!((&*member.outcome().await, member.loss()), ("starts", None));

    let unchecked = Stopped::with_data(&[SelfRepair]).with_lost_entry(20).with_peers(behind);
    assert_eq!((&*unchecked.outcome().await, unchecked.loss()), ("starts", Some(20)));
}

#[tokio::test(start_paused = true)]
async fn intact_data_is_discarded_only_if_the_member_was_replaced() {
    let replaced: Change = |view| view.removals.add(removal(1, Some(0)));
    for (gates, change, expected) in [
        (&[AutoJoin][..], HEALTHY, "starts"),
        (&[AutoJoin], RESTORED, OTHER_HISTORY),
        (&[AutoJoin, SelfRepair], RESTORED, "starts"),
        (&[AutoJoin], |view| view.removals.add(removal(1, None)), "starts"),
        (&[AutoJoin], |view| view.removals.add(removal(2, Some(0))), "starts"),
        (&[], replaced, "starts"),
        (&[AutoJoin], replaced, "joins as 11"),
    ] {
        let member = Stopped::with_data(gates).with_peers(change);
        assert_has(&member.outcome().await, expected);
        assert_eq!(member.has_old_store(), expected != "joins as 11");
        assert_eq!(
            member.endpoints.take().is_none(),
            expected == "starts",
            "the member listens only while it waits"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn member_keeps_polling_peers_with_a_foreign_history() {
    for (others, queried) in [(vec![urls(4)], 4), (Vec::new(), 2)] {
        let member = Stopped::with_data(&[]);
        member.others.run(view(queried));
        let fault = DataFault::OtherHistory { history: history(7, 8), others };
        assert_has(&member.prepare(&mut member.start(Some(fault))).await, OTHER_HISTORY);
    }
}

#[tokio::test(start_paused = true)]
async fn member_waits_while_a_quorum_with_a_foreign_history_elects_a_leader() {
    for (running, expected) in [(&[2, 3][..], OTHER_HISTORY), (&[2], "starts")] {
        let member = Stopped::with_data(&[]);
        for id in running {
            let mut view = view(*id);
            RESTORED(&mut view);
            view.has_leader = false;
            member.others.run(view);
        }
        assert_has(&member.outcome().await, "starts");
        let fault = DataFault::OtherHistory { history: history(1, 8), others: Vec::new() };
        assert_has(&member.prepare(&mut member.start(Some(fault))).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_wal_is_kept_until_a_quorum_assigns_a_new_member_id() {
    for (change, expected) in [
        (RESTORED, OTHER_HISTORY),
        (|view| view.is_confirmed = false, NO_HELP),
        (|view| view.admits = false, UNREPAIRABLE),
    ] {
        let member = Stopped::with_data(&[AutoJoin]).with_peers(change);
        assert_has(&member.repair(DamageKind::Member).await, expected);
        assert!(member.has_old_store() && member.others.take_requests(JOIN).is_empty());
    }
    let member = Stopped::with_data(&[AutoJoin])
        .with_lost_entry(20)
        .with_peers(|view| view.is_leader = view.member_id == 3);
    let RepairFiles { disk, paths } = &member.files;
    disk.set_read_only(true);
    assert_has(&member.repair(DamageKind::Member).await, "cannot write to the data directory");
    disk.set_read_only(false);
    member.others.delay(2500);
    assert_eq!(member.repair(DamageKind::Member).await, "joins as 11");
    let request: JoinRequest = serde_json::from_slice(&member.others.last_body()).unwrap();
    let status = member.status();
    let digest = request.ticket.unwrap().digest(&urls(3));
    assert_eq!((status.nonce, status.digest), (request.nonce, digest));
    assert_eq!((request.former, request.has_log), (Some(caller(1)), true));
    assert_eq!(member.others.take_requests(JOIN), [3]);
    disk.restart(etched_sim::Loss::Unsynced);
    assert!(!etched_wal::exists(disk, &paths.wal).unwrap() && !member.has_old_store());
    assert_eq!((member.loss(), member.files.damage()), (None, None));
}

#[tokio::test(start_paused = true)]
async fn empty_member_requests_an_id_only_with_auto_join() {
    for (gates, change, expected, repairs) in [
        (&[][..], HEALTHY, "starts", 0),
        (&[AutoJoin], HEALTHY, "joins as 11", 1),
        (&[AutoJoin], |view| drop(view.members.remove(0)), "joins as 11", 0),
        (&[AutoJoin], |view| view.members[0].client_urls.clear(), "joins as 1", 0),
        (&[AutoJoin], |view| view.admits = false, "starts", 0),
    ] {
        let member = Stopped::empty(gates).with_peers(change);
        assert_eq!(
            (&*member.outcome().await, member.files.past_repairs().len()),
            (expected, repairs)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn empty_member_does_not_bootstrap_with_restored_peers() {
    let own = InitialCluster::for_new_cluster(&Stopped::empty(&[]).config).unwrap();
    for (gates, origin, cluster_id, expected) in [
        (&[][..], 2, own.cluster_id, "was restored from a snapshot"),
        (&[], 2, CLUSTER, "starts"),
        (&[], 1, own.cluster_id, "starts"),
        (&[AutoJoin], 1, own.cluster_id, "starts"),
    ] {
        let member = Stopped::empty(gates).with_peers(|view| {
            view.cluster_id = cluster_id;
            view.members = own.initial_members.clone();
            view.history = Some(history(origin, 20));
        });
        assert_has(&member.outcome().await, expected);
        assert_eq!(member.waited().as_secs(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn first_member_waits_for_an_existing_cluster_before_bootstrapping() {
    for (change, expected, seconds) in [
        (HEALTHY, "joins as 11", 0),
        (|view| view.admits = false, NO_HELP, 3),
        (|view| drop(view.members.remove(0)), "starts", 2),
    ] {
        let mut member = Stopped::empty(&[AutoJoin]).with_peers(change);
        member.config.initial_cluster.truncate(1);
        member.callers = vec![2, 4];
        assert_has(&member.outcome().await, expected);
        assert_eq!(member.waited().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_member_without_a_wal_queries_unknown_peers() {
    for (mut member, queried) in
        [(Stopped::empty(&[AutoJoin]), &[2, 3, 4][..]), (Stopped::with_data(&[AutoJoin]), &[2, 3])]
    {
        member.callers = vec![2, 4];
        member.stop_after = Duration::ZERO;
        assert_has(&member.repair(DamageKind::Member).await, NO_HELP);
        assert_eq!(member.others.take_requests(STATUS), queried);
    }
}

#[tokio::test(start_paused = true)]
async fn misplaced_data_is_not_treated_as_lost() {
    let mut member = Stopped::with_data(&[AutoJoin]).with_peers(HEALTHY);
    member.config.wal_dir = Some("/other".into());
    assert_has(&member.outcome().await, "start it with --wal-dir /data/member/wal");
    member.config.wal_dir = None;
    member.config.data_dir = Path::new("/").into();
    member.config.gates = Default::default();
    assert_has(&member.outcome().await, "--data-dir=/data");
    member.config.initial_cluster_state = ClusterState::Existing;
    assert_eq!(member.outcome().await, "starts");

    for (index, expected) in [(0, "starts"), (1, "is gone")] {
        let member = Stopped::empty(&[]);
        drop(member.create_store(index, index));
        assert_has(&member.outcome().await, expected);
    }
    let member = Stopped::empty(&[]);
    member.save_peers(|_| ());
    assert_eq!(member.outcome().await, "starts");
    member.files.disk.create_dir(member.files.paths.store.parent().unwrap()).unwrap();
    member.files.disk.put(&member.files.paths.store, b"").unwrap();
    assert_has(&member.outcome().await, "is gone");
}

#[tokio::test(start_paused = true)]
async fn data_fault_marker_survives_power_loss_until_force_new_cluster() {
    for fault in [
        DataFault::Outvoted("outvoted".to_owned()),
        DataFault::Damage(damage(DamageKind::Divergence)),
    ] {
        let mut member = Stopped::with_data(&[]);
        member.stop_after = Duration::from_secs(6);
        member.start(Some(fault.clone()));
        member.files.disk.restart(etched_sim::Loss::Unsynced);
        assert_has(&member.outcome().await, &fault.to_string());
        member.config.force_new_cluster = true;
        assert!(!member.start(None).needs_peers());
        member.config.force_new_cluster = false;
        member.files.disk.restart(etched_sim::Loss::Unsynced);
        assert_eq!(member.outcome().await, "starts");
    }
}

#[tokio::test(start_paused = true)]
async fn start_with_a_damaged_store_is_retried_unless_the_damage_caused_a_panic() {
    let mut member = Stopped::with_data(&[]);
    member.stop_after = Duration::from_secs(12);
    let RepairFiles { disk, paths } = &member.files;
    let mut start = member.start(None);
    for seconds in [5, 10] {
        start.on_failure(StartError::BadRow("a row".to_owned())).unwrap();
        assert_eq!(
            (&*member.prepare(&mut start).await, member.waited().as_secs()),
            ("starts", seconds)
        );
        disk.remove(&paths.read_all_records()).unwrap();
    }
    let fault = Some(DataFault::Damage(damage(DamageKind::Store)));
    let mut start = Start::new(&member.config, None, disk.clone(), fault, true).unwrap();
    assert_has(&member.prepare(&mut start).await, NO_HELP);
    assert_eq!(member.files.damage(), None);
    member.files.set_damage(&damage(DamageKind::Store)).unwrap();
    for has_panicked in [true, false] {
        Start::new(&member.config, None, disk.clone(), None, has_panicked).unwrap();
        assert_eq!(member.files.damage().is_some(), has_panicked);
    }
}

#[tokio::test(start_paused = true)]
async fn repairs_are_limited_per_start_and_per_day() {
    let member = Stopped::with_data(&[]).with_peers(HEALTHY);
    member.offer_store(2, 9, 2);
    let mut start = member.start(None);
    let bad_row = || StartError::BadRow("a row".to_owned());
    for _ in 0..2 {
        start.on_failure(bad_row()).unwrap();
        assert_eq!(member.prepare(&mut start).await, "starts");
    }
    assert!(start.on_failure(bad_row()).is_err());
    for _ in 0..3 {
        assert_eq!(member.files.repair_limit_error(), None);
        member.files.record_repair(DamageKind::Store, None).unwrap();
    }
    assert_has(&member.repair(DamageKind::Store).await, "repaired 5 times within a day");
}

#[test]
fn standby_requires_its_feature_gate_and_peers() {
    let faults = [
        DataFault::Damage(damage(DamageKind::Store)),
        DataFault::Damage(damage(DamageKind::Member)),
        DataFault::OtherHistory { history: history(1, 8), others: Vec::new() },
    ];
    for (gates, members, needs_peers, enters_standby, advised) in [
        (&[][..], 3, true, [true, false, true], "existing. With --feature-gates=AutoJoin"),
        (&[], 1, false, [false, false, true], "snapshot restore"),
        (&[SelfRepair], 3, false, [false; 3], "member remove"),
        (&[SelfRepair, AutoJoin], 3, true, [false, true, false], "existing\n"),
    ] {
        let mut member = Stopped::empty(gates);
        member.config.initial_cluster.truncate(members);
        let Stopped { config, files, .. } = &member;
        assert_eq!(member.start(None).needs_peers(), needs_peers);
        assert_eq!(
            faults.each_ref().map(|fault| can_enter_standby(config, files, fault)),
            enters_standby
        );
        assert_has(&(advice(config, files, &damage(DamageKind::Member)) + "\n"), advised);
    }
    let enters_standby =
        |member: Stopped| member.start(None).on_failure(StartError::Replay(String::new())).is_ok();
    assert!(
        enters_standby(Stopped::with_data(&[]).with_lost_entry(20))
            && !enters_standby(Stopped::with_data(&[]))
    );
}

#[tokio::test(start_paused = true)]
async fn member_counts_as_restored_only_if_its_wal_starts_at_a_snapshot_in_term_1() {
    for (index, term, origin, expected) in [
        (3, 1, 7, (Some(1), Some(7))),
        (3, 1, 1, (None, None)),
        (0, 0, 7, (None, None)),
        (9, 2, 7, (None, Some(7))),
    ] {
        let member = Stopped::empty(&[]);
        let mut wal = member.create_log();
        wal.save_snapshot(&mark(index, term)).unwrap();
        wal.save(Some(&HardState { term, vote: 0, commit: index }), &[], true).unwrap();
        wal.close().unwrap();
        member.save_peers(|peers| peers.history.origin = Some(origin));
        assert_has(&member.repair(DamageKind::Store).await, NO_HELP);
        let (_, history) = member.status().log.unwrap();
        assert_eq!((history.restored, history.origin), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn store_request_to_a_peer_without_a_quorum_is_retried() {
    let mut member = Stopped::with_data(&[]).with_peers(|view| view.is_confirmed = false);
    member.stop_after = Duration::from_millis(200);
    member.repair(DamageKind::Store).await;
    assert_eq!(member.others.take_requests(STORE), [2, 3, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn store_is_not_requested_from_a_peer_that_applied_nothing() {
    let member = Stopped::empty(&[])
        .with_peers(|view| (view.is_confirmed, view.history) = (false, Some(Default::default())));
    member.create_log().close().unwrap();
    assert_has(&member.repair(DamageKind::Store).await, NO_HELP);
    assert_eq!(member.others.take_requests(STORE), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn member_listens_before_requesting_an_id_or_a_store() {
    let empty = Stopped::empty(&[AutoJoin]).with_peers(HEALTHY);
    assert_eq!(empty.outcome().await, "joins as 11");
    let damaged = Stopped::with_data(&[]).with_peers(HEALTHY);
    damaged.offer_store(2, 9, 2);
    assert_eq!(damaged.repair(DamageKind::Store).await, "starts");
    assert!(empty.endpoints.take().is_some() && damaged.endpoints.take().is_some());
}

#[tokio::test(start_paused = true)]
async fn unknown_peers_are_not_polled_once_the_peer_limit_is_reached() {
    for others in [63, 64] {
        let mut member = Stopped::empty(&[AutoJoin]);
        let initial = |id| InitialMember { name: format!("m{id}"), peer_urls: urls(id) };
        member.config.initial_cluster = (1..=1 + others).map(initial).collect();
        member.callers = vec![99];
        member.stop_after = Duration::ZERO;
        member.outcome().await;
        assert_eq!(member.others.take_requests(STATUS).len(), 64);
    }
}

#[tokio::test(start_paused = true)]
async fn wait_for_peers_is_logged_every_ten_seconds() {
    for (mut member, seconds, expected) in [
        (Stopped::empty(&[AutoJoin]), 2, 0),
        (Stopped::empty(&[AutoJoin]), 14, 2),
        (Stopped::with_data(&[]).with_peers(RESTORED), 1, 1),
    ] {
        member.stop_after = Duration::from_secs(seconds);
        member.outcome().await;
        assert_eq!(
            captured_log::take("waiting for the other members").len(),
            expected,
            "{seconds} s"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn garbled_marker_blocks_the_start_even_with_self_repair_disabled() {
    for marker in ["outvoted", "damage"] {
        let mut member = Stopped::with_data(&[]);
        let disk = member.files.disk.clone();
        let path = member.files.paths.member.join(marker);
        disk.put(&path, b"\0garbled").unwrap();
        assert_has(&member.outcome().await, "cannot be read");
        member.config = Stopped::empty(&[SelfRepair]).config;
        let start = || Start::new(&member.config, None, disk.clone(), None, false);
        assert_has(&start().err().unwrap().to_string(), &format!("delete {}", path.display()));
        disk.remove(&path).unwrap();
        assert!(start().is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn outvoted_member_does_not_report_a_repair_in_progress() {
    for (fault, reason, repairs) in [
        (DataFault::Outvoted("outvoted".to_owned()), "outvoted", 0),
        (DataFault::Damage(damage(DamageKind::Store)), "needs_peers", 1),
    ] {
        let member = Stopped::with_data(&[]);
        member.prepare(&mut member.start(Some(fault))).await;
        let metrics = member.endpoints.take().unwrap().metrics();
        assert_has(
            &metrics,
            &format!("etched_member_state{{reason=\"{reason}\",state=\"waiting\"}} 1\n"),
        );
        assert_has(&metrics, &format!("\netched_repair_in_progress {repairs}\n"));
        assert_has(&metrics, "\netcd_server_has_leader 0\n");
        let request_body = String::from_utf8(member.others.last_body().to_vec()).unwrap();
        assert_eq!(
            request_body.contains(&format!(r#""waiting":["{}"]"#, urls(1)[0])),
            repairs == 1,
            "{request_body}"
        );
    }
}
