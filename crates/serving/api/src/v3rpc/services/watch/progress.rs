//! The progress window: for a short time after a progress request, a stream's watchers are notified of new revisions.
//!
//! kube-apiserver serves a consistent read from its cache once its watch has reached etcd's current revision, and it
//! requests progress at most every 100 ms. The window lasts until kube-apiserver may send its next request. The
//! notifications follow this member's revision, so they work regardless of which member kube-apiserver obtained the
//! revision from.
//!
//! This module only decides when to notify. The watch hub decides which watchers may be notified, and queues each
//! notification behind their events. If a notification is skipped, the client merely has to wait until its next
//! progress request.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use etched_settings::Gate;
use etched_watch::Stream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::state::Frontend;
use crate::state::progress_budget::ProgressBudget;

/// kube-apiserver's request interval, plus a margin for a late timer.
const WINDOW: Duration = Duration::from_millis(120);
/// Revisions that follow each other more closely than this share a notification.
const INTERVAL_MIN: Duration = Duration::from_millis(2);
/// Maximum number of notifications per request, after which the window closes. A stream with more watchers gets no
/// window.
const NOTIFICATIONS_MAX: usize = 64;

/// The window of one stream. Dropping it closes the window.
pub(super) struct ProgressWindow {
    is_enabled: bool,
    task: Option<JoinHandle<()>>,
}

impl ProgressWindow {
    /// Creates a closed window. Windows are disabled for the gRPC proxy, because the proxy also requests progress for
    /// its own purposes, and would forward the notifications to clients that never asked for them.
    pub(super) fn new(frontend: &Frontend, is_proxy: bool) -> Self {
        let is_enabled = !is_proxy && frontend.config.has(Gate::EagerWatchProgress);
        Self { is_enabled, task: None }
    }

    /// Handles a progress request, and replaces the open window with a new one.
    pub(super) fn on_request(&mut self, frontend: &Arc<Frontend>, stream: &Arc<Stream>) {
        self.close();
        if self.is_enabled && stream.accepts_notifications(NOTIFICATIONS_MAX) {
            // Read before the response is queued, so that no revision falls between the response and the window.
            let revision = frontend.latest().member.hub.current_revision();
            let frontend = Arc::clone(frontend);
            let stream = Arc::clone(stream);
            let window = async move { run(&stream, &frontend.progress_budget, revision).await };
            self.task = Some(tokio::task::spawn_local(window));
        }
        stream.progress();
    }

    fn close(&mut self) {
        if let Some(task) = self.task.take() {
            task.abort();
        }
    }
}

impl Drop for ProgressWindow {
    fn drop(&mut self) {
        self.close();
    }
}

/// Notifies the watchers of revisions above `revision` until the window closes.
async fn run(stream: &Stream, budget: &ProgressBudget, mut revision: i64) {
    let end = Instant::now() + WINDOW;
    let mut remaining = NOTIFICATIONS_MAX;
    while remaining > 0 && Instant::now() < end {
        let changed = poll_fn(|cx| stream.poll_revision(cx, revision));
        let Ok(current) = timeout_at(end, changed).await else { return };
        revision = current;
        let count = stream.notifications_due().min(remaining);
        if count > 0 {
            let now = Instant::now();
            let Some(send_at) = budget.reserve(now, revision, count, end) else { return };
            // Do not sleep unless necessary, because a timer rounds up to the next full millisecond.
            if send_at > now {
                sleep_until(send_at).await;
            }
            stream.notify_progress(count);
            remaining -= count;
        }
        sleep(INTERVAL_MIN).await;
    }
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;
    use std::task::{Context, Waker};

    use bytes::Bytes;
    use etched_mvcc::{Record, RecordsError, Revision};
    use etched_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest};
    use etched_proto::mvccpb::KeyValue;
    use etched_watch::{EventStore, Hub, Limits};
    use prost::Message as _;

    use super::*;

    /// A history stub for watchers that are always synced and need no previous values.
    struct NoHistory;

    impl EventStore for NoHistory {
        fn compact_revision(&self) -> i64 {
            0
        }

        fn scan(
            &self,
            _: i64,
            _: i64,
            _: &mut dyn FnMut(Revision, Record) -> ControlFlow<()>,
        ) -> Result<(), RecordsError> {
            Ok(())
        }

        fn kv_at(&self, _: &[u8], _: i64) -> Result<Option<Bytes>, RecordsError> {
            Ok(None)
        }
    }

    /// Opens a window at revision 1, and writes another key after each of the `pauses`, given in milliseconds. Returns
    /// the revisions of the notifications.
    async fn notified(watchers: usize, pauses: &[u64]) -> Vec<i64> {
        notified_with(&ProgressBudget::default(), watchers, pauses).await
    }

    async fn notified_with(budget: &ProgressBudget, watchers: usize, pauses: &[u64]) -> Vec<i64> {
        let (hub, _) = Hub::new(1, 0);
        let limits = Limits { outbox_bytes: 1 << 20, fragment_bytes: 1 << 20, group: 0 };
        let stream = hub.open_stream(limits);
        let request =
            WatchCreateRequest { key: "quiet".into(), progress_notify: true, ..Default::default() };
        for _ in 0..watchers {
            stream.create(&request).unwrap();
        }
        let writes = async {
            for (revision, pause) in (2..).zip(pauses) {
                sleep(Duration::from_millis(*pause)).await;
                let value = KeyValue { key: "other".into(), ..Default::default() };
                let record = Record { tombstone: false, bytes: value.encode_to_vec().into() };
                hub.notify(&[(Revision::start_of(revision), record)], &NoHistory)
                    .unwrap()
                    .wake_all();
            }
        };
        tokio::join!(run(&stream, budget, 1), writes);
        let mut responses = Vec::new();
        let cx = Context::from_waker(Waker::noop());
        let header = ResponseHeader::default();
        assert!(stream.poll_responses(&cx, &header, usize::MAX, &mut responses).is_ready());
        responses[watchers..]
            .iter()
            .map(|response| response.head.header.unwrap().revision)
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn each_revision_is_reported_until_the_window_closes() {
        assert_eq!(notified(1, &[10, 50, 50, 50]).await, [2, 3, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_store_sends_no_notifications() {
        assert!(notified(1, &[]).await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn rapid_revisions_are_coalesced_into_the_last() {
        assert_eq!(notified(1, &[10, 1, 0, 0]).await, [2, 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn busy_member_notifies_once_per_tick() {
        let budget = ProgressBudget::default();
        let now = Instant::now();
        // The thousand revisions before the window use up the tokens for immediate notifications.
        budget.reserve(now, -1000, 1, now + WINDOW);
        let revisions = notified_with(&budget, 1, &[1; 150]).await;
        assert_eq!(revisions.len(), 12, "{revisions:?}");
        assert!(revisions.windows(2).all(|pair| pair[1] - pair[0] <= 11), "{revisions:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn one_request_causes_a_limited_number_of_notifications() {
        assert_eq!(notified(30, &[5; 20]).await.len(), NOTIFICATIONS_MAX);
    }
}
