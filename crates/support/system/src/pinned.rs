//! Keeps a process from changing any directory or database other than the one that it opened.
//!
//! An operator may move restored data into place while the old server still runs. The server's paths then lead to that
//! data. To *pin* a path is to remember what it refers to. Each change of a file then takes two steps:
//!
//! 1. If a pinned path refers to something else, the change is refused.
//! 2. The change is made relative to the open directory. A directory that arrives between the steps is therefore safe.
//!
//! A pinned directory stays open, so its inode number cannot be reused. A pinned file is not held open, because an SMB
//! share could then not replace it. A file that is overwritten in place is still the same file.

use std::fmt;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::unistd::{UnlinkatFlags, unlinkat};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};

/// The pinned paths of one member or tool, and the file operations that respect them. Clones share their pins.
///
/// Each operation fails like [`Self::check`], or with the operating system's error.
#[derive(Debug, Clone, Default)]
pub struct PinnedPaths(Arc<Mutex<Vec<Arc<Pin>>>>);

/// A pinned path that no longer refers to what was pinned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Displaced {
    /// Nothing is at the path.
    Missing(PathBuf),
    /// Another file or directory is at the path.
    Replaced(PathBuf),
}

impl fmt::Display for Displaced {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing(path) => {
                write!(
                    out,
                    "{} was deleted, moved or hidden by a mount while the server ran",
                    path.display()
                )
            }
            Self::Replaced(path) => write!(
                out,
                "{} was replaced while this process ran, and is left unchanged. Start again to use it",
                path.display()
            ),
        }
    }
}

impl From<Displaced> for io::Error {
    fn from(displaced: Displaced) -> Self {
        match displaced {
            Displaced::Missing(_) => rustix::io::Errno::NOENT.into(),
            Displaced::Replaced(_) => Self::other(displaced.to_string()),
        }
    }
}

#[derive(Debug)]
struct Pin {
    path: PathBuf,
    target: Target,
    /// See [`PinnedPaths::pin_newest`].
    is_newest: bool,
}

#[derive(Debug)]
enum Target {
    /// The open directory, and its device and inode number at the time of the pin.
    Directory(File, (u64, u64)),
    /// The device and the inode number.
    File((u64, u64)),
    Nothing,
}

fn file_id(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

impl Pin {
    /// `changed` is the directory that is about to change. An I/O error is no proof of a displacement.
    fn displaced(&self, changed: Option<&Path>) -> Option<Displaced> {
        let current_id = match self.path.metadata() {
            Ok(metadata) => file_id(&metadata),
            Err(error) => {
                let is_needed = match self.target {
                    Target::Directory(..) => true,
                    Target::File(_) => self.is_newest && self.path.parent() == changed,
                    Target::Nothing => false,
                };
                let is_missing = is_needed && error.kind() == io::ErrorKind::NotFound;
                return is_missing.then(|| Displaced::Missing(self.path.clone()));
            }
        };
        let is_same = match &self.target {
            // Ask each time, because an overlay file system can renumber a directory at its first change.
            // If that fails, the first number still reveals a replacement, such as one by another NFS client.
            Target::Directory(open, first_id) => {
                open.metadata().map_or(*first_id, |open| file_id(&open)) == current_id
            }
            Target::File(id) => *id == current_id,
            Target::Nothing => false,
        };
        (!is_same).then(|| Displaced::Replaced(self.path.clone()))
    }

    fn is_missing_file(&self) -> bool {
        matches!(self.target, Target::File(_)) && PinnedPaths::is_absent(&self.path)
    }
}

/// A path, relative to its directory if that is pinned.
struct Location<'p> {
    parent: Option<Arc<Pin>>,
    name: &'p Path,
}

impl Location<'_> {
    fn directory(&self) -> BorrowedFd<'_> {
        match self.parent.as_deref() {
            Some(Pin { target: Target::Directory(open, _), .. }) => open.as_fd(),
            _ => CWD,
        }
    }
}

impl PinnedPaths {
    /// Pins the file or directory at `path`, or its absence. An earlier pin of the path remains. An inaccessible path
    /// is not pinned, and its first use reports the error.
    pub fn pin(&self, path: &Path) {
        self.add(path, false);
    }

    /// Pins the newest of a series of files, instead of its predecessor. The files of another series have other names,
    /// so the directory is changed only while this file is in it.
    pub fn pin_newest(&self, path: &Path) {
        self.0.lock().retain(|pin| !pin.is_newest);
        self.add(path, true);
    }

    fn add(&self, path: &Path, is_newest: bool) {
        let target = match path.metadata() {
            Ok(metadata) if metadata.is_dir() => {
                File::open(path).map(|open| Target::Directory(open, file_id(&metadata)))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Target::Nothing),
            found => found.map(|found| Target::File(file_id(&found))),
        };
        let Ok(target) = target else { return };
        let mut pins = self.0.lock();
        if pins.iter().all(|pin| pin.path != path) {
            pins.push(Arc::new(Pin { path: path.to_owned(), target, is_newest }));
        }
    }

