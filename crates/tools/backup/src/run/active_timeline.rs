//! The state of the timeline that is being written.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use etched_mvcc::Revision;
use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use tokio::time::{Instant, timeout};

use super::bases::BaseScheduler;
use super::small_pieces::SmallPieces;
use crate::check::WriterPosition;
use crate::error::Error;
use crate::fingerprint::KeyHashes;
use crate::follow::{ClusterError, Observation, Position, Session, WatchBatch};
use crate::format::{Fingerprint, State};
use crate::names::{TimelineName, now};
use crate::notes::Note;
use crate::repository::Repository;
use crate::writer::Writer;

/// Interval between empty pieces, which record that nothing has changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
/// Fail over to another member after the watched member reports this many times in a row that the watch is up to date,
/// although the cluster has later changes.
const LAGGING_MAX: u32 = 5;
/// If compactions interrupt the reading of the key hashes this many times in a row, the next watch starts without the
/// hashes. Otherwise a cluster that is compacted faster than it can be read would have no backup.
const OVERTAKEN_MAX: u32 = 2;
/// Maximum time by which requests for TTLs and for the auth status may delay the storing of changes.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeline that is being written.
pub(super) struct ActiveTimeline {
    pub(super) timeline: TimelineName,
    pub(super) writer: Writer,
    /// The last stored state.
    pub(super) state: State,
    pub(super) bases: BaseScheduler,
    pub(super) small: SmallPieces,
    /// The hashes of all keys, or `None` if the cluster has compacted the revision at which the watch begins.
    pub(super) key_hashes: Option<KeyHashes>,
    /// Whether the cluster has compacted changes that the backup has not read yet.
    pub(super) has_gap: bool,
    /// Whether the system clock stepped after the last buffered change.
    pub(super) has_clock_step: bool,
    /// The cluster's raft term, which decreases only if the cluster is restored from a snapshot.
    pub(super) raft_term: u64,
    /// The number of consecutive reads of the key hashes that a compaction has interrupted.
    overtaken: u32,
    leases: LeaseTtlCache,
    /// The cluster's raft index after the last check for authentication.
    checked_index: Option<u64>,
    /// The last note written by [`store_end_note`](Self::store_end_note).
    noted: Option<Note>,
    /// When the last piece was stored, or `None` if the next piece must be stored without delay.
    saved_at: Option<Instant>,
    /// The cluster's last known revision, and the number of progress notifications since the last watch event that
    /// reported a lower revision.
    lagging: (i64, u32),
}

impl ActiveTimeline {
    pub(super) fn new(timeline: TimelineName, writer: Writer, at: &Observation) -> Self {
        Self {
            timeline,
            writer,
            state: State::default(),
            bases: BaseScheduler::default(),
            small: SmallPieces::default(),
            key_hashes: None,
            has_gap: false,
            has_clock_step: false,
            raft_term: at.raft_term,
            overtaken: 0,
            leases: LeaseTtlCache::default(),
            checked_index: None,
            noted: None,
            saved_at: None,
            lagging: (0, 0),
        }
    }

    /// Returns the position after the last change that is buffered, stored in a piece, or contained in a base.
    pub(super) fn end(&self) -> Revision {
        self.writer.end().max(Revision::start_of(self.bases.revision().unwrap_or_default() + 1))
    }

    /// Returns what the repository must contain, or `None` while there is no usable base.
    pub(super) fn written(&self) -> Option<WriterPosition> {
        Some(WriterPosition {
            base: self.bases.revision()?,
            end: self.writer.start(),
            note: self.writer.note(),
        })
    }

    /// Writes a `Stored` note, which records the range of stored revisions. Called when writing may stop. Without this
    /// note, the loss of the last pieces would go undetected.
    pub(super) async fn store_end_note(&mut self, repository: &Repository) -> Result<(), Error> {
        let note = self.written().and_then(|written| written.note);
        if let Some(note) = note.filter(|_| note != self.noted) {
            note.store(repository, self.timeline).await?;
            self.noted = Some(note);
        }
        Ok(())
    }

    /// If there is a gap, records it and restarts the writer at the cluster's current revision.
    pub(super) async fn resume_after_gap(
        &mut self,
        repository: &Repository,
        at: &Observation,
    ) -> Result<(), Error> {
        if self.has_gap {
            self.store_skipped_note(repository, at).await?;
            self.has_gap = false;
            let start = Revision::start_of(at.revision + 1);
            self.writer = Writer::new(repository.clone(), self.timeline, start, at.time);
            self.bases.record_gap();
        }
        Ok(())
    }

