//! How this member identifies itself and its log in requests to peers.

use std::sync::Arc;

use etched_proto::MemberId;
use etched_settings::{Config, Gate};
use etched_transport::Recipient;

use crate::peers::links::PeerHandles;
use crate::peers::links::client::PeerClient;
use crate::repair::evidence::history::LogHistory;
use crate::repair::evidence::repair_state::RepairState;
use crate::repair::protocol::Caller;
use crate::state::cluster::SharedCluster;

/// The IDs and the log history that this member presents to its peers.
pub struct Identity {
    pub(super) cluster_id: u64,
    pub(super) member_id: MemberId,
    pub(super) config: Arc<Config>,
    pub(super) cluster: SharedCluster,
    pub(super) repair: Arc<RepairState>,
    pub(super) peers: Arc<PeerHandles>,
}

impl Identity {
    pub(crate) const fn as_caller(&self) -> Caller {
        Caller { cluster_id: self.cluster_id, member_id: self.member_id.get() }
    }

    pub(crate) fn history(&self) -> LogHistory {
        let mut history = self.repair.history.lock().clone();
        let cluster = self.cluster.read();
        let served = cluster.members.values().filter(|member| !member.client_urls.is_empty());
        history.served = served.map(|member| member.id).collect();
        history
    }

    /// Returns the header that carries this member's history to its peers.
    pub fn history_header(&self) -> Option<String> {
        self.config.has(Gate::SelfRepair).then(|| serde_json::to_string(&self.history()).ok())?
    }

    /// A client that accepts responses only from the member `member_id`.
    pub(crate) fn client_for(&self, member_id: u64) -> PeerClient {
        let cluster_id = self.cluster_id;
        let history = self.history_header();
        self.peers.client.for_recipient(Recipient {
            cluster_id,
            member_id,
            history,
            needs_proof: true,
        })
    }
}
