//! Serves the peer and metrics ports while the member waits in standby for a repair or for its cluster. The client
//! ports are closed, so that clients fail over to another member immediately.
//!
//! Also answers peers during the checks of a first start.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use etched_api::connection::Service;
use etched_api::http::{PortKind, refuses_page};
use etched_datadir::error::StartError;
use etched_member::lifecycle::Phase;
use etched_member::repair::protocol::STATUS;
use etched_member::repair::standby::StandbyEndpoints;
use etched_net::browser;
use etched_net::grpc::Body;
use etched_settings::Config;
use http::{Response, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::task::spawn_local;

use crate::listen::{self, AcceptedStream, ConnectionLimits, ListenEndpoint, Listener, Ports};
use crate::tls_settings::TlsSettings;

/// Each connection serves one request, and is closed after this time at the latest.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Listens for as long as the current `LocalSet` runs.
pub(super) fn listen(
    config: &Config,
    tls: &TlsSettings,
    ports: &Ports,
    routes: &Arc<StandbyEndpoints>,
) -> Result<(), StartError> {
    let config = Config { client: Vec::new(), client_http: Vec::new(), ..config.clone() };
    for listener in bind(&config, tls, ports)? {
        accept(&config, listener, Some(Arc::clone(routes)));
    }
    Ok(())
}

/// Binds all ports, and answers peers with 503 for as long as the current `LocalSet` runs. Other connections wait in
/// the backlog.
pub(super) fn listen_unavailable(
    config: &Config,
    tls: &TlsSettings,
    ports: &Ports,
) -> Result<(), StartError> {
    for listener in bind(config, tls, ports)? {
        if listener.endpoint.service == Service::Http(PortKind::Peer) {
            accept(config, listener, None);
        }
    }
    Ok(())
}

fn bind(config: &Config, tls: &TlsSettings, ports: &Ports) -> Result<Vec<Listener>, StartError> {
    let limits = ConnectionLimits::from_fd_limit(etched_net::descriptors::open_files_limit());
    listen::bind_all(config, tls, &limits, ports)
}

fn accept(config: &Config, listener: Listener, routes: Option<Arc<StandbyEndpoints>>) {
    let config = Arc::new(config.clone());
    let dispatch = move |endpoint, stream, permit| {
        let serving = serve(Arc::clone(&config), endpoint, stream, routes.clone());
        let serving = tokio::time::timeout(CONNECTION_TIMEOUT, serving);
        spawn_local(async move { (serving.await, permit) });
    };
    spawn_local(async move {
        let (_stop_sender, stop) = watch::channel(false);
        listen::accept(listener, stop, dispatch).await
    });
}

async fn serve(
    config: Arc<Config>,
    endpoint: Arc<ListenEndpoint>,
    stream: AcceptedStream,
    routes: Option<Arc<StandbyEndpoints>>,
) -> Option<()> {
    let routes = routes.as_deref();
    match stream {
        AcceptedStream::Unix(stream) => {
            serve_http(UnixStream::from_std(stream).ok()?, &config, &endpoint, routes).await
        }
        AcceptedStream::Tcp(stream) => {
            let stream = TcpStream::from_std(stream).ok()?;
            let remote = stream.peer_addr().ok().map(etched_net::tcp::canonical);
            match &endpoint.tls {
                Some(tls) if !endpoint.plain || tls.starts_with_tls(&stream).await.ok()?? => {
                    serve_http(tls.accept(stream, remote).await?.stream, &config, &endpoint, routes)
                        .await
                }
                _ => serve_http(stream, &config, &endpoint, routes).await,
            }
        }
    }
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    config: &Config,
    endpoint: &ListenEndpoint,
    routes: Option<&StandbyEndpoints>,
) -> Option<()> {
    let is_peer = endpoint.service == Service::Http(PortKind::Peer);
    let port = if is_peer { PortKind::Peer } else { PortKind::Metrics };
    let service = service_fn(|request| {
        let is_page = refuses_page(config, port, &request, || false);
        if is_peer
            && !is_page
            && let Some(routes) = routes
            && let Some(Ok(urls)) = request.headers().get("x-peerurls").map(|urls| urls.to_str())
        {
            routes.callers.add(urls);
        }
        let (status, text) = match (request.uri().path(), routes) {
            (_, None) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", Phase::Starting)),
            (STATUS, Some(routes)) if is_peer => (StatusCode::OK, routes.status()),
            ("/metrics", Some(routes)) if !is_peer => (StatusCode::OK, routes.metrics()),
            // Report the member as live, because a restart would only begin the repair again.
            ("/livez", _) if !is_peer => (StatusCode::OK, "ok\n".to_owned()),
            (_, Some(routes)) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", routes.phase())),
        };
        let response =
            Response::builder().status(status).header("content-type", "text/plain; charset=utf-8");
        async move {
            // Drain the body. Closing a connection with unread bytes resets it, and the response may be lost.
            let mut body: hyper::body::Incoming = request.into_body();
            while let Some(Ok(_)) = std::future::poll_fn(|cx| {
                hyper::body::Body::poll_frame(std::pin::Pin::new(&mut body), cx)
            })
            .await
            {}
            if is_page {
                return Ok(browser::refusal());
            }
            Ok::<_, Infallible>(
                response.body(Body::text(text)).expect("the status and header are valid"),
            )
        }
    });
    http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service)
        .await
        .ok()
}
