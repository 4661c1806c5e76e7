//! The encoded `mvccpb.KeyValue`. It is encoded once, when the key is put, and individual fields are read directly from
//! the bytes.
//!
//! HashKV hashes these bytes, so they must match the output of Go's encoder: fields are ordered by number, and zero or
//! empty fields are omitted.

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use crate::record::{RawRecord, Record, RecordsError, Revision};

const KEY: u8 = 1 << 3 | 2;
const CREATE_REVISION: u8 = 2 << 3;
const MOD_REVISION: u8 = 3 << 3;
const VERSION: u8 = 4 << 3;
const VALUE: u8 = 5 << 3 | 2;
const LEASE: u8 = 6 << 3;

/// The fields of a record, borrowed from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Kv<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) create_revision: i64,
    pub(crate) mod_revision: i64,
    pub(crate) version: i64,
    pub(crate) value: &'a [u8],
    pub(crate) lease: i64,
}

impl<'a> Kv<'a> {
    /// Decodes a record. Returns `None` for bytes that neither [`Kv::encode`] nor etcd would produce.
    pub(crate) fn decode(mut rest: &'a [u8]) -> Option<Self> {
        let mut kv = Self::default();
        while let Some((&tag, tail)) = rest.split_first() {
            rest = tail;
            let number = decode_varint(&mut rest).ok()?;
            match tag {
                KEY => kv.key = take(&mut rest, number)?,
                CREATE_REVISION => kv.create_revision = number as i64,
                MOD_REVISION => kv.mod_revision = number as i64,
                VERSION => kv.version = number as i64,
                VALUE => kv.value = take(&mut rest, number)?,
                LEASE => kv.lease = number as i64,
                _ => return None,
            }
        }
        Some(kv)
    }

    /// Reads a record of this store.
    ///
    /// # Errors
    /// The bytes are not a `KeyValue`.
    pub(crate) fn from_record(revision: Revision, record: &'a [u8]) -> Result<Self, RecordsError> {
        Self::decode(record).ok_or_else(|| {
            let Revision { main, sub } = revision;
            RecordsError(format!("record {main}/{sub} is not an encoded mvccpb.KeyValue"))
        })
    }

    pub(crate) fn encoded_len(&self) -> usize {
        bytes_len(self.key)
            + number_len(self.create_revision)
            + number_len(self.mod_revision)
            + number_len(self.version)
            + bytes_len(self.value)
            + number_len(self.lease)
    }

    pub(crate) fn encode_into(&self, out: &mut BytesMut) {
        put_bytes(out, KEY, self.key);
        put_number(out, CREATE_REVISION, self.create_revision);
        put_number(out, MOD_REVISION, self.mod_revision);
        put_number(out, VERSION, self.version);
        put_bytes(out, VALUE, self.value);
        put_number(out, LEASE, self.lease);
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.encoded_len());
        self.encode_into(&mut out);
        out.freeze()
    }
}

impl Record {
    /// Checks whether a store with this record at `revision` can be opened.
    ///
    /// # Errors
    /// The error that [`Store::open`](crate::Store::open) would return.
    pub fn check(&self, revision: Revision) -> Result<(), RecordsError> {
        self.raw().validate(revision).map(|_| ())
    }
}

impl<'r> RawRecord<'r> {
    /// Decodes the record and checks that it is valid at `revision`. The index caches most of these fields and uses
    /// them without reading the record, for example to compute the length of a response.
    pub(crate) fn validate(self, revision: Revision) -> Result<Kv<'r>, RecordsError> {
        let Revision { main, sub } = revision;
        let invalid_record = |what: &str| Err(RecordsError(format!("record {main}/{sub} {what}")));
        if !revision.is_possible() {
            return invalid_record("has a revision that is out of range");
        }
        let kv = Kv::from_record(revision, self.bytes)?;
        if self.tombstone || self.bytes.is_empty() {
            return Ok(kv);
        }
        if kv.version <= 0 {
            return invalid_record("is a put without a version");
        }
        if kv.mod_revision != main {
            return invalid_record(&format!("says it is of revision {}", kv.mod_revision));
        }
        // The version counts changes, so it is subject to the same upper limit as revisions.
        if !(1..=main).contains(&kv.create_revision) || kv.version > Revision::MAIN_MAX {
            let created = kv.create_revision;
            let version = kv.version;
            return invalid_record(&format!(
                "says its key began at revision {created} and has version {version}"
            ));
        }
        Ok(kv)
    }
}

