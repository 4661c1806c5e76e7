//! Stops a member whose log lacks entries that it has acknowledged, and keeps it from starting again.
//!
//! Such a member could vote for a candidate that lacks acknowledged writes. Only its peers can detect the loss, and
//! only until they restart. The member therefore records the loss in a file in the WAL directory, which later startups
//! check.

use std::io;
use std::path::Path;

use etched_datadir::error::StartError;
use etched_datadir::paths::LOST_ENTRIES;
use etched_proto::MemberId;
use etched_settings::Config;
use etched_wal::disk::{Disk, DiskFile as _, OpenMode};

use crate::repair::evidence::damage::and_wal_dir;
use crate::repair::evidence::history::LogHistory;

/// The marker file begins with this text, followed by the index of the lost entry.
const MARKER_PREFIX: &str = "another member knows that this member has acknowledged commit index ";
/// Maximum number of bytes read from the marker file.
const BYTES_MAX: usize = 64 << 10;

/// The contents of the marker file.
#[derive(Debug)]
pub(crate) struct LostEntries {
    /// Index of an entry missing from the raft log. 0 if the marker file is unreadable, in which case only an operator
    /// can remove the file.
    pub(crate) index: u64,
    /// The history of a member that has the entry.
    pub(crate) witness: Option<LogHistory>,
}

impl LostEntries {
    pub(crate) fn read(disk: &impl Disk, dir: &Path) -> Option<Self> {
        let file = disk.open(&dir.join(LOST_ENTRIES), OpenMode::Read).ok()?;
        let mut bytes = vec![0; BYTES_MAX];
        let length = file.read_at(0, &mut bytes).unwrap_or(0);
        let text = String::from_utf8_lossy(&bytes[..length]);
        let index =
            text.strip_prefix(MARKER_PREFIX).and_then(|rest| rest.split_once(',')?.0.parse().ok());
        let witness = text.lines().nth(1).and_then(|line| serde_json::from_str(line).ok());
        Some(Self { index: index.unwrap_or(0), witness })
    }

    pub(crate) fn write(&self, disk: &impl Disk, dir: &Path) -> io::Result<()> {
        let witness = serde_json::to_string(&self.witness)?;
        let file = disk.open(&dir.join(LOST_ENTRIES), OpenMode::Create)?;
        file.write_at(
            0,
            format!("{MARKER_PREFIX}{}, which its log lacks\n{witness}\n", self.index).as_bytes(),
        )?;
        file.sync_data()?;
        disk.sync_dir(dir)
    }
}

/// Writes the marker file to the WAL directory, and returns the error message with which the member stops.
pub(crate) fn record(
    disk: &impl Disk,
    config: &Config,
    member: MemberId,
    commit: u64,
    last: u64,
) -> String {
    let dir = &config.paths().wal;
    if let Err(error) = (LostEntries { index: commit, witness: None }).write(disk, dir) {
        tracing::error!(error = %error, "cannot record the loss of entries; do not start this member again");
    }
    let error_text = format!("{MARKER_PREFIX}{commit}, but its raft log ends at {last}");
    tracing::error!(error = error_text, "this member has an older copy of its data");
    format!("{error_text}. {}", advice(config, member.get(), None))
}

/// Returns whether the WAL directory `dir` contains the marker file for lost entries.
pub(crate) fn is_recorded(disk: &impl Disk, dir: &Path) -> bool {
    disk.open(&dir.join(LOST_ENTRIES), OpenMode::Read).is_ok()
}

/// Refuses to start a member whose WAL has lost entries. After `--force-new-cluster`, no peer relies on the member's
/// acknowledgements, so it may start.
///
/// # Errors
/// [`StartError::Replay`] with the remedy.
pub(crate) fn check(disk: &impl Disk, config: &Config, member: MemberId) -> Result<(), StartError> {
    let dir = &config.paths().wal;
    match is_recorded(disk, dir) {
        true if config.force_new_cluster => remove_marker(disk, dir),
        true => {
            let advice = advice(config, member.get(), None);
            Err(StartError::Replay(format!("{}. {advice}", marker_message(dir))))
        }
        false => Ok(()),
    }
}

pub(crate) fn remove_marker(disk: &impl Disk, dir: &Path) -> Result<(), StartError> {
    let path = dir.join(LOST_ENTRIES);
    let action = format!("remove {}", path.display());
    disk.remove(&path)
        .and_then(|()| disk.sync_dir(dir))
        .map_err(|source| StartError::Io { action, source })
}

pub(crate) fn marker_message(dir: &Path) -> String {
    format!(
        "the raft log lacks entries that this member has acknowledged, as {} records",
        dir.join(LOST_ENTRIES).display()
    )
}

/// Returns the advice for the operator. `has_quorum` says whether the other members can form a quorum to remove this
/// member, and is `None` if they were not queried.
pub(crate) fn advice(config: &Config, member: u64, has_quorum: Option<bool>) -> String {
    let wal = and_wal_dir(config);
    let replace = format!(
        "replace the member: ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member remove {member:x}, delete its data \
         directory{wal}, ETCDCTL_ENDPOINTS=MEMBER_URL etcdctl member add NAME --peer-urls PEER_URL, and start it with \
         --initial-cluster-state existing"
    );
    let recover = "start the stopped members. If there is still no quorum, stop all members, and run etchedutl \
                   recover on all their data directories";
    let otherwise = match has_quorum {
        Some(true) => format!("Or {replace}"),
        Some(false) => {
            format!("The other members have no quorum to replace this one, so otherwise {recover}")
        }
        None => format!(
            "Or, if the other members have a quorum, {replace}. If they have none, {recover}"
        ),
    };
    format!(
        "The data directory is an older copy, or its disk has lost synced writes. The member must not vote again. Put \
         the right directory back. {otherwise}. During a rollback, continue until all members are rolled back. If one \
         of them is permanently lost or runs another release, delete the file {LOST_ENTRIES} after the rollback"
    )
}
