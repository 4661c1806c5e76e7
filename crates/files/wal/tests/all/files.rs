//! Tests of the file system behavior on which the WAL relies.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::io::ErrorKind;
use std::path::Path;

use etched_wal::disk::{Disk as _, DiskFile as _, OpenMode, RealDisk};

#[test]
fn directory_and_link_operations_work_and_report_errors() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("dir");
    let file = temp.path().join("a");
    let link = temp.path().join("b");
    RealDisk.create_new_dir(&dir).unwrap();
    assert_eq!(RealDisk.create_new_dir(&dir).unwrap_err().kind(), ErrorKind::AlreadyExists);
    RealDisk.remove_dir(&dir).unwrap();
    RealDisk.remove_dir(&dir).expect("removing a missing directory succeeds");
    assert_eq!(RealDisk.sync_dir(&dir).unwrap_err().kind(), ErrorKind::NotFound);
    std::fs::write(&file, "bytes").unwrap();
    RealDisk.link(&file, &link).unwrap();
    assert_eq!(std::fs::read(&link).unwrap(), b"bytes");
    assert_eq!(RealDisk.remove_dir(&file).unwrap_err().kind(), ErrorKind::NotADirectory);
}

#[test]
fn create_dir_fails_on_symlink_loop() {
    let temp = tempfile::tempdir().unwrap();
    let link = temp.path().join("loop");
    std::os::unix::fs::symlink("loop", &link).unwrap();
    assert_eq!(RealDisk.create_dir(&link).unwrap_err().kind(), ErrorKind::AlreadyExists);
}

#[test]
fn truncated_file_is_read_up_to_new_length() {
    let temp = tempfile::tempdir().unwrap();
    let file = RealDisk.open(&temp.path().join("a"), OpenMode::Create).unwrap();
    file.write_at(0, b"0123456789").unwrap();
    file.set_len(5).unwrap();
    let mut bytes = [0; 10];
    assert_eq!(file.read_at(0, &mut bytes).unwrap(), 5);
    assert_eq!((file.next_data(3).unwrap(), file.next_data(9).unwrap()), (3, 5));
}

#[test]
fn read_and_sync_errors_are_reported() {
    let open = |path: &str| RealDisk.open(Path::new(path), OpenMode::Read).unwrap();
    assert_eq!(open(".").read_at(0, &mut [0]).unwrap_err().kind(), ErrorKind::IsADirectory);
    // This device does not support fsync, so the error proves that the system call was made.
    assert_eq!(open("/dev/null").sync_data().unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[test]
fn lock_is_exclusive_until_file_is_closed() {
    let temp = tempfile::tempdir().unwrap();
    let open = || RealDisk.open(&temp.path().join("a"), OpenMode::Create).unwrap();
    let first = open();
    let second = open();
    first.lock().unwrap();
    first.lock_segment().unwrap();
    assert!(!second.try_lock().unwrap() && !second.try_lock_segment().unwrap());
    drop(first);
    assert!(second.try_lock().unwrap() && second.try_lock_segment().unwrap());
}
