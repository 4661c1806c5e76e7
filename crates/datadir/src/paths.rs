//! The paths of all files in a data directory.

use std::io;
use std::path::{Component, Path, PathBuf};

use etched_wal::disk::Disk;

/// Name of the database file. etcd uses the same name, so if etcd is started on this directory by mistake, it rejects
/// the file instead of starting with an empty database.
const STORE_FILE: &str = "db";

/// A marker file in `member` that records damage until it is repaired.
pub const DAMAGE: &str = "damage";
/// A marker file in `member` that records why the local data differs from the data of a quorum of members.
pub const OUTVOTED: &str = "outvoted";
/// The list of past repairs, in `member`.
pub const REPAIRS: &str = "repairs";
/// A marker file next to the WAL that records the loss of acknowledged entries.
pub const LOST_ENTRIES: &str = "lost-entries";

/// The paths of a member's files.
#[derive(Debug, Clone)]
pub struct Paths {
    pub member: PathBuf,
    pub wal: PathBuf,
    pub store: PathBuf,
}

impl Paths {
    pub fn below(data_dir: &Path, wal_dir: Option<PathBuf>) -> Self {
        Self::inside(data_dir.join("member"), wal_dir)
    }

    /// Returns the paths for a member directory at an arbitrary location.
    pub fn inside(member: PathBuf, wal_dir: Option<PathBuf>) -> Self {
        let wal = wal_dir.unwrap_or_else(|| member.join("wal"));
        let store = member.join("snap").join(STORE_FILE);
        Self { member, wal, store }
    }

    /// The directory of the database.
    pub fn snap(&self) -> &Path {
        self.store.parent().unwrap_or(&self.member)
    }

    fn directories(&self) -> impl Iterator<Item = &Path> {
        [Some(&*self.member), self.store.parent(), Some(&*self.wal)].into_iter().flatten()
    }

    /// Pins the directories that exist. Another server may still hold the lock, and replace the files in them.
    pub fn pin_directories(&self, disk: &impl Disk) {
        let Some(pins) = disk.pins() else { return };
        self.directories().filter(|path| path.is_dir()).for_each(|path| pins.pin(path));
    }

    /// Pins the directories, the database and the last WAL segment. Only `disk` may then create or replace them.
    pub fn pin_all(&self, disk: &impl Disk) {
        let Some(pins) = disk.pins() else { return };
        self.directories().chain([&*self.store]).for_each(|path| pins.pin(path));
        let names = disk.list(&self.wal).unwrap_or_default();
        if let Some(last) = names.iter().rfind(|name| name.ends_with(".wal")) {
            pins.pin_newest(&self.wal.join(last));
        }
    }

    /// An empty marker file, created when the member exits because of damage. The next startup then ignores the saved
    /// key index.
    pub fn read_all_records(&self) -> PathBuf {
        self.member.join("read-all-records")
    }

    /// The ballast file that reserves disk space for deletions and compactions.
    pub fn margin(&self) -> PathBuf {
        self.member.join("margin")
    }

    /// An empty marker file that exists while a NOSPACE alarm raised by this member is active.
    pub fn own_alarm(&self) -> PathBuf {
        self.member.join("own-alarm")
    }
}

/// Resolves the symlinks in a path. Trailing components need not exist.
pub fn resolved(path: &Path) -> io::Result<PathBuf> {
    let absolute = std::path::absolute(path)?;
    let existing = absolute.ancestors().find_map(|dir| Some((dir, dir.canonicalize().ok()?)));
    let (existing, mut resolved) = existing.ok_or(io::ErrorKind::NotFound)?;
    // The remaining components do not exist, so none of them is a symlink.
    for component in absolute.strip_prefix(existing).into_iter().flat_map(Path::components) {
        match component {
            Component::ParentDir => drop(resolved.pop()),
            component => resolved.push(component),
        }
    }
    Ok(resolved)
}
