//! The threads that compute handshakes, and the order in which callers get them.
//!
//! ```text
//! step ──> lane, by source address and stage ──a few at a time──> the pool's queue ──> worker
//! ```
//! One certificate chain can cost a hundred signature checks. In a single queue, a flood of such chains would delay a
//! restarted peer beyond its dial timeout. Each lane therefore has only a few places in the pool's queue.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use etched_system::pool::{Pool, Task};
use tokio::sync::Semaphore;

use super::error::HandshakeError;

/// Source addresses are hashed into this many groups. Each group has one lane per stage.
const ADDRESS_GROUPS: usize = 64;
/// A lane's places in the pool, per worker: one for a running step, and one that keeps the worker busy afterwards.
/// Further steps wait in the lane until their handshake times out.
const PERMITS_PER_WORKER: usize = 2;

/// How far a handshake has advanced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The server has not yet answered the ClientHello.
    Hello,
    /// The client replies, with its certificates if it has any.
    Reply,
    /// The reply is longer than an ordinary chain needs.
    LongReply,
}

pub(super) struct Workers {
    pool: Arc<Pool>,
    lanes: Vec<[Arc<Semaphore>; 3]>,
    hasher: RandomState,
}

impl Workers {
    /// Uses at most half of the cores, so that a flood leaves the others to established connections.
    pub(super) fn new() -> Self {
        let threads = (etched_system::cores() / 2).max(1);
        let lane = |_| Arc::new(Semaphore::new(PERMITS_PER_WORKER * threads));
        Self {
            pool: Pool::new("handshakes", threads),
            lanes: (0..ADDRESS_GROUPS).map(|_| std::array::from_fn(lane)).collect(),
            hasher: RandomState::new(),
        }
    }

    /// Runs one step of a handshake. A step that is cancelled before it starts never runs.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        remote: Option<SocketAddr>,
        stage: Stage,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, HandshakeError> {
        // The semaphore is never closed, so there is no error.
        let permit = Arc::clone(self.lane(remote, stage)).acquire_owned().await;
        let task = Task::new(move || {
            let _permit = permit;
            step()
        });
        if self.pool.submit(&task).is_err() {
            // The process is at its thread limit. Refusing every connection would be worse than delaying others.
            task.run();
        }
        let panicked = || HandshakeError::Other("the handshake has panicked".to_owned());
        task.result().await.ok_or_else(panicked)
    }

    pub(super) fn lane(&self, remote: Option<SocketAddr>, stage: Stage) -> &Arc<Semaphore> {
        let hash = self.hasher.hash_one(remote.map(|remote| remote.ip()));
        &self.lanes[hash as usize % ADDRESS_GROUPS][stage as usize]
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.pool.stop(Duration::ZERO);
    }
}
