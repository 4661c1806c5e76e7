//! Reads the revision, the compact revision and the auth state from a snapshot.
//!
//! Behind a load balancer or a proxy, a snapshot may come from a member that lags. The snapshot stream does not
//! indicate this.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;

use etched_bolt::{Database, Source, etcd};

use crate::format::Auth;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SnapshotInfo {
    /// The snapshot contains all changes up to this revision, and possibly later changes.
    pub(crate) revision: i64,
    /// The snapshot's compact revision.
    pub(crate) floor: i64,
    pub(crate) auth: Auth,
}

impl SnapshotInfo {
    /// Inspects a snapshot. If it lacks the revision `target_revision`, a binary search finds its last revision.
    pub(crate) fn read(
        source: impl Source,
        target_revision: i64,
    ) -> Result<Self, etched_bolt::Error> {
        let database = Database::open(source)?;
        let row = |bucket: &str, key: &[u8]| match database.root().bucket(bucket.as_bytes())? {
            Some(bucket) => bucket.get(key),
            None => Ok(None),
        };
        let mut floor = 1;
        for name in [etcd::meta::SCHEDULED_COMPACT_REV, etcd::meta::FINISHED_COMPACT_REV] {
            let at =
                row(etcd::META, name.as_bytes())?.and_then(|bytes| etcd::Revision::parse(&bytes));
            floor = at.map_or(floor, |at| at.main.max(floor));
        }
        // Every revision above the compact revision has a record with sub revision 0.
        let has_revision = |main| {
            let mut buffer = [0; etcd::Revision::BYTES_MAX];
            let mut get = |tombstone| {
                row(etcd::KEY, etcd::Revision { main, sub: 0, tombstone }.encode(&mut buffer))
            };
            Ok::<_, etched_bolt::Error>(get(false)?.is_some() || get(true)?.is_some())
        };
        let mut revision = floor;
        let mut highest = target_revision;
        let mut next = target_revision;
        while revision < highest {
            if has_revision(next)? {
                revision = next
            } else {
                highest = next - 1
            }
            next = highest - (highest - revision) / 2;
        }
        let number = row(etcd::AUTH, b"authRevision")?.and_then(|bytes| bytes.try_into().ok());
        let enabled = row(etcd::AUTH, b"authEnabled")?.is_some_and(|bytes| bytes == [1]);
        Ok(Self {
            revision,
            floor,
            auth: Auth { enabled, revision: number.map_or(0, u64::from_be_bytes) },
        })
    }
}

/// Caches pages of a remote snapshot. Reading an uncached range fails and records the range, so that the caller can
/// fetch it and retry. [`SnapshotInfo::read`] needs about ten pages.
#[derive(Default)]
pub(crate) struct PageCache {
    pub(crate) length: u64,
    /// The cached ranges, keyed by offset and length.
    pub(crate) fetched: RefCell<HashMap<(u64, usize), Vec<u8>>>,
    pub(crate) missing: Cell<Option<(u64, usize)>>,
}

impl Source for PageCache {
    fn length(&self) -> io::Result<u64> {
        Ok(self.length)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let range = (offset, buffer.len());
        if let Some(bytes) = self.fetched.borrow().get(&range) {
            buffer.copy_from_slice(bytes);
            return Ok(());
        }
        if offset.saturating_add(buffer.len() as u64) <= self.length {
            self.missing.set(self.missing.get().or(Some(range)));
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
