//! Converts encoded messages to JSON.
//!
//! Fields are written in wire order, which is also the order of the `.proto` file (a test in [`crate::schema`] checks
//! this). A large message can therefore be pushed in chunks. Only an incomplete number or string is buffered.

use bytes::Buf;
use prost::encoding::{WireType, decode_key, decode_varint};

use super::{NESTING_MAX, base64};
use crate::schema::{Field, Kind, MessageId, Schema};
use crate::wire::{FieldError, WireValue, take_field};

/// Which characters of strings are escaped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Escape {
    /// Only the characters that JSON requires to be escaped.
    Plain,
    /// Also the characters that are special in HTML and JavaScript, as in Go's encoding/json.
    Html,
}

/// The bytes are not a valid message of this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed;

/// Writes one message.
pub struct Encoder {
    object: ObjectWriter,
    /// The fields that have been written in part, from the outermost to the innermost.
    open: Vec<OpenField>,
    /// The input that cannot be written until more arrives.
    rest: Vec<u8>,
}

/// A field of a message type or of bytes.
struct OpenField {
    /// None for bytes.
    object: Option<ObjectWriter>,
    /// The length of the input that is still missing, without that of an open inner field.
    remaining: usize,
}

impl Encoder {
    /// Creates an encoder for one message of type `id`.
    pub fn new(id: MessageId, escape: Escape) -> Self {
        let style = Style { escape, camel_case: false };
        Self { object: ObjectWriter::new(id, style, 0), open: Vec::new(), rest: Vec::new() }
    }

    /// Writes field names in lowerCamelCase, as Go does for logs, instead of the names in the `.proto` files.
    #[must_use]
    pub fn in_camel_case(mut self) -> Self {
        self.object.style.camel_case = true;
        self
    }

    /// Consumes the next bytes of the message, and appends their JSON to `out`.
    ///
    /// # Errors
    /// The bytes are not a valid message of this type.
    pub fn push(&mut self, wire: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
        if self.rest.is_empty() {
            let left = self.write(wire, out)?;
            self.rest.extend_from_slice(left);
            return Ok(());
        }
        self.rest.extend_from_slice(wire);
        let rest = std::mem::take(&mut self.rest);
        let left = self.write(&rest, out)?.len();
        // A byte or two of a base64 group must not keep a buffer of the size of `wire`.
        self.rest = if left < rest.len() { rest[rest.len() - left..].to_vec() } else { rest };
        Ok(())
    }

    /// Writes as much of `wire` as possible, and returns the rest.
    fn write<'a>(&mut self, mut wire: &'a [u8], out: &mut Vec<u8>) -> Result<&'a [u8], Malformed> {
        loop {
            let (mut object, limit) = match self.open.last_mut() {
                Some(field) => (field.object.as_mut(), field.remaining),
                None => (Some(&mut self.object), usize::MAX),
            };
            let part = &wire[..wire.len().min(limit)];
            let is_complete = part.len() == limit;
            let mut left = match &mut object {
                Some(object) => object.write_fields(part, out)?,
                None => {
                    // Base64 encodes groups of three bytes.
                    let (groups, left) =
                        part.split_at(part.len() - if is_complete { 0 } else { part.len() % 3 });
                    base64::encode(groups, out);
                    left
                }
            };
            if is_complete {
                if !left.is_empty() {
                    return Err(Malformed);
                }
                match object {
                    Some(object) => object.end(out),
                    None => out.push(b'"'),
                }
                self.open.pop();
                wire = &wire[limit..];
                continue;
            }
            let inner = object.and_then(|object| object.open_field(&mut left, out));
            if let Some(field) = self.open.last_mut() {
                let remaining = limit - (wire.len() - left.len());
                let inner_bytes = inner.as_ref().map_or(0, |inner| inner.remaining);
                field.remaining = remaining.checked_sub(inner_bytes).ok_or(Malformed)?;
            }
            let Some(inner) = inner else { return Ok(left) };
            self.open.push(inner);
            wire = left;
        }
    }

    /// Ends the message.
    ///
    /// # Errors
    /// The input ends inside a field.
    pub fn finish(mut self, out: &mut Vec<u8>) -> Result<(), Malformed> {
        if !self.rest.is_empty() || !self.open.is_empty() {
            return Err(Malformed);
        }
        self.object.end(out);
        Ok(())
    }
}

