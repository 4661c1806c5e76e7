//! Delays the cancellation of a watcher whose start revision is compacted.
//!
//! etcd finds such watchers in a loop that runs every 100 ms. Some clients recreate a cancelled watch immediately, and
//! only that delay keeps them from busy-looping. The other responses on the stream are not delayed.

use std::sync::Arc;
use std::time::Duration;

use etched_watch::Stream;
use tokio::task::JoinHandle;

const PERIOD_MILLIS: u32 = 100;

/// The delay timer of one stream. It keeps running after the client has closed its request stream, but does not keep
/// the stream open.
pub(super) struct CompactedTimer(Option<JoinHandle<()>>);

impl CompactedTimer {
    pub(super) fn new(stream: &Stream) -> Self {
        stream.defer_compacted();
        Self(None)
    }

    /// Called after a watcher was created. `now` is the member's clock.
    pub(super) fn start_if_needed(&mut self, stream: &Arc<Stream>, now: Duration) {
        // The timer task runs on this thread, so if it has not finished yet, it will report the new watcher too.
        if self.0.as_ref().is_none_or(JoinHandle::is_finished) && stream.has_unreported() {
            let stream = Arc::downgrade(stream);
            self.0 = Some(tokio::task::spawn_local(async move {
                tokio::time::sleep(until_next_period(now)).await;
                if let Some(stream) = stream.upgrade() {
                    stream.report_compacted();
                }
            }));
        }
    }
}

/// Returns the time until the next 100 ms boundary. All streams use the same boundaries, so a client gains nothing by
/// opening a new stream, and a single watch waits half a period on average.
fn until_next_period(now: Duration) -> Duration {
    Duration::from_millis((PERIOD_MILLIS - now.subsec_millis() % PERIOD_MILLIS).into())
}
