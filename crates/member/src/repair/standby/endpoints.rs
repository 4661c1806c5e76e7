//! The HTTP responses of a member in standby, and the peers that have contacted it.

use std::sync::atomic::{AtomicU64, Ordering};

use etched_prometheus::Family;
use parking_lot::Mutex;

use crate::lifecycle::{Phase, Transition, WaitReason};
use crate::repair::evidence::damage::DataFault;
use crate::repair::evidence::files::PastRepair;
use crate::repair::evidence::repair_state::{metrics, render_free_space};
use crate::repair::evidence::unknown_peers::UnknownPeers;
use crate::repair::protocol::ticket::Ticket;
use crate::repair::protocol::{Standby, Status};

/// The state shared between the standby loop and the listeners.
pub struct StandbyEndpoints {
    pub(super) standby: Mutex<Standby>,
    phase: Mutex<Phase>,
    past_repairs: Vec<PastRepair>,
    free_bytes: AtomicU64,
    pub callers: UnknownPeers,
}

impl StandbyEndpoints {
    pub(super) fn new(
        standby: Standby,
        fault: Option<&DataFault>,
        past_repairs: Vec<PastRepair>,
    ) -> Self {
        let transition = fault.map(|fault| match fault {
            DataFault::Damage(damage) => Transition::Repair(damage.kind),
            DataFault::OlderCopy(_) => Transition::Wait(WaitReason::OlderCopy),
            DataFault::OtherHistory { .. } => Transition::Wait(WaitReason::OtherHistory),
            DataFault::Outvoted(_) => Transition::Wait(WaitReason::Outvoted),
            DataFault::FullDisk(_) => Transition::Wait(WaitReason::FullDisk),
        });
        Self {
            standby: Mutex::new(standby),
            phase: Mutex::new(transition.into_iter().fold(Phase::Starting, Phase::next)),
            past_repairs,
            free_bytes: u64::MAX.into(),
            callers: UnknownPeers::default(),
        }
    }

    pub fn phase(&self) -> Phase {
        *self.phase.lock()
    }

    /// The response at [`STATUS`](crate::repair::protocol::STATUS).
    pub fn status(&self) -> String {
        serde_json::to_string(&Status::Standby(self.standby.lock().clone())).unwrap_or_default()
    }

    /// Returns the body for `/metrics`. It includes etcd's leader gauge, so that the usual etcd alert fires.
    pub fn metrics(&self) -> String {
        let phase = self.phase();
        let is_damaged = self.standby.lock().damage.is_some();
        let mut text = metrics(&self.past_repairs, is_damaged && phase.expects_help());
        phase.render(&mut text);
        render_free_space(&mut text, self.free_bytes.load(Ordering::Relaxed));
        Family::new(
            &mut text,
            "etcd_server_has_leader",
            "gauge",
            "1 if this member knows a leader, otherwise 0.",
        )
        .sample("", 0);
        text
    }

    pub(super) fn advance(&self, transition: Transition) {
        let mut phase = self.phase.lock();
        *phase = phase.next(transition);
    }

    pub(super) fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Creates the ticket for a request to the member at `helper`, and invalidates the previous ticket.
    pub(super) fn ticket_for(&self, helper: &[String]) -> Ticket {
        let ticket = Ticket::random();
        self.standby.lock().digest = ticket.digest(helper);
        ticket
    }

    pub(super) fn nonce(&self) -> u64 {
        self.standby.lock().nonce
    }
}
