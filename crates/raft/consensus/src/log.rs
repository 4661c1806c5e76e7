//! The in-memory tail of the raft log.
//!
//! raft-rs reads entries from its storage before they are on disk, so the WAL alone cannot serve as that storage.
//! Applied entries are retained only for slow followers, up to
//! [`Config::catch_up_entries`](crate::Config::catch_up_entries) and [`KEEP_BYTES_MAX`], or a higher size limit while a
//! member may lack them. A single-member cluster retains none. A leader can retain more for a follower that is offline
//! ([`Log::backlog_after`]).
//!
//! A follower that is further behind needs a snapshot. raft-rs requests the snapshot from [`Log`], which reports
//! "unavailable" until the caller has created the snapshot. The entries after the snapshot are retained, in memory or
//! in [`SpilledEntries`].

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Poll;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, StorageError};

use crate::convert::{entry_from_raft, entry_to_raft};
use crate::spilled_entries::SpilledEntries;

/// Maximum total size of the applied entries retained for slow followers.
pub(crate) const KEEP_BYTES_MAX: usize = 64 << 20;
/// Maximum number of entries that a leader retains for an offline follower. Each entry has a memory overhead beyond its
/// payload.
const BACKLOG_ENTRIES_MAX: u64 = 1_000_000;
/// The entry buffer is shrunk only if its capacity exceeds this number of entries.
const CAPACITY_MIN: usize = 1 << 16;

/// Applied entries that must be retained for a follower that is offline or receiving a snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RetainedEntries {
    /// The entries after this index are retained.
    pub(crate) above: u64,
    /// The entries are dropped anyway if the in-memory log exceeds this size.
    pub(crate) bytes_max: usize,
}

/// Invariant: `entries` is gapless and starts at `first`; `prev_term` is the term at `first - 1`.
#[derive(Debug)]
pub(crate) struct Log {
    first: u64,
    prev_term: u64,
    entries: VecDeque<Entry>,
    /// The total payload size of `entries`.
    bytes: usize,
    /// Entries moved out of memory. If there are any, the last one has index `first - 1`.
    pub(crate) spilled: SpilledEntries,
    /// Entries after this index are spilled when they leave memory.
    spill_above: Option<u64>,
    /// Size limit for the applied entries retained for slow followers. At most [`KEEP_BYTES_MAX`].
    pub(crate) keep_bytes_max: usize,
    /// Hard limit on the size of the entries retained beyond `keep_bytes_max`.
    pub(crate) retained_bytes_max: usize,
    /// See [`Node::set_backlog_bytes_max`](crate::Node::set_backlog_bytes_max).
    pub(crate) backlog_bytes_max: usize,
    /// See [`Node::set_catch_up_bytes_max`](crate::Node::set_catch_up_bytes_max).
    pub(crate) catch_up_bytes_max: usize,
    /// All members are known to have the entries up to this index.
    pub(crate) replicated: u64,
    /// The initial state. raft-rs reads these two fields only at the start.
    hard_state: HardState,
    conf_state: ConfState,
    snapshots: RefCell<Snapshots>,
}

/// Pending snapshot requests and offers, keyed by follower.
#[derive(Debug, Default)]
struct Snapshots {
    /// Followers for which raft-rs has requested a snapshot since the last [`Log::take_snapshot_requests`].
    requested: BTreeSet<u64>,
    /// Snapshots that raft-rs has not fetched yet.
    ready: BTreeMap<u64, Snapshot>,
}

impl Log {
    /// Creates an empty log that continues after the entry with the given `index` and `term`.
    pub(crate) fn new(index: u64, term: u64, hard_state: HardState, conf_state: ConfState) -> Self {
        Self {
            first: index + 1,
            prev_term: term,
            entries: VecDeque::new(),
            bytes: 0,
            spilled: SpilledEntries::default(),
            spill_above: None,
            keep_bytes_max: KEEP_BYTES_MAX,
            retained_bytes_max: usize::MAX,
            backlog_bytes_max: 0,
            catch_up_bytes_max: 0,
            replicated: 0,
            hard_state,
            conf_state,
            snapshots: RefCell::default(),
        }
    }

