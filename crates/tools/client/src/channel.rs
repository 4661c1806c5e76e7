//! A gRPC connection to one etcd endpoint, for use by the generated clients.
//!
//! tonic's channel is not used, because it reconnects silently, possibly to another member, and does not follow etcd's
//! certificate rules.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use etched_proto::{etcdserverpb as pb, etchedpb};
use http::header::HeaderValue;
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::{Status, Streaming};

use crate::access::Timeouts;
use crate::endpoint::Endpoint;
use crate::error::{Error, NoResponse, Outage};

/// Default timeout for a short request.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/2 flow control window. It is large enough for a link with high bandwidth and latency.
const WINDOW_BYTES: u32 = 8 << 20;
/// Maximum size of a response: the most that a gRPC server can send. A larger response is an error.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
/// etcd's response to a login when authentication is disabled.
const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";

/// A connection, and the token sent with each request. The connection closes when the last clone is dropped.
#[derive(Clone)]
pub struct Channel {
    sender: http2::SendRequest<Body>,
    /// Scheme and authority of the requests.
    origin: Uri,
    command_timeout: Duration,
    pub endpoint: Arc<Endpoint>,
    /// The expiry of the certificate that the server presented.
    pub certificate: Option<Arc<etched_tls::Expiry>>,
    pub token: Option<HeaderValue>,
}

/// The cluster's state according to a linearizable read. The channel's member has applied at least this state.
#[derive(Debug, Clone, Copy)]
pub struct ClusterStatus {
    pub cluster_id: u64,
    pub revision: i64,
    pub raft_term: u64,
    /// Whether authentication is enabled. This is a separate field because enabling authentication does not change
    /// `auth_revision`.
    pub auth_enabled: bool,
    pub auth_revision: u64,
}

/// Defines a method that returns the client of one service.
macro_rules! service {
    ($name:ident, $package:ident :: $module:ident :: $client:ident) => {
        pub fn $name(&self) -> $package::$module::$client<Self> {
            $package::$module::$client::with_origin(self.clone(), self.origin.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
        }
    };
}

impl Channel {
    /// Connects, without a timeout and without logging in.
    ///
    /// # Errors
    /// Socket and TLS errors.
    pub async fn open(
        endpoint: Arc<Endpoint>,
        tls: &etched_tls::Client,
        timeouts: Timeouts,
    ) -> io::Result<Self> {
        let (socket, certificate) = endpoint.connect_with_expiry(tls).await?;
        let connecting = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(timeouts.keepalive)
            .keep_alive_timeout(timeouts.keepalive_timeout)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(TokioIo::new(socket));
        let (sender, connection) = connecting.await.map_err(io::Error::other)?;
        // A connection error also fails every request on the connection, so it needs no handling here.
        tokio::spawn(connection);
        let scheme = if endpoint.secure { "https" } else { "http" };
        let origin = Uri::builder().scheme(scheme).authority(&*endpoint.authority);
        let origin = origin.path_and_query("/").build().map_err(io::Error::other)?;
        let command_timeout = timeouts.command.unwrap_or(COMMAND_TIMEOUT);
        let certificate = certificate.map(Arc::new);
        Ok(Self { sender, origin, command_timeout, endpoint, certificate, token: None })
    }

    service!(auth, pb::auth_client::AuthClient);
    service!(cluster, pb::cluster_client::ClusterClient);
    service!(kv, pb::kv_client::KvClient);
    service!(lease, pb::lease_client::LeaseClient);
    service!(maintenance, pb::maintenance_client::MaintenanceClient);
    service!(watch, pb::watch_client::WatchClient);
    service!(activity, etchedpb::activity_client::ActivityClient);
    service!(member, etchedpb::member_client::MemberClient);
    service!(space, etchedpb::space_client::SpaceClient);

    /// Waits for the response to a short request.
    ///
    /// # Errors
    /// The request's error, or `Unavailable` after the timeout.
    pub async fn with_deadline<T>(
        &self,
        request: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, Status> {
        match timeout(self.command_timeout, request).await {
            Ok(response) => response.map(tonic::Response::into_inner),
            Err(_) => Err(NoResponse.into()),
        }
    }

    /// Copies the token of another channel. A token obtained over TLS is never sent in plaintext.
    pub fn adopt_login(&mut self, login: &Self) {
        self.token = login.token.clone().filter(|_| self.endpoint.secure || !login.endpoint.secure);
    }

    /// Logs in. If authentication is disabled, succeeds without a token.
    pub(crate) async fn log_in(&mut self, (name, password): (String, String)) -> Result<(), Error> {
        let request = pb::AuthenticateRequest { name, password };
        let token = match self.with_deadline(self.auth().authenticate(request)).await {
            Ok(response) => response.token,
            Err(status) if status.message() == AUTH_NOT_ENABLED => return Ok(()),
            Err(status) => {
                return Err(match status.into() {
                    Error::Refused(reason) => Error::Login(reason),
                    // etcd returns no specific status code for a user who was created without a password.
                    Error::Unavailable(Outage::Response(reason))
                        if reason.contains("authentication failed") =>
                    {
                        Error::Login(reason)
                    }
                    error => error,
                });
            }
        };
        let token = HeaderValue::from_str(&token);
        self.token = Some(token.map_err(Error::unavailable)?);
        Ok(())
    }

    /// # Errors
    /// [`Error`].
    pub async fn status(&self) -> Result<ClusterStatus, Error> {
        // AuthStatus is the only linearizable request whose response also contains the auth revision.
        let status_response =
            self.with_deadline(self.auth().auth_status(pb::AuthStatusRequest {})).await?;
        let pb::AuthStatusResponse { header, enabled: auth_enabled, auth_revision } =
            status_response;
        let pb::ResponseHeader { cluster_id, revision, raft_term, .. } = header.unwrap_or_default();
        Ok(ClusterStatus { cluster_id, revision, raft_term, auth_enabled, auth_revision })
    }

    /// The status of the connected member. It needs no quorum.
    ///
    /// # Errors
    /// As [`with_deadline`](Self::with_deadline).
    pub async fn member_status(&self) -> Result<pb::StatusResponse, Status> {
        self.with_deadline(self.maintenance().status(pb::StatusRequest {})).await
    }

    /// Starts to download a snapshot with everything that the connected member has applied.
    ///
    /// # Errors
    /// The request's error.
    pub async fn snapshot(&self) -> Result<Streaming<pb::SnapshotResponse>, Status> {
        Ok(self.maintenance().snapshot(pb::SnapshotRequest {}).await?.into_inner())
    }

    /// The cluster's active alarms. This request goes through the raft log.
    ///
    /// # Errors
    /// The request's error.
    pub async fn alarms(&self) -> Result<Vec<pb::AlarmMember>, Status> {
        Ok(self.maintenance().alarm(pb::AlarmRequest::default()).await?.into_inner().alarms)
    }

    /// The granted TTL of a lease in seconds, or 0 if it has ended.
    ///
    /// # Errors
    /// The request's error.
    pub async fn granted_ttl(&self, id: i64) -> Result<i64, Status> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        Ok(self.lease().lease_time_to_live(request).await?.into_inner().granted_ttl)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.sender.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(token) = &self.token {
            request.headers_mut().insert("token", token.clone());
        }
        Box::pin(self.sender.send_request(request))
    }
}
