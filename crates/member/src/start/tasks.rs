//! The one list of a member's background tasks. The server and the simulation both run it.

use std::sync::Arc;

use etched_wal::disk::Disk;
use tokio::sync::watch;
use tokio::task::LocalSet;

use crate::integrity::corruption;
use crate::integrity::repair::{compare, monitor, promote};
use crate::jobs::{compaction, upkeep, version_monitor};
use crate::pipeline::publish;
use crate::state::member::MemberState;
use crate::state::repair::files::RepairFiles;

/// Starts the tasks on one network thread. They run until `stop` is true.
pub fn spawn<D: Disk>(
    local: &LocalSet,
    shared: &Arc<MemberState>,
    disk: D,
    stop: &watch::Receiver<bool>,
) {
    let member = || Arc::clone(shared);
    if !*shared.published().borrow() {
        local.spawn_local(publish::run(member(), stop.clone()));
    }
    local.spawn_local(monitor::run(member(), RepairFiles::new(disk, &shared.config), stop.clone()));
    local.spawn_local(compare::run(member(), stop.clone()));
    local.spawn_local(promote::run(member(), stop.clone()));
    local.spawn_local(compaction::auto::run(member(), stop.clone()));
    local.spawn_local(upkeep::run(member(), stop.clone()));
    local.spawn_local(corruption::watch_store(member(), stop.clone()));
    local.spawn_local(corruption::watch_compactions(member(), stop.clone()));
    local.spawn_local(corruption::watch_disputes(member(), stop.clone()));
    local.spawn_local(version_monitor::watch_version(member(), stop.clone()));
    local.spawn_local(version_monitor::watch_downgrade(member(), stop.clone()));
}
