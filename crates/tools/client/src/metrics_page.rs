//! Reads `/metrics` of a member.

use std::io;
use std::time::Duration;

use http::{Request, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::time::timeout;

use crate::endpoint::Endpoint;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the response. etcd's page is about 200 KiB.
const PAGE_BYTES_MAX: usize = 8 << 20;

pub struct MetricsPage {
    pub text: String,
    /// The `Date` header, which shows the time on the member's clock.
    pub date: Option<String>,
}

/// The protocol in which to ask for the metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// For every address that serves HTTP. Without TLS, such an address routes every HTTP/2 connection to gRPC.
    Http1,
    /// For a gRPC-only address of etched, which serves the metrics to requests with the header `etched-status`.
    Http2,
}

/// The metrics of the member at this endpoint.
///
/// # Errors
/// The connection fails, or the member does not serve metrics here.
pub async fn metrics_page(
    endpoint: &Endpoint,
    tls: &etched_tls::Client,
    protocol: Protocol,
) -> io::Result<MetricsPage> {
    let response = timeout(RESPONSE_TIMEOUT, get(endpoint, tls, protocol)).await??;
    if !response.status().is_success() {
        return Err(io::Error::other(format!("/metrics responded with {}", response.status())));
    }
    let date = response
        .headers()
        .get(header::DATE)
        .and_then(|value| value.to_str().ok())
        .map(str::to_owned);
    let body = timeout(RESPONSE_TIMEOUT, Limited::new(response, PAGE_BYTES_MAX).collect()).await?;
    let body = body.map_err(io::Error::other)?.to_bytes();
    Ok(MetricsPage { text: String::from_utf8(body.into()).map_err(io::Error::other)?, date })
}

async fn get(
    endpoint: &Endpoint,
    tls: &etched_tls::Client,
    protocol: Protocol,
) -> io::Result<http::Response<Incoming>> {
    let request = Request::builder().header(header::HOST, &*endpoint.authority);
    let request = request.header("etched-status", "1");
    let to = |uri: &str| request.uri(uri).body(Empty::<Bytes>::new()).map_err(io::Error::other);
    let response = match protocol {
        Protocol::Http1 => {
            let (socket, _) = endpoint.connect_for(b"http/1.1", tls).await?;
            let (mut sender, connection) =
                http1::handshake(TokioIo::new(socket)).await.map_err(io::Error::other)?;
            tokio::spawn(connection);
            sender.send_request(to("/metrics")?).await
        }
        Protocol::Http2 => {
            let (socket, _) = endpoint.connect_for(b"h2", tls).await?;
            let connecting = http2::handshake(TokioExecutor::new(), TokioIo::new(socket));
            let (mut sender, connection) = connecting.await.map_err(io::Error::other)?;
            tokio::spawn(connection);
            let scheme = if endpoint.secure { "https" } else { "http" };
            sender.send_request(to(&format!("{scheme}://{}/metrics", endpoint.authority))?).await
        }
    };
    response.map_err(io::Error::other)
}
