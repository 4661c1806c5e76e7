//! Damages a member's database, and replaces it as the server does. The WAL is preserved, including the term, vote and
//! entries.

use std::path::Path;

use etched_fuzz::Rng;
use etched_member::peers::send_snapshot;
use etched_member::repair::evidence::damage::{Damage, DamageKind};
use etched_member::repair::evidence::files::RepairFiles;
use etched_member::repair::standby::replace_store::{LocalLog, Replacement};
use etched_sim::Loss;

use crate::cluster::Cluster;
use crate::snapshots::{self, Body};

/// Replaces the database of the member at `host_index` with a copy from another member, which must have applied
/// everything that the repaired member knows to be committed. The copy may lack later entries that the repaired member
/// has acknowledged, or may be far ahead. The machine may crash during the repair.
pub(crate) fn replace_store(cluster: &mut Cluster<'_>, host_index: usize, rng: &mut Rng) {
    let Some(running) = &cluster.hosts[host_index].running else { return };
    let id = running.id();
    let commit = running.member.node().commit();
    let views = cluster.running().filter(|other| other.id() != id);
    let views: Vec<_> = views.map(|other| other.member.state.store.view()).collect();
    let is_one_of_several_voters = |conf_state: &etched_proto::raftpb::ConfState| {
        conf_state.voters.contains(&id) && conf_state.voters.len() > 1
    };
    let fits = |view: &&std::sync::Arc<etched_storage::View>| {
        view.applied().index >= commit && view.conf_state().is_some_and(is_one_of_several_voters)
    };
    // The disk of the other member may have crashed.
    let Some((view, Ok(body))) = views.iter().find(fits).map(|view| (view, Body::new(view, true)))
    else {
        return;
    };
    let host = &mut cluster.hosts[host_index];
    let world = &mut cluster.world;
    host.crash(rng.next_u64(), world);
    host.repair_disks();
    let disk = &host.disk;
    let config = &world.config;
    let store = config.paths().store;
    let mut bytes = disk.read(&store).expect("the store file exists");
    bytes.truncate(rng.below(bytes.len()));
    disk.put(&store, &bytes).expect("the disk has no fault");
    let files = RepairFiles::new(disk.clone(), config);
    let mark = send_snapshot::mark(view);
    let damage = Damage { kind: DamageKind::Store, reason: "it is cut".to_owned() };
    let open = |path: &Path, options| snapshots::open_store(disk, path, options);
    loop {
        if rng.chance(50) {
            disk.crash_after(rng.below_u64(150));
        }
        let replaced = LocalLog::read(&files).and_then(|log| {
            Replacement { files: &files, config, log: &log, damage: &damage, open: &open }
                .run(&mark, body.incoming())
        });
        if !disk.has_crashed() {
            replaced.expect("a repair fails without a fault");
            break;
        }
        disk.restart(rng.pick(&[Loss::Process, Loss::Unsynced, Loss::Torn(commit)]));
    }
    disk.restart(Loss::Unsynced);
    assert_eq!(files.damage(), None, "the repair is durable");
    world.checks().outcome.repairs += 1;
    host.start(world);
}
