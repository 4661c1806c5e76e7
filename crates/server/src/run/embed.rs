//! A member inside another program.
//!
//! ```text
//! start ──> thread "member": start_on ──> end_of ─┬─ a snapshot came ───────> stop, start_on again
//!                                                 ├─ damage ────────────────> stop, repair, start_on again
//!                                                 ├─ removed ───────────────> stop
//!                                                 └─ Handle::stop, or drop ─> stop
//! ```
//! The member has a thread of its own, so a program may start it inside an async runtime, and the member can restart.

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etched_audit::Audit;
use etched_datadir::error::StartError;
use etched_member::config::{Config, Listen, ListenAddress};
use etched_wal::disk::RealDisk;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::chosen_ports;
use crate::error::MemberError;
use crate::listen::Ports;
use crate::repair::Repairs;
use crate::run::{self, End, Restart, Running};

/// [`start`] waits for so long for other members that have to repair this one.
const FIRST_START_WAIT: Duration = Duration::from_secs(30);

/// A running member. It stops when this value is dropped.
pub struct Handle {
    config: Config,
    client_urls: Vec<String>,
    addresses: Vec<String>,
    is_ready: watch::Receiver<bool>,
    end: watch::Receiver<Option<Result<(), MemberError>>>,
    stop: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
}

/// Starts a member in this process. [`Handle::ready`] waits until it serves.
///
/// A program may start any number of members, also from async code. They do not share anything. They change the limits of
/// the process only if [`Config::memory_lock`] or [`Config::raise_open_files`] is set. Each client connection needs an
/// open file.
///
/// If another server uses the data directory, this function waits until that server has ended, as etcd does.
///
/// # Errors
/// [`StartError`]: one line that says why the member cannot start.
pub fn start(config: Config) -> Result<Handle, StartError> {
    start_with(config, None)
}

pub(crate) fn start_with(config: Config, audit: Option<Audit>) -> Result<Handle, StartError> {
    let io = |action: &str, source| StartError::Io { action: action.to_owned(), source };
    let runtime = run::runtime().map_err(|error| io("start a runtime", error))?;
    let ports = Ports::default();
    let config = {
        let _inside = runtime.enter();
        chosen_ports::choose(config, &ports)
    };
    let (stop, stopped) = watch::channel(false);
    let (ready, is_ready) = watch::channel(false);
    let (ended, end) = watch::channel(None);
    let (started, first_start) = mpsc::channel();
    let member = Member { config: config.clone(), runtime, ports, stopped, ready, ended, started };
    let thread = Some(run::spawn("member", move || member.live(audit)));
    let addresses = first_start.recv().unwrap_or_else(|_| {
        Err(io("start the member", std::io::Error::other("its thread ended")))
    })?;
    let client_urls = config.client.iter().map(url).collect();
    Ok(Handle { config, client_urls, addresses, is_ready, end, stop, thread })
}

/// Where a client on this machine finds an address.
fn url(listen: &Listen) -> String {
    let (place, scheme) = match &listen.place {
        ListenAddress::Unix(path) => (path.display().to_string(), "unix"),
        ListenAddress::Tcp(address) => {
            let everywhere = ["0.0.0.0:", "[::]:", ":"];
            let port = everywhere.iter().find_map(|start| address.strip_prefix(start));
            (port.map_or_else(|| address.clone(), |port| format!("127.0.0.1:{port}")), "http")
        }
    };
    format!("{scheme}{}://{place}", if listen.secure { "s" } else { "" })
}

impl Handle {
    /// The URLs for clients on this machine, such as `http://127.0.0.1:2379`.
    pub fn client_urls(&self) -> &[String] {
        &self.client_urls
    }

    /// The settings of this member. Where they had port 0, they have the port that the system chose. So a later start with
    /// them gives the member its old addresses.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The addresses that the member listens on, with their ports. Those for clients are the first ones.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Waits until the member serves clients. A member of a cluster needs a majority of the others for that.
    ///
    /// # Errors
    /// Why the member ended instead.
    pub async fn ready(&self) -> Result<(), MemberError> {
        let is_ready = self.is_ready.clone().wait_for(|is_ready| *is_ready).await.is_ok();
        if is_ready && self.end.borrow().is_none() {
            return Ok(());
        }
        self.wait().await.and_then(|()| Err(MemberError(run::REMOVED.to_owned())))
    }

