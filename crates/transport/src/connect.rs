//! Connections to peers: TCP or a Unix socket, with TLS or without, and HTTP/1.1 on them.
//!
//! Each stream and snapshot has a connection of its own, as with etcd's streams. Requests that are safe to repeat, such
//! as lease renewals, reuse a connection. So do messages that are posted, because raft copes with a lost one.
//!
//! The probes of a peer share the connections of repeatable requests, and so keep one of them open. Like raft's streams,
//! it goes on working when no new connection can be made, for example after a certificate has expired.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::HOST;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout_at};

use crate::client_tls::ClientTls;
use crate::idle::{IO_TIMEOUT, Idle};
use crate::request_body::RequestBody;
use crate::resolver::Resolver;
use crate::url::{Address, PeerUrl};
use crate::{Error, tcp};

/// Bytes of an answer to [`Dialer::ask`]: as many as an answer to a client may have, because a follower passes on the
/// keys of a lease. A larger one is an error.
pub const ANSWER_BYTES_MAX: usize = i32::MAX as usize;
/// For so many bytes of an answer, its request gets one more second. So a large answer arrives over a line of a megabit.
const ANSWER_BYTES_PER_SECOND: u32 = 100_000;

/// Idle connections that are kept to one URL.
const KEPT_MAX: usize = 16;

/// A connection, whatever its transport.
pub(crate) trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for S {}

type Boxed = Box<dyn AsyncStream>;
pub(crate) type Connection = http1::Connection<TokioIo<Idle<Boxed>>, RequestBody>;

/// How connections to members are made.
#[derive(Clone)]
pub struct Dialer {
    /// How long connecting may take, TLS included. etcd: one second more than the election timeout.
    pub(crate) timeout: Duration,
    /// TLS for members with https URLs; without it, they cannot be reached.
    pub(crate) tls: Option<ClientTls>,
    /// The local address of TCP connections. Without one, the system chooses it.
    pub(crate) local: Option<IpAddr>,
    /// Clones of a dialer share it.
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) kept: Arc<IdleConnections>,
}

/// Connections without a request under way, by URL. Each has a task of its own, which closes it after a silence.
#[derive(Default)]
pub(crate) struct IdleConnections(Mutex<HashMap<String, Vec<IdleConnection>>>);

/// One of them, and the time since which it is idle.
type IdleConnection = (SendRequest<RequestBody>, Instant);

impl IdleConnections {
    /// Takes the open connection that was used last, if it has been idle for less than `idle_max`.
    pub(crate) fn take(&self, url: &str, idle_max: Duration) -> Option<SendRequest<RequestBody>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = all.get_mut(url)?;
        kept.retain(|(sender, since)| since.elapsed() < idle_max && !sender.is_closed());
        kept.pop().map(|(sender, _)| sender)
    }

    fn close(&self, url: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(url);
    }

    pub(crate) fn put(&self, url: &str, sender: SendRequest<RequestBody>) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, kept| {
            kept.retain(|(sender, _)| !sender.is_closed());
            !kept.is_empty()
        });
        let kept = all.entry(url.to_owned()).or_default();
        if kept.len() < KEPT_MAX {
            kept.push((sender, Instant::now()));
        }
    }
}

impl Dialer {
    /// A dialer that has looked up no names yet.
    pub fn new(timeout: Duration, tls: Option<ClientTls>) -> Self {
        Self { timeout, tls, local: None, resolver: Arc::default(), kept: Arc::default() }
    }

    /// Makes TCP connections from this address.
    #[must_use]
    pub fn with_local_address(self, local: Option<IpAddr>) -> Self {
        Self { local, ..self }
    }

    /// Connects to a member. The connection fails when no byte moves for `idle`.
    pub(crate) async fn dial(
        &self,
        url: &PeerUrl,
        idle: Duration,
    ) -> Result<(SendRequest<RequestBody>, Connection), Error> {
        let socket = tokio::time::timeout(self.timeout, self.socket(url)).await;
        let socket = socket.map_err(|_| Error::Timeout("dial"))??;
        Ok(http1::handshake(TokioIo::new(Idle::new(socket, idle))).await?)
    }

    async fn socket(&self, url: &PeerUrl) -> io::Result<Boxed> {
        match &url.address {
            Address::Tcp { host, port } => {
                let addresses = self.resolver.find(host, *port).await?;
                let stream = tcp::connect(self.local, addresses, self.timeout).await?;
                stream.set_nodelay(true)?;
                self.secured(url, stream).await
            }
            Address::Unix(path) => self.secured(url, UnixStream::connect(path).await?).await,
        }
    }

