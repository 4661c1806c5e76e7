//! Records that get their stored form before the commit that writes them. So one thread can compress the next commit while
//! another one writes.

use etched_mvcc::Revision;

use crate::codec;
use crate::types::Commit;

/// A commit with the stored form of each of its records.
#[derive(Debug)]
pub struct EncodedCommit {
    pub(crate) commit: Commit,
    rows: Vec<Vec<u8>>,
}

impl EncodedCommit {
    /// Compresses the records, and computes their checksums.
    pub fn new(commit: Commit) -> Self {
        let mut row = Vec::new();
        let rows = commit.records.iter().map(|(revision, record)| {
            codec::put_record(&mut row, *revision, record.tombstone, &record.bytes);
            row.clone()
        });
        Self { rows: rows.collect(), commit }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (Revision, NewRecord<'_>)> {
        let revisions = self.commit.records.iter().map(|(revision, _)| *revision);
        revisions.zip(self.rows.iter().map(|row| NewRecord::Encoded(row)))
    }
}

/// A record on its way into the file.
#[derive(Clone, Copy)]
pub(crate) enum NewRecord<'a> {
    Plain { tombstone: bool, bytes: &'a [u8] },
    Encoded(&'a [u8]),
}

impl NewRecord<'_> {
    pub(crate) const fn len(self) -> usize {
        let (Self::Plain { bytes, .. } | Self::Encoded(bytes)) = self;
        bytes.len()
    }

    /// Replaces the contents of `out` by the stored form.
    pub(crate) fn encode(self, revision: Revision, out: &mut Vec<u8>) {
        match self {
            Self::Plain { tombstone, bytes } => codec::put_record(out, revision, tombstone, bytes),
            Self::Encoded(row) => row.clone_into(out),
        }
    }
}
