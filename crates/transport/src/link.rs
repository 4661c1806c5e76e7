//! The state that all connections to one peer share: its URLs, whether it is active, and its metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::Error;
use crate::local::{Hex, LocalMember};
use crate::metrics::PeerMetrics;
use crate::status::Status;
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
