//! Tests the WAL on a disk whose operations can be failed or delayed.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};

use etched_proto::raftpb::ConfState;
use etched_wal::disk::{Disk, DiskFile as _, OpenMode, RealDisk, RealFile, open_to_read};
use etched_wal::{Entry, Error, HardState, Options, SnapshotMark, Wal};
use tempfile::TempDir;

const SEGMENT: u64 = 16 << 10;
const FIRST: &str = "0000000000000000-0000000000000000.wal";

/// An operation of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    Open(OpenMode),
    Remove,
    List,
}

type Fault = dyn Fn(Operation, &str) -> io::Result<()> + Send + Sync;

/// Real files with a fault hook, which is called with the operation and file name before each operation.
#[derive(Clone, Default)]
struct FaultyDisk {
    fault: Arc<Mutex<Option<Arc<Fault>>>>,
    free_bytes: Option<u64>,
}

impl FaultyDisk {
    fn set(&self, fault: impl Fn(Operation, &str) -> io::Result<()> + Send + Sync + 'static) {
        *self.fault.lock().unwrap() = Some(Arc::new(fault));
    }

    /// Makes one kind of operation fail for files whose name ends with `end`.
    fn refuse(&self, refused: Operation, end: &'static str, kind: ErrorKind) {
        self.set(move |operation, name| match operation == refused && name.ends_with(end) {
            true => Err(kind.into()),
            false => Ok(()),
        });
    }

    /// Blocks operations of this kind until the returned sender is dropped.
    fn delay(&self, delayed: Operation) -> mpsc::Sender<()> {
        let (gate, wait) = mpsc::channel();
        let wait = Mutex::new(wait);
        self.set(move |operation, _| {
            if operation == delayed {
                let _ = wait.lock().unwrap().recv();
            }
            Ok(())
        });
        gate
    }

    fn before(&self, operation: Operation, path: &Path) -> io::Result<()> {
        let fault = self.fault.lock().unwrap().clone();
        fault.map_or(Ok(()), |fault| fault(operation, &path.file_name().unwrap().to_string_lossy()))
    }
}

impl Disk for FaultyDisk {
    type File = RealFile;

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<RealFile> {
        self.before(Operation::Open(mode), path).and_then(|()| RealDisk.open(path, mode))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.before(Operation::Remove, path).and_then(|()| RealDisk.remove(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.before(Operation::List, dir).and_then(|()| RealDisk.list(dir))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.free_bytes.map_or_else(|| RealDisk.free_bytes(dir), Ok)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.link(from, to)
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_dir(dir)
    }

    fn create_new_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.create_new_dir(dir)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        RealDisk.sync_dir(dir)
    }
}

/// A directory for a log.
struct LogDirectory {
    disk: FaultyDisk,
    options: Options,
    dir: PathBuf,
    _temp: TempDir,
}

impl LogDirectory {
    fn new() -> Self {
        let temp = tempfile::tempdir().unwrap();
        let options = Options { segment_bytes: SEGMENT, ..Options::default() };
        Self { disk: FaultyDisk::default(), options, dir: temp.path().join("wal"), _temp: temp }
    }

    fn with_threads() -> Self {
        let log_dir = Self::new();
        Self { options: Options { background_threads: true, ..log_dir.options }, ..log_dir }
    }

    fn create(&self) -> Result<Wal<FaultyDisk>, Error> {
        Wal::create(self.disk.clone(), &self.dir, b"\x08\x01", &self.options)
    }

