//! A web console for browsing an etcd cluster. It runs on the user's machine.
//!
//! ```text
//! browser ──HTTP on loopback──> access ──> server ──> one module per kind of query ─────────> store ──gRPC──> cluster
//!                                                      └──> etched-keys                        └──> backup
//! ```
//! `etched-keys` has the history, differences, masking and guarded writes, which the console shares with `etchedutl`.
//!
//! Invariants:
//! - Only the page that was opened from the printed URL can use the API.
//! - The console has the permissions of the user's credentials, and is read-only unless `may_write` is set.
//! - Every response is bounded in size. Data comes from the cluster, or from the backup for compacted revisions.

mod access;
mod activity;
mod backup;
mod change;
mod cluster;
mod deletion;
mod error;
mod history;
mod keys;
mod leases;
mod live;
mod metrics;
mod scan;
mod search;
mod server;
mod sorter;
mod space;
mod store;
mod table;
mod times;
mod undelete;
mod usage;
mod users;
mod value;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::serve::ListenerExt as _;
use etched_status::Shell;
use etched_tls::TlsInfo;
use tokio::net::TcpListener;

use access::SessionAuth;
use backup::Backup;
use error::StoreError;
use server::{AppState, router};
use store::Store;

/// The cluster to show, and the credentials for it.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The endpoints and credentials of the cluster.
    pub access: etched_client::ClientConfig,
    /// The location of the cluster's backup, used for compacted revisions.
    pub backup: Option<String>,
    /// The secret keys for decrypting the backup, if it is encrypted.
    pub encryption: etched_backup::Encryption,
    /// Whether the page may change keys.
    pub may_write: bool,
    /// The loopback port to listen on. 0 selects any free port.
    pub port: u16,
}

/// The reason why the console exited.
#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    /// The TLS files are invalid.
    #[error(transparent)]
    Tls(#[from] etched_tls::Error),
    /// The cluster does not respond, or rejects the user.
    #[error("{0}")]
    Cluster(String),
    /// The location contains no backup of the cluster.
    #[error("{0}")]
    Backup(String),
    /// The port cannot be bound.
    #[error("cannot listen on {0}: {1}")]
    Listen(SocketAddr, io::Error),
    /// Another I/O error.
    #[error("{0}")]
    Begin(io::Error),
}

/// Serves the page until the process exits. Calls `announce` with each single-use URL that opens the page.
///
/// # Errors
/// [`ConsoleError`].
pub fn run(
    settings: &Settings,
    announce: impl Fn(&str) + Send + Sync + 'static,
) -> Result<(), ConsoleError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(ConsoleError::Begin)?.block_on(serve(settings, announce))
}

async fn serve(
    settings: &Settings,
    announce: impl Fn(&str) + Send + Sync + 'static,
) -> Result<(), ConsoleError> {
    let Settings { access, backup, encryption, may_write, port } = settings;
    let mut store = Store::new(
        etched_client::Client::new(access)?,
        Shell::new(access),
        common_name(&access.tls),
    );
    let refused = |error: StoreError| ConsoleError::Cluster(error.to_string());
    store.channel().await.map_err(refused)?;
    if let Some(location) = backup.clone() {
        let cluster = cluster::id(&store).await.map_err(refused)?;
        let opened = Backup::open(location, encryption.clone(), cluster).await;
        store.backup = Some(opened.map_err(|error| ConsoleError::Backup(error.to_string()))?);
    }

    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, *port));
    let listener = TcpListener::bind(address).await;
    let listener = listener.map_err(|error| ConsoleError::Listen(address, error))?;
    let address = listener.local_addr().map_err(ConsoleError::Begin)?;
    let access = SessionAuth::new()
        .map_err(|error| ConsoleError::Begin(io::Error::other(error.to_string())))?;
    let announce = move |secret: &str| announce(&format!("http://{address}/#{secret}"));
    announce(&access.one_time_secret());
    let access = Arc::new(access);
    let store = Arc::new(store);
    let announce = Arc::new(announce);
    let shared = AppState { access, store, may_write: *may_write, announce };
    // Disable Nagle's algorithm. Otherwise the end of a response can wait 40 ms for an acknowledgement.
    let listener = listener.tap_io(|socket| _ = socket.set_nodelay(true));
    axum::serve(listener, router(shared)).await.map_err(ConsoleError::Begin)
}

/// Returns the common name in the client certificate, or an empty string if there is no certificate.
fn common_name(tls: &TlsInfo) -> String {
    etched_tls::own_common_name(tls).unwrap_or_default()
}
