//! The state that all connections to one peer share: its URLs, whether it is active, and its metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Error;
use crate::local::{Hex, LocalMember};
use crate::metrics::PeerMetrics;
use crate::url::{PeerUrl, Picker};
use crate::wire::kind_name;

/// The state that all connections to one peer share.
pub(crate) struct Link {
    pub(crate) id: u64,
    pub(crate) local: Arc<LocalMember>,
    pub(crate) picker: Picker,
    pub(crate) status: Status,
    pub(crate) metrics: Arc<PeerMetrics>,
    /// Whether a snapshot is being sent.
    pub(crate) snapshot_in_flight: AtomicBool,
    /// Whether the peer accepts snapshots as rows, according to its last message or stream request.
    pub(crate) accepts_rows: AtomicBool,
    /// Number of open streams, counting both directions.
    streams: AtomicUsize,
}

/// Number of streams on a healthy link: two types in each direction.
const STREAMS: usize = 4;

/// Counts a stream as open until this guard is dropped.
pub(crate) struct StreamGuard(Arc<Link>);

impl StreamGuard {
    pub(crate) fn new(link: &Arc<Link>) -> Self {
        link.streams.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(link))
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Link {
    pub(crate) fn new(local: &Arc<LocalMember>, id: u64, urls: Vec<PeerUrl>) -> Arc<Self> {
        let metrics = local.metrics.peer(id);
        let status = Status::new(id, Arc::clone(&metrics));
        let local = Arc::clone(local);
        let picker = Picker::new(urls);
        let snapshot_in_flight = AtomicBool::new(false);
        let accepts_rows = AtomicBool::new(false);
        let streams = AtomicUsize::new(0);
        Arc::new(Self {
            id,
            local,
            picker,
            status,
            metrics,
            snapshot_in_flight,
            accepts_rows,
            streams,
        })
    }

    pub(crate) fn has_streams(&self) -> bool {
        self.streams.load(Ordering::Relaxed) > 0
    }

    /// Reports that a connection to `url` failed.
    pub(crate) fn report_failure(&self, url: &PeerUrl, source: &str, action: &str, error: &Error) {
        self.picker.unreachable(url);
        // A request can fail long after it started. If all streams have opened in the meantime, leave the peer active,
        // because no later event would mark it active again.
        if self.streams.load(Ordering::Relaxed) < STREAMS {
            self.status.deactivate(source, action, error);
        }
    }

    /// Reports a message that was dropped because its queue was full.
    pub(crate) fn report_dropped(&self, kind: i32) {
        tracing::warn!(
            "message-type" = kind_name(kind),
            "local-member-id" = %Hex(self.local.config.id),
            "remote-peer-id" = %Hex(self.id),
            "remote-peer-active" = self.status.active_since().is_some(),
            "dropped internal Raft message since sending buffer is full"
        );
        self.metrics.sent_failures.inc();
        self.local.raft.report_unreachable(self.id);
    }
}

/// Whether a peer can be reached. As in etcd, the latest event on any of its connections decides.
pub(crate) struct Status {
    id: u64,
    metrics: Arc<PeerMetrics>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    since: Option<Instant>,
    /// The peer was removed. Late reports from its tasks are ignored.
    ended: bool,
}

impl Status {
    pub(crate) fn new(id: u64, metrics: Arc<PeerMetrics>) -> Self {
        Self { id, metrics, state: Mutex::default() }
    }

    /// Marks the peer active after a successful send or receive.
    pub(crate) fn activate(&self) {
        let mut state = self.state.lock();
        if state.since.is_none() && !state.ended {
            state.since = Some(Instant::now());
            self.metrics.active.set(1);
            tracing::info!("peer-id" = %format!("{:x}", self.id), "peer became active");
        }
    }

    /// Marks the peer inactive because `action` failed on `source`.
    pub(crate) fn deactivate(&self, source: &str, action: &str, reason: &dyn std::fmt::Display) {
        let id = format!("{:x}", self.id);
        let error = format!("failed to {action} {id} on {source} ({reason})");
        // The metric changes under the lock, so that it cannot overwrite a later activation.
        let mut state = self.state.lock();
        if state.since.take().is_none() {
            tracing::debug!("peer-id" = id, error, "peer deactivated again");
            return;
        }
        self.metrics.active.set(0);
        self.metrics.disconnected.inc();
        tracing::warn!("peer-id" = id, error, "peer became inactive (message send to peer failed)");
    }

    pub(crate) fn set_stream_failure(&self, cause: Option<&'static str>) {
        let state = self.state.lock();
        self.metrics.set_stream_failure(cause.filter(|_| !state.ended));
    }

    /// Marks the peer as removed.
    pub(crate) fn end(&self) {
        let mut state = self.state.lock();
        state.ended = true;
        self.metrics.set_stream_failure(None);
        if state.since.take().is_some() {
            self.metrics.active.set(0);
        }
    }

    pub(crate) fn active_since(&self) -> Option<Instant> {
        self.state.lock().since
    }
}
