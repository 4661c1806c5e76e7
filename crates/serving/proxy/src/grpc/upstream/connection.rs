//! One HTTP/2 connection to an endpoint of the cluster.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use etched_client::endpoint::Endpoint;
use etched_net::gather_writes::{BufferedSocket, run_buffered};
use h2::client::{Builder, SendRequest};
use h2::{Ping, PingPong};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::DialOptions;

/// Timeout for connecting to an endpoint, including the TLS handshake, as in etcd.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// The stream window, which limits the bytes of one response that are buffered for its client.
const STREAM_WINDOW: u32 = 1 << 20;
/// The connection window, set to the protocol's maximum. With a smaller window, slow clients would block all others.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// h2's budget for small queued frames. It is effectively unlimited, so that h2 never closes the connection because of
/// a busy watch. Flow control still bounds the queue.
const FRAMES_BUDGET: usize = usize::MAX >> 1;
/// Maximum number of reset streams that are remembered because they may still receive frames.
const RESET_STREAMS_MAX: usize = 100_000;
/// The minimum ping interval of gRPC clients.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Settings for keepalive pings to the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepAlive {
    /// The time between pings. Zero disables them.
    pub interval: Duration,
    pub timeout: Duration,
    /// Whether to ping even while no call is open.
    pub without_calls: bool,
}

/// A connection, which stays open until all its clones and calls are dropped.
#[derive(Clone)]
pub(super) struct Connection {
    requests: SendRequest<Bytes>,
    pub(super) calls: Arc<OpenCalls>,
}

/// The open calls of a connection.
pub(super) struct OpenCalls {
    open: AtomicUsize,
    /// Notified when a call ends.
    ready: Arc<Notify>,
}

/// Counts a call as open until this guard is dropped.
pub(in crate::grpc) struct OpenCallGuard(pub(super) Arc<OpenCalls>);

impl OpenCallGuard {
    fn new(calls: &Arc<OpenCalls>) -> Self {
        calls.open.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(calls))
    }
}

impl Drop for OpenCallGuard {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
        self.0.ready.notify_one();
    }
}

impl Connection {
    /// Whether the server allows another call now.
    pub(super) fn has_capacity(&self) -> bool {
        self.calls.open.load(Ordering::Relaxed) < self.requests.current_max_send_streams()
    }

    /// Returns the handle for sending a request, and a guard that counts the call as open.
    pub(super) fn start_call(self) -> (SendRequest<Bytes>, OpenCallGuard) {
        (self.requests, OpenCallGuard::new(&self.calls))
    }
}

/// Connects to an endpoint. The returned future drives the connection, and completes when it closes.
///
/// # Errors
/// The endpoint cannot be reached, does not speak TLS or HTTP/2, or does not respond.
pub(super) async fn open(
    endpoint: &Endpoint,
    dial: &DialOptions,
    ready: &Arc<Notify>,
) -> io::Result<(Connection, impl Future<Output = ()> + use<>)> {
    let timed_out = |_| io::Error::other("i/o timeout");
    let stream = match &dial.dialer {
        Some(dialer) => Box::new(dialer(&endpoint.authority)?),
        None => timeout(DIAL_TIMEOUT, endpoint.connect(&dial.tls)).await.map_err(timed_out)??,
    };
    let socket = BufferedSocket::new(stream);
    let mut builder = Builder::new();
    builder
        .enable_push(false)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .data_frame_budget(FRAMES_BUDGET)
        .max_concurrent_reset_streams(RESET_STREAMS_MAX)
        .max_local_error_reset_streams(None);
    let (requests, mut connection) =
        builder.handshake(socket.handle()).await.map_err(io::Error::other)?;
    let mut pings = connection.ping_pong().expect("the ping handle is taken only once");
    let mut driver = Box::pin(async move {
        let mut connection = pin!(async { connection.await.map_err(io::Error::other) });
        run_buffered::<_, _, io::Error>(&socket, connection.as_mut()).await
    });
    // Ping first, because the kernel accepts connections even for a hung process.
    let pong = tokio::select! {
        ended = &mut driver => {
            return Err(ended.err().unwrap_or_else(|| io::Error::other("connection closed")));
        }
        pong = timeout(DIAL_TIMEOUT, pings.ping(Ping::opaque())) => pong,
    };
    pong.map_err(timed_out)?.map_err(io::Error::other)?;
    if requests.current_max_send_streams() == 0 {
        return Err(io::Error::other("the server allows no calls"));
    }
    let calls = Arc::new(OpenCalls { open: AtomicUsize::new(0), ready: Arc::clone(ready) });
    let counted = Arc::clone(&calls);
    let keep_alive = dial.keep_alive;
    let driver = async move {
        let is_busy = move || counted.open.load(Ordering::Relaxed) > 0;
        tokio::select! {
            ended = driver => {
                if let Err(error) = ended {
                    tracing::debug!(%error, "a connection to the cluster ended");
                }
            }
            () = run_keepalive(pings, keep_alive, is_busy) => {
                tracing::warn!("a server does not answer pings; the connection is closed");
            }
        }
    };
    Ok((Connection { requests, calls }, driver))
}

/// Pings the server periodically, and returns when a ping times out.
async fn run_keepalive(mut pings: PingPong, keep_alive: KeepAlive, is_busy: impl Fn() -> bool) {
    if keep_alive.interval.is_zero() {
        return pending().await;
    }
    loop {
        sleep(keep_alive.interval.max(PING_INTERVAL_MIN)).await;
        if !keep_alive.without_calls && !is_busy() {
            continue;
        }
        match timeout(keep_alive.timeout, pings.ping(Ping::opaque())).await {
            Ok(Ok(_)) => {}
            // The connection has failed. The future that drives the connection reports the failure, so this future
            // stays pending.
            Ok(Err(_)) => return pending().await,
            Err(_) => return,
        }
    }
}