    fn segments(&self) -> usize {
        RealDisk.list(&self.dir).unwrap().iter().filter(|name| name.ends_with(".wal")).count()
    }
}

/// Appends one committed entry.
fn append(wal: &mut Wal<FaultyDisk>, bytes: u64) -> Result<(), Error> {
    let index = wal.last_index() + 1;
    let entry = Entry { term: 1, index, data: vec![7; bytes as usize].into(), ..Entry::default() };
    wal.save(Some(&HardState { term: 1, vote: 1, commit: index }), &[entry], false)
}

/// Fills the current segment, and writes a snapshot mark to the next segment. Returns the index of the snapshot.
fn make_segment_obsolete(wal: &mut Wal<FaultyDisk>) -> u64 {
    append(wal, SEGMENT).unwrap();
    append(wal, 1).unwrap();
    let conf_state = Some(ConfState { voters: vec![1], ..ConfState::default() });
    wal.save_snapshot(&SnapshotMark { index: wal.last_index(), term: 1, conf_state }).unwrap();
    wal.last_index()
}

fn kind_of<T>(result: Result<T, Error>) -> ErrorKind {
    match result {
        Err(Error::Io { source, .. }) => source.kind(),
        other => panic!("{:?}", other.map(drop)),
    }
}

#[test]
fn full_disk_is_reported_once_the_last_segment_is_three_quarters_used() {
    let log_dir = LogDirectory::new();
    log_dir.disk.refuse(Operation::Open(OpenMode::Create), "0.tmp", ErrorKind::StorageFull);
    let mut wal = log_dir.create().unwrap();
    assert!(!wal.next_is_reserved());
    let error = loop {
        assert_eq!(wal.bytes_until_full(), Some(SEGMENT - wal.appended_bytes()));
        match wal.reserve_next(100) {
            Ok(()) => append(&mut wal, 1).unwrap(),
            Err(error) => break error,
        }
    };
    assert!(error.is_disk_full());
    assert!(error.to_string().ends_with("free space on that file system"));
    let excess = wal.appended_bytes().checked_sub(SEGMENT / 4 * 3).unwrap();
    assert!(excess <= SEGMENT / 32 + 100, "{excess}");
    // A hard state that is still buffered counts too.
    wal.save(Some(&HardState { term: 1, vote: 1, commit: wal.last_index() }), &[], false).unwrap();
    assert_eq!(wal.bytes_until_full(), Some(SEGMENT - wal.appended_bytes()));
}

#[test]
fn disk_full_is_reported_immediately_if_largest_write_may_not_fit() {
    let log_dir = LogDirectory::new();
    log_dir.disk.refuse(Operation::Open(OpenMode::Create), "0.tmp", ErrorKind::StorageFull);
    let mut wal = log_dir.create().unwrap();
    let remaining = wal.bytes_until_full().unwrap();
    assert_eq!(kind_of(wal.reserve_next(remaining)), ErrorKind::StorageFull);
    wal.reserve_next(remaining - 1).unwrap();
}

#[test]
fn failed_reservation_is_retried_after_more_writes_or_a_removal() {
    let full_log = || {
        let log_dir = LogDirectory::new();
        log_dir.disk.refuse(Operation::Open(OpenMode::Create), "0.tmp", ErrorKind::StorageFull);
        let mut wal = log_dir.create().unwrap();
        append(&mut wal, 1000).unwrap();
        wal.reserve_next(1).unwrap();
        log_dir.disk.set(|_, _| Ok(()));
        (log_dir, wal)
    };
    let (_log_dir, mut wal) = full_log();
    for (bytes, is_reserved) in [(SEGMENT / 64, false), (SEGMENT / 64, true)] {
        append(&mut wal, bytes).unwrap();
        wal.reserve_next(1).unwrap();
        assert_eq!(wal.next_is_reserved(), is_reserved);
    }
    let (_log_dir, mut wal) = full_log();
    wal.finish_removal().unwrap();
    wal.reserve_next(1).unwrap();
    assert_eq!(wal.bytes_until_full(), None);
}

#[test]
fn reservation_error_other_than_disk_full_is_reported_immediately() {
    let log_dir = LogDirectory::new();
    log_dir.disk.refuse(Operation::Open(OpenMode::Create), "0.tmp", ErrorKind::PermissionDenied);
    let mut wal = log_dir.create().unwrap();
    let error = wal.reserve_next(1).unwrap_err().to_string();
    assert!(error.ends_with("the server must own the directory"), "{error}");
    assert_eq!(kind_of(append(&mut wal, SEGMENT)), ErrorKind::PermissionDenied);
    let Err(Error::Poisoned { path }) = append(&mut wal, 1) else {
        panic!("expected the operation to fail")
    };
    assert_eq!(path, log_dir.dir.join(FIRST));
}

#[test]
fn unreserved_segment_is_created_on_demand() {
    let log_dir = LogDirectory::new();
    log_dir.disk.refuse(Operation::Open(OpenMode::Create), "0.tmp", ErrorKind::StorageFull);
    let mut wal = log_dir.create().unwrap();
    log_dir.disk.set(|_, _| Ok(()));
    append(&mut wal, SEGMENT).unwrap();
    assert_eq!(log_dir.segments(), 2);
}

#[test]
fn segments_are_smaller_on_small_volume() {
    // A segment, plus the extra megabyte preallocated after it, occupies at most an eighth of the free space.
    let space_needed = |segment: u64| 8 * (segment + (1 << 20));
    for (free, expected) in [
        (space_needed(SEGMENT), SEGMENT),
        (space_needed(SEGMENT - 1), SEGMENT / 2),
        (space_needed(SEGMENT / 4), SEGMENT / 4),
        (0, SEGMENT / 16),
    ] {
        let mut log_dir = LogDirectory::new();
        log_dir.disk.free_bytes = Some(free);
        assert_eq!(log_dir.create().unwrap().free_bytes(), free);
        assert_eq!(
            log_dir.dir.join(FIRST).metadata().unwrap().len(),
            expected,
            "{free} bytes free"
        );
    }
}

#[test]
fn segment_reservation_does_not_block_writes() {
    let log_dir = LogDirectory::with_threads();
    let gate = log_dir.disk.delay(Operation::Open(OpenMode::Create));
    let mut wal = log_dir.create().unwrap();
    wal.reserve_next(1).unwrap();
    append(&mut wal, 1).unwrap();
    assert!(!wal.next_is_reserved());
    drop(gate);
}

#[test]
fn slow_segment_removal_does_not_block_writes() {
    let log_dir = LogDirectory::with_threads();
    let mut wal = log_dir.create().unwrap();
    let gate = log_dir.disk.delay(Operation::Remove);
    let first = make_segment_obsolete(&mut wal);
    assert_eq!(wal.release_to(first).unwrap().len(), 1);
    let second = make_segment_obsolete(&mut wal);
    assert!(wal.release_to(second).unwrap().is_empty(), "the removal thread is busy");
    assert_eq!(log_dir.segments(), 3);
    drop(gate);
    wal.finish_removal().unwrap();
    assert_eq!(log_dir.segments(), 1);
}

#[test]
fn segment_removal_errors_are_reported_except_not_found() {
    for (kind, is_reported) in [(ErrorKind::PermissionDenied, true), (ErrorKind::NotFound, false)] {
        let log_dir = LogDirectory::with_threads();
        let mut wal = log_dir.create().unwrap();
        let index = make_segment_obsolete(&mut wal);
        log_dir.disk.refuse(Operation::Remove, ".wal", kind);
        wal.release_to(index).unwrap();
        assert_eq!(wal.finish_removal().is_err(), is_reported, "{kind}");
        drop(wal);
        assert_eq!(etched_wal::remove(&log_dir.disk, &log_dir.dir).is_err(), is_reported, "{kind}");
    }
}

#[test]
fn create_resumes_after_interruption_but_reports_other_errors() {
    let log_dir = LogDirectory::new();
    for (operation, name) in [
        (Operation::List, "wal"),
        (Operation::List, "wal.tmp"),
        (Operation::Open(OpenMode::CreateNew), "0.tmp"),
    ] {
        log_dir.disk.refuse(operation, name, ErrorKind::PermissionDenied);
        assert_eq!(kind_of(log_dir.create()), ErrorKind::PermissionDenied, "{operation:?} {name}");
    }
    log_dir.disk.set(|_, _| Ok(()));
    std::fs::write(log_dir.dir.join("0.tmp"), "half a head").unwrap();
    log_dir.create().unwrap();
}

#[test]
fn read_retries_vanished_segment_a_bounded_number_of_times() {
    let log_dir = LogDirectory::new();
    drop(log_dir.create().unwrap());
    let read = |kind: ErrorKind, failures: u32| {
        let failures_left = Mutex::new(0..failures);
        log_dir.disk.set(move |operation, _| match operation {
            Operation::Open(_) if failures_left.lock().unwrap().next().is_some() => {
                Err(kind.into())
            }
            _ => Ok(()),
        });
        etched_wal::read(&log_dir.disk, &log_dir.dir, &SnapshotMark::default(), 0)
    };
    read(ErrorKind::NotFound, 7).unwrap();
    assert_eq!(kind_of(read(ErrorKind::NotFound, 8)), ErrorKind::NotFound);
    assert_eq!(kind_of(read(ErrorKind::Other, 1)), ErrorKind::Other);
}

#[test]
fn unwritable_file_is_still_readable() {
    let log_dir = LogDirectory::new();
    drop(log_dir.create().unwrap());
    for (kind, is_read) in [
        (ErrorKind::ReadOnlyFilesystem, true),
        (ErrorKind::PermissionDenied, true),
        (ErrorKind::Other, false),
    ] {
        log_dir.disk.refuse(Operation::Open(OpenMode::Write), ".wal", kind);
        let size =
            open_to_read(&log_dir.disk, &log_dir.dir.join(FIRST)).and_then(|file| file.size());
        assert_eq!(size.ok(), is_read.then_some(SEGMENT), "{kind}");
    }
}
