//! Serves HTTP/2 clients with the `h2` library: connections, requests and responses.
//!
//! ```text
//! socket ──> filter ──> h2 ──accept──> exchange (one task per request) ──> response
//!                        └──────────── request body data ─────────┘
//! ```
//!
//! hyper is not used, because it cannot be configured for two cases that etcd's clients cause
//! (`docs/decisions/0060-http2-without-hyper.md`). [`filter`] handles the first case, requests whose authority is not a
//! valid host. [`body`] handles the second, busy streams with tens of thousands of small queued messages.
//!
//! Invariants: a client is never disconnected for sending too quickly. The flow-control window that the server grants
//! limits the request data that is buffered for a service. The window that the client grants limits the response data
//! that is buffered for the client.

#[cfg(test)]
mod abandoned_tests;
mod bdp_ping;
#[cfg(test)]
mod bdp_ping_tests;
pub mod body;
mod exchange;
mod filter;
mod first_request;
mod frame_header;
mod hpack;
mod huffman;
mod keepalive;
mod refusals;
#[cfg(test)]
mod silent_tests;
mod socket;
pub mod spelling;
#[cfg(test)]
mod tests;
mod wide_windows;
mod windows;

use std::cell::Cell;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::server::{Builder, Handshake};
use http::{Method, Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use crate::budget::{Account, Span};
use crate::grpc::{self, Body};

pub use body::RequestBody;
use exchange::QueuedData;
pub use exchange::RefusedStream;
pub use filter::PREFACE;
pub use first_request::first_request;
use hpack::HEADERS_BYTES_MAX;
use keepalive::{KeepAlive, LastReceived};
use socket::FilteredSocket;
use wide_windows::WideWindows;
pub use windows::WAITING_REQUESTS_MAX;
use windows::{WindowOpener, Windows};

/// Why a connection ended early.
type ConnectionError = Box<dyn std::error::Error + Send + Sync>;

/// Maximum number of unread bytes per connection, in addition to the initial windows of waiting requests. Beyond this,
/// flow control blocks the client.
const UNREAD_BYTES_MAX: usize = 16 << 20;
/// Memory budget for small frames queued in h2, which closes the connection if it is exceeded.
const FRAMES_BYTES_MAX: usize = 8 << 20;
/// Maximum number of reset streams that h2 remembers per connection.
const RESET_STREAMS_MAX: usize = 100_000;
/// Maximum number of response bytes buffered per stream. A low memory limit reduces this to the stream's initial
/// window.
const SEND_BUFFER: u32 = 256 << 10;
/// The memory of a request in progress, without its headers.
const REQUEST_BYTES: usize = 3 << 10;
/// The memory of a header, without its name and value.
const HEADER_BYTES: usize = 128;

/// The settings of a connection.
#[derive(Debug, Clone, Copy)]
pub struct Settings {
    /// Maximum number of concurrent streams.
    pub max_streams: u32,
    /// The idle time before a client is pinged, and the timeout of that ping. None disables pings.
    pub keepalive: Option<(Duration, Duration)>,
    /// The memory limit from which stream windows and buffers are sized.
    pub memory_limit: Option<usize>,
}

/// A future that serves one HTTP/2 connection. It completes when the client closes the connection, or when all requests
/// have finished after [`Self::graceful_shutdown`].
pub struct Connection<S, A> {
    state: State<S>,
    handler: A,
    /// The idle time before a client is pinged, and the timeout of that ping.
    ping_settings: Option<(Duration, Duration)>,
    last_received: LastReceived,
    keep_alive: Option<KeepAlive>,
    opener: WindowOpener,
    account: Account,
    /// The connection window as configured in h2, and its upper limit.
    window: usize,
    window_max: usize,
    is_shutting_down: bool,
}

enum State<S> {
    Handshaking(Handshake<FilteredSocket<S>, QueuedData>),
    Open(h2::server::Connection<FilteredSocket<S>, QueuedData>),
}

impl<S, A, F> Connection<S, A>
where
    S: AsyncRead + AsyncWrite + Unpin,
    A: Fn(Request<RequestBody>) -> F,
    F: Future<Output = Response<Body>> + 'static,
{
    /// Serves the client of `socket`, from which nothing has been read yet. `handler` is called for each request.
    pub fn new(socket: S, remote: Option<SocketAddr>, settings: Settings, handler: A) -> Self {
        Self::with_account(socket, remote, settings, Account::default(), handler)
    }

    /// As [`Self::new`], and charges requests and buffers to `account`. A request that does not fit has the extension
    /// [`OverBudget`](crate::budget::OverBudget), and `handler` must refuse it at once.
    pub fn with_account(
        socket: S,
        remote: Option<SocketAddr>,
        settings: Settings,
        account: Account,
        handler: A,
    ) -> Self {
        let first = windows::initial_window(settings.memory_limit);
        let opener = WindowOpener::default();
        *opener.wide() = WideWindows::new(first, settings.memory_limit);
        let window = opener.wide().connection_window();
        let mut builder = Builder::new();
        builder
            .initial_window_size(windows::LIBRARY_WINDOW)
            .initial_connection_window_size(window as u32)
            .data_frame_budget(FRAMES_BYTES_MAX)
            .max_concurrent_streams(settings.max_streams)
            .max_header_list_size(HEADERS_BYTES_MAX)
            .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
            .max_local_error_reset_streams(Some(RESET_STREAMS_MAX))
            .max_send_buffer_size(SEND_BUFFER.min(first) as usize);
        let last_received = LastReceived::new(Cell::new(Instant::now()));
        let windows = Windows::new(first, opener.clone());
        let mut socket =
            FilteredSocket::new(socket, remote, LastReceived::clone(&last_received), windows);
        socket.charge = account.buffer(0);
        let state = State::Handshaking(builder.handshake(socket));
        let ping_settings = settings.keepalive;
        Self {
            state,
            handler,
            ping_settings,
            last_received,
            keep_alive: None,
            opener,
            account,
            window,
            window_max: UNREAD_BYTES_MAX + WAITING_REQUESTS_MAX * first as usize,
            is_shutting_down: false,
        }
    }

    /// Stops accepting requests. Requests in flight run to completion.
    pub fn graceful_shutdown(&mut self) {
        self.is_shutting_down = true;
        if let State::Open(connection) = &mut self.state {
            connection.graceful_shutdown();
        }
    }
}

impl<S, A, F> Future for Connection<S, A>
where
    S: AsyncRead + AsyncWrite + Unpin,
    A: Fn(Request<RequestBody>) -> F + Unpin,
    F: Future<Output = Response<Body>> + 'static,
{
    type Output = Result<(), ConnectionError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), ConnectionError>> {
        let this = &mut *self;
        if let State::Open(connection) = &mut this.state {
            let window = this.opener.wide().connection_window().min(this.window_max);
            if std::mem::replace(&mut this.window, window) != window {
                connection.set_target_window_size(window as u32);
            }
        }
        loop {
            let connection = match &mut this.state {
                State::Open(connection) => connection,
                State::Handshaking(handshake) => {
                    let mut connection = match Pin::new(handshake).poll(cx)? {
                        Poll::Ready(connection) => connection,
                        // A client that has not completed the handshake has no requests in flight, so close
                        // immediately.
                        Poll::Pending if this.is_shutting_down => return Poll::Ready(Ok(())),
                        Poll::Pending => return Poll::Pending,
                    };
                    if this.is_shutting_down {
                        connection.graceful_shutdown();
                    }
                    if let (Some((interval, timeout)), Some(pings)) =
                        (this.ping_settings, connection.ping_pong())
                    {
                        let last_received = LastReceived::clone(&this.last_received);
                        this.keep_alive =
                            Some(KeepAlive::new(interval, timeout, pings, last_received));
                    }
                    this.state = State::Open(connection);
                    continue;
                }
            };
            if this.keep_alive.as_mut().is_some_and(|keep_alive| keep_alive.poll(cx).is_ready()) {
                // This closes the connection without a message, as etcd does, because the client may never read.
                return Poll::Ready(Ok(()));
            }
            let Some(accepted) = ready!(connection.poll_accept(cx)) else {
                return Poll::Ready(Ok(()));
            };
            let (request, respond) = accepted?;
            let is_head = request.method() == Method::HEAD;
            let (mut head, stream) = request.into_parts();
            let span =
                grpc::Method::from_path(head.uri.path()).map_or(Span::Brief, grpc::Method::span);
            let charge = this.account.admit(span, request_bytes(&head)).unwrap_or_else(|refusal| {
                head.extensions.insert(refusal);
                this.account.buffer(0)
            });
            let (body, receiver) = RequestBody::new(stream, &this.opener, &this.account, cx);
            let response_future = (this.handler)(Request::from_parts(head, body));
            let exchange = exchange::run(response_future, respond, receiver, is_head, charge);
            tokio::task::spawn_local(exchange);
        }
    }
}

/// Headers count twice, because they share a buffer that has grown by doubling.
fn request_bytes(head: &http::request::Parts) -> usize {
    let path = head.uri.path_and_query().map_or(0, |path| path.as_str().len());
    let authority = head.uri.authority().map_or(0, |authority| authority.as_str().len());
    let headers = head
        .headers
        .iter()
        .map(|(name, value)| HEADER_BYTES + 2 * (name.as_str().len() + value.len()));
    REQUEST_BYTES + path + authority + headers.sum::<usize>()
}
