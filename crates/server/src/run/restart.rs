//! The one loop that starts a member again in the same process, for the command and for the library.
//!
//! ```text
//! standby ──> start_on ──> end_of ─┬─ a snapshot has come ────────> start_on
//!                                  ├─ its data are damaged or unfit ──> standby
//!                                  ├─ a write or a sync lacked space ─> standby
//!                                  └─ removed, stopped or failed ──> Exit
//! ```

use std::cell::Cell;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::OnceLock;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etched_datadir::error::StartError;
use etched_member::start::bootstrap::MemberParts;
use etched_member::start::standby::{self, Briefing, Start};
use etched_member::state::config::Config;
use etched_member::state::peers::received_snapshots::ReceivedSnapshots;
use etched_member::state::repair::damage::{Damage, Finding, Kind};
use etched_member::state::repair::files::RepairFiles;
use etched_wal::disk::{Disk, RealDisk};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::{End, Extras, Running, end_of, join, start_on};
use crate::listen::Ports;
use crate::{chosen_ports, repair};

/// The variable that is set when the program has started itself again after a panic.
const AFTER_PANIC: &str = "ETCHED_AFTER_DAMAGE";

/// A damaged leader keeps its ports closed for so long. The others then take it for dead, and replace it at once.
const CLOSED_FOR: Duration = Duration::from_millis(200);

/// After a failure for lack of space, the member waits so long before each start. The pause doubles up to the second value.
const SPACE_PAUSE: Duration = Duration::from_millis(250);
const SPACE_PAUSE_MAX: Duration = Duration::from_secs(8);
/// So many parts use up the margin. The limit is needed because a failing start may take the margin again.
const MARGIN_RELEASES_MAX: u32 = 7;
/// The number of ENOSPC on Linux and macOS.
const NO_SPACE: i32 = 28;

/// The settings of the member that has this process to itself.
static OWNER: OnceLock<Config> = OnceLock::new();

/// Why a member starts.
enum Restart {
    First,
    OnSnapshot(Running),
    /// Without a finding, the start checks the files and asks the others again.
    After(Running, Option<Finding>),
    /// A repeated sync proves nothing, so the files are opened again.
    WithoutSpace(Running),
}

/// What the owner of a member hears.
pub(super) enum Phase<'p> {
    Starting,
    Started(&'p Running),
    Ready,
}

/// Why a member is not started again.
pub(super) enum Exit {
    Stopped,
    Removed,
    NotStarted(StartError),
    /// Its threads are not stopped yet.
    Failed(Box<Running>, String),
}

/// Runs one member, from its first start to its exit.
pub(super) struct Supervisor {
    pub(super) config: Config,
    /// The first start waits for the other members only until then.
    pub(super) deadline: Option<Instant>,
    extras: Extras,
    runtime: Runtime,
    ports: Ports,
    stopped: watch::Receiver<bool>,
    has_panicked: bool,
    has_checked_index: bool,
    /// The end and the length of the last pause for space.
    space_pause: Cell<(Instant, Duration)>,
}

impl Supervisor {
    /// Chooses the ports that `config` leaves to the system.
    pub(super) fn new(
        config: Config,
        extras: Extras,
        stopped: watch::Receiver<bool>,
    ) -> std::io::Result<Self> {
        let (runtime, ports) = (super::runtime()?, Ports::default());
        let config = {
            let _inside = runtime.enter();
            chosen_ports::choose(config, &ports)
        };
        Ok(Self {
            config,
            deadline: None,
            extras,
            runtime,
            ports,
            stopped,
            has_panicked: false,
            has_checked_index: false,
            space_pause: Cell::new((Instant::now(), Duration::ZERO)),
        })
    }

    /// Lets [`report_damage_on_panic`] start this program again, for a repair.
    pub(super) fn own_process(&mut self) {
        OWNER.get_or_init(|| self.config.clone());
        self.has_panicked = std::env::var_os(AFTER_PANIC).is_some();
    }

