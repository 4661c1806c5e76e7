//! Reads a cluster's keys at one revision, and their history up to that revision.
//!
//! ```text
//! base ────> temporary file, a bbolt database ──┐
//! pieces ──> temporary file, one row per change ┴──> index of some keys ──> rows, in the order of the keys
//! ```
//! The index has a limited size. If not all keys fit, the view rereads its files for each further range of keys. The
//! temporary files are unnamed, so nothing is left behind if the process is killed.

use std::collections::{BTreeMap, btree_map};
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use bytes::Bytes;
use etched_bolt::{Database, etcd, snapshot};
use etched_keys::KeyRange;
use etched_mvcc::Revision;
use etched_proto::leasepb::Lease;
use etched_proto::mvccpb::event::EventType;
use etched_proto::mvccpb::{Event, KeyValue};
use prost::Message as _;

use crate::backup::Backup;
use crate::changes::Change;
use crate::error::Error;
use crate::format::Auth;
use crate::names::Base;
use crate::snapshot::{base_name, fetch_snapshot};
use crate::snapshot_info::SnapshotInfo;
use crate::timeline::Timeline;

/// Maximum bytes of keys in one index, counting [`ENTRY_BYTES`] of overhead per key.
const INDEX_BYTES: usize = if cfg!(test) { 1000 } else { 48 << 20 };
/// Memory overhead per entry.
const ENTRY_BYTES: usize = 80;
/// Size of the length prefix of each row in the changes file.
const LENGTH_BYTES: usize = 4;

/// A range of a cluster's keys at one revision, read from a backup or a snapshot file.
#[derive(Debug)]
pub struct View {
    pub(crate) database: Database<File>,
    changes: File,
    pub(crate) changes_end: u64,
    revision: i64,
    keys: KeyRange,
    /// The base, with the actual revision and compact revision of its snapshot.
    base: Base,
    pub(crate) leases: BTreeMap<i64, i64>,
    /// The auth state in the snapshot.
    pub(crate) auth: Auth,
    /// The latest compact revision up to `revision` that the base and the pieces record.
    pub(crate) floor: i64,
    damages: Vec<String>,
}

/// A row in the temporary file of changes.
#[derive(Clone, PartialEq, prost::Message)]
struct Row {
    #[prost(int64, tag = "1")]
    time: i64,
    #[prost(int64, tag = "2")]
    sub: i64,
    #[prost(message, optional, tag = "3")]
    event: Option<Event>,
}

/// The first field of a [`KeyValue`]. Decoding this type skips the value.
#[derive(Clone, PartialEq, prost::Message)]
struct KeyOnly {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

/// A callback that receives each snapshot record as a revision and an encoded [`KeyValue`].
pub(crate) type VisitRecord<'a> = dyn FnMut(etcd::Revision, &[u8]) -> Result<(), Error> + 'a;

/// The location of a key's newest value.
#[derive(Debug, Clone, Copy)]
enum Location {
    Database(etcd::Revision),
    /// The offset of a row in the changes file.
    Changes(u64),
}

impl View {
    /// Opens a view of a revision, using the newest base. Creates temporary files in `scratch`, which are as large as
    /// the database plus all changes to `keys` since the base.
    ///
    /// # Errors
    /// [`Error::NoRevision`], or an error from reading an object.
    pub async fn at(
        backup: &Backup,
        timeline: &Timeline,
        revision: i64,
        keys: KeyRange,
        scratch: &Path,
    ) -> Result<Self, Error> {
        let bases = timeline.bases_for(revision).collect();
        Self::from_first_intact_base(backup, timeline, bases, revision, keys, scratch).await
    }

    /// Opens a view from the oldest base, which gives the longest [`history`](Self::history).
    ///
    /// # Errors
    /// As for [`at`](Self::at).
    pub async fn with_oldest_history(
        backup: &Backup,
        timeline: &Timeline,
        revision: i64,
        keys: KeyRange,
        scratch: &Path,
    ) -> Result<Self, Error> {
        let mut bases: Vec<Base> = timeline.bases_for(revision).collect();
        bases.sort_by_key(|base| (base.floor, base.revision));
        Self::from_first_intact_base(backup, timeline, bases, revision, keys, scratch).await
    }

