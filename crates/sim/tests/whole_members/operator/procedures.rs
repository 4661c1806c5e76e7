//! The procedures that an operator performs. Each procedure leaves all machines running.

use std::path::Path;
use std::time::Duration;

use etched_apply::raft_request::RequestKind;
use etched_authentication::NoCredentials;
use etched_bolt::Database;
use etched_cluster::initial::ClusterState;
use etched_datadir::restore::{Restore, RestoreDisk};
use etched_member::repair::evidence::damage::DamageKind;
use etched_proto::etcdserverpb::LeaseGrantRequest;
use etched_sim::SimDisk;
use etched_wal::disk::Disk as _;
use prost::Message as _;
use tokio::time::sleep;

use super::clients::{has, put};
use super::site::{Site, id_at, initial};
use crate::exemptions::Exemption;
use crate::snapshots;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Procedure {
    Restore,
    RestoreOnOneMember,
    RollBack,
    OlderCopyWithoutStore,
    ForceNewCluster,
    RemoveAndAdd,
    WrongMount,
    LoseOneVolume,
    LoseMostVolumes,
    DamageStores,
    Diverge,
    Upgrade,
}

pub(super) const PROCEDURES: [Procedure; 12] = {
    use Procedure::*;
    [
        Restore,
        RestoreOnOneMember,
        RollBack,
        OlderCopyWithoutStore,
        ForceNewCluster,
        RemoveAndAdd,
        WrongMount,
        LoseOneVolume,
        LoseMostVolumes,
        DamageStores,
        Diverge,
        Upgrade,
    ]
};

/// Long enough for a misbehaving member to do harm.
const WHILE: Duration = Duration::from_secs(10);

pub(super) async fn perform(site: &mut Site, procedure: Procedure) {
    let order = &site.shuffled();
    match procedure {
        Procedure::Restore => restore(site).await,
        Procedure::RestoreOnOneMember => restore_on_one_member(site, order).await,
        Procedure::RollBack => roll_back(site).await,
        Procedure::OlderCopyWithoutStore => older_copy_without_store(site, order).await,
        Procedure::ForceNewCluster => {
            stop_all_at_rest(site, order).await;
            force_new_cluster(site, order).await;
        }
        Procedure::RemoveAndAdd => remove_and_add(site, order[0], order[1]).await,
        Procedure::WrongMount => wrong_mount(site, order).await,
        Procedure::LoseOneVolume => lose_one_volume(site, order[0], order[1]).await,
        Procedure::LoseMostVolumes => lose_most_volumes(site, order).await,
        Procedure::DamageStores => damage_stores(site, order).await,
        Procedure::Diverge => diverge(site, order).await,
        Procedure::Upgrade => upgrade(site, order).await,
    }
}

/// Takes a snapshot, and returns it with the acknowledged keys that it is certain to contain.
async fn save(site: &Site) -> (Vec<u8>, Vec<String>) {
    let kept = site.record.borrow().kept.clone();
    let mut bytes = Vec::new();
    let member = site.member(0).await;
    member.commit_now().await.expect("it runs");
    let written = etched_datadir::snapshot::write(&member.store.view(), |part| {
        bytes.extend_from_slice(&part.bytes);
        Ok(())
    });
    written.expect("a sound store");
    (bytes, kept)
}

/// Writes a key by mistake, so that the operator has to roll back. Only the keys in `kept` are required to survive the
/// rollback.
async fn make_mistake(site: &Site, kept: &[String]) {
    let key = format!("mistake {}", site.record.borrow().mistakes.len());
    site.repeat(0, "write", async |member| {
        (has(&member, &key) || put(&member, &key).await).then_some(())
    })
    .await;
    sleep(Duration::from_secs(3)).await;
    let mut record = site.record.borrow_mut();
    record.kept = kept.to_vec();
    record.mistakes.push(key);
}

