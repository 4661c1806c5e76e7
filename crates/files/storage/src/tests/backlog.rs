//! Tests writes that wait for space, and the release of blocks to the volume.

use std::io::ErrorKind::{FileTooLarge, Other, StorageFull};
use std::sync::Arc;

use super::disk::{Disk, File, PAGE, adding, checkpoint, filled, mains, removing};
use crate::backend::StorageBackend;
use crate::pages::VolumeFile;
use crate::trees::{self, BLOCK};
use crate::{Commit, Durability, Margin, Options};

/// Returns a file on a full disk whose backlog holds a write, a sync, a length change and another write.
fn file_with_backlog() -> (File, VolumeFile) {
    let file = File::from_bytes(vec![1; 6]);
    let volume = VolumeFile::new(Arc::new(file.clone()), true);
    file.get().fails = Some(("w", StorageFull));
    volume.write(2, &[2, 3, 4]).and_then(|()| volume.sync_data()).unwrap();
    volume.set_len(10).and_then(|()| volume.write(7, &[5, 6])).unwrap();
    (file, volume)
}

#[test]
fn backlogged_writes_are_readable_and_drain_in_order() {
    let (file, volume) = file_with_backlog();
    let expected = [1, 1, 2, 3, 4, 1, 0, 5, 6, 0];
    assert_eq!((volume.len().unwrap(), volume.backlog()), (10, (4, PAGE)));
    for (offset, expected) in (0..).zip(expected.windows(3)) {
        let mut read = [9; 3];
        volume.read(offset, &mut read).unwrap();
        assert_eq!(read, expected);
    }
    assert!(!volume.drain_backlog().unwrap());
    file.get().fails = None;
    assert!(volume.drain_backlog().unwrap() && !volume.has_backlog());
    assert_eq!(file.take_steps(), "wslw");
    assert_eq!(file.get().bytes, expected);
}

#[test]
fn failed_write_is_retried_only_if_the_disk_was_full() {
    for fails in [("s", StorageFull), ("w", Other)] {
        let (file, volume) = file_with_backlog();
        file.get().fails = Some(fails);
        assert!(volume.drain_backlog().is_err());
    }
    for (survives_full_disk, error) in [(true, Other), (true, FileTooLarge), (false, StorageFull)] {
        let disk = Disk::default();
        let storage = disk.open_with(Options { survives_full_disk, ..Options::default() }).unwrap();
        disk.file().get().fails = Some(("w", error));
        assert!(storage.commit(&adding(0..1, 1), Durability::Checkpoint).is_err());
        assert_eq!(
            (storage.has_run_out_of_space(), storage.damage()),
            (error == StorageFull, None)
        );
    }
}

#[test]
fn backlogged_checkpoint_is_reported_and_blocks_later_commits() {
    let disk = Disk::default();
    let storage =
        disk.open_with(Options { survives_full_disk: true, ..Options::default() }).unwrap();
    disk.file().get().fails = Some(("w", StorageFull));
    checkpoint(&storage, adding(0..1, 1));
    assert!(storage.has_backlog());
    assert!(
        (7 << 20..8 << 20).contains(&disk.get().reserved),
        "it has tried a little of its margin"
    );
    assert!(storage.commit(&adding(1..2, 1), Durability::Buffered).unwrap_err().is_no_space());
    disk.file().get().fails = None;
    assert!(storage.has_space_for(0, Margin::None).unwrap() && !storage.has_backlog());
    assert_eq!(mains(&disk.killed().open().unwrap().view()).unwrap(), [0]);
}

#[test]
fn free_block_is_released_once_and_only_if_unused() {
    let (disk, storage) = filled(80, 990);
    let file = disk.file();
    let volume = storage.writer().file.pages.medium().unwrap();
    let release = |bytes| {
        let mut blocks = Vec::new();
        let punch = |runs: &[std::ops::Range<u64>]| {
            blocks.extend(runs.iter().flat_map(|run| run.start / PAGE..run.end / PAGE));
            Some(blocks.len() as u64 * PAGE)
        };
        volume.release_free_blocks(bytes, punch).unwrap();
        blocks
    };
    volume.find_free_blocks().unwrap();
    for commit in [removing(0..76), Commit::default(), Commit::default(), Commit::default()] {
        checkpoint(&storage, commit);
    }
    let used = trees::used_blocks(&file).unwrap().unwrap();
    let mut free: Vec<u64> =
        (0..used.len() as u64).filter(|block| !used[*block as usize]).collect();
    volume.write(free.remove(3) * PAGE, &[1; BLOCK]).unwrap();
    // redb also writes its header without a new checkpoint.
    let header = file.get().bytes[..320].to_vec();
    volume.write(0, &header).unwrap();
    let length = file.len().unwrap();
    assert_eq!(
        [volume.find_free_blocks().unwrap(), volume.find_free_blocks().unwrap()],
        [Some(length), None]
    );
    let bytes = free.len() as u64 * PAGE;
    assert_eq!(
        [u64::MAX, length - PAGE].map(|allocated| volume.free_bytes(allocated, 1)),
        [bytes, bytes - PAGE]
    );
    let mut released = release(PAGE);
    assert!((1..=8).contains(&released.len()));
    released.extend(release(u64::MAX));
    released.sort_unstable();
    assert_eq!(released, free);
    checkpoint(&storage, Commit::default());
    volume.find_free_blocks().unwrap();
    assert!(release(u64::MAX).iter().all(|block| !free.contains(block)));
}

#[test]
fn adjacent_blocks_are_released_in_one_call_up_to_requested_size() {
    let file = filled(1, 1).0.file();
    let end = file.len().unwrap() + 64 * PAGE;
    let mut calls = Vec::new();
    let volume = VolumeFile::new(Arc::new(file), true);
    volume.set_len(end).and_then(|()| volume.find_free_blocks()).unwrap();
    let released = volume.release_free_blocks(16 * PAGE, |runs| {
        calls.extend(runs.iter().map(|run| (run.start, run.end)));
        Some(16 * PAGE)
    });
    released.unwrap();
    assert_eq!(calls, [(end - 16 * PAGE, end)]);
}

#[test]
fn backlog_counts_all_blocks_of_large_write() {
    let file = File::default();
    file.get().fails = Some(("w", StorageFull));
    let volume = VolumeFile::new(Arc::new(file), true);
    volume.write(0, &[1; 3 * BLOCK]).unwrap();
    assert_eq!(volume.backlog(), (1, 3 * PAGE));
}