    /// Opens a view of the last revision in a snapshot file. Its [`base`](Self::base) has no time.
    ///
    /// # Errors
    /// [`Error::Snapshot`] if the file is not a complete snapshot.
    pub fn of_snapshot(file: File, keys: KeyRange) -> Result<Self, Error> {
        snapshot::verify(&file).map_err(|_| Error::Snapshot)?;
        let SnapshotInfo { revision, floor, auth } = SnapshotInfo::read(&file, i64::MAX - 1)?;
        Ok(Self {
            // No row is ever read from it, because `changes_end` is 0.
            changes: file.try_clone()?,
            changes_end: 0,
            database: Database::open(file)?,
            revision,
            keys,
            base: Base { revision, time: 0, floor, id: 0 },
            leases: BTreeMap::new(),
            auth,
            floor,
            damages: Vec::new(),
        })
    }

    /// Uses the first intact base. If there is none, returns the error of the first base.
    pub(crate) async fn from_first_intact_base(
        backup: &Backup,
        timeline: &Timeline,
        bases: Vec<Base>,
        revision: i64,
        keys: KeyRange,
        scratch: &Path,
    ) -> Result<Self, Error> {
        let mut damages = Vec::new();
        let mut damaged_after = 0;
        for base in bases {
            // Skip a base that depends on a piece already found to be damaged. An older base needs all the pieces that
            // a later base needs.
            if base.revision <= damaged_after {
                continue;
            }
            let opened = match Self::from_base(
                backup,
                timeline,
                base,
                revision,
                keys.clone(),
                scratch,
            )
            .await
            {
                Ok(mut view) => {
                    let added = view.add_changes(backup, timeline).await;
                    damaged_after = view.base.revision;
                    added.map(|()| view)
                }
                failed => failed,
            };
            match opened {
                Ok(view) => {
                    return Ok(Self {
                        damages: damages.iter().map(Error::to_string).collect(),
                        ..view
                    });
                }
                Err(error) if error.is_damage() => damages.push(error),
                Err(error) => return Err(error),
            }
        }
        Err(damages.into_iter().next().unwrap_or(Error::NoRevision(revision)))
    }

    /// Downloads a base and the changes after it. If the snapshot ends earlier than its name claims, pieces must cover
    /// the difference.
    async fn from_base(
        backup: &Backup,
        timeline: &Timeline,
        listed_base: Base,
        revision: i64,
        keys: KeyRange,
        scratch: &Path,
    ) -> Result<Self, Error> {
        let file = tempfile::tempfile_in(scratch)?;
        fetch_snapshot(backup.repository(), timeline.name, listed_base, &file).await?;
        let SnapshotInfo { revision: snapshot_revision, floor, auth } =
            SnapshotInfo::read(&file, listed_base.revision)?;
        let base = Base { revision: snapshot_revision, floor, ..listed_base };
        if !timeline.reaches(&base, revision) {
            let reason = format!(
                "its snapshot contains only revisions {floor} to {snapshot_revision}, and the changes up to {revision} are missing"
            );
            return Err(Error::damaged(&base_name(timeline.name, listed_base), reason));
        }
        let database = Database::open(file)?;
        let changes = tempfile::tempfile_in(scratch)?;
        let (leases, damages) = Default::default();
        Ok(Self {
            database,
            changes,
            changes_end: 0,
            revision,
            keys,
            base,
            leases,
            auth,
            floor,
            damages,
        })
    }

    async fn add_changes(&mut self, backup: &Backup, timeline: &Timeline) -> Result<(), Error> {
        let mut rows = BufWriter::new(&self.changes);
        let revisions = self.base.revision + 1..=self.revision;
        let mut changes = backup.changes(timeline, revisions, self.keys.clone())?;
        while let Some(part) = changes.next().await? {
            self.leases.extend(part.ttls());
            let floors = part.floors.into_iter().filter(|floor| *floor <= self.revision);
            self.floor = floors.fold(self.floor, i64::max);
            for Change { revision, time, event } in part.changes {
                let row = Row { time, sub: revision.sub, event: Some(event) }.encode_to_vec();
                let length = u32::try_from(row.len()).expect("an object is at most 1 GiB");
                rows.write_all(&length.to_le_bytes())?;
                rows.write_all(&row)?;
                self.changes_end += (LENGTH_BYTES + row.len()) as u64;
            }
        }
        Ok(rows.flush()?)
    }

