//! A minimal etcd gRPC client for discovery. Each request opens a new connection.
//!
//! A request tries the endpoints in order, starting with the endpoint that responded most recently. Each endpoint is
//! given an equal share of the remaining time, so that an unresponsive endpoint cannot use up the whole timeout.

use std::time::Duration;

use etched_client::{Channel, Client, ClientConfig, Error, Timeouts};
use etched_cluster::initial::Discovery;
use etched_datadir::error::StartError;
use etched_proto::etcdserverpb as pb;
use etched_proto::keys::prefix_end;
use etched_tls::TlsInfo;
use http::header::HeaderValue;
use tokio::time::{Instant, timeout};
use tonic::{Response, Status};

use super::service::{DiscoveryService, KeyValue, ServiceError};

/// The error message for an endpoint that times out.
const DEADLINE_EXCEEDED: &str = "context deadline exceeded";

/// A client of the discovery service.
pub struct Registry {
    client: Client,
    request_timeout: Duration,
    token: Option<HeaderValue>,
}

impl Registry {
    /// # Errors
    /// [`StartError::Tls`].
    pub fn new(config: &Discovery) -> Result<Self, StartError> {
        let dial = config.dial_timeout;
        let request_timeout = config.request_timeout;
        let client_config = ClientConfig {
            endpoints: config.endpoints.clone(),
            tls: TlsInfo {
                cert_file: config.cert_file.clone(),
                key_file: config.key_file.clone(),
                trusted_ca_file: config.ca_file.clone(),
                ..TlsInfo::default()
            },
            skip_verify: config.skip_verify,
            needs_tls: !config.insecure,
            user: config.user.clone(),
            timeouts: Timeouts { dial, command: Some(request_timeout), ..Timeouts::default() },
        };
        Ok(Self { client: Client::new(&client_config)?, request_timeout, token: None })
    }

    /// Tries each endpoint in turn until one succeeds. Stops early on an error that every endpoint would return. Unlike
    /// [`Client::connect`], this uses one deadline for all endpoints, and its errors mention no client flags.
    async fn call_with_failover<A>(
        &mut self,
        call: impl AsyncFn(Channel) -> Result<Response<A>, Status>,
    ) -> Result<A, ServiceError> {
        let mut last = "there are no endpoints".to_owned();
        let deadline = Instant::now() + self.request_timeout;
        for remaining_endpoints in (1..=self.client.endpoints().len()).rev() {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let share = remaining / u32::try_from(remaining_endpoints).unwrap_or(u32::MAX);
            let response = timeout(share, async { Ok(call(self.connect().await?).await?) }).await;
            last = match response.unwrap_or_else(|_| Err(Error::unavailable(DEADLINE_EXCEEDED))) {
                Ok(response) => return Ok(response.into_inner()),
                Err(Error::Unavailable(outage)) => outage.to_string(),
                Err(Error::Tls { reason, .. }) => reason,
                Err(Error::Unauthenticated(reason)) => {
                    self.token = None;
                    return Err(ServiceError(reason));
                }
                // Report only the reason. The full error for a failed login suggests client flags, which the server
                // does not support.
                Err(
                    Error::Login(reason) | Error::PermissionDenied(reason) | Error::Refused(reason),
                ) => {
                    return Err(ServiceError(reason));
                }
            };
            self.client.fail_over();
        }
        Err(ServiceError(last))
    }

    /// Connects to the current endpoint. The channel carries an auth token if the service uses authentication.
    async fn connect(&mut self) -> Result<Channel, Error> {
        let endpoint = self.client.current()?;
        let mut channel = match self.token {
            Some(_) => self.client.dial(endpoint).await?,
            None => self.client.open(endpoint).await?,
        };
        self.token = self.token.take().or(channel.token);
        channel.token = self.token.clone();
        Ok(channel)
    }
}

