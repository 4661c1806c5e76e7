//! Deletes the file that a defragmentation replaced, in small steps.
//!
//! With the `discard` mount option, deleting a file of several hundred megabytes keeps the disk busy and stalls WAL
//! fsyncs. This module therefore keeps the file open and truncates it gradually.
//!
//! Invariant: the file is truncated only when it has no readers. That means redb has closed it, and so has every other
//! process (a backup, for example) that opened it under its old name. The file is unlinked, so it cannot be opened
//! again and disappears after a crash.

use std::sync::{Weak, atomic::AtomicBool};

use crate::medium::ReplacedFile;

/// A file that a defragmentation replaced. If this is dropped early, the system frees the whole file at once, after its
/// last reader has closed it.
#[derive(Debug)]
pub struct RetiredFile {
    /// None if there is no more space to free.
    file: Option<Box<dyn ReplacedFile>>,
    /// Alive as long as redb has the file open.
    readers: Weak<AtomicBool>,
    /// Set once a check has found that no other process has the file open.
    is_exclusive: bool,
}

impl RetiredFile {
    pub(crate) const fn new(
        file: Option<Box<dyn ReplacedFile>>,
        readers: Weak<AtomicBool>,
    ) -> Self {
        Self { file, readers, is_exclusive: false }
    }

    /// Returns whether a view in this process still reads the file.
    pub fn has_views(&self) -> bool {
        self.readers.strong_count() > 0
    }

    /// Returns whether this process or another one may still be reading the file.
    pub fn has_readers(&self) -> bool {
        let is_open =
            || self.file.as_ref().is_some_and(|file| !file.is_only_handle().unwrap_or(true));
        self.has_views() || !self.is_exclusive && is_open()
    }

    /// Frees about `bytes` of disk space. Returns false if nothing is left to free. Does nothing while the file has
    /// [readers](Self::has_readers).
    pub fn shrink(&mut self, bytes: u64) -> bool {
        let Some(file) = &self.file else { return false };
        if self.has_readers() {
            return true;
        }
        // Do not truncate a file that is still linked, or that might be open elsewhere.
        let may_be_cut =
            || file.is_only_handle().unwrap_or(false) && !file.is_linked().unwrap_or(true);
        if !std::mem::replace(&mut self.is_exclusive, true) && !may_be_cut() {
            self.file = None;
            return false;
        }
        let length = file.length().unwrap_or(0).saturating_sub(bytes);
        // After an error, the system frees the space when the file is closed, but all at once.
        let more = length > 0 && file.truncate(length).is_ok();
        if !more {
            self.file = None;
        }
        more
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Options, Storage};

    #[test]
    fn hard_linked_retired_file_is_not_truncated() {
        let directory = tempfile::tempdir().unwrap();
        let name = directory.path().join("db");
        let link = directory.path().join("kept");
        let (storage, _) = Storage::open(&name, Options::default()).unwrap();
        std::fs::hard_link(&name, &link).unwrap();
        let before = std::fs::metadata(&link).unwrap().len();
        let mut copy = storage.begin_defragment().unwrap();
        while copy.step(1 << 20).unwrap() {}
        let mut old = copy.finish(|| true).unwrap();
        assert!(!old.has_readers() && !old.shrink(4096));
        assert_eq!(std::fs::metadata(&link).unwrap().len(), before);
    }

    /// A file on a system that cannot report which processes have the file open.
    #[derive(Debug)]
    struct AsOnMacos(std::fs::File);

    impl ReplacedFile for AsOnMacos {
        fn is_linked(&self) -> std::io::Result<bool> {
            self.0.is_linked()
        }

        fn length(&self) -> std::io::Result<u64> {
            self.0.length()
        }

        fn truncate(&self, length: u64) -> std::io::Result<()> {
            self.0.truncate(length)
        }
    }

    #[test]
    fn retired_file_is_closed_untruncated_when_readers_cannot_be_detected() {
        let backup = tempfile::tempfile().unwrap();
        backup.set_len(10_000).unwrap();
        let file = AsOnMacos(backup.try_clone().unwrap());
        let mut old = RetiredFile::new(Some(Box::new(file)), Weak::new());
        assert!(!old.has_readers() && !old.shrink(4096) && old.file.is_none());
        assert_eq!(backup.length().unwrap(), 10_000);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn retired_file_is_not_truncated_while_open_elsewhere() {
        use std::io::Read as _;

        let directory = tempfile::tempdir().unwrap();
        let name = directory.path().join("db");
        let (storage, _) = Storage::open(&name, Options::default()).unwrap();
        let contents = std::fs::read(&name).unwrap();
        let mut backup = std::fs::File::open(&name).unwrap();
        let mut copied = vec![0; 1000];
        backup.read_exact(&mut copied).unwrap();
        let mut copy = storage.begin_defragment().unwrap();
        while copy.step(1 << 20).unwrap() {}
        let mut old = copy.finish(|| true).unwrap();
        for _ in 0..3 {
            assert!(old.has_readers() && old.shrink(4096));
        }
        backup.read_to_end(&mut copied).unwrap();
        assert!(copied == contents, "{} of {} bytes", copied.len(), contents.len());
        drop(backup);
        assert!(!old.has_readers() && old.shrink(4096), "its room comes back in steps");
        assert_eq!(old.file.as_ref().unwrap().length().unwrap(), contents.len() as u64 - 4096);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn retired_file_is_truncated_after_last_reader_drops() {
        let directory = tempfile::tempdir().unwrap();
        let (storage, _) = Storage::open(&directory.path().join("db"), Options::default()).unwrap();
        let reader = storage.view();
        let mut copy = storage.begin_defragment().unwrap();
        while copy.step(1 << 20).unwrap() {}
        let mut old = copy.finish(|| true).unwrap();
        let length = |old: &RetiredFile| old.file.as_ref().map(|file| file.length().unwrap());
        let before = length(&old).unwrap();
        assert!(old.has_readers() && old.shrink(4096));
        assert_eq!(length(&old), Some(before));
        drop(reader);
        assert!(old.shrink(4096));
        assert_eq!(length(&old), Some(before - 4096));
        assert!(!old.shrink(before));
        assert!(!old.shrink(before));
    }
}
