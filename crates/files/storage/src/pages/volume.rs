//! The lowest layer above the file. It buffers writes while the disk is full, and returns free blocks to the volume.
//!
//! ```text
//! write ── disk full, or backlog not empty ──> backlog ── drain_backlog, in the same order ──> file
//! read <── the file, overlaid with the backlog
//! ```
//! redb rejects all reads and writes after one failed write, so it must never see a full disk.
//!
//! Invariants:
//! 1. Writes and syncs reach the file in order. With a backlog, the file looks as if the process had been killed.
//! 2. No commit starts while there is a backlog, so the backlog holds at most one commit plus redb's buffer.
//! 3. A block is released only if the on-disk checkpoint does not need it and it has not been written since.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::backend::StorageBackend;
use crate::locks::locks_of;
use crate::trees::{self, BLOCK};

/// Maximum number of blocks to examine at a time when punching holes. Writes are blocked during that time.
const SLICE_BLOCKS_MAX: usize = 2048;
const SLICE_BLOCKS_MIN: usize = 8;

#[derive(Debug)]
enum Operation {
    Write(u64, Vec<u8>),
    SetLen(u64),
    Sync,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlockState {
    Unknown,
    Old,
    /// Written since the last on-disk checkpoint.
    New,
    /// Unused. The block may already be a hole.
    Free,
    Hole,
}

#[derive(Debug, Default)]
struct State {
    backlog: VecDeque<Operation>,
    blocks: Vec<BlockState>,
    /// The commit slot that the on-disk header points to. It flips with every checkpoint.
    slot: Option<bool>,
    /// Whether that checkpoint has been searched for free blocks.
    is_searched: bool,
}

/// A file on a volume that may get full.
#[derive(Debug)]
pub(crate) struct VolumeFile {
    file: Arc<dyn StorageBackend>,
    keeps_backlog: AtomicBool,
    /// Whether the backlog is non-empty. Reads and fsyncs skip the lock while this is false.
    has_backlog: AtomicBool,
    state: Mutex<State>,
}

impl VolumeFile {
    pub(crate) fn new(file: Arc<dyn StorageBackend>, keeps_backlog: bool) -> Self {
        Self {
            file,
            keeps_backlog: keeps_backlog.into(),
            has_backlog: false.into(),
            state: Mutex::default(),
        }
    }