    /// Checks that nothing has been replaced, and that no directory is missing.
    ///
    /// # Errors
    /// The first displaced path.
    pub fn check(&self) -> Result<(), Displaced> {
        self.check_before_change(None)
    }

    fn check_before_change(&self, directory: Option<&Path>) -> Result<(), Displaced> {
        let pins = self.0.lock().clone();
        let displaced =
            pins.iter().find_map(|pin| pin.displaced(directory).filter(|_| self.is_current(pin)));
        displaced.map_or(Ok(()), Err)
    }

    /// Whether `path` leads nowhere. Any other I/O error is no proof of that.
    pub fn is_absent(path: &Path) -> bool {
        use io::ErrorKind::{NotADirectory, NotFound};
        path.metadata().is_err_and(|error| matches!(error.kind(), NotFound | NotADirectory))
    }

    /// Whether the file pinned at `path` is gone, other than by an operation of these pins.
    pub fn is_missing(&self, path: &Path) -> bool {
        let pin = self.0.lock().iter().find(|pin| pin.path == path).cloned();
        pin.is_some_and(|pin| pin.is_missing_file() && self.is_current(&pin))
    }

    /// Another thread may have lifted the pin during a check, to change the path itself.
    fn is_current(&self, pin: &Arc<Pin>) -> bool {
        self.0.lock().iter().any(|current| Arc::ptr_eq(current, pin))
    }

    fn directory(&self, path: &Path) -> Option<Arc<Pin>> {
        let is_match =
            |pin: &&Arc<Pin>| pin.path == path && matches!(pin.target, Target::Directory(..));
        self.0.lock().iter().find(is_match).cloned()
    }

