//! Encodes keys, records, rows and the file state. `docs/STORAGE_FORMAT.md` documents the format.
//!
//! Every value starts with a CRC-32C of its key and contents, so a value stored under the wrong key is detected just
//! like a flipped bit.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;
use etched_mvcc::{RawRecord, Revision};
use etched_proto::raftpb::ConfState;
use prost::Message;
use redb::{Key, TypeName, Value};

use crate::compression;
use crate::index_state::IndexState;
use crate::types::{Activity, Applied, Counts, Table};

/// Bytes of a revision key: main and sub, both big endian.
pub(crate) const REVISION_BYTES: usize = 16;
/// Size of the CRC that precedes the value of a row.
pub(crate) const ROW_HEAD: usize = 4;
const FLAG_TOMBSTONE: u8 = 1;
const FLAG_COMPRESSED: u8 = 2;
/// The checksum and the flags that precede the bytes of a stored record.
pub(crate) const STORED_HEAD_BYTES: usize = 5;
/// The file's tables add about 1/n to the size of their rows.
const OVERHEAD_DIVISOR: u64 = 24;
/// Bytes reported as in use by an empty database. This is etcd's figure, so that a quota of a few pages behaves as in
/// etcd.
const EMPTY_BYTES: u64 = 5 * 4096;

/// Above the revision of every record.
pub(crate) const END: Revision = Revision { main: i64::MAX, sub: i64::MAX };

/// Receives stored records whose checksums are verified.
pub(crate) type VisitStored<'v> =
    dyn FnMut(Revision, &[u8]) -> Result<ControlFlow<()>, redb::Error> + 'v;
/// Like [`VisitStored`], but receives each record with its position in a list of revisions.
pub(crate) type VisitStoredAt<'v> = dyn FnMut(usize, &[u8]) -> Result<(), redb::Error> + 'v;

/// The revisions at both ends of a file's records. `first` and `last` may be those of dead records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) first: Revision,
    pub(crate) last: Revision,
    pub(crate) last_live: Revision,
}

/// The table for etched's internal rows. The other tables are named after etcd's buckets.
pub(crate) const INTERNAL_TABLE: &str = "etched";
/// Key of the format version in [`INTERNAL_TABLE`].
pub(crate) const FORMAT_KEY: &[u8] = b"format";
/// Key of [`FileState`] in [`INTERNAL_TABLE`].
pub(crate) const STATE_KEY: &[u8] = b"state";
/// Key of [`IndexState`] in [`INTERNAL_TABLE`].
pub(crate) const INDEX_KEY: &[u8] = b"index";
/// Key of [`SpanTotals`] in [`INTERNAL_TABLE`].
pub(crate) const SPANS_KEY: &[u8] = b"spans";
/// Key in [`INTERNAL_TABLE`] of the checksum that names the source of an unfinished conversion.
pub(crate) const SOURCE_KEY: &[u8] = b"source";

/// redb's view of a [`Revision`] as a key. Revisions are never negative.
#[derive(Debug)]
pub(crate) struct RevisionKey;

impl Value for RevisionKey {
    type SelfType<'a> = Revision;
    type AsBytes<'a> = [u8; REVISION_BYTES];

    fn fixed_width() -> Option<usize> {
        Some(REVISION_BYTES)
    }

    fn from_bytes<'a>(data: &'a [u8]) -> Revision
    where
        Self: 'a,
    {
        let (main, sub) = data.split_at(8);
        let number = |bytes: &[u8]| {
            i64::from_be_bytes(bytes.try_into().expect("each half of a revision key has 8 bytes"))
        };
        Revision { main: number(main), sub: number(sub) }
    }

    fn as_bytes<'a, 'b: 'a>(revision: &'a Revision) -> [u8; REVISION_BYTES]
    where
        Self: 'b,
    {
        revision_bytes(*revision)
    }

    fn type_name() -> TypeName {
        TypeName::new("etched::Revision")
    }
}