    /// Enables the backlog. Until then, writes to a full disk fail.
    pub(crate) fn enable_backlog(&self) {
        self.keeps_backlog.store(true, Ordering::Release);
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.has_backlog.load(Ordering::Acquire)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes as much of the backlog as fits, and returns whether it is now empty. Must not be called again after an
    /// error.
    pub(crate) fn drain_backlog(&self) -> io::Result<bool> {
        while self.has_backlog() {
            let mut state = self.state();
            let operation = state.backlog.pop_front().expect("only one thread drains the backlog");
            let done = match &operation {
                Operation::Write(offset, data) => self.write_now(&mut state, *offset, data),
                Operation::SetLen(length) => self.file.set_len(*length),
                Operation::Sync => self.file.sync_data(),
            };
            if let Err(error) = done {
                // The kernel drops the dirty pages of a failed fsync, so an fsync cannot be retried.
                let may_repeat = is_full(&error) && !matches!(operation, Operation::Sync);
                state.backlog.push_front(operation);
                return if may_repeat { Ok(false) } else { Err(error) };
            }
            self.has_backlog.store(!state.backlog.is_empty(), Ordering::Release);
        }
        Ok(true)
    }

    fn write_now(&self, state: &mut State, offset: u64, data: &[u8]) -> io::Result<()> {
        let blocks = offset as usize / BLOCK..(offset as usize + data.len()).div_ceil(BLOCK);
        state.blocks(blocks).fill(BlockState::New);
        self.file.write(offset, data)?;
        if offset == 0
            && let Some(slot) = trees::commit_slot(data)
            && state.slot.replace(slot) == Some(!slot)
        {
            for block in state.blocks.iter_mut().filter(|block| **block == BlockState::New) {
                *block = BlockState::Old;
            }
            state.is_searched = false;
        }
        Ok(())
    }

    fn run_or_queue(
        &self,
        now: impl FnOnce(&mut State) -> io::Result<()>,
        later: impl FnOnce() -> Operation,
    ) -> io::Result<()> {
        let mut state = self.state();
        debug_assert_eq!(
            self.has_backlog(),
            !state.backlog.is_empty(),
            "the flag tells readers whether there is a backlog"
        );
        if state.backlog.is_empty() {
            match now(&mut state) {
                Err(error) if is_full(&error) && self.keeps_backlog.load(Ordering::Acquire) => {}
                done => return done,
            }
        }
        state.backlog.push_back(later());
        self.has_backlog.store(true, Ordering::Release);
        Ok(())
    }

    /// Finds the free blocks, unless already done since the last checkpoint. This reads a hundredth of the file.
    /// Returns the file's length if a search ran. No commit may run concurrently.
    pub(crate) fn find_free_blocks(&self) -> io::Result<Option<u64>> {
        if std::mem::replace(&mut self.state().is_searched, true) {
            return Ok(None);
        }
        let Some(used) = trees::used_blocks(&*self.file)? else { return Ok(None) };
        let mut state = self.state();
        state.blocks.resize(used.len(), BlockState::Unknown);
        for (block, is_used) in state.blocks.iter_mut().zip(used) {
            *block = match *block {
                BlockState::New => BlockState::New,
                _ if is_used => BlockState::Old,
                BlockState::Hole => BlockState::Hole,
                _ => BlockState::Free,
            };
        }
        self.file.len().map(Some)
    }

    /// Returns the number of bytes known to be free among the `allocated` bytes of the file. Blocks are
    /// counted in groups of `run`, and a group that contains a used block counts as used.
    pub(crate) fn free_bytes(&self, allocated: u64, run: usize) -> u64 {
        let mut used = 0;
        let mut free = 0;
        for blocks in self.state().blocks.get(1..).unwrap_or_default().chunks(run) {
            if blocks.iter().any(|block| matches!(block, BlockState::Old | BlockState::New)) {
                used += run;
            } else if blocks[0] == BlockState::Free {
                free += run;
            }
        }
        allocated.saturating_sub(((1 + used) * BLOCK) as u64).min((free * BLOCK) as u64)
    }

    /// Passes runs of free blocks to `punch` until about `bytes` have been freed. `punch` returns the total freed so
    /// far, or `None` on failure, which ends the call. Blocks at the end of the file are released first, because redb
    /// prefers to reuse those at the start. No commit may run concurrently.
    pub(crate) fn release_free_blocks(
        &self,
        bytes: u64,
        mut punch: impl FnMut(&[Range<u64>]) -> Option<u64>,
    ) -> io::Result<()> {
        let mut end = self.state().blocks.len();
        let mut freed = 0;
        while end > 0 && freed < bytes {
            let slice =
                ((bytes - freed) as usize / BLOCK).clamp(SLICE_BLOCKS_MIN, SLICE_BLOCKS_MAX);
            let first = end.saturating_sub(slice);
            // A read can make redb evict dirty pages. The lock keeps those writes from racing with the hole punching.
            let mut state = self.state();
            let mut runs: Vec<Range<u64>> = Vec::new();
            let blocks = state.blocks(first..end);
            for (number, _) in
                (first..).zip(&*blocks).filter(|(_, block)| **block == BlockState::Free)
            {
                let bytes = (number * BLOCK) as u64..((number + 1) * BLOCK) as u64;
                match runs.last_mut() {
                    Some(last) if last.end == bytes.start => last.end = bytes.end,
                    _ => runs.push(bytes),
                }
            }
            if let Some(lowest) = runs.first() {
                assert!(lowest.start > 0, "the file's header never becomes a hole");
                let Some(total_freed) = punch(&runs) else { break };
                freed = total_freed;
                for block in blocks.iter_mut().filter(|block| **block == BlockState::Free) {
                    *block = BlockState::Hole;
                }
            }
            end = first;
        }
        // Some file systems count the blocks as free only after an fsync.
        self.file.sync_data()
    }

    /// Returns the number of operations in the backlog, and the disk space that the first operation needs.
    pub(crate) fn backlog(&self) -> (usize, u64) {
        let backlog = &self.state().backlog;
        let first = match backlog.front() {
            Some(Operation::Write(_, data)) => data.len().max(BLOCK),
            _ => BLOCK,
        };
        (backlog.len(), first as u64)
    }
}

impl State {
    fn blocks(&mut self, blocks: Range<usize>) -> &mut [BlockState] {
        self.blocks.resize(self.blocks.len().max(blocks.end), BlockState::Unknown);
        &mut self.blocks[blocks]
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

impl StorageBackend for VolumeFile {
    fn len(&self) -> io::Result<u64> {
        let state = self.state();
        let last = state.backlog.iter().rev().find_map(|operation| match operation {
            Operation::SetLen(length) => Some(*length),
            _ => None,
        });
        last.map_or_else(|| self.file.len(), Ok)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if !self.has_backlog() {
            return self.file.read(offset, out);
        }
        let state = self.state();
        let end = offset + out.len() as u64;
        let (present, absent) =
            out.split_at_mut((self.file.len()?.clamp(offset, end) - offset) as usize);
        if !present.is_empty() {
            self.file.read(offset, present)?;
        }
        absent.fill(0);
        for operation in &state.backlog {
            let Operation::Write(start, data) = operation else { continue };
            let from = offset.max(*start);
            let to = end.min(start + data.len() as u64);
            if from < to {
                let relative_to = |first: u64| (from - first) as usize..(to - first) as usize;
                out[relative_to(offset)].copy_from_slice(&data[relative_to(*start)]);
            }
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.run_or_queue(|_| self.file.set_len(len), || Operation::SetLen(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        if self.has_backlog() {
            self.state().backlog.push_back(Operation::Sync);
            return Ok(());
        }
        self.file.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let later = || Operation::Write(offset, data.to_vec());
        self.run_or_queue(|state| self.write_now(state, offset, data), later)
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    locks_of!(file);
}
