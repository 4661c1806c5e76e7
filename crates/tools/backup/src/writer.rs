//! Buffers the events of a watch, and stores them in batches called pieces.
//!
//! The caller decides when a piece is complete, and stops reading its watch while [`Writer::is_full`]. A slow or
//! unavailable object store therefore applies backpressure to the watch instead of filling memory.
//!
//! A change is timestamped on arrival, which is inaccurate while the watch lags behind the cluster. In that case the
//! caller fetches the cluster's revision, and the time covered by pieces does not advance until the watch has delivered
//! that revision.

use std::collections::BTreeSet;

use etched_mvcc::Revision;
use etched_proto::leasepb::Lease;
use etched_proto::mvccpb::Event;
use prost::Message as _;

use crate::changes::next_position;
use crate::error::Error;
use crate::format::{EncodedPiece, Fingerprint, LastChange, Revisions, State, memory};
use crate::names::{Millis, Piece, StateName, TimelineName};
use crate::notes::Note;
use crate::repository::Repository;

/// In-memory size of events at which a piece must be stored. It may be exceeded by one watch response.
const PIECE_BYTES: usize = 4 << 20;
/// Maximum error of a change's timestamp. If a change may have been delayed for longer, a pause is recorded between two
/// pieces.
const DELAY_MAX: Millis = 2000;

/// The writer of a timeline.
#[derive(Debug)]
pub struct Writer {
    repository: Repository,
    timeline: TimelineName,
    /// Stored pieces cover all revisions from this one up to, but excluding, `start`.
    pub(crate) first: i64,
    /// The position of the first change that is not stored.
    start: Revision,
    /// The position after the last collected change.
    end: Revision,
    /// The position of the next expected watch event. It is before `end` if the watch restarted in the middle of a
    /// revision.
    next_event: Revision,
    since: Millis,
    until: Millis,
    /// A revision that the watch has not delivered yet, and a time at which it was the cluster's latest revision.
    awaited: Option<(i64, Millis)>,
    /// The time of the last stored change. The time range of the next piece does not start before this.
    pub(crate) stored_time: Millis,
    pub(crate) last_change: Option<LastChange>,
    /// The fingerprint at the last complete revision.
    pub(crate) fingerprint: Option<Fingerprint>,
    /// The revision of the cluster's last compaction, as far as it is known.
    floor: i64,
    /// Whether the cluster has authentication enabled, as far as it is known.
    has_auth: bool,
    /// The last revision at which the cluster was known to have no authentication.
    open_until: i64,
    content: EncodedPiece,
    /// The time of the last buffered change, or `None` if all changes are stored.
    collected_time: Option<Millis>,
    /// The leases of the keys in the buffered changes.
    leases: BTreeSet<i64>,
    /// The in-memory size of the buffered changes when decoded.
    bytes: usize,
    /// Bytes of all objects that this writer has stored.
    stored: u64,
}

impl Writer {
    /// Creates a writer that continues a timeline at `start`. Either the change before `start` must have been the
    /// cluster's latest change at time `now`, or the first events must come from a watch that is catching up.
    pub fn new(
        repository: Repository,
        timeline: TimelineName,
        start: Revision,
        now: Millis,
    ) -> Self {
        Self {
            repository,
            timeline,
            first: start.main,
            start,
            end: start,
            next_event: Revision::start_of(start.main),
            since: now,
            until: now,
            awaited: None,
            stored_time: now,
            last_change: None,
            fingerprint: None,
            floor: 1,
            has_auth: false,
            open_until: 0,
            content: EncodedPiece::default(),
            collected_time: None,
            leases: BTreeSet::new(),
            bytes: 0,
            stored: 0,
        }
    }

