//! Decodes messages that Go's protobuf library accepts and prost refuses.
//!
//! etcd decodes with Go's library, which ignores a field with an unexpected wire type. prost rejects such a message. If
//! one member could apply an entry and another could not decode it, their data would differ, so etched must follow Go's
//! rules. When prost rejects a message, this module replaces each field that Go ignores with unknown fields of the same
//! total length. All length prefixes therefore remain valid, and prost then decodes the same value as Go.
//!
//! This module also overwrites two things that prost rejects inside unknown fields: nested groups, and invalid field
//! numbers. [`crate::txn`] handles messages that are nested too deeply for prost.
//!
//! Messages that prost accepts need no rewriting, because Go accepts them too and decodes the same value.

use std::fmt;

use bytes::Bytes;
use prost::encoding::decode_varint;

use crate::schema::{Field, Kind, MessageId, Schema};

/// Maximum message nesting that Go decodes, including the outermost message.
const MESSAGES_MAX: usize = 10_000;
/// Maximum group nesting that Go skips.
const GROUPS_MAX: usize = MESSAGES_MAX + 1;
/// The largest valid field number.
const NUMBER_MAX: u64 = (1 << 29) - 1;
/// The largest field number that Go accepts inside a skipped group.
const NUMBER_IN_GROUP_MAX: u64 = i32::MAX as u64;

const VARINT: u64 = 0;
const EIGHT_BYTES: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const GROUP_START: u64 = 3;
const GROUP_END: u64 = 4;
const FOUR_BYTES: u64 = 5;

/// An error that Go's decoder also reports, with Go's message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Malformed {
    /// Invalid wire format.
    Wire,
    /// A string that is not UTF-8.
    Text,
    /// Messages are nested too deeply.
    Depth,
}

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Wire => "proto: cannot parse invalid wire-format data",
            Self::Text => "string field contains invalid UTF-8",
            Self::Depth => "proto: exceeded maximum recursion depth",
        })
    }
}

impl std::error::Error for Malformed {}

/// Rewrites an encoded `message` without changing its length, so that prost decodes the same value as Go. Does not
/// recurse.
///
/// # Errors
/// The first error that Go's decoder would report.
pub fn rewrite(message: MessageId, bytes: &[u8]) -> Result<Bytes, Malformed> {
    let schema = Schema::get();
    let mut out = bytes.to_vec();
    let mut open = vec![(bytes.len(), message)];
    let mut at = 0;
    while let Some(&(end, message)) = open.last() {
        if at == end {
            open.pop();
            continue;
        }
        let body = &bytes[..end];
        let (key, value) = varint(body, at)?;
        let number = number(key, NUMBER_MAX)?;
        let wire = key & 7;
        let known = schema.message(message).fields.iter().find(|field| field.number == number);
        match known.map(|field| (field.kind, wire)) {
            Some((Kind::Message(inner), LENGTH_DELIMITED)) => {
                let (start, stop) = delimited(body, value)?;
                if open.len() == MESSAGES_MAX {
                    return Err(Malformed::Depth);
                }
                open.push((stop, inner));
                at = start;
                continue;
            }
            Some((Kind::String, LENGTH_DELIMITED)) => {
                let (start, stop) = delimited(body, value)?;
                std::str::from_utf8(&body[start..stop]).map_err(|_| Malformed::Text)?;
                at = stop;
                continue;
            }
            _ => {}
        }
        let stop = skip_value(body, value, u64::from(number), wire)?;
        match known {
            Some(field) if accepts_wire_type(field, wire) => {
                packed(field, &body[value..stop], wire)?
            }
            None if wire != GROUP_START => {}
            _ => mask_field(&mut out[at..stop]),
        }
        at = stop;
    }
    Ok(out.into())
}

/// Whether `wire` is a valid wire type for a numeric or bytes field. Always false for strings and messages.
fn accepts_wire_type(field: &Field, wire: u64) -> bool {
    match field.kind {
        Kind::Bytes => wire == LENGTH_DELIMITED,
        Kind::String | Kind::Message(_) => false,
        _ => wire == VARINT || (wire == LENGTH_DELIMITED && field.repeated),
    }
}

