//! Stores rows in temporary files, sorted by key. A table's memory usage does not depend on its number of rows.
//!
//! ```text
//! parts:  key 0 | row 0 | key 1 | row 1 | ...
//! ends:   0, and then the end offset of each part
//! ```
//! The files are unnamed, so nothing is left behind if the process is killed.

use std::fs::File;
use std::io::{self, BufWriter, IntoInnerError, Write as _};
use std::os::unix::fs::FileExt as _;

/// Size of one offset in the `ends` file.
const END_BYTES: usize = size_of::<u64>();

pub(crate) struct TableWriter {
    parts: BufWriter<File>,
    ends: BufWriter<File>,
    end: u64,
    rows: u64,
}

impl TableWriter {
    pub(crate) fn new() -> io::Result<Self> {
        let parts = BufWriter::new(tempfile::tempfile()?);
        let mut ends = BufWriter::new(tempfile::tempfile()?);
        ends.write_all(&[0; END_BYTES])?;
        Ok(Self { parts, ends, end: 0, rows: 0 })
    }

    /// Appends a row. Keys must be pushed in non-decreasing order.
    pub(crate) fn push(&mut self, key: &[u8], row: &[u8]) -> io::Result<()> {
        for part in [key, row] {
            self.parts.write_all(part)?;
            self.end += part.len() as u64;
            self.ends.write_all(&self.end.to_le_bytes())?;
        }
        self.rows += 1;
        Ok(())
    }

    pub(crate) fn finish(self) -> io::Result<Table> {
        let parts = self.parts.into_inner().map_err(IntoInnerError::into_error)?;
        let ends = self.ends.into_inner().map_err(IntoInnerError::into_error)?;
        Ok(Table { parts, ends, rows: self.rows })
    }
}

pub(crate) struct Table {
    parts: File,
    ends: File,
    pub(crate) rows: u64,
}

impl Table {
    /// Returns the number of rows with a lower key, which is also the index of the first row at or after `key`.
    pub(crate) fn rows_below(&self, key: &[u8]) -> io::Result<u64> {
        let mut low = 0;
        let mut high = self.rows;
        while low < high {
            let middle = low.midpoint(high);
            if *self.key(middle)? < *key { low = middle + 1 } else { high = middle }
        }
        Ok(low)
    }

    pub(crate) fn key(&self, row: u64) -> io::Result<Vec<u8>> {
        self.part(2 * row)
    }

    pub(crate) fn row(&self, row: u64) -> io::Result<Vec<u8>> {
        self.part(2 * row + 1)
    }

    fn part(&self, number: u64) -> io::Result<Vec<u8>> {
        let mut ends = [[0; END_BYTES]; 2];
        self.ends.read_exact_at(ends.as_flattened_mut(), number * END_BYTES as u64)?;
        let [start, end] = ends.map(u64::from_le_bytes);
        let mut part = vec![0; usize::try_from(end - start).map_err(io::Error::other)?];
        self.parts.read_exact_at(&mut part, start)?;
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_looked_up_by_key() {
        let mut table = TableWriter::new().unwrap();
        for (key, row) in [("b", "1"), ("d", ""), ("d", "3"), ("f", "4")] {
            table.push(key.as_bytes(), row.as_bytes()).unwrap();
        }
        let table = table.finish().unwrap();
        let below = ["", "b", "c", "d", "d\0", "g"].map(|key| table.rows_below(key.as_bytes()));
        assert_eq!(below.map(Result::unwrap), [0, 0, 1, 1, 3, 4]);
        let rows = [0, 1, 2, 3].map(|row| String::from_utf8(table.row(row).unwrap()).unwrap());
        assert_eq!(rows, ["1", "", "3", "4"]);
        let empty = TableWriter::new().unwrap().finish().unwrap();
        assert_eq!(empty.rows_below(b"a").unwrap(), 0);
    }
}