impl Key for RevisionKey {
    fn compare(left: &[u8], right: &[u8]) -> Ordering {
        left.cmp(right)
    }
}

/// Encodes a revision as the key of a record. A negative `main` or `sub`, as in a range bound, is encoded as 0.
pub(crate) fn revision_bytes(revision: Revision) -> [u8; REVISION_BYTES] {
    let main = u128::from(revision.main.max(0).unsigned_abs());
    let sub = u128::from(revision.sub.max(0).unsigned_abs());
    (main << 64 | sub).to_be_bytes()
}

/// The checksum of a record.
pub(crate) fn record_crc(revision: Revision, flags_and_bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&revision_bytes(revision)), flags_and_bytes)
}

/// Writes the stored form of a record into `out`, which is emptied first.
pub(crate) fn encode_record(out: &mut Vec<u8>, revision: Revision, tombstone: bool, bytes: &[u8]) {
    out.clear();
    append_record(out, revision, RawRecord { tombstone, bytes });
}

/// Appends the stored form of a record to `out`.
pub(crate) fn append_record(out: &mut Vec<u8>, revision: Revision, record: RawRecord<'_>) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    out.push(if record.tombstone { FLAG_TOMBSTONE } else { 0 });
    if compression::compress(out, record.bytes) {
        out[start + 4] |= FLAG_COMPRESSED;
    } else {
        out.extend_from_slice(record.bytes);
    }
    let (crc, rest) = out[start..].split_at_mut(4);
    crc.copy_from_slice(&record_crc(revision, rest).to_le_bytes());
}

/// The damage that was found in a stored record or row.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("missing checksum of record {}.{}", .0.main, .0.sub)]
    MissingChecksum(Revision),
    #[error("checksum mismatch of record {}.{}", .0.main, .0.sub)]
    RecordChecksum(Revision),
    #[error("unknown flags of record {}.{}", .0.main, .0.sub)]
    UnknownFlags(Revision),
    #[error("damaged block of record {}.{}", .0.main, .0.sub)]
    DamagedBlock(Revision),
    #[error("checksum mismatch in table {table}, key {}", key.escape_ascii())]
    RowChecksum { table: String, key: Vec<u8> },
}

impl From<DecodeError> for redb::Error {
    fn from(error: DecodeError) -> Self {
        Self::Corrupted(error.to_string())
    }
}

/// Verifies the checksum of a stored record.
pub(crate) fn verify_record(revision: Revision, stored: &[u8]) -> Result<(), DecodeError> {
    match stored.split_first_chunk::<4>() {
        Some((crc, rest)) if u32::from_le_bytes(*crc) == record_crc(revision, rest) => Ok(()),
        Some(_) => Err(DecodeError::RecordChecksum(revision)),
        None => Err(DecodeError::MissingChecksum(revision)),
    }
}

/// Reads a stored record that [`verify_record`] has accepted. If the record was compressed, its bytes are in `buffer`.
pub(crate) fn unpack_record<'a>(
    revision: Revision,
    stored: &'a [u8],
    buffer: &'a mut Vec<u8>,
) -> Result<RawRecord<'a>, DecodeError> {
    let (flags, bytes) = match stored.split_first_chunk::<STORED_HEAD_BYTES>() {
        Some((&[.., flags], bytes)) if flags <= FLAG_TOMBSTONE | FLAG_COMPRESSED => (flags, bytes),
        _ => return Err(DecodeError::UnknownFlags(revision)),
    };
    let tombstone = flags & FLAG_TOMBSTONE != 0;
    if flags & FLAG_COMPRESSED == 0 {
        return Ok(RawRecord { tombstone, bytes });
    }
    let bytes =
        compression::decompress(bytes, buffer).ok_or(DecodeError::DamagedBlock(revision))?;
    Ok(RawRecord { tombstone, bytes })
}

