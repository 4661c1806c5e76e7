//! Selects an endpoint, connects and logs in. If TLS fails, reports which setting is likely to be wrong.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustls::{AlertDescription, CertificateError};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::access::{ClientConfig, Timeouts};
use crate::channel::{Channel, ClusterStatus};
use crate::endpoint::Endpoint;
use crate::error::{Error, Outage};

/// The HTTP/2 client preface, followed by an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

const CHECK_CA: &str = "--cacert must contain the server's CA, and the server's certificate must be valid for this address";
const CHECK_DATES: &str = "check the dates of the server's certificates, and this machine's clock";
const CHECK_CERT: &str =
    "the server requires a trusted client certificate: specify one with --cert and --key";
const NO_TLS: &str =
    "if the server does not use TLS, prefix the endpoint with http://, or omit --cacert and --cert";
const HAS_TLS: &str =
    "the server uses TLS: prefix the endpoint with https://, and specify --cacert";

/// A client for the endpoints of one cluster.
pub struct Client {
    endpoints: Vec<Arc<Endpoint>>,
    /// Index of the endpoint to try first, modulo the number of endpoints.
    current: AtomicUsize,
    tls: etched_tls::Client,
    user: Option<(String, String)>,
    timeouts: Timeouts,
}

impl Client {
    /// # Errors
    /// The TLS files cannot be loaded.
    pub fn new(access: &ClientConfig) -> Result<Self, etched_tls::Error> {
        let read = |text: &String| Arc::new(Endpoint::parse(text, access.is_secure()));
        Ok(Self {
            endpoints: access.endpoints.iter().map(read).collect(),
            current: AtomicUsize::new(0),
            tls: etched_tls::Client::new(&access.tls, access.skip_verify)?,
            user: access.user.clone(),
            timeouts: access.timeouts,
        })
    }

    pub fn endpoints(&self) -> &[Arc<Endpoint>] {
        &self.endpoints
    }

    pub fn tls(&self) -> &etched_tls::Client {
        &self.tls
    }

    pub fn timeouts(&self) -> Timeouts {
        self.timeouts
    }

    pub fn user_name(&self) -> Option<&str> {
        self.user.as_ref().map(|(name, _)| &**name)
    }

    /// The endpoint that is tried first.
    ///
    /// # Errors
    /// There are no endpoints.
    pub fn current(&self) -> Result<&Arc<Endpoint>, Error> {
        let at = self.current.load(Ordering::Relaxed).checked_rem(self.endpoints.len());
        at.map(|at| &self.endpoints[at]).ok_or_else(|| Error::unavailable("there are no endpoints"))
    }

    /// Advances to the next endpoint, which later connection attempts try first.
    pub fn fail_over(&self) {
        self.current.fetch_add(1, Ordering::Relaxed);
    }

    /// Connects to a member that can serve a linearizable read, and logs in.
    ///
    /// # Errors
    /// A rejection by the cluster, a TLS misconfiguration, or the error from the last endpoint.
    pub async fn connect(&self) -> Result<(Channel, ClusterStatus), Error> {
        self.connect_with(|channel| async move { channel.status().await }).await
    }

