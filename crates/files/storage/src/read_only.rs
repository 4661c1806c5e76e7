//! Opens a file without changing it. Everything that redb writes when it opens and closes a file stays in memory.
//!
//! ```text
//! redb ──write──> Overlay ──> blocks in memory
//! redb ──read───> Overlay ──> these blocks, else the file
//! ```
//! redb has a read-only mode, but that mode rejects a file left by a killed server. The overlay stays small, because
//! redb writes only a header and a few bits per page when it opens a file. The file may be read-only, or belong to
//! another user.
//!
//! Invariant: no byte of the file changes, and no other file is created.

use std::{
    collections::BTreeMap,
    fs::{File, Metadata, TryLockError},
    io,
    ops::{Bound, Range},
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
};

use redb::BackendError;

use crate::backend::StorageBackend;
use crate::locks::locks_of;
use crate::medium::{DiskSpace, FileMedium, Medium};

const BLOCK: u64 = 4096;

/// A medium that never modifies its file.
#[derive(Debug)]
pub(crate) struct ReadOnlyMedium {
    files: FileMedium,
    main: PathBuf,
    /// Metadata of the most recently opened file, if this process lacks write access to it.
    read_only: Mutex<Option<Metadata>>,
    takes_lock: bool,
}

impl ReadOnlyMedium {
    pub(crate) fn new(main: &Path) -> Self {
        let files = FileMedium::new(main);
        Self { files, main: main.to_owned(), read_only: Mutex::default(), takes_lock: true }
    }

    /// A medium for a file that a server may be writing. Its reads can therefore find what looks like damage.
    pub(crate) fn unlocked(main: &Path) -> Self {
        Self { takes_lock: false, ..Self::new(main) }
    }

    fn open_to_read(&self) -> io::Result<Box<dyn StorageBackend>> {
        let file = File::open(&self.main)?;
        let opened = Some(file.metadata()?);
        *self.read_only.lock().unwrap_or_else(PoisonError::into_inner) = opened;
        Ok(Box::new(ReadOnlyFile { file, takes_lock: self.takes_lock }))
    }
}

impl Medium for ReadOnlyMedium {
    fn name(&self) -> String {
        self.files.name()
    }

    fn open_main(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
        let file = match self.takes_lock.then(|| self.files.open_main()) {
            None => self.open_to_read()?,
            Some(Err(error)) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => {
                self.open_to_read()?
            }
            Some(opened) => match opened? {
                Some(file) => file,
                None => return Ok(None),
            },
        };
        Ok(Some(Box::new(Overlay::new(file)?)))
    }

    fn is_main(&self) -> io::Result<bool> {
        match &*self.read_only.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(opened) => {
                let main = std::fs::metadata(&self.main)?;
                Ok((main.dev(), main.ino()) == (opened.dev(), opened.ino()))
            }
            None => self.files.is_main(),
        }
    }

    fn is_read_only(&self) -> bool {
        true
    }

    fn create_copy(&self) -> io::Result<Box<dyn StorageBackend>> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn discard_copy(&self) -> io::Result<()> {
        Ok(())
    }

    fn install_copy(&self) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn space(&self) -> io::Result<DiskSpace> {
        self.files.space()
    }
}

/// A file that this process may not write to. It can only be locked as a whole. A server locks the whole file as well.
#[derive(Debug)]
struct ReadOnlyFile {
    file: File,
    takes_lock: bool,
}

impl StorageBackend for ReadOnlyFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn close(&self) -> io::Result<()> {
        self.file.unlock()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        if !self.takes_lock || (start, end) != (Bound::Unbounded, Bound::Unbounded) {
            return Err(BackendError::Unsupported);
        }
        // A shared lock is enough to keep a server out. NFS grants an exclusive lock only on a file that is open for
        // writing.
        match self.file.try_lock_shared() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(BackendError::Io(error)),
        }
    }
}