#[cfg(test)]
pub(crate) fn decode_record<'a>(
    revision: Revision,
    stored: &'a [u8],
    buffer: &'a mut Vec<u8>,
) -> Result<RawRecord<'a>, DecodeError> {
    verify_record(revision, stored).and_then(|()| unpack_record(revision, stored, buffer))
}

/// The checksum of a row. It covers the length of the key, so that no byte can move between key and value unnoticed.
fn row_crc(table: &str, key: &[u8], value: &[u8]) -> u32 {
    let crc = crc32c::crc32c(table.as_bytes());
    let crc = crc32c::crc32c_append(crc, &(key.len() as u64).to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c_append(crc, key), value)
}

/// The stored form of a row's value.
pub(crate) fn encode_row(table: &str, key: &[u8], value: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(ROW_HEAD + value.len());
    out.extend_from_slice(&row_crc(table, key, value).to_le_bytes());
    out.extend_from_slice(value);
    out
}

/// Reads the value of a stored row.
///
/// # Errors
/// Returns a description of the damage if the row is corrupt.
pub(crate) fn decode_row<'a>(
    table: &str,
    key: &[u8],
    stored: &'a [u8],
) -> Result<&'a [u8], DecodeError> {
    match stored.split_first_chunk::<ROW_HEAD>() {
        Some((crc, value)) if u32::from_le_bytes(*crc) == row_crc(table, key, value) => Ok(value),
        _ => Err(DecodeError::RowChecksum { table: table.to_owned(), key: key.to_vec() }),
    }
}

/// The state of the file at one commit, from the row [`STATE_KEY`].
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct FileState {
    pub(crate) applied: Applied,
    pub(crate) conf_state: Option<ConfState>,
    pub(crate) counts: Counts,
    /// The stored length of all live records, plus the bytes of their revisions.
    pub(crate) record_bytes: u64,
    /// Key and value bytes of the rows of all other tables.
    pub(crate) row_bytes: u64,
    /// The state of the saved key index, which is stored in a separate row.
    pub(crate) index: IndexState,
    /// Stored in a separate row, which the old formats lack.
    pub(crate) spans: SpanTotals,
    /// Not persisted.
    pub(crate) activity: Activity,
}

impl FileState {
    /// Total size of all live rows, including their per-row page overhead.
    pub(crate) fn all_row_bytes(&self) -> u64 {
        let rows = self.counts.records + self.counts.rows.iter().sum::<u64>();
        self.record_bytes + self.row_bytes + self.index.bytes + rows * 4
    }

    /// See [`Sizes::live_bytes`](crate::Sizes::live_bytes).
    pub(crate) fn live_bytes(&self) -> u64 {
        let rows = self.all_row_bytes();
        rows + rows / OVERHEAD_DIVISOR + EMPTY_BYTES
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        let mut put = |number: u64| out.extend_from_slice(&number.to_le_bytes());
        put(self.applied.index);
        put(self.applied.term);
        put(self.record_bytes);
        put(self.row_bytes);
        put(self.counts.records);
        self.counts.rows.iter().for_each(|count| put(*count));
        match &self.conf_state {
            None => out.push(0),
            Some(conf_state) => {
                out.push(1);
                out.extend_from_slice(&conf_state.encode_to_vec());
            }
        }
        out
    }

    /// Decodes the state, or returns `None` if `bytes` is malformed. The caller has already verified the checksum.
    pub(crate) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut take = || {
            let (head, rest) = bytes.split_first_chunk::<8>()?;
            bytes = rest;
            Some(u64::from_le_bytes(*head))
        };
        let applied = Applied { index: take()?, term: take()? };
        let record_bytes = take()?;
        let row_bytes = take()?;
        let mut counts = Counts { records: take()?, ..Counts::default() };
        for count in &mut counts.rows {
            *count = take()?;
        }
        let conf_state = match bytes.split_first()? {
            (0, []) => None,
            (1, rest) => Some(ConfState::decode(rest).ok()?),
            _ => return None,
        };
        Some(Self { applied, conf_state, counts, record_bytes, row_bytes, ..Self::default() })
    }
}