/// Configures all machines to bootstrap a new cluster with this token.
fn configure_new(site: &mut Site, token: &str) {
    let all: Vec<_> = (0..site.machines.len()).map(initial).collect();
    for config in site.machines.iter_mut().map(|machine| &mut machine.config) {
        config.initial_cluster = all.clone();
        config.initial_cluster_state = ClusterState::New;
        config.initial_cluster_token = token.to_owned();
    }
}

fn restored(site: &Site, at: usize, snapshot: &[u8]) -> SimDisk {
    let config = &site.machines[at].config;
    let disk = SimDisk::new();
    let plan = Restore {
        snapshot: "snapshot".into(),
        skip_hash_check: true,
        data_dir: config.data_dir.clone(),
        wal_dir: None,
        name: config.name.clone(),
        members: config
            .initial_cluster
            .iter()
            .map(|of| (of.name.clone(), of.peer_urls.clone()))
            .collect(),
        token: config.initial_cluster_token.clone(),
        bump_revision: None,
    };
    let open_store = |path: &Path, options| snapshots::open_store(&disk, path, options);
    let log = etched_wal::Options {
        segment_bytes: config.log_segment_bytes,
        background_threads: false,
        ..Default::default()
    };
    let database = Database::open(snapshot.to_vec()).expect("a snapshot");
    RestoreDisk { disk: disk.clone(), open_store: &open_store, log }
        .restore(&plan, &database, &mut |_, _| ())
        .expect("an empty disk");
    disk
}

/// Replaces the volumes, either in a rolling restart, if `may_roll` allows that, or after stopping all members. In the
/// second case, the last member is started once with its old data before its volume is replaced.
async fn replace_volumes(site: &mut Site, volumes: &[SimDisk], may_roll: bool) {
    let order = site.shuffled();
    let stops_all = site.rng.chance(40) || !may_roll;
    if stops_all {
        site.stop(&order).await;
    }
    for at in order.iter().copied() {
        if stops_all && Some(&at) == order.last() {
            site.member(order[0]).await;
            expect_to_stay_apart(site, at).await;
        }
        site.stop(&[at]).await;
        site.machines[at].disk = volumes[at].clone();
        site.start_each(&[at]).await;
    }
}

async fn expect_to_stay_apart(site: &mut Site, at: usize) {
    let before = site.set_aside(at);
    site.start(at);
    sleep(WHILE).await;
    assert!(site.serving(at).await.is_none(), "m{at} serves with another history");
    assert_eq!(site.set_aside(at), before, "m{at} has given up the last copy");
}

/// Restores the same snapshot twice, so that the second restored cluster starts at the same revision as the first
/// restored cluster did.
async fn restore(site: &mut Site) {
    let (snapshot, kept) = save(site).await;
    for is_repeated in [false, true] {
        make_mistake(site, &kept).await;
        let suffix = site.rng.pick(&["", "", "", "+"]);
        let token = site.machines[0].config.initial_cluster_token.clone() + suffix;
        configure_new(site, &token);
        let volumes: Vec<_> =
            (0..site.machines.len()).map(|at| restored(site, at, &snapshot)).collect();
        // RESTORE.md asks for a new token here. With the old one, the two clusters look the same until the second has
        // applied a request, so an old member that is still running can undo the restore.
        let looks_the_same = is_repeated && suffix.is_empty();
        replace_volumes(site, &volumes, !looks_the_same).await;
        site.expect_right_data().await;
    }
}

async fn restore_on_one_member(site: &mut Site, order: &[usize]) {
    let (snapshot, kept) = save(site).await;
    make_mistake(site, &kept).await;
    site.stop(order).await;
    configure_new(site, "second");
    site.machines.iter_mut().for_each(|machine| machine.disk = SimDisk::new());
    site.machines[order[0]].disk = restored(site, order[0], &snapshot);
    site.start(order[0]);
    sleep(Duration::from_secs(1)).await;
    site.start_each(&order[1..]).await;
    if !site.auto_join {
        sleep(WHILE).await;
        // Without `AutoJoin`, the members without data have exited, with advice to set `--initial-cluster-state` to
        // `existing`.
        site.stop(&order[1..]).await;
        site.machines
            .iter_mut()
            .for_each(|machine| machine.config.initial_cluster_state = ClusterState::Existing);
        site.start_each(&order[1..]).await;
    }
}

