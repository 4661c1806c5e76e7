//! The handles through which a member communicates with its peers, and the data received from them.

pub mod calls;
pub mod client;
pub mod message_budget;
pub mod network;
pub mod received_snapshots;

use std::sync::Arc;

use etched_system::Budgets;
use tokio::sync::Semaphore;

use client::PeerClient;
use message_budget::MessageBudget;
use network::Network;
use received_snapshots::ReceivedSnapshots;

pub struct PeerHandles {
    /// Sends all requests other than raft messages.
    pub(crate) client: PeerClient,
    /// Sends raft's messages.
    pub(crate) network: Box<dyn Network>,
    /// Limits the peer messages that are queued for the raft thread.
    pub(crate) incoming: MessageBudget,
    /// Received snapshots that raft may install.
    pub(crate) received: ReceivedSnapshots,
    /// Limits how many hashes are computed concurrently for peers.
    pub(crate) hash_permits: Arc<Semaphore>,
}

impl PeerHandles {
    pub(crate) fn new(
        client: PeerClient,
        network: Box<dyn Network>,
        hashes_max: usize,
        budgets: Budgets,
    ) -> Self {
        Self {
            client,
            network,
            incoming: MessageBudget::new(budgets.peer_messages),
            received: ReceivedSnapshots::default(),
            hash_permits: Arc::new(Semaphore::new(hashes_max)),
        }
    }

    /// Removes and returns the snapshots that the member has received.
    pub fn take_received_snapshots(&self) -> ReceivedSnapshots {
        self.received.take()
    }

    /// The connections to other members. None in tests without sockets.
    pub fn transport(&self) -> Option<&etched_transport::Transport> {
        self.network.transport()
    }

    /// Returns the time since which the peer has been continuously connected.
    pub fn active_since(&self, id: u64) -> Option<std::time::Instant> {
        self.network.active_since(id)
    }
}
