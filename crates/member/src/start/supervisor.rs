//! The loop that restarts a member within the same process. The binary, the library and the simulation all use it.
//!
//! ```text
//! standby ──> open ──> serve ─┬─ a snapshot was received ─────────> open
//!                             ├─ the data is damaged or unusable ─> standby
//!                             ├─ a write or a sync lacked space ──> standby
//!                             └─ removed, stopped or failed ──────> Exit
//! ```
//! Threads and ports are abstracted by [`Host`].

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etched_datadir::error::StartError;
use etched_settings::Config;
use etched_wal::disk::Disk;

use crate::lifecycle::{Cause, Failure, StopReason};
use crate::peers::links::received_snapshots::ReceivedSnapshots;
use crate::repair::evidence::damage::DataFault;
use crate::repair::evidence::files::RepairFiles;
use crate::repair::standby::{self, Start, StartContext};
use crate::state::clock;
use crate::state::member::MemberState;
use crate::store::database::Store;

/// Initial backoff before a restart after running out of space. It doubles up to `SPACE_BACKOFF_MAX`.
const SPACE_BACKOFF_MIN: Duration = Duration::from_millis(250);
const SPACE_BACKOFF_MAX: Duration = Duration::from_secs(8);
/// Maximum number of times that startup releases part of the reserved disk space (the margin). This many releases use
/// up the whole margin. The limit is needed because a failing startup may reserve the margin again.
const MARGIN_RELEASES_MAX: u32 = 7;

/// The process that hosts a member. The supervisor waits only in these futures, so a host with a dedicated thread may
/// block.
pub trait Host {
    type Disk: Disk;
    /// The threads of one run of the member.
    type Member;

    /// Runs [`Start::prepare`].
    fn prepare(
        &self,
        start: &mut Start<'_, Self::Disk>,
        config: &Config,
    ) -> impl Future<Output = Result<StartContext, StartError>>;

    /// Opens the files and the ports, and starts the threads. An error closes the connections of the previous run.
    fn open(
        &self,
        config: &Config,
        received: &ReceivedSnapshots,
        context: StartContext,
    ) -> impl Future<Output = Result<Self::Member, StartError>>;

    /// Serves clients, and returns once the member is stopping.
    fn serve(&self, member: &mut Self::Member) -> impl Future<Output = Arc<MemberState>>;

    /// Stops the member, and returns once none of its threads accesses its files any more.
    fn stop(&self, member: Self::Member, mode: StopMode);

    /// Runs a future that needs timers or sockets.
    fn drive<T>(&self, future: impl Future<Output = T>) -> impl Future<Output = T>;

    /// Sleeps for `time` with the ports closed. Returns early if the member is told to stop.
    fn pause(&self, time: Duration) -> impl Future<Output = ()>;

    /// Frees part of the member's reserved disk space. Returns false if none is left.
    fn release_margin(&self, config: &Config) -> bool;

    /// Whether the member is told to stop.
    fn is_cancelled(&self) -> bool;
}

/// How a run ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Requests drain, and no further run follows.
    Exit,
    /// Client connections stay open, and their requests wait for the next run.
    Restart,
    /// Requests are aborted immediately, because their responses may be based on bad data. Another run follows.
    Abort,
}

/// Why a member is not started again.
pub enum Exit<M> {
    Stopped,
    Removed,
    NotStarted(StartError),
    /// The member's threads have not been stopped yet.
    Failed(Box<M>, Failure),
}

/// Why a member starts.
enum Restart {
    First,
    OnSnapshot(Box<ReceivedSnapshots>),
    /// A restart after the given fault. If no fault is given, startup checks the files and queries the peers again.
    After(Option<DataFault>),
    /// A restart after running out of disk space. The files are reopened, because a successful retry of a failed fsync
    /// does not prove that the data is durable.
    WithoutSpace,
}

/// Runs one member, from its first start to its exit.
pub struct Supervisor<'h, H: Host> {
    host: &'h H,
    config: Config,
    files: RepairFiles<H::Disk>,
    has_panicked: bool,
    has_checked_index: bool,
    space_backoff: SpaceBackoff,
}

impl<'h, H: Host> Supervisor<'h, H> {
    /// Creates a supervisor. `has_panicked` is true if the process re-executed itself after a damaged store caused a
    /// panic.
    pub fn new(host: &'h H, disk: H::Disk, config: Config, has_panicked: bool) -> Self {
        let files = RepairFiles::new(disk, &config);
        let space_backoff = SpaceBackoff { ended: clock::now(), length: Duration::ZERO };
        Self { host, config, files, has_panicked, has_checked_index: false, space_backoff }
    }

    pub async fn run(mut self) -> Exit<H::Member> {
        let mut restart = Restart::First;
        loop {
            let member = match self.start(restart).await {
                Ok(member) => member,
                Err(error) => return Exit::NotStarted(error),
            };
            // A restart must not remove members that were added in the meantime.
            self.config.force_new_cluster = false;
            self.has_panicked = false;
            restart = match self.serve(member).await {
                Ok(restart) => restart,
                Err(exit) => return exit,
            };
        }
    }

