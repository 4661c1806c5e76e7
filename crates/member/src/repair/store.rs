//! Replaces the store of a member by that of another one. The member keeps its id and its log. This module has both sides.
//!
//! ```text
//! helper: read index ──> commit ──> rows at index S ──> new store ──> does the log have entry S? ──> rename
//!                                                                      └─ no: a snapshot mark at S ─┘
//! ```
//! The member has promised its term, its vote, and the entries in its log. All of them stay, except entries that differ
//! from the committed ones. So this is what raft does with a snapshot, while raft does not run.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use etched_consensus::{Append, Writer};
use etched_datadir::error::StartError;
use etched_datadir::load::OpenStore;
use etched_datadir::rows;
use etched_proto::etcdserverpb::Metadata;
use etched_proto::raftpb::ConfState;
use etched_wal::disk::Disk;
use etched_wal::{HardState, SnapshotMark, Wal};
use prost::Message as _;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::damage::Damage;
use super::files::RepairFiles;
use super::protocol::Caller;
use crate::config::Config;
use crate::member_state::MemberState;
use crate::peers::receive_snapshot::{IncomingSnapshot, StoreBuilder};
use crate::peers::received_snapshots::{ReceivedSnapshots, file_of};
use crate::peers::send_snapshot;

/// Parts of the store that may wait for the connection.
const PARTS: usize = 8;

/// A [`SnapshotMark`] in a header.
#[derive(Serialize, Deserialize)]
struct Position {
    index: u64,
    term: u64,
    voters: Vec<u64>,
    learners: Vec<u64>,
}

/// Reads the header [`MARK`](super::protocol::MARK).
pub fn read_mark(header: &[u8]) -> Option<SnapshotMark> {
    let Position { index, term, voters, learners } = serde_json::from_slice(header).ok()?;
    let conf_state =
        ConfState { voters, learners, auto_leave: Some(false), ..ConfState::default() };
    Some(SnapshotMark { index, term, conf_state: Some(conf_state) })
}

/// Begins to send the store to a member under repair. Returns the header with its position, and its parts.
///
/// # Errors
/// Why this member does not help now.
pub async fn send(
    shared: &Arc<MemberState>,
    caller: Caller,
) -> Result<(String, mpsc::Receiver<io::Result<Bytes>>), String> {
    let turn = Arc::clone(&shared.repair.sending).try_acquire_owned();
    let turn = turn.map_err(|_| "another member is being repaired")?;
    confirm_quorum(shared).await?;
    if !shared.cluster.read().members.contains_key(&caller.member_id) {
        return Err(format!("{:x} is no member of this cluster", caller.member_id));
    }
    shared.flush.commit_now().await.map_err(|_| "the member ends")?;
    let view = shared.storage.view();
    let SnapshotMark { index, term, conf_state } = send_snapshot::mark(&view);
    let ConfState { voters, learners, .. } = conf_state.unwrap_or_default();
    let header = serde_json::to_string(&Position { index, term, voters, learners });
    tracing::warn!("remote-peer-id" = %format!("{:x}", caller.member_id), index, "sending the store to a member that repairs itself");
    let ((parts, receiver), member) = (mpsc::channel(PARTS), Arc::clone(shared));
    let work = move || {
        crate::background::lower_priority();
        let send = |part: Vec<u8>| {
            member.repair.note_repair_of(caller.member_id);
            parts.blocking_send(Ok(part.into())).map_err(|_| io::ErrorKind::BrokenPipe.into())
        };
        if let Err(error) = rows::write(&view, &|| !member.flush.is_stopping(), send) {
            // The receiver may be gone.
            let _ = parts.blocking_send(Err(io::Error::other(error.to_string())));
        }
        drop(turn);
    };
    shared.threads.spawn("snapshot", work).map_err(|error| error.to_string())?;
    Ok((header.map_err(|error| error.to_string())?, receiver))
}

/// Waits until this member has all that a quorum has committed. The member under repair is no part of that quorum.
pub(super) async fn confirm_quorum(shared: &MemberState) -> Result<(), String> {
    let read = shared.wait_for_linearizable_read().await;
    read.map_err(|error| format!("the other members are no quorum: {}", error.status().1))?;
    // A copy of this member would be a second vote for its data.
    match shared.cluster.read().has_alarm(etched_proto::etcdserverpb::AlarmType::Corrupt) {
        true => {
            Err("the alarm CORRUPT is raised, so the other members may have wrong data".to_owned())
        }
        false => Ok(()),
    }
}

