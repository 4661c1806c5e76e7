//! Provides the member's [`Supervisor`] with real threads and ports, for both the binary and the library.

use std::cell::Cell;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etched_datadir::error::StartError;
use etched_member::peers::links::received_snapshots::ReceivedSnapshots;
use etched_member::repair::evidence::damage::{Damage, DamageKind, DataFault};
use etched_member::repair::evidence::files::RepairFiles;
use etched_member::repair::standby::{self, Start, StartContext};
use etched_member::start::bootstrap::MemberParts;
use etched_member::start::supervisor::{Exit, Host, StopMode, Supervisor};
use etched_member::state::member::MemberState;
use etched_settings::Config;
use etched_wal::disk::{Disk, PinnedDisk};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;

use super::{
    Handover, Loaded, RunningMember, Threads, join, run_blocking, start_on, until_stopping,
};
use crate::crashes::CrashRecord;
use crate::listen::Ports;
use crate::{chosen_ports, repair};

/// The environment variable that is set when the program re-executes itself after a panic.
const AFTER_PANIC: &str = "ETCHED_AFTER_DAMAGE";

/// How long a leader with damaged data keeps its ports closed, so that its peers consider it down and fail over
/// immediately.
const FAILOVER_DELAY: Duration = Duration::from_millis(200);

/// How often the process checks whether calls still use the run that a snapshot has replaced.
const UNUSED_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of ENOSPC on Linux and macOS.
const ENOSPC: i32 = 28;

/// How long a thread that has panicked waits for the supervisor's thread to re-execute the program.
const REEXEC_TIMEOUT: Duration = Duration::from_secs(1);

/// The member's settings, its disk and the supervisor's runtime. Set only if the member owns this process and may
/// re-execute it.
static REEXEC_CONFIG: OnceLock<(Config, PinnedDisk, Handle)> = OnceLock::new();

/// The events that are reported to the owner of a member.
pub(super) enum Progress<'p> {
    Restarting,
    Started(&'p RunningMember),
    Ready,
}

/// The state that a member keeps across restarts. All methods block.
pub(super) struct Process<F> {
    pub(super) config: Config,
    /// The time at which the first start stops waiting for peers.
    pub(super) deadline: Cell<Option<Instant>>,
    loaded: Loaded,
    /// Its pins last across restarts, so that a restart cannot open or repair data that was moved into place.
    disk: PinnedDisk,
    /// The state that is passed on to the next start when the member restarts to install a snapshot.
    handover: Cell<Option<Handover>>,
    /// The run before the snapshot, until its last call has ended.
    replaced: Cell<Option<Arc<MemberState>>>,
    runtime: Runtime,
    ports: Ports,
    stopped: watch::Receiver<bool>,
    has_panicked: bool,
    notify: F,
    pub(super) crashes: Arc<CrashRecord<PinnedDisk>>,
}

impl<F: Fn(Progress<'_>)> Process<F> {
    /// Creates the state, and assigns ephemeral ports wherever `config` has port 0.
    pub(super) fn new(
        config: Config,
        loaded: Loaded,
        stopped: watch::Receiver<bool>,
        notify: F,
    ) -> std::io::Result<Self> {
        let runtime = super::runtime()?;
        let ports = Ports::default();
        let deadline = Cell::new(None);
        let config = {
            let _runtime_guard = runtime.enter();
            chosen_ports::assign_ports(config, &ports)
        };
        let disk = PinnedDisk::default();
        Ok(Self {
            crashes: Arc::new(CrashRecord::new(disk.clone(), &config)),
            config,
            deadline,
            loaded,
            disk,
            handover: Cell::new(None),
            replaced: Cell::new(None),
            runtime,
            ports,
            stopped,
            has_panicked: false,
            notify,
        })
    }

    /// Allows [`report_damage_on_panic`] to re-execute this program for a repair.
    pub(super) fn enable_reexec(&mut self) {
        REEXEC_CONFIG.get_or_init(|| {
            (self.config.clone(), self.disk.clone(), self.runtime.handle().clone())
        });
        self.has_panicked = std::env::var_os(AFTER_PANIC).is_some();
    }

    /// Blocks until the member exits.
    pub(super) fn run(self) -> Exit<RunningMember> {
        let config = self.config.clone();
        config.paths().pin_directories(&self.disk);
        let run = Supervisor::new(&self, self.disk.clone(), config, self.has_panicked).run();
        let exit = run_blocking(run);
        self.ports.release();
        if matches!(exit, Exit::NotStarted(_)) && self.is_cancelled() {
            self.crashes.record_clean_stop();
        }
        exit
    }

    /// Runs a step of a start, unless the data was displaced. A displacement during the step is also the real cause of
    /// its error, which could otherwise be mistaken for damage.
    fn with_data_dir_check<T>(
        &self,
        step: impl FnOnce() -> Result<T, StartError>,
    ) -> Result<T, StartError> {
        let check = || {
            self.disk.0.check().map_err(|displaced| StartError::Io {
                action: "access data directory".to_owned(),
                source: std::io::Error::other(displaced.to_string()),
            })
        };
        check()?;
        step().map_err(|error| check().err().unwrap_or(error))
    }

    async fn stop_requested(&self) {
        // An error means that the owner has dropped the sender.
        let _ = self.stopped.clone().wait_for(|stop| *stop).await;
    }
}