    /// Blocks until the member exits.
    pub(super) fn live(mut self, tell: impl Fn(Phase<'_>)) -> Exit {
        let mut restart = Restart::First;
        let exit = loop {
            tell(Phase::Starting);
            let running = match self.start(restart) {
                Ok(running) => running,
                Err(error) => break Exit::NotStarted(error),
            };
            tell(Phase::Started(&running));
            // A restart must not remove members that were added in the meantime.
            (self.config.force_new_cluster, self.deadline, self.has_panicked) =
                (false, None, false);
            // An error says that the owner is gone.
            let stop = async { _ = self.stopped.wait_for(|stop| *stop).await };
            let end = self.runtime.block_on(end_of(&running, stop, || tell(Phase::Ready)));
            restart = match self.after(running, end) {
                Ok(restart) => restart,
                Err(exit) => break exit,
            };
        };
        self.ports.release();
        exit
    }

    fn after(&mut self, running: Running, end: End) -> Result<Restart, Exit> {
        let exit = match end {
            End::SnapshotReceived => {
                tracing::info!("a leader sent a snapshot; starting anew on it");
                return Ok(Restart::OnSnapshot(running));
            }
            End::Failure(failure) => return self.after_failure(running, failure),
            End::Removed if self.runtime.block_on(standby::was_replaced(&running.shared)) => {
                return Ok(Restart::After(running, None));
            }
            End::Removed => Exit::Removed,
            End::Stop => Exit::Stopped,
        };
        // New clients are refused while the requests of the old ones drain.
        self.ports.release();
        running.stop();
        Err(exit)
    }

    fn after_failure(&mut self, running: Running, failure: String) -> Result<Restart, Exit> {
        let files = RepairFiles::new(RealDisk, &self.config);
        match running.shared.finding(&files, &failure) {
            Some(finding) if standby::can_wait(&self.config, &files, &finding) => {
                Ok(Restart::After(running, Some(finding)))
            }
            // If only the saved index is damaged, the start removes it. Only once, because it may not find this damage.
            Some(_) if !self.has_checked_index && running.shared.may_have_damaged_index() => {
                tracing::error!(error = failure, "the store is damaged; starting anew to check it");
                self.has_checked_index = true;
                Ok(Restart::After(running, None))
            }
            None if running.shared.has_failed_for_space() => {
                tracing::warn!(
                    error = failure,
                    "a write has found no space; opening the files again"
                );
                Ok(Restart::WithoutSpace(running))
            }
            _ => Err(Exit::Failed(Box::new(running), failure)),
        }
    }

    /// Stops the member that has run before, and starts the next one.
    fn start(&self, restart: Restart) -> Result<Running, StartError> {
        let Self { config, ports, extras, .. } = self;
        let start_with = |received: &ReceivedSnapshots, briefing| {
            start_on(config.clone(), RealDisk, ports, received, briefing, extras.clone())
        };
        let has_run = !matches!(restart, Restart::First);
        let finding = match restart {
            Restart::First => None,
            Restart::OnSnapshot(running) => {
                match start_with(&running.stop_for_another(), Briefing::default()) {
                    Err(error) if lacks_space(&error) => None,
                    started => return started,
                }
            }
            Restart::WithoutSpace(running) => {
                stop_at_once(running, ports);
                self.wait_for_space();
                etched_storage::release_margin(&config.paths().margin());
                None
            }
            Restart::After(running, finding) => {
                stop_at_once(running, ports);
                finding
            }
        };
        let gives_up =
            || *self.stopped.borrow() || self.deadline.is_some_and(|at| at < Instant::now());
        let mut start =
            Start::new(config, extras.join_secret.as_ref(), RealDisk, finding, self.has_panicked)?;
        let mut releases = 0..MARGIN_RELEASES_MAX;
        loop {
            let briefing = repair::prepare(&mut start, config, ports, &gives_up);
            match briefing.and_then(|briefing| start_with(&ReceivedSnapshots::default(), briefing))
            {
                Ok(running) => return Ok(running),
                Err(error) if !lacks_space(&error) => start.failed(error)?,
                Err(_)
                    if releases.next().is_some()
                        && etched_storage::release_margin(&config.paths().margin()) => {}
                Err(error) if has_run && !gives_up() => {
                    tracing::warn!(error = %error, "there is no space to start; waiting");
                    ports.release();
                    self.wait_for_space();
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Pauses, unless the member is told to stop.
    fn wait_for_space(&self) {
        let (ended, last) = self.space_pause.get();
        let time = next_space_pause(last, ended.elapsed());
        self.space_pause.set((Instant::now() + time, time));
        let mut stopped = self.stopped.clone();
        self.runtime.block_on(async {
            _ = tokio::time::timeout(time, stopped.wait_for(|stop| *stop)).await
        });
    }
}

/// The pause that follows the `last` one, which ended so long `ago`. Failures that follow each other closely get longer
/// pauses.
fn next_space_pause(last: Duration, ago: Duration) -> Duration {
    let next = if ago < 2 * SPACE_PAUSE_MAX { 2 * last } else { Duration::ZERO };
    next.clamp(SPACE_PAUSE, SPACE_PAUSE_MAX)
}

fn lacks_space(error: &StartError) -> bool {
    match error {
        StartError::Storage(error) => error.is_no_space(),
        StartError::Wal(error) => error.is_disk_full(),
        StartError::Io { source, .. } => {
            matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        }
        _ => false,
    }
}

/// Ends all answers at once. Then waits for the threads, so that none of them touches the files during the repair.
fn stop_at_once(running: Running, ports: &Ports) {
    let has_led = running.shared.is_leader();
    ports.release();
    running.abandon();
    let Running { shared, network, peers, catch_up, flusher, raft_thread, .. } = running;
    network.into_iter().chain([peers, catch_up, flusher, raft_thread]).for_each(join);
    shared.join_threads();
    if has_led {
        std::thread::sleep(CLOSED_FOR);
    }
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
        None if shared.has_failed_for_space() => StartError::Io {
            action: "write the log or the store".to_owned(),
            source: std::io::Error::from_raw_os_error(NO_SPACE),
        },
        None => failure.into(),
    }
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
    let files = RepairFiles::new(RealDisk, config);
    let (mut arguments, program) = (std::env::args_os(), std::env::current_exe());
    if standby::can_wait(config, &files, &Finding::Damage(damage.clone()))
        && let (Some(name), Ok(program)) = (arguments.next(), program)
        && files.set_damage(damage).is_ok()
    {
        let error = Command::new(program).arg0(name).args(arguments).env(AFTER_PANIC, "1").exec();
        return format!("{}; the next start repairs this member ({error})", damage.reason);
    }
    standby::advice(config, &files, damage)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_for_space_doubles_up_to_its_limit_and_is_short_again_after_a_quiet_time() {
        let mut last = Duration::ZERO;
        let pauses = [0, 0, 1, 0, 0, 0, 15, 16, 0].map(|seconds| {
            last = next_space_pause(last, Duration::from_secs(seconds));
            last.as_millis()
        });
        assert_eq!(pauses, [250, 500, 1000, 2000, 4000, 8000, 8000, 250, 500]);
    }
}
