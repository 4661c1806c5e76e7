//! Encodes `mvccpb.Event` from a stored record.
//!
//! A record is an encoded `mvccpb.KeyValue`, and a put's event contains these bytes unchanged. Each event is encoded at
//! most twice, with and without `prev_kv`, for any number of watchers.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use etched_mvcc::{Record, RecordsError, Revision};
use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use super::EventStore;
use super::positions::Positions;

/// Upper bound on the size of the fields that precede the events of a response.
pub(super) const HEAD_BYTES_MAX: usize = 64;
/// The most bytes of events that fit into a gRPC message.
pub(super) const MESSAGE_BYTES_MAX: usize =
    if cfg!(test) { 32 << 20 } else { i32::MAX as usize - HEAD_BYTES_MAX };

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
    /// The length that `with_prev` would have, if [`Self::field_len`] has looked it up. Otherwise 0.
    with_prev_len: u32,
    /// Whether a watcher needs the previous value. See [`Self::read_previous`].
    pub(super) needs_previous: bool,
}

impl<'a> Event<'a> {
    pub(super) const fn new(revision: Revision, record: &'a Record) -> Self {
        Self {
            revision,
            record,
            without_prev: None,
            with_prev: None,
            with_prev_len: 0,
            needs_previous: false,
        }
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

    /// Reads the previous value if it is missing, and subtracts the event's size from `room`. Returns false instead if
    /// `room` is used up.
    pub(super) fn read_previous(
        &mut self,
        history: &dyn EventStore,
        room: &mut usize,
    ) -> Result<bool, RecordsError> {
        if self.lacks_previous() {
            if *room == 0 {
                return Ok(false);
            }
            *room = room.saturating_sub(self.encoded(true, history)?.len());
        }
        Ok(true)
    }

    /// The exact size of the event as a field of a response. This neither encodes the event nor reads a value.
    pub(super) fn field_len(
        &mut self,
        prev_kv: bool,
        history: &dyn EventStore,
    ) -> Result<usize, RecordsError> {
        if !prev_kv || is_create(self.record) {
            return Ok(message_len(encoded_len(self.revision, self.record, None)));
        }
        if let Some(event) = &self.with_prev {
            return Ok(field_len(event));
        }
        if self.with_prev_len == 0 {
            let prev = history.kv_len_at(self.key(), self.revision.main - 1)?;
            self.with_prev_len = encoded_len(self.revision, self.record, prev) as u32;
        }
        Ok(message_len(self.with_prev_len as usize))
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

/// The events of one response. Watchers that get the same events share them.
#[derive(Debug, Clone)]
pub(super) enum Events {
    One(Revision, Bytes),
    Many(Arc<(Vec<Revision>, Vec<Bytes>)>),
    /// The revision and field size of each event of a response that is too large to build. Only an outbox with a spill
    /// buffer takes these.
    Unbuilt(Arc<Vec<(Revision, usize)>>),
}

impl Events {
    pub(super) fn build(
        events: &mut [Event<'_>],
        positions: &Positions,
        prev_kv: bool,
        history: &dyn EventStore,
    ) -> Result<Self, RecordsError> {
        let mut encode = |position: usize| {
            let event = &mut events[position];
            event.encoded(prev_kv, history).map(|encoded| (event.revision, encoded))
        };
        Ok(match positions.single().map(&mut encode).transpose()? {
            Some((revision, event)) => Self::One(revision, event),
            None => Self::Many(Arc::new(positions.iter().map(encode).collect::<Result<_, _>>()?)),
        })
    }

    pub(super) fn measure(
        events: &mut [Event<'_>],
        positions: &Positions,
        prev_kv: bool,
        history: &dyn EventStore,
    ) -> Result<Self, RecordsError> {
        let sizes = positions.iter().map(|position| {
            let event = &mut events[position];
            event.field_len(prev_kv, history).map(|size| (event.revision, size))
        });
        Ok(Self::Unbuilt(Arc::new(sizes.collect::<Result<_, _>>()?)))
    }

    /// The encoded events. Empty if they are not built.
    pub(super) fn built(&self) -> &[Bytes] {
        match self {
            Self::One(_, event) => std::slice::from_ref(event),
            Self::Many(list) => &list.1,
            Self::Unbuilt(_) => &[],
        }
    }

    pub(super) fn into_built(self) -> Vec<Bytes> {
        match self {
            Self::One(_, event) => vec![event],
            Self::Many(list) => {
                Arc::try_unwrap(list).map_or_else(|list| list.1.clone(), |list| list.1)
            }
            Self::Unbuilt(_) => unreachable!("unbuilt events are queued in the spill buffer"),
        }
    }

    pub(super) fn count(&self) -> usize {
        match self {
            Self::Unbuilt(sizes) => sizes.len(),
            Self::One(..) | Self::Many(_) => self.built().len(),
        }
    }

    /// The revision of each event, and its size as a field of the response.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (Revision, usize)> {
        (0..self.count()).map(move |nth| match self {
            Self::One(revision, event) => (*revision, field_len(event)),
            Self::Many(list) => (list.0[nth], field_len(&list.1[nth])),
            Self::Unbuilt(sizes) => sizes[nth],
        })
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
    let mut out = BytesMut::with_capacity(encoded_len(revision, record, prev.map(<[u8]>::len)));
    if record.tombstone {
        out.put_slice(&[EVENT_TYPE, DELETE]);
        out.put_u8(EVENT_KV);
        encode_varint(deleted_kv_len(revision, record) as u64, &mut out);
        out.put_slice(&record.bytes[..record_key_end(&record.bytes)]);
        out.put_u8(KV_MOD_REVISION);
        encode_varint(revision.main as u64, &mut out);
    } else {
        put_message(&mut out, EVENT_KV, &record.bytes);
    }
    if let Some(prev) = prev {
        put_message(&mut out, EVENT_PREV_KV, prev);
    }
    out.freeze()
}

/// Returns the length of the encoded event. `prev` is the length of the previous record.
fn encoded_len(revision: Revision, record: &Record, prev: Option<usize>) -> usize {
    let change = if record.tombstone {
        2 + message_len(deleted_kv_len(revision, record))
    } else {
        message_len(record.bytes.len())
    };
    change + prev.map_or(0, message_len)
}

/// The `kv` of a deletion has only the key and the revision.
fn deleted_kv_len(revision: Revision, record: &Record) -> usize {
    record_key_end(&record.bytes) + 1 + encoded_len_varint(revision.main as u64)
}

/// Bytes of a field that holds a message of `len` bytes.
const fn message_len(len: usize) -> usize {
    1 + varint_len(len) + len
}

fn put_message(out: &mut BytesMut, tag: u8, body: &[u8]) {
    out.put_u8(tag);
    encode_varint(body.len() as u64, out);
    out.put_slice(body);
}

/// Bytes of an event as a field of a `WatchResponse`.
pub(super) const fn field_len(event: &Bytes) -> usize {
    message_len(event.len())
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
