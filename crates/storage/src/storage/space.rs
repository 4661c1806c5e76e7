//! Finds space for a commit, before redb writes anything.
//!
//! Only the free space of the volume counts. redb chooses the pages that it writes, and a large record cannot use
//! single free pages. So when space gets short, the free pages of the file go back to the volume as holes. On a
//! file system without holes, they count as space of their own.
//!
//! While there is plenty of space, the store owns its margin, so that another program cannot take it all at once. A write
//! that finds no space all the same waits in `pages/volume`. Commits are refused until it is in the file.

use super::{Storage, Writer};
use crate::{
    error::{Error, Result},
    medium::DiskSpace,
    parts,
    types::{Commit, Durability, Margin, Options},
};

/// Commits that add data leave so many bytes free, so that removals, checkpoints and the log still have space.
const MARGIN_BYTES: u64 = 32 << 20;
/// A copy of the file leaves so many bytes free, for two more files of the log and for further commits.
const FREE_AFTER_COPY_BYTES: u64 = 192 << 20;
/// On a small medium, the margin is only this part of its size. The log needs as much for its next file there.
const MARGIN_PART: u64 = 8;
/// The same for a copy of the file.
const FREE_AFTER_COPY_PART: u64 = 16;
/// The space that each commit needs in addition to its changes: branch pages, the state row and redb's own tables.
pub const COMMIT_BYTES: u64 = 1 << 20;
const PAGE_BYTES: u64 = 4096;
const PAGE_HEAD_BYTES: u64 = 8;

/// For a large record, this part of its size is added, because its pages must be next to each other.
const SPREAD_PART: u64 = 4;
/// For small records, this part of their size is added for branch pages.
const BRANCH_PART: u64 = 32;
/// Bytes that the file needs for a record in addition to its own: revision, checksum, flags and place in the page.
const RECORD_HEAD_BYTES: u64 = 25;
/// Checksum and flags alone.
const STORED_HEAD_BYTES: usize = 5;

/// Without holes, free pages count only in runs of this length, which any record can use.
const RUN_PAGES: usize = 16;

/// What the writer knows about the space.
#[derive(Debug, Default)]
pub(crate) struct Space {
    owns_margin: bool,
    /// Bytes of runs of free pages that are no holes, less what commits have used since.
    free_bytes: u64,
    /// The same for the other free pages, which only small records can use.
    scattered_bytes: u64,
}

impl Space {
    /// Called for a write that may take so many bytes of free pages, of either kind.
    pub(crate) const fn spend(&mut self, bytes: u64) {
        self.free_bytes = self.free_bytes.saturating_sub(bytes);
        self.scattered_bytes = self.scattered_bytes.saturating_sub(bytes);
    }
}

impl Margin {
    fn bytes(self, space: &DiskSpace) -> u64 {
        let whole = MARGIN_BYTES.min(space.total / MARGIN_PART);
        match self {
            Self::Data => whole,
            Self::Deletions => whole / 4,
            Self::LastDeletions => whole / 8,
            Self::None => 0,
        }
    }
}

/// Refuses a commit that might not fit. Returns the most bytes that it can add to redb's buffer, without the pages that
/// every commit writes again.
pub(crate) fn check(
    storage: &Storage,
    writer: &mut Writer,
    commit: &Commit,
    durability: Durability,
) -> Result<u64> {
    let adds = commit
        .records
        .iter()
        .map(|(_, record)| record_bytes(record.bytes.len()))
        .sum::<u64>()
        + commit.rows.iter().map(|(_, key, value)| row_bytes(key, value.as_deref())).sum::<u64>();
    let margin = if adds == 0 { Margin::None } else { commit.margin };
    let removes = (commit.removed.len() as u64 * PAGE_BYTES).min(writer.state.record_bytes);
    let spends = COMMIT_BYTES + adds + removes;
    let reserved = if margin == Margin::Data { commit.reserved_bytes } else { 0 };
    if !fits(storage, writer, spends + reserved, margin, durability)? {
        return Err(Error::NoSpace { file: writer.file.guard.file(), usable: true });
    }
    writer.space.spend(spends);
    Ok(spends - COMMIT_BYTES)
}

/// Whether there is space for a commit of this many bytes.
pub(crate) fn fits(
    storage: &Storage,
    writer: &mut Writer,
    spends: u64,
    margin: Margin,
    durability: Durability,
) -> Result<bool> {
    Ok(spare_bytes(storage, writer, spends, margin, durability)?
        .is_some_and(|spare| spare >= spends))
}

/// The most bytes that a commit may take, after an attempt to make space for `wanted`. None if even the margin is not free.
pub(crate) fn spare_bytes(
    storage: &Storage,
    writer: &mut Writer,
    wanted: u64,
    margin: Margin,
    durability: Durability,
) -> Result<Option<u64>> {
    // redb's buffer has at most half of its memory.
    let unwritten = writer.buffered_bytes.min(storage.options.cache_bytes as u64 / 2)
        + written_later(storage, writer);
    let Some(space) = make_space(storage, writer, wanted + unwritten, margin)? else {
        return Ok(None);
    };
    // A checkpoint writes some bits for every page.
    let allocator = if durability == Durability::Checkpoint { space.taken / 4096 } else { 0 };
    let need = margin.bytes(&space) + unwritten + allocator;
    let usable = space.available.saturating_add(writer.space.free_bytes);
    // Large records would take the margin in place of scattered pages. So these count only while half of it is left.
    let has_margin = usable >= Margin::Data.bytes(&space) / 2 + unwritten;
    Ok(usable
        .saturating_add(if has_margin { writer.space.scattered_bytes } else { 0 })
        .checked_sub(need))
}

