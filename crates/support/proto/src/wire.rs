//! Reads protobuf fields without a schema. Keys and varints are decoded by [`prost::encoding`].
//!
//! [`crate::as_go`] has its own field walker, because it must accept the groups and field numbers that Go accepts.

use bytes::Bytes;
use prost::DecodeError;
use prost::encoding::{WireType, decode_key, decode_varint};

/// The value of a field as it is on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "these are protobuf's wire types")]
pub enum WireValue<'a> {
    Varint(u64),
    Fixed64(u64),
    Fixed32(u32),
    Bytes(&'a [u8]),
}

impl<'a> WireValue<'a> {
    /// The content of a length-delimited field.
    pub fn bytes(self) -> Option<&'a [u8]> {
        if let Self::Bytes(bytes) = self { Some(bytes) } else { None }
    }

    /// The content of a length-delimited field, if it is UTF-8.
    pub fn text(self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    /// Returns the value of a varint field as a signed integer. Protobuf encodes negative integers in two's complement.
    pub fn int(self) -> Option<i64> {
        if let Self::Varint(value) = self { Some(value.cast_signed()) } else { None }
    }
}

/// Why a field cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldError {
    /// The key, the length or a varint value is invalid or incomplete. prost does not distinguish the two cases.
    Varint,
    /// The input ends inside a length-delimited or fixed-size value.
    Truncated,
    /// The field is a group. No message of etcd or Kubernetes has one.
    Group,
}

/// Removes the first field from `rest`, and returns its number and value.
///
/// # Errors
/// [`FieldError`]. `rest` may then have been advanced.
pub fn take_field<'a>(rest: &mut &'a [u8]) -> Result<(u32, WireValue<'a>), FieldError> {
    let (number, wire_type) = decode_key(rest).map_err(|_| FieldError::Varint)?;
    let value = match wire_type {
        WireType::Varint => WireValue::Varint(decode_varint(rest).map_err(|_| FieldError::Varint)?),
        WireType::SixtyFourBit => WireValue::Fixed64(u64::from_le_bytes(take_array(rest)?)),
        WireType::ThirtyTwoBit => WireValue::Fixed32(u32::from_le_bytes(take_array(rest)?)),
        WireType::LengthDelimited => WireValue::Bytes(take_slice(rest)?),
        WireType::StartGroup | WireType::EndGroup => return Err(FieldError::Group),
    };
    Ok((number, value))
}

/// Returns the numbers and values of all fields in order, or `None` if the bytes are not a valid message.
pub fn fields(mut rest: &[u8]) -> Option<Vec<(u32, WireValue<'_>)>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        fields.push(take_field(&mut rest).ok()?);
    }
    Some(fields)
}

fn take_array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], FieldError> {
    let (bytes, tail) = rest.split_first_chunk().ok_or(FieldError::Truncated)?;
    *rest = tail;
    Ok(*bytes)
}

/// Like [`take_body`], for a slice.
pub(crate) fn take_slice<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], FieldError> {
    let length = decode_varint(rest).map_err(|_| FieldError::Varint)?;
    let length = usize::try_from(length).map_err(|_| FieldError::Varint)?;
    rest.split_off(..length).ok_or(FieldError::Truncated)
}

/// Removes a length-delimited value from `rest`, without copying it. The field's key must have been read.
///
/// # Errors
/// The length is invalid, or exceeds `rest`.
pub fn take_body(rest: &mut Bytes) -> Result<Bytes, DecodeError> {
    let length = decode_varint(rest)?;
    if length > rest.len() as u64 {
        return Err(malformed());
    }
    Ok(rest.split_to(length as usize))
}

/// Returns prost's error for a missing varint, because `DecodeError` cannot be constructed outside prost.
pub fn malformed() -> DecodeError {
    decode_varint(&mut Bytes::new()).expect_err("an empty buffer is not a varint")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_each_wire_type_are_read_in_order() {
        let message = b"\x08\x96\x01\x11\x02\0\0\0\0\0\0\0\x1a\x02ab\x25\x03\0\0\0";
        let expected = vec![
            (1, WireValue::Varint(150)),
            (2, WireValue::Fixed64(2)),
            (3, WireValue::Bytes(b"ab")),
            (4, WireValue::Fixed32(3)),
        ];
        assert_eq!(fields(message), Some(expected));
    }

    #[test]
    fn truncated_value_is_distinguished_from_other_errors() {
        for (mut bytes, error) in [
            (&b"\x1a\x02a"[..], FieldError::Truncated),
            (b"\x25\x03", FieldError::Truncated),
            (b"\x08\x96", FieldError::Varint),
            (b"\0\0", FieldError::Varint),
            (b"\x0b\x0c", FieldError::Group),
        ] {
            assert_eq!(take_field(&mut bytes), Err(error));
        }
    }
}