    /// Returns the view's base. The times of changes before the base are unknown.
    pub fn base(&self) -> Base {
        self.base
    }

    /// Returns the corruption found in each skipped base.
    pub fn damages(&self) -> &[String] {
        &self.damages
    }

    /// Visits the records that a server's database would contain, in revision order. The view must cover all keys.
    pub(crate) fn for_each_stored(&self, visit: &mut VisitRecord<'_>) -> Result<(), Error> {
        self.for_each_record(&mut |at, value| {
            if at.main <= self.base.revision { visit(at, value) } else { Ok(()) }
        })?;
        self.for_each_row(&mut |_, Row { sub, event, .. }| {
            let event = event.unwrap_or_default();
            let tombstone = event.r#type() == EventType::Delete;
            let mut kv = event.kv.unwrap_or_default();
            let at = etcd::Revision { main: kv.mod_revision, sub, tombstone };
            if tombstone {
                kv = KeyValue { key: kv.key, ..KeyValue::default() };
            }
            visit(at, &kv.encode_to_vec())
        })
    }

    /// Returns a lease's granted TTL in seconds, or `None` if it expired before the backup could query it.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read.
    pub fn ttl(&self, lease: i64) -> Result<Option<i64>, Error> {
        if let Some(ttl) = self.leases.get(&lease) {
            return Ok(Some(*ttl));
        }
        let bucket = self.database.root().bucket(etcd::LEASE.as_bytes())?;
        let row = bucket.map(|bucket| bucket.get(&lease.to_be_bytes())).transpose()?.flatten();
        row.map(|row| Ok(decode::<Lease>(&row)?.ttl)).transpose()
    }

    /// Iterates over all keys that exist at the view's revision, in key order.
    pub fn rows(&self) -> Rows<'_> {
        self.rows_at(self.revision)
    }

    /// Iterates over the keys at an earlier revision, which must not be below the base's compact revision.
    pub fn rows_at(&self, revision: i64) -> Rows<'_> {
        let found = btree_map::IntoIter::default();
        Rows { view: self, revision, found, next: Some(Bytes::new()) }
    }

    /// Calls `visit` with all known changes to the keys, in revision order. The database contains only the changes
    /// after its last compaction, and one older value per key.
    ///
    /// # Errors
    /// Returns errors from reading the files and from `visit`.
    pub fn history(&self, visit: &mut dyn FnMut(Change) -> Result<(), Error>) -> Result<(), Error> {
        self.for_each_record(&mut |at, value| {
            // Later changes are read from the changes file, which has their timestamps.
            if at.main > self.base.revision || !self.keys.contains(&decode_key(value)?) {
                return Ok(());
            }
            let mut kv = decode::<KeyValue>(value)?;
            kv.mod_revision = at.main;
            let kind = if at.tombstone { EventType::Delete } else { EventType::Put };
            let event = Event { r#type: kind.into(), kv: Some(kv), ..Event::default() };
            let revision = Revision { main: at.main, sub: at.sub };
            visit(Change { revision, time: self.base.time, event })
        })?;
        self.for_each_row(&mut |_, Row { time, sub, event }| {
            let event = event.unwrap_or_default();
            let main = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            visit(Change { revision: Revision { main, sub }, time, event })
        })
    }

    /// Visits the records of the snapshot up to the revision of the view.
    fn for_each_record(&self, visit: &mut VisitRecord<'_>) -> Result<(), Error> {
        let bucket = self.database.root().bucket(etcd::KEY.as_bytes())?;
        let Some(mut records) = bucket.map(|bucket| bucket.entries()).transpose()? else {
            return Ok(());
        };
        while let Some(record) = records.next()? {
            let at = etcd::Revision::parse(record.key).ok_or_else(|| damaged("a revision"))?;
            if at.main > self.revision {
                break;
            }
            visit(at, record.value)?;
        }
        Ok(())
    }

    /// Visits the rows of the file of changes with their offsets.
    fn for_each_row(
        &self,
        visit: &mut dyn FnMut(u64, Row) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut offset = 0;
        while offset < self.changes_end {
            let (row, end) = self.row(offset)?;
            visit(offset, row)?;
            offset = end;
        }
        Ok(())
    }

    /// Reads the row at `offset`, and returns it with the offset of the next row.
    fn row(&self, offset: u64) -> Result<(Row, u64), Error> {
        let mut length = [0; LENGTH_BYTES];
        self.changes.read_exact_at(&mut length, offset)?;
        let mut row = vec![0; u32::from_le_bytes(length) as usize];
        let start = offset + LENGTH_BYTES as u64;
        self.changes.read_exact_at(&mut row, start)?;
        Ok((decode(&row)?, start + row.len() as u64))
    }

    /// Locates the values at `revision` of the keys from `first` onwards. If not all keys fit in the index, also
    /// returns the first key that did not fit.
    fn find(
        &self,
        revision: i64,
        first: &Bytes,
    ) -> Result<(BTreeMap<Bytes, Location>, Option<Bytes>), Error> {
        let mut index = Index { locations: BTreeMap::new(), bytes: 0, end: None };
        let is_in_range = |key: &Bytes| key >= first && self.keys.contains(key);
        self.for_each_record(&mut |at, value| {
            let key = decode_key(value)?;
            if at.main <= revision && is_in_range(&key) {
                index.set(key, (!at.tombstone).then_some(Location::Database(at)));
            }
            Ok(())
        })?;
        self.for_each_row(&mut |offset, Row { event, .. }| {
            let event = event.unwrap_or_default();
            let exists = event.r#type() == EventType::Put;
            let KeyValue { key, mod_revision, .. } = event.kv.unwrap_or_default();
            if mod_revision <= revision && is_in_range(&key) {
                index.set(key, exists.then_some(Location::Changes(offset)));
            }
            Ok(())
        })?;
        Ok((index.locations, index.end))
    }

    fn load(&self, location: Location) -> Result<KeyValue, Error> {
        match location {
            Location::Changes(offset) => {
                Ok(self.row(offset)?.0.event.and_then(|event| event.kv).unwrap_or_default())
            }
            Location::Database(revision) => {
                let mut buffer = [0; etcd::Revision::BYTES_MAX];
                let bucket = self.database.root().bucket(etcd::KEY.as_bytes())?;
                let value = bucket.map(|bucket| bucket.get(revision.encode(&mut buffer)));
                decode(&value.transpose()?.flatten().ok_or_else(|| damaged("a record"))?)
            }
        }
    }
}

