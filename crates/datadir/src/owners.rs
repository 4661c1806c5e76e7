//! Gives exported files the owner, group and group permissions of the files they replace.
//!
//! Operators often convert a directory as root, while etcd runs as another user.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use rustix::fs::{Dir, Mode, OFlags};

use crate::paths::Paths;

/// Symlinks are not followed. Otherwise the owner of the parent directory could gain ownership of any file.
const OPEN: OFlags = OFlags::RDONLY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The metadata that new files inherit.
pub(crate) struct Ownership {
    owner: Metadata,
    directory: Metadata,
    file: Metadata,
}

impl Ownership {
    /// Uses the first non-root owner among the `target` directory, the old database file and its parent directories.
    pub(crate) fn new(old: &Paths, target: Option<&Path>) -> io::Result<Self> {
        let directory = old.member.metadata()?;
        let file = etched_storage::locate_store(&old.store).metadata()?;
        let candidates = target.into_iter().chain(old.store.ancestors().take(3));
        let owner =
            candidates.filter_map(|path| path.metadata().ok()).find(|found| found.uid() != 0);
        Ok(Self { owner: owner.unwrap_or_else(|| file.clone()), directory, file })
    }

    /// Recursively sets ownership and permissions on a directory that this process created, and syncs it.
    pub(crate) fn apply(&self, directory: &Path) -> io::Result<()> {
        self.apply_to(&rustix::fs::open(directory, OPEN, Mode::empty())?.into())
    }

    fn apply_to(&self, file: &File) -> io::Result<()> {
        let now = file.metadata()?;
        if now.is_dir() {
            for entry in Dir::read_from(file)? {
                let entry = entry?;
                if !matches!(entry.file_name().to_bytes(), b"." | b"..") {
                    let child = rustix::fs::openat(file, entry.file_name(), OPEN, Mode::empty())?;
                    self.apply_to(&child.into())?;
                }
            }
        }
        // A pod with an fsGroup relies on group permissions. Some file systems do not support modes.
        let old = if now.is_dir() { &self.directory } else { &self.file };
        let _ = file
            .set_permissions(std::fs::Permissions::from_mode(now.mode() | (old.mode() & 0o2070)));
        let user = self.owner.uid();
        let group = self.owner.gid();
        if now.uid() == 0 && user != 0 {
            fchown(file, Some(user), Some(group))?;
        } else {
            // A non-root user cannot change a file's owner, and can change its group only to one of the user's own
            // groups.
            let _ = fchown(file, None, Some(group));
        }
        file.sync_all()
    }
}
