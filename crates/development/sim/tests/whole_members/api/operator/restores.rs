//! The procedures that return a cluster to earlier data: restores from a snapshot, and rollbacks of volumes.

use std::path::Path;

use etched_bolt::Database;
use etched_cluster::initial::ClusterState;
use etched_datadir::restore::{Restore, RestoreDisk};
use etched_proto::etcdserverpb::PutRequest;
use etched_sim::SimDisk;
use etched_wal::disk::Disk as _;

use super::super::client::rpc;
use super::super::machine::initial;
use super::site::{Site, has};
use super::writers::MISTAKES;
use crate::exemptions::Exemption;
use crate::snapshots;

/// A snapshot, and the acknowledged keys that it is certain to contain.
pub(super) struct Backup {
    snapshot: Vec<u8>,
    kept: Vec<String>,
}

/// How the members are restarted on their new volumes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Restart {
    Rolling,
    /// All members are stopped first. The last one is started once with its old data by mistake.
    AfterStoppingAll,
}

impl Restart {
    fn draw(site: &mut Site) -> Self {
        if site.rng.chance(40) { Self::AfterStoppingAll } else { Self::Rolling }
    }
}

/// Restores the same snapshot twice, so that both restored clusters start at the same revision.
pub(super) async fn restore(site: &mut Site) {
    let backup = save(site).await;
    for is_repeated in [false, true] {
        let suffix = site.rng.pick(&["", "", "", "+"]);
        let restart = Restart::draw(site);
        let order = &site.shuffled();
        let is_mistake = is_repeated && suffix.is_empty() && restart == Restart::Rolling;
        let volumes = prepare(site, &backup, suffix).await;
        site.record.borrow_mut().is_suspended = is_mistake;
        replace_volumes(site, &volumes, order, restart).await;
        if is_mistake {
            finish_repeated_restore(site, &backup, order).await;
        }
        site.check_data().await;
    }
}

/// Follows a mistake: a rolling restore that has repeated the previous one, including its token.
///
/// The restore may have succeeded, or the old members may have undone it. The remedy is a restore with a new token.
pub(super) async fn finish_repeated_restore(site: &mut Site, backup: &Backup, order: &[usize]) {
    let mistake = site
        .record
        .borrow()
        .mistakes
        .last()
        .cloned()
        .expect("a write was recorded before the restore");
    Exemption::RepeatedRestoreUndone.count_opportunity();
    let is_undone = async || {
        let serving = site.all_serving().await;
        let has_mistake = serving.iter().any(|member| has(member, &mistake));
        (has_mistake || serving.len() == order.len()).then_some(has_mistake)
    };
    if site.wait_for("neither history is served", is_undone).await {
        Exemption::RepeatedRestoreUndone.count();
        let volumes = restored_volumes(site, backup, "+");
        replace_volumes(site, &volumes, order, Restart::AfterStoppingAll).await;
    }
    site.record.borrow_mut().is_suspended = false;
}

/// A mistake: only one member is restored, and the others start empty.
///
/// Precondition: they reach the restored member. With `AutoJoin`, they must then join it. Otherwise they must exit, and
/// the remedy is `--initial-cluster-state existing`.
pub(super) async fn restore_on_one_member(site: &mut Site, order: &[usize]) {
    site.require_connected();
    restore_one_of_all(site, order[0]).await;
    site.start_each(&order[1..]).await;
    if !site.has_auto_join() {
        let have_exited = async || order[1..].iter().all(|index| site.has_exited(*index));
        site.wait_until("an empty member does not exit", have_exited).await;
        site.stop(&order[1..]).await;
        for machine in &mut site.machines {
            machine.config.initial_cluster_state = ClusterState::Existing;
        }
        site.allow_partitions();
        site.start_each(&order[1..]).await;
    }
}

/// Stops and wipes all members, and then restores and starts the one on machine `index`.
pub(super) async fn restore_one_of_all(site: &mut Site, index: usize) {
    let backup = save(site).await;
    make_mistake(site, &backup.kept).await;
    site.stop(&site.all()).await;
    configure_new(site, "second");
    site.machines.iter_mut().for_each(|machine| machine.disk = SimDisk::new());
    site.machines[index].disk = restored(site, index, &backup.snapshot);
    site.start(index);
    site.wait_until("a restored member does not start", async || site.running(index).is_some())
        .await;
}

/// Rolls back to copies of the volumes.
///
/// Preconditions: all copies are taken at the same moment, because otherwise a quorum may lack entries that one copy has
/// applied. The members stay connected, because a new leader cannot tell a copy from a lagging member.
pub(super) async fn roll_back(site: &mut Site, order: &[usize]) {
    site.require_connected();
    let kept = site.record.borrow().kept.clone();
    let volumes: Vec<SimDisk> = site.machines.iter().map(|machine| copy(&machine.disk)).collect();
    make_mistake(site, &kept).await;
    let restart = Restart::draw(site);
    replace_volumes(site, &volumes, order, restart).await;
}

