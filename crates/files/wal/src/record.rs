//! The binary format of WAL records and of the frames that enclose them.
//!
//! ```text
//! frame  = length (8 bytes, little endian; top byte 0x80 | pad bytes, or 0) record pad
//! record = 08 type  10 crc  [1a length data]            (walpb.Record)
//! data   = raftpb.Entry | raftpb.HardState | walpb.Snapshot | etcdserverpb.Metadata
//! ```
//! `crc` is the CRC-32C of the data of all records in the WAL so far, and continues from one segment to the next. A
//! record of type crc carries the running checksum into a new segment, and does not change it.
//!
//! The checksum does not cover the record type, so a flipped bit could turn a hard state into an entry. Decoding is
//! therefore strict: each message must have exactly the fields that etcd 3.5 and later write, in the same order. The
//! only exception is the type field of an entry, which may be absent: etcd up to 3.6 always writes it, while etcd 3.7
//! and this crate write it only if it is not 0.

use bytes::Bytes;
use etched_proto::walpb;
use prost::Message as _;
use prost::encoding::decode_varint;

use crate::{Damage, Entry, EntryKind, HardState, SnapshotMark};

pub(crate) const METADATA: u64 = 1;
pub(crate) const ENTRY: u64 = 2;
pub(crate) const STATE: u64 = 3;
pub(crate) const CRC: u64 = 4;
pub(crate) const SNAPSHOT: u64 = 5;

/// The protobuf tags of `walpb.Record`. A tag is the field number times 8, plus 2 for a field with a length.
mod record_tag {
    pub(super) const TYPE: u8 = 0x08;
    pub(super) const CRC: u8 = 0x10;
    pub(super) const DATA: u8 = 0x1a;
}

/// The tags of `raftpb.Entry`.
mod entry_tag {
    pub(super) const TYPE: u8 = 0x08;
    pub(super) const TERM: u8 = 0x10;
    pub(super) const INDEX: u8 = 0x18;
    pub(super) const DATA: u8 = 0x22;
}

/// The tags of `raftpb.HardState`.
mod state_tag {
    pub(super) const TERM: u8 = 0x08;
    pub(super) const VOTE: u8 = 0x10;
    pub(super) const COMMIT: u8 = 0x18;
}

/// Size of the frame header, which precedes the record.
pub(crate) const HEADER_BYTES: usize = 8;

/// Buffers encoded records and maintains the running checksum.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    /// Checksum after the last record.
    pub(crate) crc: u32,
    /// Frames not written yet.
    pub(crate) buf: Vec<u8>,
}

impl Encoder {
    /// Appends an entry, copying its data once.
    pub(crate) fn entry(&mut self, entry: &Entry) {
        let mut head = StackBuf::default();
        if entry.kind != EntryKind::Normal {
            head.field(entry_tag::TYPE, entry.kind as u64);
        }
        head.field(entry_tag::TERM, entry.term);
        head.field(entry_tag::INDEX, entry.index);
        if !entry.data.is_empty() {
            head.field(entry_tag::DATA, entry.data.len() as u64);
        }
        self.record(ENTRY, head.bytes(), &entry.data);
    }

    /// Appends a hard state. All fields are encoded, even if they are zero.
    pub(crate) fn state(&mut self, state: &HardState) {
        let mut head = StackBuf::default();
        head.field(state_tag::TERM, state.term);
        head.field(state_tag::VOTE, state.vote);
        head.field(state_tag::COMMIT, state.commit);
        self.record(STATE, head.bytes(), &[]);
    }

    pub(crate) fn snapshot(&mut self, mark: &SnapshotMark) {
        let message = walpb::Snapshot {
            index: Some(mark.index),
            term: Some(mark.term),
            conf_state: mark.conf_state.clone(),
        };
        self.record(SNAPSHOT, &message.encode_to_vec(), &[]);
    }

    /// Appends the header records that begin every segment.
    pub(crate) fn segment_head(&mut self, metadata: &[u8]) {
        let mut head = StackBuf::default();
        head.field(record_tag::TYPE, CRC);
        head.field(record_tag::CRC, u64::from(self.crc));
        self.frame(head.bytes(), &[], &[]);
        self.record(METADATA, metadata, &[]);
    }

    /// Appends a record whose data is `head` followed by `body`.
    fn record(&mut self, kind: u64, head: &[u8], body: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, head);
        if !body.is_empty() {
            self.crc = crc32c::crc32c_append(self.crc, body);
        }
        let mut envelope = StackBuf::default();
        envelope.field(record_tag::TYPE, kind);
        envelope.field(record_tag::CRC, u64::from(self.crc));
        envelope.field(record_tag::DATA, (head.len() + body.len()) as u64);
        self.frame(envelope.bytes(), head, body);
    }

    fn frame(&mut self, envelope: &[u8], head: &[u8], body: &[u8]) {
        let length = envelope.len() + head.len() + body.len();
        let pad = length.wrapping_neg() % 8;
        self.buf.reserve(HEADER_BYTES + length + pad);
        self.buf.extend_from_slice(&frame_header(length as u64).to_le_bytes());
        self.buf.extend_from_slice(envelope);
        self.buf.extend_from_slice(head);
        self.buf.extend_from_slice(body);
        self.buf.extend_from_slice(&[0; 7][..pad]);
        // A disk never tears eight aligned bytes, so a frame's length field is written either completely or not at all.
        debug_assert!(self.buf.len().is_multiple_of(HEADER_BYTES), "frames are aligned");
    }
}

