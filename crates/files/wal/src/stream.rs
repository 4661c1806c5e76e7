//! Reads a range of entries one at a time, from any index, without holding them in memory.
//!
//! The WAL is read twice. The first pass determines which entries were not overwritten later, and the second pass
//! delivers those entries. Reading takes no lock and modifies nothing.

use std::ops::{ControlFlow, RangeInclusive};
use std::path::Path;

use crate::disk::{Disk, OpenMode};
use crate::open::{TermHistory, list_nonempty};
use crate::segment::{Record, SegmentName, SegmentReader, Step};
use crate::{Entry, Error};

/// Passes the entries in `range` to `visit`, in order and without gaps. Returns the index of the first entry not
/// consumed. That index is within `range` if entries are missing or `visit` stopped early.
///
/// # Errors
/// [`Error::Io`], [`Error::NotFound`], or [`Error::Damaged`] for anything but a torn final write.
pub fn stream<D: Disk>(
    disk: &D,
    dir: &Path,
    range: RangeInclusive<u64>,
    visit: &mut dyn FnMut(Entry) -> ControlFlow<()>,
) -> Result<u64, Error> {
    let names = list_nonempty(disk, dir)?;
    let mut next = *range.start();
    let Some(first) = names.iter().rposition(|name| name.index <= next) else { return Ok(next) };
    let names = &names[first..];
    if range.is_empty() || names.windows(2).any(|pair| pair[0].seq + 1 != pair[1].seq) {
        return Ok(next);
    }
    let mut terms = TermHistory::default();
    let mut marks = Vec::new();
    let mut overwrites = Overwrites::default();
    for_each_record(disk, dir, names, |record| {
        match record {
            Record::Entry(entry) => {
                // An entry at or below a mark shows that the member continued without that snapshot, so the mark is
                // dropped.
                marks.retain(|index| *index < entry.index);
                terms.add(entry.index, entry.term);
                overwrites.add(entry.index);
            }
            Record::Snapshot(mark)
                if mark.index >= next && !terms.contains(mark.index, mark.term) =>
            {
                marks.push(mark.index);
            }
            _ => {}
        }
        ControlFlow::Continue(())
    })?;
    // A snapshot from the leader has replaced the entries before its mark, and those entries may never have been
    // committed.
    if marks.iter().any(|index| range.contains(index)) {
        return Ok(next);
    }
    let mut position = 0;
    for_each_record(disk, dir, names, |record| {
        let Record::Entry(entry) = record else { return ControlFlow::Continue(()) };
        position += 1;
        if entry.index == next && overwrites.survives(position, next) {
            visit(entry)?;
            next += 1;
        }
        if range.contains(&next) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(next)
}

/// Tracks the records that overwrite earlier entries. A change of term does not reveal every overwrite, because
/// `--force-new-cluster` replaces uncommitted entries with new entries of the same term.
#[derive(Default)]
struct Overwrites {
    /// For each overwrite, its position among the entry records and its raft index. Both are ascending.
    positions: Vec<(u64, u64)>,
    records: u64,
    last_index: u64,
}

impl Overwrites {
    fn add(&mut self, index: u64) {
        self.records += 1;
        if index <= self.last_index {
            self.positions.truncate(self.positions.partition_point(|(_, first)| *first < index));
            self.positions.push((self.records, index));
        }
        self.last_index = index;
    }

    /// Whether the entry record at `position`, which has raft index `index`, is never overwritten by a later record.
    fn survives(&self, position: u64, index: u64) -> bool {
        let next_overwrite =
            self.positions.partition_point(|(record_position, _)| *record_position <= position);
        self.positions.get(next_overwrite).is_none_or(|(_, first)| index < *first)
    }
}

fn for_each_record<D: Disk>(
    disk: &D,
    dir: &Path,
    names: &[SegmentName],
    mut visit: impl FnMut(Record) -> ControlFlow<()>,
) -> Result<(), Error> {
    let mut crc = None;
    for (position, name) in names.iter().enumerate() {
        let path = name.path(dir);
        let io_error = |error| Error::io("read", &path, error);
        let file = disk.open(&path, OpenMode::Read).map_err(io_error)?;
        let mut reader = SegmentReader::new(&file, crc).map_err(io_error)?;
        loop {
            match reader.next().map_err(io_error)? {
                Step::Record { record, .. } => {
                    if visit(record).is_break() {
                        return Ok(());
                    }
                }
                Step::End => break,
                Step::Bad { torn: true, .. } if position == names.len() - 1 => break,
                Step::Bad { damage, .. } => {
                    return Err(Error::Damaged { path, offset: reader.offset, damage });
                }
            }
        }
        crc = reader.crc;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;
    use crate::{Options, SnapshotMark, Wal};

    #[test]
    fn stream_skips_overwritten_entries_and_stops_at_received_snapshot() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path().join("wal");
        let mut wal = Wal::create(RealDisk, &dir, b"m", &Options::default()).unwrap();
        let entry = |(index, term)| Entry { index, term, ..Entry::default() };
        let read = |range| {
            let mut terms = Vec::new();
            let next = stream(&RealDisk, &dir, range, &mut |entry| {
                terms.push(entry.term);
                ControlFlow::Continue(())
            });
            (terms, next.unwrap())
        };
        wal.save(None, &[(1, 1), (2, 1), (3, 1), (4, 1)].map(entry), true).unwrap();
        wal.save(None, &[(3, 2), (4, 2)].map(entry), true).unwrap();
        assert_eq!(read(2..=3), (vec![1, 2], 4));
        assert_eq!(read(4..=9), (vec![2], 5));
        let conf_state = Some(Default::default());
        wal.save_snapshot(&SnapshotMark { index: 4, term: 3, conf_state }).unwrap();
        wal.save(None, &[entry((5, 3))], true).unwrap();
        assert_eq!(read(2..=5), (vec![], 2));
        assert_eq!(read(5..=5), (vec![3], 6));
    }
}
