//! Files of the real file system, and their errors.

use std::fs;
use std::ops::Bound::Unbounded;
use std::os::unix::fs::PermissionsExt;

use rustix::io::Errno;

use super::disk::{PAGE, filled};
use crate::backend::ForRedb;
use crate::medium::FileMedium;
use crate::read_only::ReadOnlyMedium;
use crate::trees::BLOCK;
use crate::{Applied, Commit, Durability, Error, Medium, Options, ReplacedFile, Storage};

#[test]
fn only_eio_on_read_counts_as_damage() {
    let is_damage = |(action, code): (_, Errno)| {
        Error::Io { file: String::new(), action, source: code.into() }.is_damage()
    };
    assert_eq!(
        [("read", Errno::IO), ("write", Errno::IO), ("read", Errno::ACCESS)].map(is_damage),
        [true, false, false]
    );
}

#[test]
fn unopenable_file_is_not_treated_as_missing() {
    let directory = tempfile::tempdir().unwrap();
    assert!(FileMedium::new(directory.path()).open_main().is_err());
    assert!(ReadOnlyMedium::new(directory.path()).open_main().is_err());
    assert!(FileMedium::new(&directory.path().join("missing/db")).space().is_err());
    FileMedium::new("a name without a folder".as_ref()).space().unwrap();
}

#[test]
fn holes_are_not_punched_in_file_renamed_over_store() {
    let directory = tempfile::tempdir().unwrap();
    let [path, other] = ["db", "other"].map(|name| directory.path().join(name));
    let mut bytes = vec![1; 8 * BLOCK];
    let hole = 2 * PAGE..3 * PAGE;
    fs::write(&path, &bytes).and_then(|()| fs::write(&other, &bytes)).unwrap();
    let medium = FileMedium::new(&path);
    let reader = ReadOnlyMedium::new(&path);
    let _open = (medium.open_main().unwrap(), reader.open_main().unwrap());
    match medium.punch_holes(std::slice::from_ref(&hole)) {
        Ok(()) => bytes[2 * BLOCK..3 * BLOCK].fill(0),
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::Unsupported),
    }
    assert!(fs::read(&path).unwrap() == bytes && medium.is_old_file_in_place());
    fs::rename(&other, &path).unwrap();
    assert!(
        medium.punch_holes(&[hole]).is_err()
            && !medium.is_old_file_in_place()
            && !reader.is_main().unwrap()
    );
    assert!(!fs::read(&path).unwrap().contains(&0));
}

#[test]
fn read_only_overlay_write_preserves_rest_of_block() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, [[1; BLOCK], [2; BLOCK], [3; BLOCK]].as_flattened()).unwrap();
    let medium = ReadOnlyMedium::new(file.path());
    let overlay = medium.open_main().unwrap().unwrap();
    let mut read = [0; 2];
    overlay.write(2 * PAGE, &[9]).and_then(|()| overlay.read(2 * PAGE, &mut read)).unwrap();
    assert_eq!(read, [9, 3]);
    assert!(medium.install_copy().is_err() && medium.name() == file.path().to_str().unwrap());
}

#[test]
#[cfg(target_os = "linux")]
fn reserved_space_is_released_in_steps_at_startup() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut medium = FileMedium::new(file.path());
    medium.margin = Some(file.path().into());
    medium.reserve(6 << 20);
    // Not every file system reserves blocks.
    let probe = tempfile::tempfile().unwrap();
    let _ = rustix::fs::fallocate(&probe, rustix::fs::FallocateFlags::KEEP_SIZE, 0, PAGE);
    if std::os::unix::fs::MetadataExt::blocks(&probe.metadata().unwrap()) > 0 {
        assert_eq!(
            [medium.reserved(), medium.space().unwrap().used].map(|bytes| bytes >> 20),
            [6; 2]
        );
        assert_eq!(
            [(); 3].map(|()| crate::release_margin(&medium.pins, file.path())),
            [true, true, false]
        );
    }
}

/// Uses the `/proc` directory of a process's open files, which Linux cannot fsync.
#[test]
#[cfg(target_os = "linux")]
fn open_fsyncs_parent_directory() {
    use std::os::fd::AsRawFd;

    let file = tempfile::NamedTempFile::new().unwrap();
    let directory = "/proc/self/fd";
    let medium = FileMedium::new(format!("{directory}/{}", file.as_raw_fd()).as_ref());
    let results = [medium.open_main().map(drop), fs::File::open(directory).unwrap().sync_all()];
    let [opened, synced] = results.map(|result| result.map_err(|error| error.kind()));
    assert_eq!(opened, synced);
}

