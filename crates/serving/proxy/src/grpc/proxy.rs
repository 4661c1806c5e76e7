//! The state of the proxy, and the unary calls that it makes to the servers.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use etched_net::grpc::{Method, MethodCounters, with_prefix};
use etched_tls::TlsInfo;
use http::HeaderMap;
use tonic::Status;

use super::loops::ProxyId;
use super::metrics::Metrics;
use super::namespace::Namespace;
use super::ordering::{RevisionOrdering, linearizable};
use super::outlet::Backlog;
use super::renewals::Renewals;
use super::settings::Settings;
use super::upstream::{DialOptions, Dialer, Upstream};
use super::watch::Hub;
use crate::StartError;

pub(super) struct Proxy {
    pub(super) settings: Settings,
    pub(super) upstream: Rc<Upstream>,
    pub(super) hub: Rc<Hub>,
    pub(super) renewals: Rc<Renewals>,
    pub(super) methods: Arc<MethodCounters>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) namespace: Arc<Namespace>,
    /// The size of the responses queued for all streaming clients.
    pub(super) backlog: Backlog,
    pub(super) ordering: Option<RevisionOrdering>,
    pub(super) id: ProxyId,
}

impl Proxy {
    /// Discovers the endpoints, and starts connecting to them.
    ///
    /// # Errors
    /// No endpoints are found, or the certificates cannot be loaded.
    pub(super) async fn new(
        settings: Settings,
        dialer: Option<Dialer>,
    ) -> Result<Rc<Self>, StartError> {
        let found = settings.discovery.find().await?;
        let found: Vec<String> = found.into_iter().map(|found| found.url).collect();
        let endpoints = if found.is_empty() { &settings.endpoints } else { &found };
        let dial = dial_options(&settings, dialer).map_err(StartError::line)?;
        if endpoints.is_empty() {
            return Err(StartError::line("etcdclient: no available endpoints"));
        }
        let upstream = Upstream::new(dial, endpoints);
        let metrics = Arc::<Metrics>::default();
        let namespace = Arc::new(Namespace::new(&settings.namespace));
        let hub = Hub::new(&upstream, &metrics, &namespace, settings.max_recv_bytes);
        let id = ProxyId::new().map_err(StartError::line)?;
        Ok(Rc::new(Self {
            renewals: Rc::new(Renewals::new(&upstream)),
            hub,
            upstream,
            methods: Arc::default(),
            metrics,
            namespace,
            backlog: Backlog::default(),
            ordering: settings.ordering.then(RevisionOrdering::default),
            id,
            settings,
        }))
    }

    /// Makes a unary call for the proxy or for a client, and returns the response message.
    ///
    /// # Errors
    /// The server returns an error, or the connection is lost.
    pub(super) async fn unary(
        &self,
        method: Method,
        headers: &HeaderMap,
        message: &Bytes,
    ) -> Result<Bytes, Status> {
        let is_edited = self.namespace.applies_to(method);
        let edited = if is_edited {
            self.namespace.prefix_request(method, message)?
        } else {
            message.clone()
        };
        let response = self.unary_ordered(method, headers, &edited).await?;
        if is_edited { self.namespace.strip_response(method, &response) } else { Ok(response) }
    }

    async fn unary_ordered(
        &self,
        method: Method,
        headers: &HeaderMap,
        message: &Bytes,
    ) -> Result<Bytes, Status> {
        let path = format!("/{}", method.path());
        let limit = self.settings.max_recv_bytes;
        let ordering = self.ordering.as_ref().filter(|_| RevisionOrdering::applies_to(method));
        let newest = ordering.map(RevisionOrdering::newest).unwrap_or_default();
        let is_first = ordering.is_some() && newest.is_unknown() && method == Method::Range;
        let message = if is_first { &linearizable(message)? } else { message };
        for attempts in 1.. {
            let received = self.upstream.call(&path, headers, with_prefix(message)).await?;
            let response = received.unary_message(limit).await?;
            let Some(ordering) = ordering else { return Ok(response) };
            if ordering.accept(method, message, &response, newest)? {
                return Ok(response);
            }
            RevisionOrdering::check_attempts(attempts, self.upstream.endpoints().len())?;
        }
        unreachable!("the loop only exits by returning")
    }
}

/// Builds the settings for connections to the servers.
///
/// # Errors
/// The TLS files cannot be used. The message matches etcd's.
fn dial_options(settings: &Settings, dialer: Option<Dialer>) -> Result<DialOptions, String> {
    if let Some(info) = &settings.server_tls {
        check_common_name(info)?;
    }
    let info = settings.server_tls.clone().unwrap_or_default();
    let tls = etched_tls::Client::new(&info, settings.skip_verify);
    let tls = tls.map_err(|error| error.to_string())?;
    if settings.skip_verify {
        tracing::warn!(
            "--insecure-skip-tls-verify was given, this grpc proxy process skips authentication of etcd server TLS \
             certificates. This option should be enabled only for testing purposes."
        );
    }
    if settings.server_tls.is_some() {
        tracing::info!("tls-info" = %info, "gRPC proxy client TLS");
    }
    let secure = settings.server_tls.is_some() || settings.skip_verify;
    Ok(DialOptions { tls, secure, keep_alive: settings.keep_alive, dialer })
}

/// Rejects a proxy certificate that has a common name. With `--client-cert-auth`, the servers would treat every client
/// of the proxy as the user with that name.
fn check_common_name(info: &TlsInfo) -> Result<(), String> {
    let Some(path) = &info.cert_file else { return Ok(()) };
    match etched_tls::own_common_name(info).unwrap_or_default() {
        name if name.is_empty() => Ok(()),
        name => Err(format!("cert has non empty Common Name ({name}): {}", path.display())),
    }
}
