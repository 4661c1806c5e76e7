//! Finds space for a commit, before redb writes anything.
//!
//! The database controls two kinds of spare space: its free pages, and the margin file, which reserves disk space.
//! Their treatment depends on the state of the volume:
//!
//! | volume | margin file | free pages |
//! | --- | --- | --- |
//! | has plenty of space | full size | kept |
//! | is low on space | halved, to free space for the WAL | become holes, as blocks cannot use scattered pages |
//! | was filled by another program | kept | kept |
//!
//! redb chooses which pages to write, and may choose a hole. If the volume has no free block for that page,
//! `pages/volume` buffers the write. The database then releases as many blocks from the margin file or its free pages
//! as the write needs, and retries the write immediately.

use std::sync::Arc;

use super::{Storage, Writer};
use crate::{
    codec::STORED_HEAD_BYTES,
    error::{Error, Result},
    margin::LOG_FILE_BYTES,
    medium::{DiskSpace, Medium},
    pages::{BLOCK_PAGE_BYTES, VolumeFile},
    types::{Commit, Durability, Margin, Options},
    view::View,
};

/// Commits that add data leave this many bytes free, so that removals, checkpoints and the log still have space.
const MARGIN_BYTES: u64 = 32 << 20;
/// A defragmentation must leave this many bytes free, for two more WAL segments and for further commits.
const FREE_AFTER_COPY_BYTES: u64 = 192 << 20;
/// On a small medium, the margin is 1/n of the medium's size. On such a medium, the next WAL segment needs the same
/// amount of space.
const MARGIN_DIVISOR: u64 = 8;
/// Like `MARGIN_DIVISOR`, for the space left free after a copy.
const FREE_AFTER_COPY_DIVISOR: u64 = 16;
/// The space that each commit needs in addition to its changes: the last block, branch pages, the state row and redb's
/// own tables.
pub const COMMIT_BYTES: u64 = 1 << 20;
const PAGE_BYTES: u64 = 4096;

/// A record is charged an extra 1/n of its size, for the padding of the last block of its span.
const PADDING_DIVISOR: u64 = 7;
/// The most that a record's entry takes, with its share of a half-empty page and of the span's row.
const ENTRY_BYTES: u64 = 26;
/// Size of a copy that contains no rows, in addition to its live bytes.
const EMPTY_COPY_BYTES: u64 = 15 * PAGE_BYTES;

/// If the file system does not support holes, free pages count as available only in contiguous runs of this length,
/// which any block can use.
const RUN_PAGES: usize = BLOCK_PAGE_BYTES / PAGE_BYTES as usize;

/// A volume counts as full if less than 1/n of the margin is free.
const FULL_VOLUME_DIVISOR: u64 = 8;
/// Maximum number of consecutive attempts to free blocks for a queued write without progress. After that, the write
/// stays queued until the next call.
const RETRIES_MAX: u64 = 16;

/// The writer's view of the disk space situation.
#[derive(Debug, Default)]
pub(crate) struct SpaceState {
    /// Set when another program fills the volume, and cleared when there is plenty of space again.
    is_contested: bool,
    has_holes: bool,
    /// The last size to which the margin file could not be grown. Some file systems cannot reserve space.
    refused_bytes: u64,
}

impl Margin {
    fn bytes(self, space: &DiskSpace) -> u64 {
        let full_margin = MARGIN_BYTES.min(space.total / MARGIN_DIVISOR);
        match self {
            Self::Data => full_margin,
            Self::Deletions => full_margin / 4,
            Self::LastDeletions => full_margin / 8,
            Self::None => 0,
        }
    }
}

/// Rejects a commit that might not fit. Returns an upper bound on the bytes it adds to redb's buffer, excluding the
/// pages that every commit rewrites.
pub(crate) fn check(
    storage: &Storage,
    writer: &mut Writer,
    commit: &Commit,
    durability: Durability,
) -> Result<u64> {
    let added_bytes = commit
        .records
        .iter()
        .map(|(_, record)| record_bytes(record.bytes.len()))
        .sum::<u64>()
        + commit.rows.iter().map(|(_, key, value)| row_bytes(key, value.as_deref())).sum::<u64>();
    let margin = if added_bytes == 0 { Margin::None } else { commit.margin };
    let removed_bytes = (commit.removed.len() as u64).min(writer.state.spans.spans) * PAGE_BYTES;
    let cost = COMMIT_BYTES + added_bytes + removed_bytes;
    let reserved = if margin == Margin::Data { commit.reserved_bytes } else { 0 };
    if !fits(storage, writer, cost + reserved, margin, durability)? {
        return Err(Error::NoSpace { file: writer.file.guard.file(), usable: true });
    }
    Ok(cost - COMMIT_BYTES)
}

