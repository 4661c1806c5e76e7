//! Opens files of format 3. `crash.rs` interrupts their conversion.

use super::common::Model;
use super::common::old_format::{PARTS, downgraded};
use super::*;

/// Returns a file of format 3 whose saved index is one block of sevens.
fn old_file(seed: u64) -> (Vec<u8>, Workload) {
    let medium = MemMedium::default();
    let (storage, _) = medium.open().expect("a store opens on an empty disk");
    let mut workload = Workload::new(seed);
    workload.fill(&storage, 4, 60);
    let mut index = storage.index_writer();
    index.begin();
    index.add(&[vec![7; 3000]]).and_then(|()| index.finish()).expect("the disk has space");
    drop(index);
    workload.fill(&storage, 1, 10);
    drop(storage);
    (downgraded(&medium.main_bytes(), &workload.model), workload)
}

fn on_disk(bytes: &[u8]) -> (tempfile::TempDir, std::path::PathBuf) {
    let directory = tempfile::tempdir().expect("the temporary directory is writable");
    let path = directory.path().join("db");
    std::fs::write(&path, bytes).expect("the disk has space");
    (directory, path)
}

#[test]
fn first_open_for_writing_converts_records_rows_and_saved_index() {
    let (bytes, mut workload) = old_file(1);
    let (directory, path) = on_disk(&bytes);
    let (storage, opened) = Storage::open_read_only(&path, Options::default()).unwrap();
    assert_eq!(opened.format, 3);
    workload.model.expect(&storage);
    for (revision, record) in &workload.model.records {
        assert_eq!(storage.view().get(*revision).unwrap().as_ref(), Some(record));
    }
    drop(storage);
    assert!(std::fs::read(&path).unwrap() == bytes);
    let (storage, opened) = open(&path);
    assert_eq!((opened.format, opened.created), (3, false));
    workload.model.expect(&storage);
    let index = storage.saved_index().unwrap().unwrap();
    assert_eq!(index.block(0).unwrap(), [7; 3000]);
    assert!(!index.removed().unwrap().is_empty());
    drop(index);
    workload.fill(&storage, 2, 20);
    drop(storage);
    let (storage, opened) = open(&path);
    assert_eq!(opened.format, FORMAT_VERSION);
    workload.model.expect(&storage);
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
}

#[test]
fn conversion_without_space_changes_nothing_and_says_how_much_it_needs() {
    let (bytes, workload) = old_file(2);
    let medium = MemMedium::with_main(bytes);
    medium.disk().available = Some(1000);
    let Err(Error::NoSpaceToConvert { needed, available: 1000, .. }) = medium.open() else {
        panic!("the conversion cannot fit");
    };
    medium.disk().available = Some(needed - 1);
    let line = medium.open().unwrap_err().to_string();
    assert!(line.contains("needs 1 MB of free space"), "{line}");
    assert_eq!(medium.steps(), 0);
    medium.disk().available = Some(needed);
    workload.model.expect(&medium.open().unwrap().0);
}

#[test]
fn needs_of_a_conversion_are_known_while_the_file_is_locked() {
    let (_directory, path) = on_disk(&old_file(3).0);
    let server = redb::Database::open(&path).unwrap();
    let needs = Storage::conversion_needs(&path).unwrap().unwrap();
    assert!(matches!(Storage::open(&path, Options::default()), Err(Error::InUse { .. })));
    drop(server);
    let (storage, _) = open(&path);
    assert_eq!((needs.format, needs.data_bytes > 50_000), (3, true));
    assert!(needs.needed_bytes > storage.sizes().unwrap().file_bytes, "{needs:?}");
    assert_eq!(Storage::conversion_needs(&path).unwrap(), None);
}

#[test]
fn converted_file_is_closed_cleanly_only_if_the_old_one_was() {
    for was_unclosed in [false, true] {
        let mut bytes = old_file(4).0;
        bytes[9] |= 2 * u8::from(was_unclosed);
        let medium = MemMedium::with_main(bytes);
        drop(medium.open_with(Options { has_log: true, ..Options::default() }).unwrap());
        assert_eq!(etched_storage::is_unclosed(&medium.main_bytes()), was_unclosed);
    }
}

#[test]
fn damaged_saved_index_is_dropped_by_the_conversion() {
    let (mut bytes, workload) = old_file(5);
    let at = bytes.windows(3000).position(|bytes| bytes == [7; 3000]).unwrap();
    for at in (at..bytes.len() - 3000).collect::<Vec<_>>() {
        if bytes[at] == 7 && bytes[at..at + 3000] == [7; 3000] {
            bytes[at] = 8;
        }
    }
    let (storage, _) = MemMedium::with_main(bytes).open().unwrap();
    assert!(storage.saved_index().unwrap().is_none());
    workload.model.expect(&storage);
}

#[test]
fn missing_or_swapped_part_stops_the_conversion_as_damage() {
    for is_missing in [true, false] {
        let (directory, path) = on_disk(&old_file(6).0);
        edit(&path, |write_txn| {
            let mut parts = write_txn.open_table(PARTS)?;
            let key = *parts.pop_first()?.unwrap().0.value();
            if !is_missing {
                let other = parts.pop_last()?.unwrap().1.value().to_vec();
                parts.insert(&key, other.as_slice())?;
            }
            Ok(())
        });
        let before = std::fs::read(&path).unwrap();
        assert!(Storage::open(&path, Options::default()).unwrap_err().is_damage());
        assert!(std::fs::read(&path).unwrap() == before);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 1);
        let (storage, _) = Storage::open_read_only(&path, Options::default()).unwrap();
        assert!(Model::read(&storage).unwrap_err().is_damage());
    }
}

#[test]
fn foreign_copy_is_not_resumed() {
    let (bytes, workload) = old_file(7);
    let small = Options { fill: FillLimits::SMALL, ..Options::default() };
    let other = MemMedium::with_main(old_file(8).0);
    other.open_with(small).unwrap();
    // The copy as it was at each of its syncs, and files that are no such copy.
    let mut copies = vec![Vec::new(), b"half".to_vec(), bytes.clone()];
    let mut copy = Vec::new();
    for step in &other.disk().steps {
        match step {
            Step::Write(1, offset, data) => common::write_at(&mut copy, *offset, data),
            Step::SetLen(1, length) => copy.resize(*length as usize, 0),
            Step::Sync(1) => copies.push(copy.clone()),
            _ => {}
        }
    }
    assert!(copies.len() > 10);
    for copy in copies {
        let (_directory, path) = on_disk(&bytes);
        std::fs::write(path.with_extension("new"), copy).unwrap();
        workload.model.expect(&open(&path).0);
    }
}
