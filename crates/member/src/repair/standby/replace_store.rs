//! Replaces a member's store with a copy from a peer. The member keeps its id and its WAL.
//!
//! ```text
//! donor: ticket is valid ──> commit ──> rows at index S ──> new store ──> does the WAL have entry S? ──> rename
//!                                                                          └─ no: a snapshot mark at S ─┘
//! ```
//! Raft requires the member to remember its term, its vote and its log entries. All of them are kept, except entries
//! that conflict with committed ones. This is equivalent to installing a raft snapshot, but happens while raft is not
//! running.

use std::io;
use std::path::Path;

use etched_consensus::{Append, Writer};
use etched_datadir::error::StartError;
use etched_datadir::import;
use etched_datadir::kept::CorruptDatabase;
use etched_datadir::load::OpenStore;
use etched_proto::etcdserverpb::Metadata;
use etched_settings::Config;
use etched_wal::disk::{Disk, OpenMode};
use etched_wal::{HardState, SnapshotMark, Wal};
use prost::Message as _;

use crate::peers::links::received_snapshots::{ReceivedSnapshots, snapshot_path};
use crate::peers::receive_snapshot::{IncomingSnapshot, StoreBuilder};
use crate::repair::evidence::damage::{Damage, DamageKind};
use crate::repair::evidence::files::{RepairFiles, quarantine_pattern};
use crate::repair::evidence::history::{EMPTY_ORIGIN, FIRST_TERM, LogHistory};
use crate::repair::protocol::Caller;

/// The WAL of a member that is not running.
#[derive(Debug, Clone)]
pub struct LocalLog {
    pub caller: Caller,
    hard_state: HardState,
    /// The newest snapshot mark. `entries` holds the index and term of each entry after the mark.
    mark: SnapshotMark,
    entries: Vec<(u64, u64)>,
}

impl LocalLog {
    /// Reads the WAL without modifying it.
    ///
    /// # Errors
    /// Fails if the WAL is damaged too.
    pub fn read<D: Disk>(files: &RepairFiles<D>) -> Result<Self, StartError> {
        Self::read_from(files, u64::MAX)
    }

    /// Reads the WAL from its latest snapshot mark at or before `index`.
    fn read_from<D: Disk>(files: &RepairFiles<D>, index: u64) -> Result<Self, StartError> {
        let disk = &files.disk;
        let dir = &files.paths.wal;
        let marks =
            etched_wal::valid_snapshots(disk, dir)?.into_iter().filter(|mark| mark.index <= index);
        let mark = marks.max_by_key(|mark| mark.index).unwrap_or_default();
        let contents = etched_wal::read(disk, dir, &mark, u64::MAX)?;
        let metadata = Metadata::decode(contents.metadata.clone())
            .map_err(|reason| StartError::BadMetadata { dir: dir.clone(), reason })?;
        let caller = Caller { cluster_id: metadata.cluster_id(), member_id: metadata.node_id() };
        let entries = contents.entries.iter().map(|entry| (entry.index, entry.term)).collect();
        Ok(Self { caller, hard_state: contents.hard_state, mark, entries })
    }

    /// Describes the WAL's contents for the operator.
    pub fn describe(&self) -> String {
        let (last, _) = self.last();
        let HardState { term, commit, .. } = self.hard_state;
        format!("an intact WAL of term {term}, with entries up to {last}, committed up to {commit}")
    }

    /// The index and the term of the last entry.
    pub(crate) fn last(&self) -> (u64, u64) {
        self.entries.last().copied().unwrap_or((self.mark.index, self.mark.term))
    }

    /// Returns the history of this WAL. `saved` is the history from the `peers` file.
    pub(crate) fn history(&self, mut saved: LogHistory) -> LogHistory {
        let committed = self.entries.iter().rfind(|(index, _)| *index <= self.hard_state.commit);
        let (index, term) = committed.copied().unwrap_or((self.mark.index, self.mark.term));
        // A member that stopped before its first election has a snapshot mark, just like a restored member. The saved
        // origin distinguishes the two cases.
        let was_empty = saved.origin == Some(EMPTY_ORIGIN);
        saved.truncate(index, term);
        let is_restored = self.mark.index > 0 && self.last().1 <= FIRST_TERM && !was_empty;
        saved.restored = is_restored.then_some(self.caller.member_id);
        saved
    }

