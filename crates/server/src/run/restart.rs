//! Starts a member again in the same process: on a received snapshot, or after damage.

use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::OnceLock;
use std::thread::JoinHandle;
use std::time::Duration;

use etched_audit::Audit;
use etched_datadir::error::StartError;
use etched_member::bootstrap::MemberParts;
use etched_member::config::Config;
use etched_member::peers::received_snapshots::ReceivedSnapshots;
use etched_member::repair::damage::{Damage, Kind};
use etched_member::repair::files::RepairFiles;
use etched_wal::disk::{Disk, RealDisk};

use super::{Running, join, start_on};
use crate::listen::Ports;
use crate::repair::Repairs;

/// A damaged leader keeps its ports closed for so long. The others then take it for dead, and replace it at once.
const CLOSED_FOR: Duration = Duration::from_millis(200);

/// The settings of the member that has this process to itself.
static OWNER: OnceLock<Config> = OnceLock::new();

/// Why a member starts.
pub(super) enum Restart {
    First,
    OnSnapshot(Running),
    Damaged(Running, Damage),
    /// No other member can repair the store. If only its saved index is damaged, the start removes that.
    CheckIndex(Running),
}

impl Restart {
    /// Stops the member that has run before, and starts the next one.
    pub(super) fn start(
        self,
        repairs: &Repairs<'_>,
        audit: Option<&Audit>,
    ) -> Result<Running, StartError> {
        let Repairs { config, ports, .. } = *repairs;
        let start = |received: &ReceivedSnapshots, briefing| {
            start_on(config.clone(), RealDisk, ports, received, briefing, audit.cloned())
        };
        let damage = match self {
            Self::First => None,
            Self::OnSnapshot(running) => {
                return start(&running.stop_for_another(), Default::default());
            }
            Self::Damaged(running, damage) => {
                stop_damaged(running, Some(&damage), ports);
                Some(damage)
            }
            Self::CheckIndex(running) => {
                stop_damaged(running, None, ports);
                None
            }
        };
        repairs.start(damage, |briefing| start(&ReceivedSnapshots::default(), briefing))
    }
}

/// Ends all answers at once. Then waits for the threads, so that none of them touches the files during the repair.
fn stop_damaged(running: Running, to_repair: Option<&Damage>, ports: &Ports) {
    let has_led = running.shared.is_leader();
    ports.release();
    running.abandon();
    if let Some(damage) = to_repair {
        record(&running.shared.config, damage);
    }
    let Running { shared, network, peers, catch_up, flusher, raft_thread, .. } = running;
    network.into_iter().chain([peers, catch_up, flusher, raft_thread]).for_each(join);
    shared.join_threads();
    if has_led {
        std::thread::sleep(CLOSED_FOR);
    }
}

/// A start may not find this damage again. A damaged log needs no record.
fn record(config: &Config, damage: &Damage) -> bool {
    let recorded = damage.kind != Kind::Member
        && RepairFiles::new(RealDisk, config).set_damage(damage).is_ok();
    if !recorded && damage.kind != Kind::Member {
        tracing::warn!("cannot record the damage in the data directory");
    }
    recorded
}

/// The error of a start whose log could not be applied. Ends the threads that run already.
pub(super) fn after_failed_replay<D: Disk>(
    booted: MemberParts<D>,
    flusher: JoinHandle<()>,
    failure: impl Into<StartError>,
) -> StartError {
    let MemberParts { shared, raft_thread, .. } = booted;
    drop(raft_thread);
    shared.transport().inspect(|transport| transport.stop());
    shared.stop_flusher();
    join(flusher);
    shared.join_threads();
    match shared.store_damage() {
        Some(damage) => etched_mvcc::Error::from(etched_mvcc::RecordsError(damage)).into(),
        None => failure.into(),
    }
}

/// Lets [`report_damage_on_panic`] start this program again, for a repair.
pub(super) fn allow_after_panic(config: &Config) {
    OWNER.get_or_init(|| config.clone());
}

/// If a damaged store's file causes a panic, prints one line about it and ends with exit code 1. A member of a cluster that
/// [`run`](crate::run()) serves starts its program again instead, and repairs itself.
///
/// The release build aborts on a panic. Without this, the operator would only see a place in a library.
pub fn report_damage_on_panic() {
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let Some(reason) = etched_storage::panic_line(panic) else { return default(panic) };
        let damage = Damage { kind: Kind::Store, reason };
        let line = OWNER
            .get()
            .map_or_else(|| damage.reason.clone(), |config| execute_again(config, &damage));
        tracing::error!(level = "fatal", error = line, "the server cannot go on");
        std::process::exit(1);
    }));
}

/// Returns only if there is no repair, with the line for the operator.
fn execute_again(config: &Config, damage: &Damage) -> String {
    let repairs = Repairs { config, ports: &Ports::default(), gives_up: &|| false };
    let (mut arguments, program) = (std::env::args_os(), std::env::current_exe());
    if repairs.is_possible(damage)
        && let (Some(name), Ok(program)) = (arguments.next(), program)
        && record(config, damage)
    {
        let error = Command::new(program).arg0(name).args(arguments).exec();
        return format!("{}; the next start repairs this member ({error})", damage.reason);
    }
    repairs.advice(damage)
}