/// Maps keys to the location of their latest value. If memory runs short, only the lowest keys are kept.
struct Index {
    locations: BTreeMap<Bytes, Location>,
    bytes: usize,
    /// The lowest evicted key. The index holds only keys below it.
    end: Option<Bytes>,
}

impl Index {
    /// Sets or removes the value of a key.
    fn set(&mut self, key: Bytes, location: Option<Location>) {
        if self.end.as_ref().is_some_and(|end| key >= *end) {
            return;
        }
        let bytes = key.len() + ENTRY_BYTES;
        let old = match location {
            Some(location) => {
                self.bytes += bytes;
                self.locations.insert(key, location)
            }
            None => self.locations.remove(&key),
        };
        if old.is_some() {
            self.bytes -= bytes;
        }
        // Always keep at least one key, so that each pass makes progress.
        while self.bytes > INDEX_BYTES && self.locations.len() > 1 {
            let (key, _) = self.locations.pop_last().expect("the map has more than one entry");
            self.bytes -= key.len() + ENTRY_BYTES;
            self.end = Some(key);
        }
    }
}

/// An iterator over the keys of a [`View`]. It ends after the first error.
#[derive(Debug)]
pub struct Rows<'v> {
    view: &'v View,
    revision: i64,
    found: btree_map::IntoIter<Bytes, Location>,
    /// The key at which the next indexing pass starts, or `None` after the last pass.
    next: Option<Bytes>,
}

impl Iterator for Rows<'_> {
    type Item = Result<KeyValue, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((_, location)) = self.found.next() {
                return Some(self.view.load(location));
            }
            let first = self.next.take()?;
            match self.view.find(self.revision, &first) {
                Ok((found, next)) => (self.found, self.next) = (found.into_iter(), next),
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

pub(crate) fn decode_key(value: &[u8]) -> Result<Bytes, Error> {
    Ok(decode::<KeyOnly>(value)?.key)
}

fn decode<M: prost::Message + Default>(bytes: &[u8]) -> Result<M, Error> {
    M::decode(bytes).map_err(damaged)
}

fn damaged(reason: impl ToString) -> Error {
    Error::damaged("the snapshot", reason)
}
