//! Tests pages that change while they are being checked. A race must not be reported as damage, nor hide real damage.

use std::io;
use std::sync::{Arc, Mutex, mpsc};

use super::disk::{File, PAGE, filled};
use super::pages::{checked_through, pages_of};
use crate::backend::StorageBackend;
use crate::pages::ChecksummedBackend;
use crate::trees::BLOCK;

type Action = Box<dyn FnOnce() + Send>;

/// A file that runs the next action after each read.
#[derive(Debug)]
struct Racing(File, Mutex<mpsc::Receiver<Action>>);

impl StorageBackend for Racing {
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.0.read(offset, out)?;
        if let Ok(action) = self.1.lock().unwrap().try_recv() {
            action();
        }
        Ok(())
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.0.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write(offset, data)
    }
}

/// Returns a backend in which `block` changes after each read, following one character of `changes` per read. `w`
/// writes the block, `p` writes part of it, `f` flips a bit and `-` does nothing.
pub(super) fn racing(file: &File, block: u64, changes: &str) -> Arc<ChecksummedBackend> {
    let (actions, waiting) = mpsc::channel::<Action>();
    let pages = Arc::new(checked_through(file, Box::new(Racing(file.clone(), waiting.into()))));
    for (byte, change) in (1..).zip(changes.chars()) {
        let pages = Arc::clone(&pages);
        let file = file.clone();
        let action = move || match change {
            'w' => pages.write(block * PAGE, &[byte; BLOCK]).unwrap(),
            'p' => pages.write(block * PAGE, &[byte]).unwrap(),
            'f' => file.flip(block),
            _ => {}
        };
        actions.send(Box::new(action)).unwrap();
    }
    pages
}

#[test]
fn checker_rereads_block_until_checksum_is_stable() {
    for (is_flipped, changes, is_intact, reads) in [
        (false, "w", true, 2),
        (false, "www", true, 4),
        (false, "wp", true, 2),
        (true, "f", true, 2),
        (true, "", false, 2),
    ] {
        let file = File::from_bytes(vec![0; 8 * BLOCK]);
        let pages = racing(&file, 3, changes);
        pages.write(3 * PAGE, &[9; BLOCK]).unwrap();
        if is_flipped {
            file.flip(3);
        }
        file.get().reads = 0;
        let checked = pages.checker().check(0, BLOCK).map_err(|error| error.to_string());
        let damage = "the page at offset 12288 is not what was written there".to_owned();
        let expected = if is_intact { Ok(4 * PAGE) } else { Err(damage) };
        assert_eq!(checked.map(|part| part.length), expected, "{changes}");
        assert_eq!(file.get().reads, reads, "{changes}");
    }
}

#[test]
fn page_written_during_check_is_not_reported_corrupt() {
    let file = filled(1, 1).0.file();
    let block = *pages_of(&file, false).keys().next().unwrap();
    let pages = racing(&file, block, "-w");
    file.flip(block);
    pages.checker().check(block * PAGE, BLOCK).unwrap();
}

#[test]
fn read_racing_with_write_returns_new_block() {
    let mut read = [0; BLOCK];
    racing(&File::from_bytes(vec![0; 8 * BLOCK]), 3, "w").read(3 * PAGE, &mut read).unwrap();
    assert_eq!(read, [1; BLOCK]);
}