/// Validates the varints of a packed repeated field.
fn packed(field: &Field, value: &[u8], wire: u64) -> Result<(), Malformed> {
    if field.kind == Kind::Bytes || wire != LENGTH_DELIMITED {
        return Ok(());
    }
    let (mut at, end) = delimited(value, 0)?;
    while at < end {
        at = varint(&value[..end], at)?.1;
    }
    Ok(())
}

/// Overwrites the encoded `field` with repetitions of field number 15, each holding the varint 0. No message decoded
/// here uses that field number. An encoded field is always at least two bytes long.
fn mask_field(field: &mut [u8]) {
    const KEY: u8 = 15 << 3;
    let odd = field.len() % 2;
    field.as_chunks_mut().0.fill([KEY, 0]);
    if odd == 1 {
        // For an odd length, the last field takes three bytes, with a padded encoding of zero.
        let last = field.len() - 3;
        field[last..].copy_from_slice(&[KEY, 0x80, 0]);
    }
}

/// Returns the offset just past a value of any wire type.
fn skip_value(body: &[u8], at: usize, field_number: u64, wire: u64) -> Result<usize, Malformed> {
    let mut groups = Vec::new();
    let mut at = at;
    let mut current_number = field_number;
    let mut wire = wire;
    loop {
        match wire {
            GROUP_START if groups.len() == GROUPS_MAX => return Err(Malformed::Wire),
            GROUP_START => groups.push(current_number),
            GROUP_END if groups.pop() == Some(current_number) => {}
            _ => at = skip_scalar(body, at, wire)?,
        }
        if groups.is_empty() {
            return Ok(at);
        }
        let (key, next) = varint(body, at)?;
        current_number = u64::from(number(key, NUMBER_IN_GROUP_MAX)?);
        at = next;
        wire = key & 7;
    }
}

fn skip_scalar(body: &[u8], at: usize, wire: u64) -> Result<usize, Malformed> {
    let end = match wire {
        VARINT => varint(body, at)?.1,
        EIGHT_BYTES => at + 8,
        LENGTH_DELIMITED => delimited(body, at)?.1,
        FOUR_BYTES => at + 4,
        _ => return Err(Malformed::Wire),
    };
    if end > body.len() { Err(Malformed::Wire) } else { Ok(end) }
}

fn number(key: u64, max: u64) -> Result<u32, Malformed> {
    let number = key >> 3;
    if number == 0 || number > max { Err(Malformed::Wire) } else { Ok(number as u32) }
}

/// Returns the start and end offsets of a length-delimited payload.
fn delimited(body: &[u8], at: usize) -> Result<(usize, usize), Malformed> {
    let (length, start) = varint(body, at)?;
    if length > (body.len() - start) as u64 {
        return Err(Malformed::Wire);
    }
    Ok((start, start + length as usize))
}

