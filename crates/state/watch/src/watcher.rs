//! One watcher: its request, and the revision that it has reached.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use super::guard::PermissionCheck;
use super::index::Span;
use super::outbox::Outbox;
use super::slab::Id;

/// The hub's state for one watch.
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) stream: Id,
    pub(super) watch_id: i64,
    pub(super) outbox: Arc<Outbox>,
    pub(super) span: Span,
    /// The start revision of the request; 0 for "from now".
    pub(super) start: i64,
    /// For a watch without a start revision, the latest revision that the client may already have read. This is 0 if
    /// that revision was not above the hub's revision when the watch was created.
    pub(super) seen: i64,
    pub(super) options: WatchOptions,
    /// Set if its user lacks read permission for some of its keys.
    pub(super) permission_check: Option<PermissionCheck>,
    pub(super) state: State,
    /// Position in the list of synced watchers with the same span.
    pub(super) index_position: usize,
    /// Position among the recipients of the current revision. It may be stale, so it is validated before use.
    pub(super) recipient_position: usize,
    /// Whether to skip the next periodic progress response, because an event has just told the client the revision.
    pub(super) skips_progress: bool,
    /// Whether a catch-up round has found too many keys or changes in the key index. Later rounds do not look again
    /// until the watcher has been synced.
    pub(super) needs_scan: bool,
    /// The revision up to which the queued responses tell the client that it has all events. It never decreases, and
    /// never exceeds the last revision reported to the hub.
    pub(super) reported: i64,
}

impl Watcher {
    /// Returns the reason if the watcher may not receive events for these keys.
    pub(super) fn denial_reason<'k>(
        &self,
        mut keys: impl Iterator<Item = &'k [u8]>,
    ) -> Option<String> {
        keys.find_map(&self.permission_check.as_ref()?.0)
    }
}

/// The options of a watch.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WatchOptions {
    pub(super) no_puts: bool,
    pub(super) no_deletes: bool,
    pub(super) prev_kv: bool,
    pub(super) progress: bool,
    pub(super) fragment: bool,
}

impl WatchOptions {
    pub(super) const fn accepts(self, delete: bool) -> bool {
        if delete { !self.no_deletes } else { !self.no_puts }
    }
}

/// The state of a watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The watcher has been offered every event up to the hub's revision, and is in the index.
    Synced,
    /// The watcher is waiting for a catch-up round, and its stream has capacity.
    Ready(Cursor),
    /// The watcher is waiting for capacity in its stream.
    Parked(Cursor),
    /// The watcher is part of the current catch-up round.
    Reading(Cursor),
    /// The watcher was canceled because its next revision is compacted. Its id stays reserved until the client also
    /// cancels it.
    Compacted,
}

/// The position of an unsynced watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The first revision not yet offered to the watcher. It never decreases, and is at most the hub's revision.
    pub(super) next: i64,
    /// Position in the catch-up queue. The watcher moves to the back after each round that delivers events to it.
    pub(super) ticket: u64,
}

impl State {
    pub(super) const fn cursor(self) -> Option<Cursor> {
        match self {
            Self::Ready(cursor) | Self::Parked(cursor) | Self::Reading(cursor) => Some(cursor),
            Self::Synced | Self::Compacted => None,
        }
    }
}

/// The unsynced watchers that can be served now, indexed both by queue position and by next revision. Each watcher in
/// state [`State::Ready`] appears exactly once in each index, under its cursor.
#[derive(Debug, Default)]
pub(super) struct ReadyQueue {
    by_ticket: BTreeMap<(u64, Id), i64>,
    by_next: BTreeSet<(i64, Id)>,
    last_ticket: u64,
}

impl ReadyQueue {
    /// Returns a ticket for the back of the queue.
    pub(super) const fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    pub(super) fn insert(&mut self, id: Id, cursor: Cursor) {
        let replaced = self.by_ticket.insert((cursor.ticket, id), cursor.next);
        let is_new = self.by_next.insert((cursor.next, id));
        debug_assert!(replaced.is_none() && is_new, "a watcher is queued twice at {cursor:?}");
    }

    pub(super) fn remove(&mut self, id: Id, cursor: Cursor) {
        let next = self.by_ticket.remove(&(cursor.ticket, id));
        debug_assert_eq!(next, Some(cursor.next), "a ready watcher is queued at its cursor");
        self.by_next.remove(&(cursor.next, id));
        debug_assert_eq!(
            self.by_ticket.len(),
            self.by_next.len(),
            "both indexes contain the same watchers"
        );
    }

    /// The watcher that has waited longest, and its next revision.
    pub(super) fn front(&self) -> Option<(Id, i64)> {
        self.by_ticket.first_key_value().map(|((_, id), next)| (*id, *next))
    }

    /// The watchers whose next revision is in this range, in the order of these revisions.
    pub(super) fn within(&self, revisions: Range<i64>) -> impl Iterator<Item = Id> {
        let bounds = (revisions.start, Id::MIN)..(revisions.end, Id::MIN);
        self.by_next.range(bounds).map(|(_, id)| *id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_ticket.is_empty()
    }
}
