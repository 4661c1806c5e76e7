//! One change of one key.

use crate::kv::LEASED;
use crate::record::Revision;

/// One change of a key. Kept to 32 bytes, because the index holds millions of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(Rust, packed(4))]
pub(crate) struct Entry {
    main: i64,
    created: i64,
    /// 0 in a tombstone, otherwise at least 1.
    version: i64,
    sub: u32,
    /// Size of the record without its key, revisions and version; 0 in a tombstone. It lets us compute the length of a
    /// response without reading records. The highest bit is [`LEASED`].
    tail: u32,
}

impl Entry {
    pub(crate) fn put(revision: Revision, created: i64, version: i64, tail: u32) -> Self {
        debug_assert!(version > 0, "a put has a version");
        Self { main: revision.main, created, version, sub: narrow_sub(revision), tail }
    }

    pub(crate) fn tombstone(revision: Revision) -> Self {
        Self { main: revision.main, created: 0, version: 0, sub: narrow_sub(revision), tail: 0 }
    }

    /// Returns the change that follows `before`. `put` is the `tail` size of the new record, or `None` for a deletion.
    pub(super) fn successor(before: Option<Self>, revision: Revision, put: Option<u32>) -> Self {
        let Some(tail) = put else { return Self::tombstone(revision) };
        match before {
            Some(before) if before.is_live() => {
                Self::put(revision, before.created, before.version + 1, tail)
            }
            _ => Self::put(revision, revision.main, 1, tail),
        }
    }

    pub(crate) fn revision(self) -> Revision {
        Revision { main: self.main, sub: i64::from(self.sub) }
    }

    pub(crate) fn main(self) -> i64 {
        self.main
    }

    /// The revision that created the key. 0 in a tombstone.
    pub(crate) fn created(self) -> i64 {
        self.created
    }

    pub(crate) fn version(self) -> i64 {
        self.version
    }

    pub(crate) fn tail(self) -> u32 {
        self.tail & !LEASED
    }

    /// The length of the value. The index does not know how long the ID of a lease is, so that field counts too.
    pub(crate) fn value_bytes(self) -> usize {
        // The field is a tag, the length as a varint, and the value.
        let varint_len = |number: usize| prost::encoding::encoded_len_varint(number as u64);
        let Some(framed) = (self.tail() as usize).checked_sub(1) else { return 0 };
        framed.saturating_sub(varint_len(framed.saturating_sub(varint_len(framed))))
    }

    pub(crate) fn has_lease(self) -> bool {
        self.tail & LEASED != 0
    }

    pub(crate) fn is_live(self) -> bool {
        self.version != 0
    }

    /// Returns the revision of the key's most recent creation or deletion, as of this change.
    pub(super) fn liveness_changed_at(self) -> i64 {
        if self.is_live() { self.created } else { self.main }
    }
}

fn narrow_sub(revision: Revision) -> u32 {
    u32::try_from(revision.sub).expect("a revision has fewer than 2^32 changes")
}
