//! Prevents creating an empty database in a directory that already has a database in a subdirectory.
//!
//! etcd packages keep their data in a directory such as `/var/lib/etcd/default`. A server started on `/var/lib/etcd` by
//! mistake would come up empty, and its clients would conclude that all data was lost.

use std::path::Path;

use etched_wal::disk::{Disk, OpenMode};

use crate::error::StartError;
use crate::paths::Paths;

/// Rejects a data directory that has no `member` directory but has a store in a subdirectory. Unreadable
/// subdirectories, such as a volume's `lost+found`, are ignored.
///
/// # Errors
/// [`StartError::DataBelow`].
pub fn check<D: Disk>(disk: &D, data_dir: &Path) -> Result<(), StartError> {
    if disk.list(&Paths::below(data_dir, None).member).is_ok() {
        return Ok(());
    }
    // A missing directory has no subdirectories. Startup reports any other error when it creates its files.
    let names = disk.list(data_dir).unwrap_or_default();
    let has_data = |dir: &Path| {
        let store = etched_storage::locate_store(&Paths::below(dir, None).store);
        disk.open(&store, OpenMode::Read).is_ok()
    };
    match names.iter().map(|name| data_dir.join(name)).find(|dir| has_data(dir)) {
        Some(found) => Err(StartError::DataBelow { dir: data_dir.to_owned(), found }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use etched_sim::SimDisk;

    use super::*;

    /// Returns a disk with a database in `/data/default`, and with the given additional directories.
    fn disk(directories: &[&str]) -> SimDisk {
        let disk = SimDisk::new();
        for directory in directories.iter().chain(&["/data/default/member/snap"]) {
            disk.create_dir(Path::new(directory)).expect("the disk works");
        }
        disk.put(Path::new("/data/default/member/snap/db"), b"").expect("the directory exists");
        disk
    }

    #[test]
    fn empty_data_dir_with_store_in_subdirectory_is_rejected() {
        let refused = check(&disk(&["/data/backups"]), Path::new("/data"))
            .expect_err("a subdirectory contains data");
        assert!(refused.to_string().contains("--data-dir=/data/default"), "{refused}");
    }

    #[test]
    fn unrelated_stores_do_not_fail_the_check() {
        for dir in ["/data/default", "/data/new", "/other"] {
            check(&disk(&[]), Path::new(dir)).expect(dir);
        }
        check(&disk(&["/data/member"]), Path::new("/data"))
            .expect("the directory has its own member directory");
    }
}
