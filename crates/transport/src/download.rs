//! Streams a response from a peer in chunks, because the response may be as large as the database.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;

use crate::request::Target;
use crate::{Dialer, Error};

/// A streamed response body. Dropping it closes the connection.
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
}