    /// Connects to any responsive member, even one without a quorum, and logs in.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    pub async fn connect_to_any(&self) -> Result<Channel, Error> {
        Ok(self.connect_with(Self::check_responsive).await?.0)
    }

    /// Like [`connect_to_any`](Self::connect_to_any), but reuses the token of an earlier channel, because a new login
    /// would need a quorum.
    ///
    /// # Errors
    /// As [`connect`](Self::connect).
    pub async fn reconnect_to_any(&self, login: &Channel) -> Result<Channel, Error> {
        let mut last_error = Error::Unavailable(Outage::NoResponse);
        for _ in 0..self.endpoints.len() {
            let endpoint = self.current()?;
            let attempt = async {
                let channel = self.dial_with_token(login, endpoint).await?;
                Self::check_responsive(channel.clone()).await.map(|()| channel)
            };
            match attempt.await {
                Err(error) => {
                    last_error = Error::unavailable(format!("{}: {error}", endpoint.authority))
                }
                connected => return connected,
            }
            self.fail_over();
        }
        Err(last_error)
    }

    async fn check_responsive(channel: Channel) -> Result<(), Error> {
        // A rejection also proves that the member is responsive.
        match channel.member_status().await.map_err(Error::from) {
            Err(error @ Error::Unavailable(_)) => Err(error),
            _ => Ok(()),
        }
    }

    async fn connect_with<T, F>(&self, check: impl Fn(Channel) -> F) -> Result<(Channel, T), Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut reported_error = None;
        for _ in 0..self.endpoints.len().max(1) {
            let endpoint = self.current()?;
            let attempt = async {
                let channel = self.open(endpoint).await?;
                Ok((channel.clone(), check(channel).await?))
            };
            let error = match attempt.await {
                Err(error @ Error::Unavailable(_)) => error,
                done => return done,
            };
            self.fail_over();
            if !matches!(reported_error, Some(Error::Tls { .. })) {
                let at = |reason| format!("{}: {reason}", endpoint.authority);
                reported_error = Some(match self.diagnose_tls(endpoint, &error).await {
                    Some((reason, hint)) => Error::Tls { reason: at(reason), hint },
                    None => Error::unavailable(at(error.to_string())),
                });
            }
        }
        Err(reported_error.expect("the loop runs at least once"))
    }

    /// Connects to this endpoint, and logs in.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn open(&self, endpoint: &Arc<Endpoint>) -> Result<Channel, Error> {
        let mut channel = self.dial(endpoint).await?;
        self.log_in(&mut channel).await?;
        Ok(channel)
    }

    /// Logs in on this channel, if the client has a user.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn log_in(&self, channel: &mut Channel) -> Result<(), Error> {
        match self.user.clone() {
            Some(user) => channel.log_in(user).await,
            None => Ok(()),
        }
    }

    /// Connects to this endpoint with the token of another channel. A token obtained over TLS is never sent in
    /// plaintext. Behind a load balancer, the same endpoint may lead to a different member.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn dial_with_token(
        &self,
        login: &Channel,
        to: &Arc<Endpoint>,
    ) -> Result<Channel, Error> {
        let mut channel = self.dial(to).await?;
        channel.adopt_login(login);
        Ok(channel)
    }

    /// Connects to this endpoint without a login.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn dial(&self, endpoint: &Arc<Endpoint>) -> Result<Channel, Error> {
        let connecting = Channel::open(Arc::clone(endpoint), &self.tls, self.timeouts);
        let opened = timeout(self.timeouts.dial, connecting).await;
        let opened = opened.map_err(|_| Error::Unavailable(Outage::NoResponse))?;
        opened.map_err(Error::unavailable)
    }

    /// Opens an extra connection to find out whether an endpoint failed because of TLS. The error of the failed request
    /// does not show the cause, because in TLS 1.3 the server rejects a client only after the client has completed its
    /// handshake. The extra connection always uses TLS, and carries no secrets.
    pub async fn diagnose_tls(
        &self,
        endpoint: &Endpoint,
        error: &Error,
    ) -> Option<(String, &'static str)> {
        // These errors are not caused by TLS. A TLS misconfiguration closes the connection, whereas a member without a
        // quorum either returns an error or does not respond.
        if matches!(error, Error::Unavailable(Outage::NoResponse | Outage::Response(_))) {
            return None;
        }
        let attempt = async {
            let mut stream = match endpoint.with_tls().connect(&self.tls).await {
                Ok(stream) => stream,
                Err(error) => return Err((hint_for(&error), error)),
            };
            // Ignore write errors. If the server has closed the connection, its TLS alert can still be read.
            let _ = stream.write_all(PREFACE).await;
            let _ = stream.flush().await;
            let read = stream.read_u8().await;
            read.map_err(|error| (hint_for(&error).filter(|hint| *hint != NO_TLS), error))
        };
        match timeout(self.timeouts.dial, attempt).await.ok()? {
            Err((hint, error)) if endpoint.secure => Some((error.to_string(), hint?)),
            Err((None | Some(NO_TLS), _)) => None,
            _ => (!endpoint.secure).then(|| ("no answer without TLS".to_owned(), HAS_TLS)),
        }
    }
}

/// Returns what the user should check after this TLS connection error, or `None` if the server is merely unreachable.
fn hint_for(error: &io::Error) -> Option<&'static str> {
    use io::ErrorKind::{ConnectionReset, UnexpectedEof};
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. },
        )) => Some(CHECK_DATES),
        Some(rustls::Error::InvalidCertificate(_)) => Some(CHECK_CA),
        Some(rustls::Error::AlertReceived(AlertDescription::CloseNotify)) => None,
        Some(rustls::Error::AlertReceived(_)) => Some(CHECK_CERT),
        Some(_) => Some(NO_TLS),
        // A server without TLS closes a connection that begins with a handshake.
        None => matches!(error.kind(), UnexpectedEof | ConnectionReset).then_some(NO_TLS),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn expired_certificate_hint_mentions_dates_not_ca() {
        let hint = |error| hint_for(&io::Error::other(rustls::Error::InvalidCertificate(error)));
        let time = rustls::pki_types::UnixTime::now();
        let expired = CertificateError::ExpiredContext { time, not_after: time };
        assert_eq!(hint(expired), Some(CHECK_DATES));
        assert_eq!(hint(CertificateError::UnknownIssuer), Some(CHECK_CA));
    }

    #[tokio::test]
    async fn token_obtained_over_tls_is_not_sent_in_plaintext() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoints = vec![format!("http://{}", listener.local_addr().unwrap())];
        let access = ClientConfig { endpoints, skip_verify: true, ..ClientConfig::default() };
        let client = Client::new(&access).unwrap();
        let plain = client.current().unwrap();
        let mut login = client.dial(plain).await.unwrap();
        login.token = Some(HeaderValue::from_static("token"));
        assert!(client.dial_with_token(&login, plain).await.unwrap().token.is_some());
        login.endpoint = Arc::new(plain.with_tls());
        assert!(client.dial_with_token(&login, plain).await.unwrap().token.is_none());
    }
}
