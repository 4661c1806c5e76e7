//! The sizes of the store's file as of its last commit, for threads that must not wait for the disk.
//!
//! The quota counts pages, so that it limits the file. Each commit knows only the bytes of its rows, and a count of the
//! pages reads a hundredth of the file. So the pages are counted from time to time, and their ratio to the rows holds
//! until the next count.

use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use etched_datadir::paths::Paths;
use etched_storage::{FORMAT_VERSION, Sizes};
use etched_wal::disk::{Disk, DiskFile as _, OpenMode};
use parking_lot::Mutex;

/// The pages are counted again when the rows have changed by this part of the quota, and by [`CHANGE_BYTES_MIN`].
const CHANGE_PART: u64 = 16;
const CHANGE_BYTES_MIN: u64 = 1 << 20;

/// Whether the quota counts only rows, as it did before format 3. Pages can be twice the rows, so counting them could stop
/// the writes of an upgraded member for good. A file remembers this, because the first commit changes the format.
pub(crate) fn counts_rows(disk: &impl Disk, paths: &Paths, format: u32) -> io::Result<bool> {
    let marker = paths.member.join("quota-counts-rows");
    if format < FORMAT_VERSION {
        match disk.open(&marker, OpenMode::Read) {
            Ok(_) => {}
            Err(_) => disk.open(&marker, OpenMode::Create)?.sync_data()?,
        }
        disk.sync_dir(&paths.member)?;
    }
    Ok(disk.open(&marker, OpenMode::Read).is_ok())
}

/// The sizes of the store's file.
#[derive(Debug, Default)]
pub(crate) struct FileSizes {
    state: Mutex<State>,
    /// Bytes of the rows, and the bits of the ratio. They are read for each write, without the lock.
    rows: AtomicU64,
    ratio: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    measured: Sizes,
    /// The last count: bytes of the rows, and of their pages.
    counted: Option<(u64, u64)>,
    /// The quota counts only the rows, because the directory had an older format.
    is_old: bool,
}

impl FileSizes {
    pub(crate) fn new(sizes: Sizes, is_old: bool) -> Self {
        let new = Self::default();
        new.change(|state| *state = State { measured: sizes, counted: None, is_old });
        new
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        let ratio = state.counted.map_or(1.0, |(rows, pages)| pages as f64 / rows.max(1) as f64);
        self.rows.store(state.measured.live_bytes, Relaxed);
        self.ratio.store(ratio.max(1.0).to_bits(), Relaxed);
    }

    /// Called after each commit or defragmentation.
    pub(crate) fn update(&self, sizes: Sizes) {
        self.change(|state| state.measured = sizes);
    }

    /// Called after a defragmentation: the last count says nothing about the new file.
    pub(crate) fn replaced(&self) {
        self.change(|state| state.counted = None);
    }

    /// Whether the pages should be counted.
    pub(crate) fn needs_count(&self, quota: Option<u64>) -> bool {
        let state = self.state.lock();
        let change = state.measured.live_bytes.abs_diff(state.counted.unwrap_or_default().0);
        !state.is_old
            && quota.is_some_and(|quota| change > CHANGE_BYTES_MIN.max(quota / CHANGE_PART))
    }

    /// The rows of the last commit take so many bytes of pages.
    pub(crate) fn counted(&self, page_bytes: u64) {
        self.change(|state| state.counted = Some((state.measured.live_bytes, page_bytes)));
    }

    pub(crate) fn measured(&self) -> Sizes {
        self.state.lock().measured
    }

    /// Bytes that count for the quota, when records of `waiting` bytes are in the file too.
    pub(crate) fn in_use(&self, waiting: u64) -> u64 {
        ((self.rows.load(Relaxed) + waiting) as f64 * f64::from_bits(self.ratio.load(Relaxed)))
            as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const QUOTA: Option<u64> = Some(160 * MIB);

    fn rows(mebibytes: u64) -> Sizes {
        Sizes { file_bytes: 0, live_bytes: mebibytes * MIB }
    }

    #[test]
    fn new_rows_count_with_the_ratio_of_the_last_count() {
        let sizes = FileSizes::new(rows(20), false);
        assert!(sizes.needs_count(QUOTA) && !sizes.needs_count(None));
        sizes.counted(30 * MIB);
        sizes.update(rows(30));
        assert_eq!((sizes.in_use(2 * MIB), sizes.needs_count(QUOTA)), (48 * MIB, false));
        sizes.update(rows(31));
        assert!(sizes.needs_count(QUOTA));
    }

    #[test]
    fn the_pages_of_an_upgraded_directory_count_neither_after_a_restart_nor_after_a_copy() {
        let folder = tempfile::tempdir().unwrap();
        let paths = Paths::below(folder.path(), None);
        std::fs::create_dir_all(&paths.member).unwrap();
        let starts = [FORMAT_VERSION, 2, FORMAT_VERSION];
        let counts =
            starts.map(|format| counts_rows(&etched_wal::disk::RealDisk, &paths, format).unwrap());
        assert_eq!(counts, [false, true, true]);
        let sizes = FileSizes::new(rows(100), true);
        sizes.replaced();
        assert!(!sizes.needs_count(QUOTA));
    }
}
