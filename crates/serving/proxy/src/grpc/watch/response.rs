//! Splits a watch response into its watch id, which can differ between clients, and the bytes that all clients share.

use std::ops::Range;

use bytes::{Buf as _, Bytes, BytesMut};
use etched_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use etched_proto::wire::take_body;
use prost::Message as _;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_key, encode_varint, skip_field,
};
use tonic::Status;

use crate::grpc::message::decode;
use crate::grpc::namespace::Namespace;

const HEADER: u32 = 1;
const WATCH_ID: u32 = 2;
const CREATED: u32 = 3;
const CANCELED: u32 = 4;
const FRAGMENT: u32 = 7;
const EVENTS: u32 = 11;
/// The field number of `Event.kv`.
const KV: u32 = 2;
/// The field number of `KeyValue.mod_revision`.
const MOD_REVISION: u32 = 3;

/// The watch id that etcd uses for a response that is not for a particular watcher.
pub(super) const NO_WATCHER: i64 = -1;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Response {
    pub(super) watch_id: i64,
    pub(super) header: Bytes,
    pub(super) created: bool,
    pub(super) canceled: bool,
    /// Whether this is a fragment, so that more events of the same response follow.
    pub(super) fragment: bool,
    /// Revisions of the first and the last event.
    pub(super) events: Option<(i64, i64)>,
    /// All fields except the watch id.
    pub(super) rest: Bytes,
}

impl Response {
    /// Parses a response, and strips the namespace from its keys.
    ///
    /// # Errors
    /// The bytes are not a valid watch response.
    pub(super) fn parse(message: Bytes, namespace: &Namespace) -> Result<Self, Status> {
        let message = if namespace.is_enabled() {
            let mut decoded: WatchResponse = decode(&message)?;
            namespace.strip_events(&mut decoded.events);
            decoded.encode_to_vec().into()
        } else {
            message
        };
        Self::split(&message)
            .ok_or_else(|| Status::internal("the server sent a malformed response"))
    }

    fn split(message: &Bytes) -> Option<Self> {
        let mut response = Self::default();
        let mut buf = message.clone();
        let mut number = None;
        let mut last_event = None;
        while buf.has_remaining() {
            let start = message.len() - buf.len();
            let (tag, wire) = decode_key(&mut buf).ok()?;
            match (tag, wire) {
                (WATCH_ID, WireType::Varint) => {
                    response.watch_id = decode_varint(&mut buf).ok()? as i64;
                    number = Some(start..message.len() - buf.len());
                }
                (CREATED, WireType::Varint) => response.created = decode_varint(&mut buf).ok()? > 0,
                (CANCELED, WireType::Varint) => {
                    response.canceled = decode_varint(&mut buf).ok()? > 0;
                }
                (FRAGMENT, WireType::Varint) => {
                    response.fragment = decode_varint(&mut buf).ok()? > 0;
                }
                (HEADER, WireType::LengthDelimited) => {
                    response.header = take_body(&mut buf).ok()?
                }
                (EVENTS, WireType::LengthDelimited) => {
                    let event = take_body(&mut buf).ok()?;
                    if response.events.is_none() {
                        let first = revision(event.clone())?;
                        response.events = Some((first, first));
                    }
                    last_event = Some(event);
                }
                _ => skip_field(wire, tag, &mut buf, DecodeContext::default()).ok()?,
            }
        }
        if let (Some((_, last)), Some(event)) = (&mut response.events, last_event) {
            *last = revision(event)?;
        }
        response.rest = number.map_or_else(|| message.clone(), |number| without(message, number));
        Some(response)
    }

    /// The revision of the store in the header.
    pub(super) fn revision(&self) -> i64 {
        self.decode_header().revision
    }

    pub(super) fn decode_header(&self) -> ResponseHeader {
        ResponseHeader::decode(self.header.clone()).unwrap_or_default()
    }

    /// Whether this is a progress notification.
    pub(super) fn is_progress(&self) -> bool {
        self.events.is_none() && !self.created && !self.canceled
    }