impl<F: Fn(Progress<'_>)> Host for Process<F> {
    type Disk = PinnedDisk;
    type Member = RunningMember;

    async fn prepare(
        &self,
        start: &mut Start<'_, PinnedDisk>,
        config: &Config,
    ) -> Result<StartContext, StartError> {
        let is_past_deadline = || self.deadline.get().is_some_and(|at| at < Instant::now());
        let should_stop =
            || self.is_cancelled() || is_past_deadline() || self.disk.0.check().is_err();
        self.with_data_dir_check(|| {
            repair::prepare(start, config, &self.disk, &self.ports, &should_stop)
        })
    }

    async fn open(
        &self,
        config: &Config,
        received: &ReceivedSnapshots,
        context: StartContext,
    ) -> Result<RunningMember, StartError> {
        let loaded = self.loaded.clone();
        let mut handover = self.handover.take();
        let started = self.with_data_dir_check(|| {
            start_on(
                config.clone(),
                self.disk.clone(),
                &self.ports,
                received,
                context,
                loaded,
                &mut handover,
            )
        });
        if let Some(unused) = handover {
            self.replaced.take();
            unused.close();
        }
        started
    }

    async fn serve(&self, running: &mut RunningMember) -> Arc<MemberState> {
        self.deadline.set(None);
        (self.notify)(Progress::Started(running));
        self.crashes.begin_run(&running.state);
        running
            .state
            .metrics
            .has_force_flag
            .store(self.config.force_new_cluster, Ordering::Relaxed);
        let ready = || (self.notify)(Progress::Ready);
        self.runtime.block_on(async {
            tokio::select! {
                () = until_stopping(&running.state.lifecycle, self.stop_requested(), ready) => {}
                () = drop_when_unused(self.replaced.take()) => {}
            }
        });
        Arc::clone(&running.state)
    }

    fn stop(&self, running: RunningMember, mode: StopMode) {
        if mode != StopMode::Exit {
            (self.notify)(Progress::Restarting);
        }
        match mode {
            StopMode::Exit => {
                // Refuse new clients while in-flight requests drain.
                self.ports.release();
                running.stop();
                self.crashes.record_clean_stop();
            }
            StopMode::Restart => {
                self.replaced.set(Some(Arc::clone(&running.state)));
                self.handover.set(Some(running.hand_over()));
            }
            StopMode::Abort => abort(running, &self.ports),
        }
    }

    async fn drive<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    async fn pause(&self, time: Duration) {
        self.ports.release();
        self.runtime
            .block_on(async { _ = tokio::time::timeout(time, self.stop_requested()).await });
    }

    fn release_margin(&self, config: &Config) -> bool {
        etched_storage::release_margin(&self.disk.0, &config.paths().margin())
    }

    fn is_cancelled(&self) -> bool {
        *self.stopped.borrow()
    }
}

/// Drops a replaced run once no call uses it, and never returns. Freeing its key index and its database file can take
/// seconds, so a network thread must not drop the last reference.
async fn drop_when_unused(replaced: Option<Arc<MemberState>>) {
    while replaced.as_ref().is_some_and(|member| Arc::strong_count(member) > 1) {
        tokio::time::sleep(UNUSED_POLL_INTERVAL).await;
    }
    drop(replaced);
    std::future::pending().await
}