/// A mistake: a member starts on an older copy of its volume, with a damaged database.
///
/// Precondition: its peers stay connected, and have seen it acknowledge later entries. It must then never serve, even
/// after its database has been replaced. The remedy is the right volume.
pub(super) async fn older_copy_without_store(site: &mut Site, index: usize) {
    site.require_connected();
    let older = copy(&site.machines[index].disk);
    older
        .put(&site.machines[index].config.paths().store, b"damaged")
        .expect("the disk has no fault");
    site.await_writes(&site.all()).await;
    site.stop(&[index]).await;
    let current = std::mem::replace(&mut site.machines[index].disk, older);
    site.start(index);
    site.expect_no_service(&[index], "votes with an older log").await;
    site.stop(&[index]).await;
    site.machines[index].disk = current;
    site.start(index);
}

pub(super) async fn save(site: &Site) -> Backup {
    let kept = site.record.borrow().kept.clone();
    let mut snapshot = Vec::new();
    let member = site.member(0).await;
    member.backlog.commit_now().await.expect("the member is running");
    let written = etched_datadir::snapshot::write(&member.store.view(), |part| {
        snapshot.extend_from_slice(&part.bytes);
        Ok(())
    });
    written.expect("the store is readable");
    Backup { snapshot, kept }
}

/// Makes a mistake, and restores the backup to a new volume for each machine. The token gets this suffix.
pub(super) async fn prepare(site: &mut Site, backup: &Backup, suffix: &str) -> Vec<SimDisk> {
    make_mistake(site, &backup.kept).await;
    restored_volumes(site, backup, suffix)
}

fn restored_volumes(site: &mut Site, backup: &Backup, suffix: &str) -> Vec<SimDisk> {
    configure_new(site, &(site.machines[0].config.initial_cluster_token.clone() + suffix));
    site.all().into_iter().map(|index| restored(site, index, &backup.snapshot)).collect()
}

/// Writes a key by mistake, so that the operator has to roll back. Only the keys in `kept` are required to survive the
/// rollback.
async fn make_mistake(site: &Site, kept: &[String]) {
    let key = format!("{MISTAKES}{}", site.record.borrow().mistakes.len());
    let put = PutRequest { key: key.clone().into(), ..Default::default() };
    site.repeat(0, "write", async |member| {
        if has(&member, &key) {
            return Some(());
        }
        drop(member);
        site.command(0, &rpc::PUT, put.clone()).await.ok()
    })
    .await;
    site.await_writes(&site.all()).await;
    let mut record = site.record.borrow_mut();
    record.kept = kept.to_vec();
    record.mistakes.push(key);
}

/// Configures all machines to bootstrap a new cluster with this token.
pub(super) fn configure_new(site: &mut Site, token: &str) {
    let all: Vec<_> = (0..site.machines.len()).map(initial).collect();
    for config in site.machines.iter_mut().map(|machine| &mut machine.config) {
        config.initial_cluster = all.clone();
        config.initial_cluster_state = ClusterState::New;
        config.initial_cluster_token = token.to_owned();
    }
}

fn restored(site: &Site, index: usize, snapshot: &[u8]) -> SimDisk {
    let config = &site.machines[index].config;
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
            .map(|member| (member.name.clone(), member.peer_urls.clone()))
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
    let database = Database::open(snapshot.to_vec()).expect("the snapshot is valid");
    RestoreDisk { disk: disk.clone(), open_store: &open_store, log }
        .restore(&plan, &database, &mut |_, _| ())
        .expect("the restore succeeds on an empty disk");
    disk
}

/// Replaces the volumes of the machines in `order`.
pub(super) async fn replace_volumes(
    site: &mut Site,
    volumes: &[SimDisk],
    order: &[usize],
    restart: Restart,
) {
    if restart == Restart::AfterStoppingAll {
        site.stop(order).await;
    }
    for index in order.iter().copied() {
        if restart == Restart::AfterStoppingAll && Some(&index) == order.last() {
            site.member(order[0]).await;
            expect_not_to_join(site, index).await;
        }
        site.stop(&[index]).await;
        site.machines[index].disk = volumes[index].clone();
        site.start_each(&[index]).await;
    }
}

/// Starts a member whose peers have another history. It must neither serve nor give up its data.
pub(super) async fn expect_not_to_join(site: &mut Site, index: usize) {
    let before = site.damaged_files(index);
    site.start(index);
    site.expect_no_service(&[index], "serves with another history").await;
    assert_eq!(
        site.damaged_files(index),
        before,
        "m{index} has discarded the last copy of the data"
    );
}

/// Returns a durable copy of a volume.
fn copy(volume: &SimDisk) -> SimDisk {
    let copy = SimDisk::new();
    copy_tree(volume, &copy, Path::new("/data"));
    copy
}

fn copy_tree(from: &SimDisk, to: &SimDisk, path: &Path) {
    let Ok(names) = from.list(path) else {
        return from
            .read(path)
            .and_then(|bytes| to.put(path, &bytes))
            .expect("the file can be copied");
    };
    let parent = path.parent().expect("the root is not copied");
    to.create_dir(path).and_then(|()| to.sync_dir(parent)).expect("the disk has no fault");
    names.iter().for_each(|name| copy_tree(from, to, &path.join(name)));
}
