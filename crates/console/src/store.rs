//! The cluster that the page shows: one connection, with the rights of the user who has started the console.
//!
//! A lost connection is replaced by one to the next endpoint. Reads are then sent again. A write is sent once: nobody
//! knows whether a lost write has reached the cluster.
//!
//! If there is a backup, it answers the reads of keys at compacted revisions.

use std::future::Future;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use etched_client::channel::{Channel, is_token_old};
use etched_client::endpoint::Endpoint;
use etched_client::metrics_page::metrics_page;
use etched_proto::etcdserverpb as pb;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::backup::{Backup, BackupError};

use pb::kv_client::KvClient;

/// Time for a connection and a login.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for an answer. etcd needs seconds to count many millions of keys.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// etcd's answer for a revision before the last compaction.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
/// Its answer to a client without a user.
const NO_USER: &str = "etcdserver: user name is empty";

/// A client of one service over a channel.
macro_rules! client {
    ($channel:expr, $client:ident) => {{
        let channel: etched_client::channel::Channel = $channel;
        let origin = channel.origin.clone();
        $client::with_origin(channel, origin).max_decoding_message_size(i32::MAX as usize)
    }};
}
pub(crate) use client;

#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("cannot reach the cluster: {0}")]
    Unreachable(String),
    /// The cluster refuses the request, in its own words.
    #[error("{0}")]
    Refused(String),
    #[error("your user may not do this ({0})")]
    Denied(String),
    #[error("this cluster has users; start the console with --user NAME:PASSWORD")]
    NoUser,
    #[error(
        "this revision was removed by a compaction; with --backup, the console reads it from a backup"
    )]
    Compacted,
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("the key has changed since you looked at it; nothing was written")]
    Changed,
    #[error("a key with this name exists; nothing was written")]
    Exists,
    #[error("the connection was lost before the answer came; look whether the change was made")]
    Unknown,
    #[error("{0}")]
    BadRequest(&'static str),
}

impl From<Status> for StoreError {
    fn from(status: Status) -> Self {
        match status.message() {
            COMPACTED => Self::Compacted,
            NO_USER => Self::NoUser,
            message if status.code() == Code::PermissionDenied => Self::Denied(message.to_owned()),
            message if is_lost(&status) => Self::Unreachable(message.to_owned()),
            message => Self::Refused(message.to_owned()),
        }
    }
}

impl IntoResponse for StoreError {
    fn into_response(self) -> Response {
        let status = match &self {
            Self::Unreachable(_) | Self::Unknown => StatusCode::BAD_GATEWAY,
            Self::Refused(_) | Self::NoUser => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Denied(_) => StatusCode::FORBIDDEN,
            Self::Compacted | Self::Backup(BackupError::NoRevision) => StatusCode::GONE,
            Self::Backup(_) => StatusCode::BAD_GATEWAY,
            Self::Changed | Self::Exists => StatusCode::CONFLICT,
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
        };
        (status, Json(serde_json::json!({ "error": self.to_string() }))).into_response()
    }
}

/// Whether the connection or the member was lost. Errors of the connection itself have the code Unknown.
fn is_lost(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled)
}

/// Whether a new login can help.
fn is_logged_out(status: &Status) -> bool {
    is_token_old(status) || status.code() == Code::Unauthenticated
}

pub(crate) struct Store {
    endpoints: Vec<Endpoint>,
    tls: etched_tls::Client,
    user: Option<(String, String)>,
    /// The common name of the client's certificate. A cluster can take it for the name of a user.
    common_name: String,
    connection: Mutex<Connection>,
    pub(crate) backup: Option<Backup>,
}

#[derive(Default)]
struct Connection {
    /// Index of the endpoint in use.
    at: usize,
    channel: Option<Channel>,
    /// Counts the connections, so that one loss of a connection is handled once.
    number: u64,
}

impl Store {
    pub(crate) fn new(
        endpoints: &[String],
        tls: etched_tls::Client,
        is_secure: bool,
        user: Option<(String, String)>,
        common_name: String,
    ) -> Self {
        let endpoints = endpoints.iter().map(|text| Endpoint::read(text, is_secure)).collect();
        Self { endpoints, tls, user, common_name, connection: Mutex::default(), backup: None }
    }

    /// The user of the console, as far as it is known here.
    pub(crate) fn user_name(&self) -> Option<String> {
        let given = self.user.as_ref().map(|(name, _)| name);
        given.or(Some(&self.common_name).filter(|name| !name.is_empty())).cloned()
    }

    pub(crate) fn names(&self) -> Vec<&str> {
        self.endpoints.iter().map(|endpoint| &*endpoint.authority).collect()
    }

    /// The present connection, or a new one to the next endpoint that answers.
    ///
    /// # Errors
    /// [`StoreError`] of the last endpoint.
    pub(crate) async fn channel(&self) -> Result<(Channel, u64), StoreError> {
        let mut connection = self.connection.lock().await;
        if let Some(channel) = &connection.channel {
            return Ok((channel.clone(), connection.number));
        }
        let mut last = StoreError::Unreachable("there are no endpoints".to_owned());
        for _ in 0..self.endpoints.len() {
            let endpoint = &self.endpoints[connection.at];
            match timeout(DIAL_TIMEOUT, self.open(endpoint)).await {
                Ok(Ok(channel)) => {
                    connection.number += 1;
                    connection.channel = Some(channel.clone());
                    return Ok((channel, connection.number));
                }
                Ok(Err(StoreError::Unreachable(error))) => {
                    last = StoreError::Unreachable(format!("{}: {error}", endpoint.authority));
                }
                Ok(Err(error)) => return Err(error),
                Err(_) => {
                    let text = format!("{}: no answer", endpoint.authority);
                    last = StoreError::Unreachable(text);
                }
            }
            connection.at = (connection.at + 1) % self.endpoints.len();
        }
        Err(last)
    }