/// Aborts all responses immediately. Then joins the threads, so that no thread accesses the files during the repair.
fn abort(running: RunningMember, ports: &Ports) {
    let was_leader = running.state.raft.is_leader();
    ports.release();
    running.abandon();
    let RunningMember { state: member, network, threads, .. } = running;
    let Threads { peers, catch_up, flusher, raft_thread, .. } = threads;
    network.close();
    [peers, catch_up, flusher, raft_thread].into_iter().for_each(join);
    member.lifecycle.join_threads();
    if was_leader {
        std::thread::sleep(FAILOVER_DELAY);
    }
}

/// Stops the threads that are already running, and returns the error for a start that failed to replay the WAL.
pub(super) fn after_failed_replay<D: Disk>(
    booted: MemberParts<D>,
    flusher: JoinHandle<()>,
    failure: impl Into<StartError>,
) -> StartError {
    let MemberParts { state: member, raft_thread, .. } = booted;
    drop(raft_thread);
    member.peers.transport().inspect(|transport| transport.stop());
    member.store.stop_flusher();
    join(flusher);
    member.lifecycle.join_threads();
    match member.store.damage() {
        Some(damage) => etched_mvcc::Error::from(etched_mvcc::RecordsError(damage)).into(),
        None if member.store.has_failed_for_space() => StartError::Io {
            action: "write the WAL or the database".to_owned(),
            source: std::io::Error::from_raw_os_error(ENOSPC),
        },
        None => failure.into(),
    }
}

/// Installs a panic hook for panics caused by a damaged database file. The hook logs one line and exits with code 1. A
/// cluster member started by [`run`](crate::run()) instead re-executes the program and repairs itself.
///
/// Release builds abort on panic. Without this hook, the operator would see only a source location in a library.
pub fn report_damage_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let Some(reason) = etched_storage::describe_panic(panic) else {
            return default_hook(panic);
        };
        let damage = Damage { kind: DamageKind::Store, reason };
        let line = REEXEC_CONFIG.get().map_or_else(
            || damage.reason.clone(),
            |(config, disk, supervisor)| reexec_for_repair(config, disk, supervisor, &damage),
        );
        tracing::error!(level = "fatal", error = line, "the server is exiting because of an error");
        std::process::exit(1);
    }));
}

/// Re-executes the program to repair the member. Returns a message for the operator if that is not possible.
fn reexec_for_repair(
    config: &Config,
    disk: &PinnedDisk,
    supervisor: &Handle,
    damage: &Damage,
) -> String {
    let files = RepairFiles::new(disk.clone(), config);
    let mut arguments = std::env::args_os();
    let program = std::env::current_exe();
    if standby::can_enter_standby(config, &files, &DataFault::Damage(damage.clone()))
        && let (Some(name), Ok(program)) = (arguments.next(), program)
        && files.set_damage(damage).is_ok()
    {
        let arguments: Vec<_> = arguments.collect();
        let exec = move || {
            Command::new(&program).arg0(&name).args(&arguments).env(AFTER_PANIC, "1").exec()
        };
        let error = with_original_priority(supervisor, exec);
        return format!("{}; the next start repairs this member ({error})", damage.reason);
    }
    standby::advice(config, &files, damage)
}

/// Runs `work` on the supervisor's thread. A new program inherits the priority of the thread that calls `exec`, and a
/// background thread cannot raise its own. During a start or a stop, the supervisor runs no tasks, so the calling thread
/// does the work after all.
fn with_original_priority<T: Send + 'static>(
    supervisor: &Handle,
    work: impl FnOnce() -> T + Clone + Send + 'static,
) -> T {
    let (done, result) = mpsc::channel();
    let delegated = work.clone();
    supervisor.spawn(async move { done.send(delegated()) });
    result.recv_timeout(REEXEC_TIMEOUT).unwrap_or_else(|_| work())
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn background_thread_leaves_the_exec_to_the_supervisor_unless_that_is_blocked() {
        let runtime = crate::run::runtime().unwrap();
        let executor =
            |supervisor: &Handle| with_original_priority(supervisor, thread::current).id();
        let supervisor = runtime.handle().clone();
        let background = runtime.spawn_blocking(move || executor(&supervisor));
        assert_eq!(runtime.block_on(background).unwrap(), thread::current().id());
        assert_eq!(executor(runtime.handle()), thread::current().id());
    }
}
