//! The methods through which the services and the server query and control a member's threads. The channels stay
//! private to this crate.

use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use etched_apply::error::Error;
use etched_apply::fatal::Fatal;
use etched_apply::raft_request::{self, RequestKind};
use etched_apply::response::Outcome;
use etched_cluster::member::Member;
use etched_transport::Recipient;
use tokio::sync::oneshot;

use crate::lifecycle::{Cause, Failure};
use crate::network_thread;
use crate::peers::links::client::PeerClient;
use crate::raft::interface::event::{Event, Waiter};
use crate::repair::evidence::damage::{Damage, DamageKind, DataFault};
use crate::repair::evidence::history::LogHistory;
use crate::repair::evidence::protocol::Caller;
use crate::state::gate::Gate;
use crate::state::member::MemberState;

impl MemberState {
    /// Proposes a request on behalf of the server, immediately and without a timeout.
    pub fn propose_as_server(&self, kind: RequestKind, body: &[u8]) -> oneshot::Receiver<Outcome> {
        let id = self.raft.next_id();
        let data = raft_request::encode_with_caller(id, &self.auth.internal_caller(), kind, body);
        let (sender, outcome) = oneshot::channel();
        let waiter = Some(Waiter { thread: network_thread::current(), sender });
        self.raft.inbox.push(Event::Propose { id, data, waiter });
        outcome
    }

    /// Waits until the database file has all changes that a client may have seen.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn commit_now(&self) -> Result<(), Error> {
        // Reads and watches can see a change before its apply batch ends. The flusher receives the change only at that
        // point, usually within a millisecond.
        let visible = self.raft.status.visible.load(Acquire);
        while self.raft.status.handed_to_flusher.load(Acquire) < visible {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.store.flush.commit_now().await.map_err(|_| Error::Stopped)
    }

    /// Returns all members, sorted by id.
    pub fn members(&self) -> Vec<Member> {
        self.cluster().members.values().cloned().collect()
    }

    pub(crate) const fn as_caller(&self) -> Caller {
        Caller { cluster_id: self.cluster_id, member_id: self.member_id }
    }

    /// The time since 1970, by the member's clock.
    pub(crate) fn unix_time(&self) -> Duration {
        self.repair.unix_start + self.now()
    }

    pub(crate) fn history(&self) -> LogHistory {
        let mut history = self.repair.history.lock().clone();
        let cluster = self.cluster();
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

    /// Stops this member because its data is inconsistent with its peers'.
    pub(crate) fn stop_for(&self, finding: DataFault) {
        self.raft.fail(Fatal::Unfit(self.repair.fault.get_or_init(|| finding).to_string()));
    }

    /// Called when an essential thread has exited. Any reader can detect damage, after which the store rejects all
    /// other readers too. The store is therefore checked for the cause first.
    pub fn fail(&self, error: &dyn std::fmt::Display) {
        let damage = self
            .store
            .damage()
            .map(|reason| DataFault::Damage(Damage { kind: DamageKind::Store, reason }));
        let cause = match damage.or_else(|| self.repair.fault.get().cloned()) {
            Some(finding) => Cause::Data(finding),
            None if self.store.has_failed_for_space() => Cause::NoSpace,
            None => Cause::Other,
        };
        self.lifecycle.fail(Failure { cause, message: error.to_string() });
    }

    /// Returns the peers that have asked this member for help with their repair.
    pub fn peers_under_repair(&self) -> Vec<u64> {
        self.repair.peers_under_repair(|id| self.peers.active_since(id))
    }

    /// Returns the peers in standby, each with its reason. A peer reports once per survey, which takes up to three
    /// election timeouts.
    pub fn peers_waiting(&self) -> Vec<(u64, &'static str)> {
        let recent = self.config.request_timeout() + self.config.election_timeout;
        self.repair.peers_waiting(recent, |id| self.peers.active_since(id))
    }

    /// Returns whether there is a leader. If the previous leader was lost recently, first waits for the election, for
    /// up to one election timeout after the loss.
    pub async fn has_leader_soon(&self) -> bool {
        let lost = self.raft.status.leaderless_since.load(Acquire);
        if lost == 0 || !self.config.has(Gate::FastFailover) {
            return self.leader().is_some();
        }
        let deadline =
            self.lifecycle.started + Duration::from_nanos(lost) + self.config.election_timeout;
        self.raft.wait_for_leader(deadline.into(), |leader| leader.is_some()).await
    }
}
