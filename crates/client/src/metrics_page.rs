//! Reads `/metrics` of a member.

use std::io;
use std::time::Duration;

use http::{Request, Uri, header};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::time::timeout;

use crate::endpoint::Endpoint;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of the response. etcd's has some 200 KiB.
const PAGE_BYTES_MAX: usize = 8 << 20;

/// The metrics of the member at this endpoint.
///
/// # Errors
/// The connection fails, or the member does not serve metrics here.
pub async fn metrics_page(endpoint: &Endpoint, tls: &etched_tls::Client) -> io::Result<String> {
    let response = timeout(RESPONSE_TIMEOUT, get(endpoint, tls)).await??;
    if !response.status().is_success() {
        return Err(io::Error::other(format!("/metrics answers with {}", response.status())));
    }
    let body = timeout(RESPONSE_TIMEOUT, Limited::new(response, PAGE_BYTES_MAX).collect()).await?;
    let body = body.map_err(io::Error::other)?.to_bytes();
    String::from_utf8(body.into()).map_err(io::Error::other)
}

async fn get(
    endpoint: &Endpoint,
    tls: &etched_tls::Client,
) -> io::Result<http::Response<Incoming>> {
    let socket = TokioIo::new(endpoint.connect(tls).await?);
    let request = Request::builder().header(header::HOST, &*endpoint.authority);
    let with_uri =
        |uri: Uri| request.uri(uri).body(Empty::<Bytes>::new()).map_err(io::Error::other);
    // Without TLS, etcd gives every HTTP/2 connection to gRPC. With TLS, the connection has agreed on HTTP/2.
    if endpoint.secure {
        let uri = format!("https://{}/metrics", endpoint.authority);
        let request = with_uri(uri.parse().map_err(io::Error::other)?)?;
        let opened = http2::handshake(TokioExecutor::new(), socket).await;
        let (mut sender, connection) = opened.map_err(io::Error::other)?;
        tokio::spawn(connection);
        sender.send_request(request).await.map_err(io::Error::other)
    } else {
        let request = with_uri(Uri::from_static("/metrics"))?;
        let (mut sender, connection) = http1::handshake(socket).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        sender.send_request(request).await.map_err(io::Error::other)
    }
}