/// Returns the eight-byte frame header for a record of `length` bytes.
fn frame_header(length: u64) -> u64 {
    match length.wrapping_neg() % 8 {
        0 => length,
        pad => length | (0x80 | pad) << 56,
    }
}

/// A stack buffer for the encoded fields that precede a record's payload.
struct StackBuf {
    bytes: [u8; 48],
    len: usize,
}

impl Default for StackBuf {
    fn default() -> Self {
        Self { bytes: [0; 48], len: 0 }
    }
}

impl StackBuf {
    /// Appends a one-byte tag and a varint. At most four fields of 11 bytes each are ever written.
    fn field(&mut self, tag: u8, mut value: u64) {
        self.put(tag);
        while value >= 0x80 {
            self.put(value as u8 | 0x80);
            value >>= 7;
        }
        self.put(value as u8);
    }

    fn put(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// The lengths that are encoded in a frame's first eight bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Frame {
    pub(crate) header: u64,
    pub(crate) record: u64,
    pub(crate) pad: u64,
}

impl Frame {
    /// Extracts the lengths from the header without validating them, as etcd does.
    pub(crate) fn parse(header: u64) -> Self {
        let pad = if header >> 63 == 1 { header >> 56 & 7 } else { 0 };
        Self { header, record: header & (u64::MAX >> 8), pad }
    }

    /// Returns whether the header is one that an encoder could have written.
    pub(crate) fn is_valid(self) -> bool {
        self.record > 0 && frame_header(self.record) == self.header
    }

    /// Length of the frame after its header. Always below 2^57.
    pub(crate) fn body_len(self) -> u64 {
        self.record + self.pad
    }
}

/// A record whose payload has not been decoded yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Envelope {
    pub(crate) kind: u64,
    pub(crate) crc: u32,
    /// The position of the record's data within the frame's body. Empty for a crc record.
    pub(crate) data: std::ops::Range<usize>,
}

/// Parses the record envelope from a frame's body, which is the record plus padding.
pub(crate) fn parse_envelope(frame: Frame, body: &[u8]) -> Result<Envelope, Damage> {
    let malformed = Damage::Encoding { what: "record" };
    let record = frame.record as usize;
    if body[record..].iter().any(|&byte| byte != 0) {
        return Err(Damage::Frame { header: frame.header });
    }
    let mut rest = FieldReader(&body[..record]);
    let kind = rest.field(record_tag::TYPE).ok_or_else(|| malformed.clone())?;
    let crc = rest.field(record_tag::CRC).ok_or_else(|| malformed.clone())?;
    let crc = u32::try_from(crc).map_err(|_| malformed.clone())?;
    let data = if rest.0.is_empty() {
        0
    } else {
        rest.field(record_tag::DATA).ok_or_else(|| malformed.clone())?
    };
    // The payload must extend to the end of the record.
    if data != rest.0.len() as u64 {
        return Err(malformed);
    }
    Ok(Envelope { kind, crc, data: record - data as usize..record })
}

/// Reads fields that must come in a known order.
struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    /// Reads a varint field if the next byte is `tag`.
    fn field(&mut self, tag: u8) -> Option<u64> {
        let (&first, mut rest) = self.0.split_first()?;
        if first != tag {
            return None;
        }
        let value = decode_varint(&mut rest).ok()?;
        self.0 = rest;
        Some(value)
    }
}

pub(crate) fn decode_entry(data: &Bytes) -> Result<Entry, Damage> {
    entry_fields(data).ok_or(Damage::Encoding { what: "entry" })
}

fn entry_fields(data: &Bytes) -> Option<Entry> {
    let mut rest = FieldReader(data);
    let kind = match rest.field(entry_tag::TYPE) {
        None | Some(0) => EntryKind::Normal,
        Some(1) => EntryKind::ConfChange,
        Some(2) => EntryKind::ConfChangeV2,
        Some(_) => return None,
    };
    let term = rest.field(entry_tag::TERM)?;
    let index = rest.field(entry_tag::INDEX)?;
    let length = if rest.0.is_empty() { 0 } else { rest.field(entry_tag::DATA)? };
    let is_exact_length = length == rest.0.len() as u64;
    // A configuration change always has data. A record that looks like one without data is a hard state with a corrupt
    // record type.
    let is_plausible = term > 0 && index > 0 && (length > 0 || kind == EntryKind::Normal);
    (is_exact_length && is_plausible).then(|| Entry {
        term,
        index,
        kind,
        data: data.slice(data.len() - length as usize..),
    })
}

pub(crate) fn decode_state(data: &Bytes) -> Result<HardState, Damage> {
    state_fields(data).ok_or(Damage::Encoding { what: "hard state" })
}

fn state_fields(data: &[u8]) -> Option<HardState> {
    let mut rest = FieldReader(data);
    let term = rest.field(state_tag::TERM)?;
    let vote = rest.field(state_tag::VOTE)?;
    let commit = rest.field(state_tag::COMMIT)?;
    // No hard state is written in term 0, which has no votes or commits. Such a record would be an etcd 3.6 entry with
    // a corrupt record type.
    (rest.0.is_empty() && term > 0).then_some(HardState { term, vote, commit })
}

pub(crate) fn decode_snapshot(data: &Bytes) -> Result<SnapshotMark, Damage> {
    let malformed = Damage::Encoding { what: "snapshot record" };
    let message = walpb::Snapshot::decode(data.as_ref()).map_err(|_| malformed.clone())?;
    match (message.index, message.term) {
        (Some(index), Some(term)) => {
            Ok(SnapshotMark { index, term, conf_state: message.conf_state })
        }
        _ => Err(malformed),
    }
}