    /// Replaces the whole log with a snapshot at `index` and `term`.
    pub(crate) fn restart_after(&mut self, index: u64, term: u64) {
        debug_assert!(index + 1 >= self.first, "snapshot {index} is older than the log");
        self.first = index + 1;
        self.prev_term = term;
        self.entries.clear();
        self.bytes = 0;
        self.set_spill_above(None);
    }

    /// Followers for which raft-rs has requested a snapshot since the last call.
    pub(crate) fn take_snapshot_requests(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.snapshots.get_mut().requested).into_iter().collect()
    }

    /// Sets the next snapshot for `peer`.
    pub(crate) fn set_snapshot(&mut self, peer: u64, snapshot: Snapshot) {
        self.snapshots.get_mut().ready.insert(peer, snapshot);
    }

    /// Whether raft-rs has not fetched the snapshot for `peer` yet.
    pub(crate) fn has_snapshot(&self, peer: u64) -> bool {
        self.snapshots.borrow().ready.contains_key(&peer)
    }

    /// Removes the snapshot for `peer`.
    pub(crate) fn remove_snapshot(&mut self, peer: u64) {
        self.snapshots.get_mut().ready.remove(&peer);
    }

    /// Removes all snapshots and requests.
    pub(crate) fn clear_snapshots(&mut self) {
        *self.snapshots.get_mut() = Snapshots::default();
        self.set_spill_above(None);
    }

    /// Sets the index after which evicted entries are spilled. Drops the spilled entries if `index` is `None`, or if no
    /// spilled entry has a higher index.
    pub(crate) fn set_spill_above(&mut self, index: Option<u64>) {
        self.spill_above = index;
        if index.is_none_or(|index| index + 1 >= self.first) {
            self.spilled.clear();
        }
    }

    /// Whether the log exceeds the size that is normally retained for slow followers.
    pub(crate) fn is_oversized(&self) -> bool {
        self.bytes > self.keep_bytes_max || self.spilled.first().is_some()
    }

    pub(crate) fn last(&self) -> u64 {
        self.first + self.entries.len() as u64 - 1
    }

    /// Appends `entries`, replacing any existing entries at or above the first new index.
    pub(crate) fn append(&mut self, entries: impl IntoIterator<Item = Entry>) {
        for entry in entries {
            assert!(
                entry.index >= self.first && entry.index <= self.last() + 1,
                "entry {} does not follow the log {}..={}",
                entry.index,
                self.first,
                self.last()
            );
            while self.last() >= entry.index {
                let dropped = self.entries.pop_back().expect("last >= first implies an entry");
                self.bytes -= bytes(&dropped);
            }
            self.bytes += bytes(&entry);
            self.entries.push_back(entry);
        }
    }

    /// Returns the entries to retain for a follower whose log matches up to `matched`. Returns `None` if the backlog
    /// exceeds its limits, or if some entries that the follower lacks have already been removed, in which case the
    /// follower needs a snapshot anyway.
    pub(crate) fn backlog_after(&self, matched: u64) -> Option<RetainedEntries> {
        let missing = self.last().saturating_sub(matched);
        let is_available = matched + 1 >= self.first && missing <= BACKLOG_ENTRIES_MAX;
        let bytes_max = self.backlog_bytes_max;
        (is_available && self.bytes <= bytes_max)
            .then_some(RetainedEntries { above: matched, bytes_max })
    }

    /// Removes entries up to `applied`. The newest `keep` entries and those covered by `retained` are kept, within
    /// their size limits.
    pub(crate) fn trim(&mut self, applied: u64, keep: usize, retained: Option<RetainedEntries>) {
        assert!(applied <= self.last(), "entry {applied} is applied, but not in the log");
        if self.entries.capacity() > CAPACITY_MIN.max(4 * self.entries.len()) {
            self.entries.shrink_to(2 * self.entries.len());
        }
        while self.first <= applied {
            let applied_count = (applied - self.first + 1) as usize;
            let may_be_needed = self.first > self.replicated;
            let is_within_limit = self.bytes <= self.keep_bytes_max
                || may_be_needed
                    && self.bytes <= self.catch_up_bytes_max.min(self.retained_bytes_max);
            if applied_count <= keep && is_within_limit {
                return;
            }
            let fits = |retained: RetainedEntries| {
                self.bytes <= retained.bytes_max.min(self.retained_bytes_max)
            };
            if retained.is_some_and(|retained| self.first > retained.above && fits(retained)) {
                return;
            }
            let prev_term = self.prev_term;
            let entry = self.remove_first();
            if self.spill_above.is_some_and(|above| entry.index > above)
                && !self.spilled.push(prev_term, entry_from_raft(&entry))
            {
                self.spill_above = None;
            }
        }
    }

    /// Removes the oldest entries until the log holds at most `bytes_max` bytes. Never removes entries after the
    /// applied index `up_to`.
    pub(crate) fn trim_to_bytes(&mut self, up_to: u64, bytes_max: usize) {
        while self.first <= up_to && self.bytes > bytes_max {
            self.set_spill_above(None);
            self.remove_first();
        }
    }

    fn remove_first(&mut self) -> Entry {
        let entry = self.entries.pop_front().expect("an applied entry is in the log");
        debug_assert_eq!(entry.index, self.first, "the log has no gaps");
        self.bytes -= bytes(&entry);
        debug_assert!(!self.entries.is_empty() || self.bytes == 0, "an empty log has no bytes");
        self.prev_term = entry.term;
        self.first = entry.index + 1;
        entry
    }
}

