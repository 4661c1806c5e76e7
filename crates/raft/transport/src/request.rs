//! Sends non-raft requests to a member's peer port: `/members`, `/version`, `/leases` and others.
//!
//! All such requests go through [`Channel::send`], which [verifies the responder](crate::identity). A connection is
//! added to a member's pool only after it has been proven to lead to that member.
//!
//! Probes use the same pool as idempotent requests, and thereby keep one pooled connection open. Like the raft streams,
//! that connection keeps working when no new connection can be opened, for example after a certificate expires.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::HOST;
use http::{HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use tokio::time::{Instant, timeout_at};

use crate::connect::{Dialer, send};
use crate::identity::{Proof, Recipient};
use crate::request_body::RequestBody;
use crate::url::PeerUrl;
use crate::{Error, IO_TIMEOUT};

/// Maximum size of a response to [`Dialer::request`]. A larger response is an error. The limit equals the limit for
/// client responses, because a follower fetches the keys of a lease from the leader on behalf of a client.
pub const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
/// Receiving this many bytes of a response extends the deadline by one second. A large response can then arrive over a
/// link of one megabit per second.
const RESPONSE_BYTES_PER_SECOND: u32 = 100_000;

/// The destination of a request.
pub(crate) struct Target {
    pub(crate) url: PeerUrl,
    /// `None` if the request is meant to discover which member is at the URL.
    pub(crate) recipient: Option<Recipient>,
    /// The name of the connection pool. Only requests that use the same name share connections.
    pub(crate) pool: &'static str,
}

impl Target {
    pub(crate) fn new(url: &str, request: &mut Request<Bytes>) -> Result<Self, Error> {
        Ok(Self {
            url: PeerUrl::parse(url)?,
            recipient: request.extensions_mut().remove(),
            pool: "",
        })
    }

    /// Returns the pool key for connections to this target that were verified by `proof`.
    fn key(&self, proof: Option<Proof>) -> String {
        match self.recipient.as_ref().zip(proof) {
            Some((recipient, proof)) => {
                format!("{} {:x} {proof:?}", self.pool, recipient.member_id)
            }
            None => format!("{} {}", self.pool, self.url),
        }
    }
}

/// A connection to a target. It closes once both this value and the last response body are dropped.
pub(crate) struct Channel<'t> {
    target: &'t Target,
    sender: SendRequest<RequestBody>,
    host: HeaderValue,
    proof: Option<Proof>,
    is_new: bool,
}

impl Channel<'_> {
    /// Sends a request, waits for the response headers, and verifies the responder if the target names a recipient.
    pub(crate) async fn send(
        &mut self,
        request: Request<Bytes>,
    ) -> Result<Response<Incoming>, Error> {
        let mut request = request.map(|body| RequestBody::Full(Some(body)));
        request.headers_mut().insert(HOST, self.host.clone());
        let Some(recipient) = &self.target.recipient else {
            return send(&mut self.sender, request).await;
        };
        recipient.add_headers(request.headers_mut(), self.is_new);
        let response = send(&mut self.sender, request).await?;
        self.proof = recipient.verify(&response, self.proof)?;
        Ok(response)
    }
}

/// A response body that is read in chunks, because it may be as large as the database. Dropping it closes the
/// connection.
#[derive(Debug)]
pub struct Download(Incoming);

impl Download {
    /// Returns the next chunk, or None at the end of the body.
    ///
    /// # Errors
    /// The connection failed, or was idle for too long.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        while let Some(frame) = self.0.frame().await {
            if let Ok(bytes) = frame?.into_data() {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }
}

impl Dialer {
    /// Sends a request on a dedicated connection. The request's URI is a path; this function adds the Host header.
    ///
    /// # Errors
    /// The response did not start within `timeout`, arrived too slowly, exceeded [`RESPONSE_BYTES_MAX`], or did not
    /// come from the [`Recipient`]. The member may still have executed the request.
    pub async fn request(
        &self,
        url: &str,
        mut request: Request<Bytes>,
        timeout: Duration,
    ) -> Result<Response<Bytes>, Error> {
        let target = Target::new(url, &mut request)?;
        let deadline = Instant::now() + timeout;
        // Make the idle timeout longer than `timeout`, so that `timeout` expires first.
        let mut channel = with_deadline(deadline, self.open(&target, timeout + IO_TIMEOUT)).await?;
        collect_body(with_deadline(deadline, channel.send(request)).await?, deadline).await
    }

    /// Sends a request on a dedicated connection, which fails after `idle` without traffic.
    ///
    /// # Errors
    /// The request failed before the response headers arrived.
    pub async fn download(
        &self,
        url: &str,
        mut request: Request<Bytes>,
        idle: Duration,
    ) -> Result<Response<Download>, Error> {
        let target = Target::new(url, &mut request)?;
        Ok(self.open(&target, idle).await?.send(request).await?.map(Download))
    }