    async fn open(&self, endpoint: &Endpoint) -> Result<Channel, StoreError> {
        let opened = Channel::open(endpoint, &self.tls).await;
        let mut channel = opened.map_err(|error| StoreError::Unreachable(error.to_string()))?;
        if let Some(user) = self.user.clone() {
            channel.log_in(user).await?;
        }
        Ok(channel)
    }

    async fn endpoint(&self) -> &Endpoint {
        &self.endpoints[self.connection.lock().await.at]
    }

    /// Another connection to the present endpoint, with a login of its own.
    pub(crate) async fn separate_channel(&self) -> Result<Channel, StoreError> {
        self.open(self.endpoint().await).await
    }

    /// A connection to a member at its client URL. It uses the login of the present connection, unless that has TLS and
    /// the URL has none.
    pub(crate) async fn member(&self, url: &str) -> Result<Channel, StoreError> {
        let (present, _) = self.channel().await?;
        let endpoint = Endpoint::read(url, false);
        let opened = timeout(DIAL_TIMEOUT, Channel::open(&endpoint, &self.tls)).await;
        let opened = opened.map_err(|_| StoreError::Unreachable("no answer".to_owned()))?;
        let mut channel = opened.map_err(|error| StoreError::Unreachable(error.to_string()))?;
        let is_safe = endpoint.secure || present.origin.scheme_str() == Some("http");
        channel.token = present.token.filter(|_| is_safe);
        Ok(channel)
    }

    /// The metrics of a member, from its client URL. Without a URL, those of the present endpoint.
    pub(crate) async fn metrics(&self, url: Option<&str>) -> Result<String, StoreError> {
        let page = match url {
            Some(url) => metrics_page(&Endpoint::read(url, false), &self.tls).await,
            None => metrics_page(self.endpoint().await, &self.tls).await,
        };
        page.map_err(|error| StoreError::Unreachable(error.to_string()))
    }

    /// Forgets a connection. A member that has not answered is not asked next.
    async fn drop_channel(&self, number: u64, try_next: bool) {
        let mut connection = self.connection.lock().await;
        if connection.number == number && connection.channel.take().is_some() && try_next {
            connection.at = (connection.at + 1) % self.endpoints.len();
        }
    }

    /// Sends a request that changes nothing, and sends it again if the connection was lost.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn read<T, F>(&self, ask: impl Fn(Channel) -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut attempts = self.endpoints.len() + 1;
        loop {
            attempts -= 1;
            let (channel, number) = self.channel().await?;
            let answer = timeout(ANSWER_TIMEOUT, ask(channel)).await;
            let status = match answer {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => Status::unavailable("no answer"),
            };
            if is_lost(&status) || is_logged_out(&status) {
                self.drop_channel(number, is_lost(&status)).await;
                if attempts > 0 {
                    continue;
                }
            }
            return Err(status.into());
        }
    }

    /// Sends a request that may change something. Only a login is repeated: the cluster has then refused the request.
    ///
    /// # Errors
    /// [`StoreError`]; after [`StoreError::Unknown`] the request may have had its effect.
    pub(crate) async fn write<T, F>(&self, ask: impl Fn(Channel) -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut may_log_in = self.user.is_some();
        loop {
            let (channel, number) = self.channel().await?;
            let Ok(answer) = timeout(ANSWER_TIMEOUT, ask(channel)).await else {
                return Err(StoreError::Unknown);
            };
            match answer {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) if is_logged_out(&status) && may_log_in => {
                    self.drop_channel(number, false).await;
                    may_log_in = false;
                }
                Err(status) if is_lost(&status) => {
                    self.drop_channel(number, true).await;
                    return Err(StoreError::Unknown);
                }
                Err(status) => return Err(status.into()),
            }
        }
    }

    /// Reads keys from the cluster, or from the backup if their revision is compacted. The cluster checks the rights of the
    /// user in both cases.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn range(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, StoreError> {
        match (self.range_of_cluster(request.clone()).await, &self.backup) {
            (Err(StoreError::Compacted), Some(backup)) => Ok(backup.range(&request).await?),
            (answer, _) => answer,
        }
    }

    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn range_of_cluster(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, StoreError> {
        self.read(|channel| {
            let request = request.clone();
            async move { client!(channel, KvClient).range(request).await }
        })
        .await
    }

    /// A key as of a revision; 0 is the newest. The answer of one member is enough, as in `etcdctl get --consistency=s`.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn get(
        &self,
        key: &Bytes,
        revision: i64,
    ) -> Result<Option<etched_proto::mvccpb::KeyValue>, StoreError> {
        let request = pb::RangeRequest {
            key: key.clone(),
            revision,
            serializable: true,
            ..Default::default()
        };
        Ok(self.range(request).await?.kvs.pop())
    }
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderValue, Uri};

    use super::*;

    #[tokio::test]
    async fn a_token_that_came_with_tls_is_not_sent_without_it() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let tls = etched_tls::Client::new(&etched_tls::TlsInfo::default(), true).unwrap();
        let store = Store::new(std::slice::from_ref(&url), tls, false, None, String::new());
        let (mut present, _) = store.channel().await.unwrap();
        present.token = Some(HeaderValue::from_static("token"));
        for (origin, is_sent) in [("http://127.0.0.1/", true), ("https://127.0.0.1/", false)] {
            present.origin = Uri::from_static(origin);
            store.connection.lock().await.channel = Some(present.clone());
            assert_eq!(store.member(&url).await.unwrap().token.is_some(), is_sent, "{origin}");
        }
    }
}
