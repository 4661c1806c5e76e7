//! Bounds the number of connections in one stage of the handshake.
//!
//! A new connection is never refused or delayed. The oldest is closed instead, so stalled callers cannot block others.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::error::HandshakeError;

/// The connections in one stage, oldest first.
#[derive(Default)]
pub(super) struct PendingConnections<const LIMIT: usize>(Mutex<WaitQueue>);

#[derive(Default)]
struct WaitQueue {
    /// Dropping a sender cancels that connection's wait.
    waiters: BTreeMap<u64, oneshot::Sender<()>>,
    next: u64,
}

impl<const LIMIT: usize> PendingConnections<LIMIT> {
    /// Runs a stage of one connection. Fails if too many connections are in this stage, and this one is the oldest.
    pub(super) async fn wait_for<T>(
        &self,
        stage: impl Future<Output = T>,
    ) -> Result<T, HandshakeError> {
        let (guard, dropped) = self.enter();
        let waited = tokio::select! {
            biased;
            output = stage => Ok(output),
            _ = dropped => {
                let reason = "too many connections wait for their handshake";
                Err(HandshakeError::Other(reason.to_owned()))
            }
        };
        drop(guard);
        waited
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.0.lock().waiters.len()
    }

    pub(super) fn enter(&self) -> (PendingGuard<'_>, oneshot::Receiver<()>) {
        let (sender, dropped) = oneshot::channel();
        let mut waiting = self.0.lock();
        if waiting.waiters.len() >= LIMIT {
            waiting.waiters.pop_first();
        }
        let number = waiting.next;
        waiting.next += 1;
        waiting.waiters.insert(number, sender);
        (PendingGuard { queue: &self.0, number }, dropped)
    }
}

/// An entry among the waiting connections. Dropping it removes the entry.
pub(super) struct PendingGuard<'a> {
    queue: &'a Mutex<WaitQueue>,
    number: u64,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.queue.lock().waiters.remove(&self.number);
    }
}