#[test]
fn open_removes_unfinished_copy_unless_locked() {
    let directory = tempfile::tempdir().unwrap();
    let [path, copy] = ["db", "db.new"].map(|name| directory.path().join(name));
    let other = fs::File::create(&copy).unwrap();
    other.lock().unwrap();
    assert!(matches!(Storage::open(&path, Options::default()), Err(Error::InUse { .. })));
    other.unlock().unwrap();
    fs::write(&path, &filled(1, 1).0.file().get().bytes).unwrap();
    Storage::open(&path, Options::default()).unwrap();
    assert!(!copy.exists());
}

#[test]
fn read_only_medium_punches_no_holes_and_reserves_no_space() {
    let medium = ReadOnlyMedium::new("db".as_ref());
    let hole = 0..PAGE;
    medium.reserve(PAGE);
    assert!(
        medium.is_read_only() && medium.punch_holes(&[hole]).is_err() && medium.reserved() == 0
    );
}

#[test]
fn reserve_file_keeps_zero_length_when_space_is_reserved() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut medium = FileMedium::new(file.path());
    medium.margin = Some(file.path().into());
    medium.reserve(4 * PAGE);
    medium.reserve(medium.reserved());
    assert_eq!(fs::metadata(&file).unwrap().len(), 0);
}

#[test]
fn check_for_other_open_handles_fails_without_file_lease_support() {
    let directory = tempfile::tempdir().unwrap();
    assert!(fs::File::open(directory.path()).unwrap().is_only_handle().is_err());
}

/// Root can write to any file, so as root this only tests the normal open path.
#[test]
fn server_and_reader_of_write_protected_file_exclude_each_other() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let open = |()| ForRedb { file: FileMedium::new(file.path()).open_main().unwrap().unwrap() };
    let [early, late] = [(); 2].map(open);
    fs::set_permissions(&file, fs::Permissions::from_mode(0o400)).unwrap();
    let open = |()| ReadOnlyMedium::new(file.path()).open_main().unwrap().unwrap();
    let [first, second] = [(); 2].map(open);
    assert!(first.try_lock_range(Unbounded, Unbounded).unwrap());
    let refused = redb::Builder::new().create_with_backend(early);
    assert!(matches!(refused, Err(redb::DatabaseError::DatabaseAlreadyOpen)));
    first.close().unwrap();
    let _server = redb::Builder::new().create_with_backend(late).unwrap();
    assert!(!second.try_lock_range(Unbounded, Unbounded).unwrap());
}

#[test]
fn crashed_store_is_marked_clean_only_after_full_wal_replay() {
    let directory = tempfile::tempdir().unwrap();
    let [running, killed] = ["running", "killed"].map(|name| directory.path().join(name));
    let _running = Storage::open(&running, Options::default()).unwrap();
    fs::copy(&running, &killed).unwrap();
    for (log_end, index, is_unclosed) in
        [(None, 0, true), (Some(2), 1, true), (Some(2), 2, false), (Some(3), 2, false)]
    {
        let options = Options { has_log: true, ..Options::default() };
        let (storage, _) = Storage::open(&killed, options).unwrap();
        if let Some(end) = log_end {
            storage.set_log_end(end);
            let commit = Commit { applied: Applied { index, term: 1 }, ..Commit::default() };
            storage.commit(&commit, Durability::Checkpoint).unwrap();
        }
        drop(storage);
        let file = fs::read(&killed).unwrap();
        assert_eq!(crate::is_unclosed(&file), is_unclosed, "{index} of {log_end:?}");
    }
}

/// etcd, and a reader that may not write to the file, know only this kind of lock.
#[test]
fn open_store_holds_flock_until_it_is_closed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("db");
    for _created_then_opened in 0..2 {
        let (storage, _) = Storage::open(&path, Options::default()).unwrap();
        let other = fs::File::open(&path).unwrap();
        assert!(matches!(other.try_lock_shared(), Err(fs::TryLockError::WouldBlock)));
        drop(storage);
        other.try_lock_shared().unwrap();
        other.unlock().unwrap();
    }
}
