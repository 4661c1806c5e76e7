//! Damages a member's database, and replaces it as the server does. The WAL is preserved, including the term, vote and
//! entries.

use std::path::Path;

use etched_fuzz::Rng;
use etched_member::peers::send_snapshot;
use etched_member::repair::evidence::damage::{Damage, DamageKind};
use etched_member::repair::evidence::files::RepairFiles;
use etched_member::repair::running::store::{LocalLog, Replacement};
use etched_sim::Loss;

use crate::cluster::Cluster;
use crate::snapshots::{self, Body};

/// Replaces the database of member `at` with a copy from another member. The other member must have applied everything
/// up to the commit index of `at`. The copy may lack later entries that `at` has acknowledged, or may be far ahead. The
/// machine may crash during the repair.
pub(crate) fn replace_store(cluster: &mut Cluster<'_>, at: usize, rng: &mut Rng) {
    let Some(up) = &cluster.hosts[at].up else { return };
    let id = up.member.state.member_id;
    let commit = up.member.node().commit();
    let views = cluster.running().filter(|other| other.member.state.member_id != id);
    let views: Vec<_> = views.map(|other| other.member.state.store.view()).collect();
    let has_both =
        |of: &etched_proto::raftpb::ConfState| of.voters.contains(&id) && of.voters.len() > 1;
    let fits = |view: &&std::sync::Arc<etched_storage::View>| {
        view.applied().index >= commit && view.conf_state().is_some_and(has_both)
    };
    // The disk of the other member may have crashed.
    let Some((view, Ok(body))) = views.iter().find(fits).map(|view| (view, Body::new(view, true)))
    else {
        return;
    };
    let host = &mut cluster.hosts[at];
    let world = &mut cluster.world;
    host.crash(rng.next_u64(), world);
    host.repair_disks();
    let disk = &host.disk;
    let config = &world.config;
    let store = config.paths().store;
    let mut bytes = disk.read(&store).expect("the store's file");
    bytes.truncate(rng.below(bytes.len()));
    disk.put(&store, &bytes).expect("a working disk");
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
