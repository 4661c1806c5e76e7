//! Encodes `mvccpb.Event` from a stored record.
//!
//! A record is an encoded `mvccpb.KeyValue`, and a put's event contains these bytes unchanged. Each event is encoded at
//! most twice, with and without `prev_kv`, for any number of watchers.

use bytes::{BufMut, Bytes, BytesMut};
use etched_mvcc::{Record, RecordsError, Revision};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::EventStore;

// Protobuf tag bytes of the mvccpb fields.
const KV_KEY: u8 = 1 << 3 | 2;
const KV_CREATE_REVISION: u8 = 2 << 3;
const KV_MOD_REVISION: u8 = 3 << 3;
const EVENT_TYPE: u8 = 1 << 3;
const EVENT_KV: u8 = 2 << 3 | 2;
const EVENT_PREV_KV: u8 = 3 << 3 | 2;
const DELETE: u8 = 1;
const RESPONSE_EVENTS: u8 = 11 << 3 | 2;

/// One change, for the watchers of its key.
#[derive(Debug)]
pub(super) struct Event<'a> {
    pub(super) revision: Revision,
    record: &'a Record,
    without_prev: Option<Bytes>,
    with_prev: Option<Bytes>,
    /// Whether a watcher needs the previous value. See [`Self::read_previous`].
    pub(super) needs_previous: bool,
}

impl<'a> Event<'a> {
    pub(super) const fn new(revision: Revision, record: &'a Record) -> Self {
        Self { revision, record, without_prev: None, with_prev: None, needs_previous: false }
    }

    pub(super) fn key(&self) -> &'a [u8] {
        record_key(&self.record.bytes)
    }

    pub(super) const fn is_delete(&self) -> bool {
        self.record.tombstone
    }

    /// Whether `prev_kv` would require reading the key's previous value.
    pub(super) fn lacks_previous(&self) -> bool {
        self.with_prev.is_none() && !is_create(self.record)
    }

    /// Reads the previous value ahead, if a watcher needs it.
    pub(super) fn read_previous(&mut self, history: &dyn EventStore) -> Result<(), RecordsError> {
        if self.needs_previous { self.encoded(true, history).map(drop) } else { Ok(()) }
    }

    /// The encoded event. `prev_kv` is the key's value at the previous revision, even if one revision changes the key
    /// twice.
    pub(super) fn encoded(
        &mut self,
        prev_kv: bool,
        history: &dyn EventStore,
    ) -> Result<Bytes, RecordsError> {
        if prev_kv && !is_create(self.record) {
            if self.with_prev.is_none() {
                let prev = history.kv_at(self.key(), self.revision.main - 1)?;
                let prev = prev.map(|prev| encode(self.revision, self.record, Some(&prev)));
                self.with_prev = prev.or_else(|| Some(self.without_prev()));
            }
            return Ok(self.with_prev.clone().expect("with_prev was set above"));
        }
        Ok(self.without_prev())
    }

    fn without_prev(&mut self) -> Bytes {
        let revision = self.revision;
        let record = self.record;
        self.without_prev.get_or_insert_with(|| encode(revision, record, None)).clone()
    }
}

/// The key of an encoded `mvccpb.KeyValue`: its first field.
pub(super) fn record_key(record: &[u8]) -> &[u8] {
    let mut rest = record;
    let key = (rest.split_off_first() == Some(&KV_KEY)).then(|| take_varint(&mut rest)).flatten();
    key.and_then(|len| rest.get(..usize::try_from(len).ok()?))
        .expect("a record begins with its key")
}

/// Returns whether the put created its key, which is the case if its create revision equals its mod revision.
fn is_create(record: &Record) -> bool {
    if record.tombstone {
        return false;
    }
    let mut rest = &record.bytes[record_key_end(&record.bytes)..];
    let mut create = 0;
    while let Some(&tag) = rest.split_off_first() {
        match tag {
            KV_CREATE_REVISION => create = take_varint(&mut rest).unwrap_or(0),
            KV_MOD_REVISION => return take_varint(&mut rest) == Some(create),
            _ => break,
        }
    }
    false
}

fn record_key_end(record: &[u8]) -> usize {
    let key = record_key(record);
    1 + varint_len(key.len()) + key.len()
}

fn encode(revision: Revision, record: &Record, prev: Option<&[u8]>) -> Bytes {
    let mut out = BytesMut::with_capacity(encoded_len(record, prev));
    if record.tombstone {
        out.put_slice(&[EVENT_TYPE, DELETE]);
        let mut kv = BytesMut::from(&record.bytes[..record_key_end(&record.bytes)]);
        kv.put_u8(KV_MOD_REVISION);
        encode_varint(revision.main as u64, &mut kv);
        put_message(&mut out, EVENT_KV, &kv);
    } else {
        put_message(&mut out, EVENT_KV, &record.bytes);
    }
    if let Some(prev) = prev {
        put_message(&mut out, EVENT_PREV_KV, prev);
    }
    out.freeze()
}

/// Returns a tight upper bound on the encoded length.
fn encoded_len(record: &Record, prev: Option<&[u8]>) -> usize {
    let mod_revision = if record.tombstone { 2 + 11 } else { 0 };
    let kv = record.bytes.len() + mod_revision;
    let prev = prev.map_or(0, |prev| 1 + varint_len(prev.len()) + prev.len());
    1 + varint_len(kv) + kv + prev
}

fn put_message(out: &mut BytesMut, tag: u8, body: &[u8]) {
    out.put_u8(tag);
    encode_varint(body.len() as u64, out);
    out.put_slice(body);
}

/// Bytes of an event as a field of a `WatchResponse`.
pub(super) const fn field_len(event: &Bytes) -> usize {
    1 + varint_len(event.len()) + event.len()
}

/// Writes the tag and length prefix of an event field in a `WatchResponse`.
pub(super) fn put_field_header(event: &Bytes, out: &mut impl BufMut) {
    out.put_u8(RESPONSE_EVENTS);
    encode_varint(event.len() as u64, out);
}

/// How many bytes a length takes as a varint.
const fn varint_len(value: usize) -> usize {
    encoded_len_varint(value as u64)
}

fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    decode_varint(rest).ok()
}
