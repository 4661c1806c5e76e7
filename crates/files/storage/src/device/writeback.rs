//! Writes dirty blocks back in file order, paced so that the WAL gets a share of the disk.
//!
//! redb writes adjacent pages at very different times. With an fsync after every mebibyte, almost every page would be a
//! separate I/O operation. Instead, pages accumulate in the page cache, where they merge into long contiguous runs.
//! Before the fsync, they are written out in small batches, called pieces
//! (`docs/decisions/0008-copies-and-removals-in-slices.md`).
//!
//! Invariant: this module never makes data durable. Only the fsync that follows does.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::os::fd::RawFd;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::trees::BLOCK;

/// Size limits of one writeback piece. A piece takes at most 11 ms on a disk with 3,000 IOPS and 125 MB/s.
const PIECE_RUNS_MAX: u32 = 32;
const PIECE_BLOCKS_MAX: u32 = 128;
/// A piece that takes this long indicates that the disk is throttled.
const THROTTLED_PIECE: Duration = Duration::from_millis(25);
const THROTTLED_TIME: Duration = Duration::from_secs(30);
/// Minimum time per run and per block on a throttled disk. This limits writeback to 1,250 IOPS and 85 MB/s.
const THROTTLED_RUN: Duration = Duration::from_micros(800);
const THROTTLED_BLOCK: Duration = Duration::from_micros(48);
/// An unthrottled disk is limited to 400 MB/s, because a WAL fsync also flushes the disk's cache.
const FAST_BLOCK: Duration = Duration::from_micros(10);
/// A sync stops pausing after this long, so that the store does not appear to hang.
const PAUSING_MAX: Duration = Duration::from_secs(3);
/// The WAL counts as idle this long after its last append.
const LOG_IDLE: Duration = Duration::from_secs(1);
/// Dirty data accumulates up to this multiple of [`Options::unsynced_bytes`](crate::Options::unsynced_bytes) before an
/// fsync.
const COLLECTED_PARTS: usize = 16;
/// Maximum time for which dirty pages accumulate. After 30 s, Linux would write them all at once.
const COLLECTING_MAX: Duration = Duration::from_secs(15);

/// Decides when to fsync the file between transactions. An fsync inside a transaction would block readers.
#[derive(Debug)]
pub(crate) struct EarlySyncs {
    piece_bytes: usize,
    /// The last time that the file had fewer than `piece_bytes` unsynced bytes, or that a sync was due.
    clean_at: Mutex<Instant>,
}

impl EarlySyncs {
    pub(crate) fn new(piece_bytes: usize) -> Self {
        Self { piece_bytes, clean_at: Mutex::new(Instant::now()) }
    }

    pub(crate) fn is_due(&self, unsynced_bytes: usize) -> bool {
        let mut clean_at = self.clean_at.lock().unwrap_or_else(PoisonError::into_inner);
        let parts = if clean_at.elapsed() < COLLECTING_MAX { COLLECTED_PARTS } else { 1 };
        let is_due = unsynced_bytes / parts >= self.piece_bytes;
        if is_due || unsynced_bytes < self.piece_bytes {
            *clean_at = Instant::now();
        }
        is_due
    }
}

/// The pace of the writeback on one disk.
#[derive(Debug, Default)]
pub(crate) struct Writeback(Mutex<Pace>);

#[derive(Debug, Default)]
struct Pace {
    logged_at: Option<Instant>,
    is_urgent: bool,
    throttled_at: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
struct Piece {
    /// Block range from the first dirty block of the piece through the last one.
    span: Range<u64>,
    runs: u32,
    blocks: u32,
}

impl Writeback {
    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn note_logged(&self, is_urgent: bool) {
        let mut pace = self.pace();
        pace.logged_at = Some(Instant::now());
        pace.is_urgent = is_urgent;
    }

