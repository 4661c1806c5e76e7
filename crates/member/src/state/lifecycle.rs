//! Where a member is between its start and its stop.

use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use tokio::sync::watch::Sender;

use crate::state::background::Threads;
use crate::state::clock;

pub(crate) struct Lifecycle {
    pub(crate) started: Instant,
    /// Whether the cluster knows this member's name and URLs. After that the server accepts clients.
    pub(crate) published: Sender<bool>,
    /// Whether the server accepts clients before that.
    pub(crate) serves_early: AtomicBool,
    /// Whether the gRPC health service reports that this server serves.
    pub(crate) serving: Sender<bool>,
    /// Whether there has been no leader for several election timeouts.
    pub(crate) leaderless: Sender<bool>,
    /// Set when raft has installed a snapshot of the leader. The member then restarts on it.
    pub(crate) restart_on_snapshot: Sender<bool>,
    /// Whether this member was removed from its cluster, for good.
    pub(crate) removed: Sender<bool>,
    /// Threads for single jobs. A stop waits for them.
    pub(crate) threads: Threads,
}

impl Lifecycle {
    pub(crate) fn begin() -> Self {
        Self {
            started: clock::now(),
            published: Sender::new(false),
            serves_early: false.into(),
            serving: Sender::new(true),
            leaderless: Sender::new(false),
            restart_on_snapshot: Sender::new(false),
            removed: Sender::new(false),
            threads: Threads::default(),
        }
    }

    /// Time since the start. This is the clock of the lessor.
    pub(crate) fn now(&self) -> Duration {
        clock::since(self.started)
    }
}