/// Flag set in the tail of a record that has a lease.
pub(crate) const LEASED: u32 = 1 << 31;

/// Returns a record's tail: the encoded size of its value and lease fields, plus the [`LEASED`] flag if it has a lease.
/// The index stores this number for each put.
pub(crate) fn tail_len(value: &[u8], lease: i64) -> u32 {
    pack_tail(bytes_len(value) + number_len(lease), lease)
}

/// Like `tail_len`, for an encoded record.
pub(crate) fn tail_len_from_record(record_len: usize, kv: &Kv<'_>) -> u32 {
    let head = Kv { value: &[], lease: 0, ..*kv }.encoded_len();
    pack_tail(record_len.saturating_sub(head), kv.lease)
}

fn pack_tail(len: usize, lease: i64) -> u32 {
    let len = u32::try_from(len).ok().filter(|len| *len < LEASED);
    len.expect("a record is smaller than 2 GiB") + if lease == 0 { 0 } else { LEASED }
}

/// The record of a deletion: only the key.
pub(crate) fn tombstone(key: &[u8]) -> Record {
    Record { tombstone: true, bytes: Kv { key, ..Kv::default() }.encode() }
}

/// Returns the encoded size of a `kvs` field with a payload of `len` bytes.
pub(crate) fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

fn bytes_len(bytes: &[u8]) -> usize {
    if bytes.is_empty() { 0 } else { 1 + encoded_len_varint(bytes.len() as u64) + bytes.len() }
}

fn number_len(number: i64) -> usize {
    if number == 0 { 0 } else { 1 + encoded_len_varint(number as u64) }
}

fn put_bytes(out: &mut BytesMut, tag: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.put_u8(tag);
        encode_varint(bytes.len() as u64, out);
        out.put_slice(bytes);
    }
}

fn put_number(out: &mut BytesMut, tag: u8, number: i64) {
    if number != 0 {
        out.put_u8(tag);
        encode_varint(number as u64, out);
    }
}

fn take<'a>(rest: &mut &'a [u8], len: u64) -> Option<&'a [u8]> {
    let (taken, tail) = rest.split_at_checked(usize::try_from(len).ok()?)?;
    *rest = tail;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use etched_proto::mvccpb::KeyValue;
    use prost::Message;

    fn check(kv: Kv<'_>) {
        let message = KeyValue {
            key: Bytes::copy_from_slice(kv.key),
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            value: Bytes::copy_from_slice(kv.value),
            lease: kv.lease,
        };
        assert_eq!(kv.encode(), Bytes::from(message.encode_to_vec()));
        assert_eq!(kv.encode().len(), kv.encoded_len());
        assert_eq!(Kv::decode(&kv.encode()), Some(kv));
    }

    #[test]
    fn record_encoding_matches_generated_message() {
        check(Kv::default());
        check(Kv { key: b"a", ..Kv::default() });
        let long = [7; 300];
        let create_revision = 127;
        let mod_revision = 128;
        let version = i64::MAX;
        for lease in [0, 1, -1, i64::MIN] {
            check(Kv { key: &long, create_revision, mod_revision, version, value: b"v", lease });
        }
    }

    #[test]
    fn malformed_record_fails_to_decode() {
        for bytes in [&[0xff][..], &[KEY, 5, 1], &[0x38, 1], &[VERSION, 0x80]] {
            assert_eq!(Kv::decode(bytes), None, "{bytes:?}");
        }
    }
}
