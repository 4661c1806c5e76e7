//! The repair state of a running member, and its metrics.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use etched_prometheus::Family;
use etched_settings::Config;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::damage::{DamageKind, DataFault};
use super::files::{PastRepair, PeersFile};
use super::first_contact::FirstContact;
use super::forks::Forks;
use super::history::LogHistory;
use super::removed_members::Removals;
use super::rolling::RollingHashes;
use super::unknown_peers::UnknownPeers;
use crate::repair::protocol::ticket::{self, JoinSecret};
use crate::state::clock;

/// How long a peer counts as under repair after its last request. A peer sends no requests while it starts up on its
/// new store.
const UNDER_REPAIR_TTL: Duration = Duration::from_secs(30);

/// The state that a running member keeps to repair itself and its peers.
#[derive(Debug)]
pub struct RepairState {
    /// The fault that stopped this member after a comparison with its peers.
    pub(crate) fault: OnceLock<DataFault>,
    pub past_repairs: Vec<PastRepair>,
    /// Distinguishes this run of the member from other runs.
    pub(crate) nonce: u64,
    pub(crate) secret: Option<JoinSecret>,
    /// The local history. [`LogHistory::served`] is left empty, because it is derived from the member list.
    pub(crate) history: Mutex<LogHistory>,
    pub(crate) forks: Forks,
    pub(crate) first_contact: FirstContact,
    pub(crate) removals: Mutex<Removals>,
    pub(crate) promotes_itself: AtomicBool,
    /// Notified when the history or the list of removals changes.
    pub(crate) changed: Notify,
    /// Notified when a peer that sends a log history connects.
    pub(crate) peer_connected: Notify,
    /// Notified when apply rejects an entry that an older etcd member may have applied.
    pub(crate) disputed: Notify,
    /// Processes with a different history that are not members of this cluster.
    pub(crate) unknown_peers: UnknownPeers,
    pub(crate) hashes: Mutex<RollingHashes>,
    /// The highest index that each peer is known to have applied. A peer's log must never end before that index.
    pub(crate) applied: Mutex<BTreeMap<u64, u64>>,
    /// Allows only one join at a time.
    pub(crate) join_permit: Semaphore,
    /// When each other member was last known to be under repair.
    under_repair: Mutex<BTreeMap<u64, Instant>>,
    /// For each peer in standby: the time of its last report, and the reason why it is waiting.
    waiting: Mutex<BTreeMap<u64, (Instant, &'static str)>>,
    /// Allows only one store transfer at a time.
    pub(crate) send_permit: Arc<Semaphore>,
    /// Allows only one hash of the whole store to be computed at a time.
    pub(crate) hash_permit: Arc<Semaphore>,
}

impl RepairState {
    /// Creates the repair state. The history in `saved` must be valid for the member's WAL.
    pub(crate) fn new(
        saved: PeersFile,
        past_repairs: Vec<PastRepair>,
        secret: Option<JoinSecret>,
    ) -> Self {
        let mut history = saved.history;
        history.served.clear();
        Self {
            fault: OnceLock::new(),
            past_repairs,
            nonce: ticket::nonce(),
            secret,
            history: Mutex::new(history),
            removals: Mutex::new(saved.removals),
            promotes_itself: saved.promotes_itself.into(),
            forks: Forks::default(),
            first_contact: FirstContact::default(),
            changed: Notify::new(),
            peer_connected: Notify::new(),
            disputed: Notify::new(),
            unknown_peers: UnknownPeers::default(),
            hashes: Mutex::default(),
            applied: Mutex::default(),
            join_permit: Semaphore::new(1),
            under_repair: Mutex::default(),
            waiting: Mutex::default(),
            send_permit: Arc::new(Semaphore::new(1)),
            hash_permit: Arc::new(Semaphore::new(1)),
        }
    }

    pub(crate) fn mark_under_repair(&self, member_id: u64) {
        self.under_repair.lock().insert(member_id, clock::now());
    }

    pub(crate) fn mark_waiting(&self, member_id: u64, reason: &'static str) {
        self.waiting.lock().insert(member_id, (clock::now(), reason));
    }

    /// Returns the peers that recently reported being in standby and have not connected since, each with its reason.
    pub fn peers_waiting(
        &self,
        config: &Config,
        connected_since: impl Fn(u64) -> Option<Instant>,
    ) -> Vec<(u64, &'static str)> {
        // A peer reports once per survey, which takes up to three election timeouts.
        let ttl = config.request_timeout() + config.election_timeout;
        let mut waiting = self.waiting.lock();
        waiting.retain(|id, (reported, _)| {
            clock::since(*reported) < ttl
                && connected_since(*id).is_none_or(|since| since <= *reported)
        });
        waiting.iter().map(|(id, (_, reason))| (*id, *reason)).collect()
    }

    /// Returns the peers that recently asked for help. `connected_since` returns when a peer's connection was
    /// established.
    pub fn peers_under_repair(&self, connected_since: impl Fn(u64) -> Option<Instant>) -> Vec<u64> {
        let mut under_repair = self.under_repair.lock();
        under_repair.retain(|id, marked_at| {
            let has_reconnected = connected_since(*id).is_some_and(|since| since > *marked_at);
            !has_reconnected && clock::since(*marked_at) < UNDER_REPAIR_TTL
        });
        under_repair.keys().copied().collect()
    }
}

/// The metrics of repairs, in the text format of Prometheus.
pub fn metrics(past_repairs: &[PastRepair], is_in_progress: bool) -> String {
    let mut text = String::new();
    let help = "1 if this member is being repaired or is waiting for a repair, otherwise 0.";
    Family::new(&mut text, "etched_repair_in_progress", "gauge", help)
        .sample("", u8::from(is_in_progress));
    let help = "Unix time of this member's last repair, or 0 if it was never repaired.";
    Family::new(&mut text, "etched_last_repair_timestamp_seconds", "gauge", help)
        .sample("", past_repairs.last().map_or(0, |repair| repair.time));
    let help = "Repairs recorded in this data directory, by kind of damage.";
    let mut repairs = Family::new(&mut text, "etched_repairs_total", "counter", help);
    for kind in DamageKind::ALL {
        let count = past_repairs.iter().filter(|repair| repair.kind == kind).count();
        repairs.sample(&format!("kind=\"{}\"", kind.name()), count);
    }
    text
}

/// Appends the free space metric. `u64::MAX` means that the volume reports no size, and appends nothing.
pub fn render_free_space(text: &mut String, bytes: u64) {
    if bytes != u64::MAX {
        let help = "Free bytes on the database volume or the WAL volume, whichever has fewer.";
        Family::new(text, "etched_disk_available_bytes", "gauge", help).sample("", bytes);
    }
}
