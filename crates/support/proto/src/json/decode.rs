//! Converts JSON to protobuf wire format.

use std::borrow::Cow;

use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::error::{Error, Problem, excerpt};
use super::token::{Cursor, Token, TokenKind, parse_integer};
use super::{NESTING_MAX, base64};
use crate::schema::{Field, Kind, Message, MessageId, Schema};

/// Converts JSON to the wire encoding of message `id`. `text` must be one value found by a [`super::Scanner`].
///
/// # Errors
/// The error that Go's protojson would report.
pub fn decode(id: MessageId, text: &[u8]) -> Result<Vec<u8>, Error> {
    let mut decoder = Decoder {
        schema: Schema::get(),
        cursor: Cursor::new(text),
        wire: WireBuilder::default(),
        nesting: 0,
    };
    decoder.message(id)?;
    Ok(decoder.wire.finish())
}

struct Decoder<'a> {
    schema: &'static Schema,
    cursor: Cursor<'a>,
    wire: WireBuilder,
    nesting: usize,
}

/// How a value is encoded in its message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FieldPosition {
    /// A singular field, with its own key. A zero value is left out unless the field [`Field::has_presence`].
    Single,
    /// An element of a repeated field, with its own key.
    Element,
    /// An element of a packed repeated field, whose elements share one key.
    Packed,
}

/// Bit sets that record which fields and oneofs of a message have been read.
#[derive(Default)]
struct SeenFields {
    fields: u64,
    oneofs: u64,
}

/// Sets bit `index`. Returns false if it was already set.
fn mark(seen: &mut u64, index: usize) -> bool {
    let bit = 1_u64 << index;
    let is_first = *seen & bit == 0;
    *seen |= bit;
    is_first
}

impl<'a> Decoder<'a> {
    fn message(&mut self, id: MessageId) -> Result<(), Error> {
        if self.nesting == NESTING_MAX {
            return Err(Error::TooNested);
        }
        self.nesting += 1;
        let open = self.cursor.next()?;
        if open.kind != TokenKind::ObjectOpen {
            return Err(self.unexpected(&open));
        }
        let message = self.schema.message(id);
        let mut seen = SeenFields::default();
        loop {
            let token = self.cursor.next()?;
            match &token.kind {
                TokenKind::ObjectClose => break,
                TokenKind::String(name) => match find_field(message, name) {
                    Some(index) => self.member(message, index, &token, &mut seen)?,
                    None => self.cursor.skip()?,
                },
                _ => return Err(self.unexpected(&token)),
            }
        }
        self.nesting -= 1;
        Ok(())
    }

    /// Decodes the value of field `index`. `name` is the field's key in the JSON text.
    fn member(
        &mut self,
        message: &'static Message,
        index: usize,
        name: &Token<'a>,
        seen: &mut SeenFields,
    ) -> Result<(), Error> {
        let field = &message.fields[index];
        if !mark(&mut seen.fields, index) {
            let problem = Problem::Duplicate(excerpt(name.raw));
            return Err(self.cursor.error(name.offset, problem));
        }
        if self.cursor.peek() == Some(b'n') {
            return self.cursor.skip();
        }
        if field.repeated {
            return self.list(field);
        }
        if let Some(oneof) = field.oneof
            && !mark(&mut seen.oneofs, oneof)
        {
            let oneof = format!("{}.{}", message.name, message.oneofs[oneof]);
            let problem = Problem::Oneof { name: excerpt(name.raw), oneof };
            return Err(self.cursor.error(name.offset, problem));
        }
        self.value(field, FieldPosition::Single)
    }

    fn list(&mut self, field: &Field) -> Result<(), Error> {
        let open = self.cursor.next()?;
        if open.kind != TokenKind::ArrayOpen {
            return Err(self.unexpected(&open));
        }
        let is_length_delimited =
            matches!(field.kind, Kind::String | Kind::Bytes | Kind::Message(_));
        let position =
            if is_length_delimited { FieldPosition::Element } else { FieldPosition::Packed };
        let before = self.wire.bytes.len();
        let packed = (!is_length_delimited).then(|| {
            encode_key(field.number, WireType::LengthDelimited, &mut self.wire.bytes);
            self.wire.open()
        });
        let elements = self.wire.bytes.len();
        while self.cursor.peek().ok_or(Error::UnexpectedEnd)? != b']' {
            self.value(field, position)?;
        }
        self.cursor.next()?;
        if let Some(packed) = packed {
            if self.wire.bytes.len() > elements {
                self.wire.close(packed);
            } else {
                // A list that is empty, or has only unknown enum names, is not encoded.
                self.wire.lengths.truncate(packed);
                self.wire.bytes.truncate(before);
            }
        }
        Ok(())
    }

    fn value(&mut self, field: &Field, position: FieldPosition) -> Result<(), Error> {
        if let Kind::Message(id) = field.kind {
            encode_key(field.number, WireType::LengthDelimited, &mut self.wire.bytes);
            let body = self.wire.open();
            self.message(id)?;
            self.wire.close(body);
            return Ok(());
        }
        let token = self.cursor.next()?;
        match self.scalar(field, position, &token) {
            Some(()) => Ok(()),
            None => Err(self.cursor.error(
                token.offset,
                Problem::Value {
                    kind: field.kind.name(),
                    field: field.json_name.clone(),
                    text: excerpt(token.raw),
                },
            )),
        }
    }