    /// Returns the WAL if it contains every committed entry that a store at `mark` lacks.
    pub(crate) fn covering<D: Disk>(
        &self,
        files: &RepairFiles<D>,
        mark: &SnapshotMark,
    ) -> Option<Self> {
        if self.contains(mark) || mark.index > self.hard_state.commit {
            return Some(self.clone());
        }
        let longer = Self::read_from(files, mark.index).ok()?;
        (longer.contains(mark) && longer.last() == self.last()).then_some(longer)
    }

    fn contains(&self, mark: &SnapshotMark) -> bool {
        let entry = (mark.index, mark.term);
        self.entries.contains(&entry) || entry == (self.mark.index, self.mark.term)
    }

    /// Prepares the WAL to continue from a store at `mark`.
    fn continue_at<D: Disk>(
        &self,
        files: &RepairFiles<D>,
        config: &Config,
        mark: &SnapshotMark,
    ) -> Result<(), StartError> {
        let disk = &files.disk;
        let dir = &files.paths.wal;
        if self.contains(mark) {
            return Ok(etched_wal::make_durable(disk, dir)?);
        }
        let options =
            etched_wal::Options { applied_index: u64::MAX, ..etched_settings::wal_options(config) };
        let (wal, contents) = Wal::open(disk.clone(), dir, &self.mark, &options)?;
        let old_state = contents.hard_state;
        assert!(mark.index >= old_state.commit, "a repair drops no committed entry");
        let vote = if mark.term > old_state.term { 0 } else { old_state.vote };
        let hard_state =
            HardState { term: old_state.term.max(mark.term), vote, commit: mark.index };
        let mut writer = Writer::new(wal, old_state);
        writer.write(&Append {
            number: 1,
            snapshot: Some(mark.clone()),
            hard_state,
            entries: Vec::new(),
        })?;
        Ok(writer.close()?)
    }
}

/// The replacement of a store.
pub struct Replacement<'r, D> {
    pub files: &'r RepairFiles<D>,
    pub config: &'r Config,
    pub log: &'r LocalLog,
    pub damage: &'r Damage,
    pub open: &'r OpenStore<'r>,
}

impl<D: Disk> Replacement<'_, D> {
    /// Builds a store from `rows` at position `mark`, and swaps it in for the damaged one. Returns the damaged file's
    /// new name. After a crash at any step, the next start repeats the repair.
    ///
    /// # Errors
    /// Fails if the store could not be replaced.
    pub fn run(&self, mark: &SnapshotMark, rows: IncomingSnapshot) -> Result<String, StartError> {
        let Self { files, config, log, damage, open } = *self;
        let disk = &files.disk;
        let store = &files.paths.store;
        let directory = files.paths.snap();
        let failed =
            |source| StartError::Io { action: format!("replace {}", store.display()), source };
        let log = log.covering(files, mark).ok_or_else(|| {
            failed(io::Error::other(format!(
                "the WAL does not continue from a database at index {}",
                mark.index
            )))
        })?;
        files.free_space();
        disk.create_dir(directory).map_err(failed)?;
        let builder = StoreBuilder { disk, open, should_continue: &|| true };
        builder.build(&ReceivedSnapshots::default(), directory, mark, rows).map_err(failed)?;
        let built = snapshot_path(directory, mark.index);
        let revision = last_revision(open, &built)?;
        let number = files.quarantine(damage).map_err(failed)?;
        log.continue_at(files, config, mark)?;
        disk.rename(&built, store).map_err(failed)?;
        disk.sync_dir(directory).map_err(failed)?;
        let corrupt = Some(CorruptDatabase { number, revision }).filter(|database| {
            damage.kind == DamageKind::Store
                && disk.open(&database.path(&files.paths), OpenMode::Read).is_ok()
        });
        files.record_repair(damage.kind, corrupt).map_err(failed)?;
        Ok(quarantine_pattern(number))
    }
}

fn last_revision(open: &OpenStore<'_>, store: &Path) -> Result<i64, StartError> {
    let (storage, _) = open(store, import::options())?;
    Ok(storage.view().last()?.map_or(0, |last| last.main))
}