/// Rolls back to copies of the volumes. All copies are taken at the same moment, because otherwise a quorum may lack
/// entries that one copy has applied. The same is true for etcd.
async fn roll_back(site: &mut Site) {
    let kept = site.record.borrow().kept.clone();
    let mut volumes = Vec::new();
    for at in 0..site.machines.len() {
        volumes.push(SimDisk::new());
        copy(&site.machines[at].disk, &volumes[at], Path::new("/data"));
    }
    make_mistake(site, &kept).await;
    replace_volumes(site, &volumes, true).await;
}

/// A member that has lost WAL entries must not vote, even after its damaged database has been replaced.
async fn older_copy_without_store(site: &mut Site, order: &[usize]) {
    let at = order[0];
    let older = SimDisk::new();
    copy(&site.machines[at].disk, &older, Path::new("/data"));
    older.put(&site.machines[at].config.paths().store, b"damaged").expect("a working disk");
    sleep(Duration::from_secs(3)).await;
    site.stop(&[at]).await;
    let right = std::mem::replace(&mut site.machines[at].disk, older);
    site.start(at);
    sleep(WHILE).await;
    assert!(site.serving(at).await.is_none(), "m{at} votes with an older log");
    site.stop(&[at]).await;
    site.machines[at].disk = right;
    site.start(at);
}

fn copy(from: &SimDisk, to: &SimDisk, path: &Path) {
    let Ok(names) = from.list(path) else {
        return from.read(path).and_then(|bytes| to.put(path, &bytes)).expect("a file");
    };
    to.create_dir(path).expect("a working disk");
    names.iter().for_each(|name| copy(from, to, &path.join(name)));
}

/// Stops all members once each of them has applied all recorded writes.
async fn stop_all_at_rest(site: &mut Site, order: &[usize]) {
    site.record.borrow_mut().is_suspended = true;
    sleep(Duration::from_secs(2)).await;
    site.stop(order).await;
}

async fn force_new_cluster(site: &mut Site, order: &[usize]) {
    site.record.borrow_mut().is_suspended = false;
    site.machines[order[0]].config.force_new_cluster = true;
    site.start(order[0]);
    for at in &order[1..] {
        site.add(*at, order[0]).await;
    }
}

/// Removes a member and adds it again. In between, the member is restarted on an empty volume, as happens if the volume
/// is wiped before its supervisor is switched off.
async fn remove_and_add(site: &mut Site, at: usize, through: usize) {
    site.remove(at, through).await;
    site.stop(&[at]).await;
    site.machines[at].disk = SimDisk::new();
    // If its flags name no peer, the member cannot tell this start from that of a new single-member cluster.
    if site.machines[at].config.initial_cluster.len() > 1 {
        site.start(at);
    }
    sleep(WHILE).await;
    assert_eq!(id_at(&*site.member(through).await, at), None, "a removed member has returned");
    site.add(at, through).await;
}

/// Simulates a rollout that mounts empty volumes by mistake. The rollout stops at the first member that does not become
/// ready, and is then rolled back.
async fn wrong_mount(site: &mut Site, order: &[usize]) {
    let volumes: Vec<_> = site.machines.iter().map(|machine| machine.disk.clone()).collect();
    site.has_lost_volume = true;
    for at in order.iter().copied() {
        site.stop(&[at]).await;
        site.machines[at].disk = SimDisk::new();
        site.start(at);
        if !site.serves_soon(at).await {
            break;
        }
    }
    site.stop(order).await;
    site.machines.iter_mut().zip(volumes).for_each(|(machine, volume)| machine.disk = volume);
    site.start_each(order).await;
}

