//! Streams the changes under a prefix, as one line of JSON per watch response.

use std::convert::Infallible;

use axum::body::Body;
use bytes::Bytes;
use etched_client::{Error, Watch};
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::event::EventType;
use serde::{Deserialize, Serialize};
use tonic::Status;
use tonic::codegen::tokio_stream::StreamExt as _;

use crate::cluster::require_leader;
use crate::error::StoreError;
use crate::keys::Key;
use crate::store::Store;

#[derive(Debug, Deserialize)]
pub(crate) struct Watched {
    prefix: Key,
    /// The revision to start from; 0 means the next revision.
    #[serde(default)]
    revision: i64,
}

#[derive(Debug, Default, Serialize)]
struct Changes {
    events: Vec<Event>,
    /// The revision up to which all events were sent.
    revision: i64,
    /// The reason why the stream ended.
    end: Option<End>,
}

#[derive(Debug, Serialize)]
struct End {
    /// The HTTP status of a request that fails for the same reason.
    status: u16,
    error: String,
}

impl From<StoreError> for End {
    fn from(error: StoreError) -> Self {
        Self { status: error.status().as_u16(), error: error.to_sentence() }
    }
}

#[derive(Debug, Serialize)]
struct Event {
    key: Key,
    is_deletion: bool,
    is_creation: bool,
    /// Whether the change was made before the watch was created. Its arrival then says nothing about its time.
    is_replayed: bool,
    revision: i64,
    bytes: usize,
}

/// Starts a watch, which ends when the page closes the response stream.
///
/// # Errors
/// [`StoreError`].
pub(crate) async fn watch(store: &Store, watched: &Watched) -> Result<Body, StoreError> {
    require_leader(store).await?;
    let Key(prefix) = &watched.prefix;
    let (channel, watch) = store
        .read(|_| async move {
            // Use a separate connection. On a shared connection, a page that stops reading would block all other
            // requests.
            let channel = store.separate_channel().await;
            let channel = channel.map_err(|error| Status::unavailable(error.to_string()))?;
            let watch = Watch::start(&channel, prefix, watched.revision).await?;
            Ok(tonic::Response::new((channel, watch)))
        })
        .await?;
    let is_new = watched.revision == 0;
    let mut created_at = 0;
    Ok(Body::from_stream(watch.into_responses().map(move |response| {
        // Keep the connection open for as long as the stream lives.
        let _channel = &channel;
        if let Ok(pb::WatchResponse { created: true, header: Some(header), .. }) = &response {
            created_at = header.revision;
        }
        Ok::<_, Infallible>(line(response, is_new, created_at))
    })))
}

/// Encodes a watch response as one line of JSON. `is_new` means that the watch was created without a start revision,
/// and `created_at` is the store's revision at its creation.
fn line(response: Result<pb::WatchResponse, Status>, is_new: bool, created_at: i64) -> Bytes {
    let changes = match response {
        Err(status) => Changes { end: Some(StoreError::from(status).into()), ..Changes::default() },
        Ok(response) => {
            let end = response.canceled.then(|| match response.compact_revision {
                0 => StoreError::from(Error::from_cancel_reason(&response.cancel_reason)),
                compacted => StoreError::EventsCompacted(compacted),
            });
            // The header's revision is ahead of the events while the server replays history.
            let last = response.events.last().and_then(|event| event.kv.as_ref());
            let revision = match last {
                // The next fragment can have more events of this revision.
                Some(kv) if response.fragment => kv.mod_revision - 1,
                Some(kv) => kv.mod_revision,
                None if response.compact_revision > 0 => response.compact_revision - 1,
                None if is_new => response.header.map_or(0, |header| header.revision),
                None => 0,
            };
            let events = response.events.into_iter().filter_map(|found| event(found, created_at));
            Changes { events: events.collect(), revision, end: end.map(End::from) }
        }
    };
    let mut line = serde_json::to_vec(&changes).expect("all fields are serializable as JSON");
    line.push(b'\n');
    line.into()
}

fn event(event: etched_proto::mvccpb::Event, created_at: i64) -> Option<Event> {
    let is_deletion = event.r#type() == EventType::Delete;
    let kv = event.kv?;
    Some(Event {
        is_deletion,
        is_creation: !is_deletion && kv.version == 1,
        is_replayed: kv.mod_revision <= created_at,
        revision: kv.mod_revision,
        bytes: kv.value.len(),
        key: Key(kv.key),
    })
}

#[cfg(test)]
mod tests {
    use etched_proto::mvccpb::{Event, KeyValue};

    use super::*;

    #[test]
    fn revision_advances_only_on_last_fragment() {
        for (fragment, changes) in [(true, 6), (false, 7)] {
            let kv = Some(KeyValue { mod_revision: 7, ..KeyValue::default() });
            let events = vec![Event { kv, ..Event::default() }];
            let line =
                line(Ok(pb::WatchResponse { events, fragment, ..Default::default() }), true, 0);
            let line: serde_json::Value = serde_json::from_slice(&line).unwrap();
            assert_eq!(line["revision"], changes);
        }
    }
}
