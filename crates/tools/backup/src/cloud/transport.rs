//! Sends HTTP requests for `object_store`, and retries those whose response is incomplete.
//!
//! `object_store` has a single timeout for all attempts. The timeout is short so that an outage is reported quickly,
//! which means that one stalled request exhausts it. All backup requests are idempotent.

use std::path::PathBuf;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http::Response;
use http_body::Body as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use super::pages::{ListRequest, Signer};
use super::tls::Clients;
use crate::error::causes;
use crate::format::CONTENT_BYTES_MAX;

/// Maximum number of attempts per request. If all of them fail, the last error is returned.
const ATTEMPTS_MAX: usize = 3;

#[derive(Debug)]
pub(super) struct Connector {
    /// The user-specified CA bundle.
    pub(super) bundle: Option<PathBuf>,
    pub(super) signer: Signer,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let clients = Clients::new(options, self.bundle.clone())?;
        Ok(HttpClient::new(Transport { clients, signer: self.signer.clone() }))
    }
}

#[derive(Debug)]
struct Transport {
    clients: Clients,
    signer: Signer,
}

#[async_trait]
impl HttpService for Transport {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let list = ListRequest::prepare(&mut request, &self.signer).await?;
        let mut attempts = 1..ATTEMPTS_MAX;
        loop {
            match self.attempt(&request, list.as_ref()).await {
                Err(error) if was_sent(&error) && attempts.next().is_some() => {}
                result => return result,
            }
        }
    }
}

impl Transport {
    async fn attempt(
        &self,
        request: &HttpRequest,
        list: Option<&ListRequest>,
    ) -> Result<HttpResponse, HttpError> {
        let (head, body) = self.clients.execute(request).await?.into_parts();
        let length = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
        if length > CONTENT_BYTES_MAX && list.is_none() {
            // The repository reports an oversized object as damaged without reading its body.
            return Ok(Response::from_parts(head, body));
        }
        let mut chunks = body.bytes_stream();
        let mut bytes = Vec::with_capacity(length.min(CONTENT_BYTES_MAX));
        while let Some(chunk) = chunks.try_next().await? {
            if bytes.len() + chunk.len() > CONTENT_BYTES_MAX {
                return Err(HttpError::new_boxed(
                    HttpErrorKind::Decode,
                    "a response is too large".into(),
                ));
            }
            bytes.extend_from_slice(&chunk);
        }
        if let Some(list) = list.filter(|_| head.status.is_success()) {
            bytes = list.checked_page(bytes)?;
        }
        Ok(Response::from_parts(head, Bytes::from(bytes).into()))
    }
}

/// Whether the failed request may have been sent. `object_store` itself retries requests that failed to connect.
fn was_sent(error: &HttpError) -> bool {
    !matches!(error.kind(), HttpErrorKind::Connect | HttpErrorKind::InvalidRequest)
        && !causes(error).filter_map(|cause| cause.downcast_ref()).any(reqwest::Error::is_connect)
}