async fn lose_one_volume(site: &mut Site, at: usize, through: usize) {
    site.stop(&[at]).await;
    let machine = &mut site.machines[at];
    machine.disk = SimDisk::new();
    if site.auto_join {
        // These are the flags of a cluster's first member, from before the cluster grew.
        machine.config.initial_cluster = vec![initial(at)];
        machine.config.initial_cluster_state = ClusterState::New;
    }
    site.start(at);
    if !site.serves_soon(at).await {
        assert!(!site.auto_join || site.has_lost_volume, "m{at} is not replaced");
        if site.auto_join {
            Exemption::ManualReplacement.count();
        }
        site.remove(at, through).await;
        site.add(at, through).await;
    }
    site.has_lost_volume = true;
}

/// Wipes all volumes but one. Without `AutoJoin`, the members that lost their data form a new cluster, as etcd members
/// do.
async fn lose_most_volumes(site: &mut Site, order: &[usize]) {
    stop_all_at_rest(site, order).await;
    site.record.borrow_mut().is_suspended = !site.auto_join;
    if !site.auto_join {
        Exemption::WipedMembersFormCluster.count();
    }
    configure_new(site, &site.machines[0].config.initial_cluster_token.clone());
    order[1..].iter().for_each(|at| site.machines[*at].disk = SimDisk::new());
    site.start_each(&order[1..]).await;
    sleep(2 * WHILE).await;
    expect_to_stay_apart(site, order[0]).await;
    site.stop(order).await;
    force_new_cluster(site, order).await;
}

/// Damages the databases. Either one database is left intact, or all of them are damaged and one later recovers, as
/// after a transient fault.
async fn damage_stores(site: &mut Site, order: &[usize]) {
    let passes = site.rng.chance(40);
    let path = site.machines[0].config.paths().store;
    let damaged = &order[usize::from(!passes)..];
    site.stop(damaged).await;
    let sound: Vec<_> =
        site.machines.iter().map(|machine| machine.disk.read(&path).expect("a store")).collect();
    for at in damaged {
        site.machines[*at].disk.put(&path, &sound[*at][..5000]).expect("a working disk");
    }
    site.start_each(damaged).await;
    if passes {
        sleep(WHILE).await;
        site.machines[order[0]].disk.put(&path, &sound[order[0]]).expect("a working disk");
    }
}

/// Corrupts one member's in-memory state, so that the member applies an entry differently from its peers.
async fn diverge(site: &mut Site, order: &[usize]) {
    // Members tolerate different leases until their leases have matched once, which can take seconds after a restart.
    sleep(WHILE).await;
    let victim = site.member(order[0]).await;
    let id = 1 + site.rng.below_u64(1 << 40) as i64;
    let before = victim.repair.past_repairs.len();
    victim.internals().lessor.lock().grant(id, 9000, victim.now()).expect("a new lease");
    let grant = LeaseGrantRequest { id, ttl: 9000 }.encode_to_vec();
    site.repeat(order[1], "grant", async |member| {
        member.propose(NoCredentials, RequestKind::LeaseGrant, &grant).await.ok()
    })
    .await;
    let repair = site
        .repeat(order[0], "repair itself", async |member| {
            member.repair.past_repairs.get(before).cloned()
        })
        .await;
    assert_eq!(repair.kind, DamageKind::Divergence);
}

/// Simulates an upgrade from a release that did not record the log history in `member/peers`.
async fn upgrade(site: &mut Site, order: &[usize]) {
    site.stop(order).await;
    for machine in &site.machines {
        machine.disk.remove(Path::new("/data/member/peers")).expect("a member of a cluster");
    }
    site.start_each(order).await;
    site.expect_right_data().await;
    remove_and_add(site, order[0], order[1]).await;
    site.expect_right_data().await;
    restore(site).await;
}
