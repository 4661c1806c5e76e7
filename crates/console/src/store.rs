//! The cluster that the page shows: one connection, with the rights of the user who has started the console.
//!
//! A lost connection is replaced by one to the next endpoint. Reads are then sent again. A write is sent once: nobody
//! knows whether a lost write has reached the cluster.
//!
//! If there is a backup, it answers the reads of keys at compacted revisions.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use etched_client::endpoint::Endpoint;
use etched_client::metrics_page::metrics_page;
use etched_client::{Channel, Client, Error, is_too_large};
use etched_proto::etcdserverpb as pb;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::{Code, Status};

use crate::backup::{Backup, BackupError};

/// Time for an answer. etcd needs seconds to count many millions of keys.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// etcd's answer for a revision before the last compaction.
const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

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
    /// The cluster accepts no request of this size.
    #[error("{0}")]
    TooLarge(String),
    #[error("{0}")]
    BadRequest(&'static str),
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        match error {
            _ if error.needs_user() => Self::NoUser,
            Error::Lost(_) | Error::Tls { .. } => Self::Unreachable(error.to_string()),
            Error::Denied(reason) => Self::Denied(reason),
            error => Self::Refused(error.to_string()),
        }
    }
}

impl From<Status> for StoreError {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        match Error::from(status.clone()) {
            _ if message == COMPACTED => Self::Compacted,
            _ if is_too_large(&status) => Self::TooLarge(message),
            Error::Lost(_) if !is_lost(&status) => Self::Refused(message),
            error => error.into(),
        }
    }
}

impl IntoResponse for StoreError {
    fn into_response(self) -> Response {
        let status = match &self {
            Self::Unreachable(_) | Self::Unknown => StatusCode::BAD_GATEWAY,
            Self::Refused(_) | Self::TooLarge(_) | Self::NoUser => StatusCode::UNPROCESSABLE_ENTITY,
            Self::Denied(_) => StatusCode::FORBIDDEN,
            Self::Compacted | Self::Backup(BackupError::NoRevision) => StatusCode::GONE,
            Self::Backup(_) => StatusCode::BAD_GATEWAY,
            Self::Changed | Self::Exists => StatusCode::CONFLICT,
            Self::BadRequest(_) => StatusCode::BAD_REQUEST,
        };
        (status, Json(serde_json::json!({ "error": self.to_string() }))).into_response()
    }
}

/// Whether the connection or the member was lost. Errors of the connection itself have the code Unknown. A full disk or
/// an alarm passes too, but the page shows it as a refusal.
fn is_lost(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled)
        && matches!(status.clone().into(), Error::Lost(_))
}

/// Whether a new login can help.
fn is_logged_out(status: &Status) -> bool {
    matches!(status.clone().into(), Error::LoggedOut(_))
}

pub(crate) struct Store {
    client: Client,
    /// The common name of the client's certificate. A cluster can take it for the name of a user.
    common_name: String,
    connection: Mutex<Connection>,
    pub(crate) backup: Option<Backup>,
}

#[derive(Default)]
struct Connection {
    channel: Option<Channel>,
    /// Counts the connections, so that one loss of a connection is handled once.
    number: u64,
}

impl Store {
    pub(crate) fn new(client: Client, common_name: String) -> Self {
        Self { client, common_name, connection: Mutex::default(), backup: None }
    }

    /// The user of the console, as far as it is known here.
    pub(crate) fn user_name(&self) -> Option<String> {
        let of_certificate = Some(&*self.common_name).filter(|name| !name.is_empty());
        self.client.user_name().or(of_certificate).map(str::to_owned)
    }

    pub(crate) fn names(&self) -> Vec<&str> {
        self.client.endpoints().iter().map(|endpoint| &*endpoint.authority).collect()
    }

    fn answer_timeout(&self) -> Duration {
        self.client.timeouts().command.unwrap_or(ANSWER_TIMEOUT)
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
        let channel = self.client.connect_to_any().await?;
        connection.number += 1;
        connection.channel = Some(channel.clone());
        Ok((channel, connection.number))
    }

    /// Another connection to the present endpoint, with a login of its own.
    pub(crate) async fn separate_channel(&self) -> Result<Channel, StoreError> {
        Ok(self.client.open(self.client.current()?).await?)
    }

    /// A connection to a member at its client URL, with the login of the present connection.
    pub(crate) async fn member(&self, url: &str) -> Result<Channel, StoreError> {
        let (present, _) = self.channel().await?;
        Ok(self.client.dial_as(&present, &Arc::new(Endpoint::read(url, false))).await?)
    }

    /// The metrics of a member, from its client URL. Without a URL, those of the present endpoint.
    pub(crate) async fn metrics(&self, url: Option<&str>) -> Result<String, StoreError> {
        let page = match url {
            Some(url) => metrics_page(&Endpoint::read(url, false), self.client.tls()).await,
            None => metrics_page(self.client.current()?, self.client.tls()).await,
        };
        page.map_err(|error| StoreError::Unreachable(error.to_string()))
    }

    /// Forgets a connection. A member that has not answered is not asked next.
    async fn drop_channel(&self, number: u64, try_next: bool) {
        let mut connection = self.connection.lock().await;
        if connection.number == number && connection.channel.take().is_some() && try_next {
            self.client.fail_over();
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
        let mut attempts = self.client.endpoints().len() + 1;
        loop {
            attempts -= 1;
            let (channel, number) = self.channel().await?;
            let answer = timeout(self.answer_timeout(), ask(channel)).await;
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
        let mut may_log_in = self.client.user_name().is_some();
        loop {
            let (channel, number) = self.channel().await?;
            let Ok(answer) = timeout(self.answer_timeout(), ask(channel)).await else {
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
            async move { channel.kv().range(request).await }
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