#[derive(Debug, Clone, Copy)]
struct Style {
    escape: Escape,
    camel_case: bool,
}

/// A message that is being written.
struct ObjectWriter {
    schema: &'static Schema,
    id: MessageId,
    style: Style,
    nesting: usize,
    is_started: bool,
    /// The field number of the currently open array.
    list: Option<u32>,
}

/// A value of one of the two wire types that etcd's messages use.
pub(crate) enum FieldValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl ObjectWriter {
    fn new(id: MessageId, style: Style, nesting: usize) -> Self {
        Self { schema: Schema::get(), id, style, nesting, is_started: false, list: None }
    }

    /// Writes all complete fields. Returns the rest, which is the start of an incomplete field.
    fn write_fields<'a>(
        &mut self,
        mut wire: &'a [u8],
        out: &mut Vec<u8>,
    ) -> Result<&'a [u8], Malformed> {
        while let Some((number, value, rest)) = next_field(wire)? {
            let fields = &self.schema.message(self.id).fields;
            if let Some(field) = fields.iter().find(|field| field.number == number)
                && let Some(value) = value
            {
                self.write_field(field, value, out)?;
            }
            wire = rest;
        }
        Ok(wire)
    }

    /// Begins the incomplete field in `wire`, and removes its key and length from `wire`. Returns None if the field has
    /// to be buffered instead.
    fn open_field(&mut self, wire: &mut &[u8], out: &mut Vec<u8>) -> Option<OpenField> {
        let mut body = *wire;
        let (number, WireType::LengthDelimited) = decode_key(&mut body).ok()? else { return None };
        let remaining = usize::try_from(decode_varint(&mut body).ok()?).ok()?;
        let fields = &self.schema.message(self.id).fields;
        let field = fields.iter().find(|field| field.number == number)?;
        let object = match field.kind {
            Kind::Message(id) if self.nesting < NESTING_MAX => {
                Some(Self::new(id, self.style, self.nesting + 1))
            }
            Kind::Bytes => None,
            _ => return None,
        };
        self.write_key(field, out);
        if object.is_none() {
            out.push(b'"');
        }
        *wire = body;
        Some(OpenField { object, remaining })
    }

    fn end(&mut self, out: &mut Vec<u8>) {
        self.close_list(out);
        if !self.is_started {
            out.push(b'{');
        }
        out.push(b'}');
    }

    fn write_field(
        &mut self,
        field: &'static Field,
        value: FieldValue<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Malformed> {
        match (field.kind, value) {
            (Kind::String | Kind::Bytes | Kind::Message(_), FieldValue::Bytes(bytes)) => {
                if !bytes.is_empty() || field.repeated || field.has_presence() {
                    self.write_key(field, out);
                    self.write_bytes(field.kind, bytes, out)?;
                }
            }
            (Kind::String | Kind::Bytes | Kind::Message(_), FieldValue::Number(_)) => {
                return Err(Malformed);
            }
            (_, FieldValue::Bytes(mut packed)) if field.repeated => {
                while packed.has_remaining() {
                    let number = decode_varint(&mut packed).map_err(|_| Malformed)?;
                    self.write_key(field, out);
                    self.write_number(field.kind, number, out);
                }
            }
            (_, FieldValue::Bytes(_)) => return Err(Malformed),
            (_, FieldValue::Number(number)) => {
                if number != 0 || field.repeated || field.has_presence() {
                    self.write_key(field, out);
                    self.write_number(field.kind, number, out);
                }
            }
        }
        Ok(())
    }

    /// Writes the separator and the field name that precede a value.
    fn write_key(&mut self, field: &Field, out: &mut Vec<u8>) {
        if self.list == Some(field.number) {
            out.push(b',');
            return;
        }
        self.close_list(out);
        out.push(if self.is_started { b',' } else { b'{' });
        self.is_started = true;
        out.push(b'"');
        let name = if self.style.camel_case { &field.json_name } else { &field.name };
        out.extend_from_slice(name.as_bytes());
        out.extend_from_slice(b"\":");
        if field.repeated {
            out.push(b'[');
            self.list = Some(field.number);
        }
    }

    fn close_list(&mut self, out: &mut Vec<u8>) {
        if self.list.take().is_some() {
            out.push(b']');
        }
    }

    fn write_bytes(&self, kind: Kind, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
        match kind {
            Kind::Message(_) if self.nesting == NESTING_MAX => return Err(Malformed),
            Kind::Message(id) => {
                let mut inner = Self::new(id, self.style, self.nesting + 1);
                if !inner.write_fields(bytes, out)?.is_empty() {
                    return Err(Malformed);
                }
                inner.end(out);
            }
            Kind::String => push_string(&String::from_utf8_lossy(bytes), self.style.escape, out),
            _ => {
                out.push(b'"');
                base64::encode(bytes, out);
                out.push(b'"');
            }
        }
        Ok(())
    }

    fn write_number(&self, kind: Kind, number: u64, out: &mut Vec<u8>) {
        let text = match kind {
            Kind::Bool => (number != 0).to_string(),
            Kind::Int64 => format!("\"{}\"", number as i64),
            Kind::Uint64 => format!("\"{number}\""),
            Kind::Uint32 => (number as u32).to_string(),
            Kind::Enum(id) => match self.schema.enum_name(id, number as i32) {
                Some(name) => format!("\"{name}\""),
                None => (number as i32).to_string(),
            },
            _ => (number as i32).to_string(),
        };
        out.extend_from_slice(text.as_bytes());
    }
}

