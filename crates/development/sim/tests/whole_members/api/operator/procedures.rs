//! The procedures that an operator performs. Each begins with a working cluster, and leaves all machines running.
//!
//! Any step may meet a partition, and any stop may be a power cut, unless a precondition says otherwise. A procedure
//! asserts its permitted outcomes, and applies the documented remedy after a mistake.

use std::path::Path;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_cluster::initial::ClusterState;
use etched_consensus::{ConfChange, ConfChangeKind};
use etched_member::raft::interface::event::{Event, Waiter};
use etched_member::repair::evidence::damage::DamageKind;
use etched_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use etched_sim::SimDisk;
use etched_wal::disk::Disk as _;
use tokio::sync::oneshot;

use super::super::client::{is, rpc};
use super::super::machine::initial;
use super::restores::{self, configure_new, expect_not_to_join};
use super::scenarios::{self, Scenario};
use super::site::{Site, id_at};
use crate::exemptions::Exemption;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Procedure {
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
    RemoveLeaderOfTwo,
    PowerCut,
    /// A sequence that seeds do not draw.
    Scenario(Scenario),
}

pub(super) const PROCEDURES: [Procedure; 14] = {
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
        RemoveLeaderOfTwo,
        PowerCut,
    ]
};

pub(super) async fn perform(site: &mut Site, procedure: Procedure) {
    let order = &site.shuffled();
    site.allow_partitions();
    match procedure {
        Procedure::Restore => restores::restore(site).await,
        Procedure::RestoreOnOneMember => restores::restore_on_one_member(site, order).await,
        Procedure::RollBack => restores::roll_back(site, order).await,
        Procedure::OlderCopyWithoutStore => {
            restores::older_copy_without_store(site, order[0]).await
        }
        Procedure::ForceNewCluster => {
            quiesce(site, order).await;
            force_new_cluster(site, order).await;
        }
        Procedure::RemoveAndAdd => remove_and_add(site, order[0], order[1]).await,
        Procedure::WrongMount => wrong_mount(site, order).await,
        Procedure::LoseOneVolume => lose_one_volume(site, order[0], order[1]).await,
        Procedure::LoseMostVolumes => lose_most_volumes(site, order).await,
        Procedure::DamageStores => damage_stores(site, order).await,
        Procedure::Diverge => {
            let have_leases_matched = site.rng.chance(50);
            diverge(site, order, have_leases_matched).await;
        }
        Procedure::Upgrade => upgrade(site, order).await,
        Procedure::RemoveLeaderOfTwo => remove_leader_of_two(site, order).await,
        Procedure::PowerCut => {
            site.cut_power(order).await;
            site.start_each(order).await;
        }
        Procedure::Scenario(scenario) => scenarios::perform(site, scenario).await,
    }
}

/// Stops recording writes, and waits until these members have stored a commit index that covers the recorded ones.
async fn quiesce(site: &mut Site, machines: &[usize]) {
    site.record.borrow_mut().is_suspended = true;
    site.await_writes(machines).await;
}

/// Continues with the first member alone, and adds the others again.
///
/// Precondition: [`quiesce`], because `--force-new-cluster` can lose the last writes.
async fn force_new_cluster(site: &mut Site, order: &[usize]) {
    site.stop(order).await;
    site.record.borrow_mut().is_suspended = false;
    site.machines[order[0]].config.force_new_cluster = true;
    site.start(order[0]);
    site.allow_partitions();
    for index in &order[1..] {
        site.add(*index, order[0]).await;
    }
}

/// Removes a member and adds it again. In between, the member is restarted on an empty volume, as happens if the volume
/// is wiped before its supervisor is switched off.
///
/// Precondition: the empty member reaches its peers. It must then stay out of their cluster. It may serve an empty
/// database only if its flags name no peer.
pub(super) async fn remove_and_add(site: &mut Site, index: usize, via: usize) {
    site.remove(index, via).await;
    site.stop(&[index]).await;
    site.require_connected();
    site.machines[index].disk = SimDisk::new();
    site.record.borrow_mut().avoided = Some(index);
    site.start(index);
    if site.machines[index].config.initial_cluster.len() > 1 {
        site.expect_no_service(&[index], "serves although it was removed").await;
    } else if site.serves_soon(index).await {
        assert_eq!(site.member(index).await.reader.key_count(), 0, "a removed member has data");
        Exemption::WipedMemberServesAlone.count();
    }
    assert_eq!(id_at(&*site.member(via).await, index), None, "a removed member has returned");
    site.stop(&[index]).await;
    site.record.borrow_mut().avoided = None;
    site.allow_partitions();
    site.add(index, via).await;
}

