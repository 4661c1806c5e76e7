//! The connection of one command. It logs in again when its token expires, and repeats a failed read at the next
//! endpoint. A write is not repeated, because it may have taken effect.

use std::time::Duration;

use etched_client::{Channel, Client, NoResponse};
use etched_proto::etcdserverpb as pb;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::Status;

use crate::cluster::{Cluster, Rejection};
use crate::error::Error;

/// The default time limit for a response. etcd needs seconds to count many millions of keys.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// etcd's response to a grant if the lease still exists.
const LEASE_EXISTS: &str = "etcdserver: lease already exists";

pub struct Connection {
    client: Client,
    /// The open channel, and the number of channels so far, by which concurrent requests replace a channel only once.
    current: Mutex<(Option<Channel>, u64)>,
}

impl Connection {
    /// Connects with the first request.
    pub fn new(client: Client) -> Self {
        Self { client, current: Mutex::default() }
    }

    pub(crate) fn response_timeout(&self) -> Duration {
        self.client.timeouts().command.unwrap_or(RESPONSE_TIMEOUT)
    }

    pub(crate) async fn channel(&self) -> Result<(Channel, u64), Error> {
        let mut current = self.current.lock().await;
        if let (Some(channel), number) = &*current {
            return Ok((channel.clone(), *number));
        }
        // `Client::connect` asks for the auth status, which etcd 3.5 tells only to root.
        let channel = self.client.connect_to_any().await?;
        *current = (Some(channel.clone()), current.1 + 1);
        Ok((channel, current.1))
    }

    async fn send<T, F>(&self, is_read: bool, call: impl Fn(Channel) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        use etched_client::Error::{Unauthenticated, Unavailable};
        let mut retries = self.client.endpoints().len();
        loop {
            let (channel, number) = self.channel().await?;
            let error = match timeout(self.response_timeout(), call(channel)).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => Error::from(status),
                Err(_) => Status::from(NoResponse).into(),
            };
            let is_lost = match &error {
                Error::Cluster(Unavailable(_)) if is_read && retries > 0 => true,
                Error::Cluster(Unauthenticated(_)) if retries > 0 => false,
                _ => return Err(error),
            };
            retries -= 1;
            let mut current = self.current.lock().await;
            if current.1 == number && current.0.take().is_some() && is_lost {
                self.client.fail_over();
            }
        }
    }

    /// Grants a lease with this ID, unless it still exists.
    pub(crate) async fn grant(&self, id: i64, ttl: i64) -> Result<(), Error> {
        let grant = |channel: Channel| async move {
            match channel.lease().lease_grant(pb::LeaseGrantRequest { ttl, id }).await {
                Err(status) if status.message() == LEASE_EXISTS => Ok(tonic::Response::new(())),
                granted => Ok(granted?.map(drop)),
            }
        };
        self.send(false, grant).await
    }

    /// Puts a key without any guard, and returns the new revision.
    pub(crate) async fn put(&self, request: &pb::PutRequest) -> Result<i64, Error> {
        let put = |channel: Channel| async move { channel.kv().put(request.clone()).await };
        Ok(self.send(false, put).await?.header.unwrap_or_default().revision)
    }

    async fn txn(&self, is_read: bool, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let txn = |channel: Channel| async move { channel.kv().txn(request.clone()).await };
        self.send(is_read, txn).await
    }
}

impl Cluster for Connection {
    type Error = Error;

    fn rejection(error: &Error) -> Option<Rejection> {
        match error {
            Error::Compacted => Some(Rejection::Compacted),
            Error::TooLarge => Some(Rejection::TooLarge),
            Error::NoLease => Some(Rejection::NoLease),
            _ => None,
        }
    }

    async fn range(
        &self,
        request: pb::RangeRequest,
        bytes_max: usize,
    ) -> Result<pb::RangeResponse, Error> {
        let request = &request;
        let range = |channel: Channel| async move {
            channel.kv().max_decoding_message_size(bytes_max).range(request.clone()).await
        };
        self.send(true, range).await
    }

    async fn read_txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.txn(true, &request).await
    }

    async fn write_txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.txn(false, &request).await
    }

    async fn has_lease(&self, id: i64) -> Result<bool, Error> {
        // Listing the lease's keys would need the permission to read all of them.
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let ask =
            |channel: Channel| async move { channel.lease().lease_time_to_live(request).await };
        Ok(self.send(true, ask).await?.ttl >= 0)
    }
}