    async fn secured(
        &self,
        url: &PeerUrl,
        stream: impl AsyncStream + 'static,
    ) -> io::Result<Boxed> {
        if !url.secure {
            return Ok(Box::new(stream));
        }
        let without = || io::Error::other("there are no certificates for peers with https URLs");
        let tls = self.tls.as_ref().ok_or_else(without)?;
        Ok(Box::new(tls.connect(url.host(), stream).await?))
    }

    /// Sends a request for something that the peer port serves beside raft (`/members`, `/version`, `/leases` ...), on
    /// a connection of its own. The request's URI is a path; this function adds the Host header.
    ///
    /// # Errors
    /// No answer began within `timeout`, or it came too slowly, or it had more than [`ANSWER_BYTES_MAX`] bytes. The
    /// member may have carried out the request nevertheless.
    pub async fn ask(
        &self,
        url: &str,
        request: Request<Bytes>,
        timeout: Duration,
    ) -> Result<Response<Bytes>, Error> {
        let url = PeerUrl::parse(url)?;
        let mut request = request.map(|body| RequestBody::Full(Some(body)));
        request.headers_mut().insert(HOST, url.authority.clone());
        let deadline = Instant::now() + timeout;
        // `timeout` ends before the idle time of the connection does.
        let (mut sender, connection) =
            before(deadline, self.dial(&url, timeout + IO_TIMEOUT)).await?;
        let asking =
            async { whole(before(deadline, send(&mut sender, request)).await?, deadline).await };
        drive(connection, asking).await
    }

    /// As [`Self::ask`], but reuses a connection and keeps it for the next request. If the connection turns out to be
    /// closed, the request is sent a second time, so it may arrive twice.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn ask_again(
        &self,
        url: &str,
        request: Request<Bytes>,
        timeout: Duration,
    ) -> Result<Response<Bytes>, Error> {
        let place = PeerUrl::parse(url)?;
        let asked = || {
            let mut request = request.clone().map(|body| RequestBody::Full(Some(body)));
            request.headers_mut().insert(HOST, place.authority.clone());
            request
        };
        let deadline = Instant::now() + timeout;
        let asking = async {
            if let Some(mut sender) = self.kept.take(url, Duration::MAX) {
                // Waits no longer than connecting may take, because the host of this connection may be gone.
                match tokio::time::timeout(self.timeout, send(&mut sender, asked())).await {
                    Ok(Ok(begun)) => return Ok((begun, sender)),
                    Ok(Err(_)) => {}
                    Err(_) => {
                        // If the member is only slow, the next request has a new connection and all its time.
                        self.kept.close(url);
                        return Err(Error::Timeout("request"));
                    }
                }
            }
            let (mut sender, connection) = self.dial(&place, timeout + IO_TIMEOUT).await?;
            tokio::spawn(connection);
            Ok((send(&mut sender, asked()).await?, sender))
        };
        let (begun, sender) = before(deadline, asking).await?;
        let answer = whole(begun, deadline).await?;
        self.kept.put(url, sender);
        Ok(answer)
    }
}

async fn before<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    timeout_at(deadline, work).await.map_err(|_| Error::Timeout("request"))?
}

/// Sends a request and waits for the head of its answer.
pub(crate) async fn send(
    sender: &mut SendRequest<RequestBody>,
    request: Request<RequestBody>,
) -> Result<Response<Incoming>, Error> {
    sender.ready().await?;
    Ok(sender.send_request(request).await?)
}

/// Reads the body of an answer. Its bytes move the deadline.
async fn whole(begun: Response<Incoming>, mut deadline: Instant) -> Result<Response<Bytes>, Error> {
    let ((head, mut body), mut all) = (begun.into_parts(), BytesMut::new());
    while let Some(frame) = before(deadline, async { Ok(body.frame().await.transpose()?) }).await? {
        let Ok(bytes) = frame.into_data() else { continue };
        if all.len() + bytes.len() > ANSWER_BYTES_MAX {
            return Err(io::Error::other("the answer is too large").into());
        }
        all.extend_from_slice(&bytes);
        deadline += Duration::from_secs(bytes.len() as u64) / ANSWER_BYTES_PER_SECOND;
    }
    Ok(Response::from_parts(head, all.freeze()))
}

impl std::fmt::Debug for Dialer {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "dialer {}", if self.tls.is_some() { "with TLS" } else { "without TLS" })
    }
}

/// Runs `work`, which uses the connection. The connection ends with it, and dropping the future ends both.
pub(crate) async fn drive<T>(connection: Connection, work: impl Future<Output = T>) -> T {
    let (mut connection, mut work) = (pin!(connection), pin!(work));
    tokio::select! {
        biased;
        done = work.as_mut() => return done,
        // `work` gets the connection's error as well.
        _ = connection.as_mut() => {}
    }
    work.await
}