    /// Writes a `Skipped` note, recording that the next revisions were compacted by the cluster and not lost by the
    /// repository.
    pub(super) async fn store_skipped_note(
        &self,
        repository: &Repository,
        at: &Observation,
    ) -> Result<(), Error> {
        Note::Skipped { first: self.writer.end().main, last: at.revision }
            .store(repository, self.timeline)
            .await
    }

    /// Reads the key hashes at the revision before the next watch, unless they are already loaded.
    pub(super) async fn load_key_hashes(&mut self, session: &Session) -> Result<(), ClusterError> {
        let revision = self.writer.end().main - 1;
        if self.key_hashes.as_ref().is_none_or(|sample| sample.revision() != revision) {
            self.key_hashes = None;
            if self.overtaken == OVERTAKEN_MAX {
                self.overtaken = 0;
                return Ok(());
            }
            self.key_hashes = session.key_hashes(revision).await?;
            self.overtaken = if self.key_hashes.is_some() { 0 } else { self.overtaken + 1 };
        }
        self.update_fingerprint();
        Ok(())
    }

    fn update_fingerprint(&mut self) {
        if let Some(sample) = &self.key_hashes {
            self.writer.fingerprint =
                Some(Fingerprint { raft_term: self.raft_term, ..sample.fingerprint() });
        }
    }

    /// Flushes the writer, and returns the start revision for the next watch.
    pub(super) async fn begin_watch(
        &mut self,
        session: &Session,
        at: &Observation,
    ) -> Result<i64, Error> {
        self.writer.record_auth(at.auth.enabled, at.revision);
        self.save_now(session).await?;
        // Whether to record a pause is decided once the watch reaches the cluster's current revision.
        let first = self.writer.begin_watch(self.writer.until()).await?;
        self.writer.await_revision(at.revision, at.time);
        self.lagging = (at.revision, 0);
        self.saved_at = None;
        Ok(first)
    }

    /// Buffers the events of a watch response.
    pub(super) fn add(&mut self, response: WatchBatch) -> Result<(), Error> {
        let WatchBatch { events, earlier, is_complete, revision } = response;
        if earlier.is_some() && earlier != self.writer.last_change {
            self.writer.last_change = earlier;
            self.saved_at = None;
        }
        if events.is_empty() {
            self.lagging.1 += u32::from(revision < self.lagging.0);
            // If the notification reports revisions for which no events arrived, those revisions were compacted. The
            // time is not advanced in that case, and the next event reveals the gap.
            if revision < self.writer.end().main {
                self.writer.advance_time(now());
            }
            return Ok(());
        }
        self.lagging.1 = 0;
        if let Some(sample) = &mut self.key_hashes {
            sample.apply_events(&events, is_complete);
        }
        let added = self.writer.add(events, is_complete, now());
        match added {
            Ok(()) => self.update_fingerprint(),
            Err(_) => self.key_hashes = None,
        }
        added
    }

    /// Whether the member that serves the watch is behind the cluster and not catching up.
    pub(super) fn is_lagging(&self) -> bool {
        self.lagging.1 >= LAGGING_MAX && self.lagging.0 >= self.writer.end().main
    }

    /// Records the cluster's revision and compact revision. The watch cannot provide these, because its member may lag
    /// and a watch does not report compactions.
    pub(super) fn add_position(&mut self, position: Position) {
        if position.revision >= self.writer.end().main {
            self.writer.await_revision(position.revision, position.time);
        }
        self.lagging.0 = position.revision;
        if position.floor > self.writer.floor() {
            self.writer.record_floor(position.floor);
            self.saved_at = None;
        }
    }

    /// Stores the collected changes with the TTLs of their leases, if the writer is full or the last piece is older
    /// than `interval`. Returns whether a piece was due.
    pub(super) async fn save(
        &mut self,
        session: &Session,
        interval: Duration,
    ) -> Result<bool, Error> {
        let is_idle = !self.writer.has_changes() && self.leases.pending.is_empty();
        let interval = if is_idle { interval.max(IDLE_INTERVAL) } else { interval };
        // Look up TTLs now, because a short lease may expire before the next piece is due.
        self.look_up(session).await;
        let is_due =
            self.writer.is_full() || self.saved_at.is_none_or(|saved| saved.elapsed() >= interval);
        if is_due {
            self.store().await?;
        }
        Ok(is_due)
    }