    /// Returns the encoded response without the events before `revision`.
    pub(super) fn since(&self, revision: i64) -> Bytes {
        let Ok(mut decoded) = WatchResponse::decode(self.rest.clone()) else { return Bytes::new() };
        let revision_of = |kv: &etched_proto::mvccpb::KeyValue| kv.mod_revision;
        decoded.events.retain(|event| event.kv.as_ref().map_or(0, revision_of) >= revision);
        decoded.encode_to_vec().into()
    }
}

/// Returns a copy of `message` without the byte range `part`.
fn without(message: &Bytes, part: Range<usize>) -> Bytes {
    let mut rest = BytesMut::with_capacity(message.len() - part.len());
    rest.extend_from_slice(&message[..part.start]);
    rest.extend_from_slice(&message[part.end..]);
    rest.freeze()
}

/// Encodes the watch id field, which is prepended to the rest of a response.
pub(super) fn encode_watch_id(watch_id: i64, out: &mut Vec<u8>) {
    out.clear();
    if watch_id != 0 {
        encode_key(WATCH_ID, WireType::Varint, out);
        encode_varint(watch_id as u64, out);
    }
}

/// Returns the `mod_revision` of an encoded event.
fn revision(event: Bytes) -> Option<i64> {
    let kv = field(event, KV, WireType::LengthDelimited, take_body)?.ok()?;
    Some(field(kv, MOD_REVISION, WireType::Varint, |from| decode_varint(from).ok())?? as i64)
}

/// Decodes the field `field_number` with `read`. Returns None if the message does not contain it.
fn field<T>(
    mut message: Bytes,
    field_number: u32,
    kind: WireType,
    read: impl Fn(&mut Bytes) -> T,
) -> Option<T> {
    while message.has_remaining() {
        let (tag, wire) = decode_key(&mut message).ok()?;
        if (tag, wire) == (field_number, kind) {
            return Some(read(&mut message));
        }
        skip_field(wire, tag, &mut message, DecodeContext::default()).ok()?;
    }
    None
}

#[cfg(test)]
mod tests {
    use etched_proto::mvccpb::{Event, KeyValue};

    use super::*;

    fn watch_response(watch_id: i64, revisions: &[i64]) -> WatchResponse {
        let event = |revision: &i64| Event {
            kv: Some(KeyValue { key: "n/k".into(), mod_revision: *revision, ..Default::default() }),
            ..Default::default()
        };
        WatchResponse {
            header: Some(ResponseHeader { revision: 9, ..Default::default() }),
            watch_id,
            events: revisions.iter().map(event).collect(),
            ..Default::default()
        }
    }

    fn read(response: &WatchResponse, namespace: &str) -> Response {
        let message = response.encode_to_vec().into();
        Response::parse(message, &Namespace::new(namespace)).expect("the response decodes")
    }

    #[test]
    fn response_watch_id_can_be_rewritten() {
        for (from, to) in [(0, 7), (7, 0), (1 << 40, -1), (3, 4)] {
            let response = read(&watch_response(from, &[5, 8]), "");
            assert_eq!((response.watch_id, response.events), (from, Some((5, 8))));
            assert_eq!(response.revision(), 9);
            let mut encoded = Vec::new();
            encode_watch_id(to, &mut encoded);
            encoded.extend_from_slice(&response.rest);
            assert_eq!(WatchResponse::decode(&encoded[..]), Ok(watch_response(to, &[5, 8])));
        }
    }

    #[test]
    fn events_before_a_revision_can_be_filtered_out() {
        let response = read(&watch_response(0, &[5, 8, 8]), "");
        assert_eq!(WatchResponse::decode(response.since(6)), Ok(watch_response(0, &[8, 8])));
    }

    #[test]
    fn namespace_is_stripped_from_event_keys() {
        let response = read(&watch_response(0, &[5]), "n/");
        let decoded = WatchResponse::decode(response.rest).expect("the response decodes");
        assert_eq!(decoded.events[0].kv.as_ref().expect("the event has a kv").key, "k");
    }

    #[test]
    fn malformed_responses_are_rejected() {
        let message = watch_response(3, &[5, 8]).encode_to_vec();
        for length in 1..message.len() {
            let part = Bytes::copy_from_slice(&message[..length]);
            // Parsing must not panic. Some prefixes are valid responses themselves.
            let _ = Response::parse(part, &Namespace::default());
        }
        assert!(Response::parse(Bytes::from_static(b"\xff"), &Namespace::default()).is_err());
    }
}