    /// Waits until the member ends by itself: the cluster removed it, and its data directory cannot be used again.
    ///
    /// # Errors
    /// Why the member cannot go on. Its threads end, and it can be started again. Only after a panic, its data
    /// directory may stay locked until the process ends.
    pub async fn wait(&self) -> Result<(), MemberError> {
        let mut end = self.end.clone();
        let end = end.wait_for(Option::is_some).await.ok().and_then(|end| end.clone());
        end.unwrap_or_else(|| Err(MemberError("the member's thread ended".to_owned())))
    }

    /// Ends the member: another one leads in its place, open streams are told, requests drain, everything is on disk in
    /// the end.
    pub fn stop(self) {
        drop(self);
    }

    /// As [`Self::stop`], but it blocks no thread while it waits. It works in every async runtime. If the future
    /// is dropped while it waits, the member goes on ending in the background.
    pub async fn shutdown(mut self) {
        let _ = self.stop.send(true);
        self.thread = None;
        // The channel closes as the last act of the member's thread.
        while self.end.changed().await.is_ok() {}
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let _ = self.stop.send(true);
        self.thread.take().into_iter().for_each(run::join);
    }
}

/// What the thread of a member has.
struct Member {
    config: Config,
    runtime: Runtime,
    ports: Ports,
    stopped: watch::Receiver<bool>,
    ready: watch::Sender<bool>,
    ended: watch::Sender<Option<Result<(), MemberError>>>,
    /// Gets the addresses, or why there are none.
    started: mpsc::Sender<Result<Vec<String>, StartError>>,
}

impl Member {
    fn live(mut self, audit: Option<Audit>) {
        let mut restart = Restart::First;
        let mut is_first = true;
        let end = loop {
            // The caller of the first start has no handle yet with which it could end the wait.
            let deadline = is_first.then(|| Instant::now() + FIRST_START_WAIT);
            let gives_up =
                || *self.stopped.borrow() || deadline.is_some_and(|at| at < Instant::now());
            let repairs = Repairs { config: &self.config, ports: &self.ports, gives_up: &gives_up };
            let running = match restart.start(&repairs, audit.as_ref()) {
                Ok(running) => running,
                Err(error) if is_first => {
                    self.ports.release();
                    let _ = self.started.send(Err(error));
                    return;
                }
                Err(error) => {
                    self.ports.release();
                    break Err(MemberError(error.to_string()));
                }
            };
            if is_first {
                let _ = self.started.send(Ok(running.addresses().to_vec()));
                is_first = false;
            }
            let end = self.end_of(&running);
            if !matches!(end, End::SnapshotReceived) {
                // New clients are refused while the old ones' requests drain.
                self.ports.release();
            }
            restart = match end {
                End::Stop(()) => return running.stop(),
                End::Removed => {
                    running.stop();
                    break Ok(());
                }
                End::SnapshotReceived => Restart::OnSnapshot(running),
                End::Failure(failure) => match running.shared.damage(&RealDisk, &failure) {
                    Some(damage) if repairs.is_possible(&damage) => {
                        Restart::Damaged(running, damage)
                    }
                    _ => {
                        running.abandon();
                        break Err(MemberError(failure));
                    }
                },
            };
            // Done: members that have come since are not to be forced out again.
            self.config.force_new_cluster = false;
        };
        self.ended.send_replace(Some(end));
    }

    fn end_of(&self, running: &Running) -> End<()> {
        let mut stopped = self.stopped.clone();
        let stop = async {
            // An error says that the handle is gone.
            let _ = stopped.wait_for(|stop| *stop).await;
        };
        self.runtime.block_on(run::end_of(running, stop, || {
            self.ready.send_replace(true);
        }))
    }
}
