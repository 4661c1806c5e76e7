//! The connection to the cluster, with the permissions of the user who started the console.
//!
//! A lost connection fails over to the next endpoint, and reads are retried. A write is sent only once, because it is
//! unknown whether a lost write reached the cluster.
//!
//! If a backup is configured, it serves reads at compacted revisions.

use std::future::Future;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use etched_client::{Channel, Client, Error, NoResponse};
use etched_keys::{Cluster, Rejection};
use etched_proto::etcdserverpb as pb;
use etched_status::{Observer, Shell};
use tokio::sync::{Mutex, Notify};
use tokio::time::timeout;
use tonic::Status;

use crate::backup::Backup;
use crate::error::{StoreError, is_connection_lost};

/// The response timeout. etcd needs seconds to count many millions of keys.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a new login can help.
fn is_unauthenticated(status: &Status) -> bool {
    matches!(status.clone().into(), Error::Unauthenticated(_))
}

pub(crate) struct Store {
    pub(crate) client: Arc<Client>,
    pub(crate) observer: Observer,
    /// Held during a sample, because a member allows each user only a few at a time.
    pub(crate) activity: Mutex<Option<etched_activity::Observer>>,
    /// The prefix of an etcdctl command for this cluster.
    pub(crate) etcdctl: String,
    /// The common name of the client certificate, which a cluster may use as the user name.
    common_name: String,
    connection: Mutex<Connection>,
    /// Notified when the connected member hangs. Reads then fail over to the next endpoint.
    member_hangs: Notify,
    /// The channel of the last login. Its token is reused, because a cluster without a quorum does not allow a new
    /// login.
    login: std::sync::Mutex<Option<Channel>>,
    /// Held while listing the members, to detect whether the connected member hangs.
    pub(crate) member_list_lock: Arc<Mutex<()>>,
    pub(crate) backup: Option<Backup>,
}

#[derive(Default)]
struct Connection {
    channel: Option<Channel>,
    /// Incremented for each connection, so that each lost connection is handled only once.
    generation: u64,
}

impl Store {
    pub(crate) fn new(client: Client, shell: Shell, common_name: String) -> Self {
        let (connection, member_hangs, login, listing) = Default::default();
        let client = Arc::new(client);
        let endpoints: Vec<_> = client.endpoints().iter().map(ToString::to_string).collect();
        let etcdctl = shell.command(&endpoints.join(","), "etcdctl");
        let observer = Observer::new(Arc::clone(&client), shell, None);
        Self {
            client,
            observer,
            activity: Mutex::default(),
            etcdctl,
            common_name,
            connection,
            member_hangs,
            login,
            member_list_lock: listing,
            backup: None,
        }
    }

    fn login(&self) -> MutexGuard<'_, Option<Channel>> {
        self.login.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes in-flight reads stop waiting for the connected member.
    pub(crate) fn abort_reads(&self) {
        self.member_hangs.notify_waiters();
    }

    /// Returns the configured user name, falling back to the client certificate's common name.
    pub(crate) fn user_name(&self) -> Option<String> {
        let certificate_user = Some(&*self.common_name).filter(|name| !name.is_empty());
        self.client.user_name().or(certificate_user).map(str::to_owned)
    }

    pub(crate) fn endpoint_names(&self) -> Vec<&str> {
        self.client.endpoints().iter().map(|endpoint| &*endpoint.authority).collect()
    }

    fn response_timeout(&self) -> Duration {
        self.client.timeouts().command.unwrap_or(RESPONSE_TIMEOUT)
    }

    /// Returns the current connection, or connects to the next responsive endpoint.
    ///
    /// # Errors
    /// The [`StoreError`] of the last endpoint.
    pub(crate) async fn channel(&self) -> Result<(Channel, u64), StoreError> {
        let mut connection = self.connection.lock().await;
        if let Some(channel) = &connection.channel {
            return Ok((channel.clone(), connection.generation));
        }
        let login = self.login().clone().filter(|login| login.token.is_some());
        let channel = match login {
            Some(login) => self.client.reconnect_to_any(&login).await?,
            None => self.client.connect_to_any().await?,
        };
        *self.login() = Some(channel.clone());
        self.observer.set_login(channel.clone());
        connection.generation += 1;
        connection.channel = Some(channel.clone());
        Ok((channel, connection.generation))
    }

    /// Opens another connection to the current endpoint, with a separate login.
    pub(crate) async fn separate_channel(&self) -> Result<Channel, StoreError> {
        Ok(self.client.open(self.client.current()?).await?)
    }

    /// Drops a connection. With `try_next`, fails over to the next endpoint; otherwise discards the token.
    async fn drop_channel(&self, number: u64, try_next: bool) {
        let mut connection = self.connection.lock().await;
        if connection.generation != number || connection.channel.take().is_none() {
            return;
        }
        if try_next {
            self.client.fail_over();
        } else if let Some(login) = &mut *self.login() {
            login.token = None;
        }
    }