/// Shrinks the cluster to two voters, and removes the leader as if its transfer of leadership had failed. The leader
/// stops before its peer learns of the commit.
///
/// The peer may learn of it when the leader restarts. Otherwise the quorum is lost, and the remedy is a forced cluster.
pub(super) async fn remove_leader_of_two(site: &mut Site, order: &[usize]) {
    let (pair, others) = order.split_at(2);
    for index in others {
        site.remove(*index, pair[0]).await;
        site.stop(&[*index]).await;
    }
    site.require_connected();
    quiesce(site, pair).await;
    let first_leads = site.member(pair[0]).await.raft.is_leader();
    let [leader, survivor] = if first_leads { [pair[0], pair[1]] } else { [pair[1], pair[0]] };
    let member = site.member(leader).await;
    let node_id = member.member_id.get();
    let kind = ConfChangeKind::RemoveNode;
    let change = ConfChange { id: member.raft.next_id(), kind, node_id, context: Bytes::new() };
    let (sender, _response) = oneshot::channel();
    site.cut_after_next_change();
    member.raft.send(Event::Reconfigure { change, waiter: Waiter { thread: 0, sender } });
    let is_removed = async || member.cluster.read().removed.contains(&node_id);
    site.wait_until("the leader is not removed", is_removed).await;
    drop(member);
    site.stop(&[leader]).await;
    site.require_connected();
    site.start(leader);
    site.wait_until("a removed member does not exit", async || site.has_exited(leader)).await;
    let order = [&[survivor, leader], others].concat();
    if site.serves_soon(survivor).await {
        site.record.borrow_mut().is_suspended = false;
        for index in &order[1..] {
            site.add(*index, survivor).await;
        }
    } else {
        Exemption::QuorumLostOnPurpose.count();
        force_new_cluster(site, &order).await;
    }
}

/// A mistake: a rollout mounts empty volumes. It stops at the first member that does not become ready, and the remedy is
/// to mount the right volumes again.
///
/// Precondition without `AutoJoin`: the empty member reaches its peers, which tell it that it has run before.
async fn wrong_mount(site: &mut Site, order: &[usize]) {
    let is_alone = |index: &usize| site.machines[*index].config.initial_cluster.len() == 1;
    if !site.has_auto_join() || order.iter().any(is_alone) {
        site.require_connected();
    }
    let volumes: Vec<_> = site.machines.iter().map(|machine| machine.disk.clone()).collect();
    site.has_lost_volume = true;
    for index in order.iter().copied() {
        site.stop(&[index]).await;
        site.machines[index].disk = SimDisk::new();
        site.start(index);
        if !site.serves_soon(index).await {
            break;
        }
    }
    site.stop(order).await;
    site.machines.iter_mut().zip(volumes).for_each(|(machine, volume)| machine.disk = volume);
    site.allow_partitions();
    site.start_each(order).await;
}

/// Starts a member on an empty volume.
///
/// Precondition: its peers reach it. `AutoJoin` must then replace the first member that loses its volume. In all other
/// cases, the remedy is to remove and add the member.
pub(super) async fn lose_one_volume(site: &mut Site, index: usize, via: usize) {
    site.require_connected();
    site.stop(&[index]).await;
    let auto_join = site.has_auto_join();
    let machine = &mut site.machines[index];
    machine.disk = SimDisk::new();
    if auto_join {
        // These are the flags of a cluster's first member, from before the cluster grew.
        machine.config.initial_cluster = vec![initial(index)];
        machine.config.initial_cluster_state = ClusterState::New;
    }
    site.start(index);
    if site.serves_soon(index).await {
        assert!(auto_join, "m{index} serves without its data");
    } else {
        if auto_join {
            assert!(site.has_lost_volume, "m{index} is not replaced");
            Exemption::ManualReplacement.count();
        }
        site.stop(&[index]).await;
        site.allow_partitions();
        site.remove(index, via).await;
        site.add(index, via).await;
    }
    site.has_lost_volume = true;
}

