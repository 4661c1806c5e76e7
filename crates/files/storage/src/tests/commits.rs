//! What a commit changes, and when it reaches the disk.

use super::disk::{Disk, adding, at, checkpoint, filled, mains};
use crate::trees::BLOCK;
use crate::{Applied, Commit, Durability, Error, Options};

#[test]
fn applied_index_and_term_never_go_backwards() {
    let commit = |index, term| Commit { applied: Applied { index, term }, ..Commit::default() };
    let (_, storage) = filled(2, 1);
    checkpoint(&storage, commit(5, 2));
    storage.remove_records(&[at(0)]).unwrap();
    for older in [commit(4, 2), commit(6, 1)] {
        let refused = storage.commit(&older, Durability::Buffered);
        assert!(matches!(refused, Err(Error::OutOfOrder { file, .. }) if file == "db"));
    }
    assert_eq!(storage.applied(), commit(5, 2).applied);
    assert_eq!(mains(&storage.view()).unwrap(), [1]);
}

#[test]
fn file_is_closed_cleanly_only_after_checkpoint() {
    for (durability, is_kept) in [(Durability::Buffered, false), (Durability::Checkpoint, true)] {
        let (disk, storage) = filled(0, 0);
        storage.commit(&adding(0..1, 1), durability).unwrap();
        disk.file().take_steps();
        drop(storage);
        assert_eq!(disk.file().take_steps().contains('w'), is_kept);
        assert_eq!(disk.open().unwrap().view().get(at(0)).unwrap().is_some(), is_kept);
    }
}

#[test]
fn large_commit_syncs_less_often_than_smaller_commit() {
    let [smaller, large] = [511, 512].map(|length| {
        let disk = Disk::default();
        let unsynced_bytes = 2 * BLOCK;
        let storage = disk.open_with(Options { unsynced_bytes, ..Options::default() }).unwrap();
        checkpoint(&storage, adding(0..64, length));
        disk.file().take_steps().matches('s').count()
    });
    assert!(large < smaller, "{large}, {smaller}");
}