    /// Sends a read-only request, and retries it if the connection was lost.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn read<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut attempts = self.client.endpoints().len() + 1;
        let mut may_log_in = true;
        loop {
            let (channel, number) = self.channel().await?;
            let response = tokio::select! {
                response = timeout(self.response_timeout(), call(channel)) => response.ok(),
                () = self.member_hangs.notified() => None,
            };
            let status = match response {
                Some(Ok(response)) => return Ok(response.into_inner()),
                Some(Err(status)) => status,
                None => NoResponse.into(),
            };
            if is_connection_lost(&status) || is_unauthenticated(&status) {
                self.drop_channel(number, is_connection_lost(&status)).await;
                // A member that has restarted causes both errors, so the new login does not count as an attempt.
                if !(is_unauthenticated(&status) && std::mem::take(&mut may_log_in)) {
                    attempts -= 1;
                }
                if attempts > 0 {
                    continue;
                }
            }
            return Err(status.into());
        }
    }

    /// Like [`Self::read`], for a call that may go on to other members with the token of the channel.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn read_at_any_member<T, F>(
        &self,
        call: impl Fn(Channel) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let (channel, number) = self.channel().await?;
        let is_lost = match call(channel).await {
            Err(Error::Unavailable(_)) => true,
            Err(Error::Unauthenticated(_)) => false,
            answer => return Ok(answer?),
        };
        self.drop_channel(number, is_lost).await;
        let (channel, _) = self.channel().await?;
        Ok(call(channel).await?)
    }

    /// Sends a write request. It is retried only after a new login, because the cluster is then known to have rejected
    /// it.
    ///
    /// # Errors
    /// [`StoreError`]. After [`StoreError::OutcomeUnknown`], the request may have taken effect.
    pub(crate) async fn write<T, F>(&self, call: impl Fn(Channel) -> F) -> Result<T, StoreError>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let mut may_log_in = self.client.user_name().is_some();
        loop {
            let (channel, number) = self.channel().await?;
            let Ok(response) = timeout(self.response_timeout(), call(channel)).await else {
                return Err(StoreError::OutcomeUnknown);
            };
            match response {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if is_unauthenticated(&status) && may_log_in => {
                    self.drop_channel(number, false).await;
                    may_log_in = false;
                }
                Err(status) if is_connection_lost(&status) => {
                    self.drop_channel(number, true).await;
                    return Err(StoreError::OutcomeUnknown);
                }
                Err(status) => {
                    return Err(match status.into() {
                        // A proposal that has timed out can still be committed.
                        StoreError::NoResponse => StoreError::OutcomeUnknown,
                        error => error,
                    });
                }
            }
        }
    }

    /// Reads keys from the cluster, or from the backup if the requested revision is compacted. In both cases, the
    /// cluster checks the user's permissions.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn range(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, StoreError> {
        self.range_with_limit(request, usize::MAX).await
    }

    /// Like [`Self::range`], but limits the response to `bytes_max` bytes.
    ///
    /// # Errors
    /// [`StoreError::TooLarge`] if the response is larger.
    pub(crate) async fn range_with_limit(
        &self,
        request: pb::RangeRequest,
        bytes_max: usize,
    ) -> Result<pb::RangeResponse, StoreError> {
        match (Cluster::range(self, request.clone(), bytes_max).await, &self.backup) {
            (Err(StoreError::Compacted), Some(backup)) => Ok(backup.range(&request).await?),
            (response, _) => response,
        }
    }

    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn range_from_cluster(
        &self,
        request: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, StoreError> {
        Cluster::range(self, request, usize::MAX).await
    }

    /// Returns the connected member's revision. `key` is any key that the user may read.
    ///
    /// # Errors
    /// [`StoreError`].
    pub(crate) async fn revision(&self, key: &Bytes) -> Result<i64, StoreError> {
        let key = key.clone();
        let request =
            pb::RangeRequest { key, serializable: true, count_only: true, ..Default::default() };
        Ok(self.range_from_cluster(request).await?.header.unwrap_or_default().revision)
    }

    /// Reads a key at a revision, where 0 is the newest. The read is serializable, as in `etcdctl get --consistency=s`.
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

/// These requests go only to the cluster, never to the backup.
impl Cluster for Store {
    type Error = StoreError;

    fn rejection(error: &StoreError) -> Option<Rejection> {
        match error {
            StoreError::Compacted => Some(Rejection::Compacted),
            StoreError::TooLarge => Some(Rejection::TooLarge),
            StoreError::NoLease => Some(Rejection::NoLease),
            _ => None,
        }
    }

    async fn range(
        &self,
        request: pb::RangeRequest,
        bytes_max: usize,
    ) -> Result<pb::RangeResponse, StoreError> {
        self.read(|channel| {
            let request = request.clone();
            async move { channel.kv().max_decoding_message_size(bytes_max).range(request).await }
        })
        .await
    }

    async fn read_txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, StoreError> {
        self.read(|channel| txn(channel, request.clone())).await
    }

    async fn write_txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, StoreError> {
        self.write(|channel| txn(channel, request.clone())).await
    }

    async fn has_lease(&self, id: i64) -> Result<bool, StoreError> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let call =
            |channel: Channel| async move { channel.lease().lease_time_to_live(request).await };
        Ok(self.read(call).await?.ttl >= 0)
    }
}

async fn txn(
    channel: Channel,
    request: pb::TxnRequest,
) -> Result<tonic::Response<pb::TxnResponse>, Status> {
    channel.kv().txn(request).await
}