impl raft::Storage for Log {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState { hard_state: self.hard_state.clone(), conf_state: self.conf_state.clone() })
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let max_size = max_size.into().unwrap_or(u64::MAX);
        if low < self.first {
            // Applied entries are only read to build an append for a follower. raft-rs retries on the follower's next
            // response.
            return match self.spilled.read(low) {
                Poll::Ready(Some(entries)) => {
                    let entries = entries.into_iter().take((high - low) as usize);
                    Ok(up_to_size(entries.map(entry_to_raft), max_size))
                }
                Poll::Ready(None) => Err(StorageError::Compacted.into()),
                Poll::Pending => Err(StorageError::LogTemporarilyUnavailable.into()),
            };
        }
        assert!(
            high <= self.last() + 1,
            "entries up to {high} were requested, but the log ends at {}",
            self.last()
        );
        let from = (low - self.first) as usize;
        let end = (high - self.first) as usize;
        Ok(up_to_size(self.entries.range(from..end).cloned(), max_size))
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index + 1 == self.first {
            return Ok(self.prev_term);
        }
        if index < self.first {
            return Ok(self.spilled.term(index).ok_or(StorageError::Compacted)?);
        }
        let at = (index - self.first) as usize;
        let entry = self.entries.get(at).ok_or(StorageError::Unavailable)?;
        Ok(entry.term)
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.spilled.first().unwrap_or(self.first))
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, _request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let mut snapshots = self.snapshots.borrow_mut();
        if let Some(snapshot) = snapshots.ready.remove(&to)
            && snapshot.get_metadata().index + 1 >= self.first
        {
            return Ok(snapshot);
        }
        snapshots.requested.insert(to);
        Err(StorageError::SnapshotTemporarilyUnavailable.into())
    }
}

/// Returns the first entry, and as many of the following ones as fit in `max_size`.
fn up_to_size(entries: impl ExactSizeIterator<Item = Entry>, max_size: u64) -> Vec<Entry> {
    /// Caps the preallocation, because a follower can be a million entries behind while only a few entries fit in one
    /// message.
    const RESERVED_MAX: usize = 1024;
    let mut out = Vec::with_capacity(entries.len().min(RESERVED_MAX));
    let mut size = 0;
    for entry in entries {
        size += bytes(&entry) as u64 + ENTRY_OVERHEAD;
        if size > max_size && !out.is_empty() {
            break;
        }
        out.push(entry);
    }
    out
}

/// Returns the payload size of an entry. A membership change stores its payload in the context.
fn bytes(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len()
}

/// Approximate encoded size of an entry, excluding its data.
const ENTRY_OVERHEAD: u64 = 16;