/// A file, together with the blocks that redb has overwritten. These blocks exist only in memory.
#[derive(Debug)]
pub(crate) struct Overlay {
    file: Box<dyn StorageBackend>,
    written: RwLock<Written>,
}

#[derive(Debug)]
struct Written {
    length: u64,
    /// Unwritten blocks below this offset are read from the file. Unwritten blocks beyond it read as zeros.
    visible_bytes: u64,
    blocks: BTreeMap<u64, Box<[u8]>>,
}

impl Overlay {
    pub(crate) fn new(file: Box<dyn StorageBackend>) -> io::Result<Self> {
        let length = file.len()?;
        let written = Written { length, visible_bytes: length, blocks: BTreeMap::new() };
        Ok(Self { file, written: RwLock::new(written) })
    }

    fn written(&self) -> RwLockReadGuard<'_, Written> {
        self.written.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn written_mut(&self) -> RwLockWriteGuard<'_, Written> {
        self.written.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads from the file at `offset`; bytes from `visible_bytes` on are zeros.
    fn read_file(&self, visible_bytes: u64, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let visible = visible_bytes.saturating_sub(offset).min(out.len() as u64) as usize;
        let (visible, beyond) = out.split_at_mut(visible);
        beyond.fill(0);
        if visible.is_empty() { Ok(()) } else { self.file.read(offset, visible) }
    }
}

/// Splits `length` bytes at `offset` at block boundaries. For each block, yields the block number, the offset within
/// the block, and the corresponding range within `0..length`.
fn split_by_block(offset: u64, length: usize) -> impl Iterator<Item = (u64, usize, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let at = offset + done as u64;
        let block_offset = (at % BLOCK) as usize;
        let range = done..length.min(done + BLOCK as usize - block_offset);
        done = range.end;
        (!range.is_empty()).then_some((at / BLOCK, block_offset, range))
    })
}

