//! Reads all changes of a range that a cluster still has: the keys at the compact revision, and then a watch.
//!
//! A watch has no end, and is silent about revisions that changed other keys. The replay is complete only when it sees
//! an event or a progress notification at its last revision. Anything else is an error, never a shorter history.

use std::ops::ControlFlow;
use std::time::Duration;

use etched_client::{Channel, Watch, WatchError};
use etched_proto::mvccpb::Event;
use futures_util::TryStreamExt as _;
use tokio::time::{Instant, timeout};

use crate::connection::Connection;
use crate::error::Error;
use crate::range::KeyRange;
use crate::scan::{current_revision, oldest_revision, scan};
use crate::spool::Spool;

/// How long a watch is silent before it is asked for its progress. etcd ignores that request while a watcher catches
/// up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
/// The same for a server whose notification can overtake events. It is far longer than a round of catching up.
const CAUTIOUS_INTERVAL: Duration = Duration::from_secs(2);
/// The first release of etcd whose progress notifications always follow the events that they cover.
const ORDERED_PROGRESS_SINCE: [u32; 3] = [3, 5, 13];

/// The part of a range's history that a cluster has.
#[derive(Debug)]
pub struct Replay {
    keys: KeyRange,
    /// The oldest readable revision. Of the changes up to it, only each existing key's last one is known.
    pub oldest: i64,
    pub newest: i64,
    /// Whether the server can confirm that it has sent all changes.
    pub is_confirmed: bool,
}

impl Replay {
    /// # Errors
    /// [`Error::Cluster`].
    pub async fn new(cluster: &Connection, keys: KeyRange) -> Result<Self, Error> {
        let newest = current_revision(cluster, &keys).await?.revision;
        let oldest = oldest_revision(cluster, &keys.range_start(), newest).await?;
        // Only releases with ordered notifications refuse the status to some users.
        let status = cluster.channel().await?.0.member_status().await;
        let is_confirmed = status.ok().is_none_or(|status| orders_progress(&status.version));
        Ok(Self { keys, oldest, newest, is_confirmed })
    }

    /// Calls `visit` with each change in revision order, until it breaks.
    ///
    /// # Errors
    /// [`Error::Compacted`] if a compaction overtakes the replay, [`Error::Unconfirmed`], [`Error::Cluster`], or the
    /// error of `visit`.
    pub async fn run(
        &self,
        cluster: &Connection,
        visit: &mut dyn FnMut(Event) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        let mut kept = Spool::new();
        let mut order = Vec::new();
        let mut rows = scan(cluster, &self.keys, self.oldest);
        while let Some(kv) = rows.try_next().await? {
            order.push((kv.mod_revision, kept.push(&kv)?));
        }
        order.sort_by_key(|(revision, _)| *revision);
        for (_, position) in order {
            if visit(Event { kv: Some(kept.get(position)?.0), ..Event::default() })?.is_break() {
                return Ok(());
            }
        }
        if self.oldest >= self.newest {
            return Ok(());
        }
        // This read renews a token that has expired.
        current_revision(cluster, &self.keys).await?;
        self.watch(&cluster.channel().await?.0, cluster.response_timeout(), visit).await
    }

    async fn watch(
        &self,
        channel: &Channel,
        patience: Duration,
        visit: &mut dyn FnMut(Event) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        let range = self.keys.range_start()..self.keys.range_end();
        let started = timeout(patience, Watch::of_range(channel, range, self.oldest + 1)).await;
        let mut watch = started.map_err(|_| Error::Unconfirmed)??;
        let interval = if self.is_confirmed { PROGRESS_INTERVAL } else { CAUTIOUS_INTERVAL };
        let mut silent_since = Instant::now();
        let mut is_created = false;
        loop {
            let response = match timeout(interval, watch.next()).await {
                Ok(Ok(response)) => response,
                Ok(Err(WatchError::Compacted(_))) => return Err(Error::Compacted),
                Ok(Err(WatchError::Failed(error))) => return Err(error.into()),
                Err(_) if silent_since.elapsed() > patience => return Err(Error::Unconfirmed),
                Err(_) => {
                    if is_created {
                        watch.request_progress();
                    }
                    continue;
                }
            };
            is_created |= response.created;
            let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            let reached = match response.events.last() {
                _ if response.created || response.fragment => 0,
                Some(last) => revision(last),
                None => response.header.unwrap_or_default().revision,
            };
            let has_events = !response.events.is_empty();
            for event in response.events {
                if revision(&event) > self.newest || visit(event)?.is_break() {
                    return Ok(());
                }
            }
            if reached >= self.newest {
                return Ok(());
            }
            if has_events {
                silent_since = Instant::now();
            }
        }
    }
}

fn orders_progress(version: &str) -> bool {
    let numbers = version.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    numbers.ge(ORDERED_PROGRESS_SINCE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_releases_of_etcd_cannot_confirm_a_history() {
        let versions = ["3.4.37", "3.5.9", "3.5.12", "3.5.13", "3.6.0-rc.1", "3.7.1"];
        assert_eq!(versions.map(orders_progress), [false, false, false, true, true, true]);
    }
}
