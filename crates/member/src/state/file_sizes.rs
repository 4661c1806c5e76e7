//! The sizes of the store's file as of its last commit, for threads that must not wait for the disk.
//!
//! The quota counts the pages in use, so that it limits the file. But pages can be twice their rows, and data that fitted
//! its quota elsewhere must fit here too. So the quota counts only the rows, unless this directory has founded its cluster.

use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use etched_datadir::paths::Paths;
use etched_storage::{FORMAT_VERSION, Sizes};
use etched_wal::disk::{Disk, OpenMode};
use parking_lot::Mutex;

/// Whether the quota counts only rows. `founds` is true at the first start of a member of a new, empty cluster.
pub(crate) fn counts_rows(disk: &impl Disk, paths: &Paths, format: u32, founds: bool) -> bool {
    // Earlier releases look only for the second file.
    let [pages, rows] =
        ["quota-counts-pages", "quota-counts-rows"].map(|name| paths.member.join(name));
    let exists = |path: &Path| disk.open(path, OpenMode::Read).is_ok();
    for (marker, is_needed) in [(&pages, founds), (&rows, format < FORMAT_VERSION)] {
        if is_needed && !exists(marker) {
            // Without any of the files, the quota refuses less.
            let _ = disk.open(marker, OpenMode::Create).and_then(|_| disk.sync_dir(&paths.member));
        }
    }
    exists(&rows) || !exists(&pages)
}

/// The sizes of the store's file.
#[derive(Debug, Default)]
pub(crate) struct FileSizes {
    measured: Mutex<Sizes>,
    counts_rows: bool,
    /// This is read for each write, without the lock.
    for_quota: AtomicU64,
}

impl FileSizes {
    pub(crate) fn new(sizes: Sizes, counts_rows: bool) -> Self {
        let new = Self { counts_rows, ..Self::default() };
        new.update(sizes);
        new
    }

    /// Called after each commit, count or defragmentation.
    pub(crate) fn update(&self, sizes: Sizes) {
        let mut measured = self.measured.lock();
        *measured = sizes;
        self.for_quota
            .store(if self.counts_rows { sizes.row_bytes } else { sizes.live_bytes }, Relaxed);
    }

    pub(crate) fn measured(&self) -> Sizes {
        *self.measured.lock()
    }

    /// Bytes that count for the quota, when records of `waiting` bytes are in the file too.
    pub(crate) fn in_use(&self, waiting: u64) -> u64 {
        self.for_quota.load(Relaxed) + waiting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_directory_that_has_founded_its_cluster_counts_pages() {
        let starts =
            [(FORMAT_VERSION, true, false), (FORMAT_VERSION, false, true), (2, false, true)];
        for (format, founds, expected) in starts {
            let (disk, paths) = (etched_sim::SimDisk::new(), Paths::below("/data".as_ref(), None));
            disk.create_dir(&paths.member).unwrap();
            assert_eq!(counts_rows(&disk, &paths, format, founds), expected);
            assert_eq!(counts_rows(&disk, &paths, FORMAT_VERSION, false), expected, "a restart");
        }
    }
}
