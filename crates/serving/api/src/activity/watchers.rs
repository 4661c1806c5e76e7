//! Remembers who opened each watch stream, and lists the watchers that lag.

use std::cmp::Reverse;
use std::sync::{Arc, Weak};

use etched_member::auth::callers::Authorizer;
use etched_proto::etchedpb::{LaggingWatcher, SampleResponse};
use etched_watch::{Lag, Stream};
use parking_lot::Mutex;

use super::party::Party;
use super::view::{View, truncated};

/// Maximum number of watchers in a sample. Those that lag least are only counted.
const LISTED_MAX: usize = 100;

/// The open watch streams. Closed streams are removed before the list grows.
#[derive(Default)]
pub(crate) struct WatchStreams(Mutex<Vec<(Weak<Stream>, Weak<Party>)>>);

impl WatchStreams {
    pub(crate) fn add(&self, stream: &Arc<Stream>, party: &Arc<Party>) {
        let mut streams = self.0.lock();
        if streams.len() == streams.capacity() {
            streams.retain(|(stream, _)| stream.strong_count() > 0);
            let open = streams.len();
            streams.reserve(open);
        }
        streams.push((Arc::downgrade(stream), Arc::downgrade(party)));
    }

    /// Visits every watcher, so this must not run on a network thread.
    pub(crate) fn report(
        &self,
        view: &View,
        authorizer: &Authorizer,
        response: &mut SampleResponse,
    ) {
        let streams = self.0.lock().clone();
        let mut worst: Vec<(Lag, Arc<Party>)> = Vec::new();
        for (stream, party) in streams {
            let party = party.upgrade().filter(|party| view.shows(party));
            let Some((stream, party)) = stream.upgrade().zip(party) else { continue };
            let mut lags = stream.lagging_watchers();
            lags.retain(|lag| view.overlaps(&lag.key, &lag.range_end));
            response.watcher_count += lags.len() as u64;
            worst.extend(lags.into_iter().map(|lag| (lag, Arc::clone(&party))));
            if worst.len() > LISTED_MAX {
                worst.sort_by_key(|(lag, _)| Reverse(lag.revisions));
                worst.truncate(LISTED_MAX);
            }
        }
        let row = |(lag, party): (Lag, Arc<Party>)| {
            let is_named = view.may_read(authorizer, &lag.key, &lag.range_end);
            let [key, range_end] =
                [lag.key, lag.range_end].map(|key| truncated(if is_named { &key } else { b"" }));
            let owner = Some(party.to_proto());
            let pending_events = lag.pending_events as u64;
            LaggingWatcher { owner, key, range_end, revisions: lag.revisions, pending_events }
        };
        response.watchers = worst.into_iter().map(row).collect();
    }
}