/// A parsed field: its number, its value (`None` for fixed-width wire types), and the remaining input.
pub(crate) type NextField<'a> = (u32, Option<FieldValue<'a>>, &'a [u8]);

/// Parses the first field of `wire`. Returns `None` if it is incomplete.
pub(crate) fn next_field(wire: &[u8]) -> Result<Option<NextField<'_>>, Malformed> {
    /// Maximum size of a field's key and length prefix.
    const HEAD_MAX: usize = 20;
    let mut rest = wire;
    let (number, value) = match take_field(&mut rest) {
        Ok(field) => field,
        Err(FieldError::Truncated) => return Ok(None),
        Err(FieldError::Varint) if wire.len() < HEAD_MAX => return Ok(None),
        Err(FieldError::Varint | FieldError::Group) => return Err(Malformed),
    };
    let value = match value {
        WireValue::Varint(number) => Some(FieldValue::Number(number)),
        WireValue::Bytes(bytes) => Some(FieldValue::Bytes(bytes)),
        WireValue::Fixed64(_) | WireValue::Fixed32(_) => None,
    };
    Ok(Some((number, value, rest)))
}

/// Appends a JSON string.
pub fn push_string(text: &str, escape: Escape, out: &mut Vec<u8>) {
    out.push(b'"');
    for character in text.chars() {
        let short = match character {
            '"' => b'"',
            '\\' => b'\\',
            '\u{8}' => b'b',
            '\u{c}' => b'f',
            '\n' => b'n',
            '\r' => b'r',
            '\t' => b't',
            _ => {
                let html = matches!(character, '<' | '>' | '&' | '\u{2028}' | '\u{2029}');
                if character < ' ' || (html && escape == Escape::Html) {
                    out.extend_from_slice(format!("\\u{:04x}", u32::from(character)).as_bytes());
                } else {
                    out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                }
                continue;
            }
        };
        out.extend_from_slice(&[b'\\', short]);
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::mvccpb::KeyValue;

    #[test]
    fn encoder_keeps_only_an_incomplete_group_between_the_parts_of_a_value() {
        let wire = KeyValue { value: vec![0; 1 << 20].into(), ..Default::default() };
        let id = Schema::get().find("mvccpb.KeyValue").unwrap();
        let mut encoder = Encoder::new(id, Escape::Plain);
        for part in wire.encode_to_vec().chunks(64 << 10) {
            encoder.push(part, &mut Vec::new()).unwrap();
            assert!(encoder.rest.capacity() < 100, "{} bytes", encoder.rest.capacity());
        }
        encoder.finish(&mut Vec::new()).unwrap();
    }
}
