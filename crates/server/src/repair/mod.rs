//! Provides ports, threads and connections for a member in standby. The logic is in [`etched_member::repair::standby`].

mod standby;

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use etched_datadir::error::StartError;
use etched_datadir::load::OpenedFile;
use etched_member::peers::links::client::PeerClient;
use etched_member::repair::standby::{StandbyEndpoints, StandbyHost, Start, StartContext};
use etched_settings::Config;
use etched_storage::{Options, Storage};
use etched_wal::disk::PinnedDisk;
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use crate::listen::Ports;
use crate::tls_settings::TlsSettings;

/// Blocks until the member may start. `should_stop` is called to decide whether to stop waiting for peers.
///
/// # Errors
/// Returns the errors of [`Start::prepare`].
pub(crate) fn prepare(
    start: &mut Start<'_, PinnedDisk>,
    config: &Config,
    disk: &PinnedDisk,
    ports: &Ports,
    should_stop: &dyn Fn() -> bool,
) -> Result<StartContext, StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime
        .map_err(|source| StartError::Io { action: "start a runtime".to_owned(), source })?;
    let prepared = {
        let _runtime_guard = runtime.enter();
        let tls = ports.tls(config)?;
        let host = ServerStandbyHost {
            config,
            disk,
            ports,
            should_stop,
            client: PeerClient::new(tls.peer_dialer(config)?),
            tls,
            is_listening: Cell::new(false),
        };
        let prepared = match start.only_checks_first_start() {
            true => check_first_start(&runtime, config, &host.tls, ports, start.prepare(&host)),
            false => LocalSet::new().block_on(&runtime, start.prepare(&host)),
        };
        if host.is_listening.get() {
            ports.release();
        }
        prepared
    };
    // A DNS lookup may still be blocked.
    runtime.shutdown_background();
    prepared
}

/// Runs a check that queries the peers before a first start. Binds the ports first, as etcd does, so that peers which
/// start at the same time are not refused. The ports stay bound afterwards.
///
/// During this time, the peer port answers every request with 503, so two members do not wait for each other. To the
/// checks of etcd and of every etched release, that means the same as a refused connection.
pub(crate) fn check_first_start<T>(
    runtime: &Runtime,
    config: &Config,
    tls: &TlsSettings,
    ports: &Ports,
    check: impl Future<Output = T>,
) -> T {
    LocalSet::new().block_on(runtime, async {
        // The start reports this error when it binds again, unless the check finds a more important one.
        let _ = standby::listen_unavailable(config, tls, ports);
        check.await
    })
}

struct ServerStandbyHost<'p> {
    config: &'p Config,
    disk: &'p PinnedDisk,
    ports: &'p Ports,
    should_stop: &'p dyn Fn() -> bool,
    client: PeerClient,
    tls: TlsSettings,
    is_listening: Cell<bool>,
}

impl StandbyHost for ServerStandbyHost<'_> {
    fn client(&self) -> &PeerClient {
        &self.client
    }

    fn listen(&self, endpoints: Arc<StandbyEndpoints>) -> Result<(), StartError> {
        // A later repair is meant for the files that are there now.
        self.config.paths().pin_all(self.disk);
        // Clients are refused from now on.
        self.ports.release();
        self.is_listening.set(true);
        standby::listen(self.config, &self.tls, self.ports, &endpoints)
    }

    fn should_stop(&self) -> bool {
        (self.should_stop)()
    }

    fn open_store(
        &self,
    ) -> impl Fn(&Path, Options) -> etched_storage::Result<OpenedFile> + Send + 'static {
        let pins = self.disk.0.clone();
        move |path: &Path, options| Storage::open_for_server(&pins, path, options)
    }

    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let result = tokio::task::spawn_blocking(work).await;
        result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }
}
