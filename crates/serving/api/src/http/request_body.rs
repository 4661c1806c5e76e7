//! The body type of HTTP requests, for HTTP/1 and HTTP/2.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::EXPECT;
use http::{Request, Response};
use http_body::{Body, Frame, SizeHint};
use tokio::sync::mpsc;

use crate::http::half_close::BodyCompletion;
use etched_net::grpc::Body as ResponseBody;
use etched_net::http2::RequestBody;

/// Maximum number of bytes drained from an unused body.
pub(super) const DRAIN_BYTES_MAX: usize = 256 << 10;
/// Time limit for draining an unused body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The body of a request.
#[derive(Debug)]
pub enum HttpRequestBody {
    /// A body read by hyper, which serves HTTP/1 and peer requests.
    Hyper(hyper::body::Incoming),
    /// A body read by hyper, with a handle that reports when the body is complete.
    Tracked(hyper::body::Incoming, BodyCompletion),
    /// A body read by etched's HTTP/2 server.
    Http2(RequestBody),
    /// Messages of a WebSocket.
    Messages(mpsc::Receiver<Bytes>),
}

impl HttpRequestBody {
    /// Makes the body report when it has arrived completely.
    pub(super) fn track_completion(self, completion: BodyCompletion) -> Self {
        match self {
            Self::Hyper(body) => {
                if body.is_end_stream() {
                    completion.complete();
                }
                Self::Tracked(body, completion)
            }
            other => other,
        }
    }

    /// Whether the body is an open-ended stream, which cannot be drained.
    pub(crate) const fn is_endless(&self) -> bool {
        matches!(self, Self::Messages(_))
    }

    /// Drains an unused body, up to a limit, while the response is sent. Otherwise HTTP/2 would reset the stream, and a
    /// client that is still sending might lose the response (curl fails with error 92). HTTP/1 would close a connection
    /// that the client wants to reuse.
    pub(crate) fn drain_in_background(mut self) {
        if self.is_endless() || self.is_end_stream() {
            return;
        }
        tokio::task::spawn_local(async move {
            let drain = async {
                let mut read = 0;
                while let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut self).poll_frame(cx)).await {
                    read += frame.data_ref().map_or(0, Bytes::len);
                    if read > DRAIN_BYTES_MAX {
                        return;
                    }
                }
            };
            // After the timeout, the stream is closed.
            let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;
        });
    }
}

type Error = Box<dyn std::error::Error + Send + Sync>;

impl Body for HttpRequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        match self.get_mut() {
            Self::Hyper(body) => Pin::new(body).poll_frame(cx).map_err(Error::from),
            Self::Tracked(body, completion) => {
                let frame = ready!(Pin::new(&mut *body).poll_frame(cx));
                if frame.is_none() || body.is_end_stream() {
                    completion.complete();
                }
                Poll::Ready(frame.map(|frame| frame.map_err(Error::from)))
            }
            Self::Http2(body) => Pin::new(body).poll_frame(cx).map_err(Error::from),
            Self::Messages(messages) => {
                messages.poll_recv(cx).map(|message| Some(Ok(Frame::data(message?))))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Hyper(body) | Self::Tracked(body, _) => body.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
            Self::Messages(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Hyper(body) | Self::Tracked(body, _) => body.size_hint(),
            Self::Http2(body) => body.size_hint(),
            Self::Messages(_) => SizeHint::default(),
        }
    }
}

/// Returns `response`, and drains the unused request body in the background.
pub fn discard_body(
    request: Request<HttpRequestBody>,
    response: Response<ResponseBody>,
) -> Response<ResponseBody> {
    // With `Expect`, the client sends the body only after `100 Continue`, which is not sent here.
    if !request.headers().contains_key(EXPECT) {
        request.into_body().drain_in_background();
    }
    response
}
