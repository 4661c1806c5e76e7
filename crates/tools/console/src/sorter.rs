//! An external merge sort that builds a sorted table from unordered changes in bounded memory.
//!
//! ```text
//! changes ──> sorted in memory ──when full──> runs, in one table ──merge──> the last change of each key
//! ```

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::ops::Range;

use crate::table::{Table, TableWriter};

/// Buffered bytes at which a run is written, counting [`ENTRY_BYTES`] of overhead per row.
const RUN_BYTES: usize = if cfg!(test) { 1_000 } else { 4 << 20 };
/// Memory overhead per row.
const ENTRY_BYTES: usize = 120;

pub(crate) struct Sorter {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
    written: TableWriter,
    /// The rows of each run in `written`, the oldest run first.
    runs: Vec<Range<u64>>,
}

impl Sorter {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self { rows: BTreeMap::new(), bytes: 0, written: TableWriter::new()?, runs: Vec::new() })
    }

    /// Replaces the row of a key. An empty row deletes the key.
    pub(crate) fn set(&mut self, key: Vec<u8>, row: Vec<u8>) -> io::Result<()> {
        self.bytes += key.len() + row.len() + ENTRY_BYTES;
        self.rows.insert(key, row);
        if self.bytes > RUN_BYTES { self.write_run() } else { Ok(()) }
    }

    fn write_run(&mut self) -> io::Result<()> {
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..start + self.rows.len() as u64);
        self.bytes = 0;
        let mut rows = std::mem::take(&mut self.rows).into_iter();
        rows.try_for_each(|(key, row)| self.written.push(&key, &row))
    }

    pub(crate) fn finish(mut self) -> io::Result<Table> {
        self.write_run()?;
        let written = self.written.finish()?;
        let mut table = TableWriter::new()?;
        // A heap of the next row of each run, ordered by lowest key and then by newest row.
        let mut heads = BinaryHeap::new();
        for run in self.runs.into_iter().filter(|run| !run.is_empty()) {
            heads.push((Reverse(written.key(run.start)?), run.start, run.end));
        }
        let mut last = None;
        while let Some((Reverse(key), number, end)) = heads.pop() {
            if number + 1 < end {
                heads.push((Reverse(written.key(number + 1)?), number + 1, end));
            }
            if last.as_ref() != Some(&key) {
                let row = written.row(number)?;
                if !row.is_empty() {
                    table.push(&key, &row)?;
                }
                last = Some(key);
            }
        }
        table.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorter_keeps_latest_row_per_key_and_drops_deleted_keys() {
        let mut sorter = Sorter::new().unwrap();
        let mut expected = BTreeMap::new();
        for step in 0..500_u32 {
            let key = (step * step % 47).to_string().into_bytes();
            let row = if step % 3 == 0 { Vec::new() } else { step.to_be_bytes().to_vec() };
            sorter.set(key.clone(), row.clone()).unwrap();
            expected.insert(key, row);
        }
        assert!(sorter.runs.len() > 10);
        expected.retain(|_, row| !row.is_empty());
        let table = sorter.finish().unwrap();
        let rows = (0..table.rows).map(|row| (table.key(row).unwrap(), table.row(row).unwrap()));
        assert_eq!(Vec::from_iter(rows), Vec::from_iter(expected));
        assert_eq!(Sorter::new().unwrap().finish().unwrap().rows, 0);
    }
}