/// Returns the varint at an offset, and the offset after it. Go and prost accept the same varints.
fn varint(body: &[u8], at: usize) -> Result<(u64, usize), Malformed> {
    let mut rest = &body[at..];
    let value = decode_varint(&mut rest).map_err(|_| Malformed::Wire)?;
    Ok((value, body.len() - rest.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcdserverpb as pb;
    use prost::Message as _;

    fn id(name: &str) -> MessageId {
        Schema::get().find(name).expect("the message is in the schema")
    }

    fn put(bytes: &[u8]) -> Result<pb::PutRequest, Malformed> {
        let read = rewrite(id("etcdserverpb.PutRequest"), bytes)?;
        assert_eq!(read.len(), bytes.len());
        Ok(pb::PutRequest::decode(read).expect("prost decodes the rewritten message"))
    }

    fn key(key: &'static str) -> pb::PutRequest {
        pb::PutRequest { key: key.into(), ..Default::default() }
    }

    #[test]
    fn field_with_wrong_wire_type_is_skipped() {
        for unusual_field in [
            &b"\x08\x01"[..],
            b"\x08\x81\x01",
            b"\x0d1234",
            b"\x0912345678",
            b"\x1a\x00",
            b"\x1a\x03abc",
            b"\x22\x01x",
            b"\x0b\x0c",
            b"\x0b\x0a\x01z\x08\x01\x0c",
        ] {
            assert!(
                pb::PutRequest::decode(unusual_field).is_err(),
                "prost takes {unusual_field:?}"
            );
            assert_eq!(
                put(&[unusual_field, b"\x0a\x01k"].concat()),
                Ok(key("k")),
                "{unusual_field:?}"
            );
            assert_eq!(
                put(&[b"\x0a\x01k", unusual_field].concat()),
                Ok(key("k")),
                "{unusual_field:?}"
            );
        }
    }

    #[test]
    fn unknown_groups_are_skipped_up_to_depth_limit() {
        let deep =
            |levels| [vec![0x7b; levels], vec![0x7c; levels], b"\x0a\x01k".to_vec()].concat();
        assert_eq!(put(&deep(101)), Ok(key("k")));
        assert_eq!(put(&deep(GROUPS_MAX)), Ok(key("k")));
        assert_eq!(put(&deep(GROUPS_MAX + 1)), Err(Malformed::Wire));
        let large_number = b"\x7b\xf8\xff\xff\xff\x3f\x01\x7c\x0a\x01k";
        assert!(pb::PutRequest::decode(&large_number[..]).is_err());
        assert_eq!(put(large_number), Ok(key("k")));
    }

    #[test]
    fn input_rejected_by_go_is_rejected() {
        for bytes in [
            &b"\x0a\x05a"[..],
            b"\x0b",
            b"\x0b\x14",
            b"\x0c",
            b"\x0e",
            b"\x02\x00",
            b"\x0d123",
            b"\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\x02",
            b"\x18\xff",
            b"\x80\x80\x80\x80\x80\x01\x00",
            b"\x0b\xf8\xff\xff\xff\x7f\x01\x0c",
        ] {
            assert_eq!(put(bytes), Err(Malformed::Wire), "{bytes:?}");
        }
        let user = |bytes| rewrite(id("etcdserverpb.AuthUserAddRequest"), bytes);
        assert_eq!(user(b"\x0a\x01\xff\xff"), Err(Malformed::Text));
        assert_eq!(user(b"\x0a\x05a\xff"), Err(Malformed::Wire));
    }

    #[test]
    fn message_nesting_limit_matches_go() {
        let nested = |levels: usize| {
            (1..levels).fold(Vec::new(), |body: Vec<u8>, level| {
                let tag = if (levels - level) % 2 == 1 { 0x12 } else { 0x22 };
                let mut outer = vec![tag];
                prost::encoding::encode_varint(body.len() as u64, &mut outer);
                [outer, body].concat()
            })
        };
        let txn = |levels| rewrite(id("etcdserverpb.TxnRequest"), &nested(levels)).map(drop);
        assert_eq!(txn(MESSAGES_MAX), Ok(()));
        assert_eq!(txn(MESSAGES_MAX + 1), Err(Malformed::Depth));
    }

    #[test]
    fn repeated_numbers_decode_only_packed_or_as_varints() {
        let watch = |bytes: &[u8]| {
            let read = rewrite(id("etcdserverpb.WatchCreateRequest"), bytes)?;
            Ok(pb::WatchCreateRequest::decode(read)
                .expect("prost decodes the rewritten message")
                .filters)
        };
        assert_eq!(watch(b"\x2a\x02\x00\x01\x28\x01\x2d1234"), Ok(vec![0, 1, 1]));
        assert_eq!(watch(b"\x2a\x02\x00\xff"), Err(Malformed::Wire));
    }

    #[test]
    fn no_request_message_uses_field_number_15() {
        let schema = Schema::get();
        let requests =
            schema.methods().map(|path| schema.method(path).expect("a listed method exists").input);
        let mut open: Vec<MessageId> = requests.collect();
        open.extend(["etcdserverpb.InternalRaftRequest", "raftpb.ConfChange"].map(id));
        let mut seen = std::collections::HashSet::new();
        while let Some(message) = open.pop() {
            if !seen.insert(schema.message(message).name.as_str()) {
                continue;
            }
            for field in &schema.message(message).fields {
                assert_ne!(field.number, 15, "{}", schema.message(message).name);
                if let Kind::Message(inner) = field.kind {
                    open.push(inner);
                }
            }
        }
    }
}
