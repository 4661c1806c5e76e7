//! Encodes records ahead of their commit, so that one thread can compress the next commit while another writes.

use std::ops::Range;

use etched_mvcc::Revision;

use crate::codec;
use crate::types::Commit;

/// A commit with the stored form of each of its records.
#[derive(Debug)]
pub struct EncodedCommit {
    pub(crate) commit: Commit,
    rows: Vec<u8>,
    /// Where each record lies in `rows`.
    ranges: Vec<(Revision, Range<usize>)>,
}

impl EncodedCommit {
    /// Compresses the records, and computes their checksums.
    pub fn new(commit: Commit) -> Self {
        let mut rows = Vec::with_capacity(commit.record_bytes() as usize);
        let ranges = commit.records.iter().map(|(revision, record)| {
            let start = rows.len();
            codec::append_record(&mut rows, *revision, record.raw());
            (*revision, start..rows.len())
        });
        Self { ranges: ranges.collect(), rows, commit }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = (Revision, NewRecord<'_>)> {
        self.ranges
            .iter()
            .map(|(revision, range)| (*revision, NewRecord::Encoded(&self.rows[range.clone()])))
    }
}

/// A record to be appended to the database file, either plain or already encoded.
#[derive(Clone, Copy)]
pub(crate) enum NewRecord<'a> {
    Plain { tombstone: bool, bytes: &'a [u8] },
    Encoded(&'a [u8]),
}

impl<'a> NewRecord<'a> {
    /// Returns the stored form. A plain record is encoded into `buffer`.
    pub(crate) fn stored(self, revision: Revision, buffer: &'a mut Vec<u8>) -> &'a [u8] {
        match self {
            Self::Plain { tombstone, bytes } => {
                codec::encode_record(buffer, revision, tombstone, bytes);
                buffer
            }
            Self::Encoded(stored) => stored,
        }
    }
}
