//! The proxy's listeners and client connections.
//!
//! As in etcd, the first bytes select the protocol: HTTP/2 is gRPC, and HTTP/1 serves health and metrics. Over TLS,
//! HTTP/2 serves both.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use etched_net::descriptors::raise_descriptors;
use etched_net::gather_writes::{BufferedSocket, run_buffered};
use etched_net::grpc::Body;
use etched_net::http2::{self, PREFACE, RequestBody};
use etched_net::tcp::{accept_loop, set_keepalive};
use etched_net::tls_accept::{TlsAcceptor, warn_unsupported_suites};
use etched_proto::url::UrlParts;
use etched_tls::TlsInfo;
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use super::proxy::Proxy;
use super::settings::Settings;
use super::{plain_http, service};
use crate::StartError;
use crate::gateway::listen;

type ConnectionError = Box<dyn std::error::Error + Send + Sync>;

/// Timeout for reading the headers of an HTTP/1 request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct Listener {
    tcp: TcpListener,
    tls_acceptor: Option<TlsAcceptor>,
    http2: http2::Settings,
    only_metrics: bool,
}

/// The state that all connections of a listener share.
#[derive(Clone)]
struct Shared {
    proxy: Rc<Proxy>,
    http2: http2::Settings,
    secure: bool,
    only_metrics: bool,
}

impl Listener {
    /// Binds the client address.
    ///
    /// # Errors
    /// The address is in use, or the certificates cannot be loaded.
    pub(super) fn new(settings: &Settings) -> Result<Self, StartError> {
        raise_descriptors();
        let tcp = listen(&settings.listen_addr)?;
        let http2 = http2_settings(settings);
        let mut tls_acceptor = None;
        if let Some(info) = &settings.client_tls {
            tracing::info!("tls-info" = %info, "cipher-suites" = info.cipher_suites.join(","), "gRPC proxy server TLS");
            tls_acceptor = acceptor(info).map_err(StartError::line)?;
        }
        let address = &settings.listen_addr;
        tracing::info!(address, "listening for gRPC proxy client requests");
        Ok(Self { tcp, tls_acceptor, http2, only_metrics: false })
    }

    /// Binds the address that serves only health and metrics, if one is configured.
    ///
    /// # Errors
    /// The URL is invalid, the address is in use, or a required certificate is missing.
    pub(super) fn for_metrics(
        settings: &Settings,
        clients: &Self,
    ) -> Result<Option<Self>, StartError> {
        let url = &settings.metrics_addr;
        if url.is_empty() {
            return Ok(None);
        }
        let UrlParts { scheme, address, .. } = UrlParts::split(url);
        if scheme.is_empty() {
            return Err(StartError::Stderr(format!("cannot parse {url:?}")));
        }
        let tcp = listen(address)?;
        let tls_acceptor = clients.tls_acceptor.clone().filter(|_| scheme == "https");
        if scheme == "https" && tls_acceptor.is_none() {
            return Err(StartError::line(format!(
                "cannot listen on TLS for {address}: KeyFile and CertFile are not presented"
            )));
        }
        tracing::info!(address = url, "gRPC proxy listening for metrics");
        Ok(Some(Self { tcp, tls_acceptor, http2: clients.http2, only_metrics: true }))
    }

    /// Serves connections until the process ends.
    pub(super) async fn serve(self, proxy: Rc<Proxy>) {
        let secure = self.tls_acceptor.is_some();
        let http2 = self.http2;
        let only_metrics = self.only_metrics;
        let shared = Shared { proxy, http2, secure, only_metrics };
        if let Some(acceptor) = &self.tls_acceptor
            && acceptor.tls().info().crl_file.is_some()
            && !only_metrics
        {
            tokio::task::spawn_local(reload_crl(acceptor.clone()));
        }
        let dispatch = |(stream, remote)| {
            let shared = shared.clone();
            let tls_acceptor = self.tls_acceptor.clone();
            tokio::task::spawn_local(async move {
                if let Err(error) = handshake_and_serve(shared, tls_acceptor, stream, remote).await
                {
                    tracing::debug!(error, "connection ended");
                }
            });
        };
        accept_loop(async || self.tcp.accept().await, dispatch).await
    }
}