    /// Like [`Self::request`], but uses a pooled connection and returns it to the pool afterwards. If the pooled
    /// connection turns out to be closed, the request is sent a second time, so it may arrive twice.
    ///
    /// # Errors
    /// As [`Self::request`].
    pub async fn request_idempotent(
        &self,
        url: &str,
        mut request: Request<Bytes>,
        timeout: Duration,
    ) -> Result<Response<Bytes>, Error> {
        let target = Target::new(url, &mut request)?;
        let deadline = Instant::now() + timeout;
        let exchange = async {
            if let Some(mut channel) = self.reuse(&target) {
                // Wait no longer than the dial timeout, because the host behind a pooled connection may be gone.
                match tokio::time::timeout(self.timeout, channel.send(request.clone())).await {
                    Ok(Ok(streaming)) => return Ok((streaming, channel)),
                    Ok(Err(_)) => {}
                    Err(_) => {
                        // Close the pooled connections, so that if the member is merely slow, the next request opens a
                        // new connection and can use its full timeout.
                        self.pool.close(&target.key(channel.proof));
                        return Err(Error::Timeout("request"));
                    }
                }
            }
            let mut channel = self.open(&target, timeout + IO_TIMEOUT).await?;
            Ok((channel.send(request).await?, channel))
        };
        let (streaming, channel) = with_deadline(deadline, exchange).await?;
        let response = collect_body(streaming, deadline).await?;
        self.return_to_pool(channel);
        Ok(response)
    }

    /// Connects to the address of the recipient's open raft stream, falling back to the URL.
    pub(crate) async fn open<'t>(
        &self,
        target: &'t Target,
        idle: Duration,
    ) -> Result<Channel<'t>, Error> {
        if let Some(route) = target.recipient.as_ref().and_then(|to| self.routes.get(to.member_id))
            && let Ok((sender, connection, _)) = self.dial_at(&route.url, route.address, idle).await
        {
            tokio::spawn(connection);
            let host = route.url.authority.clone();
            let proof = Some(Proof::Stream(route.number));
            return Ok(Channel { target, sender, host, proof, is_new: true });
        }
        let (sender, connection) = self.dial(&target.url, idle).await?;
        tokio::spawn(connection);
        Ok(Channel {
            target,
            sender,
            host: target.url.authority.clone(),
            proof: None,
            is_new: true,
        })
    }

    /// Takes a connection from the pool, regardless of how long it has been idle, because opening a new connection may
    /// be impossible.
    pub(crate) fn reuse<'t>(&self, target: &'t Target) -> Option<Channel<'t>> {
        let take = |proof| {
            let sender = self.pool.take(&target.key(proof), Duration::MAX)?;
            Some(Channel {
                target,
                sender,
                host: target.url.authority.clone(),
                proof,
                is_new: false,
            })
        };
        let Some(recipient) = &target.recipient else { return take(None) };
        // If a raft stream is open, use only connections that were verified through that stream. An older connection
        // may lead to a copy of the member whose history had not yet diverged when the connection was verified.
        let route = self.routes.get(recipient.member_id);
        take(Some(route.map_or(Proof::Named, |route| Proof::Stream(route.number))))
    }

    /// Returns a connection to the pool after its response has been read. A connection to an unverified recipient is
    /// dropped instead.
    pub(crate) fn return_to_pool(&self, Channel { target, sender, proof, .. }: Channel<'_>) {
        if proof.is_some() || target.recipient.is_none() {
            self.pool.put(&target.key(proof), sender);
        }
    }
}

async fn with_deadline<T>(
    deadline: Instant,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    timeout_at(deadline, work).await.map_err(|_| Error::Timeout("request"))?
}

/// Reads a response body, extending the deadline as bytes arrive.
async fn collect_body(
    streaming: Response<Incoming>,
    mut deadline: Instant,
) -> Result<Response<Bytes>, Error> {
    let (head, mut body) = streaming.into_parts();
    let mut all = BytesMut::new();
    while let Some(frame) =
        with_deadline(deadline, async { Ok(body.frame().await.transpose()?) }).await?
    {
        let Ok(bytes) = frame.into_data() else { continue };
        if all.len() + bytes.len() > RESPONSE_BYTES_MAX {
            return Err(io::Error::other("the response is too large").into());
        }
        all.extend_from_slice(&bytes);
        deadline += Duration::from_secs(bytes.len() as u64) / RESPONSE_BYTES_PER_SECOND;
    }
    Ok(Response::from_parts(head, all.freeze()))
}