impl StorageBackend for Overlay {
    fn len(&self) -> io::Result<u64> {
        Ok(self.written().length)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let written = self.written();
        if offset.checked_add(out.len() as u64).is_none_or(|end| end > written.length) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.read_file(written.visible_bytes, offset, out)?;
        let first = offset / BLOCK;
        let end = (offset + out.len() as u64).div_ceil(BLOCK);
        if written.blocks.range(first..end).next().is_some() {
            for (block, block_offset, range) in split_by_block(offset, out.len()) {
                if let Some(bytes) = written.blocks.get(&block) {
                    out[range.clone()]
                        .copy_from_slice(&bytes[block_offset..block_offset + range.len()]);
                }
            }
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        let mut written = self.written_mut();
        if length < written.length {
            written.visible_bytes = written.visible_bytes.min(length);
            drop(written.blocks.split_off(&length.div_ceil(BLOCK)));
            if let Some(last) = written.blocks.get_mut(&(length / BLOCK)) {
                last[(length % BLOCK) as usize..].fill(0);
            }
        }
        written.length = length;
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut written = self.written_mut();
        for (block, block_offset, range) in split_by_block(offset, data.len()) {
            if !written.blocks.contains_key(&block) {
                let mut bytes = vec![0; BLOCK as usize].into_boxed_slice();
                self.read_file(written.visible_bytes, block * BLOCK, &mut bytes)?;
                written.blocks.insert(block, bytes);
            }
            let bytes = written
                .blocks
                .get_mut(&block)
                .expect("the block was just inserted if it was missing");
            bytes[block_offset..block_offset + range.len()].copy_from_slice(&data[range]);
        }
        Ok(())
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    locks_of!(file);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::backend::MemoryFile;

    #[test]
    fn overlay_returns_writes_without_modifying_underlying_file() {
        let below = MemoryFile::new();
        below.set_len(10_000).unwrap();
        below.write(0, &[7; 10_000]).unwrap();
        let overlay = Overlay::new(Box::new(below)).unwrap();
        overlay.write(4000, &[8; 5000]).unwrap();
        let mut out = vec![0; 10_000];
        overlay.read(0, &mut out).unwrap();
        assert!(out[..4000].iter().all(|byte| *byte == 7));
        assert!(out[4000..9000].iter().all(|byte| *byte == 8));
        assert!(out[9000..].iter().all(|byte| *byte == 7));
        overlay.set_len(4500).unwrap();
        assert!(overlay.read(4000, &mut [0; 501]).is_err());
        overlay.set_len(12_000).unwrap();
        let mut out = vec![9; 8000];
        overlay.read(4000, &mut out).unwrap();
        assert!(out[..500].iter().all(|byte| *byte == 8));
        assert!(out[500..].iter().all(|byte| *byte == 0), "a cut file grows by zeros");
        overlay.file.read(2000, &mut out).unwrap();
        assert!(out.iter().all(|byte| *byte == 7));
    }

    #[test]
    fn uncleanly_closed_file_is_readable_and_left_unmodified() {
        use crate::{Commit, Durability, Options, Storage, Table, types::Applied};
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let (storage, _) = Storage::open(&path, Options::default()).unwrap();
        let commit = |index: u64| Commit {
            applied: Applied { index, term: 1 },
            rows: vec![(Table::Lease, index.to_be_bytes().to_vec().into(), Some(vec![1].into()))],
            ..Commit::default()
        };
        storage.commit(&commit(1), Durability::Checkpoint).unwrap();
        storage.commit(&commit(2), Durability::Buffered).unwrap();
        let killed = directory.path().join("killed");
        std::fs::copy(&path, &killed).unwrap();
        let before = std::fs::read(&killed).unwrap();
        let (read, opened_state) = Storage::open_read_only(&killed, Options::default()).unwrap();
        assert_eq!(opened_state.applied.index, 1);
        assert_eq!(read.rows(Table::Lease).unwrap().len(), 1);
        let again = Storage::open_read_only(&killed, Options::default());
        assert!(matches!(again, Err(crate::Error::InUse { .. })));
        drop(read);
        assert!(before == std::fs::read(&killed).unwrap());
        let missing = Storage::open_read_only(&directory.path().join("none"), Options::default());
        assert!(matches!(missing, Err(crate::Error::Missing { .. })));
    }

    /// A medium that behaves as if its files were read-only. File permissions would not stop root.
    #[derive(Debug)]
    struct OnDiscs(ReadOnlyMedium);

    impl Medium for OnDiscs {
        fn name(&self) -> String {
            self.0.name()
        }

        fn open_main(&self) -> io::Result<Option<Box<dyn StorageBackend>>> {
            Ok(Some(Box::new(Overlay::new(self.0.open_to_read()?)?)))
        }

        fn is_main(&self) -> io::Result<bool> {
            self.0.is_main()
        }

        fn create_copy(&self) -> io::Result<Box<dyn StorageBackend>> {
            self.0.create_copy()
        }

        fn discard_copy(&self) -> io::Result<()> {
            self.0.discard_copy()
        }

        fn install_copy(&self) -> io::Result<()> {
            self.0.install_copy()
        }

        fn space(&self) -> io::Result<DiskSpace> {
            self.0.space()
        }
    }

    #[test]
    fn unwritable_file_is_readable_only_while_no_server_has_it_open() {
        use crate::{Error, Options, Storage};
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db");
        let open =
            || Storage::open_on(Arc::new(OnDiscs(ReadOnlyMedium::new(&path))), Options::default());
        let (server, created) = Storage::open(&path, Options::default()).unwrap();
        assert!(matches!(open(), Err(Error::InUse { .. })));
        drop(server);
        let (read, opened_state) = open().unwrap();
        assert_eq!(opened_state.counts, created.counts);
        let server = Storage::open(&path, Options::default());
        assert!(matches!(server, Err(Error::InUse { .. })));
        drop(read);
        Storage::open(&path, Options::default()).unwrap();
    }
}
