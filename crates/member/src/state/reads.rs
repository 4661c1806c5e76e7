//! Waits for a read index or for a leader. The caller then reads the store itself.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etched_apply::error::Error;
use etched_member_metrics::Metrics;
use etched_settings::{Config, Gate};
use tokio::sync::oneshot;

use crate::lifecycle::{Lifecycle, Phase};
use crate::network_thread::deadlines::{Elapsed, with_deadline};
use crate::raft::interface::event::Event;
use crate::raft::interface::handle::RaftHandle;
use crate::state::clock;
use crate::state::on_cancel::OnCancel;

/// A read that is canceled after waiting this long counts as slow. etcd retries its read index request after the same
/// time.
const SLOW_READ_INDEX: Duration = Duration::from_millis(500);

/// Makes reads of the local state linearizable.
pub struct Reads {
    pub(super) config: Arc<Config>,
    pub(super) raft: Arc<RaftHandle>,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) metrics: Arc<Metrics>,
}

impl Reads {
    /// Waits until a read of the local store is linearizable.
    ///
    /// A single member does not wait, because it has applied all acknowledged writes
    /// (`docs/decisions/0002-reads-of-a-sole-voter.md`). In a larger cluster, all reads that this thread starts in one
    /// scheduler turn share one read index.
    ///
    /// # Errors
    /// [`Error::Timeout`], including when there is no leader; [`Error::Stopped`].
    pub async fn wait_for_linearizable_read(&self) -> Result<(), Error> {
        if self.raft.status.is_sole_leader.load(Ordering::Acquire) {
            return Ok(());
        }
        let phase = self.lifecycle.phase();
        // Do not wait during `CatchingUp`: clients are not accepted yet, so the read is internal.
        if !phase.is_published() && phase != Phase::CatchingUp {
            Box::pin(self.wait_until_published()).await?;
        }
        self.wait_for_raft_thread().await
    }

    /// Waits until the member is published. Only the commit of one of its own entries proves that the member has the
    /// cluster's log. If the peers were restored, the member may be ahead of their log, and every read index would then
    /// appear to be applied already.
    async fn wait_until_published(&self) -> Result<(), Error> {
        let waited =
            tokio::time::timeout(self.config.request_timeout(), self.lifecycle.published()).await;
        waited.map_err(|_| Error::Timeout)
    }

    /// Waits for a response from the raft thread, even if this member is the only voter. A response shows that writes
    /// work too.
    ///
    /// # Errors
    /// As [`Self::wait_for_linearizable_read`].
    pub async fn wait_for_raft_thread(&self) -> Result<(), Error> {
        // Boxed to keep the future of a read small. Reads on a single member never reach this code.
        let response = Box::pin(async {
            let started = clock::now();
            let cancelled = OnCancel(|| {
                let is_slow = clock::since(started) >= SLOW_READ_INDEX;
                self.metrics.slow_read_indexes.inc_by(is_slow.into());
            });
            let response = self.raft.mailbox().read_index(self.config.request_timeout()).await;
            cancelled.disarm();
            response
        })
        .await;
        match response {
            Ok(()) => {}
            Err(Error::Timeout) => self.metrics.slow_read_indexes.inc(),
            Err(_) => self.metrics.read_indexes_failed.inc(),
        }
        response
    }

    /// Waits until a quorum has confirmed the leader, without waiting for apply. Returns the leases that unapplied
    /// entries grant or revoke, in ascending order.
    ///
    /// # Errors
    /// The same as [`Self::wait_for_linearizable_read`].
    pub(crate) async fn confirm_leader(&self) -> Result<Vec<i64>, Error> {
        if self.raft.status.is_sole_leader.load(Ordering::Acquire) {
            return Ok(Vec::new());
        }
        let (sender, receiver) = oneshot::channel();
        self.raft.mailbox().send(Event::Renew(sender));
        let deadline = tokio::time::Instant::now() + self.config.request_timeout();
        let confirmed =
            with_deadline(Some(deadline), receiver).await.map_err(|Elapsed| Error::Timeout)?;
        confirmed.map_err(|_| Error::Stopped)
    }

    /// Returns whether there is a leader. If the previous leader was lost recently, first waits for the election, for
    /// up to one election timeout after the loss.
    pub async fn has_leader_soon(&self) -> bool {
        let leaderless_since = self.raft.status.leaderless_since.load(Ordering::Acquire);
        if leaderless_since == 0 || !self.config.has(Gate::FastFailover) {
            return self.raft.leader().is_some();
        }
        let deadline = self.lifecycle.started
            + Duration::from_nanos(leaderless_since)
            + self.config.election_timeout;
        self.raft.wait_for_leader(deadline.into(), |leader| leader.is_some()).await
    }
}
