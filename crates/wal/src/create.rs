//! Creates segments.

use std::io;
use std::path::{Path, PathBuf};

use crate::Error;
use crate::disk::{Disk, DiskFile, OpenMode, parent};
use crate::options::Options;
use crate::segment::{self, Name, Segment, exists};

/// Space reserved beyond a segment's length, for the write that crosses it. Without it, that write could fail on a full
/// disk although the next segment is reserved.
const LAST_WRITE_BYTES: u64 = 1 << 20;

/// The shortest segment has the usual length divided by this.
const SHORTEST_PART: u64 = 16;

/// A segment takes at most the free space divided by this, but never less than the shortest segment. So nearly empty
/// segments do not fill a small volume, where the store needs space too.
const FREE_PART: u64 = 8;

/// Name of a log's first segment.
const FIRST: Name = Name { seq: 0, index: 0 };

/// Its name until it is complete.
const BUILDING: &str = "0.tmp";

/// Creates the first segment with `head` in it, and returns it with the length that is reserved for it. The file gets
/// its name when it is complete. After an error it is removed, if the disk still allows that.
///
/// The directory may exist already. It may be a volume with files of its file system in it, or a link to another disk.
/// So it is used as it is, and not replaced.
pub(crate) fn first_segment<D: Disk>(
    disk: &D,
    dir: &Path,
    head: &[u8],
    options: &Options,
) -> Result<(Segment<D::File>, u64), Error> {
    // Normalized, because the path may end with `/.`: `wal/.tmp` would be in the directory, not next to it.
    let dir = &dir.components().collect::<PathBuf>();
    clear_etcds(disk, dir)?;
    let was_there =
        !matches!(disk.list(dir), Err(error) if error.kind() == io::ErrorKind::NotFound);
    disk.create_dir(dir).map_err(|error| Error::io("create", dir, error))?;
    let (building, path) = (dir.join(BUILDING), FIRST.path(dir));
    let file = take(disk, dir, &building)?;
    let mut space = 0;
    let clean =
        |path: &Path| drop(if was_there { disk.remove(path) } else { disk.remove_dir(dir) });
    let filled = allocate(disk, dir, &file, options)
        .map_err(|error| Error::io("reserve space for", &building, error))
        .and_then(|bytes| {
            space = bytes;
            let written = write_synced(&file, head, options);
            written.map_err(|error| Error::io("write", &building, error))
        })
        .and_then(|()| {
            let named = disk.rename(&building, &path);
            named.map_err(|error| Error::io("rename", &building, error))
        });
    filled.inspect_err(|_| clean(&building))?;
    sync_dir(disk, dir, options).inspect_err(|_| clean(&path))?;
    Ok((Segment { name: FIRST, path, file: Some(file) }, space))
}

/// Creates and locks the file `building`. Only its owner may create a log in `dir`. If the file exists, another
/// creation is under way or was interrupted.
fn take<D: Disk>(disk: &D, dir: &Path, building: &Path) -> Result<D::File, Error> {
    let opened = match disk.open(building, OpenMode::CreateNew) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            disk.open(building, OpenMode::Write)
        }
        opened => opened,
    };
    let file = opened.map_err(|error| Error::io("create", building, error))?;
    if !file.try_lock_segment().map_err(|error| Error::io("lock", building, error))? {
        return Err(Error::Locked { path: building.into() });
    }
    // The previous owner of the lock may have completed the log before this process got the lock.
    if exists(disk, dir)? {
        return Err(Error::Exists { dir: dir.into() });
    }
    file.set_len(0).map_err(|error| Error::io("truncate", building, error))?;
    Ok(file)
}

fn sync_dir<D: Disk>(disk: &D, dir: &Path, options: &Options) -> Result<(), Error> {
    let synced = if options.sync { disk.sync_dir(dir) } else { Ok(()) };
    synced.map_err(|error| Error::io("sync", dir, error))
}

/// Removes the log in `dir`, but no other files there. The log must not be open.
///
/// # Errors
/// [`Error::Io`].
pub fn remove<D: Disk>(disk: &D, dir: &Path) -> Result<(), Error> {
    let segments = segment::list(disk, dir)?.into_iter().map(|name| name.path(dir));
    for path in segments.chain([dir.join(BUILDING)]) {
        match disk.remove(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(Error::io("remove", &path, error));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Removes the rest of a log that an etcd was creating in `<dir>.tmp` when it was killed. Fails if the etcd still runs.
fn clear_etcds<D: Disk>(disk: &D, dir: &Path) -> Result<(), Error> {
    if dir.file_name().is_none() {
        return Ok(());
    }
    let building = &dir.with_added_extension("tmp");
    let names = match segment::list(disk, building) {
        Err(Error::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    for name in names {
        let path = name.path(building);
        let file = disk.open(&path, OpenMode::Write);
        let free = file.and_then(|file| file.try_lock_segment());
        if !free.map_err(|error| Error::io("lock", &path, error))? {
            return Err(Error::Locked { path });
        }
    }
    disk.remove_dir(building).map_err(|error| Error::io("remove", building, error))
}

/// A segment's file before it is used, and the length that is reserved for it.
#[derive(Debug)]
pub(crate) struct Reserved<F> {
    pub(crate) file: F,
    pub(crate) space: u64,
}

/// A locked file of a segment's length, its space reserved.
pub(crate) fn reserve<D: Disk>(
    disk: &D,
    path: &Path,
    mode: OpenMode,
    options: &Options,
) -> Result<Reserved<D::File>, Error> {
    let file = disk.open(path, mode).map_err(|error| Error::io("create", path, error))?;
    if !file.try_lock_segment().map_err(|error| Error::io("lock", path, error))? {
        return Err(Error::Locked { path: path.into() });
    }
    let reserved = allocate(disk, parent(path), &file, options);
    let space = reserved.map_err(|error| Error::io("reserve space for", path, error))?;
    Ok(Reserved { file, space })
}

/// Gives a segment in `dir` its length, and reserves space for that and for one last write beyond it. On a small
/// volume, segments are shorter.
pub(crate) fn allocate<D: Disk>(
    disk: &D,
    dir: &Path,
    file: &D::File,
    options: &Options,
) -> io::Result<u64> {
    let free = disk.free_bytes(dir).unwrap_or(u64::MAX);
    let mut space = options.segment_bytes;
    let smallest = space / SHORTEST_PART;
    while space / 2 >= smallest && space + LAST_WRITE_BYTES > free / FREE_PART {
        space /= 2;
    }
    // Space that the file already has costs nothing.
    space = space.max(file.size()?.min(options.segment_bytes));
    debug_assert!(space <= options.segment_bytes, "no segment is longer than the usual one");
    file.allocate(space, space + LAST_WRITE_BYTES)?;
    Ok(space)
}

/// Writes the head of a segment.
pub(crate) fn write_synced(file: &impl DiskFile, head: &[u8], options: &Options) -> io::Result<()> {
    file.write_at(0, head)?;
    if options.sync { file.sync_data() } else { Ok(()) }
}