#[cfg(test)]
mod tests {
    use raft::Storage as _;

    use super::*;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, data: vec![0; 10].into(), ..Entry::default() }
    }

    fn log() -> Log {
        let mut log = Log::new(4, 1, HardState::default(), ConfState::default());
        log.append((5..=9).map(|index| entry(index, 2)));
        log
    }

    #[test]
    fn term_before_the_first_entry_is_available() {
        let log = log();
        assert_eq!(log.term(4), Ok(1));
        assert_eq!(log.term(5), Ok(2));
        assert!(log.term(3).is_err());
        assert!(log.term(10).is_err());
    }

    #[test]
    fn append_at_an_earlier_index_truncates_the_tail() {
        let mut log = log();
        log.append([entry(7, 3)]);
        assert_eq!(log.last_index(), Ok(7));
        assert_eq!(log.term(7), Ok(3));
        assert_eq!(log.bytes, 30);
    }

    #[test]
    fn trim_keeps_unapplied_entries() {
        let mut log = log();
        log.trim(7, 0, None);
        assert_eq!((log.first_index(), log.last_index()), (Ok(8), Ok(9)));
        assert_eq!((log.term(7), log.bytes), (Ok(2), 20));
        log.trim(9, 1, None);
        assert_eq!((log.first_index(), log.last_index()), (Ok(9), Ok(9)));
        log.trim(9, 0, None);
        assert_eq!((log.first_index(), log.last_index()), (Ok(10), Ok(9)));
    }

    #[test]
    fn entries_returns_at_least_one_entry_despite_the_size_limit() {
        let log = log();
        let entries = log
            .entries(5, 9, Some(1), GetEntriesContext::empty(false))
            .expect("the entries are in the log");
        assert_eq!(entries.len(), 1);
        let entries = log
            .entries(5, 9, None, GetEntriesContext::empty(false))
            .expect("the entries are in the log");
        assert_eq!(entries.len(), 4);
    }

    #[test]
    fn entries_that_exactly_fit_the_size_limit_are_returned() {
        let two_entries = 2 * (10 + ENTRY_OVERHEAD);
        let count_within = |limit| {
            log().entries(5, 9, limit, GetEntriesContext::empty(false)).map(|entries| entries.len())
        };
        assert_eq!((count_within(two_entries - 1), count_within(two_entries)), (Ok(1), Ok(2)));
    }

    #[test]
    fn pending_snapshot_is_returned_only_once() {
        let is_offered = |index, withdraw: fn(&mut Log)| {
            let mut log = log();
            let mut snapshot = Snapshot::default();
            snapshot.mut_metadata().index = index;
            log.set_snapshot(2, snapshot);
            withdraw(&mut log);
            log.snapshot(0, 2).is_ok() && log.snapshot(0, 2).is_err()
        };
        assert!(is_offered(4, |_| {}) && !is_offered(3, |_| {}));
        assert!(
            !is_offered(4, |log| log.remove_snapshot(2)) && !is_offered(4, Log::clear_snapshots)
        );
    }

    #[test]
    fn follower_backlog_is_retained_only_within_the_size_limit() {
        let mut log = log();
        let backlog_start =
            |log: &Log, matched| log.backlog_after(matched).map(|retained| retained.above);
        log.backlog_bytes_max = 50;
        assert_eq!((backlog_start(&log, 3), backlog_start(&log, 4)), (None, Some(4)));
        log.trim(9, 0, log.backlog_after(6));
        assert_eq!(log.first_index(), Ok(7));
        log.append((10..=12).map(|index| entry(index, 2)));
        assert_eq!(backlog_start(&log, 6), None);
    }

    #[test]
    fn trim_keeps_entries_after_an_in_flight_snapshot() {
        let mut log = log();
        log.trim(9, 0, Some(RetainedEntries { above: 7, bytes_max: 100 }));
        assert_eq!(log.first_index(), Ok(8));
        log.trim(9, 0, Some(RetainedEntries { above: 9, bytes_max: 100 }));
        assert_eq!(log.first_index(), Ok(10));
    }
}