/// Whether there is space for a commit of this many bytes.
pub(crate) fn fits(
    storage: &Storage,
    writer: &mut Writer,
    cost: u64,
    margin: Margin,
    durability: Durability,
) -> Result<bool> {
    Ok(spare_bytes(storage, writer, cost, margin, durability)?.is_some_and(|spare| spare >= cost))
}

/// Tries to make room for `wanted` bytes and returns the maximum size of a commit. Returns `None` if not even the
/// margin is free.
pub(crate) fn spare_bytes(
    storage: &Storage,
    writer: &mut Writer,
    wanted: u64,
    margin: Margin,
    durability: Durability,
) -> Result<Option<u64>> {
    // redb uses at most half of its cache for buffered writes.
    let unwritten = writer.buffered_bytes.min(storage.options.cache_bytes as u64 / 2)
        + write_behind_bytes(storage, writer);
    let mut manager = SpaceManager { storage, writer };
    let is_short = manager.make_space(wanted + unwritten, margin)?;
    if !manager.drain_backlog()? {
        return Ok(None);
    }
    let space = storage.space();
    // A checkpoint also writes redb's allocator state, which takes a few bits per page.
    let allocator = if durability == Durability::Checkpoint { space.used / 4096 } else { 0 };
    let required = margin.bytes(&space) + unwritten + allocator;
    let mut pages = if is_short { manager.free_pages(1)? } else { 0 };
    if pages > 0 && margin != Margin::None && !manager.writer.space.has_holes {
        // Blocks cannot use scattered pages and would consume the margin instead. Count such pages only while
        // half of the margin remains.
        let runs = manager.free_pages(RUN_PAGES)?;
        if space.available.saturating_add(runs) < Margin::Data.bytes(&space) / 2 + unwritten {
            pages = runs;
        }
    }
    Ok(space.available.saturating_add(pages).checked_sub(required))
}

/// Moves disk blocks between the database's files and the free space of the volume.
pub(super) struct SpaceManager<'s> {
    pub(super) storage: &'s Storage,
    pub(super) writer: &'s mut Writer,
}

