//! The interface for HTTP requests to peers. The server implements it with sockets, and the simulation with its own
//! network.

use std::time::Duration;

use bytes::Bytes;
use etched_transport::{Dialer, Error};
use futures_util::future::BoxFuture;
use http::{Request, Response};
use tokio::sync::mpsc;

/// Pieces of a download that may wait for their reader.
const PIECES: usize = 8;

/// The pieces of a large body, and None after the last one. Without that, the body is incomplete.
pub type Pieces = mpsc::Receiver<Option<Bytes>>;

/// A response that is on its way.
pub type Pending<'a, B> = BoxFuture<'a, Result<Response<B>, Error>>;

pub trait Calls: Send + Sync {
    /// Sends a request, and waits at most for `wait`. A `repeatable` one may arrive twice.
    fn ask<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        repeatable: bool,
        wait: Duration,
    ) -> Pending<'a, Bytes>;

    /// Sends a request whose response may be large. It fails when no byte moves for `idle`.
    fn download<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        idle: Duration,
    ) -> Pending<'a, Pieces>;
}

impl Calls for Dialer {
    fn ask<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        repeatable: bool,
        wait: Duration,
    ) -> Pending<'a, Bytes> {
        match repeatable {
            true => Box::pin(self.ask_again(url, request, wait)),
            false => Box::pin(self.ask(url, request, wait)),
        }
    }

    fn download<'a>(
        &'a self,
        url: &'a str,
        request: Request<Bytes>,
        idle: Duration,
    ) -> Pending<'a, Pieces> {
        Box::pin(async move {
            let (head, mut body) = self.download(url, request, idle).await?.into_parts();
            let (sender, pieces) = mpsc::channel(PIECES);
            tokio::spawn(async move {
                while let Ok(piece) = body.chunk().await {
                    let is_last = piece.is_none();
                    if sender.send(piece).await.is_err() || is_last {
                        break;
                    }
                }
            });
            Ok(Response::from_parts(head, pieces))
        })
    }
}
