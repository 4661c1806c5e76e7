//! The current and the durable contents of one simulated file.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use etched_fuzz::Rng;

/// The unit of atomic writes.
pub(crate) const SECTOR_BYTES: u64 = 512;

pub(crate) const BLOCK_BYTES: u64 = 4096;

/// Returns the blocks that overlap this byte range.
pub(crate) const fn blocks_of(offset: u64, length: usize) -> Range<u64> {
    offset / BLOCK_BYTES..(offset + length as u64).div_ceil(BLOCK_BYTES)
}

/// The contents of one file.
///
/// Invariant: the durable contents can be derived from `bytes` by restoring the sectors saved in `unsynced` and `lost`,
/// and then truncating or extending the result to `durable_len`.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub(crate) bytes: Vec<u8>,
    /// The number of bytes reserved on disk, counted from the start of the file.
    pub(crate) reserved: u64,
    /// The allocated blocks, as opposed to holes.
    pub(crate) blocks: BTreeSet<u64>,
    durable_len: u64,
    /// The previous contents of the sectors changed since the last sync.
    unsynced: BTreeMap<u64, Vec<u8>>,
    /// The previous contents of sectors whose sync failed. The system no longer considers them dirty.
    lost: BTreeMap<u64, Vec<u8>>,
}

impl Contents {
    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) {
        let end = offset + bytes.len() as u64;
        self.save_durable_sectors(offset, end);
        self.grow(end);
        self.bytes[offset as usize..end as usize].copy_from_slice(bytes);
        self.reserved = self.reserved.max(end);
        self.blocks.extend(blocks_of(offset, bytes.len()));
    }

    pub(crate) fn punch(&mut self, bytes: &Range<u64>) {
        for block in bytes.start / BLOCK_BYTES..bytes.end / BLOCK_BYTES {
            if self.blocks.contains(&block) {
                self.write(block * BLOCK_BYTES, &[0; BLOCK_BYTES as usize]);
                self.blocks.remove(&block);
            }
        }
    }

    pub(crate) fn set_len(&mut self, len: u64) {
        self.save_durable_sectors(len, self.bytes.len() as u64);
        self.grow(len);
        self.bytes.truncate(len as usize);
        self.reserved = self.reserved.min(len);
        self.blocks.split_off(&len.div_ceil(BLOCK_BYTES));
    }

    pub(crate) fn allocate(&mut self, len: u64, reserved: u64) {
        if (self.bytes.len() as u64) < len {
            self.set_len(len);
        }
        self.reserved = self.reserved.max(len).max(reserved);
    }

    pub(crate) fn sync(&mut self) {
        self.unsynced.clear();
        self.durable_len = self.bytes.len() as u64;
    }

    pub(crate) fn is_synced(&self) -> bool {
        self.unsynced.is_empty()
    }

    pub(crate) fn fail_sync(&mut self) {
        self.lost.append(&mut self.unsynced);
    }

    /// Simulates a power cut. If `torn` is set, a random subset of the unsynced sectors is lost. Otherwise all are
    /// lost.
    pub(crate) fn power_cut(&mut self, mut torn: Option<&mut Rng>) {
        // Vary the share of surviving sectors, because the extremes find different bugs than 50 % does.
        let percent = torn.as_mut().map_or(0, |rng| rng.pick(&[0, 10, 50, 90, 100]));
        let mut kept = || torn.as_mut().is_some_and(|rng| rng.chance(percent));
        let len = if kept() { self.bytes.len() as u64 } else { self.durable_len };
        let unsynced = std::mem::take(&mut self.unsynced);
        let reverted = unsynced.into_iter().filter(|_| !kept());
        let reverted: Vec<_> = reverted.chain(std::mem::take(&mut self.lost)).collect();
        self.grow(len);
        for (sector, old) in reverted {
            let start = (sector * SECTOR_BYTES) as usize;
            let end = (start + SECTOR_BYTES as usize).min(self.bytes.len());
            for (position, byte) in self.bytes.iter_mut().enumerate().take(end).skip(start) {
                *byte = old.get(position - start).copied().unwrap_or(0);
            }
        }
        self.bytes.truncate(len as usize);
        self.durable_len = len;
        self.reserved = self.reserved.max(len);
    }

    /// Extends the file with zeros up to `len`. A zeroed allocation costs nothing until it is used, which matters
    /// because the WAL preallocates a lot.
    fn grow(&mut self, len: u64) {
        if len as usize > self.bytes.capacity() {
            let mut grown = vec![0; (len as usize).max(2 * self.bytes.capacity())];
            grown[..self.bytes.len()].copy_from_slice(&self.bytes);
            grown.truncate(len as usize);
            self.bytes = grown;
        } else if len as usize > self.bytes.len() {
            // In a debug build, `resize` would write one byte at a time.
            self.bytes.append(&mut vec![0; len as usize - self.bytes.len()]);
        }
    }

    /// Saves the durable contents of the sectors that overlap bytes `from..until`.
    fn save_durable_sectors(&mut self, from: u64, until: u64) {
        if from >= until {
            return;
        }
        for sector in from / SECTOR_BYTES..=(until - 1) / SECTOR_BYTES {
            if let Some(old) = self.lost.remove(&sector) {
                self.unsynced.insert(sector, old);
            }
            let bytes = &self.bytes;
            self.unsynced.entry(sector).or_insert_with(|| {
                let start = ((sector * SECTOR_BYTES) as usize).min(bytes.len());
                let end = (start + SECTOR_BYTES as usize).min(bytes.len());
                bytes[start..end].to_vec()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_loss_discards_unsynced_writes_and_truncations() {
        let mut file = Contents::default();
        file.write(0, b"durable");
        file.sync();
        file.write(3, b"xyz and more");
        file.power_cut(None);
        assert_eq!(file.bytes, b"durable");
        file.set_len(2);
        file.power_cut(None);
        assert_eq!(file.bytes, b"durable");
        file.set_len(2);
        file.sync();
        file.power_cut(None);
        assert_eq!(file.bytes, b"du");
    }

    #[test]
    fn data_lost_by_a_failed_fsync_is_not_restored_by_a_later_fsync() {
        let mut file = Contents::default();
        file.write(0, &[1; 1024]);
        file.sync();
        file.write(0, &[2; 512]);
        file.fail_sync();
        file.write(512, &[3; 512]);
        file.sync();
        file.power_cut(None);
        assert_eq!(file.bytes, [[1; 512], [3; 512]].concat());
    }

    #[test]
    fn torn_write_persists_whole_sectors_in_any_order() {
        let mut first_lost_second_kept = false;
        for seed in 0..100 {
            let mut file = Contents::default();
            file.write(0, &[1; 1024]);
            file.sync();
            file.write(0, &[2; 1024]);
            file.power_cut(Some(&mut Rng::new(seed)));
            let sectors: Vec<_> = file.bytes.chunks(512).collect();
            assert!(sectors.iter().all(|sector| sector.iter().all(|&byte| byte == sector[0])));
            first_lost_second_kept |= sectors[0][0] == 1 && sectors[1][0] == 2;
        }
        assert!(first_lost_second_kept);
    }
}