impl DiscoveryService for Registry {
    async fn get(&mut self, key: &str, prefix: bool) -> Result<Vec<KeyValue>, ServiceError> {
        let end = prefix.then(|| prefix_end(key.as_bytes()));
        let request = pb::RangeRequest {
            key: key.to_owned().into(),
            range_end: end.unwrap_or_default(),
            ..Default::default()
        };
        let range_response = self
            .call_with_failover(async |channel| channel.kv().range(request.clone()).await)
            .await?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let pairs = range_response.kvs.iter().map(|pair| KeyValue {
            key: text(&pair.key),
            value: text(&pair.value),
            create_revision: pair.create_revision,
        });
        Ok(pairs.collect())
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<(), ServiceError> {
        let key = key.to_owned().into();
        let value = value.to_owned().into();
        let request = pb::PutRequest { key, value, ..Default::default() };
        self.call_with_failover(async |channel| channel.kv().put(request.clone()).await)
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use http::Response;
    use http_body_util::Full;
    use hyper::server;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::net::TcpListener;

    use super::*;

    /// The request timeout, which is long enough for a busy machine. The test with an unresponsive endpoint takes half
    /// of this time.
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

    async fn listener() -> (TcpListener, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        (listener, address)
    }

    /// Starts a server that accepts connections and never responds. Returns its address and a connection counter.
    async fn silent_server() -> (String, Arc<AtomicUsize>) {
        let (listener, address) = listener().await;
        let count = Arc::new(AtomicUsize::new(0));
        let accepted = Arc::clone(&count);
        tokio::spawn(async move {
            let mut connections = Vec::new();
            while let Ok((socket, _)) = listener.accept().await {
                accepted.fetch_add(1, Ordering::SeqCst);
                connections.push(socket);
            }
        });
        (address, count)
    }

    /// Starts a server that responds with this status and an empty message. Returns its address and a request counter.
    async fn responding_server(
        status: &'static str,
        reason: &'static str,
    ) -> (String, Arc<AtomicUsize>) {
        let (listener, address) = listener().await;
        let count = Arc::new(AtomicUsize::new(0));
        let requests = Arc::clone(&count);
        let service = service_fn(move |_| {
            requests.fetch_add(1, Ordering::SeqCst);
            let response = Response::builder()
                .header("grpc-status", status)
                .header("grpc-message", reason)
                .body(Full::new(Bytes::from_static(&[0; 5])));
            async { Ok::<_, Infallible>(response.expect("the status and headers are valid")) }
        });
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let http = server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(http.serve_connection(TokioIo::new(socket), service.clone()));
            }
        });
        (address, count)
    }

    fn registry(endpoints: &[&str]) -> Registry {
        let endpoints = endpoints.iter().map(|text| (*text).to_owned()).collect();
        let client = Client::new(&ClientConfig { endpoints, ..ClientConfig::default() });
        Registry {
            client: client.expect("the client needs no files"),
            request_timeout: REQUEST_TIMEOUT,
            token: None,
        }
    }

    fn load_count(count: &AtomicUsize) -> usize {
        count.load(Ordering::SeqCst)
    }

    #[tokio::test]
    async fn unresponsive_endpoint_fails_over_to_the_next() {
        let (silent, accepted) = silent_server().await;
        let (healthy, requests) = responding_server("0", "").await;
        let mut registry = registry(&[&silent, &healthy]);
        assert_eq!(registry.get("k", false).await, Ok(vec![]));
        assert_eq!(
            registry.get("k", false).await,
            Ok(vec![]),
            "the endpoint that last responded is tried first"
        );
        assert_eq!((load_count(&accepted), load_count(&requests)), (1, 2));
    }

    #[tokio::test]
    async fn leaderless_endpoint_is_not_tried_first_again() {
        let (leaderless, leaderless_requests) =
            responding_server("14", "etcdserver: no leader").await;
        let (healthy, requests) = responding_server("0", "").await;
        let mut both = registry(&[&leaderless, &healthy]);
        assert_eq!(both.put("k", "v").await, Ok(()));
        assert_eq!(both.put("k", "v").await, Ok(()));
        assert_eq!((load_count(&leaderless_requests), load_count(&requests)), (1, 2));
        let mut single = registry(&[&leaderless]);
        assert_eq!(
            single.put("k", "v").await,
            Err(ServiceError("etcdserver: no leader".to_owned()))
        );
    }

    #[tokio::test]
    async fn auth_errors_are_not_retried_and_a_stale_token_is_dropped() {
        let (healthy, requests) = responding_server("0", "").await;
        for (status, reason, kept) in [
            ("7", "etcdserver: permission denied", true),
            ("16", "etcdserver: invalid auth token", false),
            ("3", "etcdserver: revision of auth store is old", false),
            ("3", "etcdserver: user name is empty", false),
        ] {
            let (refusing, _) = responding_server(status, reason).await;
            let mut registry = registry(&[&refusing, &healthy]);
            registry.token = Some(HeaderValue::from_static("token"));
            assert_eq!(registry.put("k", "v").await, Err(ServiceError(reason.to_owned())));
            assert_eq!(registry.token.is_some(), kept, "{reason}");
        }
        assert_eq!(load_count(&requests), 0);
    }
}