    #[allow(clippy::result_large_err, reason = "returned once per run of a member")]
    async fn serve(&mut self, mut member: H::Member) -> Result<Restart, Exit<H::Member>> {
        let state = self.host.serve(&mut member).await;
        let next =
            match state.lifecycle.phase().stop_reason().expect("serve returns only after a stop") {
                StopReason::Snapshot => {
                    tracing::info!("a leader sent a snapshot; restarting the member from it");
                    self.host.stop(member, StopMode::Restart);
                    let received = state.peers.take_received_snapshots();
                    let received = received.replacing(Arc::clone(&state.store.storage));
                    return Ok(Restart::OnSnapshot(Box::new(received)));
                }
                StopReason::Failed => {
                    let failure = state
                        .lifecycle
                        .failure()
                        .expect("the failure is recorded before the phase changes");
                    let Some(restart) = self.after_failure(&state.store, failure) else {
                        return Err(Exit::Failed(Box::new(member), failure.clone()));
                    };
                    Ok(restart)
                }
                StopReason::Removed if self.host.drive(standby::was_replaced(&state)).await => {
                    Ok(Restart::After(None))
                }
                StopReason::Removed => {
                    let refusal = self.host.drive(standby::refuse_foreign_removal(&state)).await;
                    Err(refusal.err().map_or(Exit::Removed, Exit::NotStarted))
                }
                StopReason::Requested => Err(Exit::Stopped),
            };
        drop(state);
        self.host.stop(member, if next.is_ok() { StopMode::Abort } else { StopMode::Exit });
        next
    }

    fn after_failure(
        &mut self,
        store: &Store,
        Failure { cause, message }: &Failure,
    ) -> Option<Restart> {
        if store.damage().is_some() {
            self.files.verify_at_next_start();
        }
        match cause {
            Cause::Data(fault) if standby::can_enter_standby(&self.config, &self.files, fault) => {
                Some(Restart::After(Some(fault.clone())))
            }
            // If only the saved index is damaged, a restart removes it. Try this only once, because the restart may not
            // detect the damage.
            Cause::Data(_) if !self.has_checked_index && store.may_have_damaged_index() => {
                tracing::error!(
                    error = message,
                    "the database is damaged; restarting the member to check it"
                );
                self.has_checked_index = true;
                Some(Restart::After(None))
            }
            Cause::NoSpace => {
                tracing::warn!(
                    error = message,
                    "a write failed for lack of space; reopening the data files"
                );
                Some(Restart::WithoutSpace)
            }
            Cause::Data(_) | Cause::Other => None,
        }
    }

    async fn start(&mut self, restart: Restart) -> Result<H::Member, StartError> {
        let host = self.host;
        let config = &self.config;
        let has_run = !matches!(restart, Restart::First);
        let fault = match restart {
            Restart::First => None,
            Restart::After(fault) => fault,
            Restart::OnSnapshot(received) => {
                match host.open(config, &received, StartContext::default()).await {
                    Err(error) if lacks_space(&error) => None,
                    started => return started,
                }
            }
            Restart::WithoutSpace => {
                host.pause(self.space_backoff.next_delay()).await;
                host.release_margin(config);
                None
            }
        };
        let disk = self.files.disk.clone();
        let mut start =
            Start::new(config, config.join_secret.as_ref(), disk, fault, self.has_panicked)?;
        let mut releases = 0..MARGIN_RELEASES_MAX;
        loop {
            match attempt(host, &mut start, config).await {
                Ok(member) => return Ok(member),
                Err(error) if !lacks_space(&error) => start.on_failure(error)?,
                Err(_) if releases.next().is_some() && host.release_margin(config) => {}
                Err(error) if has_run && !host.is_cancelled() => {
                    tracing::warn!(error = %error, "there is no space to start; waiting");
                    host.pause(self.space_backoff.next_delay()).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}

async fn attempt<H: Host>(
    host: &H,
    start: &mut Start<'_, H::Disk>,
    config: &Config,
) -> Result<H::Member, StartError> {
    let context = match start.needs_peers() {
        true => host.prepare(start, config).await?,
        false => StartContext::default(),
    };
    host.open(config, &ReceivedSnapshots::default(), context).await
}

/// The most recent backoff after a full disk.
struct SpaceBackoff {
    ended: Instant,
    length: Duration,
}

impl SpaceBackoff {
    /// Returns the length of the next backoff.
    fn next_delay(&mut self) -> Duration {
        self.length = next_space_backoff(self.length, clock::since(self.ended));
        self.ended = clock::now() + self.length;
        self.length
    }
}

/// Returns the backoff that follows `last`, which ended `elapsed` before now. The backoff doubles if failures occur in
/// quick succession.
fn next_space_backoff(last: Duration, elapsed: Duration) -> Duration {
    let next = if elapsed < 2 * SPACE_BACKOFF_MAX { 2 * last } else { Duration::ZERO };
    next.clamp(SPACE_BACKOFF_MIN, SPACE_BACKOFF_MAX)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_space_backoff_doubles_up_to_a_limit_and_resets_after_a_quiet_period() {
        let mut last = Duration::ZERO;
        let pauses = [0, 0, 1, 0, 0, 0, 15, 16, 0].map(|seconds| {
            last = next_space_backoff(last, Duration::from_secs(seconds));
            last.as_millis()
        });
        assert_eq!(pauses, [250, 500, 1000, 2000, 4000, 8000, 8000, 250, 500]);
    }
}
