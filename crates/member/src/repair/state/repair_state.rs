//! What a running member keeps about repairs, and the metrics that show it.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use etched_exposition::Family;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::callers::Callers;
use super::damage::{Finding, Kind};
use super::files::{PastRepair, Peers};
use super::forks::Forks;
use super::history::History;
use super::removals::Removals;
use super::rolling::RollingHashes;
use super::ticket::{self, JoinSecret};
use crate::state::clock;

/// How long a peer counts as under repair after its last request. It sends none while it starts on its new store.
const UNDER_REPAIR_FOR: Duration = Duration::from_secs(30);

/// What a running member keeps for its own repair and for that of others.
#[derive(Debug)]
pub struct RepairState {
    /// Set when a comparison with the others stops this member.
    pub(crate) finding: OnceLock<Finding>,
    pub past_repairs: Vec<PastRepair>,
    /// Tells this run of the member from others.
    pub(crate) nonce: u64,
    pub(crate) secret: Option<JoinSecret>,
    /// The time of the start since 1970.
    pub(crate) unix_start: Duration,
    /// Without [`History::served`], which follows from the members.
    pub(crate) history: Mutex<History>,
    pub(crate) forks: Forks,
    pub(crate) removals: Mutex<Removals>,
    pub(crate) promotes_itself: AtomicBool,
    /// Woken when the history or the removals have a new fact.
    pub(crate) changed: Notify,
    /// Woken when a member that keeps a history connects.
    pub(crate) met: Notify,
    /// Woken when apply has refused an entry that a member of an older etcd may have applied.
    pub(crate) disputed: Notify,
    /// Processes of another history that are no members here.
    pub(crate) callers: Callers,
    pub(crate) hashes: Mutex<RollingHashes>,
    /// The highest index that each other member is known to have applied. Its log must never end before that.
    pub(crate) applied: Mutex<BTreeMap<u64, u64>>,
    /// One member at a time joins.
    pub(crate) joining: Semaphore,
    /// When each other member was last known to be under repair.
    others: Mutex<BTreeMap<u64, Instant>>,
    /// When each other member last said that it waits in standby, and why.
    waiting: Mutex<BTreeMap<u64, (Instant, &'static str)>>,
    /// One member at a time gets the store.
    pub(crate) sending: Arc<Semaphore>,
    /// One hash of the whole store at a time.
    pub(crate) hashing: Arc<Semaphore>,
}

impl RepairState {
    /// `saved` must be true of the member's log.
    pub(crate) fn new(
        saved: Peers,
        past_repairs: Vec<PastRepair>,
        secret: Option<JoinSecret>,
        unix_start: Duration,
    ) -> Self {
        let mut history = saved.history;
        history.served.clear();
        Self {
            finding: OnceLock::new(),
            past_repairs,
            nonce: ticket::nonce(),
            secret,
            unix_start,
            history: Mutex::new(history),
            removals: Mutex::new(saved.removals),
            promotes_itself: saved.promotes_itself.into(),
            forks: Forks::default(),
            changed: Notify::new(),
            met: Notify::new(),
            disputed: Notify::new(),
            callers: Callers::default(),
            hashes: Mutex::default(),
            applied: Mutex::default(),
            joining: Semaphore::new(1),
            others: Mutex::default(),
            waiting: Mutex::default(),
            sending: Arc::new(Semaphore::new(1)),
            hashing: Arc::new(Semaphore::new(1)),
        }
    }

    pub(crate) fn note_repair_of(&self, member_id: u64) {
        self.others.lock().insert(member_id, clock::now());
    }

    pub(crate) fn note_waiting(&self, member_id: u64, reason: &'static str) {
        self.waiting.lock().insert(member_id, (clock::now(), reason));
    }

    /// The other members that have said within `recent` that they wait, and have not connected since.
    pub(crate) fn others_waiting(
        &self,
        recent: Duration,
        connected_since: impl Fn(u64) -> Option<Instant>,
    ) -> Vec<(u64, &'static str)> {
        let mut waiting = self.waiting.lock();
        waiting.retain(|id, (said, _)| {
            clock::since(*said) < recent && connected_since(*id).is_none_or(|since| since <= *said)
        });
        waiting.iter().map(|(id, (_, reason))| (*id, *reason)).collect()
    }

    /// The other members that have lately asked for help. `connected_since` says since when a member is connected.
    pub fn others_under_repair(
        &self,
        connected_since: impl Fn(u64) -> Option<Instant>,
    ) -> Vec<u64> {
        let mut others = self.others.lock();
        others.retain(|id, asked| {
            let is_back = connected_since(*id).is_some_and(|since| since > *asked);
            !is_back && clock::since(*asked) < UNDER_REPAIR_FOR
        });
        others.keys().copied().collect()
    }
}

/// The metrics of repairs, in the text format of Prometheus.
pub fn metrics(past: &[PastRepair], is_in_progress: bool) -> String {
    let mut text = String::new();
    let help = "Whether this member is being repaired, or waits for that.";
    Family::new(&mut text, "etched_repair_in_progress", "gauge", help)
        .sample("", u8::from(is_in_progress));
    let help = "When this member was last repaired, in seconds since 1970; 0 is never.";
    Family::new(&mut text, "etched_last_repair_timestamp_seconds", "gauge", help)
        .sample("", past.last().map_or(0, |repair| repair.time));
    let help = "The repairs in the history of this data directory.";
    let mut repairs = Family::new(&mut text, "etched_repairs_total", "counter", help);
    for kind in Kind::ALL {
        let count = past.iter().filter(|repair| repair.kind == kind).count();
        repairs.sample(&format!("kind=\"{}\"", kind.name()), count);
    }
    text
}

/// Appends the metric of the free space. A volume that reports no size has `u64::MAX`, and gets no line.
pub fn render_free_space(text: &mut String, bytes: u64) {
    if bytes != u64::MAX {
        let help =
            "Free bytes on the volume of the store or of the write-ahead log, whichever has less.";
        Family::new(text, "etched_disk_available_bytes", "gauge", help).sample("", bytes);
    }
}