    /// Encodes a scalar. Returns `None` if the token is not a valid value for the field.
    fn scalar(&mut self, field: &Field, position: FieldPosition, token: &Token<'a>) -> Option<()> {
        let number = match (field.kind, &token.kind) {
            (Kind::String, TokenKind::String(text)) => {
                self.bytes(field, position, text.as_bytes());
                return Some(());
            }
            (Kind::Bytes, TokenKind::String(text)) => {
                let mut bytes = Vec::new();
                base64::decode(text, &mut bytes)?;
                self.bytes(field, position, &bytes);
                return Some(());
            }
            (Kind::Bool, TokenKind::Bool(value)) => u64::from(*value),
            // Unknown enum names are ignored.
            (Kind::Enum(id), TokenKind::String(name)) => match self.schema.enum_number(id, name) {
                Some(number) => i64::from(number) as u64,
                None => return Some(()),
            },
            (Kind::Enum(_), TokenKind::Number) => {
                i64::from(parse_integer(token.raw)?.parse::<i32>().ok()?) as u64
            }
            (Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64, _) => {
                number(field.kind, token)?
            }
            _ => return None,
        };
        self.number(field, position, number);
        Some(())
    }

    fn bytes(&mut self, field: &Field, position: FieldPosition, bytes: &[u8]) {
        if position == FieldPosition::Single && bytes.is_empty() && !field.has_presence() {
            return;
        }
        encode_key(field.number, WireType::LengthDelimited, &mut self.wire.bytes);
        encode_varint(bytes.len() as u64, &mut self.wire.bytes);
        self.wire.bytes.extend_from_slice(bytes);
    }

    fn number(&mut self, field: &Field, position: FieldPosition, number: u64) {
        if position == FieldPosition::Single && number == 0 && !field.has_presence() {
            return;
        }
        if position != FieldPosition::Packed {
            encode_key(field.number, WireType::Varint, &mut self.wire.bytes);
        }
        encode_varint(number, &mut self.wire.bytes);
    }

    fn unexpected(&self, token: &Token<'_>) -> Error {
        self.cursor.error(token.offset, Problem::Token(excerpt(token.raw)))
    }
}

/// Finds a field's index by its JSON name or its `.proto` name.
fn find_field(message: &Message, name: &str) -> Option<usize> {
    message.fields.iter().position(|field| field.json_name == name || field.name == name)
}

/// Parses an integer, checks the range of its type, and returns its wire value.
fn number(kind: Kind, token: &Token<'_>) -> Option<u64> {
    let text: Cow<'_, [u8]> = match &token.kind {
        TokenKind::Number => token.raw.into(),
        TokenKind::String(text) if text.trim().len() == text.len() => text.as_bytes().into(),
        _ => return None,
    };
    let digits = parse_integer(&text)?;
    match kind {
        Kind::Int32 => digits.parse::<i32>().ok().map(|value| i64::from(value) as u64),
        Kind::Int64 => digits.parse::<i64>().ok().map(|value| value as u64),
        Kind::Uint32 => digits.parse::<u32>().ok().map(u64::from),
        _ => digits.parse::<u64>().ok(),
    }
}

/// Builds an encoded message. Each length prefix starts as one byte. Longer prefixes are inserted at the end, so that each
/// byte is moved only once, however deeply messages are nested. A list of many tiny messages thus needs no extra memory.
#[derive(Default)]
struct WireBuilder {
    bytes: Vec<u8>,
    /// The length prefixes to insert, ordered by offset.
    lengths: Vec<PendingLength>,
    /// The bytes that the closed length prefixes will add.
    prefix_bytes: usize,
}

/// A length prefix that will replace `bytes[at]`.
struct PendingLength {
    at: usize,
    /// The value of [`WireBuilder::prefix_bytes`] when this prefix was opened.
    prefix_bytes_before: usize,
    value: usize,
}

impl WireBuilder {
    fn open(&mut self) -> usize {
        self.lengths.push(PendingLength {
            at: self.bytes.len(),
            prefix_bytes_before: self.prefix_bytes,
            value: 0,
        });
        self.bytes.push(0);
        self.lengths.len() - 1
    }

    fn close(&mut self, index: usize) {
        let length = &mut self.lengths[index];
        length.value =
            self.bytes.len() - length.at - 1 + self.prefix_bytes - length.prefix_bytes_before;
        match encoded_len_varint(length.value as u64) {
            1 => {
                self.bytes[length.at] = length.value as u8;
                // The messages inside this one are shorter, so they have no entries either.
                self.lengths.pop();
            }
            bytes => self.prefix_bytes += bytes - 1,
        }
    }

    fn finish(self) -> Vec<u8> {
        if self.lengths.is_empty() {
            return self.bytes;
        }
        let mut out = Vec::with_capacity(self.bytes.len() + self.prefix_bytes);
        let mut done = 0;
        for length in &self.lengths {
            out.extend_from_slice(&self.bytes[done..length.at]);
            encode_varint(length.value as u64, &mut out);
            done = length.at + 1;
        }
        out.extend_from_slice(&self.bytes[done..]);
        out
    }
}