/// Reloads the TLS files even when nobody connects, so that a revocation ends open connections.
async fn reload_crl(acceptor: TlsAcceptor) {
    const INTERVAL: Duration = Duration::from_secs(2);
    loop {
        tokio::time::sleep(INTERVAL).await;
        acceptor.tls().config();
    }
}

fn http2_settings(settings: &Settings) -> http2::Settings {
    let pings = !settings.ping_interval.is_zero() && !settings.ping_timeout.is_zero();
    http2::Settings {
        // Zero is no limit, as in Go's gRPC.
        max_streams: match settings.max_streams {
            0 => u32::MAX,
            streams => streams,
        },
        keepalive: pings.then_some((settings.ping_interval, settings.ping_timeout)),
        memory_limit: None,
    }
}

/// Serves an in-memory connection, which has no client address and uses no TLS.
pub(super) fn spawn_in_memory<S>(proxy: &Rc<Proxy>, stream: S)
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let http2 = http2_settings(&proxy.settings);
    let shared = Shared { proxy: Rc::clone(proxy), http2, secure: false, only_metrics: false };
    tokio::task::spawn_local(serve_connection(shared, stream, SocketAddr::from(([0; 4], 0))));
}

/// Builds the TLS acceptor. Returns None if no certificate is configured.
fn acceptor(info: &TlsInfo) -> Result<Option<TlsAcceptor>, etched_tls::Error> {
    etched_tls::check_cipher_suites(&info.cipher_suites)?;
    warn_unsupported_suites(&info.cipher_suites);
    let tls = (!info.is_empty()).then(|| etched_tls::Server::new(info.clone())).transpose()?;
    Ok(tls.map(|tls| TlsAcceptor::new(tls, "client")))
}

/// Performs the TLS handshake if TLS is enabled, then serves the connection.
async fn handshake_and_serve(
    shared: Shared,
    tls_acceptor: Option<TlsAcceptor>,
    stream: TcpStream,
    remote: SocketAddr,
) -> Result<(), ConnectionError> {
    // Errors are ignored, because the socket works without these options.
    let _ = (stream.set_nodelay(true), set_keepalive(&stream));
    match tls_acceptor {
        None => serve_connection(shared, stream, remote).await,
        Some(tls_acceptor) => match tls_acceptor.accept(stream, Some(remote)).await {
            Some(client) => tokio::select! {
                biased;
                () = client.revoked => Ok(()),
                result = Box::pin(serve_connection(shared, client.stream, remote)) => result,
            },
            None => Ok(()),
        },
    }
}

async fn serve_connection<S>(
    shared: Shared,
    stream: S,
    remote: SocketAddr,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let socket = BufferedSocket::new(stream);
    if !socket.begins_with(PREFACE).await? {
        return serve_http1(shared, socket).await;
    }
    let settings = shared.http2;
    let respond = move |request| respond(shared.clone(), request, remote);
    let mut connection = http2::Connection::new(socket.handle(), Some(remote), settings, respond);
    run_buffered(&socket, Pin::new(&mut connection)).await
}

async fn respond(
    shared: Shared,
    request: Request<RequestBody>,
    client: SocketAddr,
) -> Response<Body> {
    let is_grpc = || {
        let content_type = request.headers().get(CONTENT_TYPE);
        content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
    };
    if shared.only_metrics || (shared.secure && !is_grpc()) {
        return plain_http::serve(shared.proxy, request, !shared.only_metrics).await;
    }
    service::serve(shared.proxy, request, client).await
}

async fn serve_http1<S>(shared: Shared, socket: BufferedSocket<S>) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let respond = service_fn(move |request: Request<Incoming>| {
        let shared = shared.clone();
        async move {
            let response = plain_http::serve(shared.proxy, request, !shared.only_metrics).await;
            Ok::<_, std::convert::Infallible>(response)
        }
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).title_case_headers(true);
    let connection = builder.serve_connection(TokioIo::new(socket.handle()), respond);
    let mut connection = Box::pin(async { connection.await.map_err(io::Error::other) });
    Ok(run_buffered::<_, _, io::Error>(&socket, connection.as_mut()).await?)
}
