//! The watch on all keys, which delivers every change from a given revision on.

use bytes::Bytes;
use etched_client::Channel;
use etched_proto::mvccpb::Event;

use super::ClusterError;
use crate::format::LastChange;

/// A watch on all keys.
pub(crate) struct Watch {
    responses: etched_client::Watch,
    /// The first revision to report. Earlier events are dropped.
    first: i64,
}

/// A watch response. A response without events means that the watch has sent all changes up to `revision`.
pub(crate) struct WatchBatch {
    pub(crate) events: Vec<Event>,
    /// The last change before the watch's first reported revision, if this response contained it.
    pub(crate) earlier: Option<LastChange>,
    /// Whether the last revision has no more events.
    pub(crate) is_complete: bool,
    pub(crate) revision: i64,
}

impl Watch {
    /// Watches all keys from the revision `first` on.
    pub(super) async fn start(channel: &Channel, first: i64) -> Result<Self, ClusterError> {
        // A member sends no progress notifications to a watch that starts after its last revision, so start one
        // revision earlier. If that revision is compacted, the watch fails. That failure is appropriate, because
        // nothing then proves that the cluster has the same history as the caller, and older etcd releases omit
        // deletions at the compact revision.
        let start_revision = first - 1;
        let responses = etched_client::Watch::start(channel, &Bytes::new(), start_revision).await?;
        Ok(Self { responses, first })
    }

    /// Requests a progress notification. The member responds once it has sent all changes.
    pub(crate) fn request_progress(&self) {
        self.responses.request_progress();
    }

    /// The next response. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<WatchBatch, ClusterError> {
        loop {
            let response = self.responses.next().await?;
            // The creation response carries no information about changes.
            if response.created {
                continue;
            }
            let is_report = response.events.is_empty();
            let mut events = response.events;
            let is_already_stored =
                |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision < self.first);
            let last_stored = events.drain(..events.partition_point(is_already_stored)).next_back();
            let earlier = last_stored.filter(|_| !response.fragment || !events.is_empty());
            let earlier = earlier.as_ref().and_then(LastChange::from_event);
            if is_report || earlier.is_some() || !events.is_empty() {
                let revision = response.header.map_or(0, |header| header.revision);
                return Ok(WatchBatch {
                    events,
                    earlier,
                    is_complete: !response.fragment,
                    revision,
                });
            }
        }
    }
}
