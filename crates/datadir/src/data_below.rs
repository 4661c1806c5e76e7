//! Refuses to create an empty store in a directory if one of its subdirectories has data.
//!
//! Packages of etcd keep their data in a directory such as `/var/lib/etcd/default`. A server that is started on
//! `/var/lib/etcd` instead would begin with an empty store, and its clients would believe that all data is lost.

use std::path::Path;

use etched_wal::disk::{Disk, OpenMode};

use crate::error::StartError;
use crate::paths::Paths;

/// Refuses a data directory that has no member, if one of its directories has one. Directories that cannot be read do not count:
/// the root of a volume has `lost+found`.
///
/// # Errors
/// [`StartError::DataBelow`].
pub fn check<D: Disk>(disk: &D, data_dir: &Path) -> Result<(), StartError> {
    if disk.list(&Paths::below(data_dir, None).member).is_ok() {
        return Ok(());
    }
    // If the directory is missing, it has no directories. The start reports all other errors when it makes its files.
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

    /// A disk with a store in `/data/default`, and with these directories.
    fn disk(directories: &[&str]) -> SimDisk {
        let disk = SimDisk::new();
        for directory in directories.iter().chain(&["/data/default/member/snap"]) {
            disk.create_dir(Path::new(directory)).expect("a working disk");
        }
        disk.put(Path::new("/data/default/member/snap/db"), b"").expect("the folder is there");
        disk
    }

    #[test]
    fn a_store_in_a_folder_of_an_empty_data_directory_is_named() {
        let refused = check(&disk(&["/data/backups"]), Path::new("/data")).expect_err("data");
        assert!(refused.to_string().contains("--data-dir=/data/default"), "{refused}");
    }

    #[test]
    fn stores_elsewhere_do_not_matter() {
        for dir in ["/data/default", "/data/new", "/other"] {
            check(&disk(&[]), Path::new(dir)).expect(dir);
        }
        check(&disk(&["/data/member"]), Path::new("/data")).expect("it has a member of its own");
    }
}