/// The log of a member whose store is replaced.
#[derive(Debug, Clone)]
pub struct OwnLog {
    pub caller: Caller,
    hard_state: HardState,
    /// The newest mark, and the index and term of each entry after it.
    mark: SnapshotMark,
    entries: Vec<(u64, u64)>,
}

impl OwnLog {
    /// Reads the log, and changes nothing.
    ///
    /// # Errors
    /// The log is damaged too.
    pub fn read<D: Disk>(files: &RepairFiles<D>) -> Result<Self, StartError> {
        let (disk, dir) = (&files.disk, &files.paths.wal);
        let newest =
            etched_wal::valid_snapshots(disk, dir)?.into_iter().max_by_key(|mark| mark.index);
        let mark = newest.unwrap_or_default();
        let contents = etched_wal::read(disk, dir, &mark, u64::MAX)?;
        let metadata = Metadata::decode(contents.metadata.clone())
            .map_err(|reason| StartError::BadMetadata { dir: dir.clone(), reason })?;
        let caller = Caller { cluster_id: metadata.cluster_id(), member_id: metadata.node_id() };
        let entries = contents.entries.iter().map(|entry| (entry.index, entry.term)).collect();
        Ok(Self { caller, hard_state: contents.hard_state, mark, entries })
    }

    /// What the log has, for the operator.
    pub fn describe(&self) -> String {
        let last = self.entries.last().map_or(self.mark.index, |(index, _)| *index);
        let HardState { term, commit, .. } = self.hard_state;
        format!("a whole log of term {term}, with entries up to {last}, committed up to {commit}")
    }

    fn has(&self, at: &SnapshotMark) -> bool {
        let entry = (at.index, at.term);
        self.entries.contains(&entry) || entry == (self.mark.index, self.mark.term)
    }

    /// Makes the log one that can go on after a store at `at`.
    fn continue_at<D: Disk>(
        &self,
        files: &RepairFiles<D>,
        config: &Config,
        at: &SnapshotMark,
    ) -> Result<(), StartError> {
        let (disk, dir) = (&files.disk, &files.paths.wal);
        if self.has(at) {
            return Ok(etched_wal::make_durable(disk, dir)?);
        }
        let options =
            etched_wal::Options { known: u64::MAX, ..crate::bootstrap::wal_options(config) };
        let (wal, contents) = Wal::open(disk.clone(), dir, &self.mark, &options)?;
        let before = contents.hard_state;
        let vote = if at.term > before.term { 0 } else { before.vote };
        let hard_state = HardState { term: before.term.max(at.term), vote, commit: at.index };
        let mut writer = Writer::new(wal, before);
        writer.write(&Append {
            number: 1,
            snapshot: Some(at.clone()),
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
    pub log: &'r OwnLog,
    pub damage: &'r Damage,
    pub open: &'r OpenStore<'r>,
}

impl<D: Disk> Replacement<'_, D> {
    /// Makes a store of the rows at `at`, and puts it in the place of the damaged one. Returns the new name of the
    /// damaged one. After a crash at any step, the next start repeats the repair.
    ///
    /// # Errors
    /// Why the store is not replaced.
    pub fn run(&self, at: &SnapshotMark, rows: IncomingSnapshot) -> Result<String, StartError> {
        let Self { files, config, log, damage, open } = *self;
        let (disk, store) = (&files.disk, &files.paths.store);
        let folder = store.parent().unwrap_or(&files.paths.member);
        let failed =
            |source| StartError::Io { action: format!("replace {}", store.display()), source };
        let commit = log.hard_state.commit;
        if at.index < commit {
            let text = format!(
                "the other member has index {}, but this log is committed up to {commit}",
                at.index
            );
            return Err(failed(io::Error::other(text)));
        }
        files.free_space();
        disk.create_dir(folder).map_err(failed)?;
        let builder = StoreBuilder { disk, open, goes_on: &|| true };
        builder.build(&ReceivedSnapshots::default(), folder, at, rows).map_err(failed)?;
        let aside = files.set_aside(damage).map_err(failed)?;
        log.continue_at(files, config, at)?;
        disk.rename(&file_of(folder, at.index), store).map_err(failed)?;
        disk.sync_dir(folder).and_then(|()| files.repaired(damage.kind)).map_err(failed)?;
        Ok(aside)
    }
}