/// Wipes all volumes but one, while all members are stopped.
///
/// With `AutoJoin`, the empty members must wait. Otherwise they form a new cluster, as etcd members do. The last copy
/// must survive in both cases, and the remedy is a forced cluster.
async fn lose_most_volumes(site: &mut Site, order: &[usize]) {
    quiesce(site, order).await;
    site.stop(order).await;
    configure_new(site, &site.machines[0].config.initial_cluster_token.clone());
    order[1..].iter().for_each(|index| site.machines[*index].disk = SimDisk::new());
    site.start_each(&order[1..]).await;
    if site.has_auto_join() {
        site.record.borrow_mut().is_suspended = false;
        site.expect_no_service(&order[1..], "has formed a second cluster").await;
    } else {
        site.await_writes(&order[1..]).await;
        Exemption::WipedMembersFormCluster.count();
    }
    expect_not_to_join(site, order[0]).await;
    force_new_cluster(site, order).await;
}

/// Damages the databases. Either one database is left intact, or all of them are damaged and one later recovers, as
/// after a transient fault. The members must repair themselves.
async fn damage_stores(site: &mut Site, order: &[usize]) {
    let damages_all = site.rng.chance(40);
    let path = site.machines[0].config.paths().store;
    let damaged = &order[usize::from(!damages_all)..];
    site.stop(damaged).await;
    let intact: Vec<_> = site
        .machines
        .iter()
        .map(|machine| machine.disk.read(&path).expect("the database file exists"))
        .collect();
    for index in damaged {
        site.machines[*index]
            .disk
            .put(&path, &intact[*index][..5000])
            .expect("the disk has no fault");
    }
    site.start_each(damaged).await;
    if damages_all {
        let all_wait = async || order.iter().all(|index| site.is_in_standby(*index));
        site.wait_until("a member does not notice its damage", all_wait).await;
        site.expect_no_service(order, "serves without a database").await;
        site.machines[order[0]].disk.put(&path, &intact[order[0]]).expect("the disk has no fault");
    }
}

/// Gives one member a lease in memory, so that the member applies the grant of that lease differently from its peers.
///
/// If the members' leases have matched before, the member must repair itself. Right after a restart it may keep
/// running, and the remedy is to revoke the lease.
pub(super) async fn diverge(site: &mut Site, order: &[usize], have_leases_matched: bool) {
    site.require_connected();
    if have_leases_matched {
        // A match cannot be observed, but members compare their leases after new writes.
        site.await_writes(order).await;
        site.await_writes(order).await;
    } else {
        // After a graceful restart, the peers have no hashes for the index at which the member has stopped.
        site.stop(&order[..1]).await;
        site.await_writes(&order[1..]).await;
        for index in &order[1..] {
            site.end(*index, None).await;
        }
        site.start(order[0]);
    }
    let victim = site.wait_for("a member does not start", async || site.running(order[0])).await;
    let id = 1 + site.rng.below_u64(1 << 40) as i64;
    let before = victim.repair.past_repairs.len();
    victim
        .internals()
        .lessor
        .lock()
        .grant(id, 9000, victim.lifecycle.now())
        .expect("the lease ID is unused");
    drop(victim);
    if !have_leases_matched {
        site.start_each(&order[1..]).await;
        site.await_writes(order).await;
    }
    site.repeat(order[1], "grant a lease", async |_| {
        let granted =
            site.command(order[1], &rpc::GRANT, LeaseGrantRequest { id, ttl: 9000 }).await;
        (granted.err().is_none_or(|status| is(&status, Error::LeaseExists))).then_some(())
    })
    .await;
    let repair = async || site.running(order[0])?.repair.past_repairs.get(before).cloned();
    if let Some(repair) = site.soon(repair).await {
        assert_eq!(repair.kind, DamageKind::Divergence);
    } else {
        assert!(!have_leases_matched, "m{} does not repair itself", order[0]);
        Exemption::DifferentLeasesTolerated.count();
        let revoke =
            async |_| site.command(order[0], &rpc::REVOKE, LeaseRevokeRequest { id }).await.ok();
        site.repeat(order[0], "revoke a lease", revoke).await;
        // Unlike a lease that a member has loaded, the planted one was never added to its hash. A restart corrects that.
        site.end(order[0], None).await;
        site.start(order[0]);
    }
}

/// Simulates an upgrade from a release that did not record the log history in `member/peers`.
async fn upgrade(site: &mut Site, order: &[usize]) {
    site.stop(order).await;
    for machine in &site.machines {
        machine
            .disk
            .remove(Path::new("/data/member/peers"))
            .expect("a cluster member has a peers file");
    }
    site.start_each(order).await;
    site.check_data().await;
    remove_and_add(site, order[0], order[1]).await;
    site.check_data().await;
    restores::restore(site).await;
}