/// Totals over all [spans](crate::blocks), which each commit stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct SpanTotals {
    pub(crate) spans: u64,
    pub(crate) next_id: u64,
    /// The size of the dead records, in the same measure as [`FileState::record_bytes`].
    pub(crate) dead_bytes: u64,
}

impl SpanTotals {
    pub(crate) fn encode(self) -> Vec<u8> {
        [self.spans, self.next_id, self.dead_bytes].map(u64::to_le_bytes).concat()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[spans, next_id, dead_bytes], []) = bytes.as_chunks::<8>() else { return None };
        let [spans, next_id, dead_bytes] = [spans, next_id, dead_bytes].map(u64::from_le_bytes);
        Some(Self { spans, next_id, dead_bytes })
    }
}

/// Checks a row of a table, and returns its key and value.
pub(crate) fn decode_owned_row(
    table: Table,
    key: &[u8],
    stored: &[u8],
) -> Result<(Bytes, Bytes), DecodeError> {
    let value = decode_row(table.name(), key, stored)?;
    Ok((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_keys_sort_in_revision_order() {
        let revisions = [(0, 0), (1, 0), (1, 1), (1, 256), (2, 0), (256, 0), (i64::MAX, i64::MAX)];
        for pair in revisions.windows(2) {
            let [low, high] =
                [pair[0], pair[1]].map(|(main, sub)| revision_bytes(Revision { main, sub }));
            assert_eq!(RevisionKey::compare(&low, &high), Ordering::Less);
        }
    }

    #[test]
    fn record_checksum_covers_revision_and_flags() {
        let here = Revision { main: 7, sub: 0 };
        let there = Revision { main: 7, sub: 1 };
        let mut stored = Vec::new();
        encode_record(&mut stored, here, true, b"abc");
        let buffer = &mut Vec::new();
        assert_eq!(
            decode_record(here, &stored, buffer),
            Ok(RawRecord { tombstone: true, bytes: b"abc" })
        );
        assert!(decode_record(there, &stored, buffer).is_err());
        stored[4] = 0;
        assert!(decode_record(here, &stored, buffer).is_err());
        assert!(decode_record(here, &[], buffer).is_err());
    }

    #[test]
    fn large_compressible_record_is_stored_compressed() {
        let at = Revision { main: 7, sub: 0 };
        let text = b"value ".repeat(1000);
        for tombstone in [false, true] {
            let mut stored = Vec::new();
            encode_record(&mut stored, at, tombstone, &text);
            assert!(stored.len() < text.len() / 10);
            assert_eq!(
                decode_record(at, &stored, &mut Vec::new()),
                Ok(RawRecord { tombstone, bytes: &text })
            );
        }
    }

    #[test]
    fn row_checksum_covers_table_name_and_key_length() {
        let stored = encode_row("lease", b"ab", b"c");
        assert_eq!(decode_row("lease", b"ab", &stored), Ok(&b"c"[..]));
        assert!(decode_row("alarm", b"ab", &stored).is_err());
        let moved = [&stored[..4], b"bc"].concat();
        assert!(decode_row("lease", b"a", &moved).is_err());
    }

    #[test]
    fn file_state_round_trips_and_rejects_truncation() {
        let mut state = FileState {
            applied: Applied { index: 9, term: 2 },
            conf_state: Some(ConfState { voters: vec![1, 2], ..ConfState::default() }),
            record_bytes: 5,
            row_bytes: 6,
            ..FileState::default()
        };
        state.counts.rows[8] = 3;
        let bytes = state.encode();
        assert_eq!(FileState::decode(&bytes), Some(state));
        assert_eq!(FileState::decode(&bytes[..bytes.len() - 1]), None);
        assert_eq!(FileState::decode(&FileState::default().encode()), Some(FileState::default()));
    }
}
