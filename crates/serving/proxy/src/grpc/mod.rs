//! The gRPC proxy: one endpoint for many clients of a cluster.
//!
//! ```text
//! client ──> listen ──> service ──> most calls: forwarded as bytes ─────> upstream ──> server
//!                │         ├──> watch: one upstream watch per range ────────^
//!                │         ├──> renewals: shared keep-alive streams ────────^
//!                │         └──> members: lists the proxies as members
//!                └──> plain_http: health and metrics
//! ```
//!
//! One thread serves all clients. It does little work per request, and decodes a message only when it has to, for
//! example to add a namespace. There is no cache, so every response is as fresh as the server's.

mod forward;
mod listen;
mod loops;
mod members;
mod message;
mod message_log;
mod metrics;
mod namespace;
mod ordering;
mod outlet;
mod plain_http;
mod proxy;
mod renewals;
mod requests;
mod service;
mod settings;
mod stream_key;
mod upstream;
mod watch;

use std::rc::Rc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::LocalSet;

use crate::StartError;
pub use settings::{Resolver, Settings};
pub use upstream::{Dialer, KeepAlive};

use proxy::Proxy;

/// Serves clients until the process exits.
///
/// # Errors
/// The proxy cannot start. The message matches etcd's.
pub fn run(settings: Settings) -> Result<(), StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(StartError::line)?;
    LocalSet::new().block_on(&runtime, async {
        let listener = listen::Listener::new(&settings)?;
        let metrics = listen::Listener::for_metrics(&settings, &listener)?;
        let proxy = Proxy::new(settings, None).await?;
        members::register(&proxy);
        members::spawn_auto_sync(&proxy);
        if let Some(metrics) = metrics {
            tokio::task::spawn_local(metrics.serve(Rc::clone(&proxy)));
        }
        tracing::info!(address = proxy.settings.listen_addr, "started gRPC proxy");
        etched_net::systemd::ready();
        listener.serve(proxy).await;
        Ok(())
    })
}

/// Like [`run`], but on the current `LocalSet` and without sockets, for the simulation. `accept` returns the next
/// connection of a client.
///
/// # Errors
/// The proxy cannot start.
pub async fn run_in_memory<S: AsyncRead + AsyncWrite + Unpin + 'static>(
    settings: Settings,
    dialer: Dialer,
    accept: impl AsyncFn() -> S,
) -> Result<(), StartError> {
    let proxy = Proxy::new(settings, Some(dialer)).await?;
    members::register(&proxy);
    members::spawn_auto_sync(&proxy);
    loop {
        listen::spawn_in_memory(&proxy, accept().await);
    }
}
