//! Object metadata, and listings of local directories.
//!
//! `object_store` omits every file whose `stat` fails. This module omits only files that no longer exist.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use crate::names::Millis;

/// Maximum directory depth, which is the depth of `TIMELINE/snapshots/ID`. The limit stops symlink loops.
const DEPTH_MAX: usize = 3;

/// An object's metadata in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Object {
    /// The object's path in the repository.
    pub(crate) name: String,
    pub(crate) bytes: u64,
    pub(crate) stored: Millis,
    /// Changes whenever the contents change. Not every object store provides it.
    pub(crate) e_tag: Option<String>,
}

impl Object {
    fn from_metadata(name: String, metadata: &Metadata) -> io::Result<Self> {
        let modified = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        let bytes = metadata.len();
        // This is the same ETag that `object_store` returns when it stores a file.
        let e_tag = format!("{:x}-{:x}-{bytes:x}", metadata.ino(), modified.as_micros());
        let stored = Millis::try_from(modified.as_millis()).unwrap_or(Millis::MAX);
        Ok(Self { name, bytes, stored, e_tag: Some(e_tag) })
    }
}

/// Recursively lists the files in `directory`, which is relative to `root`. Skips the files and directories whose own
/// name `keep` rejects.
pub(crate) fn files(
    root: &Path,
    directory: &str,
    keep: &dyn Fn(&str) -> bool,
) -> io::Result<Vec<Object>> {
    let mut objects = Vec::new();
    for (name, metadata) in entries(&root.join(directory), keep)? {
        let name = format!("{directory}/{name}");
        if metadata.is_file() {
            objects.push(Object::from_metadata(name, &metadata)?);
        } else if metadata.is_dir() && name.split('/').count() <= DEPTH_MAX {
            objects.extend(files(root, &name, keep)?);
        }
    }
    Ok(objects)
}

/// Lists the names in a directory that `keep` accepts, omitting temporary files that are still being written. Follows
/// symbolic links.
pub(crate) fn entries(
    directory: &Path,
    keep: &dyn Fn(&str) -> bool,
) -> io::Result<Vec<(String, Metadata)>> {
    let mut found = Vec::new();
    for entry in if_present(directory, fs::read_dir(directory))?.into_iter().flatten() {
        let Some(entry) = if_present(directory, entry)? else { break };
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = entry.path();
        let is_temporary = name.split_once('#').is_some_and(|(_, end)| end.parse::<u64>().is_ok());
        if !is_temporary
            && keep(&name)
            && let Some(metadata) = if_present(&path, fs::metadata(&path))?
        {
            found.push((name, metadata));
        }
    }
    Ok(found)
}

/// Returns `None` if `path` does not exist, and adds the path to any other error.
pub(crate) fn if_present<T>(path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Err(error) => Err(io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
    }
}
