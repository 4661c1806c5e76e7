//! The way to the raft thread, and what other threads can learn from it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use etched_apply::fatal::Fatal;
use etched_budgets::Budgets;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::network_thread::Mailbox;
use crate::raft::state::event::Event;
use crate::raft::state::inbox::Inbox;
use crate::raft::state::status::RaftStatus;
use crate::state::request_id::IdGenerator;

pub(crate) struct RaftHandle {
    pub(crate) inbox: Inbox<Event>,
    /// One for each network thread.
    pub(crate) mailboxes: Vec<Arc<Mailbox>>,
    pub(crate) status: RaftStatus,
    pub(crate) ids: IdGenerator,
    /// Woken when this member begins to lead: the first entry of its term is applied.
    pub(crate) became_leader: Notify,
    /// Woken when the leader has changed, or when there is none any more.
    pub(crate) leader_changed: Notify,
    /// Woken when an entry that raises an alarm is applied.
    pub(crate) alarm_raised: Notify,
    /// Entries up to this index are older than this start. Their changes are not logged again.
    pub(crate) replayed: u64,
    /// The memory for entries on their way, and for the other uses of this member.
    pub(crate) budgets: Budgets,
}

impl RaftHandle {
    pub(crate) fn new(
        network_threads: usize,
        ids: IdGenerator,
        replayed: u64,
        budgets: Budgets,
    ) -> Self {
        Self {
            inbox: Inbox::new(),
            mailboxes: (0..network_threads).map(|_| Arc::default()).collect(),
            status: RaftStatus::default(),
            ids,
            became_leader: Notify::new(),
            leader_changed: Notify::new(),
            alarm_raised: Notify::new(),
            replayed,
            budgets,
        }
    }

    /// The leader's id; 0 when there is none.
    pub(crate) fn leader(&self) -> u64 {
        self.status.leader.load(Ordering::Acquire)
    }

    /// Stops this member with an error.
    pub(crate) fn fail(&self, error: Fatal) {
        self.inbox.push(Event::Failed(Box::new(error)));
    }

    /// Waits until the id of the leader `fits`; 0 is no leader. Returns false at the deadline.
    pub(crate) async fn wait_for_leader(
        &self,
        deadline: Instant,
        fits: impl Fn(u64) -> bool,
    ) -> bool {
        loop {
            let changed = self.leader_changed.notified();
            if fits(self.leader()) {
                return true;
            }
            if timeout_at(deadline, changed).await.is_err() {
                return false;
            }
        }
    }
}
