//! Startup steps that warn about unusual limits, and defragment the database
//! (`--bootstrap-defrag-threshold-megabytes`).

use std::os::unix::fs::PermissionsExt as _;

use etched_datadir::error::StartError;
use etched_storage::Storage;

use etched_settings::Config;

/// Largest request that etcd recommends.
const REQUEST_BYTES_RECOMMENDED: usize = 10 << 20;
/// Largest quota that etcd recommends.
const QUOTA_BYTES_RECOMMENDED: u64 = 8 << 30;
/// The name of the quota in etcd's log.
const QUOTA_NAME: &str = "v3-applier";

/// Logs the configured limits with etcd's messages.
pub(crate) fn warn_of_limits(config: &Config) {
    if config.max_request_bytes > REQUEST_BYTES_RECOMMENDED {
        tracing::warn!(
            "max-request-bytes" = config.max_request_bytes,
            "recommended-request-bytes" = REQUEST_BYTES_RECOMMENDED,
            "exceeded recommended request limit"
        );
    }
    let name = QUOTA_NAME;
    let Some(quota) = config.quota_bytes else {
        tracing::info!("quota-name" = name, "quota-size-bytes" = -1, "disabled backend quota");
        return;
    };
    if quota > QUOTA_BYTES_RECOMMENDED {
        tracing::warn!(
            "quota-name" = name,
            "quota-size-bytes" = quota,
            "quota-maximum-size-bytes" = QUOTA_BYTES_RECOMMENDED,
            "quota exceeds the maximum value"
        );
    }
    if quota == etched_settings::QUOTA_BYTES_DEFAULT {
        tracing::info!(
            "quota-name" = name,
            "quota-size-bytes" = quota,
            "enabled backend quota with default value"
        );
    } else {
        tracing::info!("quota-name" = name, "quota-size-bytes" = quota, "enabled backend quota");
    }
}

/// Warns about directories that other users may read, as etcd does.
pub(crate) fn warn_of_permissions(config: &Config) {
    for dir in [config.data_dir.clone(), config.paths().member] {
        let Ok(metadata) = std::fs::metadata(&dir) else { continue };
        let mode = metadata.permissions().mode() & 0o777;
        if metadata.is_dir() && mode != 0o700 {
            tracing::warn!(
                error = format!(
                    "directory {dir:?} exist, but the permission is \"d{}\". The recommended permission is \"-rwx------\" \
                     to prevent possible unprivileged access to the data",
                    format_mode(mode)
                ),
                "check file permission"
            );
        }
    }
}

/// Formats permission bits as, for example, `rwxr-x---`.
fn format_mode(mode: u32) -> String {
    let letter = |(index, letter)| if mode >> (8 - index) & 1 == 1 { letter } else { '-' };
    "rwxrwxrwx".chars().enumerate().map(letter).collect()
}

