//! The interface for HTTP requests to peers. The server implements it with sockets, and the simulation with its own
//! network.

use std::time::Duration;

use bytes::Bytes;
use etched_transport::{Dialer, Error};
use futures_util::future::BoxFuture;
use http::{Request, Response};
use tokio::sync::mpsc;

/// Maximum number of download chunks buffered for the reader.
const CHANNEL_CAPACITY: usize = 8;

/// The chunks of a large body, followed by `None`. If the channel closes before `None`, the body is incomplete.
pub type ChunkReceiver = mpsc::Receiver<Option<Bytes>>;

/// A pending response.
pub type ResponseFuture<'a, B> = BoxFuture<'a, Result<Response<B>, Error>>;

pub trait PeerHttp: Send + Sync {
    /// Sends a request, and waits up to `timeout` for the response. An `idempotent` request may be delivered twice.
    fn request<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        idempotent: bool,
        timeout: Duration,
    ) -> ResponseFuture<'a, Bytes>;

    /// Sends a request whose response may be large. Fails if no data is transferred for `idle_timeout`.
    fn download<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        idle_timeout: Duration,
    ) -> ResponseFuture<'a, ChunkReceiver>;
}

impl PeerHttp for Dialer {
    fn request<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        idempotent: bool,
        timeout: Duration,
    ) -> ResponseFuture<'a, Bytes> {
        match idempotent {
            true => Box::pin(self.request_idempotent(url, request, timeout)),
            false => Box::pin(self.request(url, request, timeout)),
        }
    }

    fn download<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        idle_timeout: Duration,
    ) -> ResponseFuture<'a, ChunkReceiver> {
        Box::pin(async move {
            let (head, mut body) = self.download(url, request, idle_timeout).await?.into_parts();
            let (sender, chunks) = mpsc::channel(CHANNEL_CAPACITY);
            tokio::spawn(async move {
                while let Ok(chunk) = body.chunk().await {
                    let is_last = chunk.is_none();
                    if sender.send(chunk).await.is_err() || is_last {
                        break;
                    }
                }
            });
            Ok(Response::from_parts(head, chunks))
        })
    }
}