/// Releases the margin and the free pages if `wanted` bytes would leave little. Returns the space after that, or None if
/// earlier writes still find none.
pub(crate) fn make_space(
    storage: &Storage,
    writer: &mut Writer,
    wanted: u64,
    margin: Margin,
) -> Result<Option<DiskSpace>> {
    let guard = std::sync::Arc::clone(&writer.file.guard);
    guard.check()?;
    let file = writer.file.pages.medium().map_err(|error| guard.io("write", error))?;
    let space = storage.space();
    let whole = Margin::Data.bytes(&space);
    let (available, wanted) = (
        if file.has_backlog() { 0 } else { space.available },
        wanted + COMMIT_BYTES + space.taken / 4096,
    );
    // The next file of the log must fit beside an owned margin.
    let plenty = whole + whole.max(wanted);
    if available >= plenty {
        let may_own = storage.options.outlasts_full_disk
            && writer.journal.is_none()
            && space.total < u64::MAX;
        if may_own
            && available >= plenty + whole
            && !std::mem::replace(&mut writer.space.owns_margin, true)
        {
            storage.medium.reserve(whole);
        }
        return Ok(Some(space));
    }
    if std::mem::take(&mut writer.space.owns_margin) {
        storage.medium.reserve(0);
    }
    // The log needs space too, so many free pages go back before a commit lacks them.
    let unused =
        space.taken.saturating_sub(writer.state.pages.in_use(writer.state.all_row_bytes()));
    let credit = writer.space.free_bytes;
    if available + credit < wanted + margin.bytes(&space) || unused > whole + credit {
        give_back(storage, writer)
            .map_err(|error| guard.redb("release free pages", redb::Error::Io(error)))?;
    }
    Ok(file.catch_up().map_err(|error| guard.io("write", error))?.then(|| storage.space()))
}

/// Turns the free pages into holes. This reads a hundredth of the file, at most once for each checkpoint.
fn give_back(storage: &Storage, writer: &mut Writer) -> std::io::Result<()> {
    let (pages, mut has_holes) = (&writer.file.pages, true);
    let used = pages.medium()?.give_back(&mut |runs| {
        runs.iter().for_each(|run| pages.forget(run));
        has_holes = has_holes && storage.medium.punch(runs).is_ok();
        has_holes
    })?;
    if let Some(used) = used {
        let runs = used[1..].chunks(RUN_PAGES).filter(|run| run.contains(&true)).count();
        let taken = if has_holes { 0 } else { storage.space().taken };
        let free_beside = |pages: usize| taken.saturating_sub(pages as u64 * PAGE_BYTES);
        let all = free_beside(used.iter().filter(|is_used| **is_used).count());
        writer.space.free_bytes = free_beside(runs * RUN_PAGES);
        writer.space.scattered_bytes = all.saturating_sub(writer.space.free_bytes);
    }
    Ok(())
}

/// Bytes that redb has written, but that are not in the file yet because of [`Options::write_behind`].
fn written_later(storage: &Storage, writer: &Writer) -> u64 {
    let Options { write_behind, unsynced_bytes, .. } = storage.options;
    let all = writer.state.record_bytes + writer.state.row_bytes;
    if write_behind { all.min(2 * unsynced_bytes as u64) } else { 0 }
}

/// Space that a copy of `bytes` leaves free. If the disk got full, even for a moment, writes would fail. A small copy
/// ends before much is written, so it may use most of the margin: it is what gives a full volume its space back.
pub(crate) fn free_after_copy(space: &DiskSpace, bytes: u64) -> u64 {
    let most = FREE_AFTER_COPY_BYTES.min(space.total / FREE_AFTER_COPY_PART);
    most.min(bytes + Margin::Deletions.bytes(space))
}

/// The most bytes that a record of this length can need in the file. The [`parts`] of a large record have their own
/// pages. Its rest shares a page with others, as a small record does.
#[must_use]
pub fn record_bytes(length: usize) -> u64 {
    let mut bytes = length as u64 + RECORD_HEAD_BYTES;
    let (stored, mut pages) = (length + STORED_HEAD_BYTES, 0);
    if stored > parts::ROW_BYTES_MAX {
        bytes += crate::codec::SPLIT_HEAD as u64;
        for part in parts::lengths(stored) {
            bytes -= part as u64;
            pages += (part + parts::PART_HEAD_BYTES).next_power_of_two() as u64;
        }
    }
    let in_a_page = ((PAGE_BYTES - PAGE_HEAD_BYTES) / bytes).max(1);
    let shared = PAGE_BYTES.div_ceil(in_a_page);
    pages + pages / SPREAD_PART + shared + shared.div_ceil(BRANCH_PART)
}

fn row_bytes(key: &[u8], value: Option<&[u8]>) -> u64 {
    PAGE_BYTES.min(64 + 2 * (key.len() + value.map_or(0, <[u8]>::len)) as u64)
        + value.map_or(0, <[u8]>::len) as u64
}
