//! Gives the files for etcd the owner, the group and the rights of the group of the files that they replace.
//!
//! An operator often converts a directory as root, and etcd then runs as another user.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use rustix::fs::{Dir, Mode, OFlags};

use crate::paths::Paths;

/// Links are not followed: the owner of the parent directory could otherwise obtain any file.
const OPEN: OFlags = OFlags::RDONLY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// The files whose attributes the new ones get.
pub(crate) struct Ownership {
    owner: Metadata,
    directory: Metadata,
    file: Metadata,
}

impl Ownership {
    /// Takes the first owner other than root among the `target` directory, the old store, and the directories above it.
    pub(crate) fn new(old: &Paths, target: Option<&Path>) -> io::Result<Self> {
        let directory = old.member.metadata()?;
        let file = etched_storage::locate_store(&old.store).metadata()?;
        let candidates = target.into_iter().chain(old.store.ancestors().take(3));
        let owner =
            candidates.filter_map(|path| path.metadata().ok()).find(|found| found.uid() != 0);
        Ok(Self { owner: owner.unwrap_or_else(|| file.clone()), directory, file })
    }

    /// Changes and syncs a directory that this process has made, with its contents.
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
        // A pod with an fsGroup has its access by the group. Some file systems have no modes.
        let old = if now.is_dir() { &self.directory } else { &self.file };
        let _ = file
            .set_permissions(std::fs::Permissions::from_mode(now.mode() | (old.mode() & 0o2070)));
        let user = self.owner.uid();
        let group = self.owner.gid();
        if now.uid() == 0 && user != 0 {
            fchown(file, Some(user), Some(group))?;
        } else {
            // Other users than root keep their files, and can only choose one of their own groups.
            let _ = fchown(file, None, Some(group));
        }
        file.sync_all()
    }
}