/// Defragments the database file if it has enough free pages. If defragmentation fails, the member starts with the
/// existing file.
///
/// # Errors
/// Returns [`StartError::Storage`] if the file cannot be read, or is no longer safe to write.
pub(crate) fn defragment(config: &Config, storage: &Storage) -> Result<(), StartError> {
    let threshold = config.defragment_at_start_bytes;
    if threshold == 0 {
        return Ok(());
    }
    let etched_storage::Sizes { file_bytes, live_bytes: in_use, .. } = storage.sizes()?;
    if file_bytes.saturating_sub(in_use) < threshold {
        tracing::info!(
            "current-db-size-bytes" = file_bytes,
            "current-db-size-in-use-bytes" = in_use,
            "bootstrap-defrag-threshold-bytes" = threshold,
            "Skipping defragmentation"
        );
        return Ok(());
    }
    tracing::info!("starting to defragment");
    // The database file is at its last checkpoint, and the WAL already contains the matching commit index.
    if let Err(error) = storage.defragment() {
        if storage.check().is_err() {
            return Err(error.into());
        }
        tracing::warn!(error = %error, "cannot defragment; starting with the file as it is");
        return Ok(());
    }
    let after = storage.sizes()?.file_bytes;
    tracing::info!(
        "current-db-size-bytes-diff" = after as i64 - file_bytes as i64,
        "current-db-size-bytes" = after,
        "finished defragmenting directory"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use etched_mvcc::{Record, Revision};
    use etched_sim::{Loss, SimDisk, SimMedium};
    use etched_storage::{Applied, Commit, Durability, Options};
    use etched_wal::disk::Disk as _;

    use super::*;

    fn commit(storage: &Storage, index: u64, values: std::ops::Range<i64>, removed: &[Revision]) {
        let bytes = bytes::Bytes::from(etched_fuzz::Rng::new(7).bytes(9 << 10));
        let record =
            |main| (Revision { main, sub: 0 }, Record { tombstone: false, bytes: bytes.clone() });
        let commit = Commit {
            applied: Applied { index, term: 1 },
            records: values.map(record).collect(),
            removed: removed.to_vec(),
            ..Commit::default()
        };
        storage.commit(&commit, Durability::Checkpoint).expect("there is enough space");
    }

    fn inode(path: &std::path::Path) -> u64 {
        use std::os::unix::fs::MetadataExt as _;
        std::fs::metadata(path).expect("the database file exists").ino()
    }

    #[test]
    fn startup_defragment_runs_only_if_the_file_has_free_pages() {
        let directory = tempfile::tempdir().expect("a temporary directory is created");
        let path = directory.path().join("db");
        let config = Config { defragment_at_start_bytes: 1 << 20, ..Config::default() };
        let open = || Storage::open(&path, Options::default()).expect("the database opens").0;
        let storage = open();
        for part in 0..4 {
            commit(&storage, part as u64 + 1, part * 100 + 1..part * 100 + 101, &[]);
        }
        drop(storage);

        let copied = |storage: Storage| {
            let before = inode(&path);
            defragment(&config, &storage).expect("there is enough space");
            drop(storage);
            inode(&path) != before
        };
        assert!(!copied(open()), "nothing was removed");

        let storage = open();
        let removed: Vec<_> = (1..=200).map(|main| Revision { main, sub: 0 }).collect();
        commit(&storage, 5, 0..0, &removed);
        // The pages become free only after the second checkpoint.
        for index in 6..9 {
            commit(&storage, index, 0..0, &[]);
        }
        drop(storage);
        assert!(copied(open()), "half of the file is free");
        assert!(!copied(open()), "nothing is free any more");
    }

    #[test]
    fn startup_defragment_without_space_does_not_fail_the_start() {
        let disk = SimDisk::new();
        disk.create_dir("/data/member/snap".as_ref()).expect("the simulated disk works");
        let open = || Storage::open_on(Arc::new(SimMedium::new(&disk)), Options::default());
        let storage = open().expect("the simulated disk works").0;
        commit(&storage, 1, 1..101, &[]);
        disk.set_capacity(Some(disk.reserved_bytes()));
        let config = Config { defragment_at_start_bytes: 1 << 20, ..Config::default() };
        defragment(&config, &storage).expect("a full disk does not fail the start");
        drop(storage);
        disk.set_capacity(None);
        let (storage, boot) = open().expect("the database is intact");
        assert_eq!(boot.counts.records, 100);
        commit(&storage, 2, 101..102, &[]);
    }

    #[test]
    fn fsync_failure_in_startup_defragment_does_not_fail_the_start() {
        for sync in 0..12 {
            let disk = SimDisk::new();
            disk.create_dir("/data/member/snap".as_ref()).expect("the simulated disk works");
            let open = || Storage::open_on(Arc::new(SimMedium::new(&disk)), Options::default());
            let storage = open().expect("the simulated disk works").0;
            commit(&storage, 1, 1..101, &[]);
            disk.fail_sync_after(sync);
            let config = Config { defragment_at_start_bytes: 1 << 20, ..Config::default() };
            defragment(&config, &storage).unwrap_or_else(|error| panic!("sync {sync}: {error}"));
            disk.fail_sync_after(u64::MAX);
            commit(&storage, 2, 101..102, &[]);
            drop(storage);
            disk.restart(Loss::Unsynced);
            let (_, boot) = open().unwrap_or_else(|error| panic!("sync {sync}: {error}"));
            assert_eq!(boot.counts.records, 101, "sync {sync}");
        }
    }
}