    /// Stores the changes buffered from the previous watch, and returns the start revision for the next watch.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub async fn begin_watch(&mut self, now: Millis) -> Result<i64, Error> {
        self.save().await?;
        // The time between the two watches belongs to no piece.
        self.since = now.max(self.until);
        self.until = self.since;
        self.next_event = Revision::start_of(self.end.main);
        Ok(self.next_event.main)
    }

    /// Adds the events of one watch response. `complete` means that their last revision has no more events, so no
    /// further fragment follows.
    ///
    /// # Errors
    /// [`Error::Gap`]. The writer keeps the changes before the gap.
    pub fn add(&mut self, events: Vec<Event>, complete: bool, now: Millis) -> Result<(), Error> {
        let last_change = events.last().and_then(LastChange::from_event);
        let mut gap = Ok(());
        for event in events {
            let actual = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            let Some(revision) = next_position(self.next_event, actual) else {
                gap = Err(Error::Gap { expected: self.next_event.main, actual });
                break;
            };
            self.next_event = Revision { sub: revision.sub + 1, ..revision };
            if revision >= self.end {
                self.end = self.next_event;
                self.collect(event, actual, now);
            }
        }
        if complete && gap.is_ok() && self.next_event.sub > 0 {
            self.next_event = Revision::start_of(self.next_event.main + 1);
            self.end = self.end.max(self.next_event);
            self.last_change = last_change;
        }
        self.advance_time(now);
        gap
    }

    fn collect(&mut self, event: Event, revision: i64, now: Millis) {
        let awaited = self.awaited.filter(|(awaited, _)| revision <= *awaited);
        let time = awaited.map_or(now, |(_, time)| time).max(self.until);
        self.bytes += memory(&event);
        self.leases.extend(event.kv.as_ref().map(|kv| kv.lease).filter(|id| *id != 0));
        if self.collected_time.is_none_or(|last| last < time) {
            self.collected_time = Some(time);
            self.content.begin_batch(time);
        }
        self.content.push(event);
    }

    /// Whether the watch has been silent or unread for so long that the caller must ask the cluster for its revision.
    pub(crate) fn is_late(&self, now: Millis) -> bool {
        self.awaited.is_none() && now - self.until > DELAY_MAX
    }

    /// Records that the cluster was at `revision` at `time`.
    pub(crate) fn await_revision(&mut self, revision: i64, time: Millis) {
        self.awaited.get_or_insert((revision, time.max(self.until + 1)));
        self.advance_time(time);
    }

    /// Records that the watch has delivered all changes up to this time.
    pub fn advance_time(&mut self, now: Millis) {
        let time = match self.awaited {
            Some((revision, _)) if revision >= self.end.main => return,
            Some((_, time)) => time,
            None => now,
        };
        if self.awaited.take().is_some() && self.has_changes() && time - self.until > DELAY_MAX {
            self.since = time;
        }
        self.since = self.since.max(self.stored_time);
        // Never decrease `until`, so that the pieces stay in order even if the clock is set back.
        self.until = self.until.max(time).max(self.since);
    }

    /// Continues at the new time after a clock step. The collected changes must already be stored.
    pub(crate) fn set_clock(&mut self, now: Millis) {
        self.since = now;
        self.until = now;
        self.stored_time = now;
        self.awaited = None;
    }

    pub(crate) fn floor(&self) -> i64 {
        self.floor
    }

    /// Records that the cluster has compacted the revisions before `floor`.
    pub(crate) fn record_floor(&mut self, floor: i64) {
        if floor > self.floor {
            // Also store the previous compact revision, which is needed to restore an earlier revision in this piece.
            self.content.floors.push(std::mem::replace(&mut self.floor, floor));
        }
    }

    pub(crate) fn has_auth(&self) -> bool {
        self.has_auth
    }

    /// Records whether authentication was enabled when the cluster was at `revision`.
    pub(crate) fn record_auth(&mut self, is_enabled: bool, revision: i64) {
        self.has_auth = is_enabled;
        if !is_enabled {
            self.open_until = self.open_until.max(revision);
        }
    }

    /// Returns the revisions of the buffered changes that may have followed `auth enable`.
    pub(crate) fn maybe_protected(&self) -> Option<Revisions> {
        let first = self.start.main.max(self.open_until + 1);
        let last = self.end.main - i64::from(self.end.sub == 0);
        (self.has_changes() && first <= last).then_some(Revisions { first, last })
    }

    /// The position of the first change that is not stored.
    pub(crate) fn start(&self) -> Revision {
        self.start
    }

    /// Returns the `Stored` note for the revisions that this writer has stored, if there are any.
    pub(crate) fn note(&self) -> Option<Note> {
        let first = self.first;
        let last = self.start.main - 1;
        (first <= last).then_some(Note::Stored { first, last })
    }

    /// Whether the piece must be stored before more events are added.
    pub fn is_full(&self) -> bool {
        self.bytes >= PIECE_BYTES
    }

    /// Whether there are changes that are not stored.
    pub fn has_changes(&self) -> bool {
        self.start != self.end
    }

    /// The time up to which all changes are collected.
    pub fn until(&self) -> Millis {
        self.until
    }

    /// Bytes of all pieces that this writer has stored.
    pub fn stored_bytes(&self) -> u64 {
        self.stored
    }

    /// Returns the IDs of the leases in the buffered changes whose TTLs have not been added yet.
    pub fn unknown_leases(&self) -> Vec<i64> {
        let known_leases: BTreeSet<i64> =
            self.content.leases.iter().map(|lease| lease.id).collect();
        self.leases.difference(&known_leases).copied().collect()
    }

    /// Adds the granted TTL of a lease in seconds, 0 if it has already ended.
    pub fn add_lease(&mut self, id: i64, ttl: i64) {
        self.content.leases.push(Lease { id, ttl, remaining_ttl: 0 });
    }

    /// The position after the last collected change.
    pub fn end(&self) -> Revision {
        self.end
    }

    /// Stores the collected changes as a piece. If there are none, an empty piece records that fact. After an error,
    /// the next call stores the same changes, plus any that were added since.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub async fn save(&mut self) -> Result<Option<Piece>, Error> {
        let Self { start, end, since, until, .. } = *self;
        if start == end && since == until {
            return Ok(None);
        }
        let mut piece = Piece { start, end, since, until, checksum: None };
        let name = format!("{}/changes/{piece}", self.timeline);
        self.content.last_change = self.last_change.clone();
        self.content.fingerprint = self.fingerprint.clone();
        self.content.floors.push(self.floor);
        self.content.floors.dedup();
        self.content.protected = Vec::from_iter(self.maybe_protected().filter(|_| self.has_auth));
        let content = self.content.encode_to_vec();
        let stored = self.repository.put(&name, &content, self.fingerprint.as_ref()).await?;
        self.stored += stored.bytes;
        piece.checksum = stored.checksum;
        self.stored_time = self.collected_time.take().unwrap_or(self.stored_time);
        self.start = end;
        self.since = until;
        (self.content, self.leases, self.bytes) = Default::default();
        Ok(Some(piece))
    }

    /// Stores the unversioned state: members, alarms, users and roles.
    ///
    /// # Errors
    /// [`Error::Storage`].
    pub async fn save_state(&self, state: &State) -> Result<(), Error> {
        let name = StateName { revision: state.revision, time: state.time, checksum: None };
        let name = format!("{}/states/{name}", self.timeline);
        self.repository.put(&name, &state.encode_to_vec(), None).await.map(drop)
    }
}