    fn locate<'p>(&self, path: &'p Path) -> io::Result<Location<'p>> {
        self.check_before_change(path.parent())?;
        Ok(match path.parent().and_then(|parent| self.directory(parent)).zip(path.file_name()) {
            Some((parent, name)) => Location { parent: Some(parent), name: name.as_ref() },
            None => Location { parent: None, name: path },
        })
    }

    /// Lifts the affected pins during `change`, and then pins its result.
    fn repin<T>(
        &self,
        is_affected: impl Fn(&Pin) -> bool,
        change: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<T> {
        let removed: Vec<_> = self.0.lock().extract_if(.., |pin| is_affected(pin)).collect();
        let result = change();
        for pin in removed {
            if result.is_err() && pin.is_missing_file() {
                // Keep the pin, so that the file is recognized if it returns.
                self.0.lock().push(pin);
            } else {
                self.add(&pin.path, pin.is_newest);
            }
        }
        result
    }

    /// Opens a file. A new file has the mode 0600.
    pub fn open(&self, path: &Path, flags: OFlags) -> io::Result<File> {
        let at = self.locate(path)?;
        let mode = Mode::RUSR | Mode::WUSR;
        let open = || rustix::fs::openat(at.directory(), at.name, flags | OFlags::CLOEXEC, mode);
        // An overlay file system can renumber a file with several links when it is first opened for writing.
        let is_for_writing = flags.intersects(OFlags::WRONLY | OFlags::RDWR);
        let may_be_renumbered =
            |pin: &Pin| is_for_writing && pin.path == path && matches!(pin.target, Target::File(_));
        self.repin(may_be_renumbered, || Ok(rustix::io::retry_on_intr(open)?.into()))
    }

    /// Creates a file at `path`, and removes its name.
    pub fn create_unnamed(&self, path: &Path) -> io::Result<File> {
        let file = self.open(path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
        self.remove(path)?;
        Ok(file)
    }

    /// Renames a file. Like a removal, this calls the C library, where tests imitate other file systems.
    pub fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let old = self.locate(from)?;
        let new = self.locate(to)?;
        let rename =
            || Ok(nix::fcntl::renameat(old.directory(), old.name, new.directory(), new.name)?);
        self.repin(|pin| pin.path == from || pin.path == to, rename)
    }

    /// Creates the hard link `to`.
    pub fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let old = self.locate(from)?;
        let new = self.locate(to)?;
        Ok(rustix::fs::linkat(
            old.directory(),
            old.name,
            new.directory(),
            new.name,
            AtFlags::empty(),
        )?)
    }

    /// Removes a file.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        let at = self.locate(path)?;
        let remove = || Ok(unlinkat(at.directory(), at.name, UnlinkatFlags::NoRemoveDir)?);
        self.repin(|pin| pin.path == path, remove)
    }

    /// Syncs the directory in which the changes were made, even if it has been moved since.
    pub fn sync_directory(&self, path: &Path) -> io::Result<()> {
        match self.directory(path).as_deref() {
            Some(Pin { target: Target::Directory(open, _), .. }) => open.sync_all(),
            _ => File::open(path)?.sync_all(),
        }
    }

    /// Runs `create`, which creates the directory `path` and its parents.
    pub fn create_directory(
        &self,
        path: &Path,
        create: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        self.check()?;
        if path.is_dir() {
            return create();
        }
        // Through a symlink or another spelling, any absent path may be one of the parents.
        self.repin(|pin| matches!(pin.target, Target::Nothing), create)
    }

    /// Runs `remove`, which removes the directory `path` and its contents.
    pub fn remove_directory(
        &self,
        path: &Path,
        remove: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        self.check()?;
        self.repin(|pin| pin.path.starts_with(path), remove)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn fill(directory: &Path, names: &[&str]) {
        fs::create_dir_all(directory).unwrap();
        for name in names {
            fs::write(directory.join(name), name).unwrap();
        }
    }

    fn pinned(directory: &Path) -> PinnedPaths {
        fill(directory, &["db", "5.wal", "other"]);
        let pins = PinnedPaths::default();
        pins.pin(directory);
        pins.pin(&directory.join("db"));
        pins.pin_newest(&directory.join("5.wal"));
        pins
    }

    #[test]
    fn writes_are_rejected_after_a_pinned_path_is_replaced() {
        let replacements: [fn(&Path); 4] = [
            |data| fs::rename(data, data.with_extension("old")).unwrap(),
            |data| fs::remove_dir_all(data).unwrap(),
            |data| fs::rename(data.join("db"), data.with_extension("old")).unwrap(),
            |data| fs::remove_file(data.join("5.wal")).unwrap(),
        ];
        for replace in replacements {
            let root = tempfile::tempdir().unwrap();
            let data = root.path().join("data");
            let pins = pinned(&data);
            replace(&data);
            fill(&data, &["db", "0.wal", "other"]);
            let [other, new] = ["other", "new"].map(|name| data.join(name));
            assert!(pins.open(&other, OFlags::WRONLY | OFlags::TRUNC).is_err());
            assert!(pins.create_unnamed(&new).is_err());
            assert!(pins.link(&other, &new).is_err());
            assert!(pins.rename(&other, &new).is_err());
            assert!(pins.remove(&other).is_err());
            assert_eq!(fs::read(other).unwrap(), b"other");
            assert!(!new.exists());
        }
    }

    #[test]
    fn directory_swapped_in_after_the_check_is_not_modified() {
        let root = tempfile::tempdir().unwrap();
        let [data, old, file] = ["data", "old", "data/db"].map(|name| root.path().join(name));
        let at = pinned(&data).locate(&file).unwrap();
        fs::rename(&data, &old).unwrap();
        fill(&data, &["db"]);
        unlinkat(at.directory(), at.name, UnlinkatFlags::NoRemoveDir).unwrap();
        assert!(file.exists() && !old.join("db").exists());
    }

    #[test]
    fn harmless_file_changes_do_not_count_as_replacing_a_pinned_path() {
        let root = tempfile::tempdir().unwrap();
        let [data, moved] = ["data", "away"].map(|name| root.path().join(name));
        let pins = pinned(&data);
        pins.rename(&data.join("other"), &data.join("db")).unwrap();
        fs::rename(&data, &moved).unwrap();
        assert_eq!(pins.check(), Err(Displaced::Missing(data.clone())));
        std::os::unix::fs::symlink(&moved, &data).unwrap();
        assert_eq!(pins.check(), Ok(()));
        fs::remove_file(data.join("db")).unwrap();
        pins.create_unnamed(&data.join("new")).unwrap();
    }

    #[test]
    fn file_that_returns_after_a_failed_open_is_still_the_pinned_one() {
        let root = tempfile::tempdir().unwrap();
        let [file, moved] = ["db", "moved"].map(|name| root.path().join(name));
        let pins = pinned(root.path());
        fs::rename(&file, &moved).unwrap();
        assert!(pins.open(&file, OFlags::WRONLY).is_err());
        assert!(pins.is_missing(&file));
        fs::rename(&moved, &file).unwrap();
        assert_eq!((pins.check(), pins.is_missing(&file)), (Ok(()), false));
        pins.rename(&file, &moved).unwrap();
        assert!(!pins.is_missing(&file), "the owner of the pins may move the file");
    }

    #[test]
    fn only_this_process_may_create_an_absent_pinned_directory() {
        let root = tempfile::tempdir().unwrap();
        let [own, foreign] = ["own", "foreign"].map(|name| root.path().join(name));
        let pins = PinnedPaths::default();
        pins.pin(&own);
        pins.pin(&foreign);
        pins.create_directory(&own, || fs::create_dir(&own)).unwrap();
        assert_eq!(pins.check(), Ok(()));
        fs::create_dir(&foreign).unwrap();
        assert_eq!(pins.check(), Err(Displaced::Replaced(foreign)));
    }
}
