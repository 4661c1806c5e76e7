//! Whether a peer can be reached, judged by its connections.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::metrics::PeerMetrics;

/// The status shared by all connections to a peer. As in etcd, the latest event on any connection determines it.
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