    /// Stores the collected changes with the TTLs of their leases, regardless of the interval.
    pub(super) async fn save_now(&mut self, session: &Session) -> Result<(), Error> {
        self.look_up(session).await;
        self.store().await
    }

    /// Asks for what a watch does not report: the TTLs of leases, and whether authentication was enabled.
    async fn look_up(&mut self, session: &Session) {
        let is_idle = !self.writer.has_changes();
        let is_unchecked =
            !self.writer.has_auth() && (is_idle || self.writer.maybe_protected().is_some());
        let request = session.observe_after(self.checked_index.filter(|_| is_idle));
        let check = OptionFuture::from(is_unchecked.then(|| timeout(LOOKUP_TIMEOUT, request)));
        match tokio::join!(check, self.leases.add(&mut self.writer, session)).0 {
            Some(Ok(Ok(Some((now, index))))) => {
                self.writer.record_auth(now.auth.enabled, now.revision);
                self.checked_index = Some(index);
            }
            Some(Ok(Err(error))) => self.record_error(&error),
            // Without an answer, store the changes anyway. If the cluster is lost, this is their only copy.
            _ => {}
        }
    }

    /// Records that authentication is enabled, if the error shows that.
    pub(super) fn record_error(&mut self, error: &ClusterError) {
        if error.shows_auth() {
            self.writer.record_auth(true, self.writer.end().main);
        }
    }

    /// Whether authentication was enabled after the last stored state.
    pub(super) fn has_new_auth(&self) -> bool {
        self.writer.has_auth() && self.state.auth.is_some_and(|auth| !auth.enabled)
    }

    /// Stores the collected changes. Lease TTLs that are still unknown are written to later pieces.
    pub(super) async fn store(&mut self) -> Result<(), Error> {
        self.leases.pending.extend(self.writer.unknown_leases());
        let has_changes = self.writer.has_changes();
        let before = self.writer.stored_bytes();
        let started_at = Instant::now();
        if let Some(piece) = self.writer.save().await? {
            self.small.add(piece);
            self.saved_at = Some(started_at);
        }
        if has_changes {
            self.bases.changed_bytes += self.writer.stored_bytes() - before;
        }
        Ok(())
    }

    /// Stores a state if it differs from the last one.
    pub(super) async fn add_state(&mut self, state: State) -> Result<(), Error> {
        self.raft_term = self.raft_term.max(state.raft_term);
        self.bases.auth = state.auth;
        let is_enabled = state.auth.is_some_and(|auth| auth.enabled);
        self.writer.record_auth(is_enabled, state.revision);
        if self.has_new_auth() {
            // The last base may lack the user root, without which no protected revision can be restored.
            self.bases.skip_pause();
        }
        let State { revision, time, .. } = self.state;
        if (State { revision, time, ..state.clone() }) != self.state {
            self.writer.save_state(&state).await?;
            self.state = state;
        }
        Ok(())
    }
}

/// How long TTLs are cached. They must expire, because a client may revoke a lease and grant another with the same ID.
const CACHE_TTL: Duration = Duration::from_secs(30);

/// Looks up and caches the granted TTLs of leases, which a watch does not report.
#[derive(Default)]
struct LeaseTtlCache {
    ttls: HashMap<i64, i64>,
    known_since: Option<Instant>,
    /// Leases of stored changes whose TTL lookup got no response. A later piece must include their TTLs.
    pending: BTreeSet<i64>,
}

impl LeaseTtlCache {
    /// Looks up the TTLs of the leases in the buffered changes, and adds them to `writer`.
    async fn add(&mut self, writer: &mut Writer, session: &Session) {
        if self.known_since.is_none_or(|since| since.elapsed() > CACHE_TTL) {
            self.ttls.clear();
            self.known_since = Some(Instant::now());
        }
        let mut requested = std::mem::take(&mut self.pending);
        requested.extend(writer.unknown_leases());
        let unknown: Vec<i64> =
            requested.iter().copied().filter(|id| !self.ttls.contains_key(id)).collect();
        let mut responses = session.granted_ttls(unknown);
        let collect_ttls = async {
            while let Some((id, ttl)) = responses.next().await {
                self.ttls.extend(ttl.ok().map(|ttl| (id, ttl)));
            }
        };
        let _ = timeout(LOOKUP_TIMEOUT, collect_ttls).await;
        for id in requested {
            match self.ttls.get(&id) {
                Some(&ttl) => writer.add_lease(id, ttl),
                None => drop(self.pending.insert(id)),
            }
        }
    }
}