    /// Passes the dirty byte ranges to `write`. The last piece is left to the fsync, as is the whole file if there is
    /// no WAL.
    pub(super) fn run(
        &self,
        dirty: &BTreeSet<u64>,
        mut write: impl FnMut(Range<u64>) -> io::Result<()>,
    ) -> io::Result<()> {
        if self.pace().logged_at.is_none() {
            return Ok(());
        }
        let mut pieces = pieces(dirty);
        let pauses_until = Instant::now() + PAUSING_MAX;
        pieces.pop();
        for piece in pieces {
            let started = Instant::now();
            write(piece.span.start * BLOCK as u64..piece.span.end * BLOCK as u64)?;
            let pause = self.pace().pause_after(&piece, started, Instant::now());
            if started < pauses_until {
                std::thread::sleep(pause);
            }
        }
        Ok(())
    }
}

impl Pace {
    fn pause_after(&mut self, piece: &Piece, started: Instant, now: Instant) -> Duration {
        if now - started >= THROTTLED_PIECE {
            self.throttled_at = Some(now);
        }
        let is_recent = |event: Option<Instant>, time| event.is_some_and(|at| now - at < time);
        let interval = if self.is_urgent || !is_recent(self.logged_at, LOG_IDLE) {
            Duration::ZERO
        } else if is_recent(self.throttled_at, THROTTLED_TIME) {
            (THROTTLED_RUN * piece.runs).max(THROTTLED_BLOCK * piece.blocks)
        } else {
            FAST_BLOCK * piece.blocks
        };
        interval.saturating_sub(now - started)
    }
}

fn pieces(dirty: &BTreeSet<u64>) -> Vec<Piece> {
    let mut pieces: Vec<Piece> = Vec::new();
    for &block in dirty {
        match pieces.last_mut() {
            Some(piece) if piece.runs < PIECE_RUNS_MAX && piece.blocks < PIECE_BLOCKS_MAX => {
                piece.runs += u32::from(piece.span.end != block);
                piece.span.end = block + 1;
                piece.blocks += 1;
            }
            _ => pieces.push(Piece { span: block..block + 1, runs: 1, blocks: 1 }),
        }
    }
    pieces
}

/// Whether [`write_range`] works in this directory. That needs ext4 or XFS, because some other file systems accept the
/// call and do nothing, and a sandbox that allows the call.
///
/// The probe is run on the directory. If it ran on the database file, it could consume the error of a failed write,
/// which the kernel reports only once.
#[cfg(target_os = "linux")]
pub(super) fn is_supported(directory: &Path) -> bool {
    use std::os::fd::AsRawFd as _;

    let Ok(directory) = std::fs::File::open(directory) else { return false };
    rustix::fs::fstatfs(&directory)
        .is_ok_and(|volume| matches!(volume.f_type, 0xef53 | 0x5846_5342))
        && write_range(directory.as_raw_fd(), 0..BLOCK as u64).is_ok()
}

/// Writes the dirty pages of a range to disk and waits for completion. Any error may indicate a failed write, which the
/// next fsync would not report again.
#[cfg(target_os = "linux")]
#[allow(unsafe_code, reason = "no library offers sync_file_range")]
pub(super) fn write_range(file: RawFd, bytes: Range<u64>) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    let [offset, length] = [bytes.start, bytes.end - bytes.start].map(u64::cast_signed);
    // SAFETY: the call takes only numbers, and touches no memory of this process.
    match unsafe { libc::sync_file_range(file, offset, length, flags) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn is_supported(_: &Path) -> bool {
    false
}

#[cfg(not(target_os = "linux"))]
pub(super) fn write_range(_: RawFd, _: Range<u64>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dirty_blocks_are_written_back_in_bounded_batches() {
        let found = pieces(&(0..130).chain((200..280).step_by(2)).collect());
        let expected = [(0..128, 1, 128), (128..261, 32, 33), (262..279, 9, 9)];
        assert_eq!(found, expected.map(|(span, runs, blocks)| Piece { span, runs, blocks }));
    }

    #[test]
    fn writeback_pauses_longer_on_a_throttled_disk() {
        let piece = Piece { span: 0..64, runs: 32, blocks: 32 };
        let started = Instant::now();
        let now = started + THROTTLED_PIECE;
        let mut pace = Pace { logged_at: Some(started), ..Pace::default() };
        assert_eq!(pace.pause_after(&piece, started, started), 32 * FAST_BLOCK);
        pace.pause_after(&piece, started, now);
        assert_eq!(pace.pause_after(&piece, now, now), 32 * THROTTLED_RUN);
        assert_eq!(pace.pause_after(&piece, now + LOG_IDLE, now + LOG_IDLE), Duration::ZERO);
        pace.is_urgent = true;
        assert_eq!(pace.pause_after(&piece, now, now), Duration::ZERO);
    }

    #[test]
    fn writeback_runs_only_with_wal_activity_and_propagates_errors() {
        let writeback = Writeback::default();
        let dirty = (0..1000).collect();
        let run = || writeback.run(&dirty, |_| Err(io::Error::other("a bad disk")));
        assert!(run().is_ok());
        writeback.note_logged(false);
        assert!(run().is_err());
    }
}