impl SpaceManager<'_> {
    /// Applies the policy in the module documentation. Returns whether writing `wanted` bytes would leave space low.
    fn make_space(&mut self, wanted: u64, margin: Margin) -> Result<bool> {
        self.writer.file.guard.check()?;
        let space = self.storage.space();
        let reserved = self.storage.medium.reserved();
        let full_margin = Margin::Data.bytes(&space);
        let is_filled = self.storage.options.survives_full_disk
            && space.available < reserved + full_margin / FULL_VOLUME_DIVISOR;
        // If the store itself had filled the volume, it would already have released half of the margin.
        let SpaceState { is_contested, .. } = &mut self.writer.space;
        *is_contested |= is_filled && reserved > full_margin / 4 * 3;
        *is_contested &= space.available < 2 * full_margin;
        let keeps_blocks = is_filled || *is_contested;
        let wanted = wanted + COMMIT_BYTES + space.used / 4096;
        let is_short = space.available < full_margin + full_margin.max(wanted);
        if is_short {
            let state = &self.writer.state;
            let known = self.free_pages(1)?;
            let unused = space.used.saturating_sub(state.live_bytes() + state.spans.dead_bytes);
            let usable_pages =
                if self.writer.space.has_holes { known } else { self.free_pages(RUN_PAGES)? };
            // The WAL needs space too, so release large amounts of free pages before a commit runs short.
            if space.available + usable_pages < wanted + margin.bytes(&space)
                || unused > full_margin + known
            {
                self.find_free_pages()?;
            }
            if !keeps_blocks {
                self.punch_holes(u64::MAX, self.pages_for_margin())?;
            }
        }
        if !keeps_blocks && space.total < u64::MAX && self.writer.journal.is_none() {
            let available = if is_short { self.storage.space().available } else { space.available };
            self.resize_margin(available, reserved, full_margin);
        }
        Ok(is_short)
    }

    fn resize_margin(&mut self, available: u64, reserved: u64, full_margin: u64) {
        let medium = &self.storage.medium;
        let refused = &mut self.writer.space.refused_bytes;
        let wanted = if available < 2 * full_margin { full_margin / 2 } else { full_margin };
        let differs = |bytes: u64| bytes.abs_diff(wanted) > full_margin / 16;
        if differs(reserved)
            && (wanted < reserved || available >= full_margin && wanted != *refused)
        {
            medium.reserve(wanted);
            *refused = if differs(medium.reserved()) { wanted } else { 0 };
        }
    }

    /// Returns how many bytes of free pages to retain, to compensate for a margin file that is too small.
    fn pages_for_margin(&self) -> u64 {
        let Storage { options, medium, .. } = self.storage;
        let half = Margin::Data.bytes(&self.storage.space()) / 2;
        if options.survives_full_disk { half.saturating_sub(medium.reserved()) } else { 0 }
    }

    /// Writes the backlog, releasing blocks from the margin file or from free pages as needed. Returns whether the
    /// whole backlog was written.
    pub(super) fn drain_backlog(&mut self) -> Result<bool> {
        let file = self.file()?;
        let medium = &self.storage.medium;
        let mut before = usize::MAX;
        let mut retries = 0;
        let mut gained = 0;
        while !file.drain_backlog().map_err(|error| self.writer.file.guard.io("write", error))? {
            let (waiting, first) = file.backlog();
            // The amount that is freed in each step grows only while no other program takes the freed space.
            (retries, gained) = if waiting < before { (0, gained) } else { (retries + 1, 0) };
            let bytes = first.max(gained / 4).next_multiple_of(PAGE_BYTES) + retries * PAGE_BYTES;
            before = waiting;
            gained += bytes;
            if retries == RETRIES_MAX {
                return Ok(false);
            }
            // Release free pages last, because redb can reuse them without allocating from the volume.
            match medium.reserved() {
                reserved if reserved > PAGE_BYTES => medium.reserve(reserved.saturating_sub(bytes)),
                _ if self.find_free_pages().and_then(|()| self.punch_holes(bytes, 0))? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Frees blocks for the next WAL segment, keeping half of the margin. Returns whether any were freed.
    pub(super) fn release_for_log(&mut self) -> Result<bool> {
        let space = self.storage.space();
        let reserved = self.storage.medium.reserved();
        let full_margin = Margin::Data.bytes(&space);
        if space.available > reserved + LOG_FILE_BYTES {
            // The WAL has enough space, or is on another volume.
            return Ok(false);
        }
        self.find_free_pages()?;
        let pages = self.free_pages(1)?.saturating_sub(full_margin / 2);
        if pages >= LOG_FILE_BYTES
            && self.punch_holes(full_margin + LOG_FILE_BYTES, full_margin / 2)?
        {
            return Ok(true);
        }
        let has_enough = space.available >= full_margin / 2 + LOG_FILE_BYTES;
        if has_enough {
            self.storage.medium.reserve(space.available - LOG_FILE_BYTES);
        }
        Ok(has_enough)
    }

    /// Releases free pages for a defragmentation that needs `needed` bytes and is `shortfall` bytes short. On a full
    /// volume, pages are released only if the copy then fits.
    pub(super) fn release_for_copy(&mut self, needed: u64, shortfall: u64) -> Result<()> {
        self.make_space(needed, Margin::Data)?;
        let kept = self.pages_for_margin();
        if shortfall > 0 && self.free_pages(1)? >= shortfall + kept {
            self.punch_holes(u64::MAX, kept)?;
        }
        Ok(())
    }

    fn file(&self) -> Result<Arc<VolumeFile>> {
        self.writer.file.pages.medium().map_err(|error| self.failed(error))
    }

    fn failed(&self, error: std::io::Error) -> Error {
        self.writer.file.guard.redb("release free pages", redb::Error::Io(error))
    }

    /// Returns the size of the known free pages that are still allocated, counted in runs of `run` pages.
    fn free_pages(&self, run: usize) -> Result<u64> {
        Ok(self.file()?.free_bytes(self.storage.space().used, run))
    }

    fn find_free_pages(&mut self) -> Result<()> {
        if let Some(end) = self.file()?.find_free_blocks().map_err(|error| self.failed(error))? {
            let past_end = end..end + PAGE_BYTES;
            self.writer.space.has_holes = self.storage.medium.punch_holes(&[past_end]).is_ok();
        }
        Ok(())
    }

    /// Turns at most `bytes` of free pages into holes, keeping at least `kept`. Returns whether any holes were made.
    fn punch_holes(&mut self, bytes: u64, kept: u64) -> Result<bool> {
        let bytes = bytes.min(self.free_pages(1)?.saturating_sub(kept));
        if bytes == 0 || !self.writer.space.has_holes {
            return Ok(false);
        }
        let storage = self.storage;
        let before = self.storage.space().used;
        let released = self.file()?.release_free_blocks(bytes, |runs| {
            runs.iter().for_each(|run| self.writer.file.pages.invalidate(run));
            self.writer.space.has_holes = storage.medium.punch_holes(runs).is_ok();
            self.writer.space.has_holes.then(|| before.saturating_sub(storage.space().used))
        });
        released.map(|()| self.writer.space.has_holes).map_err(|error| self.failed(error))
    }
}

/// Bytes that redb has written, but that are not in the file yet because of [`Options::write_behind`].
fn write_behind_bytes(storage: &Storage, writer: &Writer) -> u64 {
    let Options { write_behind, unsynced_bytes, .. } = storage.options;
    let all = writer.state.record_bytes + writer.state.row_bytes;
    if write_behind { all.min(2 * unsynced_bytes as u64) } else { 0 }
}

/// Returns the space that a copy of size `bytes` must leave free, because writes would fail if the disk filled up even
/// briefly. A small copy may use most of the margin, because it finishes quickly and defragmentation is the way to
/// regain space on a full volume.
fn free_after_copy(space: &DiskSpace, bytes: u64) -> u64 {
    let max = FREE_AFTER_COPY_BYTES.min(space.total / FREE_AFTER_COPY_DIVISOR);
    max.min(bytes + Margin::Deletions.bytes(space))
}

/// The disk space for a copy, in bytes.
pub(super) struct CopySpace {
    pub(super) needed: u64,
    pub(super) available: u64,
}

/// Returns the space for finishing a copy of `view` that already holds `copied` bytes of rows.
pub(super) fn for_copy(
    medium: &dyn Medium,
    options: &Options,
    view: &View,
    copied: u64,
) -> Result<CopySpace> {
    let space = medium.space();
    let space = space.map_err(|error| view.guard().nonfatal_io("ask for the free space", error))?;
    let copy_bytes = view.state().live_bytes() + EMPTY_COPY_BYTES;
    let remaining = copy_bytes.saturating_sub(copied);
    // Allow for padding, and for pages in the copy's write buffer.
    let more = remaining / 8 + copy_bytes.min(options.cache_bytes as u64 / 2);
    // The space reserved by the margin file is not available to the copy.
    let needed = remaining + more + free_after_copy(&space, copy_bytes).max(medium.reserved());
    Ok(CopySpace { needed, available: space.available })
}

/// Returns the space that dead records may take. There is none once the volume is low on space.
pub(super) fn for_dead_records(space: &DiskSpace) -> u64 {
    space.available.saturating_sub(3 * Margin::Data.bytes(space)) / 2
}

/// Returns an upper bound on the file space for a record among others of this length.
#[must_use]
pub const fn record_bytes(length: usize) -> u64 {
    let stored = (length + STORED_HEAD_BYTES) as u64;
    stored + stored / PADDING_DIVISOR + ENTRY_BYTES
}

fn row_bytes(key: &[u8], value: Option<&[u8]>) -> u64 {
    PAGE_BYTES.min(64 + 2 * (key.len() + value.map_or(0, <[u8]>::len)) as u64)
        + value.map_or(0, <[u8]>::len) as u64
}
