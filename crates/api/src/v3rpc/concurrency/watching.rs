//! Waits for a change of a key, as a client of the watch hub.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;

use etched_apply::error::Error;
use etched_member::network_thread;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::Event;
use etched_proto::raw::WatchReply;
use etched_watch::{Limits, Stream};
use prost::Message as _;
use tonic::Status;

use super::client::{Client, broken};
use crate::state::Api;

use pb::watch_create_request::FilterType;

/// Bytes of events that may wait here. Further events stay in the store.
const OUTBOX_BYTES: usize = 64 << 10;

/// The kind of events that a watch returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventKind {
    Put,
    Delete,
    Any,
}

/// Events of a watch.
pub(super) struct WatchedEvents {
    pub(super) header: Option<pb::ResponseHeader>,
    pub(super) events: Vec<Event>,
}

/// Watches of some ranges. Dropping it ends them.
pub(super) struct KeyWatch {
    shared: Arc<Api>,
    stream: Stream,
    replies: VecDeque<WatchReply>,
}

impl KeyWatch {
    /// Watches `ranges` for changes from revision `from` on.
    ///
    /// # Errors
    /// The caller may not read these keys.
    pub(super) async fn open(
        shared: &Client,
        ranges: &[pb::RangeRequest],
        from: i64,
        change: EventKind,
    ) -> Result<Self, Status> {
        let stream = shared.hub.open_stream(Limits {
            outbox_bytes: OUTBOX_BYTES,
            fragment_bytes: shared.config.message_limit(),
            group: network_thread::current(),
        });
        let filters = match change {
            EventKind::Put => vec![FilterType::Nodelete as i32],
            EventKind::Delete => vec![FilterType::Noput as i32],
            EventKind::Any => Vec::new(),
        };
        for range in ranges {
            let create = pb::WatchCreateRequest {
                key: range.key.clone(),
                range_end: range.range_end.clone(),
                start_revision: from,
                filters: filters.clone(),
                ..Default::default()
            };
            // If the hub refuses the watch, the stream ends.
            let _ = shared.create_watch(&stream, &shared.credentials, 0, &create)?;
        }
        Ok(Self { shared: Arc::clone(&shared.shared), stream, replies: VecDeque::new() })
    }

    /// The next events. None if a watch has ended because its revision is compacted, or because its user has lost
    /// the permission.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub(super) async fn next(&mut self) -> Result<Option<WatchedEvents>, Status> {
        loop {
            while let Some(reply) = self.replies.pop_front() {
                if reply.head.canceled {
                    return Ok(None);
                }
                if !reply.events.is_empty() {
                    return seen(reply).map(Some);
                }
            }
            let mut replies = Vec::new();
            let header = self.shared.header(0);
            let open =
                poll_fn(|cx| self.stream.poll_replies(cx, &header, OUTBOX_BYTES, &mut replies));
            if !open.await {
                return Err(Error::Stopped.into());
            }
            self.replies.extend(replies);
        }
    }
}

fn seen(reply: WatchReply) -> Result<WatchedEvents, Status> {
    let events = reply.events.into_iter().map(Event::decode);
    let events = events.collect::<Result<_, _>>().map_err(|_| broken())?;
    Ok(WatchedEvents { header: reply.head.header, events })
}
