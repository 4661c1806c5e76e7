//! The states that a crash or an error leaves while the store's file is replaced.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::medium::FileMedium;
use crate::{Applied, Commit, Durability, Error, Medium as _, Options, Storage};

const APPLIED: Applied = Applied { index: 7, term: 1 };

/// An open store at [`APPLIED`], and its path.
fn store(directory: &TempDir) -> (Storage, PathBuf) {
    let path = directory.path().join("db");
    let (storage, _) = Storage::open(&path, Options::default()).unwrap();
    let commit = Commit { applied: APPLIED, ..Commit::default() };
    storage.commit(&commit, Durability::Checkpoint).unwrap();
    (storage, path)
}

/// Recreates the state between the two renames.
fn interrupt(path: &Path) {
    fs::write(path.with_extension("new"), "the copy").unwrap();
    fs::rename(path, path.with_extension("replaced")).unwrap();
}

fn names(directory: &TempDir) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names: Vec<String> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn open_rolls_back_interrupted_replacement_but_not_running_one() {
    let directory = tempfile::tempdir().unwrap();
    let (storage, path) = store(&directory);
    interrupt(&path);
    assert!(matches!(Storage::open(&path, Options::default()), Err(Error::InUse { .. })));
    drop(storage);
    assert_eq!(Storage::open_read_only(&path, Options::default()).unwrap().1.applied, APPLIED);
    assert_eq!(names(&directory), ["db.new", "db.replaced"]);
    assert_eq!(Storage::open(&path, Options::default()).unwrap().1.applied, APPLIED);
    assert_eq!(names(&directory), ["db"]);
}

#[test]
fn leftover_replaced_file_is_removed_and_never_opened() {
    let directory = tempfile::tempdir().unwrap();
    let (storage, path) = store(&directory);
    storage.defragment().unwrap();
    assert_eq!(names(&directory), ["db"]);
    drop(storage);
    let replaced = path.with_extension("replaced");
    fs::copy(&path, &replaced).unwrap();
    drop(Storage::open(&path, Options::default()).unwrap());
    assert_eq!(names(&directory), ["db"]);
    fs::rename(&path, &replaced).unwrap();
    let options = Options { create: false, ..Options::default() };
    assert!(matches!(Storage::open(&path, options), Err(Error::Missing { .. })));
}

#[test]
fn replaced_file_stays_readable_after_replacement_is_opened() {
    let directory = tempfile::tempdir().unwrap();
    let (old, path) = store(&directory);
    let other = directory.path().join("other");
    assert!(old.replace_file(&other).is_err());
    assert!(matches!(Storage::open(&path, Options::default()), Err(Error::InUse { .. })));
    drop(Storage::open(&other, Options::default()).unwrap());
    old.replace_file(&other).unwrap();
    assert_eq!(names(&directory), ["db"]);
    let (new, opened) = Storage::open(&path, Options::default()).unwrap();
    assert_eq!(opened.applied, Applied::default());
    assert_eq!(old.view().applied(), APPLIED);
    drop((old, new));
    assert_eq!(Storage::open(&path, Options::default()).unwrap().1.applied, Applied::default());
}

#[test]
fn new_store_does_not_overwrite_concurrently_created_store() {
    let directory = tempfile::tempdir().unwrap();
    let late = FileMedium::new(&directory.path().join("db"));
    assert!(late.open_main().unwrap().is_none());
    let (storage, path) = store(&directory);
    drop(late.create_copy().unwrap());
    assert!(late.install_copy().is_err());
    drop(storage);
    assert_eq!(Storage::open(&path, Options::default()).unwrap().1.applied, APPLIED);
}
