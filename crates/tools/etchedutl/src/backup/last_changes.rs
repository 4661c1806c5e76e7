//! Finds when each key in a diff was last changed.
//!
//! Keys are looked up in ascending order, so only one range of keys is held at a time. This bounds memory usage, at the
//! cost of rereading the backup's pieces for each range.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use etched_backup::{Backup, Error, KeyRange, Millis, Timeline};

use super::moment::ResolvedRevision;

/// Maximum bytes of keys held in memory, counting [`ENTRY_BYTES`] of overhead per key.
const KEYS_BYTES: usize = if cfg!(test) { 1000 } else { 48 << 20 };
/// Memory overhead per entry.
const ENTRY_BYTES: usize = 100;

/// The last change to each key between two revisions. If the backup has a gap in that range, only changes after the gap
/// are found.
pub(super) struct LastChanges<'b> {
    backup: &'b Backup,
    timeline: &'b Timeline,
    revisions: RangeInclusive<i64>,
    keys: KeyRange,
    part: Part,
}

impl<'b> LastChanges<'b> {
    /// Finds no changes if the cluster was restored between the two revisions.
    pub(super) fn between(
        backup: &'b Backup,
        old: &ResolvedRevision,
        new: &'b ResolvedRevision,
        keys: KeyRange,
    ) -> Self {
        let is_same = old.timeline.name == new.timeline.name;
        let first = if is_same { old.revision + 1 } else { new.revision + 1 };
        let revisions = first..=new.revision;
        // Start with an empty range, so that the first lookup triggers a read.
        let part = Part { end: Some(Vec::new()), ..Part::default() };
        Self { backup, timeline: &new.timeline, revisions, keys, part }
    }

    /// Returns the revision and time of a key's last change. Keys must be passed in ascending order.
    pub(super) async fn get(&mut self, key: &[u8]) -> Result<Option<(i64, Millis)>, Error> {
        if self.part.end.as_ref().is_some_and(|end| key >= end.as_slice()) {
            self.part = self.read(key).await?;
        }
        Ok(self.part.changes.get(key).copied())
    }

    /// Reads the changes of the keys from `first` on.
    async fn read(&self, first: &[u8]) -> Result<Part, Error> {
        let mut part = Part::default();
        let bases = self.timeline.bases.iter().map(|base| base.revision + 1);
        let starts = bases.filter(|start| self.revisions.contains(start));
        for start in std::iter::once(*self.revisions.start()).chain(starts) {
            let revisions = start..=*self.revisions.end();
            let mut changes = match self.backup.changes(self.timeline, revisions, self.keys.clone())
            {
                // The backup has a gap after `start`, so try the next base.
                Err(Error::NoRevision(_)) => continue,
                changes => changes?,
            };
            loop {
                let found = match changes.next().await {
                    Ok(Some(found)) => found,
                    Ok(None) => return Ok(part),
                    // Ignore a damaged piece. The diff does not depend on it, so only the timestamps of its changes are
                    // lost.
                    Err(error) if error.is_damage() => break,
                    Err(error) => return Err(error),
                };
                for change in found.changes {
                    let key = change.event.kv.map(|kv| kv.key).unwrap_or_default();
                    if *key >= *first {
                        part.add(&key, (change.revision.main, change.time));
                    }
                }
            }
            part = Part::default();
        }
        Ok(part)
    }
}

/// The last change to each key, for as many of the lowest keys as fit in memory.
#[derive(Debug, Default)]
struct Part {
    changes: BTreeMap<Vec<u8>, (i64, Millis)>,
    bytes: usize,
    /// The lowest key that did not fit.
    end: Option<Vec<u8>>,
}

impl Part {
    fn add(&mut self, key: &[u8], change: (i64, Millis)) {
        if self.end.as_ref().is_some_and(|end| key >= end.as_slice()) {
            return;
        }
        if self.changes.insert(key.to_vec(), change).is_none() {
            self.bytes += key.len() + ENTRY_BYTES;
        }
        // Always keep at least one key.
        while self.bytes > KEYS_BYTES && self.changes.len() > 1 {
            let (key, _) = self.changes.pop_last().expect("the map has more than one entry");
            self.bytes -= key.len() + ENTRY_BYTES;
            self.end = Some(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_part_keeps_the_lowest_keys_and_records_where_it_ends() {
        let mut part = Part::default();
        for (revision, key) in (1..).zip([50, 10, 40, 20, 30, 15, 60, 12, 45, 11, 13, 10]) {
            part.add(&[key], (revision, 0));
        }
        let keys: Vec<u8> = part.changes.keys().map(|key| key[0]).collect();
        assert_eq!(keys, [10, 11, 12, 13, 15, 20, 30, 40, 45]);
        assert_eq!(part.end, Some(vec![50]));
        assert_eq!(part.changes[&[10][..]], (12, 0));
    }
}
