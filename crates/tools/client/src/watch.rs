//! A watch on all keys with a prefix, for tools that follow a cluster's changes.

use std::ops::Range;

use bytes::Bytes;
use etched_proto::etcdserverpb as pb;
use etched_proto::keys::{prefix_end, prefix_start};
use tokio::sync::mpsc;
use tonic::codegen::tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::tokio_stream::{Stream, StreamExt as _};
use tonic::metadata::MetadataValue;
use tonic::{Status, Streaming};

use crate::channel::Channel;
use crate::error::Error;

use pb::watch_request::RequestUnion;

/// A stream with one watcher. A large revision may arrive in several fragments.
pub struct Watch {
    responses: Streaming<pb::WatchResponse>,
    /// Keeps the request stream open, because a server may cancel the watch when the client closes it.
    requests: mpsc::Sender<pb::WatchRequest>,
}

/// Why a watch has ended.
#[derive(Debug)]
pub enum WatchError {
    /// The compaction at this revision removed events that the watch had not delivered yet.
    Compacted(i64),
    Failed(Error),
}

impl Watch {
    /// Watches all keys with `prefix`, which may be empty. A `start_revision` of 0 means the next revision.
    ///
    /// # Errors
    /// The stream cannot be opened.
    pub async fn start(
        channel: &Channel,
        prefix: &Bytes,
        start_revision: i64,
    ) -> Result<Self, Status> {
        Self::of_range(channel, prefix_start(prefix)..prefix_end(prefix), start_revision).await
    }

    /// Like [`start`](Self::start), for a range whose bounds are written as in a request.
    ///
    /// # Errors
    /// The stream cannot be opened.
    pub async fn of_range(
        channel: &Channel,
        keys: Range<Bytes>,
        start_revision: i64,
    ) -> Result<Self, Status> {
        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest {
            key: keys.start,
            range_end: keys.end,
            start_revision,
            fragment: true,
            ..Default::default()
        });
        let (requests, receiver) = mpsc::channel(1);
        let sent = requests.try_send(pb::WatchRequest { request_union: Some(create) });
        sent.expect("a new channel has capacity for one request");
        let mut request = tonic::Request::new(ReceiverStream::new(receiver));
        // Make a member without a leader cancel the watch instead of going silent.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let responses = channel.watch().watch(request).await?.into_inner();
        Ok(Self { responses, requests })
    }

    /// Requests a progress notification. The member responds once it has sent all changes.
    pub fn request_progress(&self) {
        let request = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
        // If an earlier request is still queued, its response serves this one too.
        let _ = self.requests.try_send(pb::WatchRequest { request_union: Some(request) });
    }

    /// Returns the next response. The first one confirms the creation. Cancel safe.
    ///
    /// # Errors
    /// The watch has ended.
    pub async fn next(&mut self) -> Result<pb::WatchResponse, WatchError> {
        let error = match self.responses.message().await {
            Ok(Some(response)) if response.compact_revision > 0 => {
                return Err(WatchError::Compacted(response.compact_revision));
            }
            Ok(Some(response)) if response.canceled => {
                Error::from_cancel_reason(&response.cancel_reason)
            }
            Ok(Some(response)) => return Ok(response),
            Ok(None) => Error::unavailable("the watch has ended"),
            Err(status) => status.into(),
        };
        Err(WatchError::Failed(error))
    }

    /// Returns all responses uninterpreted, including the one that cancels the watch.
    pub fn into_responses(self) -> impl Stream<Item = Result<pb::WatchResponse, Status>> {
        let Self { responses, requests } = self;
        responses.map(move |response| {
            let _open = &requests;
            response
        })
    }
}
