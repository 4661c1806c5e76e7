//! Embeds a member in another program.
//!
//! The member runs on a dedicated thread, so a program may start it from an async runtime, and the member can restart.

use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use etched_settings::{Config, Listen, ListenAddress};
use tokio::sync::watch;

use crate::error::{Error, ErrorKind};
use crate::run::{self, Exit, Loaded, Process, Progress};

/// How long [`start`] waits for peers that have to repair this member.
const FIRST_START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running member. It stops when this value is dropped.
pub struct Handle {
    config: Config,
    client_urls: Vec<String>,
    addresses: Vec<String>,
    is_ready: watch::Receiver<bool>,
    end: watch::Receiver<Option<Result<(), Error>>>,
    stop: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
}

/// Starts a member in this process. Use [`Handle::ready`] to wait until it serves clients.
///
/// A program may start any number of independent members, and may call this function from async code. The process's
/// resource limits are changed only if [`Config::memory_lock`] or [`Config::raise_open_files`] is set. Each client
/// connection needs a file descriptor.
///
/// If another server is using the data directory, this function blocks until that server exits, as etcd does.
///
/// # Errors
/// Fails if the settings are invalid, or the member cannot start for another reason.
pub fn start(config: Config) -> Result<Handle, Error> {
    let loaded = Loaded::new(&config)?;
    let (stop, stopped) = watch::channel(false);
    let (ready, is_ready) = watch::channel(false);
    let (ended, end) = watch::channel(None);
    // Only the first message is read.
    let (started, first_start) = mpsc::channel();
    let start_errors = started.clone();
    let process = Process::new(config, loaded, stopped, move |progress| match progress {
        Progress::Restarting => {}
        Progress::Started(running) => drop(started.send(Ok(running.addresses().to_vec()))),
        Progress::Ready => _ = ready.send_replace(true),
    });
    let process = process.map_err(|error| Error::io("start a runtime", error))?;
    // Limit the wait for peers, because the caller does not yet have a `Handle` with which to cancel the wait.
    process.deadline.set(Some(Instant::now() + FIRST_START_TIMEOUT));
    let config = process.config.clone();
    let run_member = move || {
        ended.send_replace(match process.run() {
            Exit::Stopped => None,
            Exit::Removed => Some(Ok(())),
            Exit::NotStarted(error) => {
                let error = Error::from(error);
                drop(start_errors.send(Err(error.clone())));
                Some(Err(error))
            }
            Exit::Failed(running, failure) => {
                running.abandon();
                Some(Err(failure.into()))
            }
        });
    };
    let thread = Some(run::spawn("member", run_member));
    let addresses = first_start.recv().unwrap_or_else(|_| {
        Err(Error::io("start the member", std::io::Error::other("its thread ended")))
    })?;
    let client_urls = config.client.iter().map(url).collect();
    Ok(Handle { config, client_urls, addresses, is_ready, end, stop, thread })
}

/// Returns the URL at which a local client can reach `listen`.
fn url(listen: &Listen) -> String {
    let (location, scheme) = match &listen.place {
        ListenAddress::Unix(path) => (path.display().to_string(), "unix"),
        ListenAddress::Tcp(address) => {
            let wildcards = ["0.0.0.0:", "[::]:", ":"];
            let port = wildcards.iter().find_map(|start| address.strip_prefix(start));
            (port.map_or_else(|| address.clone(), |port| format!("127.0.0.1:{port}")), "http")
        }
    };
    format!("{scheme}{}://{location}", if listen.secure { "s" } else { "" })
}

impl Handle {
    /// The URLs for clients on this machine, such as `http://127.0.0.1:2379`.
    pub fn client_urls(&self) -> &[String] {
        &self.client_urls
    }

    /// Returns this member's settings, with each port 0 replaced by the port that the system chose. Starting a member
    /// with these settings later gives it the same addresses.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the addresses that the member listens on, including their ports. Client addresses come first.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Waits until the member serves clients. In a cluster, that requires a quorum.
    ///
    /// # Errors
    /// Fails if the member has stopped or was removed from the cluster.
    pub async fn ready(&self) -> Result<(), Error> {
        let is_ready = self.is_ready.clone().wait_for(|is_ready| *is_ready).await.is_ok();
        if is_ready && self.end.borrow().is_none() {
            return Ok(());
        }
        self.wait().await.and_then(|()| Err(Error::new(ErrorKind::Cluster, run::REMOVED)))
    }

    /// Waits until the member stops by itself. Returns `Ok` if it was removed from the cluster, in which case its data
    /// directory cannot be used again.
    ///
    /// # Errors
    /// Returns the failure that stopped the member. Its threads exit, and it can be started again. After a panic,
    /// however, its data directory may stay locked until the process exits.
    pub async fn wait(&self) -> Result<(), Error> {
        let mut end = self.end.clone();
        let end = end.wait_for(Option::is_some).await.ok().and_then(|end| end.clone());
        end.unwrap_or_else(|| Err(Error::new(ErrorKind::Other, "the member's thread ended")))
    }

    /// Stops the member gracefully, and blocks until it has stopped. The member transfers leadership, ends open
    /// streams, drains in-flight requests, and flushes everything to disk.
    pub fn stop(self) {
        drop(self);
    }

    /// Like [`Self::stop`], but does not block the thread. Works with any async runtime. If the future is dropped while
    /// it waits, the shutdown continues in the background.
    pub async fn shutdown(mut self) {
        let _ = self.stop.send(true);
        self.thread = None;
        // The member's thread closes this channel just before it exits.
        while self.end.changed().await.is_ok() {}
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let _ = self.stop.send(true);
        self.thread.take().into_iter().for_each(run::join);
    }
}
