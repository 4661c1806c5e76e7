//! What a running member keeps about repairs, and the metrics that show it.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use etched_exposition::Family;
use etched_storage::Storage;
use etched_wal::disk::Disk;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::damage::{Damage, Kind};
use super::files::PastRepair;
use super::rolling::RollingHashes;
use crate::clock;
use crate::config::Config;
use crate::raft::lost_entries;

/// A member that has got its store asks for nothing while it starts. It counts as under repair for so long.
const UNDER_REPAIR_FOR: Duration = Duration::from_secs(30);

/// What a running member keeps for its own repair and for that of others.
#[derive(Debug)]
pub struct RepairState {
    /// Set when the others have outvoted this member's data.
    pub(crate) divergence: OnceLock<Damage>,
    /// Whether a majority had an empty store at an index at which this member had data.
    pub(crate) has_met_empty: AtomicBool,
    /// The earlier repairs of this member.
    pub history: OnceLock<Vec<PastRepair>>,
    pub(crate) hashes: Mutex<RollingHashes>,
    /// The highest index that each other member is known to have applied. Its log must never end before that.
    pub(crate) applied: Mutex<BTreeMap<u64, u64>>,
    /// The peer URLs of the members that were replaced through this one, and when. Locked during a change of the members.
    pub(crate) replaced: tokio::sync::Mutex<Vec<(Vec<String>, Instant)>>,
    /// When each other member was last known to be under repair.
    others: Mutex<BTreeMap<u64, Instant>>,
    /// One member at a time gets the store.
    pub(crate) sending: Arc<Semaphore>,
    /// One hash of the whole store at a time.
    pub(crate) hashing: Arc<Semaphore>,
}

impl Default for RepairState {
    fn default() -> Self {
        Self {
            divergence: OnceLock::new(),
            has_met_empty: AtomicBool::new(false),
            history: OnceLock::new(),
            hashes: Mutex::default(),
            applied: Mutex::default(),
            replaced: tokio::sync::Mutex::default(),
            others: Mutex::default(),
            sending: Arc::new(Semaphore::new(1)),
            hashing: Arc::new(Semaphore::new(1)),
        }
    }
}

impl RepairState {
    pub(super) fn note_repair_of(&self, member_id: u64) {
        self.others.lock().insert(member_id, clock::now());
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

    /// The damage that has ended a running member with this failure.
    pub(crate) fn damage(
        &self,
        config: &Config,
        storage: &Storage,
        disk: &impl Disk,
        failure: &str,
    ) -> Option<Damage> {
        if lost_entries::is_recorded(disk, &config.paths().wal) {
            return Some(Damage { kind: Kind::Member, reason: failure.to_owned() });
        }
        let of_store = storage.damage().map(|reason| Damage { kind: Kind::Store, reason });
        if of_store.is_some() {
            // After an error, the next start finds the damage by its check.
            let _ =
                disk.open(&config.paths().read_all_records(), etched_wal::disk::OpenMode::Create);
        }
        of_store.or_else(|| self.divergence.get().cloned())
    }
}

/// The metrics of repairs, in the text format of Prometheus.
pub fn metrics(history: &[PastRepair], is_in_progress: bool) -> String {
    let mut text = String::new();
    let help = "Whether this member is being repaired, or waits for that.";
    Family::new(&mut text, "etched_repair_in_progress", "gauge", help)
        .sample("", u8::from(is_in_progress));
    let help = "When this member was last repaired, in seconds since 1970; 0 is never.";
    Family::new(&mut text, "etched_last_repair_timestamp_seconds", "gauge", help)
        .sample("", history.last().map_or(0, |repair| repair.time));
    let help = "The repairs in the history of this data directory.";
    let mut repairs = Family::new(&mut text, "etched_repairs_total", "counter", help);
    for kind in Kind::ALL {
        let count = history.iter().filter(|repair| repair.kind == kind).count();
        repairs.sample(&format!("kind=\"{}\"", kind.name()), count);
    }
    text
}
