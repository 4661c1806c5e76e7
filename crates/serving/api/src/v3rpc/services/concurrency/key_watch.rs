//! Waits for a change of a key, as a client of the watch hub.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use etched_apply::error::Error;
use etched_member::network_thread;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::Event;
use etched_proto::raw::RawWatchResponse;
use etched_watch::{Limits, Stream, WatchCreateError};
use prost::Message as _;
use tonic::Status;

use super::client::Client;
use crate::state::{Api, Frontend};
use crate::v3rpc::call::held::KEY_WATCH_OUTBOX_BYTES;
use crate::v3rpc::responses::reply::mismatch;

use pb::watch_create_request::FilterType;

/// The kind of events that a watch returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventKind {
    Put,
    Delete,
    Any,
}

/// A watch on a set of key ranges. Dropping it cancels the watch.
pub(super) struct KeyWatch {
    frontend: Arc<Frontend>,
    stream: Stream,
    replies: VecDeque<RawWatchResponse>,
    /// The header and the remaining events of the current reply.
    header: pb::ResponseHeader,
    events: VecDeque<Bytes>,
}

impl KeyWatch {
    /// Watches `ranges` for changes from `start_revision` on.
    ///
    /// # Errors
    /// The caller may not read these keys, or the budget for watchers is used up.
    pub(super) async fn open(
        client: &Client,
        ranges: &[pb::RangeRequest],
        start_revision: i64,
        kind: EventKind,
    ) -> Result<Self, Status> {
        let open = |api: Arc<Api>| async move {
            Self::open_on(&api, client, ranges, start_revision, kind)
        };
        client.frontend.across_restarts(open).await?
    }

    fn open_on(
        api: &Api,
        client: &Client,
        ranges: &[pb::RangeRequest],
        start_revision: i64,
        kind: EventKind,
    ) -> Result<Self, Status> {
        let stream = api.member.hub.open_stream(Limits {
            outbox_bytes: KEY_WATCH_OUTBOX_BYTES,
            fragment_bytes: api.config.message_limit(),
            group: network_thread::current(),
        });
        let filters = match kind {
            EventKind::Put => vec![FilterType::Nodelete as i32],
            EventKind::Delete => vec![FilterType::Noput as i32],
            EventKind::Any => Vec::new(),
        };
        for range in ranges {
            let create = pb::WatchCreateRequest {
                key: range.key.clone(),
                range_end: range.range_end.clone(),
                start_revision,
                filters: filters.clone(),
                ..Default::default()
            };
            let created =
                api.member.authorizer.create_watch(&stream, &client.credentials, 0, &create)?;
            // After any other refusal the stream ends, and the caller reads again.
            if let Err(refusal @ WatchCreateError::OverBudget(_)) = created {
                return Err(Status::resource_exhausted(refusal.to_string()));
            }
        }
        let (replies, header, events) = Default::default();
        Ok(Self { frontend: Arc::clone(&client.frontend), stream, replies, header, events })
    }

    /// The next event. None if a watch has ended because its revision is compacted, or because its user has lost
    /// the permission.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(super) async fn next(&mut self) -> Result<Option<(pb::ResponseHeader, Event)>, Status> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(Some((self.header, Event::decode(event).map_err(|_| mismatch())?)));
            }
            if let Some(reply) = self.replies.pop_front() {
                if reply.head.canceled {
                    return Ok(None);
                }
                self.header = reply.head.header.unwrap_or_default();
                self.events = reply.events.into();
                continue;
            }
            let mut replies = Vec::new();
            let header = self.frontend.header(0);
            // Take one response at a time, because responses are more compact in the outbox.
            let open = poll_fn(|cx| self.stream.poll_responses(cx, &header, 1, &mut replies));
            if !open.await {
                return Err(Error::Stopped.into());
            }
            self.replies.extend(replies);
        }
    }
}
